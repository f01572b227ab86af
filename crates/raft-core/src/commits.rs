//! Committing (§5.3, §5.4.2), and what follows from it.

use crate::ids::Index;
use crate::io::Event;
use crate::message::Message;
use crate::raft::Raft;

impl Raft {
    /// Commits the highest entry that a majority of the voters has on disk, if it is of the present term, and
    /// with it all entries before it (§5.4.2, figure 8). The leader's own copy counts only when its own disk
    /// has it. Then informs the peers, and goes on with the reads and the change of configuration that waited for this.
    pub(crate) fn advance_commit_index(&mut self) {
        let Some(leading) = self.leading() else {
            return;
        };
        let own_durable = if test_injects_bug!(OwnCopyBeforeDurable) {
            self.log.last().index
        } else {
            self.disk.durable_index
        };
        let configuration = self.configuration().1;
        let index = configuration.quorum_index(|voter| {
            if voter == self.id {
                own_durable
            } else if self.is_suspect(voter) {
                // This voter's disk may have lost entries that it has acknowledged, so it counts as having none.
                0
            } else {
                leading.match_index(voter)
            }
        });
        let mut of_this_term = self.log.term_at(index) == Some(self.term());
        of_this_term |= test_injects_bug!(CommitOfEarlierTerm);
        if index <= self.commit_index || !of_this_term {
            return;
        }
        self.set_commit_index(index);
        if let Some(leading) = self.leading_mut() {
            // These entries no longer count for the limit of uncommitted bytes.
            leading.committed_up_to(index);
        }
        self.start_read_round();
        self.tell_commit_index();
        self.on_configuration_committed();
    }

    /// The leader sends the new commit index to peers that have acknowledged the whole log. Otherwise they would learn it only
    /// from the next heartbeat, and their reads and state machines would wait. Other peers need no notice now: each
    /// AppendEntries has the commit index, and their next acknowledgement calls this function again.
    pub(crate) fn tell_commit_index(&mut self) {
        let (term, commit_index) = (self.term(), self.commit_index);
        let last = self.log.last().index;
        let configuration = self.configuration().1;
        let Some(leading) = self.leading_mut() else {
            return;
        };
        let mut notices = Vec::new();
        for (id, peer) in &mut leading.progress {
            // Never more than the peer has acknowledged: its later entries may differ from the leader's.
            let committed = commit_index.min(peer.match_index);
            // A peer that was removed from the configuration gets no more entries, so it needs the notice to learn that its
            // removal is committed (rule: one change at a time).
            let is_removed = peer.next_index > last && !configuration.contains(*id);
            if peer.commit_told < committed && (peer.match_index == last || is_removed) {
                peer.commit_told = committed;
                notices.push((*id, committed));
            }
        }
        for (peer, commit_index) in notices {
            self.send(peer, Message::CommitNotice { term, commit_index });
        }
    }

    /// Takes over the leader's commit index, as far as this log is known to match the leader's.
    pub(crate) fn follow_commit_index(&mut self, leaders: Index) {
        let index = if test_injects_bug!(CommitUnverified) {
            leaders.min(self.log.last().index)
        } else {
            leaders.min(self.following.verified_index)
        };
        if index > self.commit_index {
            self.set_commit_index(index);
        }
    }

    pub(crate) fn set_commit_index(&mut self, index: Index) {
        assert!(
            index <= self.log.last().index,
            "nothing beyond the log is committed"
        );
        let before = self.committed_configuration().0;
        self.commit_index = index;
        let (at, configuration) = self.committed_configuration();
        if at > before {
            let joint = configuration.is_joint();
            self.event(Event::ConfigurationCommitted { index: at, joint });
        }
    }
}
