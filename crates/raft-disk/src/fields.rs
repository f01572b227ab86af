//! Small files of text that people can read: a title, a line for each field, and a checksum.

use std::str::{FromStr, Lines};

use crate::disk::{Disk, DiskError, read_text};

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

/// Reads a small text file that has a title, a line for each field, and a checksum; `None` if there is no such file. `parse`
/// reads the fields. The result is checked by writing it as text again (`to_text`): that must give exactly the file, its title
/// and its checksum included.
///
/// # Errors
/// The disk refused. Or the check has failed: then `damaged` makes the error from the path.
pub(crate) fn read<T, E: From<DiskError>>(
    disk: &dyn Disk,
    name: &str,
    parse: impl FnOnce(&mut Fields<'_>) -> Option<T>,
    to_text: impl FnOnce(&T) -> String,
    damaged: impl FnOnce(String) -> E,
) -> Result<Option<T>, E> {
    let Some(text) = read_text(disk, name, MAX_BYTES)? else {
        return Ok(None);
    };
    let mut lines = text.lines();
    let _title = lines.next();
    match parse(&mut Fields(lines)) {
        Some(content) if to_text(&content) == text => Ok(Some(content)),
        _ => Err(damaged(disk.path(name))),
    }
}
