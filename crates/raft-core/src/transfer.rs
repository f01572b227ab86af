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
    timeout_now_sent: bool,
    /// If the successor has not taken over by then, the hand-over is given up.
    pub(crate) deadline: Time,
}

impl Transfer {
    /// The token that the successor shows to voters. None before the successor was told.
    pub(crate) fn token(&self) -> Option<u64> {
        self.timeout_now_sent.then_some(self.token)
    }
}

impl Raft {
    /// Begins a leadership transfer (§3.10) to `to`, or to the best-ranked voter if `to` is `None`. `trouble` is the leader's
    /// health problem, if that is the cause of the transfer.
    pub(crate) fn transfer(&mut self, to: Option<NodeId>, trouble: Option<Trouble>) {
        if !self.is_leader() {
            return;
        }
        let Some(successor) = self.successor(to) else {
            return self.report_transfer(to.unwrap_or(self.id), "no such voter");
        };
        let deadline = match self.transfer_under_way() {
            // A transfer to the same node is running. Keep it, because a new one would invalidate the token that the successor
            // shows to voters. `named` forbids falling back to another node, and stays set only if both requests named this
            // one.
            Some(begun) if begun.to == successor => {
                let named = begun.named && to.is_some();
                return self.set_transfer(Some(Transfer { named, ..begun }));
            }
            // A transfer to another node is replaced. Its deadline stays, because client writes are refused during a transfer.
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

    /// Begins a leadership transfer to the node `to` (§3.10), and sends it the entries that it lacks. The transfer is given up
    /// at the `deadline`. `named`: this node was requested explicitly, so the leader should not fall back to another one.
    /// `trouble`: the leader's health problem, if that is the cause of the transfer.
    fn begin_transfer(
        &mut self,
        to: NodeId,
        named: bool,
        trouble: Option<Trouble>,
        deadline: Time,
    ) {
        // The successor shows this random token to voters, so that they vote although they have a leader. `| 1` avoids 0, which
        // means "no token".
        let token = self.dice.roll() | 1;
        self.set_transfer(Some(Transfer {
            to,
            named,
            trouble,
            token,
            // TimeoutNow is sent later, when the successor has caught up.
            timeout_now_sent: false,
            deadline,
        }));
        self.report_transfer(to, "begun");
        self.append_entries_until_caught_up(to);
    }

    /// Takes the next step of a leadership transfer, if one is running (§3.10). When the successor has all entries, it gets a
    /// TimeoutNow. If it is about to leave or shut down before that, the leader tries the next best voter or gives
    /// up (rule: graceful leave). The leader also gives up at the deadline.
    pub(crate) fn run_transfer(&mut self) {
        let Some(transfer) = self.transfer_under_way() else {
            return;
        };
        let to = transfer.to;
        let timed_out = self.now >= transfer.deadline;
        let successor_departs = !transfer.timeout_now_sent && self.is_leaving_or_stopping(to);
        // A successor that was requested explicitly (`named`) is replaced only if the leader's own disk has stalled (`sick`).
        let may_replace = !timed_out && (!transfer.named || self.disk.sick);
        if successor_departs
            && may_replace
            && let Some(next) = self.successor(None)
        {
            self.report_transfer(to, "the heir is about to go: the next one is tried");
            // `false`: the new successor was not requested explicitly.
            self.begin_transfer(next, false, transfer.trouble, transfer.deadline);
            return self.run_transfer();
        }
        if timed_out || successor_departs {
            return self.give_up_transfer(transfer, successor_departs);
        }
        let match_index = self.progress_of(to).map(|peer| peer.match_index);
        let has_caught_up =
            match_index == Some(self.log.last().index) || test_injects_bug!(TransferBeforeCaughtUp);
        // `is_suspect`: the successor's disk may have lost entries that it has acknowledged.
        if has_caught_up && !transfer.timeout_now_sent && !self.is_suspect(to) {
            self.send_timeout_now(transfer);
        }
    }

    /// Ends a failed leadership transfer. `successor_departs`: the successor (the "heir") is leaving or shutting down; otherwise
    /// the transfer has timed out. A leader whose disk has stalled (`sick`) steps down anyway.
    fn give_up_transfer(&mut self, transfer: Transfer, successor_departs: bool) {
        self.set_transfer(None);
        if successor_departs {
            self.report_transfer(transfer.to, "given up: the heir is about to go");
        } else {
            self.report_transfer(transfer.to, "given up: the heir did not take over");
            // Transfers because of a health problem (`trouble`) are rate-limited (rule: pause between hand-overs). A failed one
            // counts too, because it has blocked clients. If TimeoutNow was sent, it was counted then.
            if let Some(trouble) = transfer.trouble.filter(|_| !transfer.timeout_now_sent) {
                self.note_hand_over(trouble);
            }
        }
        if self.disk.sick {
            self.step_down("its disk is sick, and nobody took over");
        }
    }

    /// Tells the successor to campaign at once.
    fn send_timeout_now(&mut self, mut transfer: Transfer) {
        transfer.timeout_now_sent = true;
        self.set_transfer(Some(transfer));
        self.report_transfer(transfer.to, "the heir was told");
        if let Some(trouble) = transfer.trouble {
            self.note_hand_over(trouble);
        }
        let message = Message::TimeoutNow {
            term: self.term(),
            token: transfer.token,
            hand_overs: self.recent_hand_overs(),
        };
        self.send(transfer.to, message);
    }

    fn transfer_under_way(&self) -> Option<Transfer> {
        self.leading()?.transfer
    }

    fn set_transfer(&mut self, transfer: Option<Transfer>) {
        if let Some(leading) = self.leading_mut() {
            leading.transfer = transfer;
        }
    }

    pub(crate) fn report_transfer(&mut self, to: NodeId, outcome: &'static str) {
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
