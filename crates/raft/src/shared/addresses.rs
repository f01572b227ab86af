//! Where the other nodes are. A copy on the disk lets `raft` find them while `member` is down.
//!
//! The addresses come from gossip. If a node connects from another address, it may have moved, so that address is
//! tried, too. It may also be the address of a gateway, behind which nobody reaches the node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use raft_core::{Configuration, NodeId};
use raft_disk::addresses::{self, OWN_ADDRESS_FILE, SavedAddress};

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
    /// See [`AddressBook::mark_expelled`].
    is_expelled: bool,
}

impl Known {
    fn at(address: Address) -> Known {
        Known {
            address,
            seen: None,
            is_expelled: false,
        }
    }
}

pub struct AddressBook {
    /// None: the addresses are not saved.
    path: Option<PathBuf>,
    by_node: Mutex<BTreeMap<NodeId, Known>>,
    /// `by_node` has a change that is not in the file.
    must_save: AtomicBool,
    /// The nodes that gossip has last shown as alive.
    alive: Mutex<BTreeSet<NodeId>>,
    /// This node, if `member` has reported its address.
    own: Mutex<Option<(NodeId, Known)>>,
    /// The saved address of this node. It may be outdated, so it is used only to avoid saving the same address again.
    own_at_start: Option<(NodeId, Known)>,
}

impl AddressBook {
    /// Reads the addresses that were saved at `path`. If the file is missing or damaged, the book is empty.
    pub fn open(path: &Path) -> AddressBook {
        AddressBook {
            path: Some(path.to_owned()),
            by_node: Mutex::new(read_file(path).collect()),
            must_save: AtomicBool::new(false),
            alive: Mutex::default(),
            own: Mutex::default(),
            own_at_start: read_file(&path.with_file_name(OWN_ADDRESS_FILE)).next(),
        }
    }

    /// Addresses that are learned from now on are not saved.
    pub fn never_saved(mut self) -> AddressBook {
        self.path = None;
        self
    }

    pub fn own_ip(&self) -> Option<IpAddr> {
        Some(locked(&self.own).as_ref()?.1.address.address.ip())
    }

    /// Stores the address of this node. A recovery from a copy of the data directory asks there whether the original still runs.
    pub fn set_own(&self, node: NodeId, address: Address) {
        let own = (node, Known::at(address));
        let before = locked(&self.own).replace(own.clone());
        let before = before.as_ref().or(self.own_at_start.as_ref());
        self.must_save.fetch_or(before != Some(&own), SeqCst);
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

    /// The nodes that may be asked, with those that are alive first: the book also keeps former nodes, and many callers ask only the
    /// first few. [Expelled](Self::mark_expelled) ones are left out, unless gossip shows them as alive.
    pub fn nodes(&self) -> Vec<NodeId> {
        let (by_node, alive) = (locked(&self.by_node), locked(&self.alive));
        let mut nodes = Vec::from_iter(by_node.keys().copied());
        nodes.retain(|node| alive.contains(node) || !by_node[node].is_expelled);
        nodes.sort_by_key(|node| !alive.contains(node));
        nodes
    }

    /// Marks the nodes that a person has taken out, and other non-members with the same addresses, such as earlier ids of those machines.
    /// Another cluster may begin on such a machine, and would take a call as a sign that it was founded by mistake. The marks are
    /// saved, because a node that has lost its log knows no `members`. Marked nodes stay in the book, so that messages can name them.
    pub fn mark_expelled(&self, members: &Configuration) {
        let mut by_node = locked(&self.by_node);
        let expelled = members.expelled.iter().filter_map(|node| by_node.get(node));
        let addresses = BTreeSet::from_iter(expelled.map(|known| known.address.address));
        for (node, known) in by_node.iter_mut() {
            let is_expelled = !members.contains(*node)
                && (known.is_expelled || addresses.contains(&known.address.address));
            self.must_save
                .fetch_or(is_expelled != known.is_expelled, SeqCst);
            known.is_expelled = is_expelled;
        }
    }

    pub fn set_alive(&self, nodes: BTreeSet<NodeId>) {
        *locked(&self.alive) = nodes;
    }

    /// Stores the address that gossip reports for `node`.
    ///
    /// The book holds at most [`MAX_PEERS`] nodes. If it is full, a node that is not among the cluster's `members` is evicted to make
    /// room.
    pub fn learn(&self, node: NodeId, address: Address, members: &Configuration) {
        let mut by_node = locked(&self.by_node);
        let was_full = by_node.len() >= MAX_PEERS;
        if was_full && !by_node.contains_key(&node) {
            let non_member = by_node.keys().find(|known| !members.contains(**known));
            if let Some(non_member) = non_member.copied() {
                by_node.remove(&non_member);
            }
        }
        let is_still_full = by_node.len() >= MAX_PEERS;
        let must_save = match by_node.get_mut(&node) {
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
        };
        self.must_save.fetch_or(must_save, SeqCst);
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
                by_node.insert(
                    node,
                    Known {
                        seen,
                        ..Known::at(address)
                    },
                );
                self.must_save.store(true, SeqCst);
            }
        }
    }

    /// Whether [`Self::save`] has something new to write.
    pub fn must_save(&self) -> bool {
        self.must_save.load(SeqCst)
    }

    /// Saves all addresses, unless the book has no path. Blocks the thread.
    pub fn save(&self) -> io::Result<()> {
        // This comes first, so that a change during the write sets it again.
        self.must_save.store(false, SeqCst);
        let Some(path) = &self.path else {
            return Ok(());
        };
        let (others, own) = (locked(&self.by_node).clone(), locked(&self.own).clone());
        let mut saved = write_file(path, others);
        // The address of this node has a separate file, because earlier versions treat each line of the first file as another node.
        if saved.is_ok() && own.is_some() {
            saved = write_file(&path.with_file_name(OWN_ADDRESS_FILE), own);
        }
        saved.inspect_err(|_| self.must_save.store(true, SeqCst))
    }
}

fn read_file(path: &Path) -> impl Iterator<Item = (NodeId, Known)> {
    addresses::read(path).take(MAX_PEERS).map(|(node, saved)| {
        let (address, name) = (saved.address, saved.name);
        let mut known = Known::at(Address { address, name });
        known.is_expelled = saved.is_expelled;
        (node, known)
    })
}

fn write_file(path: &Path, nodes: impl IntoIterator<Item = (NodeId, Known)>) -> io::Result<()> {
    let saved = |known: Known| SavedAddress {
        address: known.address.address,
        name: known.address.name,
        is_expelled: known.is_expelled,
    };
    addresses::write(path, nodes.into_iter().map(|(node, it)| (node, saved(it))))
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

    fn saves(book: &AddressBook) -> bool {
        book.must_save() && book.save().is_ok()
    }

    #[test]
    fn a_change_is_still_due_after_a_failed_save() {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path().join("later");
        let book = AddressBook::open(&folder.join("addresses"));
        book.learn(NodeId(1), at(2, "told"), &nobody());
        book.save().unwrap_err();
        std::fs::create_dir(folder).unwrap();
        assert_eq!([saves(&book), saves(&book)], [true, false]);
    }

    #[test]
    fn a_crowd_of_strangers_keeps_nobody_out_and_drives_no_member_away() {
        let book = AddressBook::open(Path::new("none")).never_saved();
        let members = Configuration {
            voters: [NodeId(0)].into(),
            ..nobody()
        };
        for node in 0..MAX_PEERS as u128 {
            book.learn(NodeId(node), at(1, "crowd"), &members);
            assert!(saves(&book));
        }
        let newcomer = NodeId(MAX_PEERS as u128);
        book.learn(newcomer, at(2, "newcomer"), &members);
        assert!(!saves(&book));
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
        assert!(
            saves(&book),
            "gossip may only confirm it, which is no change"
        );
        for is_new in [true, false] {
            book.learn(NodeId(1), at(2, "told"), &nobody());
            assert_eq!(saves(&book), is_new);
        }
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
    fn the_own_address_is_saved_only_when_it_changes() {
        let directory = tempfile::tempdir().unwrap();
        let is_saved = [1, 1, 2].map(|port| {
            let book = AddressBook::open(&directory.path().join("addresses"));
            assert_eq!((book.own_ip(), book.nodes()), (None, Vec::new()));
            book.set_own(NodeId(1), at(port, "n1"));
            saves(&book)
        });
        assert_eq!(is_saved, [true, false, true]);
    }

    #[test]
    fn a_damaged_cache_is_an_empty_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("addresses");
        std::fs::write(&path, b"\xff{").unwrap();
        assert_eq!(AddressBook::open(&path).get(NodeId(1)), None);
    }

    #[test]
    fn the_machine_of_an_expelled_node_is_not_asked_until_a_new_node_runs_there() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("addresses");
        // As earlier versions have written it.
        std::fs::write(
            &path,
            r#"[{"node_id":"1","address":"127.0.0.1:1","name":""}]"#,
        )
        .unwrap();
        let (book, mut members) = (AddressBook::open(&path), nobody());
        for node in 2..=5 {
            book.learn(NodeId(node), at(2, "one machine"), &members);
        }
        assert!(saves(&book));
        members.expelled.insert(NodeId(3));
        book.mark_expelled(&members);
        assert!(saves(&book));

        let book = AddressBook::open(&path);
        book.mark_expelled(&nobody());
        assert_eq!(book.nodes(), [NodeId(1)], "also without a log");
        members.learners.insert(NodeId(4));
        book.mark_expelled(&members);
        book.set_alive([NodeId(5)].into());
        assert_eq!(book.nodes(), [5, 1, 4].map(NodeId));
    }
}
