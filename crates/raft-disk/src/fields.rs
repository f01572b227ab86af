//! Small files of text that people can read: a title, a line for each field, and a checksum.

use std::str::{FromStr, Lines};

use crate::disk::{Disk, DiskError, read_small};

/// A longer file is not ours.
const MAX_BYTES: u64 = 64 << 10;

/// For people: such a file is not what was written.
pub(crate) const DAMAGED: &str =
    "its content is incomplete, was changed, or is of an unknown version";

/// Adds a last line with the checksum of the text.
pub(crate) fn sealed(mut text: String) -> String {
    let checksum = crc32c::crc32c(text.as_bytes());
    text += &format!("checksum {checksum:08x}\n");
    text
}

/// The lines of a file that are still to be read.
pub(crate) struct Fields<'a>(Lines<'a>);

impl Fields<'_> {
    /// The value in the next line. `None` if that is another field, or its value cannot be read.
    pub(crate) fn next<T: FromStr>(&mut self, name: &str) -> Option<T> {
        let (key, value) = self.0.next()?.split_once(' ')?;
        let value = value.parse().ok()?;
        (key == name).then_some(value)
    }
}

/// Reads such a file; `None` if there is none. `parse` reads the fields behind the title, and `to_text` writes the whole
/// file.
///
/// # Errors
/// The disk refused. Or the file is not exactly what `to_text` writes, the checksum included: then `damaged` gets its
/// path.
pub(crate) fn read<T, E: From<DiskError>>(
    disk: &dyn Disk,
    name: &str,
    parse: impl FnOnce(&mut Fields<'_>) -> Option<T>,
    to_text: impl FnOnce(&T) -> String,
    damaged: impl FnOnce(String) -> E,
) -> Result<Option<T>, E> {
    let Some(bytes) = read_small(disk, name, MAX_BYTES)? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&bytes);
    let mut lines = text.lines();
    let _title = lines.next();
    match parse(&mut Fields(lines)) {
        Some(content) if to_text(&content) == text => Ok(Some(content)),
        _ => Err(damaged(disk.path(name))),
    }
}
