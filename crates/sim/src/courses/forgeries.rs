//! Forged messages order a node to give up its id (rules: word of one peer; receipts), and a cluster to dissolve
//! although it holds clients' entries (rule: when a cluster may dissolve).

use raft_core::message::AppendEntries;
use raft_core::receipts::{Receipt, Receipts};
use raft_core::{Entry, IdRefusal, Input, Message, NodeId, Payload, Term};

use super::{ROUND_TIME, Run, put};
use crate::check::{CheckResult, ensure};
use crate::node::message::Wire;
use crate::world::{Address, Event};

/// How many terms ahead the forged message is: so many that no real leader reaches its term.
const AHEAD: Term = 5;

impl Run<'_> {
    /// A scripted test of the simulator: commits an entry of a client, and then sends one follower (`victim`) a
    /// forged AppendEntries in the name of the leader. It holds a committed Dissolve entry, which ends a cluster
    /// and makes its nodes drop their data and take new ids. A cluster with entries of clients must never end so:
    /// the follower must refuse, and keep its id.
    pub(super) fn forge_dissolve_entry(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        self.propose(leader, vec![put("PUT course content")]);
        self.run_for(ROUND_TIME)?;
        let mut voters = self.running_voters().into_iter();
        let Some(victim) = voters.find(|address| *address != leader) else {
            return Ok(());
        };
        let from = self.id(leader);
        // First a related test: forged messages that tell the victim directly to take a new id must have no effect either.
        self.forge_new_id_demands(victim, leader, from)?;
        let Some((term, last)) = self.raft(victim).map(|raft| (raft.term(), raft.last())) else {
            return Ok(());
        };
        self.coverage.event("forged end");
        let term = term + AHEAD; // A term that no real leader reaches, so the message is not dropped as outdated.
        let dissolve = Entry {
            index: last.index + 1,
            term,
            log_time_ms: 0,
            payload: Payload::Dissolve,
        };
        let message = Message::AppendEntries(AppendEntries {
            term,
            previous: last,
            commit_index: dissolve.index,
            entries: vec![dissolve],
        });
        // The checkers must accept that nodes follow this leader, which does not exist.
        self.checker.accept_forged_leader(term, from);
        let id = self.id(victim);
        self.input(victim, Input::Message { from, message });
        self.run_for(ROUND_TIME)?;
        let error = "a node with entries obeys a forged end (rule: when a cluster may dissolve)";
        ensure(self.id(victim) == id, "founding", error)?;
        self.converge_after("a forged end")
    }

    /// Part of a scripted test: sends the node `victim` two forged messages in the name of the node with the address `from` and
    /// the id `by`. The first orders it to take a new id. The second shows it "receipts": statements about its own disk, which
    /// a node signs ("seals") and its peers keep. The forged receipts say that the disk once held more than now, but their
    /// signature is wrong. The victim must believe neither message, and keep its id.
    fn forge_new_id_demands(&mut self, victim: Address, from: Address, by: NodeId) -> CheckResult {
        let id = self.id(victim);
        let forged = Receipt {
            says: (u64::from(u32::MAX), 1), // Far more than its disk has ever held.
            seal: 7,                        // Any wrong seal.
        };
        // One receipt for a start of the node, and one for an entry that it has acknowledged.
        let receipts = Receipts {
            start: forged,
            entry: forged,
        };
        let challenge = Wire::Challenge {
            to: id,
            question: (0, 0), // No answer is needed.
            told: receipts,
        };
        // The sender claims to be the only voter, so that its word alone would be a majority. `stay_out: false`: the victim may
        // join again under a new id.
        let verdict = IdRefusal {
            stay_out: false,
            voters: Some([by].into()),
        };
        for message in [Wire::TakeNewId { id, by, verdict }, challenge] {
            let event = Event::Called { from, message };
            self.with_server(victim, |server| server.handle_event(event));
        }
        self.run_for(ROUND_TIME)?;
        let error =
            format!("{id} gives up its id because one node says so (rule: word of one peer)");
        ensure(self.id(victim) == id, "rollback", error)
    }
}
