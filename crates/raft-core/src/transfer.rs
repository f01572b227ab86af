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
    is_told: bool,
    /// If the successor has not taken over by then, the hand-over is given up.
    pub(crate) deadline: Time,
}

impl Transfer {
    /// The token that the successor shows to voters. None before the successor was told.
    pub(crate) fn token(&self) -> Option<u64> {
        self.is_told.then_some(self.token)
    }
}

impl Raft {
    /// Begins a transfer of leadership (§3.10) to `to`, or to the first node in the order of succession. `trouble` is the leader's
    /// own reason, if nobody has ordered it. A transfer to the same node that is under way goes on. One to another node is replaced,
    /// and its deadline is kept: the leader takes no entries meanwhile, and they must not wait longer than `elect_timeout_max`.
    pub(crate) fn transfer(&mut self, to: Option<NodeId>, trouble: Option<Trouble>) {
        if !self.is_leader() {
            return;
        }
        let Some(successor) = self.successor(to) else {
            return self.report_transfer(to.unwrap_or(self.id), "no such voter");
        };
        let deadline = match self.transfer_under_way() {
            // To begin anew would make the token invalid that the successor shows to voters. `named`: no other node may
            // take its place, which holds only if both requests have named it.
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

    /// Begins a transfer of leadership to the node `to` (§3.10): draws the token by which voters will know that the leader has asked
    /// for its election, and sends it the entries that it lacks. `named`: the node was asked for by name, so no other may take its
    /// place. `trouble`: the leader's own reason, if nobody has ordered the transfer. It is given up at the `deadline`.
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
            is_told: false,
            deadline,
        }));
        self.report_transfer(to, "begun");
        self.append_entries_until_caught_up(to);
    }

    /// Takes the next step of a transfer of leadership, if one is under way (§3.10). When the successor has all entries, it is told
    /// to campaign at once. The transfer is given up at its deadline, or if the successor leaves or shuts down before it was told
    /// and no other node may take its place (rule: graceful leave).
    pub(crate) fn run_transfer(&mut self) {
        let Some(transfer) = self.transfer_under_way() else {
            return;
        };
        let to = transfer.to;
        let is_late = self.now >= transfer.deadline;
        let successor_goes = !transfer.is_told && self.is_leaving_or_stopping(to);
        // A successor that was asked for by name is replaced only if the leader cannot go on itself.
        let may_replace = !is_late && (!transfer.named || self.disk.sick);
        if successor_goes
            && may_replace
            && let Some(next) = self.successor(None)
        {
            self.report_transfer(to, "the heir is about to go: the next one is tried");
            self.begin_transfer(next, false, transfer.trouble, transfer.deadline);
            return self.run_transfer();
        }
        if is_late || successor_goes {
            return self.give_up_transfer(transfer, successor_goes);
        }
        let match_index = self.progress_of(to).map(|peer| peer.match_index);
        let has_all =
            match_index == Some(self.log.last().index) || test_injects_bug!(TransferBeforeCaughtUp);
        // A suspect's disk may have lost entries that it has acknowledged.
        if has_all && !transfer.is_told && !self.is_suspect(to) {
            self.send_timeout_now(transfer);
        }
    }

    /// Ends a transfer that has failed: because the successor leaves or stops, or else because the time is over.
    fn give_up_transfer(&mut self, transfer: Transfer, successor_goes: bool) {
        self.set_transfer(None);
        if successor_goes {
            self.report_transfer(transfer.to, "given up: the heir is about to go");
        } else {
            self.report_transfer(transfer.to, "given up: the heir did not take over");
            // Clients have waited as long as for a hand-over, so the same pause follows (rule: pause between
            // hand-overs). If the successor was told, that is noted already.
            if let Some(trouble) = transfer.trouble.filter(|_| !transfer.is_told) {
                self.note_hand_over(trouble);
            }
        }
        if self.disk.sick {
            self.step_down("its disk is sick, and nobody took over");
        }
    }

    /// Tells the successor to campaign at once.
    fn send_timeout_now(&mut self, mut transfer: Transfer) {
        transfer.is_told = true;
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
