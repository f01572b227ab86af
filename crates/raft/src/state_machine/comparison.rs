//! Compares the state machine of this node with those of the voters (rule: deviating state).
//!
//! Each node remembers the newest entries and what its state machine has said ([`raft_core::outcome_history`]). When something was
//! applied, it asks all voters what they say as of the same entry. If a majority says something else, the state of this
//! node is wrong: its state machine answers no clients until it has taken in a snapshot of another node, and a comparison
//! has found nothing wrong with it. Each node judges only itself, so that one lie stops nobody, and says nothing to others
//! while its own state is in doubt. If nodes differ and there is no majority, nobody can say which state is right, and the
//! leader raises an alarm.
//!
//! A difference means that the outcomes or the state depend on something besides the entries, or that a state was damaged.
//! The alarm names the first entry that differs. It is in the log too, so it does not show what clients write and read:
//! that is in a file beside the data ([`DETAILS`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use raft_core::outcome_history::Answered;
use raft_core::sessions::OutcomeKind;
use raft_core::{Index, Mark, NodeId, OutcomeHistory, Payload, StateComparison};
use raft_disk::KEEP_FILES;
use tokio::time::timeout;
use tonic::transport::Channel;
use wire::raft as pb;
use wire::raft::peer_client::PeerClient;

use crate::limits::{
    COMPARE_DELAY, COMPARE_INTERVAL, COMPARE_QUESTIONS, DESCRIBE_DEADLINE, MAX_TITLE_CHARS,
    ROUND_TRIP_DEADLINE, SKIP_QUESTIONS,
};
use crate::locked;
use crate::net;
use crate::node::disk::Disk;
use crate::node::links::connect;
use crate::say;
use crate::shared::DaemonState;
use crate::state_machine::marker::Marker;
use crate::state_machine::quarantine;

/// Name of the alarm while nodes differ and no majority agrees.
const TORN_ALARM: &str = "outcomes-differ";

/// Name of the alarm while no other node confirms the state after a replay that differed.
const REPLAY_ALARM: &str = "replay-differs";

/// This file in the data directory has the first command that differed, and both answers.
const DETAILS: &str = "deviation.txt";

/// That file has commands of so many bytes together, and so many bytes of each.
const DETAILS_BYTES: usize = 64 << 10;
const COMMAND_BYTES: usize = 1024;

/// Answers a peer that checks whether its state machine has diverged from this node's (rule: deviating state). The reply has this
/// node's hashes as of the entry `request.index`, taken from its history of recent results.
pub fn answer(
    shared: &DaemonState,
    request: &pb::CompareOutcomesRequest,
) -> pb::CompareOutcomesReply {
    let is_quarantined = shared.machine.borrow().quarantine.is_some();
    let without_results = pb::CompareOutcomesReply {
        ran_up_to: shared.machine.borrow().ran_up_to,
        ..pb::CompareOutcomesReply::default()
    };
    let history = locked(&shared.history);
    // This node's own state is suspected to be wrong. An empty reply keeps the peer from judging itself by it.
    if is_quarantined || history.replay_differed_at().is_some() {
        return without_results;
    }
    let mark = history.mark(request.after, request.index);
    let answered = history.answered(request.index);
    pb::CompareOutcomesReply {
        // A hash of all results since the cluster began.
        hash: mark.outcomes,
        // A hash of the entries after `request.after`, with their results.
        entries: mark.entries,
        // The state machine's own hash of its state, and the time at which it wants to be called next.
        state: mark.state,
        timer_ms: mark.timer_ms,
        // Where this node's history begins.
        first: history.first(),
        // The result of the entry `request.index` itself, for the report of a difference. Kind 0: the entry was not run.
        answered: answered.map(|answered| pb::AnsweredEntry {
            entry: answered.entry,
            kind: answered.kind.map_or(0, |kind| i32::from(kind.code())),
            length: answered.length,
            text: answered.text.into(),
        }),
        // The name and version of the state machine.
        program: history.program().to_owned(),
        ..without_results
    }
}

/// Asks these nodes in parallel for their results as of the entry `index`, with a hash of the entries in `after + 1..=index`. Nodes
/// that fail or time out are missing in the result.
async fn ask_others(
    shared: &Arc<DaemonState>,
    nodes: BTreeSet<NodeId>,
    (after, index): (Index, Index),
) -> BTreeMap<NodeId, pb::CompareOutcomesReply> {
    let mut asked = Vec::new();
    for node in nodes.into_iter().filter(|node| *node != shared.id) {
        let shared = shared.clone();
        let question = async move { Peer::reach(&shared, node).await?.ask(after, index).await };
        asked.push((node, wire::task::spawn(question)));
    }
    let mut replies = BTreeMap::new();
    for (node, asking) in asked {
        // The two nested results are those of the task and the RPC.
        match asking.await {
            Ok(Ok(reply)) => drop(replies.insert(node, reply)),
            Ok(Err(reason)) => say!(debug, "COMPARE", "{node}: {reason}"),
            Err(_) => {}
        }
    }
    replies
}

/// Another member whose state machine has run the entry at `index`, if one says so (rule: skipped entry).
pub async fn other_that_ran(shared: &Arc<DaemonState>, index: Index) -> Option<NodeId> {
    let mut silent = shared.core().latest.members();
    for _ in 0..SKIP_QUESTIONS {
        for (node, reply) in ask_others(shared, silent.clone(), (index, index)).await {
            if reply.ran_up_to >= index {
                return Some(node);
            }
            silent.remove(&node);
        }
    }
    None
}

fn mark_of(reply: &pb::CompareOutcomesReply) -> Mark {
    Mark {
        outcomes: reply.hash,
        entries: reply.entries,
        state: reply.state,
        timer_ms: reply.timer_ms,
        program: reply.program.chars().take(MAX_TITLE_CHARS).collect(),
    }
}

/// What this node knows of its own state machine.
pub struct Comparison {
    shared: Arc<DaemonState>,
    disk: Disk,
    /// Everything up to this entry was compared, in this generation of the history. A new generation begins whenever the history
    /// begins anew, as after a snapshot.
    compared_up_to: (u64, Index),
    /// The generation in which the state was found to be wrong. Nothing is compared before the next one.
    found_wrong_in: Option<u64>,
    /// So often in a row, this node has differed from another one and there was no majority.
    ties_in_a_row: u32,
    /// At the last comparison without a majority, entries differed that had not been compared before.
    entries_differed: bool,
    /// The index that this task has last written to [`Marker::REPLAY`].
    marked_replay: Option<Index>,
}

impl Comparison {
    /// `disk` has the commands that are shown to a person.
    pub fn new(shared: Arc<DaemonState>, disk: Disk) -> Comparison {
        Comparison {
            shared,
            disk,
            compared_up_to: (0, 0),
            found_wrong_in: None,
            ties_in_a_row: 0,
            entries_differed: false,
            marked_replay: None,
        }
    }

    /// Compares whenever something was applied, for as long as the daemon runs.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(COMPARE_INTERVAL).await;
            if !self.shared.leads() {
                self.shared.alarm(TORN_ALARM, None); // The node that leads now raises the alarm, if one is needed.
            }
            if let Some((generation, index)) = self.next_to_compare().await {
                self.compare(generation, index).await;
            }
            self.warn_of_replay().await;
        }
    }

    /// Writes down that a replay has differed, and raises or clears the alarm about it (rule: checked replay).
    async fn warn_of_replay(&mut self) {
        let differed_at = locked(&self.shared.history).replay_differed_at();
        let is_marked = match self.shared.cluster_id().zip(differed_at) {
            Some((cluster, index)) if self.marked_replay != differed_at => {
                Marker::REPLAY.write(&self.shared, cluster, index).await
            }
            _ => true,
        };
        self.marked_replay = differed_at.filter(|_| is_marked);
        // A quarantine has its own alarm and remedy.
        let serves = self.shared.machine.borrow().quarantine.is_none();
        let sentence = differed_at.filter(|_| serves).map(|index| {
            format!(
                "the state machine has run the entries up to {index} again, with other results than the first time, and may give wrong \
                 answers. The program has changed, restores snapshots wrongly, or uses something besides the entries. Stop the clients, \
                 and follow \"A replay with other results\" in scripts/README.md"
            )
        });
        self.shared.alarm(REPLAY_ALARM, sentence);
    }

    /// The last entry that was compared in this generation of the history; 0: there is none.
    fn compared_since(&self, generation: u64) -> Index {
        let (then, compared_up_to) = self.compared_up_to;
        if then == generation {
            compared_up_to
        } else {
            0
        }
    }

    /// Whether the nodes are to be compared as of the entry at `index`. While they differ without a majority, this is so again
    /// and again, because a node that comes back may decide.
    fn is_due(&self, generation: u64, index: Index) -> bool {
        let compared_up_to = self.compared_since(generation);
        index > compared_up_to || (self.ties_in_a_row > 0 && index == compared_up_to)
    }

    /// Chooses the log index at which this node's state machine is next compared with those of the other nodes. Returns `(generation,
    /// index)`, or `None` if no comparison is due. The generation counts how often this node's history of results was reset, as after
    /// loading a snapshot.
    async fn next_to_compare(&self) -> Option<(u64, Index)> {
        let read_history = || {
            let history = locked(&self.shared.history);
            Some((history.beginnings(), history.newest()?, history.milestone()))
        };
        let (generation, newest, _) = read_history()?;
        // A state that is already known to be wrong is not compared again before it is replaced.
        if !self.is_due(generation, newest) || self.found_wrong_in == Some(generation) {
            return None;
        }
        // The other nodes may lag a little, so give them time to apply the same entries.
        tokio::time::sleep(COMPARE_DELAY).await;
        let (generation_after_delay, newest_after_delay, milestone) = read_history()?;
        // State hashes exist only at the ends of batches. In an idle cluster all nodes stop at the newest entry. Under load their
        // batches differ, so use the last milestone: an index at which every node ends a batch.
        let index = match newest_after_delay == newest {
            true => newest,
            false => milestone?,
        };
        let is_due = generation_after_delay == generation && self.is_due(generation, index);
        is_due.then_some((generation, index))
    }

    /// Checks whether this node's state machine has diverged. Compares its hashes (a `Mark`) as of the entry `index` with those of the
    /// voters. If a majority has other hashes, the state machine goes into quarantine: it answers no clients. If a majority agrees, a
    /// quarantine ends.
    ///
    /// `generation` counts the resets of this node's history of results. A tie is a difference in which no side has a majority.
    async fn compare(&mut self, generation: u64, index: Index) {
        let (after, own_mark) = {
            let history = locked(&self.shared.history);
            // The history has dropped this entry. Return here, because its empty mark would wrongly end a quarantine below.
            if !history.has(index, generation) {
                return;
            }
            // The range to compare begins after the last comparison, or where the history begins.
            let after = self.compared_since(generation).max(history.first());
            (after, history.mark(after, index))
        };
        if own_mark.is_empty() {
            // No hashes exist yet, as just after a snapshot was loaded. A wrong state has then been replaced, so its quarantine ends.
            self.compared_up_to = (generation, index);
            return quarantine::end(&self.shared, index);
        }
        let is_in_doubt = self.shared.machine.borrow().quarantine.is_some();
        let configuration = match is_in_doubt {
            true => quarantine::judges(&self.shared),
            false => self.shared.core().latest,
        };
        let replies = ask_others(&self.shared, configuration.all_voters(), (after, index)).await;
        let mut marks = BTreeMap::from_iter(replies.iter().map(|(node, it)| (*node, mark_of(it))));
        marks.insert(self.shared.id, own_mark.clone());
        // This resets the counter. The arms in which the series of ties goes on set it again.
        let earlier_ties = std::mem::take(&mut self.ties_in_a_row);
        match StateComparison::of(&configuration, self.shared.id, &marks) {
            // A majority agrees with this node. Clear the alarm about a tie.
            StateComparison::Alike => {
                self.compared_up_to = (generation, index);
                self.entries_differed = false;
                // The only voter is a majority alone, and cannot confirm its own replay.
                if !quarantine::is_only_voter(self.shared.id, &configuration)
                    && locked(&self.shared.history).confirm(index, generation)
                {
                    self.marked_replay = None;
                    Marker::REPLAY.remove(&self.shared).await;
                }
                self.shared.alarm(TORN_ALARM, None);
                quarantine::end(&self.shared, index);
            }
            // This node has diverged. `other` belongs to the majority, and is asked where the difference begins.
            StateComparison::Astray(other) => {
                self.found_wrong_in = Some(generation);
                self.quarantine("a majority", other, after, index).await;
            }
            // The only voter was wrong before, and differs again. It must not serve: a learner compares itself with the voters alone,
            // and would take the wrong state for the right one.
            StateComparison::Torn {
                other,
                is_final: true,
            } if is_in_doubt
                && quarantine::is_only_voter(self.shared.id, &self.shared.core().latest) =>
            {
                self.found_wrong_in = Some(generation);
                let name = self.shared.name_of(other);
                self.quarantine(&name, other, after, index).await;
            }
            // A first tie that the missing answers could still decide (`!is_final`): give those voters one more round.
            StateComparison::Torn { is_final, .. } if !is_final && earlier_ties == 0 => {
                self.ties_in_a_row = 1
            }
            // A tie with `other` that has lasted, or that no further answer can decide.
            StateComparison::Torn { other, is_final } => {
                self.ties_in_a_row = earlier_ties + 1;
                // The next comparison covers only the entries after `index`.
                self.compared_up_to = (generation, index);
                // No majority can show that this state is wrong, so it may serve clients like the others.
                if is_final {
                    quarantine::end(&self.shared, index);
                }
                let their_mark = marks.get(&other);
                let entries_differ = their_mark.is_some_and(|it| it.entries != own_mark.entries);
                // On the leader, this raises an alarm. It is renewed if the compared entries differ now, and did not the last time.
                self.warn_of_tie(other, after, index, entries_differ).await;
            }
            // Too few have answered.
            StateComparison::Open => self.ties_in_a_row = earlier_ties,
        }
    }

    /// Begins a quarantine, because this node differs from `other` as of the entry at `index`. The alarm calls the other side `whom`.
    async fn quarantine(&self, whom: &str, other: NodeId, after: Index, index: Index) {
        let history = locked(&self.shared.history).clone();
        let search = Box::pin(self.describe(&history, other, after, index));
        let difference = async { format!("{whom} {}", search.await) };
        quarantine::begin(&self.shared, other, index, difference).await;
    }

    /// This node and `other` differ as of the entry at `index`, and no majority decides. The leader raises an alarm that says where
    /// they part. It renews the alarm if the entries behind `after` differ (`differs`), and those of the last comparison did not.
    async fn warn_of_tie(&mut self, other: NodeId, after: Index, index: Index, differs: bool) {
        let is_news = differs && !self.entries_differed;
        self.entries_differed = differs;
        // The alarm about a replay knows more, and has other advice.
        let reports = self.shared.leads() && !self.shared.replay_differed();
        if reports && (is_news || !self.shared.has_alarm(TORN_ALARM)) {
            let history = locked(&self.shared.history).clone();
            let difference = self.describe(&history, other, after, index).await;
            let sentence = format!(
                "the state machines of this node and of {} differ {difference}. No majority of the voters \
                 agrees, so nobody can say which state is right. If that stays so while all voters run, correct \
                 the program, and then give the nodes, one after the other, an empty data directory. Save a snapshot first, wait each time \
                 until that node has caught up and the voters are complete, and never empty the only voter. {KEEP_FILES}",
                self.shared.name_of(other)
            );
            self.shared.alarm(TORN_ALARM, Some(sentence));
        }
    }

    /// Where this node and `other` part, and the probable cause, for people. They differ as of the entry at `index`, and
    /// `history` has what this node has answered up to there.
    async fn describe(
        &self,
        history: &OutcomeHistory,
        other: NodeId,
        after: Index,
        index: Index,
    ) -> String {
        in_time(index, async {
            let mut other = Peer::reach(&self.shared, other).await?;
            let (first, program) = other.find(history, after, index).await?;
            Ok(self.explain(history, first, &program).await)
        })
        .await
    }

    /// Builds the text of the alarm about diverged state machines: where this node and a peer first differ (`difference`), and the
    /// probable cause. `their_program` is the name and version of the peer's state machine. Commands and results may be private, so
    /// `write_details` puts them into a file, and the text only names that file.
    async fn explain(
        &self,
        history: &OutcomeHistory,
        difference: FirstDifference,
        their_program: &str,
    ) -> String {
        let location = match difference {
            // The results of the entry at `index` differ.
            FirstDifference::Entry { index, own, theirs } => {
                let summary = format!(
                    "answer here: {}\nanswer of the others: {}",
                    in_full(&own),
                    in_full(&theirs)
                );
                let details = self.write_details(index, index, &summary).await;
                // `entry` is a hash of the log entry itself.
                let what = match own.entry == theirs.entry {
                    true => format!(
                        "the answers were {} here and {} there",
                        size(&own),
                        size(&theirs)
                    ),
                    false => "the two logs have different entries there".to_owned(),
                };
                format!("from entry {index} on: {what}{details}")
            }
            // All results are the same. But the states, or the timers that the state machines have set, were the same at the index
            // `equal`, and are not at the index `differs`.
            FirstDifference::State {
                equal,
                differs,
                timers,
            } => {
                let summary = match timers {
                    None => "the answers were the same, and the states are not".to_owned(),
                    Some([own, theirs]) => format!(
                        "the answers were the same, and the timers are not: {} here, {} there",
                        timer(own),
                        timer(theirs)
                    ),
                };
                let details = self.write_details(equal + 1, differs, &summary).await;
                match equal + 1 == differs {
                    true => format!("from entry {differs} on: {summary}{details}"),
                    false => format!(
                        "from one of the entries {} to {differs} on: {summary}{details}",
                        equal + 1
                    ),
                }
            }
            // The difference is older than what both nodes remember.
            FirstDifference::Before(index) => format!("from an entry before {index} on"),
        };
        let own_program = history.program();
        // The same code gave different results, so it is probably not deterministic.
        if their_program == own_program {
            return format!(
                "{location}. Look for what the program uses besides the entries, such as clock or chance"
            );
        }
        format!(
            "{location}. The cause is probably that {own_program:?} runs here and {their_program:?} there"
        )
    }

    /// After the state machines of two nodes have diverged, writes a file for the operator into the data directory. It has the
    /// commands of the entries `first..=last`, and then `answers`, a text that describes the results on both nodes. Returns a sentence
    /// that names the file, to be appended to the alarm, or an empty string if the write failed.
    async fn write_details(&self, first: Index, last: Index, answers: &str) -> String {
        // Compaction may have removed some or all of these entries.
        let first_in_log = first.max(self.disk.reader.first());
        let read = match first_in_log <= last {
            true => self.disk.read(first_in_log, last, DETAILS_BYTES).await,
            false => Ok(Vec::new()),
        };
        let mut content = String::new();
        for entry in read.unwrap_or_default() {
            if let Payload::Command(command) = &entry.payload {
                let command = excerpt(&command.bytes, COMMAND_BYTES);
                let _ = writeln!(content, "entry {}: {command}", entry.index);
            }
        }
        if content.is_empty() {
            let _ = writeln!(content, "entry {first}: not in the log any more");
        }
        let path = self.shared.config.data_dir.join(DETAILS);
        match tokio::fs::write(&path, content + answers + "\n").await {
            Ok(()) => format!(". {} has the command and the answers", path.display()),
            Err(error) => {
                say!(warn, "COMPARE", "cannot write {}: {error}", path.display());
                String::new()
            }
        }
    }
}

/// What `search` finds within the time that it may take. Without it, two nodes differ as of the entry at `index`.
async fn in_time(index: Index, search: impl Future<Output = Result<String, String>>) -> String {
    let reason = match timeout(DESCRIBE_DEADLINE, search).await {
        Ok(Ok(found)) => return found,
        Ok(Err(reason)) => reason,
        Err(_) => "it took too long".to_owned(),
    };
    say!(debug, "COMPARE", "no first difference was found: {reason}");
    format!("at entry {index} or before")
}

/// Where two nodes part.
enum FirstDifference {
    /// The first entry, or its outcome, that differs.
    Entry {
        index: Index,
        own: Answered,
        theirs: Answered,
    },
    /// The outcomes are the same. So were the states after the first of these entries, and not after the second.
    State {
        equal: Index,
        differs: Index,
        /// Only the timers differ: that of this node, and that of the other one.
        timers: Option<[u64; 2]>,
    },
    /// Before all entries that both nodes remember.
    Before(Index),
}

/// Another node that is asked.
struct Peer<'a> {
    shared: &'a DaemonState,
    id: NodeId,
    client: PeerClient<Channel>,
}

impl Peer<'_> {
    async fn reach(shared: &DaemonState, id: NodeId) -> Result<Peer<'_>, String> {
        let client = connect(shared, id, ROUND_TRIP_DEADLINE).await?;
        Ok(Peer { shared, id, client })
    }

    async fn ask(
        &mut self,
        after: Index,
        index: Index,
    ) -> Result<pb::CompareOutcomesReply, String> {
        let request = pb::CompareOutcomesRequest {
            cluster_id: self.shared.cluster_bytes(),
            node_id: wire::id_bytes(self.id.0),
            index,
            after,
        };
        let asked = self.client.compare_outcomes(request);
        net::reply_within(ROUND_TRIP_DEADLINE, asked, "no answer").await
    }

    /// Finds where this node's state machine and the peer's first diverged. They agreed up to the index `after`, and differ at
    /// `index`. `history` has this node's recent results. Returns the difference, and the name and version of the peer's state
    /// machine.
    async fn find(
        &mut self,
        history: &OutcomeHistory,
        after: Index,
        index: Index,
    ) -> Result<(FirstDifference, String), String> {
        let theirs = self.ask(after, index).await?;
        // `answered` is the peer's result of the entry `index`. Without it, its history cannot be searched.
        if theirs.answered.is_none() {
            return Err("it does not know what was answered".to_owned());
        }
        let program = mark_of(&theirs).program;
        // Search only the range that both nodes still remember: the entries after `search_after`.
        let search_after = after.max(theirs.first).max(history.first()).min(index);
        // Binary search for the first entry with a different result. `mark.entries` is a hash of the entries with their results.
        let results_hash = |mark: &Mark| mark.entries;
        let candidates = (search_after + 1..=index).collect();
        let Some((_, first_differing)) = self
            .search(history, search_after, candidates, results_hash)
            .await?
        else {
            // All results are the same, so the difference must be in the hashes of the states, or in the timers.
            return Ok((
                self.find_in_states(history, search_after, index).await?,
                program,
            ));
        };
        // Get both results of that entry, for the report.
        let index = first_differing;
        let theirs = self.ask(index - 1, index).await?.answered;
        let both = history.answered(index).zip(theirs);
        let (own, theirs) = both.ok_or("the entry is forgotten")?;
        // Convert the peer's result from protobuf.
        let kind = u8::try_from(theirs.kind).ok();
        let theirs = Answered {
            entry: theirs.entry,
            kind: kind.and_then(OutcomeKind::from_code),
            length: theirs.length,
            text: theirs.text.into(),
        };
        Ok((FirstDifference::Entry { index, own, theirs }, program))
    }

    /// This node and the peer have the same results for the entries `after + 1..=index`, yet their state machines differ. Finds the
    /// last index at which they are known to be `equal`, and the first at which one `differs`. The first pass compares the hashes of
    /// their states, and the second the timers that they have set. Both values exist only at the ends of batches.
    async fn find_in_states(
        &mut self,
        history: &OutcomeHistory,
        after: Index,
        index: Index,
    ) -> Result<FirstDifference, String> {
        for compares_timers in [false, true] {
            let compared_value = |mark: &Mark| {
                // Both are `None` if the mark comes from another version of the state machine, whose values cannot be compared.
                let [state_hash, timer] = mark.said_as(history.program());
                if compares_timers { timer } else { state_hash }
            };
            if compared_value(&history.mark(after, index)).is_none() {
                continue; // The state machine does not report this value.
            }
            // Coarse search among the milestones: the indexes at which every node ends a batch.
            let [milestones, _] = history.states(after, index);
            let Some((equal, differs)) = self
                .search(history, after, milestones, compared_value)
                .await?
            else {
                continue;
            };
            // Fine search in that range, among all ends of this node's batches.
            let [_, batch_ends] = history.states(equal, differs);
            let narrower = self
                .search(history, equal, batch_ends, compared_value)
                .await?;
            let (equal, differs) = narrower.unwrap_or((equal, differs));
            // Get both timers, for the report.
            let theirs = mark_of(&self.ask(equal, differs).await?);
            let timers = history.mark(equal, differs).timer_ms.zip(theirs.timer_ms);
            return Ok(FirstDifference::State {
                equal,
                differs,
                timers: timers.filter(|_| compares_timers).map(Into::into),
            });
        }
        // Nothing was found, so the difference is older than this range.
        Ok(FirstDifference::Before(after + 1))
    }

    /// Binary search for the first of the log indexes in `candidates` at which this node's state machine and the peer's differ. They
    /// are known to agree at `after`. Each step asks the peer for its hashes (a `Mark`) at one index, and `hash_of` picks the hash to
    /// compare.
    ///
    /// Returns the last index that agrees, and the first that differs. Returns `None` if no difference was found.
    async fn search(
        &mut self,
        history: &OutcomeHistory,
        after: Index,
        mut candidates: Vec<Index>,
        hash_of: impl Fn(&Mark) -> Option<u64>,
    ) -> Result<Option<(Index, Index)>, String> {
        let mut last_equal = after;
        // The nodes agree at `candidates[..low]`, and differ at `candidates[high]`, if that exists.
        let (mut low, mut high) = (0, candidates.len());
        // Limits the number of requests to the peer.
        for _ in 0..COMPARE_QUESTIONS {
            if low >= high {
                break;
            }
            // Until a difference is found, test the last index: if the nodes agree there, the search is over.
            let tested = match high == candidates.len() {
                true => high - 1,
                false => (low + high) / 2,
            };
            let index = candidates[tested];
            let theirs = mark_of(&self.ask(after, index).await?);
            match hash_of(&history.mark(after, index)).zip(hash_of(&theirs)) {
                Some((own, theirs)) if own == theirs => (low, last_equal) = (tested + 1, index),
                Some(_) => high = tested,
                // One of the nodes has no hash for this index, so it cannot be tested.
                None => {
                    candidates.remove(tested);
                    high -= 1;
                }
            }
        }
        Ok(candidates.get(high).map(|differs| (last_equal, *differs)))
    }
}

fn timer(timer_ms: u64) -> String {
    match timer_ms {
        0 => "none".to_owned(),
        ms => format!("log time {ms} ms"),
    }
}

/// The kind and the length of an answer, without what clients read.
fn size(answered: &Answered) -> String {
    format!("{:?} of length {}", name(answered.kind), answered.length)
}

fn name(kind: Option<OutcomeKind>) -> &'static str {
    match kind {
        Some(OutcomeKind::Ok) => "ok",
        Some(OutcomeKind::Rejected) => "rejected",
        Some(OutcomeKind::NotFound) => "not found",
        Some(OutcomeKind::AlreadyApplied) => "applied before",
        None => "not run",
    }
}

fn in_full(answered: &Answered) -> String {
    let more = match answered.length as usize > answered.text.len() {
        true => format!("... ({} bytes)", answered.length),
        false => String::new(),
    };
    let text = excerpt(&answered.text, COMMAND_BYTES);
    format!("{} {text}{more}", name(answered.kind))
}

/// The beginning of a text, in one line and without control characters.
fn excerpt(bytes: &[u8], most: usize) -> String {
    let excerpt = String::from_utf8_lossy(&bytes[..bytes.len().min(most)]);
    let more = if bytes.len() > most { "..." } else { "" };
    format!("{excerpt:?}{more}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule: deviating state. The alarm must not wait for another node.
    #[tokio::test]
    async fn the_search_for_the_first_difference_has_an_end() {
        let found = in_time(7, std::future::pending()).await;
        assert_eq!(found, "at entry 7 or before");
    }
}
