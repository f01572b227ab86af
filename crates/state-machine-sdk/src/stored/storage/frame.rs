//! A frame: the changes of one commit, as they are in a file.
//!
//! | part | bytes |
//! |---|---|
//! | head | the length of the changes; a checksum of the changes; a checksum of these two |
//! | change | the length of the key; the length of the value; the key; the value |
//!
//! The value length [`REMOVED`] has no value, and removes the key. Lengths are unsigned and big-endian, and a checksum is a
//! CRC-32C. Each takes 4 bytes.

use std::ops::Range;

use bytes::Bytes;
use crc32c::crc32c;

use crate::StorageError;

const HEAD_BYTES: usize = 12;

/// The bytes of a change in addition to key and value.
pub(super) const CHANGE_BYTES: u64 = 8;

/// The value length of a removed key.
const REMOVED: u32 = u32::MAX;

/// The longest changes of one commit, in bytes. The largest batch of a daemon has 16 MiB, and needs up to four times as many.
pub(super) const MAX_BYTES: usize = 256 << 20;

/// A longer buffer is not kept for the next frame.
const KEPT_BYTES: usize = 16 << 20;

/// Collects the changes of one commit.
pub(super) struct Frame(Vec<u8>);

impl Frame {
    pub fn new() -> Self {
        Self::in_buffer(Vec::new())
    }

    /// An empty frame. The buffer of an earlier one is as long as most frames, so it seldom has to grow.
    pub fn in_buffer(mut buffer: Vec<u8>) -> Self {
        buffer.clear();
        buffer.resize(HEAD_BYTES, 0);
        Self(buffer)
    }

    /// The buffer, for another frame.
    pub fn into_buffer(self) -> Vec<u8> {
        match self.0.capacity() > KEPT_BYTES {
            true => Vec::new(),
            false => self.0,
        }
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds a change: a new value, or `None` for a removed key. Returns where the value is in this frame.
    pub fn push(&mut self, key: &[u8], value: Option<&[u8]>) -> Range<usize> {
        // Neither has 4 GiB, because no message has.
        let value_length = value.map_or(REMOVED, |value| value.len() as u32);
        self.0.extend_from_slice(&(key.len() as u32).to_be_bytes());
        self.0.extend_from_slice(&value_length.to_be_bytes());
        self.0.extend_from_slice(key);
        let begin = self.0.len();
        self.0.extend_from_slice(value.unwrap_or_default());
        begin..self.0.len()
    }

    pub fn value(&self, range: Range<usize>) -> &[u8] {
        &self.0[range]
    }

    /// Fails if the frame is so long that nobody could read it again, even with `unneeded` bytes less.
    pub fn check_length(&self, unneeded: usize) -> Result<(), StorageError> {
        match self.0.len() - HEAD_BYTES - unneeded {
            ..=MAX_BYTES => Ok(()),
            length => Err(StorageError::new(format!(
                "the changes and outcomes of one batch have {length} bytes, and {MAX_BYTES} can be stored at once: nothing was written"
            ))),
        }
    }

    /// Writes the head, and returns a copy of the whole frame; `None` if there are no changes.
    ///
    /// # Errors
    /// When the changes are so long that nobody could read them again.
    pub fn seal(&mut self) -> Result<Option<Bytes>, StorageError> {
        self.check_length(0)?;
        let (begin, changes) = self.0.split_at_mut(HEAD_BYTES);
        if changes.is_empty() {
            return Ok(None);
        }
        begin.copy_from_slice(&head(changes));
        Ok(Some(Bytes::copy_from_slice(&self.0)))
    }
}

fn head(changes: &[u8]) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..4].copy_from_slice(&(changes.len() as u32).to_be_bytes());
    head[4..8].copy_from_slice(&crc32c(changes).to_be_bytes());
    let checksum = crc32c(&head[..8]);
    head[8..].copy_from_slice(&checksum.to_be_bytes());
    head
}

/// How many bytes the frame has that begins here. `None`: the head is damaged or cut off, so its length means nothing.
fn length_of(frame: &[u8]) -> Option<usize> {
    let head = frame.first_chunk::<HEAD_BYTES>()?;
    let length = u32::from_be_bytes(*head.first_chunk()?) as usize;
    let is_intact = head[8..] == crc32c(&head[..8]).to_be_bytes();
    (is_intact && (1..=MAX_BYTES).contains(&length)).then_some(HEAD_BYTES + length)
}

/// How many bytes the intact frames at the beginning of `bytes` have together. If there is none, the second number is the
/// length that the first one should have, or 0 if nobody knows.
pub(super) fn intact(bytes: &[u8]) -> (usize, usize) {
    let mut end = 0;
    loop {
        let rest = &bytes[end..];
        let length = length_of(rest).unwrap_or(0);
        match rest.get(..length) {
            Some(frame) if length > 0 && frame[..HEAD_BYTES] == head(&frame[HEAD_BYTES..]) => {
                end += length;
            }
            _ => return (end, length),
        }
    }
}

/// One change.
pub(super) struct Change<'f> {
    pub key: &'f [u8],
    /// `None`: the key is removed.
    pub value: Option<&'f [u8]>,
    /// Where the value is, counted from the beginning of the first frame.
    pub offset: u32,
}

/// Decodes consecutive *frames* of a data file, and returns all their changes in order. A frame is one commit: a header with its
/// length, and then keys with their new values (`None` for a deleted key). Each change also gets the offset of its value in `frames`.
/// Returns `None` if a header or a length is damaged.
pub(super) fn changes(frames: &[u8]) -> Option<Vec<Change<'_>>> {
    let mut changes = Vec::new();
    let mut later_frames = frames;
    while !later_frames.is_empty() {
        let frame;
        (frame, later_frames) = later_frames.split_at_checked(length_of(later_frames)?)?;
        let mut rest = &frame[HEAD_BYTES..];
        while !rest.is_empty() {
            let (key, value) = take_change(&mut rest)?;
            // A change ends with its value. `end` is the offset of that end in `frames`: the whole length, minus what is not parsed
            // yet.
            let end = frames.len() - later_frames.len() - rest.len();
            let offset = (end - value.map_or(0, <[u8]>::len)) as u32;
            changes.push(Change { key, value, offset });
        }
    }
    Some(changes)
}

/// Takes the first change from the beginning of these bytes: its key and its value.
fn take_change<'f>(bytes: &mut &'f [u8]) -> Option<(&'f [u8], Option<&'f [u8]>)> {
    let (key_length, rest) = bytes.split_first_chunk()?;
    let (value_length, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_be_bytes(*key_length) as usize)?;
    let (value, rest) = match u32::from_be_bytes(*value_length) {
        REMOVED => (None, rest),
        length => {
            let (value, rest) = rest.split_at_checked(length as usize)?;
            (Some(value), rest)
        }
    };
    *bytes = rest;
    Some((key, value))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Whoever believed a damaged length would take gigabytes of memory for one frame.
    #[test]
    fn only_a_possible_length_with_the_right_checksum_counts() {
        let mut frame = Frame::new();
        frame.push(b"key", Some(b"value"));
        let frame = frame.seal().unwrap().unwrap();
        assert_eq!(intact(&frame), (frame.len(), 0));
        assert_eq!(intact(&frame[..frame.len() - 1]), (0, frame.len()));
        for byte in 0..HEAD_BYTES {
            let mut bad = frame.to_vec();
            bad[byte] ^= 1;
            assert_eq!(intact(&bad), (0, 0));
        }
        let mut endless = frame.to_vec();
        endless[..4].copy_from_slice(&(MAX_BYTES as u32 + 1).to_be_bytes());
        let checksum = crc32c(&endless[..8]);
        endless[8..HEAD_BYTES].copy_from_slice(&checksum.to_be_bytes());
        assert_eq!(intact(&endless), (0, 0));
    }
}
