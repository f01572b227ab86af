//! Searches the bytes after a damaged place: for a batch which shows that the damaged bytes were durable
//! once, and for the next intact place, where reading can continue.

use bytes::Bytes;

use super::READ_BYTES;
use crate::disk::{DiskError, NamedFile};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader, LogState, SegmentHeader};

/// What lies after the last intact batch.
pub(super) struct Findings {
    /// A batch states that the bad bytes were durable before it was written.
    pub(super) was_durable: bool,
    /// The first intact place after the bad bytes.
    pub(super) next_intact: Option<NextIntact>,
    /// From here on no bytes look like a batch of this segment.
    pub(super) dirty_end: u64,
}

/// An intact place after bad bytes: a whole batch, or the next segment.
pub(super) struct NextIntact {
    pub(super) offset: u64,
    /// The checksum of the batch before it.
    pub(super) previous: u32,
    /// The end of the log, the term and the vote there.
    pub(super) log_state: LogState,
}

/// Called when no intact batch begins at the offset `bad_offset` of a log segment. Scans the rest of the file, through the read buffer
/// `window`, for headers of later batches. `generation` is the random id that all batches of this segment carry. The header of
/// the `next` segment, if there is one, says where this segment ends.
///
/// The result has three answers. `was_durable`: a later batch proves that the bad bytes had been synced, so they are damage and
/// not a torn write. `next_intact`: where reading can continue. `dirty_end`: the end of the last header found, up to which the
/// caller erases a torn write.
pub(super) fn survey(
    window: &mut Window,
    generation: u64,
    bad_offset: u64,
    next: Option<&SegmentHeader>,
) -> Result<Findings, DiskError> {
    let mut findings = Findings {
        was_durable: false,
        next_intact: None,
        dirty_end: bad_offset,
    };
    let scan_end = next.map_or(window.length, |next| next.previous_end.min(window.length));
    // Pieces overlap by one header, so that each header is seen whole.
    let step = READ_BYTES - format::align(BATCH_HEADER_BYTES as u64) as usize;
    for piece_offset in (bad_offset..scan_end).step_by(step) {
        let piece = window.read(piece_offset, READ_BYTES as u64)?;
        if piece.iter().all(|byte| *byte == 0) {
            continue; // Most files end with many zeros.
        }
        for start in (0..piece.len()).step_by(format::ALIGNMENT as usize) {
            let offset = piece_offset + start as u64;
            let header = BatchHeader::decode(&piece[start..]).map(|(header, _)| header);
            // Old bytes of a reused file, or a client's data, may look like a header.
            let belongs_here =
                |it: &BatchHeader| (it.generation, it.offset) == (generation, offset);
            let Some(header) = header.filter(belongs_here) else {
                continue;
            };
            findings.dirty_end = offset + BATCH_HEADER_BYTES as u64;
            // All bytes below `synced` were durable before this batch was written, so a valid `synced` is at most `offset`. The
            // header at `bad_offset` itself belongs to the bad batch, and proves nothing.
            if offset > bad_offset && header.synced <= offset {
                findings.was_durable |= header.synced > bad_offset;
                if findings.next_intact.is_none() && is_intact(window, &header, scan_end)? {
                    findings.next_intact = Some(NextIntact {
                        offset,
                        previous: header.previous,
                        log_state: header.log_state,
                    });
                }
                if findings.was_durable && findings.next_intact.is_some() {
                    return Ok(findings);
                }
            }
        }
    }
    // Without an intact batch, reading can go on with the next segment, if the end that its header names lies after the bad
    // bytes and inside this file.
    if let (None, Some(next)) = (&findings.next_intact, next)
        && next.previous_end > bad_offset
        && next.previous_end <= window.length
    {
        findings.next_intact = Some(NextIntact {
            offset: next.previous_end,
            previous: next.previous_checksum,
            log_state: LogState::new(next.last, &next.hard_state),
        });
    }
    Ok(findings)
}

/// Whether all of the batch is there, and ends before `length`.
fn is_intact(window: &mut Window, header: &BatchHeader, length: u64) -> Result<bool, DiskError> {
    Ok(header.end() <= length && crc32c::crc32c(&window.body_of(header)?) == header.body_crc)
}

/// The part of a segment that is in memory.
pub(super) struct Window {
    file: NamedFile,
    length: u64,
    base: u64,
    bytes: Bytes,
}

impl Window {
    /// `length` is that of the file.
    pub(super) fn new(file: &NamedFile, length: u64) -> Window {
        Window {
            file: file.clone(),
            length,
            base: 0,
            bytes: Bytes::new(),
        }
    }

    /// The bytes of the records of the batch with this header; fewer at the end of the file.
    pub(super) fn body_of(&mut self, header: &BatchHeader) -> Result<Bytes, DiskError> {
        let start = header.offset + BATCH_HEADER_BYTES as u64;
        self.read(start, u64::from(header.body_bytes))
    }

    /// A buffered read: returns `length` bytes of the file from `offset` on, or fewer at the end of the file. The buffer
    /// `self.bytes` holds the part of the file that begins at the offset `self.base`. If it lacks some of the wanted bytes, it
    /// is refilled with a large piece from `offset` on.
    pub(super) fn read(&mut self, offset: u64, length: u64) -> Result<Bytes, DiskError> {
        let left_in_file = self.length.saturating_sub(offset);
        let length = length.min(left_in_file) as usize;
        let start_in_memory = offset.checked_sub(self.base).map(|start| start as usize);
        if let Some(start) = start_in_memory
            && let Some(end) = start.checked_add(length)
            && end <= self.bytes.len()
        {
            return Ok(self.bytes.slice(start..end));
        }
        let wanted = (length.max(READ_BYTES) as u64).min(left_in_file) as usize;
        let bytes = self.file.read(offset, wanted)?;
        if bytes.len() < wanted {
            // The file has become shorter than `self.length`, its length when it was opened.
            return Err(self.file.too_short());
        }
        self.base = offset;
        self.bytes = bytes.into();
        Ok(self.bytes.slice(..length))
    }
}
