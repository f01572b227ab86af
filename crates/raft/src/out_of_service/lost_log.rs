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
use std::sync::Arc;
use std::time::SystemTime;

use config::Config;
use raft_core::{ClusterId, NodeId, most};
use raft_disk::KEEP_FILES;
use raft_disk::witness::{self, Answer, MemoryLost};
use raft_disk::{LOCK_FILE, OpenError, RealDisk, retired};
use tokio::time::Instant;

use crate::clients::listeners::Listeners;
use crate::limits::{MAX_DISCOVERED, MEMORY_PAUSE};
use crate::logging;
use crate::node::directory::{self, FOLDER};
use crate::out_of_service::{OutOfService, taken_out};
use crate::peers::discover::{introducers, is_led};
use crate::shared::{DaemonState, Ending};

/// Whether this node has made promises and has no log. This creates no files, because the folder may still be mounted
/// or put back.
pub fn detect(config: &Config) -> anyhow::Result<Option<MemoryLost>> {
    let folder = RealDisk::read_only(config.data_dir.join(FOLDER));
    let ours = raft_disk::Identity::node_id_on(&folder)?;
    if ours.is_some() && ours == retired::read(&config.data_dir)? {
        // This folder is moved aside before anybody reads it.
        return Ok(None);
    }
    let witness = directory::witness(config)?;
    Ok(witness::missing(&folder, witness.as_ref())?)
}

/// What an attempt to open the log has found to be missing.
///
/// # Errors
///
/// The error itself, if it has another reason.
pub fn from_error(error: anyhow::Error) -> Result<MemoryLost, anyhow::Error> {
    let error = match error.downcast::<MemoryLost>() {
        Ok(lost) => return Ok(lost),
        Err(error) => error,
    };
    match error.downcast::<OpenError>()? {
        OpenError::MemoryLost(lost) => Ok(*lost),
        other => Err(other.into()),
    }
}

/// Runs instead of the normal daemon if this node's log is missing or outdated (`lost` has the details). The node has forgotten its
/// votes and acknowledgements, so it must not take part in Raft. It answers only `status` requests, until the log is back, the cluster
/// can go on without this node's id, or `shutdown` resolves. Returns how the daemon must end.
///
/// `files_at_start` must be listed before the loss is detected. Otherwise a log that comes back in between would never be noticed.
pub async fn wait(
    lost: MemoryLost,
    files_at_start: Files,
    config: &Arc<Config>,
    listeners: &Listeners,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<Ending> {
    // Log lines now name this node.
    logging::set_pid(lost.node_id);
    // The restart counter was in the lost folder. Nothing is saved there, because the folder may still be put back.
    let (no_boot, addresses) = (0, directory::addresses(config).never_saved());
    let shared = DaemonState::new(lost.node_id, no_boot, config.clone(), addresses)?;
    shared.cluster.send_replace(Some(lost.cluster_id));
    let refusal = "the log of this node is missing: ask another one, see its status";
    // `status` shows "no-memory" as the role, and all other requests get `refusal`.
    let service = &OutOfService::new(shared, "no-memory", refusal);
    let waiting = Waiting { lost, service };
    tokio::select! {
        ending = service.serve_during(listeners, waiting.run(files_at_start)) => ending,
        () = shutdown => Ok(Ending::Stopped),
    }
}

struct Waiting<'a> {
    lost: MemoryLost,
    service: &'a OutOfService,
}

impl Waiting<'_> {
    /// This node has lost its log, and waits. This checks once a second whether one of three things has happened, and then returns how
    /// the daemon must end: somebody has put the log back, an operator has removed the node, or the cluster works without it.
    async fn run(&self, files_at_start: Files) -> anyhow::Result<Ending> {
        let (config, id) = (&self.service.shared.config, self.lost.node_id);
        let folder = config.data_dir.join(FOLDER);
        let began = Instant::now();
        let mut files_last_time = files_at_start.clone();
        loop {
            let answers = self.ask_others().await;
            let of_our_cluster: Vec<_> =
                answers.iter().filter(|it| self.lost.concerns(it)).collect();
            // `most`: more than half of the answers. `may_begin_anew`: the answer allows this node to give up its id, because a
            // majority follows a leader without it.
            let others_have_leader =
                most(&of_our_cluster, |it| self.lost.may_begin_anew(Some(*it)));
            let files_now = files(config).await?;
            if files_now != files_at_start {
                // Restart to read the folder, but only when it has stopped changing: somebody may still be copying files.
                if files_now == files_last_time {
                    let what = format!("there is something else in {} now", folder.display());
                    return Ok(Ending::Again(what));
                }
            } else if most(&of_our_cluster, |it| self.lost.stays_out(it)) {
                // An operator has removed this node. Record that, so that it stays out after a restart.
                taken_out::write(config.clone(), id).await?;
                let sentence = format!("a person took node {id} out of this cluster");
                return Ok(Ending::TakenOut(sentence));
            } else if others_have_leader && began.elapsed() >= config.dead_server_timeout {
                // The timeout gave a late volume time to be mounted. Give up the id: the node restarts and joins as a new one.
                directory::retire_async(config.clone(), id).await?;
                let sentence = format!("{}, and the other nodes go on without {id}", self.lost);
                return Ok(Ending::Retired(sentence));
            }
            // Keep waiting, and update the text of `status`. It names any other cluster whose nodes report a leader.
            let with_leader = answers.iter().filter(|it| it.is_led && !others_have_leader);
            let other_cluster = with_leader.filter_map(|it| it.cluster_id).next();
            self.show_status(others_have_leader, other_cluster);
            files_last_time = files_now;
            tokio::time::sleep(MEMORY_PAUSE).await;
        }
    }

    /// Sets the text that `status` and the log show while this node waits because its Raft log is lost: what is missing, and what the
    /// operator can do.
    ///
    /// `others_have_leader`: this node's cluster has a leader without it. `other_cluster`: the id of a different cluster whose nodes
    /// have answered that they have a leader.
    fn show_status(&self, others_have_leader: bool, other_cluster: Option<ClusterId>) {
        let outlook = match (others_have_leader, other_cluster) {
            (true, _) => "the others have a leader, so this happens soon".to_owned(),
            (false, None) => "no other node says that there is a leader. If most voters have lost their logs, there will be none: \
                 see \"Lost data\" in scripts/README.md".to_owned(),
            (false, Some(other_cluster)) => format!(
                "the nodes that answer belong to cluster {other_cluster}, and this one to {}. If that cluster took the place of \
                 this one, stop this node, remove its data directory {}, and start it: it joins as a new node. {KEEP_FILES}",
                self.lost.cluster_id,
                self.service.shared.config.data_dir.display()
            ),
        };
        self.service.say(format!(
            "{}. Without it this node neither votes nor stores entries. Put the folder back, or mount its volume. If \
             the folder is lost for good, wait: once the other nodes have a leader, this node joins them as a new one \
             ({outlook})",
            self.lost
        ));
    }

    /// What the other nodes know now of the cluster and of this node. The introducers are asked, too, because after a
    /// recovery `member` hears nobody of the old cluster.
    async fn ask_others(&self) -> Vec<Answer> {
        let shared = &self.service.shared;
        let others = shared.addresses.nodes().into_iter();
        let others = others.filter(|node| *node != shared.id);
        let known = others
            .take(MAX_DISCOVERED)
            .map(|node| shared.addresses.all_of(node));
        let named = introducers(shared).await.into_iter().take(MAX_DISCOVERED);
        let addresses = known.chain(named.map(|address| vec![address]));
        let asked = addresses.map(|addresses| async move { is_led(shared, &addresses).await });
        let answers = futures_util::future::join_all(asked).await;
        // An introducer may be asked twice, and counts once.
        let by_node: BTreeMap<NodeId, Answer> = answers.into_iter().flatten().collect();
        by_node.into_values().collect()
    }
}

/// The name, the length and the time of the last change of each file, sorted.
type Files = Vec<(OsString, u64, Option<SystemTime>)>;

/// Lists the folder of `raft`, without the lock file. Two such lists show whether somebody has changed the folder.
pub async fn files(config: &Config) -> anyhow::Result<Files> {
    let folder = config.data_dir.join(FOLDER);
    let listed = wire::task::spawn_blocking(move || {
        // A missing folder counts as empty.
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let mut files: Vec<_> = entries
            .filter(|entry| entry.file_name() != LOCK_FILE)
            .filter_map(|entry| {
                let metadata = entry.metadata().ok()?;
                Some((entry.file_name(), metadata.len(), metadata.modified().ok()))
            })
            .collect();
        files.sort();
        files
    });
    Ok(listed.await?)
}
