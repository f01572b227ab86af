//! The sessions that all clones of a client share.
//!
//! Every entry has a number in a session, and keeps it when it is sent again. A session remembers the results of
//! [`SESSION_WINDOW`] numbers. So no number is given out that is further above the lowest open one (rule: window of a
//! session); if there are more callers, they get another session. A number is open until its result is known (rule:
//! numbers that are still open).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use raft_core::sessions::SESSION_WINDOW;

use crate::basics::locked;

/// A session that was idle for so long is not used again: half the default of `SessionTimeout`. After a long pause, both the session and
/// the connection may have ended. The first attempt would then get no answer, and the cluster could not say whether it was applied.
const IDLE_MAX: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// By the id that the cluster gave them.
    open: Mutex<BTreeMap<u64, Session>>,
    /// Held while a session is being opened, so that the other callers wait for it.
    pub(crate) opening: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Session {
    next: u64,
    open: BTreeSet<u64>,
    /// The lowest number that stays open for good, because nobody will learn what became of its entry.
    unknown: Option<u64>,
    /// [`IDLE_MAX`] after its last use. Unlike an `Instant`, this clock goes on while the machine is suspended.
    usable_until: SystemTime,
}

/// The number of one entry. If this is dropped before [`Number::settle`], nobody knows what became of the entry, and
/// the number stays open. The session then gives further numbers until its window ends, and is forgotten.
#[derive(Debug)]
pub(crate) struct Number {
    sessions: Arc<Sessions>,
    pub(crate) session: u64,
    pub(crate) sequence: u64,
    /// The lowest open number of the session.
    pub(crate) acked_below: u64,
    is_known: bool,
}

impl Sessions {
    /// The next number of the first session that has a free one. `None`: another session must be opened.
    ///
    /// Sessions that can never give a number again, or were idle for too long, are forgotten on the way.
    pub(crate) fn take_number(self: &Arc<Self>) -> Option<Number> {
        let mut sessions = locked(&self.open);
        let now = SystemTime::now();
        sessions.retain(|_, session| !session.is_used_up() && now < session.usable_until);
        let (id, session) = sessions.iter_mut().find(|(_, it)| it.has_free_number())?;
        let sequence = session.next;
        session.next += 1;
        session.usable_until = now + IDLE_MAX;
        session.open.insert(sequence);
        Some(Number {
            sessions: self.clone(),
            session: *id,
            sequence,
            acked_below: session.lowest_open(),
            is_known: false,
        })
    }

    /// The cluster has opened a session.
    pub(crate) fn opened(&self, id: u64) {
        let session = Session {
            next: 1,
            open: BTreeSet::new(),
            unknown: None,
            usable_until: SystemTime::now() + IDLE_MAX,
        };
        locked(&self.open).insert(id, session);
    }
}

impl Session {
    /// Whether it can never give a number again.
    fn is_used_up(&self) -> bool {
        self.unknown
            .is_some_and(|unknown| self.next - unknown >= SESSION_WINDOW as u64)
    }

    /// The lowest number whose result is not known; the next number if all results are known.
    fn lowest_open(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.next)
    }

    /// Whether the next number is within the window of the lowest open one.
    fn has_free_number(&self) -> bool {
        self.next - self.lowest_open() < SESSION_WINDOW as u64
    }
}

impl Number {
    /// It is known what became of the entry.
    pub(crate) fn settle(mut self) {
        self.is_known = true;
    }

    /// The cluster no longer has the session, so it gives no further number.
    pub(crate) fn expire(self) {
        locked(&self.sessions.open).remove(&self.session);
    }
}

impl Drop for Number {
    fn drop(&mut self) {
        let mut open = locked(&self.sessions.open);
        let Some(session) = open.get_mut(&self.session) else {
            return;
        };
        if self.is_known {
            session.open.remove(&self.sequence);
        } else {
            let lowest = session.unknown.unwrap_or(self.sequence);
            session.unknown = Some(lowest.min(self.sequence));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn numbers(sessions: &Arc<Sessions>, count: usize) -> Vec<Number> {
        Vec::from_iter((0..count).map(|_| sessions.take_number().unwrap()))
    }

    #[test]
    fn no_number_is_further_above_an_open_one_than_a_session_remembers() {
        let sessions = Arc::new(Sessions::default());
        assert!(sessions.take_number().is_none());
        sessions.opened(7);
        let mut open = numbers(&sessions, SESSION_WINDOW);
        let last = open.last().unwrap();
        assert_eq!((last.session, last.sequence, last.acked_below), (7, 256, 1));
        assert!(sessions.take_number().is_none());
        // Others are answered, and the first one is not.
        open.drain(1..).for_each(Number::settle);
        assert!(sessions.take_number().is_none());
        sessions.opened(9);
        assert_eq!(sessions.take_number().map(Number::settle), Some(()));
        open.pop().unwrap().settle();
        let next = sessions.take_number().unwrap();
        assert_eq!(
            (next.session, next.sequence, next.acked_below),
            (7, 257, 257)
        );
    }

    #[test]
    fn a_session_with_an_unknown_result_is_used_until_its_window_ends() {
        let sessions = Arc::new(Sessions::default());
        sessions.opened(7);
        let mut open = numbers(&sessions, 3);
        drop(open.remove(1));
        open.drain(..).for_each(Number::settle);
        for sequence in 4..SESSION_WINDOW as u64 + 2 {
            let next = sessions.take_number().unwrap();
            assert_eq!((next.sequence, next.acked_below), (sequence, 2));
            next.settle();
        }
        assert!(sessions.take_number().is_none());
        assert!(locked(&sessions.open).is_empty(), "it is forgotten");
    }

    #[test]
    fn a_session_that_the_cluster_has_ended_gives_no_further_number() {
        let sessions = Arc::new(Sessions::default());
        sessions.opened(7);
        let mut open = numbers(&sessions, 2);
        open.remove(0).expire();
        assert!(sessions.take_number().is_none());
    }

    #[test]
    fn a_session_is_not_used_after_a_long_pause() {
        let sessions = Arc::new(Sessions::default());
        sessions.opened(7);
        let is_used_after = |pause| {
            locked(&sessions.open).get_mut(&7).unwrap().usable_until -= pause;
            sessions.take_number().is_some()
        };
        assert!((0..3).all(|_| is_used_after(IDLE_MAX / 2)));
        assert!(!is_used_after(IDLE_MAX * 2));
    }
}
