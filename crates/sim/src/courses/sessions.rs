//! Requests of one session that arrive in the wrong order, more than once, or late, and more requests than a
//! session keeps outcomes for (rules: exactly once; idle sessions).

use raft_core::sessions::SESSION_WINDOW;
use raft_core::{Index, Payload};

use super::{ROUND_TIME, Run, in_session};
use crate::check::CheckResult;

/// Of 1,000 runs this many send more requests than the session keeps outcomes for.
const OVERFLOWS: u64 = 300;

/// How many entries one batch has: fewer than may wait to be committed.
const BATCH: u64 = 7;

impl Run<'_> {
    /// A scripted test of the simulator: opens a client session and proposes its requests out of order, more than
    /// once, and after the session has ended. This function checks nothing itself: at the end of the run the
    /// checkers compare which requests were run with a session table of their own (rule: exactly once).
    pub(super) fn try_sessions(&mut self) -> CheckResult {
        self.propose_and_wait(vec![Payload::RegisterSession])?;
        let registers = |payload: &Payload| matches!(payload, Payload::RegisterSession);
        let Some(session) = self.last_committed(registers) else {
            return Ok(());
        };
        self.coverage.event("session tried");
        // A request has a sequence number, and says that the client has the outcomes of all below `acked_below`.
        let request = |sequence: u64, acked_below: u64| {
            let command = format!("INCR course {sequence}");
            in_session(session, sequence, acked_below, command)
        };
        // Request 7 is committed before request 6, and both are repeated before they are answered.
        self.propose_and_wait([7, 6, 7, 6].map(|sequence| request(sequence, 1)).to_vec())?;
        self.propose_and_wait(vec![request(8, 8)])?;
        // The client has acknowledged the outcome of request 6, and repeats it all the same.
        self.propose_and_wait(vec![request(6, 1)])?;
        // An order to expire the session. It counts only if the session was not used after the index `seen_activity`.
        let expire = |seen_activity: Index| Payload::ExpireSession {
            session,
            seen_activity,
        };
        // The id of a session is the index of the entry that opened it. The session was used since, so this order must have no
        // effect, and request 9 must run.
        self.propose_and_wait(vec![expire(session), request(9, 8)])?;
        if self.rng.per_mille(OVERFLOWS) {
            // The session keeps only `SESSION_WINDOW` outcomes. Send more requests than that, from number 10 on, so that the
            // oldest outcomes are dropped. Then repeat the oldest requests: they must not run again.
            let last = 10 + SESSION_WINDOW as u64;
            for first in (10..=last).step_by(BATCH as usize) {
                let batch = first..(first + BATCH).min(last + 1);
                self.propose_and_wait(batch.map(|sequence| request(sequence, 8)).collect())?;
            }
            self.propose_and_wait(vec![request(9, 8), request(10, 8), request(11, 8)])?;
        }
        // With `Index::MAX` the order always counts. After it, neither a repeated request (9) nor a new one (1,000) may run.
        self.propose_and_wait(vec![expire(Index::MAX), request(9, 8), request(1_000, 8)])
    }

    fn propose_and_wait(&mut self, payloads: Vec<Payload>) -> CheckResult {
        if let Some(leader) = self.leader() {
            self.propose(leader, payloads);
        }
        self.run_for(ROUND_TIME)
    }
}
