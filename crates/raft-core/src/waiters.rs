//! Requests that wait for their entry to be applied.
//!
//! A request is answered by the index *and the term* of its entry (rule: answered by position). If an entry of
//! another term is applied at that index, the awaited entry will never be committed.

use std::collections::BTreeMap;

use crate::ids::{Index, Position, Term};
use crate::io::Refusal;
use crate::sessions::Outcome;

/// What became of a client's entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The outcome, from now or from when the entry was first applied.
    Outcome(Position, Outcome),
    /// The session is open; its id is the index.
    Registered(Position),
    /// The session is in use.
    KeptAlive(Position),
    /// The session is unknown, or has expired: nothing was applied.
    SessionExpired,
    /// The client has acknowledged this sequence before: nothing was applied now.
    Stale,
    /// The entry was not appended, or it is in the log and is not run ([`Refusal::NumberTaken`]).
    Refused(Refusal),
    /// The log may not grow, and the entry was not appended.
    LogFull(String),
    /// Another entry is committed at its index, so it will never be applied.
    Replaced,
    /// It was appended, and may or may not be committed.
    Unknown,
}

/// The requests that wait, each with a way to answer it: a channel in the daemon, a name in the simulator.
#[derive(Clone, Debug)]
pub struct Waiters<Reply> {
    /// The last number of the key distinguishes requests that wait for the same entry: a repeated one, and its
    /// first attempt.
    by_position: BTreeMap<(Index, Term, u32), Waiter<Reply>>,
}

#[derive(Clone, Debug)]
struct Waiter<Reply> {
    /// The client may repeat the request without harm, so an early "unknown" helps it.
    in_session: bool,
    reply: Reply,
}

impl<Reply> Default for Waiters<Reply> {
    fn default() -> Waiters<Reply> {
        Waiters {
            by_position: BTreeMap::new(),
        }
    }
}

impl<Reply> Waiters<Reply> {
    /// `reply` waits until the entry at `position` is applied.
    pub fn wait(&mut self, position: Position, in_session: bool, reply: Reply) {
        let waiter = Waiter { in_session, reply };
        let mut key = (position.index, position.term, 0);
        while self.by_position.contains_key(&key) {
            key.2 += 1;
        }
        self.by_position.insert(key, waiter);
    }

    /// Called when the entry at `position` has been applied. Answers, through `tell`, all client requests that wait for an
    /// entry up to that index. Requests for exactly this index and term get the result of `answer`. Any other request gets
    /// `Replaced`: another leader's entry was committed in place of its own.
    pub fn wake(
        &mut self,
        position: Position,
        answer: impl FnOnce() -> Answer,
        mut tell: impl FnMut(Reply, Answer),
    ) {
        // The answer is made only if somebody waits for it, and copied only if several do: a request and its retries.
        let mut make_answer = Some(answer);
        let mut copy_for_next = None;
        while let Some(first) = self.by_position.first_entry()
            && first.key().0 <= position.index
        {
            // The third part of the key only separates requests that wait for the same entry.
            let ((index, term, _), waiter) = first.remove_entry();
            let same_term = term == position.term || test_injects_bug!(WokenByIndex);
            if index != position.index || !same_term {
                tell(waiter.reply, Answer::Replaced);
                continue;
            }
            // The first request makes the answer, and each later one takes the copy that was left for it. So the fallback is
            // not reached.
            let fresh = make_answer.take().map(|make| make());
            let answer = fresh.or(copy_for_next.take()).unwrap_or(Answer::Replaced);
            let next = self.by_position.first_key_value();
            if next.is_some_and(|(key, _)| (key.0, key.1) == (index, term)) {
                copy_for_next = Some(answer.clone());
            }
            tell(waiter.reply, answer);
        }
    }

    /// A snapshot replaced the entries up to `index`, and nobody knows whether the awaited ones were among
    /// them. Returns the requests to be told so.
    pub fn passed(&mut self, index: Index) -> Vec<Reply> {
        self.by_position
            .extract_if(..(index + 1, 0, 0), |_, _| true)
            .map(|(_, waiter)| waiter.reply)
            .collect()
    }

    /// This node no longer leads. Returns the requests with a session that wait for an entry beyond
    /// `committed`: they are to be told that the outcome is unknown, and may be repeated with the same
    /// sequence. Requests without a session must not be repeated, so they go on waiting: their entry may still
    /// be committed.
    pub fn stepped_down(&mut self, committed: Index) -> Vec<Reply> {
        self.by_position
            .extract_if((committed + 1, 0, 0).., |_, waiter| waiter.in_session)
            .map(|(_, waiter)| waiter.reply)
            .collect()
    }

    /// Forgets requests for which `waits` is false.
    pub fn retain(&mut self, mut waits: impl FnMut(&Reply) -> bool) {
        self.by_position.retain(|_, waiter| waits(&waiter.reply));
    }

    /// How many requests wait.
    pub fn len(&self) -> usize {
        self.by_position.len()
    }

    /// Whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(index: Index, term: Term) -> Position {
        Position { index, term }
    }

    #[test]
    fn an_entry_of_another_term_at_the_index_never_wakes_with_its_result() {
        let mut waiters = Waiters::default();
        waiters.wait(at(5, 1), true, "old");
        waiters.wait(at(5, 3), true, "new");
        waiters.wait(at(6, 3), true, "later");
        let mut told = Vec::new();
        waiters.wake(
            at(5, 3),
            || Answer::Registered(at(5, 3)),
            |who, answer| told.push((who, answer)),
        );
        let expected = [
            ("old", Answer::Replaced),
            ("new", Answer::Registered(at(5, 3))),
        ];
        assert_eq!(told, expected);
        assert_eq!(waiters.len(), 1);
    }

    #[test]
    fn all_who_wait_for_one_entry_are_told() {
        let mut waiters = Waiters::default();
        for who in ["first attempt", "second", "third"] {
            waiters.wait(at(5, 1), true, who);
        }
        waiters.wait(at(6, 1), true, "somebody else");
        let mut told = Vec::new();
        let answer = Answer::Registered(at(5, 1));
        waiters.wake(
            at(5, 1),
            || answer.clone(),
            |who, word| told.push((who, word)),
        );
        let expected = ["first attempt", "second", "third"].map(|who| (who, answer.clone()));
        assert_eq!(told, expected);
        assert_eq!(waiters.len(), 1);
    }

    #[test]
    fn at_step_down_only_what_is_uncommitted_and_repeatable_is_unknown() {
        let mut waiters = Waiters::default();
        waiters.wait(at(5, 1), true, "committed");
        waiters.wait(at(6, 1), true, "uncommitted");
        waiters.wait(at(7, 1), false, "alone");
        assert_eq!(waiters.stepped_down(5), ["uncommitted"]);
        assert_eq!(waiters.passed(6), ["committed"]);
        let mut told = Vec::new();
        waiters.wake(at(7, 1), || Answer::Stale, |who, _| told.push(who));
        assert_eq!(told, ["alone"]);
        assert!(waiters.is_empty());
    }
}
