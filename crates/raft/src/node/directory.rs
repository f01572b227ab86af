//! The node's data directory: which node it belongs to, and what is in it when the daemon starts.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use config::Config;
use raft_core::{ClusterId, NodeId, Position, Recovered};
use raft_disk::recovery::{Recovery, Stage};
use raft_disk::restore::{RESTORE_FILE, Restore};
use raft_disk::witness::{self, Witness, WitnessKeeper};
use raft_disk::{
    DirectoryLock, IDENTITY_FILE, Identity, LogStore, PART_SUFFIX, RealDisk, SnapshotOptions,
    SnapshotStore, receipts, retired,
};

use crate::say;
use crate::shared::addresses::AddressBook;
use crate::shared::receipts::ReceiptBook;

/// The folder of `raft` in the data directory.
pub const FOLDER: &str = "raft";

/// The folder of `member` in the data directory. It also contains the witness.
pub const WITNESS_FOLDER: &str = "member";

/// The addresses of the other nodes, as saved when `raft` last ran here.
pub fn addresses(config: &Config) -> AddressBook {
    AddressBook::open(
        &config
            .data_dir
            .join(FOLDER)
            .join(raft_disk::addresses::ADDRESSES_FILE),
    )
}

/// The folder of this daemon, locked.
pub struct Directory {
    disk: Arc<RealDisk>,
    _lock: DirectoryLock,
    /// The id that this data directory had earlier, and must not have again.
    pub retired: Option<NodeId>,
}

impl Directory {
    /// Locks this daemon's folder, `<data>/raft`, at the start. If the folder belongs to a retired node id (one that may never be used
    /// in the cluster again), it is renamed, and a new, empty folder is locked instead. The node then starts as a new one.
    pub fn open(config: &Config) -> anyhow::Result<Directory> {
        let data = &config.data_dir;
        let directory = Directory::lock(data)?;
        let id = directory.node_id()?;
        let Some(id) = id.filter(|id| directory.retired == Some(*id)) else {
            return Ok(directory);
        };
        // From here on, the folder belongs to a retired id.
        let is_empty = Identity::is_empty_on(&*directory.disk)?;
        let name = format!("{FOLDER}-retired-{id}");
        // Renames the folder to `name`, and returns its new path.
        let aside = config::move_aside(data, FOLDER, &name, IDENTITY_FILE)
            .with_context(|| format!("cannot move {} aside", data.join(FOLDER).display()))?;
        // The lock file has moved with the folder, so release the old lock.
        drop(directory);
        // To save space, delete the folders of earlier retired ids. Keep them if the folder just renamed is empty, because an operator
        // may still want their data.
        if !is_empty && let Err(error) = config::remove_older_aside(FOLDER, &aside) {
            tracing::warn!("an older folder of this node cannot be removed: {error}");
        }
        tracing::info!("node {id} was retired: its folder was moved aside");
        Directory::lock(data)
    }

    fn lock(data: &Path) -> anyhow::Result<Directory> {
        let disk = RealDisk::open(data.join(FOLDER))?;
        Ok(Directory {
            _lock: DirectoryLock::acquire(disk.directory())?,
            disk: Arc::new(disk),
            retired: retired::read(data)?,
        })
    }

    pub fn disk(&self) -> Arc<RealDisk> {
        self.disk.clone()
    }

    /// The id in this folder, if there is one.
    pub fn node_id(&self) -> anyhow::Result<Option<NodeId>> {
        Ok(Identity::node_id_on(&*self.disk)?)
    }

    /// The path of a snapshot that is to be restored here, if there is one and this node is empty (rule:
    /// skipped entry). A snapshot that a recovery has put there is not returned: it is restored in any case.
    ///
    /// # Errors
    /// Also if only a part of the snapshot is there: the node might found an empty cluster, and accept writes.
    pub fn to_restore(&self, config: &Config) -> anyhow::Result<Option<String>> {
        let Some(waiting) = waiting_snapshot(config)? else {
            let part = config.data_dir.join(format!("{RESTORE_FILE}{PART_SUFFIX}"));
            anyhow::ensure!(
                !config::may_exist(&part) || !Identity::is_empty_on(&*self.disk)?,
                "`raft-client snapshot restore` has not finished here, so this node has not started. Stop the node, move the \
                 folders member, raft and state-machine elsewhere, and restore again. To start without the snapshot, remove {}",
                part.display()
            );
            return Ok(None);
        };
        // A recovery was ordered by a person.
        let is_of_recovery = recovery_of(config, &waiting)?.is_some();
        let is_wanted = !is_of_recovery && Identity::is_empty_on(&*self.disk)?;
        Ok(is_wanted.then(|| waiting.path()))
    }
}

fn waiting_snapshot(config: &Config) -> anyhow::Result<Option<Restore>> {
    let data = RealDisk::read_only(&config.data_dir);
    Ok(Restore::waiting(Arc::new(data))?)
}

/// The recovery that has put this snapshot there, if the new cluster has not begun yet.
fn recovery_of(config: &Config, restore: &Restore) -> anyhow::Result<Option<Recovery>> {
    let recovery = Recovery::read(&RealDisk::read_only(&config.data_dir))?;
    let cluster = restore.info().meta.cluster_id;
    Ok(recovery.filter(|it| it.stage == Stage::Begun && it.cluster_id == cluster))
}

/// A log that was opened, and the node that it belongs to.
pub struct Opened {
    pub identity: Identity,
    pub store: LogStore,
    pub recovered: Recovered,
    pub snapshots: SnapshotStore,
    /// Writes down, in another folder, that this node has voted or acknowledged (rule: missing folder).
    pub witness: WitnessKeeper,
    /// What this node has told others of its disk, and they have told it (rule: receipts).
    pub receipts: ReceiptBook,
}

/// At the start of the daemon, opens the identity file (node id, cluster id, restart counter), the log and the snapshots in the locked
/// `directory`. `gossip_id` is this node's id according to the gossip daemon; both daemons of a node use the same id. If a saved
/// snapshot was put into the data directory, a new cluster is created from it.
///
/// The witness is a small file in another folder that records how far this node has voted and acknowledged. The log is checked against
/// it, so that a lost or outdated log is noticed.
///
/// # Errors
///
/// A sentence for people: what is damaged or does not belong together, and what to do.
pub fn open(
    directory: &Directory,
    config: &Config,
    gossip_id: Option<NodeId>,
) -> anyhow::Result<Opened> {
    let (folder, old_witness) = (directory.disk(), witness(config)?);
    // Fail before anything is created if the witness shows that a log was here, and it is gone.
    if let Some(lost) = witness::missing(&*folder, old_witness.as_ref())? {
        return Err(lost.into());
    }
    // Without an id from the caller, read it from the file of the gossip daemon. A new identity file takes this id, and an existing
    // one is checked against it.
    let gossip_id = gossip_id.or_else(|| id_of_member(config));
    let mut identity = Identity::open_or_create(folder.clone(), gossip_id)?;
    let restore = waiting_snapshot(config)?;
    let mut recovery = None;
    if let Some(restore) = &restore {
        recovery = create_cluster_from(restore, config, &identity, folder.clone())?;
    }
    let options = raft_disk::Options {
        segment_bytes: super::disk_space::segment_bytes(config),
        tail_cache_bytes: config.log_cache_bytes,
        // Prepare the next segment file in the background.
        lay_out_ahead: true,
    };
    let (store, recovered) =
        LogStore::open_witnessed(folder.clone(), options, old_witness.as_ref())?;
    let snapshots = SnapshotStore::open(folder.clone(), SnapshotOptions::default())?;
    // The identity file and the log must name the same cluster.
    identity.settle(recovered.cluster_id)?;
    // The new cluster exists now. If a disaster recovery has provided the snapshot, record that it is finished.
    if let Some(recovery) = &mut recovery {
        recovery.stage = Stage::Done;
        recovery.write(&RealDisk::open(&config.data_dir)?)?;
    }
    if let Some(restore) = restore {
        // Removes the file of the saved snapshot.
        let old = restore.finish(&recovered)?.meta;
        let (cluster, Position { index, term }) = (old.cluster_id, old.position);
        say!(
            info,
            "RESTORE",
            "a new cluster begins with the state of cluster {cluster} as of {index} [TERM={term}]"
        );
    }
    // Increments the restart counter.
    let boot = identity.next_boot()?;
    let witness_folder = Arc::new(RealDisk::open(config.data_dir.join(WITNESS_FOLDER))?);
    let witness = WitnessKeeper::new(witness_folder, identity.node_id(), &store, old_witness);
    // Write the witness before the node votes or acknowledges: older versions of the daemon did not write one.
    witness.renew()?;
    // Receipts are signed statements of what a node has on its disk. `secret` signs ours, and the book keeps those of the peers.
    let secret = receipts::secret(&*folder, boot)?;
    Ok(Opened {
        identity,
        store,
        recovered,
        snapshots,
        witness,
        receipts: ReceiptBook::new(secret, receipts::read(&*folder)?),
    })
}

/// Writes the first snapshot and the log of a new cluster into `folder`, from the saved snapshot `restore`. That snapshot comes from
/// an operator, or from a disaster recovery, whose record is then returned.
fn create_cluster_from(
    restore: &Restore,
    config: &Config,
    identity: &Identity,
    folder: Arc<RealDisk>,
) -> anyhow::Result<Option<Recovery>> {
    let recovery = recovery_of(config, restore)?;
    // A recovery has already chosen the id of the new cluster.
    let chosen = recovery.as_ref().map(|recovery| recovery.successor);
    let cluster = chosen.unwrap_or_else(|| ClusterId(rand::random()));
    let (options, is_recovery) = (SnapshotOptions::default(), recovery.is_some());
    restore.begin_anew(identity, folder, options, cluster, is_recovery)?;
    Ok(recovery)
}

/// The witness of this node: a file in the folder of `member` that says how far this node has voted and acknowledged.
/// `None` if there is none, or if it belongs to a retired id.
pub fn witness(config: &Config) -> anyhow::Result<Option<Witness>> {
    let folder = RealDisk::read_only(config.data_dir.join(WITNESS_FOLDER));
    let retired = retired::read(&config.data_dir)?;
    let found = Witness::read(&folder)?;
    Ok(found.filter(|found| Some(found.node_id) != retired))
}

/// The id in the folder of `member`, if there is one. With this, folders of different nodes are noticed before this
/// node says anything.
pub fn id_of_member(config: &Config) -> Option<NodeId> {
    let path = config.data_dir.join(WITNESS_FOLDER).join("identity.json");
    let identity: serde_json::Value = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
    let id = u128::from_str_radix(identity.get("node_id")?.as_str()?, 16);
    id.ok().map(NodeId)
}

/// Writes a marker: at their next start, both daemons of this node take a new id.
pub fn retire(config: &Config, node: NodeId) -> anyhow::Result<()> {
    Ok(retired::write(&config.data_dir, node)?)
}

/// [`retire`], on a thread that may block.
pub async fn retire_async(config: Arc<Config>, node: NodeId) -> anyhow::Result<()> {
    wire::task::spawn_blocking(move || retire(&config, node)).await?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_node_does_not_begin_empty_beside_an_unfinished_restore() {
        let data = tempfile::tempdir().unwrap();
        let config = Config {
            data_dir: data.path().to_owned(),
            ..Config::default()
        };
        let directory = Directory::open(&config).unwrap();
        std::fs::write(data.path().join("restore.snapshot.part"), "").unwrap();
        let refusal = directory.to_restore(&config).unwrap_err().to_string();
        assert!(refusal.contains("restore.snapshot.part"), "{refusal}");
        // A node that has a log starts.
        open(&directory, &config, Some(NodeId(1)))
            .unwrap()
            .identity
            .settle(Some(ClusterId(1)))
            .unwrap();
        assert_eq!(directory.to_restore(&config).unwrap(), None);
    }
}
