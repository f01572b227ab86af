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
use tokio::time::{Instant, Interval, MissedTickBehavior, timeout_at};
use wire::task::JoinHandle;

use crate::limits::{END_PATIENCE, SESSION_SWEEP_INTERVAL, SESSION_SWEEP_PAUSE, SESSION_SWEEPS};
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

/// On the leader, proposes log entries that expire idle client sessions. `commits` has the session table. `pending` is the task that
/// waits for the proposals of the previous call, or for [`SESSION_SWEEP_PAUSE`] if it made none. While that task runs, this does nothing.
pub async fn end_unused(
    shared: &Arc<DaemonState>,
    commits: &Commits,
    pending: &mut Option<JoinHandle<()>>,
) {
    let is_under_way = pending
        .as_ref()
        .is_some_and(|pending| !pending.is_finished());
    if is_under_way || commits.apply_state.table.is_empty() || !shared.leads() {
        return;
    }
    // Idleness is measured in log time, the clock that leaders write into the entries. Only a leader knows its current value.
    let Some(now) = shared
        .inspect_core()
        .await
        .and_then(|core| core.log_time_ms)
    else {
        return;
    };
    let unused = commits.unused_sessions(now, shared.config.session_timeout);
    if unused.is_empty() {
        *pending = Some(wire::task::spawn(tokio::time::sleep(SESSION_SWEEP_PAUSE)));
        return;
    }
    // While the session table is nearly full, sessions are expired too often to log it.
    if !commits.lacks_places() {
        say!(info, "SESSION", "{} idle sessions are to end", unused.len());
    }
    // The new task waits at most `END_PATIENCE` for the proposals.
    *pending = Some(end(unused, shared, END_PATIENCE));
}

/// Checks, before a client's command is appended, whether its `session` can accept the number `sequence`. To detect retries, a session
/// remembers only a limited window of sequence numbers. The answer is false if `sequence` would push a number out of that window that
/// was never applied (rule: window of a session). `lowest_unanswered` is the lowest number for which the client still waits.
///
/// # Errors
/// `NotLeader`, or `Overloaded` for a timeout or any other failure, so that the client tries again.
pub async fn has_room(
    shared: &DaemonState,
    (session, sequence, lowest_unanswered): (Index, u64, u64),
    deadline: Instant,
) -> Result<bool, Refusal> {
    // Another task owns the session table, so send it a closure. The answer is `None` for an unknown session.
    let ask_table = async || {
        let (reply, answer) = oneshot::channel();
        let question = move |table: &SessionTable| {
            let _ = reply.send(table.has_room(session, sequence, lowest_unanswered));
        };
        let table_reads = shared.sessions.get().ok_or(Refusal::Overloaded)?;
        let asked = async {
            table_reads.send(Box::new(question)).await.ok()?;
            answer.await.ok()
        };
        let answered = timeout_at(deadline, asked).await;
        answered.ok().flatten().ok_or(Refusal::Overloaded)
    };
    // A yes stays true, even if the table lags behind the log.
    if ask_table().await? == Some(true) {
        return Ok(true);
    }
    // A no may come only from that lag. Get the commit index by a ReadIndex, wait until the table has reached it, and ask again.
    let commit_index = match shared.read_index(deadline).await {
        Some(Ok(commit_index)) => commit_index,
        Some(Err(not_leader @ Refusal::NotLeader { .. })) => return Err(not_leader),
        _ => return Err(Refusal::Overloaded),
    };
    let mut machine = shared.machine.subscribe();
    let applied = machine.wait_for(|machine| machine.recorded >= commit_index);
    if !matches!(timeout_at(deadline, applied).await, Ok(Ok(_))) {
        return Err(Refusal::Overloaded);
    }
    // An unknown session counts as yes: the entry is appended, and its result tells the client that the session has expired.
    Ok(ask_table().await? != Some(false))
}

/// Proposes one `ExpireSession` entry for each client session in `sessions`. Each item is the session's id and the log index of its
/// last activity. If the session was used after that index, the entry has no effect. The returned task ends when all proposals are
/// answered, or after the timeout `patience`.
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
            break; // The queue of the Raft core is full. The next search for idle sessions finds the rest again.
        }
        answers.push(answer);
    }
    // The answers are not needed. But a proposal is discarded if its receiver is dropped, so this task keeps the receivers alive.
    wire::task::spawn(async move {
        let answered = async {
            for answer in answers {
                let _ = answer.await;
            }
        };
        let _ = tokio::time::timeout(patience, answered).await;
    })
}
