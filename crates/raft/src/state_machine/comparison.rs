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

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use raft_core::outcome_history::Answered;
use raft_core::sessions::OutcomeKind;
use raft_core::{Configuration, Index, Mark, NodeId, OutcomeHistory, Payload, StateComparison};
use tokio::time::timeout;
use tonic::transport::Channel;
use wire::raft as pb;
use wire::raft::peer_client::PeerClient;

use crate::limits::{
    COMPARE_DEADLINE, COMPARE_DELAY, COMPARE_INTERVAL, COMPARE_QUESTIONS, DESCRIBE_DEADLINE,
    MAX_TITLE_CHARS,
};
use crate::locked;
use crate::net;
use crate::node::disk::Disk;
use crate::node::links::connect;
use crate::say;
use crate::shared::DaemonState;
use crate::state_machine::quarantine;

/// Name of the alarm while nodes differ and no majority agrees.
const TORN_ALARM: &str = "outcomes-differ";

/// This file in the data directory has the first command that differed, and both answers.
const DETAILS: &str = "deviation.txt";

/// That file has commands of so many bytes together, and so many bytes of each.
const DETAILS_BYTES: usize = 64 << 10;
const COMMAND_BYTES: usize = 1024;

/// Answers another node that compares its state machine with this one (rule: deviating state): hashes of the outcomes and of the state
/// as of the entry `request.index`, and the beginning of that entry's own outcome. A node whose state is in doubt (quarantine) gives an
/// empty answer, so that it decides about no other one.
pub fn answer(
    shared: &DaemonState,
    request: &pb::CompareOutcomesRequest,
) -> pb::CompareOutcomesReply {
    if shared.machine.borrow().quarantine.is_some() {
        return pb::CompareOutcomesReply::default();
    }
    let history = locked(&shared.history);
    let mark = history.mark(request.after, request.index);
    let answered = history.answered(request.index);
    pb::CompareOutcomesReply {
        hash: mark.outcomes,
        entries: mark.entries,
        state: mark.state,
        timer_ms: mark.timer_ms,
        first: history.first(),
        answered: answered.map(|answered| pb::AnsweredEntry {
            entry: answered.entry,
            kind: answered.kind.map_or(0, |kind| i32::from(kind.code())),
            length: answered.length,
            text: answered.text.into(),
        }),
        program: history.program().to_owned(),
    }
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
    compared: (u64, Index),
    /// The generation in which the state was found to be wrong. Nothing is compared before the next one.
    found_wrong_in: Option<u64>,
    /// So often in a row, this node has differed from another one and there was no majority.
    undecided: u32,
    /// At the last comparison without a majority, entries differed that had not been compared before.
    differed: bool,
}

impl Comparison {
    /// `disk` has the commands that are shown to a person.
    pub fn new(shared: Arc<DaemonState>, disk: Disk) -> Comparison {
        Comparison {
            shared,
            disk,
            compared: (0, 0),
            found_wrong_in: None,
            undecided: 0,
            differed: false,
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
        }
    }

    /// The last entry that was compared in this generation of the history; 0: there is none.
    fn compared_since(&self, generation: u64) -> Index {
        let (then, compared) = self.compared;
        if then == generation { compared } else { 0 }
    }

    /// Whether the nodes are to be compared as of the entry at `index`. While they differ without a majority, this is so again
    /// and again, because a node that comes back may decide.
    fn is_due(&self, generation: u64, index: Index) -> bool {
        let compared = self.compared_since(generation);
        index > compared || (self.undecided > 0 && index == compared)
    }

    /// Chooses the entry as of which this node's state machine is compared with the others next. If nobody writes, that is the newest one.
    /// Otherwise it is the last milestone: an entry at which every node ends a batch. Returns it with the generation of the history, which
    /// changes when the history begins anew. `None`: there is nothing new to compare.
    async fn next_to_compare(&self) -> Option<(u64, Index)> {
        let look = || {
            let history = locked(&self.shared.history);
            Some((history.beginnings(), history.newest()?, history.milestone()))
        };
        let (generation, newest, _) = look()?;
        if !self.is_due(generation, newest) || self.found_wrong_in == Some(generation) {
            return None;
        }
        // The others may be a little behind, and get time to catch up.
        tokio::time::sleep(COMPARE_DELAY).await;
        let (later_generation, still_newest, milestone) = look()?;
        let index = match still_newest == newest {
            true => newest,
            false => milestone?,
        };
        let is_due = later_generation == generation && self.is_due(generation, index);
        is_due.then_some((generation, index))
    }

    /// Compares this node's state machine with those of the voters, as of the entry at `index`, and acts on the result. If a majority
    /// says something else, the state machine goes into quarantine. If it agrees, a quarantine ends. A `Mark` is a node's hashes of
    /// its outcomes and its state. `generation` changes when the history of outcomes begins anew.
    async fn compare(&mut self, generation: u64, index: Index) {
        let (after, own) = {
            let history = locked(&self.shared.history);
            // An entry that is forgotten must not pass for one at which there is nothing to compare: that ends a quarantine.
            if !history.has(index, generation) {
                return;
            }
            let after = self.compared_since(generation).max(history.first());
            (after, history.mark(after, index))
        };
        if own.is_empty() {
            // There is nothing to compare before the next entry. If the state was wrong, it is that of another node by now.
            self.compared = (generation, index);
            return quarantine::end(&self.shared, index);
        }
        let configuration = self.shared.core().latest;
        let mut marks = self.ask_voters(&configuration, after, index).await;
        marks.insert(self.shared.id, own.clone());
        let undecided = std::mem::take(&mut self.undecided);
        match StateComparison::of(&configuration, self.shared.id, &marks) {
            StateComparison::Alike => {
                self.compared = (generation, index);
                self.differed = false;
                self.shared.alarm(TORN_ALARM, None);
                quarantine::end(&self.shared, index);
            }
            // `other` belongs to a majority that says something else.
            StateComparison::Astray(other) => {
                self.found_wrong_in = Some(generation);
                let history = locked(&self.shared.history).clone();
                let difference = Box::pin(self.describe(&history, other, after, index));
                quarantine::begin(&self.shared, other, difference).await;
            }
            // `Torn`: nodes differ, and there is no majority. Those that have not answered yet get one more round to decide it.
            StateComparison::Torn { is_final, .. } if !is_final && undecided == 0 => {
                self.undecided = 1
            }
            StateComparison::Torn { other, is_final } => {
                self.undecided = undecided + 1;
                // The next difference is looked for behind this one.
                self.compared = (generation, index);
                if is_final {
                    // No majority says that this state is wrong, and the others answer clients, too.
                    quarantine::end(&self.shared, index);
                }
                let theirs = marks.get(&other);
                let differs = theirs.is_some_and(|it| it.entries != own.entries);
                self.warn_of_tie(other, after, index, differs).await;
            }
            // Too few have answered.
            StateComparison::Open => self.undecided = undecided,
        }
    }

    /// Asks all other voters at the same time for their hashes as of the entry at `index`, and of the entries behind `after`. Those
    /// that do not answer in time are left out.
    async fn ask_voters(
        &self,
        configuration: &Configuration,
        after: Index,
        index: Index,
    ) -> BTreeMap<NodeId, Mark> {
        let mut asked = Vec::new();
        for node in configuration.all_voters() {
            if node != self.shared.id {
                let shared = self.shared.clone();
                let question =
                    async move { Peer::reach(&shared, node).await?.ask(after, index).await };
                asked.push((node, tokio::spawn(timeout(COMPARE_DEADLINE, question))));
            }
        }
        let mut marks = BTreeMap::new();
        for (node, asking) in asked {
            match asking.await {
                Ok(Ok(Ok(reply))) => drop(marks.insert(node, mark_of(&reply))),
                Ok(Ok(Err(reason))) => say!(debug, "COMPARE", "{node}: {reason}"),
                _ => {}
            }
        }
        marks
    }

    /// This node and `other` differ as of the entry at `index`, and no majority decides. The leader raises an alarm that says where
    /// they part. It renews the alarm if the entries behind `after` differ (`differs`), and those of the last comparison did not.
    async fn warn_of_tie(&mut self, other: NodeId, after: Index, index: Index, differs: bool) {
        let is_news = differs && !self.differed;
        self.differed = differs;
        if self.shared.leads() && (is_news || !self.shared.has_alarm(TORN_ALARM)) {
            let history = locked(&self.shared.history).clone();
            let difference = self.describe(&history, other, after, index).await;
            let sentence = format!(
                "the state machines of this node and of {} differ {difference}. No majority of the voters \
                 agrees, so nobody can say which state is right. If that stays so while all voters run, correct \
                 the program, and then give the nodes, one after the other, an empty data directory",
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

    /// Describes for an alarm where this node's state machine and another one `first` differ, and the probable cause. `program` is the name
    /// and version of the other one. The commands and answers themselves may be private, so they go to a file, which the text names.
    async fn explain(
        &self,
        history: &OutcomeHistory,
        first: FirstDifference,
        program: &str,
    ) -> String {
        let text = match first {
            FirstDifference::Entry { index, own, theirs } => {
                let answers = format!(
                    "answer here: {}\nanswer of the others: {}",
                    in_full(&own),
                    in_full(&theirs)
                );
                let details = self.write_details(index, index, &answers).await;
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
            FirstDifference::State {
                equal,
                differs,
                timers,
            } => {
                let answers = match timers {
                    None => "the answers were the same, and the states are not".to_owned(),
                    Some([own, theirs]) => format!(
                        "the answers were the same, and the timers are not: {} here, {} there",
                        timer(own),
                        timer(theirs)
                    ),
                };
                let details = self.write_details(equal + 1, differs, &answers).await;
                match equal + 1 == differs {
                    true => format!("from entry {differs} on: {answers}{details}"),
                    false => format!(
                        "from one of the entries {} to {differs} on: {answers}{details}",
                        equal + 1
                    ),
                }
            }
            FirstDifference::Before(index) => format!("from an entry before {index} on"),
        };
        let own = history.program();
        if program == own {
            return format!(
                "{text}. Look for what the program uses besides the entries, such as clock or chance"
            );
        }
        format!("{text}. The cause is probably that {own:?} runs here and {program:?} there")
    }

    /// Writes a file for a person who looks into a difference between nodes: the commands of the entries `first` to `last`, as far as the
    /// log still has them, and the text `answers`. Returns a sentence that names the file, to be appended to an alarm, or nothing if that
    /// failed.
    async fn write_details(&self, first: Index, last: Index, answers: &str) -> String {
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
        let client = connect(shared, id, COMPARE_DEADLINE).await?;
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
        net::reply_within(COMPARE_DEADLINE, asked, "no answer").await
    }

    /// Finds the first difference between this node's `history` of outcomes and the peer's. They were the same up to the entry at
    /// `after`, and differ as of `index`. It first searches for an entry whose outcome differs, and then for one after which the
    /// states do. Also returns the name and version of the peer's program.
    async fn find(
        &mut self,
        history: &OutcomeHistory,
        after: Index,
        index: Index,
    ) -> Result<(FirstDifference, String), String> {
        let theirs = self.ask(after, index).await?;
        if theirs.answered.is_none() {
            return Err("it does not know what was answered".to_owned());
        }
        let program = mark_of(&theirs).program;
        // Both nodes still remember the entries behind this one.
        let first = after.max(theirs.first).max(history.first()).min(index);
        let outcomes = |mark: &Mark| mark.entries;
        let all = (first + 1..=index).collect();
        let Some((_, index)) = self.search(history, first, all, outcomes).await? else {
            return Ok((self.find_in_states(history, first, index).await?, program));
        };
        // This asks about that one entry alone.
        let theirs = self.ask(index - 1, index).await?.answered;
        let both = history.answered(index).zip(theirs);
        let (own, theirs) = both.ok_or("the entry is forgotten")?;
        let kind = u8::try_from(theirs.kind).ok();
        let theirs = Answered {
            entry: theirs.entry,
            kind: kind.and_then(OutcomeKind::from_code),
            length: theirs.length,
            text: theirs.text.into(),
        };
        Ok((FirstDifference::Entry { index, own, theirs }, program))
    }

    /// This node and the peer have the same outcomes for the entries behind `first`, up to `index`. Finds out between which entries
    /// the hashes of their states begin to differ, or else their timers. A state machine reports these only at the end of a batch.
    async fn find_in_states(
        &mut self,
        history: &OutcomeHistory,
        first: Index,
        index: Index,
    ) -> Result<FirstDifference, String> {
        for is_timer in [false, true] {
            let value = |mark: &Mark| {
                let [state_hash, timer] = mark.said_as(history.program());
                if is_timer { timer } else { state_hash }
            };
            if value(&history.mark(first, index)).is_none() {
                continue; // The program does not report this.
            }
            // Under load the two nodes end their batches at different entries, except at milestones. So those are searched first.
            let [milestones, _] = history.states(first, index);
            let Some((equal, differs)) = self.search(history, first, milestones, value).await?
            else {
                continue;
            };
            let [_, all] = history.states(equal, differs);
            let closer = self.search(history, equal, all, value).await?;
            let (equal, differs) = closer.unwrap_or((equal, differs));
            let theirs = mark_of(&self.ask(equal, differs).await?);
            let timers = history.mark(equal, differs).timer_ms.zip(theirs.timer_ms);
            return Ok(FirstDifference::State {
                equal,
                differs,
                timers: timers.filter(|_| is_timer).map(Into::into),
            });
        }
        Ok(FirstDifference::Before(first + 1))
    }

    /// A binary search among `entries` for the first one as of which this node and the peer differ. `value` picks the hash to compare from
    /// what each node says. Entries for which one of them has none are dropped. Returns the last entry that is the same, or `after`, and
    /// the first that differs. `None`: they do not differ at the last entry.
    async fn search(
        &mut self,
        history: &OutcomeHistory,
        after: Index,
        mut entries: Vec<Index>,
        value: impl Fn(&Mark) -> Option<u64>,
    ) -> Result<Option<(Index, Index)>, String> {
        let mut equal = after;
        // Those before `low` are the same, and the one at `high` differs.
        let (mut low, mut high) = (0, entries.len());
        for _ in 0..COMPARE_QUESTIONS {
            if low >= high {
                break;
            }
            // The last one comes first: it tells whether there is a difference.
            let middle = match high == entries.len() {
                true => high - 1,
                false => (low + high) / 2,
            };
            let index = entries[middle];
            let theirs = mark_of(&self.ask(after, index).await?);
            match value(&history.mark(after, index)).zip(value(&theirs)) {
                Some((own, theirs)) if own == theirs => (low, equal) = (middle + 1, index),
                Some(_) => high = middle,
                None => {
                    entries.remove(middle);
                    high -= 1;
                }
            }
        }
        Ok(entries.get(high).map(|differs| (equal, *differs)))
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
