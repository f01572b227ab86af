//! Leadership transfer (§3.10 of the dissertation).

use crate::ids::{NodeId, Time};
use crate::io::Event;
use crate::message::{Message, Trouble};
use crate::raft::Raft;

/// A hand-over that is under way. Until it ends the leader takes no new entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    /// The successor.
    pub(crate) to: NodeId,
    /// A person or program has named this successor, so no other node may take its place.
    named: bool,
    /// Why the leader hands over without an order (rule: fit successor). None if it was ordered to.
    trouble: Option<Trouble>,
    /// Voters grant their votes to a candidate with this token, although they hear a leader.
    token: u64,
    /// The successor was told to take over.
    sent: bool,
    /// If the successor has not taken over by then, the hand-over is given up.
    pub(crate) deadline: Time,
}

impl Transfer {
    /// The token that the successor shows to voters. None before the successor was told.
    pub(crate) fn token(&self) -> Option<u64> {
        self.sent.then_some(self.token)
    }
}

impl Raft {
    /// Begins to hand over to `to`, or to the first node in the order of succession. `trouble` is the reason if
    /// nobody ordered it. If a hand-over to the same node is under way, it goes on. If one to another node is
    /// under way, the new one replaces it and keeps its deadline. So entries never wait longer than
    /// `elect_timeout_max`, and a leader with a sick disk steps down in time (rule: sick disk).
    pub(crate) fn transfer(&mut self, to: Option<NodeId>, trouble: Option<Trouble>) {
        if !self.is_leader() {
            return;
        }
        let Some(successor) = self.successor(to) else {
            return self.tell_transfer(to.unwrap_or(self.id), "no such voter");
        };
        let deadline = match self.transfer_under_way() {
            // To begin anew would make the successor's token invalid.
            Some(begun) if begun.to == successor => {
                let named = begun.named && to.is_some();
                return self.set_transfer(Some(Transfer { named, ..begun }));
            }
            Some(begun) => begun.deadline,
            None => self.now + self.options.elect_timeout_max,
        };
        self.begin_transfer(successor, to.is_some(), trouble, deadline);
        self.run_transfer();
    }

    /// The named voter, or the first node in the order of succession.
    fn successor(&self, named: Option<NodeId>) -> Option<NodeId> {
        let mut successors = self.order_of_succession().into_iter();
        successors.find(|successor| named.is_none_or(|named| named == *successor))
    }

    /// Begins to hand over to this node: draws the token that it will show to voters, and sends it the
    /// entries that it lacks.
    fn begin_transfer(
        &mut self,
        to: NodeId,
        named: bool,
        trouble: Option<Trouble>,
        deadline: Time,
    ) {
        // 0 would mean "no token".
        let token = self.dice.roll() | 1;
        self.set_transfer(Some(Transfer {
            to,
            named,
            trouble,
            token,
            sent: false,
            deadline,
        }));
        self.tell_transfer(to, "begun");
        self.append_entries_until_caught_up(to);
    }

    /// Tells the successor (the node that shall lead next) to take over when it has all entries, and gives up at
    /// the deadline. If the successor is leaving or stopping, the next node takes its place (rule: graceful
    /// leave).
    pub(crate) fn run_transfer(&mut self) {
        let Some(transfer) = self.transfer_under_way() else {
            return;
        };
        let Transfer {
            to,
            trouble,
            token,
            sent,
            deadline,
            ..
        } = transfer;
        let is_over = self.now >= deadline;
        let goes = !sent && self.is_leaving_or_stopping(to);
        if goes
            && !is_over
            && (!transfer.named || self.disk.sick)
            && let Some(next) = self.successor(None)
        {
            self.tell_transfer(to, "the heir is about to go: the next one is tried");
            self.begin_transfer(next, false, trouble, deadline);
            return self.run_transfer();
        }
        if is_over || goes {
            self.set_transfer(None);
            let outcome = match goes {
                true => "given up: the heir is about to go",
                false => "given up: the heir did not take over",
            };
            self.tell_transfer(to, outcome);
            // Clients have waited as long as for a hand-over, so the same pause follows (rule: pause between
            // hand-overs).
            if let Some(trouble) = trouble.filter(|_| !sent && !goes) {
                self.note_hand_over(trouble);
            }
            if self.disk.sick {
                self.step_down("its disk is sick, and nobody took over");
            }
            return;
        }
        let last = self.log.last().index;
        let has_all = self
            .progress_of(to)
            .is_some_and(|it| it.match_index == last);
        if sent || self.is_suspect(to) || !(has_all || mutant!(TransferBeforeCaughtUp)) {
            return;
        }
        let sent = true;
        self.set_transfer(Some(Transfer { sent, ..transfer }));
        self.tell_transfer(to, "the heir was told");
        if let Some(trouble) = trouble {
            self.note_hand_over(trouble);
        }
        let word = Message::TimeoutNow {
            term: self.term(),
            token,
            hand_overs: self.recent_hand_overs(),
        };
        self.send(to, word);
    }

    fn transfer_under_way(&self) -> Option<Transfer> {
        self.leading()?.transfer
    }

    fn set_transfer(&mut self, transfer: Option<Transfer>) {
        if let Some(leading) = self.leading_mut() {
            leading.transfer = transfer;
        }
    }

    pub(crate) fn tell_transfer(&mut self, to: NodeId, outcome: &'static str) {
        self.event(Event::Transfer { to, outcome });
    }

    /// Gives up leadership because of the disk: hands over if another node can lead, and steps down at once if
    /// not.
    pub(crate) fn yield_leadership(&mut self, reason: &'static str) {
        self.transfer(None, Some(Trouble::Disk));
        if self.is_leader() && self.transfer_under_way().is_none() {
            self.step_down(reason);
        }
    }
}
