//! How a node changes its id.
//!
//! A node that was removed, or whose cluster gave way to another, takes a new id and starts empty (rules:
//! removed for good; giving way). Several daemons have folders of the old id, and any of them may crash before
//! it has moved its folder. So a durable file, `<data>/retired`, names the old id. When a daemon starts and
//! finds its own id there, it moves its folder aside. The file stays, because no later id is ever the same.

use std::path::Path;

use raft_core::NodeId;

use crate::disk::{Disk as _, DiskError, read_text, replace};
use crate::real::RealDisk;

/// Name of the marker in the data directory.
pub const RETIRED_FILE: &str = "retired";

/// A longer file is not ours.
const MAX_MARKER_BYTES: u64 = 256;

/// Why the marker is of no use.
#[derive(Debug, thiserror::Error)]
pub enum RetiredError {
    /// It names no node.
    #[error(
        "{path} should hold the id of a retired node, 32 hexadecimal digits, and does not. Remove it \
         if this node was not retired"
    )]
    Unreadable {
        /// The marker.
        path: String,
    },
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// Marks the id as retired, durably.
///
/// # Errors
/// The disk refused.
pub fn write(data: &Path, id: NodeId) -> Result<(), RetiredError> {
    let disk = RealDisk::open(data)?;
    Ok(replace(&disk, RETIRED_FILE, format!("{id}\n").as_bytes())?)
}

/// The id that is retired, if any.
///
/// # Errors
/// [`RetiredError`].
pub fn read(data: &Path) -> Result<Option<NodeId>, RetiredError> {
    let disk = RealDisk::open(data)?;
    let Some(text) = read_text(&disk, RETIRED_FILE, MAX_MARKER_BYTES)? else {
        return Ok(None);
    };
    let digits = text.trim().to_lowercase();
    let id: Option<NodeId> = digits.parse().ok();
    let id = id.filter(|id| id.to_string() == digits);
    let path = disk.path(RETIRED_FILE);
    id.map(Some).ok_or(RetiredError::Unreadable { path })
}
