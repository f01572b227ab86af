//! All voters but the leader lose the ends of their logs, each at another place. This happens when the power fails and the
//! disks have not written what they had confirmed, or when all machines are put back to images. No node may give up its
//! id for that, because no majority would be left (rule: receipts).

use super::{ELECTION_WITHIN, ROUND_TIME, Run};
use crate::check::{Wrong, ensure};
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
    pub(super) fn cut_all(&mut self) -> Result<(), Wrong> {
        let (leader, term) = self.leads()?;
        let mut images: Vec<(Address, Image)> = Vec::new();
        for at in self.running_voters() {
            if at != leader {
                images.push((at, self.image_of(at)));
                self.propose_slowly(leader, ENTRIES)?;
            }
        }
        self.pass(ROUND_TIME)?;
        // In another term a node may have voted since its image was made. Then it must give up its id. New voters have no
        // image.
        let has_grown = self.running_voters().len() != images.len() + 1;
        if images.is_empty() || has_grown || self.leading() != Some((leader, term)) {
            return Ok(());
        }
        self.coverage.event("all cut off");
        self.cut_power(leader);
        for (at, image) in &images {
            self.cut_power(*at);
            self.put_image(*at, image);
        }
        // Half of the followers start first. They are a majority only with
        // the old leader, which votes for nobody with a shorter log.
        let (first, others) = images.split_at(images.len().div_ceil(2));
        self.start(leader);
        for (at, _) in first {
            self.start(*at);
        }
        let leads = |run: &Run<'_>| run.leader() == Some(leader);
        let what = "nobody leads after all have lost the ends of their logs (rule: receipts)";
        self.must_come_about(ELECTION_WITHIN, what, leads)?;
        for (at, _) in others {
            self.start(*at);
        }
        self.settle_again("all had lost the ends of their logs")?;
        let all_stay = images.iter().all(|(at, image)| self.id(*at) == image.id);
        let what = "a node gives up its id, as others might (rule: receipts)";
        ensure(all_stay, "rollback", what)
    }
}
