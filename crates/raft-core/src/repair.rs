//! The repair of a log that is damaged in its middle, from what peers have (rule: damaged log).
//!
//! A node whose log lacks entries that it may have acknowledged must not lead, vote, acknowledge or apply. It
//! does none of this, because there is no [`Raft`] without a whole log: to the other nodes it looks like one
//! that has crashed, which is always safe. Its term and its vote are stored after the damage as well, and
//! after the repair it has its old log again. So it forgets no promise.
//!
//! **The same entries are put back.** The log knows the index and term of an entry at or after the damage, the
//! *anchor*. A peer whose log has an entry with this index and term has the same entries before it (Log
//! Matching, §5.3; figure 3). So the node takes them from that peer, whether it leads or not, and whether they
//! are committed or not.
//!
//! **Uncommitted entries may be dropped.** A peer may know a committed entry that cannot be in the damaged log:
//! the damaged log has another term at that index, or its anchor further on has a lower term (terms never fall
//! along a log). Then no entry of the damaged log from there on was committed (figure 3, State Machine Safety;
//! §5.4.3). The log is truncated there, and goes on with the peer's entries up to that committed one. It is not
//! enough to drop the lost entries: some of them may be committed, and the node could then vote for a candidate
//! that lacks them.
//!
//! **Otherwise the node waits.** As long as no peer can help in either way, the lost entries may exist nowhere
//! else. The node says so, and asks again. As soon as a leader of a higher term commits an entry, that leader
//! can help; a leader of the same term has the anchor itself.

use crate::entry::Entry;
use crate::ids::{Index, Position, Term};
use crate::raft::Raft;
use crate::terms::Terms;

/// Most bytes that are fetched for a repair. The damage is never longer than a segment, and the new entries
/// must fit into one batch.
pub const MAX_REPAIR_BYTES: usize = 512 << 20;

/// What a damaged log lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The part before the damage. Its last entries may be out of date, if a truncation was lost.
    pub known: Terms,
    /// The last entry that is missing.
    pub last: Index,
    /// An entry of this log whose index and term are known: the last missing one, or one after it.
    pub anchor: Position,
}

/// What a peer is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    /// Send the entries after this one, if you have it.
    pub previous: Position,
    /// Send none beyond this index, and say whether you have this entry.
    pub anchor: Position,
}

/// The peer's answer, all of it as of one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// Its log has the anchor.
    pub holds_anchor: bool,
    /// Its log has the entry `previous`.
    pub holds_previous: bool,
    /// If it has not: no later entry of its log can agree with a log that has `previous` (§5.3).
    pub hint: Position,
    /// Its entries after `previous`, as many as it sends at once.
    pub entries: Vec<Entry>,
    /// What it knows to be committed.
    pub commit_index: Index,
    /// Where its log begins. It has earlier entries only in a snapshot.
    pub base: Position,
}

impl Raft {
    /// Answers a peer that repairs a damaged section of its log, and asks for the entries after `question.previous` (rule:
    /// damaged log). `entries` were read from this node's disk for the answer.
    ///
    /// The *anchor* is an entry at or after the end of the damage whose index and term the peer knows. If this log has the
    /// anchor too, the entries before it are the same in both logs (Log Matching, §5.3).
    pub fn answer(&self, question: &Question, entries: Vec<Entry>) -> Answer {
        let Question { previous, anchor } = *question;
        let holds_previous = self.log.matches(previous);
        // The log may have changed since the entries were read.
        let still_in_log = (previous.index.saturating_add(1)..=anchor.index)
            .zip(entries)
            .take_while(|(index, entry)| {
                entry.index == *index && self.log.matches(entry.position())
            });
        Answer {
            holds_anchor: self.log.matches(anchor),
            holds_previous,
            // If this log lacks `previous`: the last entry at which the two logs may match.
            hint: self.log.last_possible_match(previous),
            entries: match holds_previous {
                true => still_in_log.map(|(_, entry)| entry).collect(),
                false => Vec::new(),
            },
            // Without the anchor, the peer can use only committed entries. Entries up to `base` are compacted here.
            commit_index: self.commit_index(),
            base: self.log.base(),
        }
    }
}

/// What to do after an answer. `intact` is the last intact entry of this log that stays: those of the peer follow it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The same peer is to be asked the next question.
    Ask,
    /// Put these missing entries back, after the intact entry `intact`.
    Mend {
        /// The entry just before them.
        intact: Position,
        /// Up to the last missing one.
        entries: Vec<Entry>,
    },
    /// Truncate the log after `intact`, and go on with these entries. They are committed, and none of those
    /// that they replace are.
    Truncate {
        /// The entry just before them.
        intact: Position,
        /// Committed, and at least one.
        entries: Vec<Entry>,
    },
    /// This peer cannot help now. For people.
    Useless(&'static str),
}

/// Asks one peer until it has sent all that is needed, or cannot help.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    lost: Lost,
    intact: Position,
    entries: Vec<Entry>,
    bytes: usize,
}

impl Repair {
    /// Begins to ask a peer.
    pub fn new(lost: Lost) -> Repair {
        // If a truncation was lost, the intact part may be longer than the real log. Its last entry may be of any term.
        let known = &lost.known;
        let limit = Position {
            index: known.last.min(lost.last),
            term: Term::MAX,
        };
        let intact = known.last_possible_match(limit).unwrap_or(known.base);
        Repair {
            lost,
            intact,
            entries: Vec::new(),
            bytes: 0,
        }
    }

    /// What to ask next.
    pub fn question(&self) -> Question {
        Question {
            previous: self.entries.last().map_or(self.intact, Entry::position),
            anchor: self.lost.anchor,
        }
    }

    /// Repair of a damaged section of this node's log: takes a peer's answer to [`Repair::question`], which asked for the
    /// entries after `previous`, and returns the next step. `previous` is a cursor: it begins before the damage, and advances
    /// with the entries that each answer brings.
    ///
    /// The *anchor* is a known entry of this log at or after the end of the damage. If the peer has it, the peer's entries are
    /// exactly the missing ones (Log Matching, §5.3). If not, `collect_entries` takes only committed entries.
    pub fn take(&mut self, answer: Answer) -> Step {
        let previous = self.question().previous;
        // The peer has compacted those entries. Try to continue from the start of its log.
        if previous.index < answer.base.index {
            return self.join_at_base(answer.base);
        }
        // The logs differ at `previous`, so ask again from an earlier entry.
        if !answer.holds_previous {
            return self.look_further_back(previous, answer.hint);
        }
        // In tests, an injected bug trusts a peer that lacks the anchor.
        let holds_anchor = answer.holds_anchor || test_injects_bug!(UnverifiedEntries);
        // The cursor has reached the last missing entry, so nothing more is needed: `mend` fills the gap with what was collected.
        if holds_anchor && previous.index == self.lost.last {
            return self.mend();
        }
        self.collect_entries(answer, previous, holds_anchor)
    }

    /// Repair of a damaged log: collects the entries of a peer's answer, which follow `previous`, and returns the next step.
    /// `Useless` means that this peer cannot help.
    ///
    /// The *anchor* is a known entry of this log at or after the end of the damage. If the peer has it, the peer's entries are
    /// exactly the missing ones (Log Matching, §5.3), and `mend` fills the gap with them. Otherwise only committed entries are
    /// trusted. If one of them conflicts with the anchor, this log's tail was never committed, and is replaced.
    fn collect_entries(&mut self, answer: Answer, previous: Position, holds_anchor: bool) -> Step {
        let last_missing_index = self.lost.last;
        let collected_before = self.entries.len();
        let mut received = previous;
        for entry in answer.entries {
            // The entries must be consecutive, and their terms must not fall.
            if entry.index != received.index + 1 || entry.term < received.term {
                return Step::Useless("its entries are no row");
            }
            received = entry.position();
            let committed =
                received.index <= answer.commit_index || test_injects_bug!(UncommittedBelieved);
            // Entries after the anchor are not needed, and the others only if they can be trusted.
            if received.index > self.lost.anchor.index || !(holds_anchor || committed) {
                break;
            }
            self.bytes += entry.cost_bytes();
            if self.bytes > MAX_REPAIR_BYTES {
                return Step::Useless(
                    "it has more in the place of what is missing than can be stored",
                );
            }
            self.entries.push(entry);
            if holds_anchor && received.index == last_missing_index {
                return self.mend(); // That was the last missing entry.
            }
            if !holds_anchor && self.contradicts(received) {
                // `intact` is the last entry of this log that stays.
                let (intact, entries) = (self.intact, std::mem::take(&mut self.entries));
                return Step::Truncate { intact, entries };
            }
        }
        // Ask for more only if this answer has brought progress.
        match self.entries.len() > collected_before {
            true => Step::Ask,
            false if holds_anchor => Step::Useless("it cannot read what is missing"),
            false => Step::Useless(
                "it has other entries in the place of what is missing, or none, and knows none of \
                 them as committed",
            ),
        }
    }

    fn mend(&mut self) -> Step {
        let (last, anchor) = (self.question().previous, self.lost.anchor);
        // A peer with the anchor has entries that lead to it. If these do not, the peer is broken.
        let leads_there = last.term <= anchor.term && (last.index < anchor.index || last == anchor);
        if !leads_there && !test_injects_bug!(UnverifiedEntries) {
            return Step::Useless("its entries do not lead to those that are intact here");
        }
        let (intact, entries) = (self.intact, std::mem::take(&mut self.entries));
        Step::Mend { intact, entries }
    }

    /// Whether an entry that is committed cannot be in the damaged log.
    fn contradicts(&self, committed: Position) -> bool {
        let anchor = self.lost.anchor;
        committed.term > anchor.term
            || (committed.index == anchor.index && committed.term != anchor.term)
    }

    /// The peer's log begins after the entries that it was asked for.
    fn join_at_base(&mut self, base: Position) -> Step {
        let known = &self.lost.known;
        if self.entries.is_empty() && known.holds(base) && base.index <= self.lost.last {
            self.intact = base;
            return Step::Ask;
        }
        Step::Useless("it has what is missing in a snapshot only")
    }

    /// Repair of a damaged log: a peer was asked for the entries after `previous`, but does not have `previous`. As in §5.3,
    /// the next request begins further back, at the last undamaged entry of this log that the peer may have too. `hint` is the
    /// last entry of the peer's log that can match. `Useless` means that this peer cannot help.
    fn look_further_back(&mut self, previous: Position, hint: Position) -> Step {
        // In this case `previous` is an entry that the peer itself has sent, and it no longer has it.
        if !self.entries.is_empty() {
            return Step::Useless("its log has changed meanwhile");
        }
        // Go back by at least one entry, so that the search ends.
        let limit = Position {
            index: hint.index.min(previous.index.saturating_sub(1)),
            term: hint.term,
        };
        // `lost.known` has the terms of the undamaged part of this log.
        match self.lost.known.last_possible_match(limit) {
            Some(intact) if intact.index < previous.index => {
                self.intact = intact;
                Step::Ask
            }
            _ => Step::Useless("its log and this one have nothing in common"),
        }
    }
}
