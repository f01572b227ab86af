//! Reading and checking a snapshot's file, complete or not.

use bytes::Bytes;

use super::format::{self, CHUNK_HEAD_BYTES, FOOTER_BYTES, Footer, HEAD_START_BYTES, Head, Layout};
use super::{SnapshotError, SnapshotInfo};
use crate::disk::{DiskError, NamedFile};
use crate::format::Flaw;

/// Why bytes could not be read, or are wrong.
pub(super) enum CheckError {
    /// The offset, and what is wrong there.
    Flaw(u64, Flaw),
    Disk(DiskError),
}

impl From<DiskError> for CheckError {
    fn from(failure: DiskError) -> CheckError {
        CheckError::Disk(failure)
    }
}

impl CheckError {
    /// As the error of a caller that has received the file from another node.
    pub(super) fn of_received(self) -> SnapshotError {
        match self {
            CheckError::Flaw(offset, flaw) => {
                SnapshotError::NotAsOffered(format!("at byte {offset}: {flaw}"))
            }
            CheckError::Disk(failure) => SnapshotError::Disk(failure),
        }
    }

    /// As the error of a caller that reads this file.
    pub(super) fn of(self, file: &NamedFile) -> SnapshotError {
        match self {
            CheckError::Flaw(offset, what) => SnapshotError::Damaged {
                path: file.path.to_string(),
                offset,
                what: what.to_string(),
            },
            CheckError::Disk(failure) => SnapshotError::Disk(failure),
        }
    }
}

impl NamedFile {
    /// Reads exactly these bytes. `most` is the length of the file: beyond it nothing is read or allocated.
    pub(super) fn bytes(&self, offset: u64, length: u64, most: u64) -> Result<Bytes, CheckError> {
        let short = || CheckError::Flaw(offset, Flaw::Damaged("it is cut off"));
        let end = offset.checked_add(length).filter(|end| *end <= most);
        // No file in memory is larger than memory.
        let wanted = end.and_then(|_| usize::try_from(length).ok());
        let wanted = wanted.ok_or_else(short)?;
        let bytes = self.read(offset, wanted)?;
        match bytes.len() == wanted {
            true => Ok(bytes.into()),
            false => Err(short()),
        }
    }

    /// The head, its bytes, and its checksum.
    pub(super) fn head(&self, most: u64) -> Result<(Head, Bytes, u32), CheckError> {
        let wrong = |flaw| CheckError::Flaw(0, flaw);
        let start = self.bytes(0, HEAD_START_BYTES, most)?;
        let length = Head::length(&start).map_err(wrong)?;
        let bytes = self.bytes(0, length, most)?;
        let (head, checksum) = Head::decode(&bytes).map_err(wrong)?;
        Ok((head, bytes, checksum))
    }

    /// Checks a snapshot file quickly, without reading its data, and returns its description. The file has a header (`head`),
    /// chunks of data, and a footer. Header and footer must be intact, and the sizes that they state must add up to the length
    /// of the file.
    pub(super) fn check_ends(&self) -> Result<Checked, CheckError> {
        let length = self.length()?;
        let (head, head_bytes, head_checksum) = self.head(length)?;
        let footer_offset = length.saturating_sub(FOOTER_BYTES);
        let bad_footer = |flaw| CheckError::Flaw(footer_offset, flaw);
        let footer_bytes = self.bytes(footer_offset, FOOTER_BYTES, length)?;
        let (footer, checksum) = Footer::decode(&footer_bytes).map_err(bad_footer)?;
        let layout = Layout {
            head_bytes: head_bytes.len() as u64,
            chunk_bytes: u64::from(head.chunk_bytes),
            footer,
        };
        if !layout.fits(length) {
            return Err(bad_footer(Flaw::Damaged("its parts do not fill it")));
        }
        let checked = Checked {
            info: SnapshotInfo {
                meta: head.meta.clone(),
                format: head.format.clone(),
                application_bytes: footer.bytes,
                file_bytes: length,
                checksum,
            },
            head,
            head_checksum,
            layout,
        };
        // The checksums form a running CRC over the file. So the footer's checksum can be verified from the one stored with the
        // last chunk, or with the header if there are no chunks.
        let last_chunk_checksum = self.checksum_before(&checked, footer.chunks)?;
        checked
            .layout
            .check(last_chunk_checksum, checksum)
            .map_err(bad_footer)?;
        Ok(checked)
    }

    /// The checksum of the part before chunk `n` (or before the footer), as it is in the file.
    fn checksum_before(&self, checked: &Checked, n: u64) -> Result<u32, CheckError> {
        let Some(before) = n.checked_sub(1) else {
            return Ok(checked.head_checksum);
        };
        let (offset, _) = checked.layout.chunk(before);
        let head = self.bytes(offset, CHUNK_HEAD_BYTES, checked.info.file_bytes)?;
        let (_, checksum) = format::read_chunk_head(&head)
            .ok_or(CheckError::Flaw(offset, Flaw::Damaged("it is cut off")))?;
        Ok(checksum)
    }

    /// Reads and checks chunk `n`, which must exist.
    pub(super) fn chunk(&self, checked: &Checked, n: u64) -> Result<Bytes, CheckError> {
        let previous = self.checksum_before(checked, n)?;
        let (offset, length) = checked.layout.chunk(n);
        let chunk = self.bytes(offset, length, checked.info.file_bytes)?;
        format::check_chunk(previous, &chunk).map_err(|flaw| CheckError::Flaw(offset, flaw))?;
        Ok(chunk.slice(CHUNK_HEAD_BYTES as usize..))
    }

    /// Reads and checks everything.
    pub(super) fn verify(&self) -> Result<Checked, CheckError> {
        let checked = self.check_ends()?;
        for n in 0..checked.layout.footer.chunks {
            self.chunk(&checked, n)?;
        }
        Ok(checked)
    }
}

/// The content of head and footer of a complete file.
#[derive(Clone, Debug)]
pub(super) struct Checked {
    pub info: SnapshotInfo,
    pub head: Head,
    pub head_checksum: u32,
    pub layout: Layout,
}
