//! Answers queries.

use std::ops::Bound;

use prost::Message;
use state_machine_sdk::stored::Keys;

use crate::limits::{PAGE_BYTES, PARTS, RECORDS, SKIPPED_UPLOADS, check_most};
use crate::model::{
    self, Buckets, Disposal, Disposals, File, Found, Ids, Index, IndexResult, Key, List, ListParts,
    Listed, Listing, MayDelete, Part, PartOf, Parts, Path, Question, Reply, Stores, Upload,
    UploadParts,
};
use crate::records::{self, PART, numbered};

/// What follows the name in the key of an upload: a zero byte, and the upload's id.
const UPLOAD_SUFFIX_BYTES: usize = 1 + size_of::<u64>();

/// Answers a read-only query to the index of the S3 file store. `keys` is the key-value state that has the index's records. A *part*
/// is a piece of a file, and a *store* is the folder of parts on one node.
///
/// # Errors
/// The question is refused, or the state cannot be read.
pub fn answer(keys: &dyn Keys, ask: Question) -> IndexResult {
    Ok(match ask {
        Question::Find(path) => Reply::Found(find(keys, &path)?),
        Question::List(list) => Reply::Listing(list_names(keys, &list)?),
        Question::Parts(Ids { ids }) => {
            check_most("parts in a question", ids.len() as u64, RECORDS as u64)?;
            // The filter accepts all: a running download still needs the parts of a file that was deleted.
            Reply::Parts(page_of_parts(keys, ids.into_iter(), |_| true)?)
        }
        // A page of all parts from the id `first` on, for the repair scan of a store. Deleted parts need no repair.
        Question::PartsFrom(first) => {
            let ids = records::under(keys, &[PART], &numbered(PART, first)).map(records::number);
            Reply::Parts(page_of_parts(keys, ids, |id| !is_deleted(keys, id))?)
        }
        // A store asks which of the parts on its disk are garbage.
        Question::MayDelete(asked) => Reply::Disposals(disposals(keys, &asked)?),
        Question::Buckets(()) => {
            let found = records::all(keys, records::BUCKET)?.into_iter();
            // The first byte of a key is its kind, and the rest is the name.
            let buckets = found.map(|(key, it)| (text(&key[1..]), it)).collect();
            Reply::Buckets(Buckets { buckets })
        }
        Question::UploadParts(asked) => Reply::UploadParts(upload_parts(keys, &asked)?),
        Question::Stores(()) => {
            let stores = values(records::all(keys, records::STORE)?);
            Reply::Stores(Stores { stores })
        }
        Question::Keys(id) => Reply::Keys(keys_without_secrets(keys, &id)?),
        Question::Status(()) => {
            let mut index: Index = records::get(keys, records::INDEX)?.unwrap_or_default();
            // The record has the totals, and also the secret with which stores authenticate each other. A status must not show that.
            index.secret.clear();
            Reply::Status(index)
        }
    })
}

/// What every reader of the log may know of the access keys. For an empty `id`: all keys, without their secrets. Otherwise an empty key
/// if that one exists. It must not have the id, or a gateway of an earlier version would verify signatures with the empty secret.
fn keys_without_secrets(state: &dyn Keys, id: &str) -> IndexResult<model::Keys> {
    let mut keys: Vec<Key> = Vec::new();
    if id.is_empty() {
        keys = values(records::all(state, records::KEY)?);
        keys.iter_mut().for_each(|it| it.secret.clear());
    } else if state.get(&records::named(records::KEY, id))?.is_some() {
        keys.push(Key::default());
    }
    Ok(model::Keys { keys })
}

fn values<M>(found: Vec<(Vec<u8>, M)>) -> Vec<M> {
    found.into_iter().map(|(_, record)| record).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Looks up the file at `path` in the index. If the file came by a multipart upload (`parts > 0`), also returns its *manifest*, the
/// list of its parts. A revoked key and a missing bucket are errors; a missing file is not.
fn find(keys: &dyn Keys, path: &Path) -> IndexResult<Found> {
    records::check_signer(keys, path)?;
    // `created` is the id of the bucket: one that was deleted and created again has another id. `path.created` is the id that the
    // caller expects, or 0 for any.
    let created = records::get_bucket(keys, &path.bucket)?.created;
    if path.created != 0 && path.created != created {
        return refuse!(NoSuchBucket, "the bucket {} was made anew", path.bucket);
    }
    let key = records::in_bucket(records::FILE, created, &path.key);
    let file: Option<File> = records::get(keys, &key)?;
    let manifest = match &file {
        Some(file) if file.parts > 0 => records::get(keys, &numbered(records::MANIFEST, file.id))?,
        _ => None,
    };
    Ok(Found {
        created,
        file,
        manifest,
    })
}

/// Answers an S3 listing from the index in `keys`: one page of the files, or of the open multipart uploads, of a bucket, sorted by
/// name. Names that are equal up to the delimiter are listed once, as a *common prefix* (like a folder).
fn list_names(keys: &dyn Keys, list: &List) -> IndexResult<Listing> {
    // `created` is the id of the bucket. An index key is: kind, bucket id, name, and for a multipart upload a suffix with its id.
    let created = records::get_bucket(keys, &list.bucket)?.created;
    let (kind, suffix_bytes) = match list.uploads {
        true => (records::UPLOAD, UPLOAD_SUFFIX_BYTES),
        false => (records::FILE, 0),
    };
    let key_of = |name: &str| records::in_bucket(kind, created, name);
    let (prefix, name_begins) = (key_of(&list.prefix), key_of("").len());
    // No name has a zero byte. In a prefix, it would match the one that follows the name of an upload.
    let is_possible = !list.prefix.contains('\0');
    let most = RECORDS.min(if is_possible { list.most as usize } else { 0 });
    let walk_from = |from: Bound<Vec<u8>>| keys.walk(from.as_ref().map(Vec::as_slice));
    let (mut page, mut walk) = (Listing::default(), walk_from(page_start(list, key_of)));
    let (mut skipped, mut skipped_in_folders) = (0, 0);
    while most > 0
        && let Some(key) = walk.next()
        && key.starts_with(&prefix)
    {
        // `None` for an upload that is completed already.
        let file = listed_file(keys, key)?;
        let name = text(&key[name_begins..key.len() - suffix_bytes]);
        let common = common_prefix(list, &name);
        if file.is_none() && common.is_none() {
            skipped += 1;
            if skipped < SKIPPED_UPLOADS {
                continue;
            }
            (page.more, page.last, page.skipped_upload) = (true, name, records::number(key));
            break;
        }
        // A page cannot end within a common prefix. So after `RECORDS` completed uploads it is listed, without a search for an open one.
        if file.is_none() && skipped_in_folders < RECORDS {
            skipped_in_folders += 1;
            continue;
        }
        if page.files.len() + page.prefixes.len() == most {
            page.more = true;
            break;
        }
        if let Some(common) = common {
            // Skip all other names with this common prefix.
            walk = walk_from(behind_all_with_prefix(key_of(common)));
            page.prefixes.push(common.to_owned());
            page.last = common.to_owned();
        } else if let Some(mut file) = file {
            // A list needs neither headers nor bytes.
            file.headers.clear();
            file.inline = None;
            page.last.clone_from(&name);
            page.files.push(Listed { key: name, file });
        }
    }
    Ok(page)
}

/// The file under this key, or the one that an upload will become. A complete upload is not listed.
fn listed_file(keys: &dyn Keys, key: &[u8]) -> IndexResult<Option<File>> {
    if key[0] == records::FILE {
        return Ok(records::get(keys, key)?);
    }
    let upload: Option<Upload> = records::get(keys, key)?;
    Ok(upload.filter(|it| it.done.is_none()).map(|it| it.file))
}

/// Returns the key of the index at which a page of an S3 listing begins: a listing of files, or of multipart uploads (`list.uploads`).
/// `list.after` is the last name of the previous page, and `key_of` converts a name to its key.
fn page_start(list: &List, key_of: impl Fn(&str) -> Vec<u8>) -> Bound<Vec<u8>> {
    let after = &list.after;
    if after.is_empty() || *after < list.prefix {
        return Bound::Included(key_of(&list.prefix));
    }
    if let Some(common) = common_prefix(list, after) {
        // The previous page has listed this common prefix, so skip all names that begin with it.
        return behind_all_with_prefix(key_of(common));
    }
    if !list.uploads {
        return Bound::Excluded(key_of(after));
    }
    // One name can have several uploads; the key of each is the name, a zero byte and the upload's id. `after_upload` is the last id
    // that was listed. 0 means that none was given: then skip all uploads of this name.
    let last_id = match list.after_upload {
        0 => u64::MAX,
        id => id,
    };
    Bound::Excluded([&key_of(after)[..], &[0], &last_id.to_be_bytes()].concat())
}

/// The part of a name up to the first delimiter behind the prefix.
fn common_prefix<'n>(list: &List, name: &'n str) -> Option<&'n str> {
    if list.delimiter.is_empty() {
        return None;
    }
    let delimiter_begins = name.strip_prefix(&list.prefix)?.find(&list.delimiter)?;
    Some(&name[..list.prefix.len() + delimiter_begins + list.delimiter.len()])
}

/// The first key behind all that have this prefix. Text has no byte 255, so the last one can grow.
fn behind_all_with_prefix(mut prefix: Vec<u8>) -> Bound<Vec<u8>> {
    if let Some(last) = prefix.last_mut() {
        *last += 1;
    }
    Bound::Included(prefix)
}

/// Reads one page of records of *parts* (pieces of files) from the index: those of `ids` that exist and pass `is_wanted`. The page
/// ends after `RECORDS` ids, or when it exceeds `PAGE_BYTES`. `to` in the result is the last id that the page covers, so that the
/// caller can go on after it; `u64::MAX` means that no id is left.
fn page_of_parts(
    keys: &dyn Keys,
    ids: impl Iterator<Item = u64>,
    is_wanted: impl Fn(u64) -> bool,
) -> IndexResult<Parts> {
    let (mut parts, mut bytes) = (Vec::new(), 0);
    for (looked_at, id) in (1..).zip(ids) {
        let part: Option<Part> = records::get(keys, &numbered(PART, id))?;
        if let Some(part) = part.filter(|_| is_wanted(id)) {
            bytes += part.encoded_len();
            parts.push(PartOf { id, part });
        }
        if looked_at == RECORDS || bytes > PAGE_BYTES {
            return Ok(Parts { parts, to: id });
        }
    }
    let to = u64::MAX;
    Ok(Parts { parts, to })
}

/// Whether the file of this part was deleted.
fn is_deleted(keys: &dyn Keys, id: u64) -> bool {
    keys.timer(&numbered(PART, id)).is_some()
}

/// Answers a *store* (a node's folder of file bytes) that asks which of the *parts* (pieces of files) on its disk are garbage.
///
/// A part must stay if the index lists this store as one of its holders, or if its upload may still finish. The id of a part is the
/// *ticket* (idempotency key) of its upload, and the upload can finish only while that ticket is open: not used and not expired. A
/// closed ticket never opens again, so a late upload cannot make the answer wrong.
fn disposals(keys: &dyn Keys, MayDelete { store, parts }: &MayDelete) -> IndexResult<Disposals> {
    check_most("parts in a question", parts.len() as u64, RECORDS as u64)?;
    let index: Index = records::get(keys, records::INDEX)?.unwrap_or_default();
    let mut disposals = Vec::new();
    for id in parts {
        let part: Option<Part> = records::get(keys, &numbered(PART, *id))?;
        let is_holder = part.as_ref().is_some_and(|part| part.is_on(*store));
        let is_ticket_open = records::is_open(keys, &index, *id)?;
        // The switch is false in production. A test sets it, to ignore open tickets.
        let may_still_finish = is_ticket_open && !test_removes_rule!(OpenTicketsKeep);
        disposals.push(Disposal {
            may_delete: !is_holder && !may_still_finish,
            // The part's file was deleted lately, and downloads may still be reading it.
            ended: is_deleted(keys, *id),
            part,
        });
    }
    Ok(Disposals { disposals })
}

/// One page of the parts that an open upload has by now.
fn upload_parts(keys: &dyn Keys, asked: &ListParts) -> IndexResult<UploadParts> {
    let Some(Upload { file, done: None }) = records::get(keys, &records::upload(&asked.of))? else {
        return refuse!(NoSuchUpload, "there is no such upload, or it has ended");
    };
    let list = numbered(records::UPLOAD_PART, asked.of.upload);
    let first = records::upload_part(asked.of.upload, asked.after.saturating_add(1));
    let (mut rows, mut parts) = (records::under(keys, &list, &first), Vec::new());
    for row in rows.by_ref().take(asked.most.min(PARTS) as usize) {
        parts.push(records::get(keys, row)?.unwrap_or_default());
    }
    let more = rows.next().is_some();
    Ok(UploadParts { file, parts, more })
}
