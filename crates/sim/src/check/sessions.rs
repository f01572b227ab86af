//! Decides for each committed entry whether the state machine should have run it, with a session table that
//! is so simple that one can see that it is correct (rules: exactly once; idle sessions; skipped entry).

use std::collections::{BTreeMap, BTreeSet};

use raft_core::sessions::SESSION_WINDOW;
use raft_core::{Entry, Index, Payload};

use super::{CheckResult, Checker, fail};

#[derive(Default)]
struct Session {
    last_activity: Index,
    acked_below: u64,
    /// The sequence numbers whose outcomes are kept.
    kept: BTreeSet<u64>,
}

/// All sessions as they are after one entry.
#[derive(Default)]
struct Table {
    sessions: BTreeMap<Index, Session>,
}

impl Table {
    fn touch(&mut self, session: Index, acked_below: u64, at: Index) -> Option<&mut Session> {
        let session = self.sessions.get_mut(&session)?;
        session.last_activity = at;
        session.acked_below = session.acked_below.max(acked_below);
        let acked_below = session.acked_below;
        session.kept.retain(|sequence| *sequence >= acked_below);
        Some(session)
    }

    /// Updates this model of the session table with the next committed entry, and returns whether the state
    /// machine must run it: only a command that is new in its session, or that has no session (session 0). The id
    /// of a session is the index of the entry that opened it. With `acked_below` a client says that it has the
    /// outcomes of all lower sequence numbers.
    fn apply(&mut self, entry: &Entry) -> bool {
        match &entry.payload {
            Payload::Command(command) if command.session == 0 => true,
            Payload::Command(command) => {
                // `touch` marks the session as used at this index, and drops the outcomes below `acked_below`.
                let Some(session) = self.touch(command.session, command.acked_below, entry.index)
                else {
                    return false; // The session has expired.
                };
                if command.sequence < session.acked_below {
                    return false; // The client has acknowledged it already.
                }
                // `kept` has the sequence numbers that have run, and whose outcomes are kept for retries.
                let is_new = session.kept.insert(command.sequence);
                // A session keeps a limited number of outcomes. One that is pushed out counts as acknowledged.
                while session.kept.len() > SESSION_WINDOW {
                    if let Some(oldest) = session.kept.pop_first() {
                        session.acked_below = session.acked_below.max(oldest + 1);
                    }
                }
                is_new
            }
            Payload::RegisterSession => {
                let session = Session {
                    last_activity: entry.index,
                    ..Session::default()
                };
                self.sessions.insert(entry.index, session);
                false
            }
            Payload::KeepAlive {
                session,
                acked_below,
            } => {
                self.touch(*session, *acked_below, entry.index);
                false
            }
            Payload::ExpireSession {
                session,
                seen_activity,
            } => {
                // `seen_activity` is the last use of the session that the leader knew when it proposed the expiry. A later use
                // cancels it.
                let idle = self.sessions.get(session);
                if idle.is_some_and(|idle| idle.last_activity <= *seen_activity) {
                    self.sessions.remove(session);
                }
                false
            }
            _ => false,
        }
    }
}

/// Checks, at the end of a run, that the state machines ran exactly those committed entries that a simple model
/// of the session table would run: a command when it was new, and not when it was a retry, came after the end of
/// its session, or was named by an operator's Skip entry.
pub(super) fn check_what_ran(checker: &Checker) -> CheckResult {
    let entries = checker.ledger.committed_entries();
    // A Skip entry names an earlier entry that must not be run, so collect those first. `ledger` is the simulator's record of the
    // log.
    let skipped: BTreeSet<Index> = entries.filter_map(skipped_index).collect();
    let mut table = Table::default();
    let mut next_index = 1;
    for entry in checker.ledger.committed_entries() {
        if entry.index != next_index {
            table = Table::default(); // The indexes jump where a disaster recovery began a new cluster. All sessions end there.
        }
        next_index = entry.index + 1;
        let must_run = table.apply(entry) && !skipped.contains(&entry.index);
        let Some(applied) = checker.ledger.applied.get(&entry.index) else {
            continue; // No node has applied this entry yet.
        };
        // `command` is `None` if the entry was applied without being run.
        if applied.command.is_some() != must_run {
            let error = match must_run {
                true => format!("{entry:?} is new, and was not run"),
                false => format!("{entry:?} was run, and was not to be"),
            };
            return fail("sessions", error);
        }
    }
    Ok(())
}

/// The index of the entry that an operator's order tells all nodes to skip (rule: skipped entry).
fn skipped_index(entry: &Entry) -> Option<Index> {
    match entry.payload {
        Payload::Skip { index } => Some(index),
        _ => None,
    }
}
