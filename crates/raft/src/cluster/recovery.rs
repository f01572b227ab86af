//! This node's part in a recovery, the last resort when most machines of a cluster are gone (rules: recovery).
//!
//! `raft-client recover` asks every node that it can reach what it has. The new cluster begins with the best of these
//! logs ([`raft_core::recovery`]). First all these nodes promise to take part in this recovery only. Then the node with
//! the best log
//!
//! 1. lets its state machine apply the log to its end, because the last acknowledged entries may be there;
//! 2. lets its state machine write down its state, into the data directory;
//! 3. gives up its id, and starts again as the first node of the new cluster, with that state.
//!
//! A file in the data directory says how far this has come ([`raft_disk::recovery`]). `raft-client recover --data` writes
//! the file while no daemon runs ([`raft_disk::stopped`]), and the next start continues from there.
//!
//! The state machine may fail at an entry of that log. There is no leader that could order to skip the entry, so this
//! node itself takes the order.
//!
//! ## Old nodes that return
//!
//! A node that starts asks the members of its last configuration, and the introducers, whether another cluster took the
//! place of its own. Before it votes, it waits for the answers ([`ROUND_TRIP_DEADLINE`]), and keeps them on its disk.
//! If the new cluster is silent for longer, old nodes may elect a leader. Then both clusters run, and an alarm in both
//! asks a person to choose. Another cluster's word must not stop a majority that follows a leader. To exclude this case,
//! every cold start with a missing node would have to keep the clients waiting for that node.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use config::Config;
use raft_core::recovery::may_promise;
use raft_core::{ClusterId, Input, NodeId, Position};
use raft_disk::KEEP_FILES;
use raft_disk::RealDisk;
use raft_disk::recovery::{Recovery, Stage};
use raft_disk::restore::RESTORE_FILE;
use tokio::time::{Instant, sleep, timeout};
use wire::raft::raft_client::RaftClient;
use wire::raft::{self as pb, ErrorKind, RecoverStep};

use crate::convert;
use crate::limits::{
    CONFIRM_DEADLINE, DISCOVER_INTERVAL, MAX_DISCOVERED, RECOVERY_PAUSE, ROUND_TRIP_DEADLINE,
    SAVE_CONFIRM,
};
use crate::locked;
use crate::node::directory;
use crate::node::driver::Driver;
use crate::peers::discover::{DiskReport, discover_at, introducers, known_at};
use crate::say;
use crate::shared::{CallError, DaemonState, Ending, invalid};
use crate::state_machine::marker::Marker;
use crate::state_machine::snapshots::Snapshots;

/// Name of the alarm while this node takes no part in its cluster.
const ALARM: &str = "recovery";

/// Why the daemon ends when the state of the new cluster is written down.
const RETIRED: &str = "a new cluster begins with this node's log";

/// Continues a recovery when the daemon starts. If the state of the new cluster is in the data directory, and this node
/// still has its id of the old one, the id is given up now, and the daemon must start again.
pub fn continue_at_start(config: &Config, node: Option<NodeId>) -> anyhow::Result<Option<Ending>> {
    let recovery = Recovery::read(&RealDisk::open(&config.data_dir)?)?;
    let begun = recovery.filter(|it| it.stage == Stage::Begun && Some(it.node) == node);
    let Some(begun) = begun.filter(|_| config.data_dir.join(RESTORE_FILE).exists()) else {
        return Ok(None);
    };
    directory::retire(config, begun.node)?;
    Ok(Some(Ending::Retired(RETIRED.to_owned())))
}

/// A sentence about the recovery in which this node began its cluster, if there was one.
pub fn what_was_done(shared: &DaemonState) -> Option<String> {
    let recovery = locked(&shared.others.recovery).clone();
    let ours = recovery.filter(|it| it.stage == Stage::Done);
    let ours = ours.filter(|it| Some(it.successor) == shared.cluster_id());
    ours.map(|recovery| recovery.note)
}

/// Whether a new cluster begins with this node's log.
pub fn has_begun(shared: &DaemonState) -> bool {
    let promised = shared.recovery_promise();
    promised.is_some_and(|recovery| recovery.stage == Stage::Begun)
}

/// Whether this node takes no part in its cluster, because of a recovery.
pub fn stands_aside(shared: &DaemonState) -> bool {
    shared.recovery_promise().is_some()
}

/// Runs the driver. The node takes no part in its cluster if it has promised itself to a recovery, or if another cluster
/// took the place of its own while it was switched off. Then it keeps its data, and waits for a person.
pub async fn drive(shared: Arc<DaemonState>, mut driver: Driver) {
    if let Some(recovery) = shared.recovery_promise() {
        driver.stand_aside();
        show(&shared, Some(&recovery));
    } else if let Some((address, other)) = find_successor(&shared).await {
        if note_successor(&shared, &other).await {
            driver.stand_aside();
        } else {
            // The search for other clusters looks at that address, and raises an alarm if it finds one.
            shared.others.asked_by.send_replace(Some(address.ip()));
        }
    }
    driver.run().await;
}

/// Another cluster says that it took the place of this node's own cluster.
pub async fn give_way_to(shared: &DaemonState, other: &DiskReport) {
    if note_successor(shared, other).await {
        // If the daemon is stopping, it reads this from its disk at the next start.
        shared.tell_core(Input::StandAside(true)).await;
    }
}

/// Whether a person has given up the cluster of that `other` node, or one from which it was recovered: see [`withdrawn`]. That says
/// nothing about a later recovery of this node's cluster.
pub fn is_withdrawn(shared: &DaemonState, other: &DiskReport) -> bool {
    let recovery = locked(&shared.others.recovery).clone();
    let kept = recovery.filter(|it| it.stage == Stage::Done && it.node == shared.id);
    kept.is_some_and(|it| {
        other.cluster == Some(it.cluster_id) || other.predecessors.contains(&it.cluster_id)
    })
}

/// Writes down that another cluster took the place of this node's own, because at a later start the other cluster may not
/// answer. False: this was not done, because this node has known a leader since it started, a person has given up that
/// recovery, a majority of this node's cluster follows a leader, or this node has already promised itself to a recovery.
async fn note_successor(shared: &DaemonState, other: &DiskReport) -> bool {
    if shared.core().was_led || is_withdrawn(shared, other) || others_are_led(shared).await {
        return false;
    }
    let _one = shared.others.recovering.lock().await;
    let Some(replaced) = replaced_by(shared, other).filter(|_| !stands_aside(shared)) else {
        return false;
    };
    if let Err((_, sentence)) = store(shared, Some(replaced)).await {
        shared.end(Ending::Failed(sentence));
    }
    true
}

/// Where the other members of this node's cluster may be. The voters come first.
fn addresses(shared: &DaemonState) -> Vec<SocketAddr> {
    let latest = shared.core().latest;
    let mut members: Vec<_> = latest.members().into_iter().collect();
    members.sort_by_key(|node| !latest.is_voter(*node));
    let others = members.into_iter().filter(|node| *node != shared.id);
    let addresses = others.flat_map(|node| shared.addresses.all_of(node));
    addresses.collect()
}

/// Whether another member says that a majority of this node's cluster follows a leader. If they have just lost their
/// leader, they get the time to elect the next one: it may have been this node, which was killed and has started again.
async fn others_are_led(shared: &DaemonState) -> bool {
    let until = Instant::now() + shared.config.elect_timeout_max * 2;
    loop {
        // A silent node makes a round long. The last one must begin when the time is over, or it would miss a late leader.
        let is_last = Instant::now() >= until;
        let asked = addresses(shared).into_iter().take(MAX_DISCOVERED);
        let asked = asked.map(|address| discover_at(shared, address));
        let answers = futures_util::future::join_all(asked).await;
        let mut answers = answers.into_iter().flatten();
        let is_led = answers.any(|disk| disk.is_led && disk.cluster == shared.cluster_id());
        if is_led || is_last {
            return is_led;
        }
        sleep(DISCOVER_INTERVAL).await;
    }
}

/// Asks the nodes at the addresses of this cluster's other members, and the introducers, whether they belong to a cluster
/// that took the place of this node's own (rule: old nodes after a recovery). Older programs do not answer that. A cluster
/// that a person has given up is named only if there is no other.
async fn find_successor(shared: &DaemonState) -> Option<(SocketAddr, DiskReport)> {
    shared.cluster_id()?;
    // A machine may have a new address under its old name.
    let named = async { successors_at(shared, introducers(shared).await).await };
    // All members are asked, because any single learner may be the only node of the new cluster.
    let (known, named) = tokio::join!(successors_at(shared, addresses(shared)), named);
    let all = known.into_iter().chain(named);
    all.min_by_key(|(_, other)| is_withdrawn(shared, other))
}

async fn successors_at(
    shared: &DaemonState,
    addresses: impl IntoIterator<Item = SocketAddr>,
) -> Vec<(SocketAddr, DiskReport)> {
    let asked = addresses.into_iter().map(|address| async move {
        let disk = known_at(shared, address).await?;
        replaced_by(shared, &disk).map(|_| (address, disk))
    });
    let answers = futures_util::future::join_all(asked).await;
    answers.into_iter().flatten().collect()
}

/// What is to be written down, if the cluster of that node took the place of this node's own.
pub fn replaced_by(shared: &DaemonState, disk: &DiskReport) -> Option<Recovery> {
    let cluster_id = shared.cluster_id()?;
    let took_our_place = disk.predecessors.contains(&cluster_id);
    let successor = disk.cluster.filter(|_| took_our_place)?;
    Some(Recovery {
        node: shared.id,
        cluster_id,
        successor,
        source: disk.node,
        stage: Stage::Replaced,
        note: String::new(),
    })
}

/// Raises the alarm that tells the operator this node's part in a recovery, or clears it if no recovery is in progress. In a recovery,
/// an operator replaces a cluster that has lost its majority by a new one (`successor`), which starts from the log of one surviving
/// node.
fn show(shared: &DaemonState, recovery: Option<&Recovery>) {
    let recovery = recovery.filter(|recovery| recovery.stage != Stage::Done);
    let sentence = recovery.map(|recovery| match recovery.stage {
        // This node has missed the recovery, and has found the new cluster afterwards.
        Stage::Replaced => format!(
            "this node's cluster was given up for lost, and cluster {} took its place. This node keeps its data, and \
             takes no part. Its log may have writes that the new cluster lacks, and they are not copied there. \
             Give it an empty data directory, and it joins the new cluster. To go on with the old one \
             instead, stop the new one, and say `raft-client recover --withdraw --yes`. {KEEP_FILES}",
            recovery.successor
        ),
        // The new cluster is to start from this node's log. If this stage lasts, the command was interrupted.
        Stage::Promised if recovery.source == shared.id => format!(
            "{}. That is this node, so keep its data directory. The new cluster has not begun: run `raft-client recover` here \
             again, or take the promise back with `raft-client recover --withdraw`",
            describe_promise(shared, recovery)
        ),
        // This node has agreed to the recovery, and has stopped taking part in the old cluster.
        Stage::Promised => format!(
            "{}. It takes no part in its cluster any more. Once the new cluster serves, give this node an empty data \
             directory, and it joins. Until then `raft-client recover --withdraw` takes the promise back. {KEEP_FILES}",
            describe_promise(shared, recovery)
        ),
        // `Begun`: the new cluster starts from this node's log.
        _ => format!("cluster {} begins with the log of this node, as soon as its state machine has applied all of it and has \
             written down its state",
            recovery.successor
        ),
    });
    shared.alarm(ALARM, sentence);
}

fn describe_promise(shared: &DaemonState, recovery: &Recovery) -> String {
    if recovery.stage == Stage::Replaced {
        let successor = recovery.successor;
        return format!("cluster {successor} took the place of this node's one in a recovery");
    }
    let (name, source) = (shared.name_of(recovery.source), recovery.source);
    format!(
        "this node has promised itself to the recovery that begins cluster {} with the log of {name} ({source})",
        recovery.successor
    )
}

/// Executes one step of `raft-client recover` on this node, and describes the node. A recovery begins a new cluster (`successor`)
/// with the log of one survivor (`source`), when most nodes of the old one are gone. The steps are:
///
/// - `Look`: only describe.
/// - `Promise`: take no more part in the old cluster ("stand aside"), and none in any other recovery.
/// - `Begin`: on the source, begin the new cluster.
/// - `Withdraw`: take the promise back, unless the new cluster may exist.
///
/// A step that is repeated changes nothing. After an error other than `OutcomeUnknown` nothing was changed.
pub async fn answer(
    shared: Arc<DaemonState>,
    snapshots: Snapshots,
    request: pb::RecoverRequest,
) -> Result<pb::RecoverReply, CallError> {
    // A task goes on when the caller hangs up. Otherwise a step could be only on the disk, and take effect at some later start.
    let step = async move { check_and_execute(&shared, &snapshots, request).await };
    let answer = wire::task::spawn(step).await;
    answer.map_err(|_| stopping_after_step())?
}

/// The work of [`answer`]. It must run to its end.
async fn check_and_execute(
    shared: &Arc<DaemonState>,
    snapshots: &Snapshots,
    request: pb::RecoverRequest,
) -> Result<pb::RecoverReply, CallError> {
    let Some(cluster_id) = shared.cluster_id() else {
        let sentence = "this node belongs to no cluster: it has nothing to begin another with";
        return Err((ErrorKind::NoCluster, sentence.to_owned()));
    };
    let step = request.step();
    if matches!(step, RecoverStep::Look | RecoverStep::Unspecified) {
        return describe(shared, cluster_id).await;
    }
    // The recovery that the request names: the old cluster, the new cluster and the source.
    let asked = recovery_in(shared.id, &request).map_err(invalid)?;
    if asked.cluster_id != cluster_id {
        let sentence = format!("this node belongs to cluster {cluster_id}");
        return Err((ErrorKind::OtherCluster, sentence));
    }
    // Wait until the task of the Raft core runs, before taking the lock. That task may need the same lock while it starts, and the
    // steps below need that task: this would be a deadlock.
    shared.read_core(|_, _| ()).await.ok_or_else(stopping)?;
    let _one_step_at_a_time = shared.others.recovering.lock().await;
    // The recovery that this node has already agreed to, if any. It refuses steps of any other recovery.
    let promised = shared.recovery_promise();
    if let Some(promised) = &promised
        && !may_promise(Some(promised.successor), asked.successor)
    {
        return Err((ErrorKind::NoRecovery, describe_promise(shared, promised)));
    }
    execute_step(shared, snapshots, &request, asked, promised).await?;
    let reply = describe(shared, cluster_id).await;
    reply.map_err(|_| stopping_after_step())
}

/// Executes one step of a recovery, which replaces a cluster that has lost its majority by a new one, begun from the log of the node
/// `source`. `asked` is the recovery that the request names. `promised` is this node's stored record of the same recovery, if it has
/// agreed to it already. A node that has agreed stands aside: it takes no more part in the old cluster.
async fn execute_step(
    shared: &Arc<DaemonState>,
    snapshots: &Snapshots,
    request: &pb::RecoverRequest,
    asked: Recovery,
    promised: Option<Recovery>,
) -> Result<(), CallError> {
    match (request.step(), promised) {
        (RecoverStep::Promise, None) => {
            // If a majority still follows a leader, there is nothing to recover.
            refuse_if_led(shared).await?;
            if asked.source == shared.id {
                refuse_without_snapshots(shared)?;
                refuse_without_authority(shared)?;
            }
            store(shared, Some(asked)).await?;
            let told = shared.tell_core(Input::StandAside(true)).await;
            told.ok_or_else(stopping_after_step)?;
        }
        (RecoverStep::Begin, Some(promised)) if promised.source == shared.id => {
            begin(shared, snapshots, promised, asked.note).await?;
        }
        (RecoverStep::Begin, _) => {
            let sentence =
                "this node was not asked to promise that a new cluster begins with its log";
            return Err((ErrorKind::NoRecovery, sentence.to_owned()));
        }
        (RecoverStep::Withdraw, Some(promised)) if promised.stage == Stage::Begun => {
            let sentence = "the new cluster begins already with the log of this node";
            return Err((ErrorKind::NoRecovery, sentence.to_owned()));
        }
        (RecoverStep::Withdraw, Some(promised)) => {
            refuse_if_successor_may_exist(shared, &promised, request.source_is_gone).await?;
            // Normally the stored promise is deleted. If the operator only asserts that the source is gone, the new cluster may exist.
            // Then a record is stored that keeps this node in the old cluster even if the new one appears.
            let withdrawn = request.source_is_gone.then(|| withdrawn(shared, &promised));
            store(shared, withdrawn).await?;
            // The proof may have come while the node stood aside. Then it must not vote again (rule: receipts).
            if shared.end_if_data_is_lost() {
                let sentence = "this node has withdrawn, and restarts because its disk has lost data. Withdraw again on the other \
                                nodes. Add --yes if the new cluster was to begin with this node";
                return Err((ErrorKind::OutcomeUnknown, sentence.to_owned()));
            }
            let told = shared.tell_core(Input::StandAside(false)).await;
            told.ok_or_else(stopping_after_step)?;
        }
        // A repeated `Promise` or `Withdraw`.
        _ => {}
    }
    Ok(())
}

/// In a recovery, a cluster that has lost its majority is replaced by a new one (`successor`), which starts from the log of one
/// survivor. This runs on that survivor; `promised` is its stored record of the recovery. Stores the stage `Begun` with the operator's
/// `note`, and starts the task that does the work (`carry_out`). A repeated call changes nothing.
async fn begin(
    shared: &Arc<DaemonState>,
    snapshots: &Snapshots,
    mut promised: Recovery,
    note: String,
) -> Result<(), CallError> {
    if promised.stage != Stage::Promised {
        return Ok(());
    }
    if shared.machine.borrow().quarantine.is_some() {
        let sentence = format!(
            "the state of this node may be wrong, so no cluster was begun. To use another survivor, run `raft-client recover \
             --withdraw`, stop this node, and recover there. To use this state anyway, remove {}, restart this node, and recover again",
            Marker::QUARANTINE.path(shared).display()
        );
        return Err((ErrorKind::StateMachineDown, sentence));
    }
    // `Begun` cannot be undone, and the promise may have been made by an earlier version.
    refuse_without_authority(shared)?;
    // For the same reason, check that the state machine can write a snapshot. `beyond_log` is not 0 if its state is
    // ahead of this node's log. Then it answers no requests, and the check must be skipped.
    if shared.machine.borrow().beyond_log.index == 0 {
        let deadline = Instant::now() + SAVE_CONFIRM;
        snapshots.check_machine(deadline).await?;
    }
    let successor = promised.successor;
    say!(warn, "SELF", "cluster {successor} begins: {note}");
    (promised.stage, promised.note) = (Stage::Begun, note);
    store(shared, Some(promised)).await?;
    carry_out(shared, snapshots);
    Ok(())
}

fn recovery_in(node: NodeId, request: &pb::RecoverRequest) -> Result<Recovery, wire::BadId> {
    Ok(Recovery {
        node,
        cluster_id: ClusterId(wire::id_from_bytes("cluster_id", &request.cluster_id)?),
        successor: ClusterId(wire::id_from_bytes("successor", &request.successor)?),
        source: convert::node_id("source", &request.source)?,
        stage: Stage::Promised,
        note: request.note.clone(),
    })
}

/// If a majority follows a leader there is nothing to recover, even if `raft-client` cannot reach that majority.
async fn refuse_if_led(shared: &DaemonState) -> Result<(), CallError> {
    if shared.is_led(CONFIRM_DEADLINE).await {
        let sentence =
            "this node follows a leader, and a majority does: there is nothing to recover";
        return Err((ErrorKind::NoRecovery, sentence.to_owned()));
    }
    Ok(())
}

/// A new cluster begins with a snapshot. If the state machine is not connected now, [`begin`] checks this.
fn refuse_without_snapshots(shared: &DaemonState) -> Result<(), CallError> {
    let machine = shared.machine.borrow();
    if machine.queries.is_some() && !machine.takes_snapshots {
        let sentence = "the state machine beside this node cannot write snapshots, so no cluster was begun. Add snapshots to the \
                        program, start it, and recover again";
        return Err((ErrorKind::Unsupported, sentence.to_owned()));
    }
    Ok(())
}

fn refuse_without_authority(shared: &DaemonState) -> Result<(), CallError> {
    let checked = wire::tls::check_may_begin_cluster(&shared.config.data_dir);
    checked.map_err(|sentence| (ErrorKind::NoRecovery, sentence))
}

/// A recovery replaces a cluster that has lost its majority by a new one (`successor`), which starts on the node `source`. This node
/// has agreed to one (`promised`), and is now asked to withdraw and return to the old cluster. Fails if the new cluster exists or may
/// still start, because two clusters would then run.
///
/// The source answers nobody while it starts the new cluster, perhaps for minutes. So it must answer, and must have withdrawn first,
/// unless the operator asserts that the `source_is_gone` for good.
async fn refuse_if_successor_may_exist(
    shared: &DaemonState,
    promised: &Recovery,
    source_is_gone: bool,
) -> Result<(), CallError> {
    let refuse = |sentence: String| Err((ErrorKind::NoRecovery, sentence));
    // Asks the other members and the seed nodes whether they belong to a cluster that has replaced this one.
    if let Some((address, other)) = find_successor(shared).await
        && let Some(successor) = other.cluster
    {
        return refuse(format!(
            "the new cluster, {successor}, exists: {address} belongs to it"
        ));
    }
    // This node is the source, and the caller has checked that it has not begun.
    if promised.source == shared.id {
        return Ok(());
    }
    let (name, successor) = (shared.name_of(promised.source), promised.successor);
    match ask_about_recovery(shared, promised.source).await {
        Some(source) if source.successor == wire::id_bytes(successor.0) => refuse(format!(
            "{name} still has promised to begin cluster {successor}: it must take that back first"
        )),
        None if !source_is_gone => refuse(format!(
            "cluster {successor} may have begun, or begin at this moment: {name} ({}), on which that depends, is not \
             seen in the old one. Wait until it answers. If it is switched off for good, say so: raft-client recover \
             --withdraw --yes",
            promised.source
        )),
        _ => Ok(()),
    }
}

/// Asks another `node` of this cluster which recovery (replacement of a cluster that has lost its majority) it has agreed to, if any.
/// The step `Look` changes nothing there. `None`: no answer in time, or the node at that address now has another id or cluster.
async fn ask_about_recovery(shared: &DaemonState, node: NodeId) -> Option<pb::RecoverReply> {
    let addresses = shared.addresses.all_of(node);
    let channel = shared
        .connect(Some(node), &addresses, ROUND_TRIP_DEADLINE)
        .await;
    let mut client = RaftClient::new(channel.ok()?);
    let look = pb::RecoverRequest {
        step: RecoverStep::Look.into(),
        ..pb::RecoverRequest::default()
    };
    let reply = timeout(ROUND_TRIP_DEADLINE, client.recover(look)).await;
    let reply = reply.ok()?.ok()?.into_inner();
    let is_itself = reply.node.as_ref()?.node_id == wire::id_bytes(node.0);
    (is_itself && reply.cluster_id == shared.cluster_bytes()).then_some(reply)
}

/// What is kept of a recovery that a person withdraws though the new cluster may exist: this node's own cluster goes on,
/// even if the other one answers again.
fn withdrawn(shared: &DaemonState, promised: &Recovery) -> Recovery {
    Recovery {
        node: shared.id,
        cluster_id: promised.successor,
        successor: promised.cluster_id,
        source: shared.id,
        stage: Stage::Done,
        // `raft-client status` prints this after "This cluster was".
        note: format!(
            "kept when a person gave up the recovery that began cluster {}",
            promised.successor
        ),
    }
}

/// Writes the promise to a recovery to the disk, or removes it. Then raises the alarm about it, or clears it.
async fn store(shared: &DaemonState, recovery: Option<Recovery>) -> Result<(), CallError> {
    let (data, written) = (shared.config.data_dir.clone(), recovery.clone());
    let write = move || {
        let data = RealDisk::open(data).map_err(|it| (ErrorKind::NoRecovery, it.to_string()))?;
        let stored = match &written {
            Some(recovery) => recovery.write(&data),
            None => Recovery::withdraw(&data),
        };
        // If only the last sync has failed, the next start may find the change.
        stored.map_err(|error| match Recovery::read(&data) {
            Ok(found) if found != written => (ErrorKind::NoRecovery, error.to_string()),
            _ => (ErrorKind::OutcomeUnknown, error.to_string()),
        })
    };
    let stored = wire::task::spawn_blocking(write).await;
    let stored = stored.map_err(|_| stopping_after_step())?;
    // Memory and disk may differ now, and a repeated step would be acknowledged from memory. The next start reads the disk.
    if let Err((ErrorKind::OutcomeUnknown, sentence)) = &stored {
        shared.end(Ending::Failed(sentence.clone()));
    }
    stored?;
    show(shared, recovery.as_ref());
    *locked(&shared.others.recovery) = recovery;
    Ok(())
}

fn stopping() -> CallError {
    (ErrorKind::NoRecovery, "this daemon is stopping".to_owned())
}

fn stopping_after_step() -> CallError {
    let sentence = "this daemon is stopping, and may go on with the step at its next start";
    (ErrorKind::OutcomeUnknown, sentence.to_owned())
}

/// Describes this node to `raft-client recover`. That command replaces a cluster that has lost its majority, and starts the new one
/// from the survivor with the best log. The reply says where this node's log `ends`, and lists its members. If the node has already
/// agreed to a recovery (`promised`), it also names the new cluster (`successor`) and the chosen survivor (`source`).
async fn describe(
    shared: &DaemonState,
    cluster_id: ClusterId,
) -> Result<pb::RecoverReply, CallError> {
    // Report only entries that are on disk: a power cut could lose the others after the logs were compared.
    let stored = shared.read_core(|raft, _| {
        let index = raft.durable_index();
        let term = raft.term_at(index).unwrap_or_default();
        Position { index, term }
    });
    let last_durable = stored.await.ok_or_else(stopping)?;
    let beyond_log = shared.machine.borrow().beyond_log;
    // The state machine may have applied entries that this log has lost; `beyond_log` is then the last of them. Report the later
    // position.
    let ends = match beyond_log.is_up_to_date(last_durable) {
        true => beyond_log,
        false => last_durable,
    };
    let latest = shared.core().latest;
    let mut configuration = BytesMut::with_capacity(latest.encoded_len());
    latest.encode(&mut configuration);
    let promised = shared.recovery_promise();
    let members = latest.members().into_iter();
    let state_differs = shared.replay_differed() || shared.machine.borrow().quarantine.is_some();
    Ok(pb::RecoverReply {
        node: Some(shared.reference(shared.id)),
        cluster_id: wire::id_bytes(cluster_id.0),
        ends: convert::position(ends),
        commit_index: shared.core().commit,
        snapshot_index: shared.core().snapshot,
        configuration: configuration.freeze(),
        members: members.map(|node| shared.reference(node)).collect(),
        successor: convert::cluster_bytes(promised.as_ref().map(|it| it.successor)),
        source: promised.as_ref().map(|it| shared.reference(it.source)),
        begun: promised.is_some_and(|promised| promised.stage == Stage::Begun),
        state_differs,
    })
}

/// Starts the task that rebuilds a cluster that has lost its majority (a recovery) from this node's log. The state machine applies the
/// whole log, and its snapshot is written to `RESTORE_FILE`. Then the daemon ends, gives up its node id, and at its next start founds
/// the new cluster from that file. The snapshot is retried until it succeeds, because a recovery that has begun cannot be cancelled.
pub fn carry_out(shared: &Arc<DaemonState>, snapshots: &Snapshots) {
    let (shared, snapshots) = (shared.clone(), snapshots.clone());
    wire::task::spawn(async move {
        // Treat the whole log as committed: its last entries may have been acknowledged to clients.
        shared.tell_core(Input::TakeWhole).await;
        let Some(last) = shared.read_core(|raft, _| raft.last().index).await else {
            return; // The daemon is stopping, and continues at its next start.
        };
        while let Err(reason) = snapshots.take_state(last, Some(RESTORE_FILE)).await {
            let sentence =
                format!("a new cluster begins with this node's log, and waits: {reason}");
            shared.alarm(ALARM, Some(sentence));
            sleep(RECOVERY_PAUSE).await;
        }
        shared.end(Ending::Retired(RETIRED.to_owned()));
    });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use raft_core::Configuration;

    use super::*;
    use crate::shared::tests::{listen_as, new_node};

    #[tokio::test]
    async fn every_member_of_a_large_cluster_is_asked_for_a_successor() {
        let (shared, last) = (new_node(), 2 * MAX_DISCOVERED as u128);
        let members = Configuration {
            voters: (1..=5).map(NodeId).collect(),
            learners: (6..=last).map(NodeId).collect(),
            ..Configuration::default()
        };
        let listen = |node| listen_as(&shared, node, "");
        let listeners = Vec::from_iter((2..=last).map(listen));
        shared.core.send_modify(|core| core.latest = members.into());
        shared.cluster.send_replace(Some(ClusterId(7)));
        assert!(find_successor(&shared).await.is_none());
        let asked = listeners.iter().filter(|it| it.accept().is_ok());
        assert_eq!(asked.count(), listeners.len());
    }
}
