//! The node's data directory: which node it belongs to, and what is in it when the daemon starts.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use config::Config;
use raft_core::{ClusterId, NodeId, Recovered};
use raft_disk::recovery::{Recovery, Stage};
use raft_disk::restore::Restore;
use raft_disk::witness::{self, Witness, WitnessKeeper};
use raft_disk::{
    DirectoryLock, IDENTITY_FILE, Identity, LogStore, RealDisk, SnapshotOptions, SnapshotStore,
    receipts, retired,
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
    AddressBook::open(&config.data_dir.join(FOLDER).join("addresses"))
}

/// The folder of this daemon, locked.
pub struct Directory {
    disk: Arc<RealDisk>,
    _lock: DirectoryLock,
    /// The id that this data directory had earlier, and must not have again.
    pub retired: Option<NodeId>,
}

impl Directory {
    /// Locks `<data>/raft`. If this folder belongs to a retired node, it is first moved aside.
    pub fn open(config: &Config) -> anyhow::Result<Directory> {
        let data = &config.data_dir;
        let directory = Directory::lock(data)?;
        let ours = directory.node_id()?;
        let Some(ours) = ours.filter(|ours| directory.retired == Some(*ours)) else {
            return Ok(directory);
        };
        let is_empty = Identity::is_empty_on(&*directory.disk)?;
        let name = format!("{FOLDER}-retired-{ours}");
        let aside = config::move_aside(data, FOLDER, &name, IDENTITY_FILE)
            .with_context(|| format!("cannot move {} aside", data.join(FOLDER).display()))?;
        // The lock has moved with the folder.
        drop(directory);
        // Only the last folder that was moved aside is kept, unless that one is empty: then the older one may have
        // data that a person still wants.
        if !is_empty && let Err(error) = config::remove_older_aside(FOLDER, &aside) {
            tracing::warn!("an older folder of this node cannot be removed: {error}");
        }
        tracing::info!("node {ours} was retired: its folder was moved aside");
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
    pub fn to_restore(&self, config: &Config) -> anyhow::Result<Option<String>> {
        let Some(waiting) = waiting(config)? else {
            return Ok(None);
        };
        // A recovery was ordered by a person.
        let is_of_recovery = ordered(config, &waiting)?.is_some();
        let is_wanted = !is_of_recovery && Identity::is_empty_on(&*self.disk)?;
        Ok(is_wanted.then(|| waiting.path()))
    }
}

fn waiting(config: &Config) -> anyhow::Result<Option<Restore>> {
    let data = RealDisk::read_only(&config.data_dir);
    Ok(Restore::waiting(Arc::new(data))?)
}

/// The recovery that has put this snapshot there, if the new cluster has not begun yet.
fn ordered(config: &Config, restore: &Restore) -> anyhow::Result<Option<Recovery>> {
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

/// Opens identity, log and snapshots, counts this start, and writes the witness. If a state waits to be restored here,
/// a new cluster begins with it, and the file that waited is removed. `member` is the id that `member` reports.
///
/// # Errors
///
/// A sentence for people: what is damaged or does not belong together, and what to do.
pub fn open(
    directory: &Directory,
    config: &Config,
    member: Option<NodeId>,
) -> anyhow::Result<Opened> {
    let found = witness(config)?;
    if let Some(lost) = witness::missing(&*directory.disk, found.as_ref())? {
        return Err(lost.into());
    }
    let member = member.or_else(|| id_of_member(config));
    let mut identity = Identity::open_or_create(directory.disk.clone(), member)?;
    let options = raft_disk::Options {
        segment_bytes: config.segment_bytes,
        tail_cache_bytes: config.log_cache_bytes,
        lay_out_ahead: true,
    };
    // A snapshot that is to be restored here: a new cluster begins with it. Either a person has put it there,
    // or a recovery.
    let restore = waiting(config)?;
    let mut recovery = None;
    if let Some(restore) = &restore {
        recovery = ordered(config, restore)?;
        let cluster = match &recovery {
            Some(recovery) => recovery.successor,
            None => ClusterId(rand::random()),
        };
        let folder = directory.disk.clone();
        restore.begin_anew(
            &identity,
            folder,
            SnapshotOptions::default(),
            cluster,
            recovery.is_some(),
        )?;
    }
    let folder = directory.disk.clone();
    let (store, recovered) = LogStore::open_witnessed(folder.clone(), options, found.as_ref())?;
    let snapshots = SnapshotStore::open(folder, SnapshotOptions::default())?;
    identity.settle(recovered.cluster_id)?;
    if let Some(recovery) = &mut recovery {
        recovery.stage = Stage::Done;
        recovery.write(&RealDisk::open(&config.data_dir)?)?;
    }
    if let Some(restore) = restore {
        let old = restore.finish(&recovered)?.meta;
        say!(
            info,
            "RESTORE",
            "a new cluster begins with the state of cluster {} as of {} [TERM={}]",
            old.cluster_id,
            old.position.index,
            old.position.term
        );
    }
    let boot = identity.next_boot()?;
    let folder = Arc::new(RealDisk::open(config.data_dir.join(WITNESS_FOLDER))?);
    let witness = WitnessKeeper::new(folder, identity.node_id(), &store, found);
    // Older versions have left no witness. After this, the node may vote and acknowledge.
    witness.renew()?;
    Ok(Opened {
        identity,
        store,
        recovered,
        snapshots,
        witness,
        receipts: ReceiptBook::new(
            receipts::secret(&*directory.disk, boot)?,
            receipts::read(&*directory.disk)?,
        ),
    })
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
