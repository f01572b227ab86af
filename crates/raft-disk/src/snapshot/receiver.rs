//! Receiving another node's snapshot, and resuming after the connection was cut.
//!
//! The name of the partial file contains the offer, so nothing else must be remembered to resume. After a
//! restart nobody knows which of its bytes reached the disk. So its chunks are checked, up to the first one
//! that is not intact, and written once more, because an earlier sync may have failed to store them (rule:
//! failed sync).

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, Index, Position, SnapshotMeta, test_injects_bug};

use super::file::{CheckError, Checked};
use super::format::{self, CHUNK_HEAD_BYTES, MIN_FILE_BYTES};
use super::{RECEIVING, SharedStore, SnapshotError, SnapshotInfo, classify_disk_error};
use crate::disk::{DiskError, NamedFile, names, remove};

/// Identifies a snapshot's file on another node. Equal offers mean equal bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The last entry that it covers.
    pub position: Position,
    /// Length of its file.
    pub file_bytes: u64,
    /// Checksum of its file.
    pub checksum: u32,
}

impl SnapshotInfo {
    /// What to offer to a peer.
    pub fn offer(&self) -> SnapshotOffer {
        SnapshotOffer {
            position: self.meta.position,
            file_bytes: self.file_bytes,
            checksum: self.checksum,
        }
    }
}

fn partial_name(offer: &SnapshotOffer) -> String {
    let Position { index, term } = offer.position;
    let (bytes, checksum) = (offer.file_bytes, offer.checksum);
    format!("{RECEIVING}{index:016x}-{term:016x}-{bytes:016x}-{checksum:08x}.tmp")
}

/// The offer in the name of a partial file.
pub(super) fn offer_of(name: &str) -> Option<SnapshotOffer> {
    let digits = name.strip_circumfix(RECEIVING, ".tmp")?;
    let mut fields = digits.split('-');
    let mut field = || u64::from_str_radix(fields.next()?, 16).ok();
    let offer = SnapshotOffer {
        position: Position {
            index: field()?,
            term: field()?,
        },
        file_bytes: field()?,
        checksum: u32::try_from(field()?).ok()?,
    };
    (partial_name(&offer) == name).then_some(offer)
}

/// The partial file in use, if there is one.
#[derive(Debug, Default)]
pub(super) struct Receiving {
    /// The number of the latest receiver. Only that one may write.
    ticket: u64,
    partial: Option<Partial>,
}

#[derive(Debug)]
struct Partial {
    offer: SnapshotOffer,
    file: NamedFile,
    written: u64,
    synced: u64,
}

/// Receives a snapshot. If it is dropped before the end, [`crate::SnapshotStore::receive`] with the same offer
/// resumes the transfer.
#[derive(Debug)]
pub struct SnapshotReceiver {
    shared: Arc<SharedStore>,
    ticket: u64,
    offer: SnapshotOffer,
    cluster_id: ClusterId,
    offset: u64,
}

impl SnapshotReceiver {
    /// Begins to receive a snapshot file from a peer. The `offer` identifies the file by its last entry, length and checksum.
    /// If a part of the same file was received before, the transfer resumes at the returned receiver's `offset`.
    pub(super) fn begin(
        shared: Arc<SharedStore>,
        offer: SnapshotOffer,
        cluster_id: ClusterId,
        max_file_bytes: u64,
    ) -> Result<SnapshotReceiver, SnapshotError> {
        if offer.file_bytes > max_file_bytes {
            return Err(SnapshotError::TooLarge {
                what: "a snapshot",
                bytes: offer.file_bytes,
                most: max_file_bytes,
            });
        }
        // `is_possible` refuses the index 0 and the maximum index. An offer has no configuration index, so 0 is passed, which
        // always fits.
        if offer.file_bytes < MIN_FILE_BYTES || !format::is_possible(offer.position, 0) {
            return Err(SnapshotError::Invalid(
                "it is too short, or of an impossible place",
            ));
        }
        // There is one transfer at a time. Each receiver gets the next ticket number, and only the latest may write. So all
        // earlier receivers fail from now on.
        let mut receiving = shared.receiving();
        receiving.ticket += 1;
        // Keep the open temporary file if it is for the same offer. Otherwise open or create one on the disk.
        let partial = match receiving.partial.take().filter(|it| it.offer == offer) {
            Some(same) => same,
            None => open_partial(&shared, offer, cluster_id)?,
        };
        let (ticket, offset) = (receiving.ticket, partial.written);
        receiving.partial = Some(partial);
        drop(receiving);
        Ok(SnapshotReceiver {
            shared,
            ticket,
            offer,
            cluster_id,
            offset,
        })
    }

    /// The offset of the next bytes in the file.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The offer.
    pub fn offer(&self) -> &SnapshotOffer {
        &self.offer
    }

    /// Appends the next bytes of a snapshot that a peer is sending to the temporary (`partial`) file.
    ///
    /// # Errors
    /// [`SnapshotError::GivenUp`]: a newer transfer has replaced this one, or an earlier error has ended it.
    /// [`SnapshotError::Full`]: the disk is full; try again later. [`SnapshotError::NotAsOffered`]: the peer has sent more
    /// bytes than it announced, and the file was removed. After an I/O error, call [`crate::SnapshotStore::receive`] again,
    /// which says at which offset to resume.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let shared = self.shared.clone();
        let mut receiving = shared.receiving();
        let partial = self.partial(&mut receiving)?;
        let left = self.offer.file_bytes - partial.written;
        if bytes.len() as u64 > left {
            let name = partial.file.name.clone();
            receiving.partial = None;
            remove(&*shared.disk, &name)?;
            let what = format!("{} bytes where {left} are left", bytes.len());
            return Err(SnapshotError::NotAsOffered(what));
        }
        if let Err(failure) = partial.file.write(partial.written, bytes) {
            let error = classify_disk_error(failure);
            if !matches!(error, SnapshotError::Full(_)) {
                // The file's content is unknown now. Close it, so that the next transfer opens it again and checks it.
                receiving.partial = None;
            }
            return Err(error);
        }
        partial.written += bytes.len() as u64;
        self.offset = partial.written;
        // Sync in small steps, so that the log on the same disk never waits for one huge sync.
        if partial.written - partial.synced >= shared.options.sync_bytes {
            sync(&shared, &mut receiving)?;
        }
        Ok(())
    }

    /// Completes the transfer of a snapshot from a peer: verifies the whole temporary file, syncs it, and renames it into the
    /// store. `accept` gets the snapshot's metadata and client sessions, and returns an error if this node cannot use them.
    /// Setting `receiving.partial` to `None` closes the transfer.
    ///
    /// # Errors
    /// [`SnapshotError::Incomplete`]: bytes are missing, and the file is kept. [`SnapshotError::NotAsOffered`]: the file is
    /// damaged, or not the one that the peer announced. [`SnapshotError::Unusable`]: `accept` refused it. After these two, the
    /// file is removed. [`SnapshotError::GivenUp`]: the transfer was replaced or has failed. Otherwise an I/O error.
    pub fn finish(
        self,
        accept: impl FnOnce(&SnapshotMeta, &Bytes) -> Result<(), String>,
    ) -> Result<SnapshotInfo, SnapshotError> {
        let mut receiving = self.shared.receiving();
        // Fails if a newer transfer has replaced this one.
        let partial = self.partial(&mut receiving)?;
        if partial.written != self.offer.file_bytes {
            return Err(SnapshotError::Incomplete {
                received: partial.written,
                offered: self.offer.file_bytes,
            });
        }
        let (disk, file) = (&*self.shared.disk, partial.file.clone());
        let Checked { head, info, .. } = match self.verify(&file) {
            Ok(checked) => checked,
            Err(error) => {
                receiving.partial = None;
                // Wrong content is useless. After a mere read error the file stays, so that the transfer can resume.
                if matches!(error, CheckError::Flaw(..)) {
                    remove(disk, &file.name)?;
                }
                return Err(error.of_received());
            }
        };
        // A refused snapshot must not enter the store: the node would load it at its next start.
        if let Err(what) = accept(&head.meta, &head.sessions) {
            receiving.partial = None;
            remove(disk, &file.name)?;
            return Err(SnapshotError::Unusable(what));
        }
        sync(&self.shared, &mut receiving)?;
        receiving.partial = None;
        self.shared.publish(&file.name, &info)?;
        Ok(info)
    }

    /// Removes the partial file, because the transfer will not be resumed.
    ///
    /// # Errors
    /// The disk refused.
    pub fn discard(self) -> Result<(), SnapshotError> {
        let mut receiving = self.shared.receiving();
        let name = self.partial(&mut receiving)?.file.name.clone();
        receiving.partial = None;
        Ok(remove(&*self.shared.disk, &name)?)
    }

    fn partial<'a>(&self, receiving: &'a mut Receiving) -> Result<&'a mut Partial, SnapshotError> {
        if receiving.ticket != self.ticket {
            return Err(SnapshotError::GivenUp);
        }
        receiving.partial.as_mut().ok_or(SnapshotError::GivenUp)
    }

    /// Verifies a snapshot file that was received from a peer. All checksums must be right; its last entry, length and checksum
    /// must be those that the peer announced (`self.offer`); and it must belong to this node's cluster.
    fn verify(&self, file: &NamedFile) -> Result<Checked, CheckError> {
        // `true` only in tests that inject a bug on purpose: then only header and footer are checked.
        let checked = match test_injects_bug!(ReceivedSnapshotUnchecked) {
            true => file.check_ends()?,
            false => file.verify()?,
        };
        let info = &checked.info;
        let Position { index, term } = info.meta.position;
        let mismatch = if info.offer() != self.offer {
            format!("it ends with entry {index} of term {term}, or differs")
        } else if info.meta.cluster_id != self.cluster_id {
            format!("it is of cluster {}", info.meta.cluster_id)
        } else {
            return Ok(checked);
        };
        // The file is intact but the wrong one. No single byte is at fault, so the error has the offset 0.
        Err(CheckError::Flaw(0, crate::format::Flaw::Unknown(mismatch)))
    }
}

/// See [`SnapshotStore::discard_begun`](super::SnapshotStore::discard_begun).
pub(super) fn discard_partial(shared: &SharedStore, up_to: Index) -> Result<(), DiskError> {
    let mut receiving = shared.receiving();
    for name in names(&*shared.disk, RECEIVING)? {
        if offer_of(&name).is_some_and(|offer| offer.position.index <= up_to) {
            // Close the file first: the disk frees its space only then.
            receiving.partial = None;
            remove(&*shared.disk, &name)?;
        }
    }
    Ok(())
}

/// Syncs the file. If that fails, the file is removed (rule: failed sync).
fn sync(shared: &SharedStore, receiving: &mut Receiving) -> Result<(), SnapshotError> {
    let Some(partial) = &mut receiving.partial else {
        return Err(SnapshotError::GivenUp);
    };
    if !test_injects_bug!(SnapshotNotSynced)
        && let Err(failure) = partial.file.sync()
    {
        // If it cannot be removed either, the next receiver writes all of it once more.
        let _ = shared.disk.remove(&partial.file.name);
        receiving.partial = None;
        return Err(classify_disk_error(failure));
    }
    partial.synced = partial.written;
    Ok(())
}

/// Opens or creates the temporary file for receiving a snapshot from a peer. The `offer` (last entry, length and checksum)
/// identifies the snapshot, and is part of the file's name. If that file exists from an interrupted transfer, its intact
/// beginning is kept, and `written` in the result says where the transfer continues.
fn open_partial(
    shared: &SharedStore,
    offer: SnapshotOffer,
    cluster_id: ClusterId,
) -> Result<Partial, SnapshotError> {
    let disk = &*shared.disk;
    let name = partial_name(&offer);
    // There is only one transfer at a time, so remove the temporary files of other snapshots.
    for other in names(disk, &name)? {
        if other.starts_with(RECEIVING) && other != name {
            remove(disk, &other)?;
        }
    }
    let (resumes, file) = match NamedFile::open(disk, &name) {
        Err(failure) if failure.reason.kind() == io::ErrorKind::NotFound => {
            // 0: the file starts empty.
            let file = NamedFile::create(disk, &name, 0);
            (false, file.map_err(classify_disk_error)?)
        }
        opened => (true, opened?),
    };
    let mut partial = Partial {
        offer,
        file,
        written: 0,
        synced: 0,
    };
    if resumes {
        resume(&mut partial, cluster_id, shared.options.sync_bytes)?;
    }
    Ok(partial)
}

/// Prepares the temporary file of an interrupted snapshot transfer for resuming. Keeps the header and the data chunks as far as
/// they are intact, and truncates the rest. `partial.written` starts at 0, and ends as the length that was kept.
///
/// `rewrite` writes each kept piece again at the same offset, advances `partial.written`, and syncs every `sync_bytes`. This is
/// needed because after a failed fsync, bytes may be readable from the page cache and yet never reach the disk
/// (rule: failed sync).
fn resume(
    partial: &mut Partial,
    cluster_id: ClusterId,
    sync_bytes: u64,
) -> Result<(), SnapshotError> {
    // Ignore any bytes beyond the length that the peer has announced (`offer`).
    let length = partial.file.length()?.min(partial.offer.file_bytes);
    let expected = (partial.offer.position, cluster_id);
    match partial.file.head(length) {
        Ok((head, bytes, mut checksum))
            if (head.meta.position, head.meta.cluster_id) == expected =>
        {
            rewrite(partial, &bytes, sync_bytes).map_err(classify_disk_error)?;
            // The checksums form a running CRC, so each chunk is checked with the checksum of the piece before it.
            while let Some((chunk, next)) =
                intact_chunk(partial, checksum, head.chunk_bytes, length)?
            {
                checksum = next;
                rewrite(partial, &chunk, sync_bytes).map_err(classify_disk_error)?;
            }
        }
        Err(CheckError::Disk(failure)) => return Err(failure.into()),
        // Damaged, or another snapshot: begin with an empty file.
        Ok(_) | Err(CheckError::Flaw(..)) => {}
    }
    // Truncate the file after the bytes that were kept.
    partial
        .file
        .cut(partial.written)
        .map_err(classify_disk_error)
}

/// Reads the data chunk at the offset `partial.written` of a partly received snapshot file, which is `file_bytes` long. Returns
/// the chunk, header included, and its checksum; `None` if no complete and intact chunk is there. The checksums form a running
/// CRC, and `previous` is its value before this chunk. A chunk has at most `chunk_bytes` of data.
fn intact_chunk(
    partial: &Partial,
    previous: u32,
    chunk_bytes: u32,
    file_bytes: u64,
) -> Result<Option<(Bytes, u32)>, DiskError> {
    let read = |bytes| match partial.file.bytes(partial.written, bytes, file_bytes) {
        Ok(bytes) => Ok(Some(bytes)),
        // The file ends before these bytes.
        Err(CheckError::Flaw(..)) => Ok(None),
        Err(CheckError::Disk(failure)) => Err(failure),
    };
    let Some(head) = read(CHUNK_HEAD_BYTES)? else {
        return Ok(None);
    };
    let data_bytes = match format::read_chunk_head(&head) {
        Some((bytes, _)) if (1..=chunk_bytes).contains(&bytes) => u64::from(bytes),
        // The footer, or no chunk at all.
        _ => return Ok(None),
    };
    let Some(chunk) = read(CHUNK_HEAD_BYTES + data_bytes)? else {
        return Ok(None);
    };
    let checksum = format::check_chunk(previous, &chunk).ok();
    Ok(checksum.map(|checksum| (chunk, checksum)))
}

fn rewrite(partial: &mut Partial, bytes: &[u8], sync_bytes: u64) -> Result<(), DiskError> {
    partial.file.write(partial.written, bytes)?;
    partial.written += bytes.len() as u64;
    if partial.written - partial.synced >= sync_bytes {
        partial.file.sync()?;
        partial.synced = partial.written;
    }
    Ok(())
}
