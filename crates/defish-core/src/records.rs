//! Where each record is in the state, and how records are read and written. The first byte of a key says what it is; numbers have their
//! highest byte first, so that the order of the keys is that of the numbers.

use std::ops::Bound;
use std::time::{Duration, UNIX_EPOCH};

use prost::Message;
use state_machine_sdk::stored::{Changes, Keys};
use state_machine_sdk::{Entry, StorageError};

use crate::limits::TICKETS;
use crate::model::{Bucket, Index, IndexResult, Path, UploadOf};

/// The [`Index`].
pub const INDEX: &[u8] = b"i";
/// Buckets, by name.
pub const BUCKET: u8 = b'b';
/// Files, by bucket and name.
pub const FILE: u8 = b'f';
/// Keys of clients, by id.
pub const KEY: u8 = b'k';
/// The parts of a file that came by an upload. A timer: the file was deleted, and they end.
pub const MANIFEST: u8 = b'm';
/// Parts, by id. A timer: the file was deleted, or the part replaced. It does not count any more.
pub const PART: u8 = b'p';
/// The parts of an upload, by upload and number. A timer on the upload's number alone: they are not needed any more.
pub const UPLOAD_PART: u8 = b'r';
/// Stores, by id.
pub const STORE: u8 = b's';
/// A timer and no value: these 64 tickets are open until then, except those that were used.
pub const TICKETS_OPEN: u8 = b't';
/// Uploads, by bucket, name and id. A timer: the end. A timer on the bucket alone: it was removed, and all its uploads end.
pub const UPLOAD: u8 = b'u';
/// The answer to the command that has used a ticket.
pub const USED: u8 = b'x';

/// The key of a record with a number.
pub fn numbered(kind: u8, id: u64) -> Vec<u8> {
    [&[kind][..], &id.to_be_bytes()].concat()
}

/// The key of a record with a name.
pub fn named(kind: u8, name: &str) -> Vec<u8> {
    [&[kind], name.as_bytes()].concat()
}

/// The key of a file, or the beginning of the keys of the uploads to this name. `created` is the creation of the bucket.
pub fn in_bucket(kind: u8, created: u64, name: &str) -> Vec<u8> {
    [&numbered(kind, created), name.as_bytes()].concat()
}

/// The key of an upload. Names have no zero byte, so uploads are in the order of their names.
pub fn upload(UploadOf { path, upload }: &UploadOf) -> Vec<u8> {
    let name = in_bucket(UPLOAD, path.created, &path.key);
    [&name[..], &[0], &upload.to_be_bytes()].concat()
}

/// The key of a part of an upload.
pub fn upload_part(upload: u64, number: u32) -> Vec<u8> {
    [&numbered(UPLOAD_PART, upload)[..], &number.to_be_bytes()].concat()
}

/// The key of the 64 tickets to which this one belongs.
pub fn tickets(ticket: u64) -> Vec<u8> {
    numbered(TICKETS_OPEN, ticket - ticket % TICKETS)
}

/// The number at the end of a key.
pub fn number(key: &[u8]) -> u64 {
    key.last_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Reads a record.
pub fn get<M: Message + Default>(keys: &dyn Keys, key: &[u8]) -> Result<Option<M>, StorageError> {
    let record = keys.get(key)?.map(M::decode).transpose();
    record.map_err(StorageError::new)
}

/// Reads the bucket with this name.
pub fn get_bucket(keys: &dyn Keys, name: &str) -> IndexResult<Bucket> {
    match get(keys, &named(BUCKET, name))? {
        Some(bucket) => Ok(bucket),
        None => refuse!(NoSuchBucket, "there is no bucket {name}"),
    }
}

/// Refuses if the key that has signed a client's request is not there any more.
pub fn check_signer(keys: &dyn Keys, Path { signer, .. }: &Path) -> IndexResult<()> {
    if signer.is_empty() || keys.get(&named(KEY, signer))?.is_some() {
        return Ok(());
    }
    refuse!(Revoked, "the key was revoked, and nothing was changed")
}

/// All keys with this prefix, from the key `from` on.
pub fn under<'k>(
    keys: &'k dyn Keys,
    prefix: &'k [u8],
    from: &[u8],
) -> impl Iterator<Item = &'k [u8]> + use<'k> {
    let walk = keys.walk(Bound::Included(from));
    walk.take_while(move |key| key.starts_with(prefix))
}

/// All records of a kind, with their keys.
pub fn all<M: Message + Default>(
    keys: &dyn Keys,
    kind: u8,
) -> Result<Vec<(Vec<u8>, M)>, StorageError> {
    let read = |key: &[u8]| Ok((key.to_vec(), get(keys, key)?.unwrap_or_default()));
    under(keys, &[kind], &[kind]).map(read).collect()
}

/// Whether this ticket can still be used. Those from before the state was restored cannot.
pub fn is_open(keys: &dyn Keys, index: &Index, ticket: u64) -> Result<bool, StorageError> {
    let open = keys.timer(&tickets(ticket)).is_some()
        && (ticket >= index.first || test_removes_rule!(IdsLeap));
    Ok(open && keys.get(&numbered(USED, ticket))?.is_none())
}

/// The state while one entry of the log changes it.
pub struct Transaction<'a> {
    pub state: &'a mut dyn Changes,
    /// The time of the log, which timers use.
    pub now: Duration,
    /// The date of the entry, in milliseconds since 1970.
    pub date: u64,
    /// The version under which all nodes execute the entry.
    pub version: u32,
    /// [`Transaction::finish`] writes it, if it differs from `index_before`.
    pub index: Index,
    index_before: Index,
}

impl<'a> Transaction<'a> {
    pub fn begin(state: &'a mut dyn Changes, entry: &Entry) -> Result<Self, StorageError> {
        let index: Index = get(state, INDEX)?.unwrap_or_default();
        let date = entry.date.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            state,
            now: entry.log_time,
            date: u64::try_from(date.as_millis()).unwrap_or(u64::MAX),
            version: entry.version,
            index_before: index.clone(),
            index,
        })
    }

    pub fn finish(self) -> Result<(), StorageError> {
        if self.index == self.index_before {
            return Ok(());
        }
        self.state.put(INDEX, &self.index.encode_to_vec())
    }

    /// Takes 64 new ids that follow each other, and returns the first. No id is 0.
    pub fn take_ids(&mut self) -> u64 {
        let first = self.index.next.max(TICKETS);
        self.index.next = first + TICKETS;
        first
    }

    pub fn put(&mut self, key: &[u8], record: &impl Message) -> Result<(), StorageError> {
        self.state.put(key, &record.encode_to_vec())
    }

    /// Sets the timer of a record: it expires when so much more time of the log has passed.
    pub fn expire_in(&mut self, key: &[u8], time: Duration) {
        self.state.set_timer(key, Some(self.now + time));
    }
}
