//! A node that a person took out of its cluster stays out until a person wants it back (rule: an order names
//! one node).
//!
//! Two files say so. `<data>/taken-out` is for people: it says what has happened, and a person who wants the
//! node back removes it. The second file, in the folder of `raft`, then shows that there was a first one. So
//! the node gives up its id ([`crate::retired`]) and joins as a new one. Until then all folders stay as they
//! are.

use std::path::{Path, PathBuf};

use raft_core::NodeId;

use crate::disk::{DiskError, read_text, replace};
use crate::identity::Identity;
use crate::real::RealDisk;
use crate::retired;

/// Name of both files.
pub const TAKEN_OUT_FILE: &str = "taken-out";

/// A longer file is not ours.
const MAX_BYTES: u64 = 4096;

/// Whether a node was taken out, according to the two files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Nobody took this node out.
    In,
    /// This node stays out.
    Out {
        /// Its id.
        node: NodeId,
        /// The file to remove when the node is wanted back.
        marker: PathBuf,
    },
    /// It was taken out, and a person wants it back. It must give up this id.
    WantedBack(NodeId),
}

/// Marks that a person took the node out, durably. `folder` is that of `raft` in `data`.
///
/// # Errors
/// The disk refused.
pub fn write(data: &Path, folder: &str, node: NodeId) -> Result<(), DiskError> {
    let text = format!(
        "{node}\nA person took this node out of its cluster, and it stays out. To bring it back, as a new node: \
         remove this file.\n"
    );
    // In this order: if only the first one is written, the node stays out.
    for directory in [data.to_owned(), data.join(folder)] {
        replace(&RealDisk::open(directory)?, TAKEN_OUT_FILE, text.as_bytes())?;
    }
    Ok(())
}

/// Reads whether an operator has removed this node from its cluster. The removal writes two marker files with the node's id:
/// one in the data directory `data`, and one in its subfolder `folder`. To let the node join again, the operator deletes the
/// first file.
///
/// `Out`: the first file exists. `WantedBack`: only the second exists, so the node must give up (retire) that id and join under
/// a new one. `In`: neither exists, or the id in the second is already retired.
///
/// # Errors
/// The disk refused.
pub fn read(data: &Path, folder: &str) -> Result<Standing, retired::RetiredError> {
    let marked_node_in = |directory: PathBuf| -> Result<Option<NodeId>, DiskError> {
        let text = read_text(&RealDisk::read_only(directory), TAKEN_OUT_FILE, MAX_BYTES)?;
        // The first line is the id. A file without a readable id still counts as a marker, and gets the placeholder id 0.
        let id = |text: String| text.lines().next()?.parse().ok();
        Ok(text.map(|text| id(text).unwrap_or(NodeId(0))))
    };
    if let Some(node) = marked_node_in(data.to_owned())? {
        let marker = data.join(TAKEN_OUT_FILE);
        return Ok(Standing::Out { node, marker });
    }
    // A folder without an identity is not moved aside, so the second file may be left from an earlier id.
    let present = Identity::node_id_on(&RealDisk::read_only(data.join(folder))).unwrap_or_default();
    match marked_node_in(data.join(folder))?.filter(|node| present.is_none_or(|it| it == *node)) {
        Some(node) if retired::read(data)? != Some(node) => Ok(Standing::WantedBack(node)),
        _ => Ok(Standing::In),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn who_was_taken_out_stays_out_until_the_file_is_removed_and_then_is_another() {
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        let (node, other) = (NodeId(7), NodeId(8));
        assert_eq!(read(data, "raft").unwrap(), Standing::In);
        retired::write(data, other).unwrap();
        write(data, "raft", node).unwrap();
        let marker = data.join(TAKEN_OUT_FILE);
        let out = Standing::Out {
            node,
            marker: marker.clone(),
        };
        assert_eq!(read(data, "raft").unwrap(), out);
        std::fs::remove_file(marker).unwrap();
        assert_eq!(read(data, "raft").unwrap(), Standing::WantedBack(node));
        // Its folder is moved aside at the next start, and until then nothing is to be done twice.
        retired::write(data, node).unwrap();
        assert_eq!(read(data, "raft").unwrap(), Standing::In);

        // The folder had no identity, so it has stayed, and has got the next id. Later that is retired, too.
        let folder = RealDisk::open(data.join("raft")).unwrap();
        Identity::open_or_create(std::sync::Arc::new(folder), Some(other)).unwrap();
        retired::write(data, other).unwrap();
        assert_eq!(read(data, "raft").unwrap(), Standing::In);
    }
}
