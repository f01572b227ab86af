//! A node that has lost its log (rules: lost data). The folder of `raft` is missing, or is an older copy, and the
//! witness in the folder of `member` says that the node has made promises: it has voted or acknowledged.
//!
//! Such a node answers `status`. It gives no vote and no acknowledgement, does not campaign or found a cluster, and
//! changes nothing on its disk. It waits until one of these happens:
//!
//! 1. The folder has changed, because a volume was mounted late or somebody has put the folder back. The whole node
//!    starts again.
//!
//! 2. A leader has just confirmed that a majority follows it without this node, and most of the nodes that answer say so
//!    (rule: word of one peer). Then the node gives up its id, and joins as a new node. It does not do so before the
//!    leader takes it for dead ([`config::Config::dead_server_timeout`]), in case the volume is mounted a few seconds
//!    late. If a person took the node out meanwhile, it stays out (rule: an order names one node).
//!
//! If this node was the only voter, or the others have no majority, it waits for ever, and says so.
//!
//! **After a saved snapshot was restored**, the other nodes may belong to a new cluster. This node then waits for a
//! person. A restored snapshot may be only a copy for a test, while the old cluster goes on elsewhere. And the folder
//! that is missing here may hold the only copy of entries that were acknowledged after the snapshot was saved. So
//! `status` names the new cluster, and says what to do if it took the place of the old one. (After a recovery this node
//! need not wait: a recovery names the cluster whose place it takes.)

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use config::Config;
use raft_core::{ClusterId, NodeId, most};
use raft_disk::witness::{self, Answer, MemoryLost};
use raft_disk::{LOCK_FILE, OpenError, RealDisk, retired};
use tokio::time::Instant;

use crate::limits::{MAX_DISCOVERED, MEMORY_PAUSE};
use crate::logging::{self, LevelHandle};
use crate::node::directory::{self, FOLDER};
use crate::out_of_service::OutOfService;
use crate::out_of_service::taken_out;
use crate::peers::discover::{introducers, is_led};
use crate::shared::{DaemonState, Ending};

/// Whether this node has made promises and has no log. This creates no files, because the folder may still be mounted
/// or put back.
pub fn look(config: &Config) -> anyhow::Result<Option<MemoryLost>> {
    let folder = RealDisk::read_only(config.data_dir.join(FOLDER));
    let ours = raft_disk::Identity::node_id_on(&folder)?;
    if ours.is_some() && ours == retired::read(&config.data_dir)? {
        // This folder is moved aside before anybody reads it.
        return Ok(None);
    }
    Ok(witness::missing(
        &folder,
        directory::witness(config)?.as_ref(),
    )?)
}

/// What an attempt to open the log has found to be missing.
///
/// # Errors
///
/// The error itself, if it has another reason.
pub fn lost(error: anyhow::Error) -> Result<MemoryLost, anyhow::Error> {
    let error = match error.downcast::<MemoryLost>() {
        Ok(lost) => return Ok(lost),
        Err(error) => error,
    };
    match error.downcast::<OpenError>()? {
        OpenError::MemoryLost(lost) => Ok(*lost),
        other => Err(other.into()),
    }
}

/// This node has lost its log. Waits until the whole node must start again, or until somebody stops it. Returns how the
/// daemon must end.
pub async fn wait(
    lost: MemoryLost,
    config: &Arc<Config>,
    places: (&std::net::TcpListener, &std::net::TcpListener),
    level: LevelHandle,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<Ending> {
    logging::set_pid(lost.node_id);
    let addresses = directory::addresses(config).never_saved();
    let shared = Arc::new(DaemonState::new(
        lost.node_id,
        0,
        config.clone(),
        addresses,
    )?);
    shared.cluster.send_replace(Some(lost.cluster_id));
    let standby = OutOfService {
        shared: shared.clone(),
        role: "no-memory",
        refusal: "the log of this node is missing: ask another one, see its status",
        why: Arc::default(),
    };
    let waiting = Waiting {
        lost,
        shared,
        standby: &standby,
    };
    tokio::select! {
        ending = standby.serve_during(places, level, waiting.run()) => ending,
        () = shutdown => Ok(Ending::Stopped),
    }
}

struct Waiting<'a> {
    lost: MemoryLost,
    shared: Arc<DaemonState>,
    standby: &'a OutOfService,
}

impl Waiting<'_> {
    /// Looks again and again whether somebody has put the lost folder back, or whether the other nodes have a
    /// leader without this one. In the second case this node gives up its id, and writes that down. If a person took
    /// the node out, it writes that down instead. Returns how the daemon must end.
    async fn run(&self) -> anyhow::Result<Ending> {
        let config = &self.shared.config;
        let folder = config.data_dir.join(FOLDER);
        let began = Instant::now();
        let first = files(&folder).await?;
        let mut before = first.clone();
        loop {
            let answers = self.ask_others().await;
            let ours: Vec<_> = answers.iter().filter(|it| self.lost.concerns(it)).collect();
            let led = most(&ours, |it| self.lost.may_begin_anew(Some(*it)));
            let now = files(&folder).await?;
            if now != first {
                // Somebody may still be copying files.
                if now == before {
                    let what = format!("there is something else in {} now", folder.display());
                    return Ok(Ending::Again(what));
                }
            } else if most(&ours, |it| self.lost.stays_out(it)) {
                let id = self.lost.node_id;
                taken_out::write(config.clone(), id).await?;
                let sentence = format!("a person took node {id} out of this cluster");
                return Ok(Ending::TakenOut(sentence));
            } else if led && began.elapsed() >= config.dead_server_timeout {
                let id = self.lost.node_id;
                let config = config.clone();
                tokio::task::spawn_blocking(move || directory::retire(&config, id)).await??;
                return Ok(Ending::Retired(format!(
                    "{}, and the other nodes go on without {id}",
                    self.lost
                )));
            }
            let other = answers.iter().filter(|it| it.is_led && !led);
            self.say(led, other.filter_map(|it| it.cluster_id).next());
            before = now;
            tokio::time::sleep(MEMORY_PAUSE).await;
        }
    }

    /// Says in `status` what this node has lost, and what it waits for. `led`: the other nodes have a leader
    /// without this one. `other`: they have one in a cluster that this node does not know.
    fn say(&self, led: bool, other: Option<ClusterId>) {
        let so_far = match (led, other) {
            (true, _) => "the others have a leader, so this happens soon".to_owned(),
            (false, None) => "no other node says that there is a leader".to_owned(),
            (false, Some(other)) => format!(
                "the nodes that answer belong to cluster {other}, and this one to {}. If that cluster took the place of \
                 this one, stop this node, remove its data directory {}, and start it: it joins as a new node",
                self.lost.cluster_id,
                self.shared.config.data_dir.display()
            ),
        };
        self.standby.say(format!(
            "{}. Without it this node neither votes nor stores entries. Put the folder back, or mount its volume. If \
             the folder is lost for good, wait: once the other nodes have a leader, this node joins them as a new one \
             ({so_far})",
            self.lost
        ));
    }

    /// What the other nodes know now of the cluster and of this node. The introducers are asked, too, because after a
    /// recovery `member` hears nobody of the old cluster.
    async fn ask_others(&self) -> Vec<Answer> {
        let book = &self.shared.addresses;
        let others = book.nodes().into_iter();
        let others = others.filter(|node| *node != self.shared.id);
        let known = others.map(|node| book.all_of(node));
        let named = introducers(&self.shared).await.into_iter();
        let places = known.chain(named.map(|place| vec![place]));
        let asked = places
            .take(MAX_DISCOVERED)
            .map(|places| async move { is_led(&self.shared, &places).await });
        let answers = futures_util::future::join_all(asked).await;
        // An introducer may be asked twice, and counts once.
        let by_node: BTreeMap<NodeId, Answer> = answers.into_iter().flatten().collect();
        by_node.into_values().collect()
    }
}

/// Name, length and time of each file, which show whether somebody changes them.
async fn files(folder: &Path) -> anyhow::Result<Vec<(OsString, u64, Option<SystemTime>)>> {
    let folder = folder.to_owned();
    let looked = tokio::task::spawn_blocking(move || {
        // A missing folder counts as empty.
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let mut files: Vec<_> = entries
            .filter(|entry| entry.file_name() != LOCK_FILE)
            .filter_map(|entry| {
                let about = entry.metadata().ok()?;
                Some((entry.file_name(), about.len(), about.modified().ok()))
            })
            .collect();
        files.sort();
        files
    });
    Ok(looked.await?)
}
