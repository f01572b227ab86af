//! Searches the bytes after a damaged place: for a batch which shows that the damaged bytes were durable
//! once, and for the next intact place, where reading can continue.

use bytes::Bytes;

use super::READ_BYTES;
use crate::disk::{DiskError, NamedFile};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader, LogState, SegmentHeader};

/// What lies after the last intact batch.
pub(super) struct Rest {
    /// A batch states that the bad bytes were durable before it was written.
    pub(super) was_durable: bool,
    /// The first intact place after the bad bytes.
    pub(super) behind: Option<Behind>,
    /// From here on no bytes look like a batch of this segment.
    pub(super) dirty_end: u64,
}

/// An intact place after bad bytes: a whole batch, or the next segment.
pub(super) struct Behind {
    pub(super) at: u64,
    /// The checksum of the batch before it.
    pub(super) previous: u32,
    /// The end of the log, the term and the vote there.
    pub(super) log_state: LogState,
}

/// No intact batch begins at `end`. Searches the bytes after it for later batches: they show whether the
/// bytes at `end` were durable once, and where the log goes on. The header of the `next` segment, if there is
/// one, says where this segment ends.
pub(super) fn survey(
    window: &mut Window,
    generation: u64,
    end: u64,
    next: Option<&SegmentHeader>,
) -> Result<Rest, DiskError> {
    let mut rest = Rest {
        was_durable: false,
        behind: None,
        dirty_end: end,
    };
    let length = next.map_or(window.length, |next| next.previous_end.min(window.length));
    let mut at = end;
    while at < length {
        // Pieces overlap by one header, so that each header is seen whole.
        let bytes = window.read(at, READ_BYTES as u64)?;
        // Most files end with many zeros.
        if bytes.iter().any(|byte| *byte != 0) {
            for place in (0..bytes.len()).step_by(format::ALIGNMENT as usize) {
                let offset = at + place as u64;
                let Some((header, _)) = BatchHeader::decode(&bytes[place..]) else {
                    continue;
                };
                if (header.generation, header.offset) != (generation, offset) {
                    continue;
                }
                rest.dirty_end = offset + BATCH_HEADER_BYTES as u64;
                if offset > end && header.synced <= offset {
                    rest.was_durable |= header.synced > end;
                    if rest.behind.is_none() && is_whole(window, &header, length)? {
                        rest.behind = Some(Behind {
                            at: header.offset,
                            previous: header.previous,
                            log_state: header.log_state,
                        });
                    }
                    if rest.was_durable && rest.behind.is_some() {
                        return Ok(rest);
                    }
                }
            }
        }
        at += (READ_BYTES - format::align(BATCH_HEADER_BYTES as u64) as usize) as u64;
    }
    if let (None, Some(next)) = (&rest.behind, next)
        && next.previous_end > end
        && next.previous_end <= window.length
    {
        rest.behind = Some(Behind {
            at: next.previous_end,
            previous: next.previous_checksum,
            log_state: LogState::new(next.last, &next.hard_state),
        });
    }
    Ok(rest)
}

/// Whether all of the batch is there, and ends before `length`.
fn is_whole(window: &mut Window, header: &BatchHeader, length: u64) -> Result<bool, DiskError> {
    if header.end() > length {
        return Ok(false);
    }
    let body_at = header.offset + BATCH_HEADER_BYTES as u64;
    let body = window.read(body_at, u64::from(header.body_bytes))?;
    Ok(crc32c::crc32c(&body) == header.body_crc)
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

    /// The bytes from `offset` on, fewer than `length` only at the end of the file.
    pub(super) fn read(&mut self, offset: u64, length: u64) -> Result<Bytes, DiskError> {
        let rest = self.length.saturating_sub(offset);
        let length = length.min(rest) as usize;
        let inside = offset.checked_sub(self.base).map(|start| start as usize);
        if let Some(start) = inside
            && let Some(end) = start.checked_add(length)
            && end <= self.bytes.len()
        {
            return Ok(self.bytes.slice(start..end));
        }
        let wanted = (length.max(READ_BYTES) as u64).min(rest) as usize;
        let bytes = self.file.read(offset, wanted)?;
        if bytes.len() < wanted {
            return Err(self.file.too_short());
        }
        self.base = offset;
        self.bytes = bytes.into();
        Ok(self.bytes.slice(..length))
    }
}
