//! A node is put back to an image of its disk that was made several starts ago. The other nodes must notice
//! it by the boot number, which has gone back (rule: rolled-back disk). Sometimes the leader has a program that keeps no
//! receipts, as in a cluster that is being upgraded. It can prove nothing, and must be believed (rule: word of one peer).

use raft_core::{Input, Raft};

use super::{ROUND_TIME, Run, put};
use crate::check::{CheckResult, ensure};
use crate::node::Server;
use crate::run::Image;
use crate::world::{Address, Micros};

/// How often the node starts after the image was made.
const STARTS: usize = 2;

/// How many entries are written while the others check the disk of the node that was put back.
const ENTRIES: usize = 200;
const BETWEEN_ENTRIES: Micros = 1_000;

/// Within this time the others must notice it.
const NOTICED_WITHIN: Micros = 600_000;

/// Within this time the node must have taken a new id.
const NEW_ID_WITHIN: Micros = 30_000_000;

impl Run<'_> {
    /// A scripted test of the simulator: makes an image of the disks of one follower (`victim`), restarts the follower twice,
    /// and then puts the image back, as if a virtual machine were restored from a backup. `restore_image` then checks that the
    /// victim takes a new node id, because its disk has forgotten what it acknowledged (rule: rolled-back disk).
    ///
    /// The loss is proved with "receipts": signed statements of a node about its own disk, which its peers keep and show to it
    /// later. In half of the runs the leader acts as an older version of the daemon, which keeps no receipts.
    pub(super) fn roll_back_follower(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        let voters = self.running_voters();
        let Some(victim) = voters.iter().copied().find(|address| *address != leader) else {
            return Ok(());
        };
        if self.rng.per_mille(500) {
            self.coverage.event("older program without receipts");
            self.with_server(leader, Server::forget_receipts);
        }
        // First the opposite case: the leader suspects a rollback that has not happened. The cluster must go on working.
        self.raise_false_suspicion(leader, victim)?;
        let image = self.image_of(victim);
        // Make the image outdated: the victim's count of starts and its log both grow, and the leader sees that.
        for _ in 0..STARTS {
            self.kill(victim);
            self.start(victim);
            self.run_for(ROUND_TIME * 4)?;
            self.propose_slowly(leader, 1)?;
        }
        // Skip the test if the leader has changed, or if the rollback could lose a vote or a committed entry.
        let still_leads = self.leader() == Some(leader);
        if !still_leads || !self.may_lose_data(victim) || !self.may_roll_back(victim, &image) {
            return Ok(());
        }
        self.coverage.event("clone put back");
        self.restore_image(leader, victim, &image, &voters)
    }

    /// The second half of a scripted test: puts the follower `victim` back to an older `image` of its disks, while so
    /// many of the `voters` are down that the leader needs it for a majority. Checks that it keeps its id for that
    /// time, and that it takes a new one when the others are back, because its disk has lost what it acknowledged.
    fn restore_image(
        &mut self,
        leader: Address,
        victim: Address,
        image: &Image,
        voters: &[Address],
    ) -> CheckResult {
        let leader_before = self.leader_and_term();
        // The first check needs voters that keep proofs ("receipts") of what their peers' disks held, and do not
        // believe a loss on the word of the leader alone (`trusts_one`). Otherwise the victim may give up its id too early.
        let all_use_proofs = voters.iter().all(|address| {
            let trusts_one = self.raft(*address).is_some_and(Raft::trusts_one);
            self.server(*address).env.keeps_receipts && !trusts_one
        });
        // The leader needs the victim for a majority, once these voters are stopped.
        let stopped = self.surplus_voters(leader, victim);
        self.cut_power(victim);
        for address in &stopped {
            self.kill(*address);
        }
        let id = image.id;
        self.put_image(victim, image);
        self.start(victim);
        // Traffic from the leader, so that the leader and the victim notice the loss.
        for _ in 0..ENTRIES {
            self.propose(leader, vec![put("PUT course clone")]);
            self.run_for(BETWEEN_ENTRIES)?;
        }
        self.run_for(NOTICED_WITHIN)?;
        // If no voter could be stopped, the test does not demand that the victim keeps its id.
        let may_give_up = !all_use_proofs || stopped.is_empty();
        let error =
            format!("{id} gives up its id while the others need its log (rule: lost memory)");
        ensure(may_give_up || self.id(victim) == id, "rollback", error)?;
        let has_same_leader = self.leader_and_term() == leader_before;
        for address in stopped {
            self.start(address);
        }
        // All voters are back, so the victim must now take a new id. This is demanded only if the leader has stayed the same: a
        // new leader may not know what the victim had acknowledged.
        let until = self.world.now() + NEW_ID_WITHIN;
        let has_new_id = self.run_until(until, |run| run.id(victim) != id)?;
        let error = format!("{id} was put back, and nobody notices (rule: rolled-back disk)");
        ensure(has_new_id || !has_same_leader, "rollback", error)
    }

    /// Voters that can be stopped so that the leader and `victim` are both needed for a majority.
    fn surplus_voters(&self, leader: Address, victim: Address) -> Vec<Address> {
        let voters = self.running_voters();
        let needed = voters.len() / 2 + 1;
        let others = voters.into_iter();
        let others = others.filter(|address| *address != leader && *address != victim);
        others.skip(needed.saturating_sub(2)).collect()
    }

    /// Part of a scripted test: makes the leader suspect, wrongly, that the disk of the follower `suspect` was rolled back. For
    /// that the leader gets forged Hello messages (the first message of a connection, which says what the sender's disk holds).
    /// After each Hello the leader ignores the follower's acknowledgements until the follower has confirmed what its disk
    /// holds. So many other voters are down that the leader needs the follower for a majority: writes must wait, and then go
    /// on.
    fn raise_false_suspicion(&mut self, leader: Address, suspect: Address) -> CheckResult {
        let stopped = self.surplus_voters(leader, suspect);
        let peer = self.id(suspect);
        for address in &stopped {
            self.kill(*address);
        }
        for number in 0..ENTRIES / 2 {
            self.propose(leader, vec![put("PUT course doubt")]);
            self.run_for(BETWEEN_ENTRIES)?;
            // After every fourth entry: a Hello that claims an empty disk.
            if number % 4 == 3 {
                let late_hello = Input::Hello {
                    peer,
                    boot: 0,
                    term: 0,
                    durable_index: 0,
                    challenged: None, // This Hello does not answer a question of the leader.
                };
                self.input(leader, late_hello);
            }
        }
        for address in stopped {
            self.start(address);
        }
        self.converge_after("a node was doubted")
    }
}
