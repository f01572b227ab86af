//! Ends sessions that nobody uses any more (rule: idle sessions), frees places when too many are open, and says whether a
//! session has room for another entry.
//!
//! Only the leader ends sessions, by the log's own time. It proposes an entry that ends the session, and names the last
//! activity that it has seen. If the session was used since, the entry has no effect.

use std::sync::Arc;
use std::time::Duration;

use raft_core::{Index, Payload, Refusal, SessionTable};
use raft_node::commits::Commits;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Interval, MissedTickBehavior, timeout_at};

use crate::limits::{END_PATIENCE, SESSION_SWEEP_INTERVAL, SESSION_SWEEPS};
use crate::say;
use crate::shared::DaemonState;
use crate::shared::inbox::Ask;

/// When to look for idle sessions.
pub fn sweeps(shared: &DaemonState) -> Interval {
    let often = shared.config.session_timeout / SESSION_SWEEPS;
    let mut sweeps = tokio::time::interval(often.max(SESSION_SWEEP_INTERVAL));
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    sweeps
}

/// On the leader, proposes entries that end the sessions that nobody uses. `round` is the task that waits for the last such proposals:
/// while it runs, no new ones are made.
pub async fn end_unused(
    shared: &Arc<DaemonState>,
    commits: &Commits,
    round: &mut Option<JoinHandle<()>>,
) {
    let is_under_way = round.as_ref().is_some_and(|round| !round.is_finished());
    if is_under_way || commits.apply_state.table.is_empty() || !shared.leads() {
        return;
    }
    let Some(now) = shared
        .inspect_core()
        .await
        .and_then(|core| core.log_time_ms)
    else {
        return;
    };
    let unused = commits.unused_sessions(now, shared.config.session_timeout);
    if unused.is_empty() {
        return;
    }
    // While too many sessions are open, this happens too often to be logged.
    if !commits.lacks_places() {
        say!(info, "SESSION", "{} idle sessions are to end", unused.len());
    }
    *round = Some(end(unused, shared, END_PATIENCE));
}

/// Whether a session can take an entry with this `sequence` without forgetting an older sequence that was never applied (rule: window
/// of a session). `open` is the lowest sequence whose outcome the client still waits for.
///
/// The session table is asked. If it does not say yes, it may just be behind, so it is asked again when everything committed is applied.
/// It answers `None` for a session that it does not know.
///
/// # Errors
/// This node cannot find it out now. Nothing was appended.
pub async fn has_room(
    shared: &DaemonState,
    (session, sequence, open): (Index, u64, u64),
    deadline: Instant,
) -> Result<bool, Refusal> {
    let ask_table = async || {
        let (reply, answer) = oneshot::channel();
        let question = move |table: &SessionTable| {
            let _ = reply.send(table.has_room(session, sequence, open));
        };
        let table_reads = shared.sessions.get().ok_or(Refusal::Overloaded)?;
        let asked = async {
            table_reads.send(Box::new(question)).await.ok()?;
            answer.await.ok()
        };
        let answered = timeout_at(deadline, asked).await;
        answered.ok().flatten().ok_or(Refusal::Overloaded)
    };
    if ask_table().await? == Some(true) {
        return Ok(true);
    }
    // The client may have heard of entries that this node has not applied yet.
    let index = match shared.read_index(deadline).await {
        Some(Ok(index)) => index,
        Some(Err(not_leader @ Refusal::NotLeader { .. })) => return Err(not_leader),
        _ => return Err(Refusal::Overloaded),
    };
    let mut machine = shared.machine.subscribe();
    let applied = machine.wait_for(|machine| machine.recorded >= index);
    if !matches!(timeout_at(deadline, applied).await, Ok(Ok(_))) {
        return Err(Refusal::Overloaded);
    }
    // If the session has ended, the entry is appended, and the client hears that.
    Ok(ask_table().await? != Some(false))
}

/// Proposes an entry for each of these sessions that ends it. Each comes with the index of its last activity: if it was used since, the
/// entry has no effect. The returned task ends when all proposals were answered, or after `patience`.
pub fn end(
    sessions: Vec<(Index, Index)>,
    shared: &DaemonState,
    patience: Duration,
) -> JoinHandle<()> {
    let mut answers = Vec::with_capacity(sessions.len());
    for (session, seen_activity) in sessions {
        let payload = Payload::ExpireSession {
            session,
            seen_activity,
        };
        let (reply, answer) = oneshot::channel();
        let arrived = Instant::now();
        let proposal = Ask::Put {
            payload,
            arrived,
            reply,
        };
        if shared.inbox.try_send(proposal).is_err() {
            break; // There is more to do than this; the next look finds them again.
        }
        answers.push(answer);
    }
    // The driver drops proposals for which nobody waits.
    tokio::spawn(async move {
        let answered = async {
            for answer in answers {
                let _ = answer.await;
            }
        };
        let _ = tokio::time::timeout(patience, answered).await;
    })
}
