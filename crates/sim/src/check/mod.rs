//! The checkers. They look at the nodes from outside, keep their own record of what was stored, sent,
//! committed and applied, and compare it with the definitions in the paper and in the rules.
//!
//! | checker | what it checks |
//! |---|---|
//! | `election-safety` | a term has at most one leader (§5.2) |
//! | `log-matching` | entries of the same index and term are equal, and so are the entries before them (§5.3) |
//! | `leader-completeness` | a new leader has every entry that was committed in earlier terms (§5.4) |
//! | `state-machine-safety` | a committed entry is never replaced by another one (§5.4.3) |
//! | `leader-commits-own-term` | a leader counts acknowledgements only for entries of its own term (§5.4.2) |
//! | `committed-is-durable` | when a leader commits an entry, a majority of the voters has it on disk |
//! | `durable-promises` | a node votes and acknowledges only what is on its disk, and votes once in a term |
//! | `applied-is-committed` | a state machine receives only entries that are committed and on the node's own disk (rule: durable before applied) |
//! | `same-outcome` | an entry has the same outcome on all nodes |
//! | `exactly-once` | a request of a session is run once |
//! | `monotone` | the term, the commit index, and the index of stale reads never go back |
//! | `configuration` | each change of the configuration is one that the rules allow, and is in the log; a leader is a voter (§6; rules: membership) |
//! | `promises-are-kept` | a node finds at its start what it had stored before, and uses it (figure 2; rule: failed sync) |
//! | `manners`, `reads`, `hand-over` | a node campaigns, refuses votes, gives up its leader, reads, leaves and hands over only when it may (§3.10; rules: elections; reads) |
//! | `calm` | a healthy leader is not replaced, and a leader that is cut off steps down (rules: lost leader; leader still heard) |
//! | `removed-stays-removed` | an id that has left for good never returns (rule: removed for good) |
//! | `founding` | clients write only after a second node has joined; a cluster with clients' entries does not dissolve; nothing follows a Dissolve entry (rules: founding; giving way; bound to a cluster) |
//! | `sessions` | exactly those requests are run that a simple session table would run (rules: exactly once; idle sessions; skipped entry) |
//! | `recovery` | a node that has promised itself to a recovery takes no part in its old cluster, and the new cluster begins with the best log (rules: recovery) |
//! | `versions` | no version of the store comes into force that some node cannot run (rule: version in force) |
//! | `dates` | no date is later than most clocks show, and none goes back without an order (rule: dates) |
//! | `formats` | no node is sent an entry that its program cannot read (rule: programs of different versions) |
//! | `rollback` | a disk that went back to an older state is noticed, and no other disk is accused (rule: rolled-back disk) |
//! | `repair` | a damaged log gets its old entries back, or the ones that were committed instead (rule: damaged log) |
//! | `linearizability` | one correct store could have given all these answers in this order ([`crate::history`]) |
//! | `state` | the keys and values are those that the committed entries produce |
//! | `liveness` | without faults all nodes reach the same state |
//! | `limits` | queues do not grow without limit |

mod behavior;
mod changes;
mod finally;
mod founding;
mod kept;
mod ledger;
mod model;
mod sessions;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use raft_core::message::{AppendOutcome, RequestVoteReply};
use raft_core::sessions::OutcomeKind;
use raft_core::{
    Boot, ClusterId, Configuration, Entry, Event as CoreEvent, Index, Input, Message, NodeId,
    Position, Raft, Recovered, RequestId, RoleName, Term, Write,
};

use crate::coverage::Coverage;
use crate::node::{Note, Server};
use behavior::BehaviorChecker;
pub(crate) use behavior::PROBE_PATIENCE;
pub use finally::at_end;
use founding::Founding;
pub(crate) use kept::{is_forgotten, unbacked_promise};
use ledger::{DiskFaults, Ledger};

/// How many requests and messages may wait at one node.
const MAX_WAITING: usize = 4_000;

/// A property that does not hold.
#[derive(Clone, Debug)]
pub struct CheckError {
    /// The checker that found it.
    pub checker: &'static str,
    /// What is wrong, in a sentence.
    pub sentence: String,
}

/// The result of a check, or of anything during which checks run.
pub type CheckResult<T = ()> = Result<T, CheckError>;

/// Returns an error of this checker.
pub(crate) fn fail<T>(checker: &'static str, sentence: impl Display) -> CheckResult<T> {
    Err(CheckError {
        checker,
        sentence: sentence.to_string(),
    })
}

/// Returns an error of this checker, unless the property `holds`.
pub(crate) fn ensure(holds: bool, checker: &'static str, otherwise: impl Display) -> CheckResult {
    match holds {
        true => Ok(()),
        false => fail(checker, otherwise),
    }
}

/// What all checkers remember.
#[derive(Default)]
pub struct Checker {
    pub(crate) ledger: Ledger,
    /// Which node led each term.
    leaders: BTreeMap<Term, NodeId>,
    /// Which node voted for which, in each term.
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// What was last seen of each node's running process.
    seen: BTreeMap<NodeId, LastSeen>,
    /// Ids that have left for good, and the index of the entry that says so.
    removed: BTreeMap<NodeId, Index>,
    /// Nodes whose disk was damaged or put back to an older state. They may break promises.
    lossy_disks: BTreeSet<NodeId>,
    behavior: BehaviorChecker,
    /// How many campaigns have begun, on all nodes.
    pub(crate) campaigns: u64,
    /// A course has forged a message of this node as leader of this term.
    forged_leader: Option<(Term, NodeId)>,
    founding: Founding,
    /// Nodes whose log was damaged since it was opened.
    damaged: BTreeSet<NodeId>,
    /// Nodes whose log was repaired and is about to be opened.
    repaired: BTreeSet<NodeId>,
    /// Announcements of stops that were answered.
    pub(crate) stops_decided: BTreeSet<RequestId>,
    /// Whether a state machine has ever answered that it no longer knows the outcome of an entry.
    has_lost_outcome: bool,
}

#[derive(Clone, Default)]
struct LastSeen {
    term: Term,
    commit_index: Index,
    /// The last term in which it led.
    last_led_term: Term,
    configuration: (Index, Arc<Configuration>),
    /// After the last step it was a follower that was about to stop.
    is_stopping: bool,
    /// Peers that it has asked whether their disk lost promises, and that have not answered yet.
    suspects: BTreeSet<NodeId>,
}

impl Checker {
    /// The disk of that node was damaged or put back to an older state: what it had stored may be lost.
    pub fn excuse(&mut self, id: NodeId) {
        self.lossy_disks.insert(id);
    }

    /// The votes that other nodes gave to node `id` in terms before `term`, each as the message in which it was
    /// granted. The simulation delivers them once more, to see that an old vote does not count in a new election.
    pub(crate) fn votes_before(&self, id: NodeId, term: Term) -> Vec<Input> {
        let old_votes = self.votes.iter().filter(|((voter, vote_term), candidate)| {
            **candidate == id && *voter != id && *vote_term < term
        });
        let as_message = |(voter, vote_term): (NodeId, Term)| Input::Message {
            from: voter,
            message: Message::RequestVoteReply(RequestVoteReply {
                term: vote_term,
                pre_vote: false,
                granted: true,
                request_term: vote_term,
                hears_leader: false, // Only a refusal sets this.
            }),
        };
        old_votes.map(|(vote, _)| as_message(*vote)).collect()
    }

    /// The last "no" to the question whether the leader still leads. It is returned only if the node has
    /// asked another question since, which this late answer must not decide (rule: lost leader).
    pub(crate) fn late_answer(&mut self, id: NodeId) -> Option<Input> {
        self.behavior.late_answer(id)
    }

    /// A bit of that node's log was flipped. The node must still find its term, vote and entries again. It
    /// may forget what it knew of its peers' disks: a batch that holds nothing else can be dropped without a
    /// trace, and that must not be reported as a rolled-back disk.
    pub fn damage(&mut self, id: NodeId) {
        self.damaged.insert(id);
    }

    /// The checkers for a recovered cluster, which begins with the log of node `source`.
    pub(crate) fn succeeded_by(&self, cluster: ClusterId, source: NodeId) -> Checker {
        Checker {
            ledger: self.ledger.succeeded_by(cluster, source),
            seen: self.seen.clone(),
            lossy_disks: self.lossy_disks.clone(),
            behavior: self.behavior.clone(),
            founding: Founding::recovered(),
            has_lost_outcome: self.has_lost_outcome,
            ..Checker::default()
        }
    }

    /// A course forges a message of that node as leader of that term. The checkers accept that other nodes
    /// follow it.
    pub fn accept_forged_leader(&mut self, term: Term, leader: NodeId) {
        self.forged_leader = Some((term, leader));
    }

    /// The simulator calls this after each step of a simulated node (`server`), to run all checks on it. During the step, the
    /// node has written a `Note` for each thing that it did, such as a write, a message or an applied entry. This checks those
    /// notes, then the state of its Raft core, and last that its queues do not grow without limit. Events are counted in
    /// `coverage`, and described to `trace`.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn after_step(
        &mut self,
        server: &mut Server,
        coverage: &mut Coverage,
        trace: &mut dyn FnMut(String),
    ) -> CheckResult {
        let id = server.env.id;
        let mut notes = std::mem::take(&mut server.env.notes);
        for note in notes.drain(..) {
            self.check_note(id, server, note, coverage, trace)?;
        }
        server.env.notes = notes; // The empty list is used again, to save an allocation.
        if let Some(raft) = server.raft() {
            self.check_core(id, raft)?;
        }
        let error = format_args!("{} things wait at {id}", server.waiting());
        ensure(server.waiting() <= MAX_WAITING, "limits", error)
    }

    /// Checks the Raft core of node `id` after a step, by comparing it with what was seen of it after its last step. Its
    /// term and commit index must not fall, and the leader that it follows must be the one that was elected. If it has
    /// become leader, has committed as leader, or has a new configuration, that is checked, too.
    fn check_core(&mut self, id: NodeId, raft: &Raft) -> CheckResult {
        let seen = self.seen.entry(id).or_default();
        let (term, commit_index) = (raft.term(), raft.commit_index());
        let never_falls = term >= seen.term && commit_index >= seen.commit_index;
        let error = format_args!(
            "{id} was at term {} and commit index {}, and is at {term} and {commit_index}",
            seen.term, seen.commit_index
        );
        ensure(never_falls, "monotone", error)?;

        // Find out what is new, and remember the present state for the next step.
        let leads = raft.role() == RoleName::Leader;
        let became_leader = leads && seen.last_led_term != term;
        let has_committed = leads && !became_leader && commit_index > seen.commit_index;
        let is_stopping = raft.role() == RoleName::Follower && raft.health().stopping;
        let was_stopping = std::mem::replace(&mut seen.is_stopping, is_stopping);
        // Each of these two is a configuration with its index.
        let new = raft.configuration();
        let old = std::mem::replace(&mut seen.configuration, new.clone());
        (seen.term, seen.commit_index) = (term, commit_index);

        if became_leader {
            seen.last_led_term = term;
            self.check_new_leader(id, raft)?;
        }
        self.check_followed_leader(id, raft)?;
        // Has it campaigned or stepped down in time?
        self.behavior
            .check_deadlines(id, raft, new.1.is_voter(id))?;
        // Does its role fit its configuration, and has it stayed a follower if it is shutting down?
        changes::check_node(id, raft, was_stopping)?;
        if has_committed {
            // The leader may have appended a configuration in the same step, before or after the commit.
            self.leader_commits(id, raft, commit_index, [&old.1, &new.1])?;
        }
        self.ledger.check_configuration_in_log(id, raft, &new)?;
        if new != old {
            if leads {
                self.check_appended_configuration(id, raft, &old)?;
            }
            // A node that was removed permanently must not be a member again.
            self.check_nobody_returns(raft)?;
        }
        Ok(())
    }

    /// Checks that the leader that node `id` follows, if any, is the one that was elected in its term.
    fn check_followed_leader(&self, id: NodeId, raft: &Raft) -> CheckResult {
        let term = raft.term();
        if let Some(leader) = raft.leader() {
            let known = self.leaders.get(&term);
            // A scripted test may have faked a message from a leader that was never elected.
            let was_elected = known == Some(&leader) || self.forged_leader == Some((term, leader));
            let error = format_args!("{id} follows {leader} in term {term}, which {known:?} leads");
            ensure(was_elected, "election-safety", error)?;
        }
        Ok(())
    }

    /// Runs the simulator's checks of a membership change: the leader `id` has just appended a new configuration after `old`.
    /// Both `old` and `new` are pairs of a log index and a configuration.
    fn check_appended_configuration(
        &mut self,
        id: NodeId,
        raft: &Raft,
        old: &(Index, Arc<Configuration>),
    ) -> CheckResult {
        let new = raft.configuration();
        // The previous change must be committed, and new voters must have acknowledged entries.
        changes::check_timing(id, raft, old, &new)?;
        let now = self.behavior.clock(id);
        // A majority of the old and of the new voters must have replied to the leader recently.
        let replied_recently = |node| self.behavior.hears(id, node);
        changes::check_contact((id, raft), now, replied_recently, &old.1, &new)?;
        // A change that drops voters because they shut down must be justified. Within one step the leader may make the change,
        // and also hear that such a voter has restarted, in either order. So the change passes if it is right with or without
        // that news.
        let check_shrinking = |counts_restarts_of_this_step| {
            let is_stopping = |node| self.behavior.stops(id, node, counts_restarts_of_this_step);
            let stores_entries = |node| replied_recently(node) && !changes::is_full(raft, node);
            changes::check_shrinking(id, stores_entries, is_stopping, &old.1, &new)
        };
        check_shrinking(true).or_else(|_| check_shrinking(false))?;
        // The nodes must support a new log format or state machine version, and their clocks a change of the cluster's wall-clock
        // time.
        self.behavior.check_versions(id, &old.1, &new.1)?;
        self.behavior.check_date((id, raft), &old.1, &new.1)
    }

    /// Checks that the latest configuration of this node has no member that was removed for good before.
    fn check_nobody_returns(&self, raft: &Raft) -> CheckResult {
        let (index, configuration) = raft.configuration();
        for member in configuration.members() {
            // A leader that is cut off may not have the removal in its log. Its entry will never be committed.
            let knows = |removal: &Index| *removal < index && self.is_in_log(raft, *removal);
            let returns = self.removed.get(&member).is_some_and(knows);
            let error = format_args!("{member} has left for good, and {index} has it");
            ensure(!returns, "removed-stays-removed", error)?;
        }
        Ok(())
    }

    /// Whether the log of this node holds the entry that was committed at this index, or a snapshot that
    /// covers it.
    fn is_in_log(&self, raft: &Raft, index: Index) -> bool {
        let committed = self.ledger.entry(index).map(|entry| entry.term);
        index <= raft.base().index || raft.term_at(index) == committed
    }

    /// Checks the node `id`, which has just become leader: it is the only leader of its term (§5.2), a majority
    /// was seen to vote for it, and its log or its snapshot holds everything that was committed in earlier terms
    /// (§5.4).
    fn check_new_leader(&mut self, id: NodeId, raft: &Raft) -> CheckResult {
        let term = raft.term();
        let known = *self.leaders.entry(term).or_insert(id);
        let error = format_args!("{known} and {id} lead term {term}");
        ensure(known == id, "election-safety", error)?;
        let voted = |voter: NodeId| {
            // `self.votes` has the votes that were seen in messages. A single voter elects itself without sending any.
            let own = voter == id && raft.hard_state().voted_for == Some(id);
            own || self.votes.get(&(voter, term)) == Some(&id)
        };
        let configuration = raft.configuration().1;
        if !configuration.is_quorum(voted) {
            let voters = configuration.all_voters();
            let supporters: Vec<&NodeId> = voters.iter().filter(|voter| voted(**voter)).collect();
            let error =
                format_args!("of {voters:?} only {supporters:?} voted for {id} in term {term}");
            return fail("election-safety", error);
        }
        for (index, committed) in self.ledger.committed_before(term) {
            let (actual, expected) = (raft.term_at(index), committed.term);
            let error = format_args!(
                "{id} leads term {term}, and at index {index} it has term {actual:?}, where term {expected} was committed"
            );
            // `base` is the last entry that its snapshot covers.
            let is_there = index <= raft.base().index || actual == Some(expected);
            ensure(is_there, "leader-completeness", error)?;
        }
        Ok(())
    }

    /// The leader `id` has raised its commit index. Checks that the entry there is of its own term (§5.4.2), and
    /// that a majority of the voters has it on disk; in a joint configuration, of the old (`outgoing`) and of the
    /// new voters. `in_force` are the leader's configurations before and after this step, and a majority in one
    /// of them is enough. A voter does not count while the leader suspects that its disk has lost data.
    fn leader_commits(
        &mut self,
        id: NodeId,
        raft: &Raft,
        commit_index: Index,
        in_force: [&Arc<Configuration>; 2],
    ) -> CheckResult {
        let (term, entry_term) = (raft.term(), raft.term_at(commit_index));
        let error = format_args!(
            "{id} leads term {term} and commits {commit_index} of term {entry_term:?}"
        );
        ensure(entry_term == Some(term), "leader-commits-own-term", error)?;
        let position = Position {
            index: commit_index,
            term,
        };
        // `ledger` is the simulator's record of all disks. `suspects` are the peers that this leader suspects.
        let seen = self.seen.get(&id);
        let majority_has_it = |voters: &BTreeSet<NodeId>| {
            let suspect = |voter: &NodeId| seen.is_some_and(|seen| seen.suspects.contains(voter));
            let holds = |voter: &&NodeId| self.ledger.holds(**voter, position) && !suspect(voter);
            // `outgoing` is empty unless the configuration is joint.
            voters.is_empty() || voters.iter().filter(holds).count() * 2 > voters.len()
        };
        let has_quorum =
            |it: &Arc<Configuration>| majority_has_it(&it.voters) && majority_has_it(&it.outgoing);
        let error = format_args!(
            "{id} commits entry {commit_index} of term {term}, and no majority of {:?} has it on disk",
            in_force[0]
        );
        let is_held = in_force.into_iter().any(has_quorum);
        ensure(is_held, "committed-is-durable", error)
    }

    /// Handles one `Note` of the simulated node `id`: a record of something that the node did during its last step. Checks it, or
    /// passes it to the part of the checker that needs it. `ledger` records disks and committed entries, and `behavior` judges
    /// when a node may act. Some notes are also counted in `coverage`, the statistics of the run, or written to the `trace`. The
    /// string argument of `ensure` and `fail` names the check in the report.
    fn check_note(
        &mut self,
        id: NodeId,
        server: &Server,
        note: Note,
        coverage: &mut Coverage,
        trace: &mut dyn FnMut(String),
    ) -> CheckResult {
        match note {
            Note::Started { recovered, boot } => {
                trace(format!("starts, boot {boot}, last {:?}", recovered.last));
                self.check_start(server, &recovered, boot)?;
            }
            // The Raft core gets an input.
            Note::Step { now, summary } => {
                let committed = self.ledger.len();
                self.behavior.record(id, now, summary, committed);
            }
            // A follower asks its leader whether it is still the leader.
            Note::Probe(leadership) => self.behavior.probes(id, leadership),
            Note::Read { request, index } => self.behavior.reads(id, request, index)?,
            // Its damaged log was repaired from peers, so uncommitted entries may be missing at its next start.
            Note::Repaired => {
                coverage.event("log repaired");
                self.repaired.insert(id);
            }
            // The node suspects that the disk of a peer has lost data, until it trusts that peer again.
            Note::Challenged(peer) => {
                coverage.event("suspect");
                self.seen.entry(id).or_default().suspects.insert(peer);
            }
            Note::Trusted(peer) => {
                self.seen.entry(id).or_default().suspects.remove(&peer);
            }
            // A client is told that the result of its entry is lost. That is allowed only if some state machine has forgotten a
            // result.
            Note::OutcomeLost(position) => {
                let error = format_args!("{id} answers {position:?}, whose outcome is not known");
                ensure(self.has_lost_outcome, "sessions", error)?;
            }
            // A write failed, or was cut off by a crash. It may have reached the disk or not.
            Note::WriteInDoubt => self.ledger.doubt(id),
            Note::Stored(writes) => self.stored(id, writes, coverage)?,
            Note::Sent { to, message } => {
                if let Some(raft) = server.raft() {
                    self.check_sender((id, raft), to, &message)?;
                }
                self.sent(id, to, &message)?;
            }
            Note::Committed { index, entries } => self.committed(id, server, index, entries)?,
            Note::Snapshot { meta, installed } => {
                let kind = match installed {
                    true => "snapshot install",
                    false => "snapshot",
                };
                coverage.event(kind);
                trace(format!("{kind} as of {:?}", meta.position));
                self.ledger.check_snapshot(id, &meta)?;
            }
            Note::Applied {
                position,
                command,
                outcome,
            } => {
                // `AlreadyApplied`: the state machine got this command again, and no longer knows its result.
                self.has_lost_outcome |=
                    command.is_some() && outcome.kind == OutcomeKind::AlreadyApplied;
                self.ledger.applied(id, position, command, outcome)?;
            }
            // A new connection between the node and its state machine.
            Note::Epoch { applied, restored } => {
                coverage.event("state machine epoch");
                if restored {
                    coverage.event("state machine restored");
                }
                if applied > server.recorded().unwrap_or(0) {
                    coverage.event("state machine ahead");
                }
                trace(format!("epoch: applied {applied}, restored {restored}"));
            }
            Note::Event(event) => {
                coverage.core(&event);
                trace(format!("{event:?}"));
                self.campaigns += u64::from(matches!(event, CoreEvent::Election { .. }));
                self.behavior.event(id, server.raft(), &event)?;
            }
            // The node reports that the disk of a peer has lost data. That must be a disk which the simulator has rolled back,
            // or on which it has damaged a snapshot.
            Note::RolledBack(peer) => {
                coverage.event("rollback detected");
                trace(format!("{peer} was rolled back"));
                let error = format_args!(
                    "{id} condemns {peer}, whose disk has lost nothing (rule: rolled-back disk)"
                );
                ensure(self.lossy_disks.contains(&peer), "rollback", error)?;
            }
            // The same for its own disk: `receipts` show that it once acknowledged more than it holds now.
            Note::HasLost(receipts) => {
                coverage.event("rollback detected");
                trace(format!("its disk has less than it told: {receipts:?}"));
                let error = format_args!(
                    "{id} gives up its id, and its disk has lost nothing (rule: receipts): {receipts:?}"
                );
                ensure(self.lossy_disks.contains(&id), "rollback", error)?;
            }
            // The leader has answered a request to remove a node, or (next arm) to let a node shut down.
            Note::LeaveDecided { request, removed } => {
                self.behavior.leave_decided(id, request);
                coverage.event(if removed { "leave" } else { "leave declined" });
            }
            Note::StopDecided(request) => {
                self.behavior.stop_decided(id, request);
                self.stops_decided.insert(request);
                coverage.event("stop decided");
            }
            Note::Bug(sentence) => return fail("node", format_args!("{id}: {sentence}")),
            Note::Trace(sentence) => trace(sentence),
        }
        Ok(())
    }

    /// The simulator calls this when the process of a node has started, for the `boot`-th time, and has read `recovered` from its
    /// disk. Checks that the disk has kept what was stored, and resets what the checker knows about the node's process.
    fn check_start(&mut self, server: &Server, recovered: &Recovered, boot: Boot) -> CheckResult {
        let id = server.env.id;
        // `format` is the newest log format that this process can read.
        self.behavior.begins(id, server.env.tuning.options.format);
        // What the simulator has done to this disk. The first mark stays. The other two are removed, because they count for one
        // start.
        let faults = DiskFaults {
            may_have_lost_anything: self.lossy_disks.contains(&id),
            damaged: self.damaged.remove(&id),
            repaired: self.repaired.remove(&id),
        };
        self.ledger.record_start(id, recovered, boot, faults)?;
        if let Some(raft) = server.raft() {
            // The Raft core must use the term and the vote from the disk.
            kept::in_mind(id, raft, &recovered.hard_state)?;
        }
        let seen = self.seen.entry(id).or_default();
        *seen = LastSeen {
            term: recovered.hard_state.current_term,
            last_led_term: seen.last_led_term, // Kept across restarts.
            ..LastSeen::default()
        };
        Ok(())
    }

    /// Checks that a node in this state may send this message.
    fn check_sender(
        &mut self,
        sender: (NodeId, &Raft),
        to: NodeId,
        message: &Message,
    ) -> CheckResult {
        let (_, raft) = sender;
        // The log of the receiver proves nothing if a fault may have cut it, or if a later leader may have.
        let theirs = self.ledger.disk_of(to);
        let moved_on = theirs.is_some_and(|it| it.hard_state.current_term > raft.term());
        let can_check_log = !self.lossy_disks.contains(&to) && !moved_on;
        self.behavior
            .check_sent(sender, to, message, can_check_log, &self.ledger)
    }

    /// The disk of node `id` has completed these writes. Counts truncations and compactions for the statistics,
    /// checks each write against the rules for founding and dissolving a cluster, and adds it to the `ledger`,
    /// the record of all disks, which checks terms, votes and log matching.
    fn stored(&mut self, id: NodeId, writes: Vec<Write>, coverage: &mut Coverage) -> CheckResult {
        for write in writes {
            if write.truncate_from.is_some() {
                coverage.event("truncation");
            }
            if write.compact_to.is_some() {
                coverage.event("compaction");
            }
            if let Some(disk) = self.ledger.disk_of(id) {
                self.founding.check_write(id, disk, &write)?;
            }
            self.ledger.stored(id, write)?;
        }
        Ok(())
    }

    /// A check of the simulator for a message that node `id` sends to the node `to`. The term, the vote or the entries that the
    /// message claims (its "promise") must be on the sender's disk already; `ledger` is the record of all disks. `self.vote`
    /// records a vote, and fails if the sender has voted for another node in that term. A candidate votes for itself.
    fn sent(&mut self, id: NodeId, to: NodeId, message: &Message) -> CheckResult {
        let Some(disk) = self.ledger.disk_of(id) else {
            return Ok(());
        };
        let (stored, last) = (&disk.hard_state, disk.last());
        if let Some(promise) = unbacked_promise(stored, last, to, message) {
            let error = format!(
                "{id} sends {promise}, and its disk holds {stored:?} up to {last:?}: {message:?}"
            );
            return fail("durable-promises", error);
        }
        match message {
            Message::RequestVoteReply(reply) if reply.granted && !reply.pre_vote => {
                self.vote(id, reply.request_term, to)
            }
            Message::RequestVote(request) if !request.pre_vote => self.vote(id, request.term, id),
            Message::AppendEntriesReply(reply) => match reply.outcome {
                // A follower must not acknowledge an index at which its leader has a different entry. This is checked only while
                // the leader is still in that term, because later its log may be overwritten.
                AppendOutcome::Durable { index }
                    if self.leaders.get(&reply.term) == Some(&to)
                        && self.is_in_term(to, reply.term)
                        && self.ledger.differ(id, to, index) =>
                {
                    let error =
                        format!("{id} acknowledges {index} to {to}, which has another entry");
                    fail("durable-promises", error)
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Whether that node is still in this term. In a later term its log may be another one.
    fn is_in_term(&self, id: NodeId, term: Term) -> bool {
        let disk = self.ledger.disk_of(id);
        disk.is_some_and(|disk| disk.hard_state.current_term == term)
    }

    fn vote(&mut self, id: NodeId, term: Term, candidate: NodeId) -> CheckResult {
        let known = *self.votes.entry((id, term)).or_insert(candidate);
        let error = format_args!("{id} votes for {known} and for {candidate} in term {term}");
        ensure(known == candidate, "durable-promises", error)
    }

    /// Node `id` reports that its log is committed up to `index`, and passes the new `entries` to its state
    /// machine. Checks that they are on its own disk, and equal to what other nodes have committed. A
    /// configuration that is committed here for the first time must be an allowed change of the one before it;
    /// the ids that it removes for good are remembered.
    fn committed(
        &mut self,
        id: NodeId,
        server: &Server,
        index: Index,
        entries: Vec<Entry>,
    ) -> CheckResult {
        let term = server.raft().map_or(0, Raft::term); // 0 if its process has ended meanwhile.
        let disk = self.ledger.disk_of(id);
        let durable = disk.map_or(0, |disk| disk.last().index);
        let error = format_args!("{id} hands out {index}, and its disk ends at {durable}");
        ensure(index <= durable, "applied-is-committed", error)?;
        for entry in entries {
            // `ledger` is the simulator's record of the log. `commit` returns a configuration if no node has committed it before.
            if let Some((new_index, new)) = self.ledger.commit(id, term, entry)? {
                if let Some((_, old)) = self.ledger.configuration_at(new_index - 1) {
                    changes::check_committed(&old, &new, new_index)?;
                }
                for removed in &new.removed {
                    self.removed.entry(*removed).or_insert(new_index);
                }
            }
        }
        Ok(())
    }
}
