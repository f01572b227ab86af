//! The files in the folder of the log that have the last known addresses of nodes. `raft-client recover --data` calls these addresses
//! to find out whether the cluster still runs. So the files must survive a power cut.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::real::{parent_of, sync_directory};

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
    let bytes = fs::read(path).unwrap_or_default();
    let lines: Vec<Line> = serde_json::from_slice(&bytes).unwrap_or_default();
    lines.into_iter().filter_map(|line| {
        let node = u128::from_str_radix(&line.node_id, 16).ok()?;
        Some((NodeId(node), line.saved))
    })
}

/// Replaces the file durably. No reader sees half a file.
///
/// # Errors
/// When the disk fails. The file has its old or its new content then.
pub fn write(path: &Path, nodes: impl Iterator<Item = (NodeId, SavedAddress)>) -> io::Result<()> {
    let lines = Vec::from_iter(nodes.map(|(node, saved)| Line {
        node_id: node.to_string(),
        saved,
    }));
    let temp_path = path.with_extension("next");
    let mut file = File::create(&temp_path)?;
    file.write_all(&serde_json::to_vec_pretty(&lines)?)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    sync_directory(parent_of(path))
}
