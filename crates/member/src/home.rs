//! The folder `<data>/member`: the identity of this node, the members that it knew before, and a lock, so that only
//! one daemon uses the folder.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use member_core::{MAX_BOOT_EPOCH, NodeId};
use raft_disk::retired::RETIRED_FILE;
use raft_disk::{DirectoryLock, DiskError, IDENTITY_FILE, LockError, RealDisk, read_small};
use serde::{Deserialize, Serialize};

/// The folder of this daemon in the data directory.
const FOLDER: &str = "member";
const IDENTITY: &str = "identity.json";
const LAST_KNOWN: &str = "last-known-members";
/// This file is there when all members of the cluster seal their gossip.
const ALL_SEAL: &str = "all-nodes-seal-their-gossip";
/// The folder of `raft` in the data directory. Each line of its identity file is a key and a value.
const RAFT_FOLDER: &str = "raft";
/// A file that `raft` writes into this folder, in the same form.
const WITNESS: &str = "witness";
/// If the boot epoch is taken from `raft`, it is at most this, so that enough higher ones are left.
const MAX_REMEMBERED_BOOT: u32 = MAX_BOOT_EPOCH / 2;
/// A larger file was not written by this program.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// What must outlive the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredIdentity {
    /// 128 random bits, made once.
    pub node_id: NodeId,
    /// Starts on this data directory, this one included.
    pub boot_epoch: u32,
}

impl StoredIdentity {
    /// Whether a node can have this boot epoch. It is checked before writing and after reading, so that no start
    /// refuses what an earlier start has written.
    fn is_in_range(self) -> bool {
        (1..MAX_BOOT_EPOCH).contains(&self.boot_epoch)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    node_id: String,
    boot_epoch: u32,
}

/// A member from an earlier run, or one that is there now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMember {
    /// Where its gossip was reached.
    pub address: SocketAddr,
    /// What people call it.
    pub name: String,
    /// Its id. Older programs did not store this.
    pub node_id: Option<NodeId>,
}

/// The folder. It is locked until this value is dropped.
#[derive(Debug)]
pub struct Home {
    disk: RealDisk,
    _lock: DirectoryLock,
}

impl Home {
    /// Opens and locks `<data>/member`, and makes it when it is not there.
    ///
    /// A node that was removed from its cluster gives up (*retires*) its id, and `raft` writes that id to
    /// `<data>/retired`. If the folder belongs to that id, it is moved aside first, and the node starts as a new one.
    ///
    /// # Errors
    /// When another daemon runs on it, or it cannot be written.
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let folder = data_dir.join(FOLDER);
        let home = Self::open_folder(&folder)?;
        let Some(retired) = read_retired(data_dir)? else {
            return Ok(home);
        };
        if home.read_identity()?.map(|identity| identity.node_id) != Some(retired) {
            return Ok(home);
        }
        // The first 8 hex digits of the id make the new name of the old folder.
        let name = format!("{FOLDER}.retired-{}", &retired.to_string()[..8]);
        // If the folder is a mount point, its files are moved one by one. The file `IDENTITY` moves last, so that a start after
        // a crash finishes the move.
        let aside = config::move_aside(data_dir, FOLDER, &name, IDENTITY)
            .with_context(|| format!("cannot move {} aside", folder.display()))?;
        // Release the lock of the old folder.
        drop(home);
        // Keep only the newest retired folder, so that they do not fill the disk.
        if let Err(error) = config::remove_older_aside(FOLDER, &aside) {
            tracing::warn!("[MEMBER] an older folder of this node cannot be removed: {error}");
        }
        tracing::warn!(
            "[MEMBER] node id {retired} is retired: its folder is now {}, this node starts anew",
            aside.display()
        );
        let home = Self::open_folder(&folder)?;
        // Copy the addresses of the known members, so that the node can join even if no seed node answers any more.
        if let Some(known) = read_text(&aside, LAST_KNOWN).ok().flatten() {
            home.replace(LAST_KNOWN, known.as_bytes())?;
        }
        Ok(home)
    }

    /// Creates the folder if it is missing, and locks it, so that no second daemon uses it.
    fn open_folder(folder: &Path) -> anyhow::Result<Self> {
        let unusable =
            |why: DiskError| anyhow!("{why}; make it writable or set DataDir to another directory");
        let disk = RealDisk::open(folder).map_err(unusable)?;
        match DirectoryLock::acquire(folder) {
            Ok(_lock) => Ok(Self { disk, _lock }),
            Err(LockError::Held { directory, .. }) => bail!(
                "another member daemon already runs on {directory}; stop it or set DataDir to another directory"
            ),
            Err(LockError::Disk(why)) => Err(unusable(why)),
        }
    }

    fn folder(&self) -> &Path {
        self.disk.directory()
    }

    /// Reads the JSON file with this node's id and the count of its starts (`boot_epoch`). `None` if there is no such file. A
    /// damaged file is an error: with a new id, the cluster would take this node for a different one.
    fn read_identity(&self) -> anyhow::Result<Option<StoredIdentity>> {
        let Some(text) = read_text(self.folder(), IDENTITY)? else {
            return Ok(None);
        };
        let parse = || -> anyhow::Result<StoredIdentity> {
            let file: IdentityFile = serde_json::from_str(&text)?;
            let node_id = parse_node_id(&file.node_id).context("node_id is not 32 hex digits")?;
            let identity = StoredIdentity {
                node_id,
                boot_epoch: file.boot_epoch,
            };
            ensure!(identity.is_in_range(), "boot_epoch is out of range");
            Ok(identity)
        };
        parse().map(Some).with_context(|| {
            format!(
                "{} is damaged; restore it, or remove it: then the node takes the id that raft has stored",
                self.folder().join(IDENTITY).display(),
            )
        })
    }

    /// Recovers this node's id when the gossip daemon's own identity file is lost. The Raft daemon writes the id into two text
    /// files: its own identity file, and the *witness* file in the gossip daemon's folder. Both have lines such as `node <id>`
    /// and `boot <count of starts>`. `None` if neither has a usable id.
    fn remembered_by_raft(&self) -> anyhow::Result<Option<StoredIdentity>> {
        let Some(data_dir) = self.folder().parent() else {
            return Ok(None);
        };
        // A node that was removed from its cluster has given up (retired) its id, and must not use it again.
        let retired = read_retired(data_dir)?;
        let of_raft = data_dir.join(RAFT_FOLDER);
        for (folder, name) in [(&*of_raft, IDENTITY_FILE), (self.folder(), WITNESS)] {
            let text = read_text(folder, name)?.unwrap_or_default();
            let field = |name: &str| {
                let mut lines = text.lines().filter_map(|line| line.split_once(' '));
                lines.find_map(|(key, value)| (key == name).then_some(value))
            };
            let node_id = field("node").and_then(parse_node_id);
            if let Some(node_id) = node_id.filter(|id| Some(*id) != retired) {
                let boots: u32 = field("boot").and_then(|it| it.parse().ok()).unwrap_or(0);
                tracing::warn!(
                    "[MEMBER] the identity of this node is missing here: {} says that it is {node_id}",
                    folder.join(name).display()
                );
                return Ok(Some(StoredIdentity {
                    node_id,
                    // This start is one more than Raft has counted. If that is too low, other members correct it later. The
                    // upper limit leaves enough numbers for future starts.
                    boot_epoch: boots.saturating_add(1).min(MAX_REMEMBERED_BOOT),
                }));
            }
        }
        Ok(None)
    }

    /// The identity for this start: the node's id, and the number of this start (the *boot epoch*). It is the stored
    /// one with the next number, or the one that `raft` remembers, or a new one. It is on the disk when this returns.
    ///
    /// # Errors
    /// When the stored one is damaged, has no epoch left, or cannot be replaced.
    pub fn begin_boot(&self) -> anyhow::Result<StoredIdentity> {
        let identity = match self.read_identity()? {
            Some(before) => StoredIdentity {
                boot_epoch: before.boot_epoch + 1,
                ..before
            },
            None => self.remembered_by_raft()?.unwrap_or(StoredIdentity {
                node_id: NodeId(rand::random()),
                boot_epoch: 1,
            }),
        };
        self.store_identity(identity)?;
        Ok(identity)
    }

    /// Writes the node's id and the count of its starts (`boot_epoch`) to the identity file. The file is replaced atomically.
    ///
    /// # Errors
    /// The count is outside the range that the gossip protocol allows, so the next start would refuse the file. Or the folder
    /// cannot be written.
    pub fn store_identity(&self, identity: StoredIdentity) -> anyhow::Result<()> {
        if !identity.is_in_range() {
            bail!(
                "the boot epochs of node {} are used up at {}; move {} aside to start as a new node",
                identity.node_id,
                identity.boot_epoch,
                self.folder().display()
            );
        }
        let file = IdentityFile {
            node_id: identity.node_id.to_string(),
            boot_epoch: identity.boot_epoch,
        };
        let text = serde_json::to_string_pretty(&file)? + "\n";
        self.replace(IDENTITY, text.as_bytes())
    }

    /// The members that were known before. A damaged line is left out, because these addresses are only hints.
    pub fn last_known(&self) -> Vec<KnownMember> {
        let text = read_text(self.folder(), LAST_KNOWN).ok().flatten();
        let read = |line: &str| {
            let (address, rest) = line.split_once(' ').unwrap_or((line, ""));
            let (id, name) = rest.split_once(' ').unwrap_or((rest, ""));
            let node_id = parse_node_id(id);
            Some(KnownMember {
                address: address.parse().ok()?,
                name: if node_id.is_some() { name } else { rest }.to_owned(),
                node_id,
            })
        };
        text.unwrap_or_default().lines().filter_map(read).collect()
    }

    /// Remembers members for the next run: an address, an id and a name each.
    ///
    /// # Errors
    /// When the folder cannot be written; nothing is lost but the hint.
    pub fn store_last_known(&self, members: &[KnownMember]) -> anyhow::Result<()> {
        let line = |member: &KnownMember| match member.node_id {
            Some(id) => format!("{} {id} {}\n", member.address, member.name),
            None => format!("{} {}\n", member.address, member.name),
        };
        let lines: String = members.iter().map(line).collect();
        self.replace(LAST_KNOWN, lines.as_bytes())
    }

    /// Whether an earlier start has heard that all members seal their gossip (rule: sealed gossip).
    pub fn all_seal(&self) -> bool {
        config::may_exist(&self.folder().join(ALL_SEAL))
    }

    /// Remembers that all members seal their gossip.
    ///
    /// # Errors
    /// When the folder cannot be written. The next start must hear it again.
    pub fn note_seal(&self) -> anyhow::Result<()> {
        self.replace(ALL_SEAL, b"")
    }

    /// Writes a file so that a crash leaves either the old content or the new one.
    fn replace(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
        raft_disk::replace(&self.disk, name, bytes)
            .map_err(|why| anyhow!("{why}; see that the disk is writable and not full"))
    }
}

fn read_text(folder: &Path, name: &str) -> anyhow::Result<Option<String>> {
    let bytes = read_small(&RealDisk::read_only(folder), name, MAX_FILE_BYTES)?;
    let text = bytes.map(String::from_utf8).transpose();
    text.with_context(|| format!("cannot read {}", folder.join(name).display()))
}

fn read_retired(data_dir: &Path) -> anyhow::Result<Option<NodeId>> {
    let Some(text) = read_text(data_dir, RETIRED_FILE)? else {
        return Ok(None);
    };
    let node_id = parse_node_id(text.trim());
    if node_id.is_none() {
        let data = data_dir.display();
        tracing::warn!("[MEMBER] {data}/{RETIRED_FILE} does not hold a node id; it is ignored");
    }
    Ok(node_id)
}

fn parse_node_id(text: &str) -> Option<NodeId> {
    let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = u128::from_str_radix(text, 16).ok()?;
    is_hex.then_some(NodeId(id))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    #[test]
    fn members_are_remembered_also_by_a_node_that_takes_a_new_id() {
        let data = tempfile::tempdir().unwrap();
        let home = Home::open(data.path()).unwrap();
        let old = home.begin_boot().unwrap().node_id;
        let known = |address: &str, node_id| KnownMember {
            address: address.parse().unwrap(),
            name: "two words".to_owned(),
            node_id,
        };
        // The second one was written by an older program.
        let members = [
            known("[fd00::1]:6000", Some(NodeId(7))),
            known("10.0.0.1:6000", None),
        ];
        home.store_last_known(&members).unwrap();
        assert_eq!(home.last_known(), members);
        drop(home);
        fs::write(data.path().join(RETIRED_FILE), format!("{old}\n")).unwrap();
        let home = Home::open(data.path()).unwrap();
        assert_ne!(home.begin_boot().unwrap().node_id, old);
        assert_eq!(home.last_known(), members);
    }

    #[test]
    fn what_could_not_be_read_again_is_never_stored() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::open(folder.path()).unwrap();
        let first = home.begin_boot().unwrap();
        for boot_epoch in [0, MAX_BOOT_EPOCH, MAX_BOOT_EPOCH + 1, u32::MAX] {
            let identity = StoredIdentity {
                boot_epoch,
                ..first
            };
            assert!(home.store_identity(identity).is_err(), "{boot_epoch}");
            assert_eq!(home.read_identity().unwrap(), Some(first));
        }
        let next = StoredIdentity {
            boot_epoch: 2,
            ..first
        };
        assert_eq!(home.begin_boot().unwrap(), next);
    }

    #[test]
    fn a_node_whose_identity_is_gone_is_who_raft_says_unless_that_id_is_retired() {
        let data = tempfile::tempdir().unwrap();
        let raft = data.path().join("raft");
        fs::create_dir(&raft).unwrap();
        let mine = NodeId(0xabc);
        let text =
            format!("leeky-raft identity 1\nnode {mine}\ncluster none\nboot 7\nchecksum 0\n");
        fs::write(raft.join("identity"), text).unwrap();
        let begin = || Home::open(data.path()).unwrap().begin_boot().unwrap();
        let again = StoredIdentity {
            node_id: mine,
            boot_epoch: 8,
        };
        assert_eq!(begin(), again);
        // The folder of raft is gone as well: it has left a word here.
        fs::rename(&raft, data.path().join("aside")).unwrap();
        let home = data.path().join(FOLDER);
        fs::remove_file(home.join(IDENTITY)).unwrap();
        let text = format!("leeky-raft witness 1\nnode {mine}\ncluster {mine}\nterm 3\nindex 9\n");
        fs::write(home.join(WITNESS), text).unwrap();
        assert_eq!(begin().node_id, mine);
        fs::remove_file(home.join(IDENTITY)).unwrap();
        fs::write(data.path().join(RETIRED_FILE), format!("{mine}\n")).unwrap();
        assert_ne!(begin().node_id, mine);
    }

    #[test]
    fn a_node_without_any_epoch_left_says_so_and_keeps_its_identity() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::open(folder.path()).unwrap();
        let last = StoredIdentity {
            boot_epoch: MAX_BOOT_EPOCH - 1,
            ..home.begin_boot().unwrap()
        };
        home.store_identity(last).unwrap();
        for _ in 0..2 {
            let refusal = format!("{:#}", home.begin_boot().unwrap_err());
            assert!(refusal.contains("used up"), "{refusal}");
            assert_eq!(home.read_identity().unwrap(), Some(last));
        }
    }
}
