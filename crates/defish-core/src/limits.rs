//! All limits of the file store, each with its reason.

use std::time::Duration;

use crate::model::{File, IndexResult};

/// The largest file, as S3 has it.
pub const FILE_BYTES: u64 = 5 << 40;

/// The largest part, and so the largest file that comes by one PUT, as S3 has it. Its checksums are 20 KiB of an entry.
pub const PART_BYTES: u64 = 5 << 30;

/// The smallest part of an upload but the last one, as S3 has it. Otherwise a large file could have more records than bytes.
pub const LEAST_PART_BYTES: u64 = 5 << 20;

/// The most parts of an upload, as S3 has it.
pub const PARTS: u32 = 10_000;

/// A file of up to so many bytes is in the log and in the state of every node, and costs no disk a file of its own.
pub const INLINE_BYTES: usize = 1 << 10;

/// The longest name of a file, as S3 has it.
pub const KEY_BYTES: usize = 1024;

/// Names and values of what a writer says about a file, as S3 counts them.
pub const METADATA_BYTES: u64 = 2 << 10;

/// Names and values of the other headers that a file keeps.
pub const HEADERS_BYTES: u64 = 8 << 10;

/// Each block of a part has a checksum, so that a reader can go on at another holder within a part.
pub const BLOCK_BYTES: u64 = 1 << 20;

/// The copies of each part.
pub const COPIES: usize = 3;

/// With so many copies a file is accepted. The others follow.
pub const LEAST_COPIES: usize = 2;

/// The uploads, downloads and copies that one gateway serves at the same time, if it has the memory. Each needs up to 4 MiB.
pub const TRANSFERS: usize = 256;

/// A node runs one transfer for each so many bytes of its memory. Then they need about half of it.
const MEMORY_PER_TRANSFER: u64 = 8 << 20;

/// Even the smallest node runs so many transfers.
const TRANSFERS_MIN: usize = 8;

/// How many transfers a node runs at the same time, if it has `memory` bytes. If the memory is not known, it is [`TRANSFERS`].
pub fn transfers_for(memory: Option<u64>) -> usize {
    let fitting = memory.unwrap_or(u64::MAX) / MEMORY_PER_TRANSFER;
    (fitting as usize).clamp(TRANSFERS_MIN, TRANSFERS)
}

/// The tickets that one entry opens. Their ids begin at a multiple of this.
pub const TICKETS: u64 = 64;

/// Tickets end so long after they were last renewed or used.
pub const TICKET_TIME: Duration = Duration::from_secs(3600);

/// An upload ends so long after its last part.
pub const UPLOAD_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// So long a complete upload answers those who complete it again.
pub const COMPLETE_TIME: Duration = Duration::from_secs(24 * 3600);

/// The bytes of a deleted file stay for so long, for those who are reading it.
pub const READING_TIME: Duration = Duration::from_secs(3600);

/// One entry changes, and one page has, about so many records, so that `Execute` and queries are quick.
pub const RECORDS: usize = 1000;

/// A store remembers so many new parts until it has asked the log about them. It finds the others when it goes through its whole disk.
pub const ARRIVED_PARTS: usize = 100_000;

/// A page of open uploads ends when it has passed over so many complete ones, whose records stay for [`COMPLETE_TIME`]. The number is
/// high because the page may then be empty, and some programs do not ask for the next one.
pub const SKIPPED_UPLOADS: usize = 100_000;

/// A page of parts ends when it has so many bytes.
pub const PAGE_BYTES: usize = 4 << 20;

/// `MaxEntryBytes` must be at least this, which is its default. The reports of repairs and the lists of parts are entries, too.
pub const ENTRY_BYTES: usize = 4 << 20;

/// The most buckets, since one answer lists them all.
pub const BUCKETS: usize = 10_000;

/// The longest id of a client's key.
pub const KEY_ID_BYTES: u64 = 128;

/// The ETag and the checksum in one command together, and likewise the cluster's id and the secret. Gateways send far less. One report
/// rewrites the records of many parts: if these could have any size, it would be too large for the storage of every node.
pub const DIGEST_BYTES: u64 = 256;

/// The ids leap so far ahead when the state was restored from a backup, or set back. The lost log cannot have given so many.
pub const LEAP: u64 = 1 << 40;

/// A name on a disk with this id or a higher one is that of a stray file. If the ids leapt past it, they could run out.
pub const ID_ON_DISK_MAX: u64 = 1 << 52;

/// A store takes no copies of others when so many percent of its disk are used.
pub const FULL_FOR_REPAIR: u64 = 80;

/// A store takes no uploads when so many percent of its disk are used. The rest is for the log, so that DELETE still works.
pub const FULL_FOR_UPLOADS: u64 = 90;

/// Whether less than so many percent of a disk are used.
pub fn has_room(bytes: u64, free: u64, percent: u64) -> bool {
    bytes.saturating_sub(free) < bytes / 100 * percent || test_removes_rule!(RoomIsLeft)
}

/// Which names a bucket can have.
pub const BUCKET_NAMES: &str = "a bucket's name has 3 to 63 small letters, digits, hyphens and dots, and a letter or digit at both \
                                ends and beside each dot";

/// Checks the name of a bucket.
pub(crate) fn check_bucket_name(name: &str) -> IndexResult<()> {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let has_ends = |word: &str| word.starts_with(plain) && word.ends_with(plain);
    let fits =
        name.chars().all(|c| plain(c) || c == '-' || c == '.') && name.split('.').all(has_ends);
    if fits && (3..=63).contains(&name.len()) {
        return Ok(());
    }
    refuse!(InvalidBucketName, "{BUCKET_NAMES}")
}

/// Checks what a writer says about a new file. The gateway does that before it takes any byte, and the log again.
///
/// # Errors
/// The name or the headers are too long, or the name has a zero byte, and so could be on no disk.
pub fn check_name_and_headers(key: &str, file: &File) -> IndexResult<()> {
    if (1..=KEY_BYTES).contains(&key.len()) && !key.contains('\0') {
        return check_headers(file);
    }
    refuse!(
        InvalidName,
        "a file's name has 1 to {KEY_BYTES} bytes, and none of them is zero"
    )
}

/// Checks the size of the metadata of a file, and that of its other headers.
pub(crate) fn check_headers(file: &File) -> IndexResult<()> {
    let (mut metadata, mut others) = (0, 0);
    for (name, value) in &file.headers {
        match name.strip_prefix("x-amz-meta-") {
            Some(name) => metadata += name.len() + value.len(),
            None => others += name.len() + value.len(),
        }
    }
    check_most("bytes of metadata", metadata as u64, METADATA_BYTES)?;
    check_most("bytes of headers", others as u64, HEADERS_BYTES)
}

/// Checks a number against a limit.
pub(crate) fn check_most(what: &str, count: u64, most: u64) -> IndexResult<()> {
    if count <= most {
        return Ok(());
    }
    refuse!(TooLarge, "{what}: {count}, and at most {most} are allowed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_node_runs_fewer_transfers() {
        let memory = [Some(0), Some(512 << 20), Some(64 << 30), None];
        assert_eq!(memory.map(transfers_for), [8, 64, 256, 256]);
    }
}
