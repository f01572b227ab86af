//! The files in the folder of the log that have the last known addresses of nodes. They are hints, so they are not synced.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

/// The name of the file with the other nodes.
pub const ADDRESSES_FILE: &str = "addresses";

/// The name of the file with the node itself. Earlier versions have not written it.
pub const OWN_ADDRESS_FILE: &str = "own-address";

/// What a file says about one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedAddress {
    /// Where its `raft` listens.
    pub address: SocketAddr,
    /// Empty if unknown.
    pub name: String,
    /// A person has taken it out of the cluster.
    #[serde(default)]
    pub is_expelled: bool,
}

#[derive(Serialize, Deserialize)]
struct Line {
    node_id: String,
    #[serde(flatten)]
    saved: SavedAddress,
}

/// Reads what [`write()`] has written. A missing or damaged file has no nodes.
pub fn read(path: &Path) -> impl Iterator<Item = (NodeId, SavedAddress)> + use<> {
    let bytes = std::fs::read(path).unwrap_or_default();
    let lines: Vec<Line> = serde_json::from_slice(&bytes).unwrap_or_default();
    lines.into_iter().filter_map(|line| {
        let node = u128::from_str_radix(&line.node_id, 16).ok()?;
        Some((NodeId(node), line.saved))
    })
}

/// Writes another file and renames it, so that no reader sees half a file.
///
/// # Errors
/// When the disk fails. The old file stays then.
pub fn write(path: &Path, nodes: impl Iterator<Item = (NodeId, SavedAddress)>) -> io::Result<()> {
    let lines = Vec::from_iter(nodes.map(|(node, saved)| Line {
        node_id: node.to_string(),
        saved,
    }));
    let temp_path = path.with_extension("next");
    std::fs::write(&temp_path, serde_json::to_vec_pretty(&lines)?)?;
    std::fs::rename(&temp_path, path)
}
