//! All voters but the leader lose the ends of their logs, each at another place. This happens when the power fails and the
//! disks have not written what they had confirmed, or when all machines are put back to images. No node may give up its
//! id for that, because no majority would be left (rule: receipts).

use super::{ELECTION_WITHIN, ROUND_TIME, Run};
use crate::check::{CheckResult, ensure};
use crate::run::Image;
use crate::world::Address;

/// How many entries are written between two images.
const ENTRIES: u64 = 3;

impl Run<'_> {
    /// A scripted test of the simulator: all followers lose the ends of their logs at once, each at another
    /// index. For that it copies the disks of one follower after the other (an "image") while entries are
    /// written. Then all voters lose their power, and the followers go back to their images. Only the old leader
    /// has the whole log, so it must lead again. No follower may give up its id because of its loss, since then
    /// no majority would be left (rule: receipts).
    pub(super) fn truncate_all_followers(&mut self) -> CheckResult {
        let (leader, term) = self.require_leader()?;
        let mut images: Vec<(Address, Image)> = Vec::new();
        for address in self.running_voters() {
            if address != leader {
                images.push((address, self.image_of(address)));
                self.propose_slowly(leader, ENTRIES)?;
            }
        }
        self.run_for(ROUND_TIME)?;
        // Skip the test if a voter has joined, because it has no image. Skip it also if the term has changed: a follower may
        // then have voted since its image was made, and a node that forgets a vote must give up its id.
        let has_grown = self.running_voters().len() != images.len() + 1;
        if images.is_empty() || has_grown || self.leader_and_term() != Some((leader, term)) {
            return Ok(());
        }
        self.coverage.event("all cut off");
        self.cut_power(leader);
        for (address, image) in &images {
            self.cut_power(*address);
            self.put_image(*address, image);
        }
        // Half of the followers start first. They are a majority only with the old leader, which votes
        // for nobody with a shorter log.
        let (first, others) = images.split_at(images.len().div_ceil(2));
        self.start(leader);
        for (address, _) in first {
            self.start(*address);
        }
        let leads = |run: &Run<'_>| run.leader() == Some(leader);
        let error = "nobody leads after all have lost the ends of their logs (rule: receipts)";
        self.require_within(ELECTION_WITHIN, error, leads)?;
        for (address, _) in others {
            self.start(*address);
        }
        self.converge_after("all had lost the ends of their logs")?;
        let all_stay = images.iter().all(|(node, old)| self.id(*node) == old.id);
        let error = "a node gives up its id, as others might (rule: receipts)";
        ensure(all_stay, "rollback", error)
    }
}
