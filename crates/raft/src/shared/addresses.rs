//! Where the other nodes are. A copy on the disk lets `raft` find them while `member` is down.
//!
//! The addresses come from gossip. If a node connects from another address, it may have moved, so that address is
//! tried, too. It may also be the address of a gateway, behind which nobody reaches the node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use raft_core::{Configuration, NodeId};
use serde::{Deserialize, Serialize};

use crate::limits::MAX_PEERS;
use crate::locked;

/// The address of a node's `raft`, and the node's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub address: SocketAddr,
    /// Empty if unknown.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Known {
    address: Address,
    /// Where its last connection to this node came from.
    seen: Option<IpAddr>,
}

impl Known {
    fn at(address: Address) -> Known {
        let seen = None;
        Known { address, seen }
    }
}

#[derive(Serialize, Deserialize)]
struct Line {
    node_id: String,
    address: SocketAddr,
    name: String,
}

pub struct AddressBook {
    /// None: the addresses are not saved.
    path: Option<PathBuf>,
    by_node: Mutex<BTreeMap<NodeId, Known>>,
    /// The nodes that gossip has last shown as alive.
    alive: Mutex<BTreeSet<NodeId>>,
    /// The address of this node, if `member` has reported it.
    own_ip: Mutex<Option<IpAddr>>,
}

impl AddressBook {
    /// Reads the addresses that were saved at `path`. If the file is missing or damaged, the book is empty.
    pub fn open(path: &Path) -> AddressBook {
        let saved = std::fs::read(path).unwrap_or_default();
        let lines: Vec<Line> = serde_json::from_slice(&saved).unwrap_or_default();
        let read = |line: Line| {
            let node = NodeId(u128::from_str_radix(&line.node_id, 16).ok()?);
            let (address, name) = (line.address, line.name);
            Some((node, Known::at(Address { address, name })))
        };
        AddressBook {
            path: Some(path.to_owned()),
            by_node: Mutex::new(lines.into_iter().take(MAX_PEERS).filter_map(read).collect()),
            alive: Mutex::default(),
            own_ip: Mutex::default(),
        }
    }

    /// Addresses that are learned from now on are not saved.
    pub fn never_saved(mut self) -> AddressBook {
        self.path = None;
        self
    }

    pub fn own_ip(&self) -> Option<IpAddr> {
        *locked(&self.own_ip)
    }

    pub fn set_own_ip(&self, ip: IpAddr) {
        *locked(&self.own_ip) = Some(ip);
    }

    pub fn get(&self, node: NodeId) -> Option<Address> {
        Some(locked(&self.by_node).get(&node)?.address.clone())
    }

    /// All addresses where `node` may be, with the likeliest first.
    pub fn all_of(&self, node: NodeId) -> Vec<SocketAddr> {
        let by_node = locked(&self.by_node);
        let Some(known) = by_node.get(&node) else {
            return Vec::new();
        };
        let gossiped = known.address.address;
        let seen = known.seen.map(|ip| SocketAddr::new(ip, gossiped.port()));
        let seen = seen.filter(|seen| *seen != gossiped);
        std::iter::once(gossiped).chain(seen).collect()
    }

    /// All nodes, with those that are alive first: the book also keeps former nodes, and many callers ask only the first few.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = Vec::from_iter(locked(&self.by_node).keys().copied());
        let alive = locked(&self.alive);
        nodes.sort_by_key(|node| !alive.contains(node));
        nodes
    }

    pub fn set_alive(&self, nodes: BTreeSet<NodeId>) {
        *locked(&self.alive) = nodes;
    }

    /// Stores the address that gossip reports for `node`. Returns whether the caller should save the address book to the disk.
    ///
    /// The book holds at most [`MAX_PEERS`] nodes. If it is full, a node that is not among the cluster's `members` is evicted to make
    /// room.
    pub fn learn(&self, node: NodeId, address: Address, members: &Configuration) -> bool {
        let mut by_node = locked(&self.by_node);
        let was_full = by_node.len() >= MAX_PEERS;
        if was_full && !by_node.contains_key(&node) {
            let non_member = by_node.keys().find(|known| !members.contains(**known));
            if let Some(non_member) = non_member.copied() {
                by_node.remove(&non_member);
            }
        }
        let is_still_full = by_node.len() >= MAX_PEERS;
        match by_node.get_mut(&node) {
            Some(known) => {
                let changed = known.address != address;
                known.address = address;
                changed
            }
            // Nobody could be evicted, so the address is dropped.
            None if is_still_full => false,
            None => {
                by_node.insert(node, Known::at(address));
                // In a full book, non-members keep evicting each other. Saving each such change would keep the disk busy.
                !was_full || members.contains(node)
            }
        }
    }

    /// A node has connected from this IP. The port is only a guess, and used for nodes that gossip does not know.
    pub fn notice(&self, node: NodeId, address: Address) {
        let mut by_node = locked(&self.by_node);
        let seen = Some(address.address.ip());
        let full = by_node.len() >= MAX_PEERS;
        match by_node.get_mut(&node) {
            Some(known) => known.seen = seen,
            None if full => {}
            None => {
                by_node.insert(node, Known { address, seen });
            }
        }
    }

    /// Saves all addresses as JSON, unless the book has no path. Writes another file and renames it, so that no reader sees half a
    /// file. Blocks the thread.
    pub fn save(&self) -> io::Result<()> {
        let Some(path) = &self.path else {
            return Ok(());
        };
        let lines: Vec<Line> = locked(&self.by_node)
            .iter()
            .map(|(node, known)| Line {
                node_id: node.to_string(),
                address: known.address.address,
                name: known.address.name.clone(),
            })
            .collect();
        let temp_path = path.with_extension("next");
        std::fs::write(&temp_path, serde_json::to_vec_pretty(&lines)?)?;
        std::fs::rename(&temp_path, path)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(port: u16, name: &str) -> Address {
        Address {
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            name: name.to_owned(),
        }
    }

    fn nobody() -> Configuration {
        Configuration::default()
    }

    #[test]
    fn a_crowd_of_strangers_keeps_nobody_out_and_drives_no_member_away() {
        let book = AddressBook::open(Path::new("none")).never_saved();
        let members = Configuration {
            voters: [NodeId(0)].into(),
            ..nobody()
        };
        for node in 0..MAX_PEERS as u128 {
            assert!(book.learn(NodeId(node), at(1, "crowd"), &members));
        }
        let newcomer = NodeId(MAX_PEERS as u128);
        assert!(!book.learn(newcomer, at(2, "newcomer"), &members));
        assert_eq!(book.get(newcomer), Some(at(2, "newcomer")));
        assert_eq!(book.get(NodeId(0)), Some(at(1, "crowd")));
        assert_eq!(book.nodes().len(), MAX_PEERS);
    }

    #[test]
    fn gossip_beats_what_a_connection_shows_and_both_outlive_the_process() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("addresses");
        let book = AddressBook::open(&path);
        book.notice(NodeId(1), at(1, "seen"));
        assert_eq!(book.get(NodeId(1)), Some(at(1, "seen")));
        assert!(book.learn(NodeId(1), at(2, "told"), &nobody()));
        assert!(
            !book.learn(NodeId(1), at(2, "told"), &nobody()),
            "nothing new"
        );
        book.notice(NodeId(1), at(3, "seen"));
        assert_eq!(book.get(NodeId(1)), Some(at(2, "told")));
        book.save().unwrap();
        let again = AddressBook::open(&path);
        assert_eq!(again.get(NodeId(1)), Some(at(2, "told")));
        assert_eq!(again.get(NodeId(2)), None);
    }

    #[test]
    fn a_node_is_also_looked_for_where_it_speaks_from() {
        let directory = tempfile::tempdir().unwrap();
        let book = AddressBook::open(&directory.path().join("addresses"));
        assert!(book.all_of(NodeId(1)).is_empty());
        book.learn(NodeId(1), at(7, "told"), &nobody());
        book.notice(NodeId(1), at(6004, "seen"));
        let told = SocketAddr::from(([127, 0, 0, 1], 7));
        assert_eq!(book.all_of(NodeId(1)), [told]);
        let elsewhere = Address {
            address: SocketAddr::from(([127, 0, 0, 9], 6004)),
            name: "seen".to_owned(),
        };
        book.notice(NodeId(1), elsewhere);
        let seen = SocketAddr::from(([127, 0, 0, 9], 7));
        assert_eq!(book.all_of(NodeId(1)), [told, seen], "its port is known");
    }

    #[test]
    fn a_damaged_cache_is_an_empty_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("addresses");
        std::fs::write(&path, b"\xff{").unwrap();
        assert_eq!(AddressBook::open(&path).get(NodeId(1)), None);
    }
}
