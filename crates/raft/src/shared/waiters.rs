//! Requests that wait until their entry is applied: [`raft_core::waiters`] with channels, and a limit for their number.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use raft_core::waiters::Answer;
use raft_core::{Index, Position, waiters};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::limits::ANSWERED_AT_ONCE;
use crate::locked;

/// A shorter list of waiting requests is not searched for those whose clients have gone.
const CLEANED_FROM: usize = 1024;

/// What became of an entry, and since when its request could know it.
pub type TimedAnswer = (Answer, Instant);

/// Every request that waits here has a place in [`Waiting`], which limits their number.
#[derive(Default)]
pub struct Waiters {
    waiting: Mutex<waiters::Waiters<oneshot::Sender<TimedAnswer>>>,
    /// The number of requests since `wait` has last cleaned the list.
    new: AtomicUsize,
}

impl Waiters {
    /// `reply` is answered when the entry at `position` is applied.
    pub fn wait(&self, position: Position, in_session: bool, reply: oneshot::Sender<TimedAnswer>) {
        let mut waiting = locked(&self.waiting);
        // While nothing is applied, requests stay here after their clients have gone. Removing them whenever half of the list is new
        // costs little, and keeps its length in proportion to those that still wait.
        let new = self.new.fetch_add(1, Ordering::Relaxed);
        if (CLEANED_FROM..=new.saturating_mul(2)).contains(&waiting.len()) {
            waiting.retain(|reply| !reply.is_closed());
            self.new.store(0, Ordering::Relaxed);
        }
        waiting.wait(position, in_session, reply);
    }

    /// The entry at `position` was applied, and came to `answer`. Adds what its requests are to be told to `answers`.
    pub fn wake(&self, position: Position, answer: impl FnOnce() -> Answer, answers: &mut Answers) {
        let waiting = &mut locked(&self.waiting);
        waiting.wake(position, answer, |reply, answer| {
            answers.0.push((reply, answer))
        });
    }

    /// Entries up to `index` came with a snapshot. It is not known whether the entries that clients wait for are among
    /// them.
    pub fn passed(&self, index: Index) {
        unknown(locked(&self.waiting).passed(index));
    }

    /// This node no longer leads: see [`waiters::Waiters::stepped_down`].
    pub fn stepped_down(&self, committed: Index) {
        unknown(locked(&self.waiting).stepped_down(committed));
    }
}

/// What the requests for the entries of a batch are to be told.
#[derive(Default)]
pub struct Answers(Vec<(oneshot::Sender<TimedAnswer>, Answer)>);

impl Answers {
    /// After a batch of entries was applied, sends each waiting client request its answer. `since` is when the batch was applied, and
    /// goes along for the latency metrics.
    ///
    /// The answers are sent in groups of [`ANSWERED_AT_ONCE`], with a yield in between. So the first clients get their replies, and
    /// prepare new requests, while this node still answers the others. That gives a higher throughput than answering all at once.
    pub fn tell(self, since: Instant) {
        let mut answers = self.0.into_iter();
        // Sends the next few answers, and returns whether more are left.
        let mut send_some = move || {
            for (reply, answer) in answers.by_ref().take(ANSWERED_AT_ONCE) {
                // A client that gave up is not told.
                let _ = reply.send((answer, since));
            }
            !answers.as_slice().is_empty()
        };
        // The first group is sent at once. A task sends the rest, so that the caller does not wait.
        if send_some() {
            wire::task::spawn(async move {
                tokio::task::yield_now().await;
                while send_some() {
                    tokio::task::yield_now().await;
                }
            });
        }
    }
}

fn unknown(replies: Vec<oneshot::Sender<TimedAnswer>>) {
    let now = Instant::now();
    for reply in replies {
        let _ = reply.send((Answer::Unknown, now));
    }
}

/// Places for clients' entries: at most `MaxWaitingEntries`, with at most `MaxWaitingBytes` together.
pub struct Waiting {
    entries_max: usize,
    bytes_max: usize,
    entries: AtomicUsize,
    bytes: AtomicUsize,
}

/// A place, which is free again when this is dropped.
pub struct Slot<'a> {
    waiting: &'a Waiting,
    bytes: usize,
}

impl Waiting {
    pub fn new(entries_max: usize, bytes_max: usize) -> Waiting {
        Waiting {
            entries_max,
            bytes_max,
            entries: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
        }
    }

    /// Takes a place for an entry of so many bytes. None: too much waits already.
    pub fn take(&self, bytes: usize) -> Option<Slot<'_>> {
        let slot = Slot {
            waiting: self,
            bytes,
        };
        let entries = self.entries.fetch_add(1, Ordering::Relaxed);
        let total = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        // A single entry always fits: with its header, the largest one may have more than `bytes_max`.
        let has_room = total == 0 || total.saturating_add(bytes) <= self.bytes_max;
        let fits = entries < self.entries_max && has_room;
        // If this is dropped, the counts go back.
        fits.then_some(slot)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.waiting.entries.fetch_sub(1, Ordering::Relaxed);
        self.waiting.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn requests_of_clients_that_have_hung_up_do_not_pile_up() {
        let (waiters, (reply, mut answer)) = (Waiters::default(), oneshot::channel());
        let at = |index| Position { index, term: 1 };
        waiters.wait(at(1), true, reply);
        for index in 2..10_000 {
            waiters.wait(at(index), true, oneshot::channel().0);
        }
        assert!(locked(&waiters.waiting).len() <= CLEANED_FROM);
        waiters.passed(1);
        assert_eq!(answer.try_recv().unwrap().0, Answer::Unknown);
    }

    #[test]
    fn places_are_limited_by_number_and_bytes_and_are_given_back() {
        let waiting = Waiting::new(2, 100);
        let first = waiting.take(60).unwrap();
        assert!(waiting.take(41).is_none(), "too many bytes");
        let second = waiting.take(40).unwrap();
        assert!(waiting.take(0).is_none(), "too many entries");
        drop((first, second));
        assert!(waiting.take(125).is_some(), "a single entry always fits");
    }
}
