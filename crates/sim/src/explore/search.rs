//! Searches all states in breadth, so that the first violation that is found has the shortest possible way to
//! it.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::time::Instant;

use raft_core::{Configuration, Entry, Message, Payload, RoleName};

use super::bounds::{Bounds, MAX_IN_FLIGHT, MAX_NODES, Report, Start, Violation};
use super::history::{EntryNumber, EntryTable, History, NodeFacts, logs_match};
use super::intern::{Folding, Interner};
use super::node::{Node, Outcome, log, number};
use super::state::{ClusterState, Envelope, MAX_FRESH, NONE, Step, WRITE, fixed, listed, writer};
use super::trace;

/// The step by which a state was first reached.
#[derive(Clone, Copy)]
struct Origin {
    parent: u32,
    actor: u8,
    step: Step,
}

/// The result of a node's step, with numbers in place of values.
struct StepResult {
    node: u32,
    sent: Vec<u32>,
    read: Option<Option<u64>>,
}

/// The result of a step, or the rule that the step breaks.
type Computed = Result<Arc<StepResult>, String>;

#[derive(Default)]
struct Search {
    bounds: Bounds,
    nodes: Interner<Node>,
    facts: Vec<NodeFacts>,
    envelopes: Interner<Envelope>,
    entries: Interner<Entry>,
    histories: Interner<History>,
    first_configuration: Arc<Configuration>,
    results: HashMap<(u32, Step), Computed, BuildHasherDefault<Folding>>,
    matched: HashSet<(u32, u32), BuildHasherDefault<Folding>>,
    states: HashSet<ClusterState, BuildHasherDefault<Folding>>,
    origins: Vec<Origin>,
    report: Report,
}

/// Visits every state within the bounds.
pub(super) fn search(bounds: &Bounds) -> Report {
    let began = Instant::now();
    let mut search = Search::new(bounds.clone());
    let violation = search.run();
    search.report.violation = violation;
    search.report.states = search.states.len();
    search.report.node_states = search.nodes.len();
    search.report.took = began.elapsed();
    search.report
}

impl Search {
    /// A search that has not visited any state yet.
    fn new(bounds: Bounds) -> Search {
        assert!(bounds.nodes <= MAX_NODES && bounds.in_flight <= MAX_IN_FLIGHT);
        let report = Report {
            bounds: bounds.clone(),
            ..Report::default()
        };
        Search {
            first_configuration: Node::first(&bounds)[0].disk.snapshot.configuration.clone(),
            bounds,
            report,
            ..Search::default()
        }
    }

    /// The state with which every exploration begins.
    fn first(&mut self) -> ClusterState {
        let mut nodes = [NONE; MAX_NODES];
        for (actor, node) in Node::first(&self.bounds).into_iter().enumerate() {
            nodes[actor] = self.number_node(node);
        }
        ClusterState {
            nodes,
            fresh: [NONE; MAX_FRESH],
            delayed: [NONE; MAX_IN_FLIGHT],
            history: self.histories.number(History::default()).0,
            budget_left: self.bounds.budget,
        }
    }

    /// The model checker's breadth-first search through all states of a small cluster. Returns the first violation of a safety
    /// property; `None` if all states were visited, or the limit of states is reached. Each state gets a number.
    /// `origins[number]` is the step that first led to it, from which the path to a violation is rebuilt. An `actor` is the
    /// number of the node that takes a step.
    fn run(&mut self) -> Option<Violation> {
        let initial = self.first();
        // A placeholder for the initial state, number 0, to which no step leads.
        let root = Origin {
            parent: 0,
            actor: 0,
            step: Step::Timeout,
        };
        self.states.insert(initial);
        self.origins.push(root);
        let mut level = vec![(initial, 0)];
        while !level.is_empty() {
            let mut next_level = Vec::new();
            for (state, number) in level {
                for (actor, step) in self.steps(&state) {
                    // If all nodes are voters, the initial state is symmetric. So it is enough that actor 0 takes the first step.
                    if number == 0 && actor > 0 && self.bounds.start == Start::AllVote {
                        continue;
                    }
                    let origin = Origin {
                        parent: number,
                        actor: u8::try_from(actor).unwrap_or(u8::MAX),
                        step,
                    };
                    // Adds the resulting state to `next_level`, if it is new.
                    if let Err(property) = self.take_step(&state, origin, &mut next_level) {
                        return Some(self.violation(property, origin));
                    }
                }
                if self.states.len() >= self.bounds.states {
                    return None;
                }
            }
            self.report.depth += usize::from(!next_level.is_empty());
            level = next_level;
        }
        self.report.exhausted = true;
        None
    }

    /// Lists all steps that the model checker can take from this state of the cluster, each with the number of the node that it
    /// happens to (`actor`). `budget` says how often each kind of event may still happen.
    fn steps(&self, state: &ClusterState) -> Vec<(usize, Step)> {
        let budget = &state.budget_left;
        // `fresh` lists the messages and disk writes that were just issued. Before anything else happens, the search decides for
        // the first of them whether it is delivered, delayed or lost.
        if state.fresh[0] != NONE {
            return self.steps_for_first_fresh(state);
        }
        let mut steps = Vec::new();
        for actor in 0..self.bounds.nodes {
            // A state holds only an id for each node. `facts` is a summary of that node.
            let facts = &self.facts[state.nodes[actor] as usize];
            if facts.retired {
                continue; // It has left the cluster for good.
            }
            // The oldest pending disk write completes, or all of them do.
            if facts.pending_writes > 0 {
                steps.push((actor, Step::Persist { all: false }));
            }
            if facts.pending_writes > 1 {
                steps.push((actor, Step::Persist { all: true }));
            }
            if facts.role == RoleName::Leader {
                if self.bounds.heartbeats {
                    steps.push((actor, Step::Heartbeat));
                }
                // `Silence`: the leader hears from nobody for an election timeout. With a pending write, its disk would count as
                // hanging after that time, and that case is left to the random simulator (rule: sick disk).
                if budget.silences > 0 && facts.pending_writes == 0 {
                    steps.push((actor, Step::Silence));
                }
                if budget.entries > 0 {
                    steps.push((actor, Step::Put));
                }
                if budget.leaves > 0 {
                    let leavers = 0..u8::try_from(self.bounds.nodes).unwrap_or(u8::MAX);
                    steps.extend(leavers.map(|leaver| (actor, Step::Leave { leaver })));
                }
                if budget.transfers > 0 {
                    steps.push((actor, Step::Transfer));
                }
            } else if facts.term < self.bounds.terms && budget.campaigns > 0 {
                steps.push((actor, Step::Timeout)); // Its election timer expires.
            }
            if budget.reads > 0 {
                steps.push((actor, Step::Read));
            }
            if budget.crashes > 0 {
                // Any number of the parts of its waiting writes may have reached the disk.
                let parts = 0..=u8::try_from(facts.pending_write_parts).unwrap_or(u8::MAX);
                steps.extend(parts.map(|parts| (actor, Step::Crash { parts })));
            }
        }
        // Any delayed message may arrive now.
        for message in listed(&state.delayed) {
            let to = self.envelopes.get(message).to;
            steps.push((to, Step::deliver(message)));
        }
        steps
    }

    /// In the model checker, `state.fresh` lists the ids of the messages and disk writes that were just issued. Returns all steps
    /// that can happen to the first of them, each with the number of the node that it concerns.
    fn steps_for_first_fresh(&self, state: &ClusterState) -> Vec<(usize, Step)> {
        let first = state.fresh[0];
        // A disk write of the node `actor`: it completes now, or stays pending (`Hold`).
        if let Some(actor) = writer(first) {
            return vec![(actor, Step::Persist { all: true }), (actor, Step::Hold)];
        }
        let message = first;
        let to = self.envelopes.get(message).to;
        let mut steps = vec![Step::deliver(message), Step::Lose { message }];
        // The message can also be delayed, if the list of delayed messages has room and does not hold it yet.
        let delayed_count = listed(&state.delayed).count();
        if delayed_count < self.bounds.in_flight && listed(&state.delayed).all(|one| one != message)
        {
            steps.push(Step::Delay { message });
            // If the budget allows one more duplicate: it arrives now, and a copy is delayed.
            if state.budget_left.duplicates > 0 {
                steps.push(Step::Deliver {
                    message,
                    again: true,
                });
            }
        }
        steps.into_iter().map(|step| (to, step)).collect()
    }

    /// Takes one step of the model checker's breadth-first search from `state`. `origin` says which step, and on which node
    /// (`actor`). If the resulting state was not seen before, it gets the next number, and is added to `next_level`. Also updates
    /// the statistics in `report`. The error describes a safety property that the step violates.
    fn take_step(
        &mut self,
        state: &ClusterState,
        origin: Origin,
        next_level: &mut Vec<(ClusterState, u32)>,
    ) -> Result<(), String> {
        let (actor, step) = (origin.actor as usize, origin.step);
        let Some((after, result)) = self.state_after(state, actor, step)? else {
            self.report.steps_beyond_last_term += 1; // The step would exceed the highest term that is searched, and is not taken.
            return Ok(());
        };
        *self.report.actions.entry(step.name()).or_default() += 1;
        // Complete the new state with the messages that the step has sent or consumed.
        let reached = self.update_messages(state, after, step, &result);
        self.report.transitions += 1;
        if self.states.insert(reached) {
            let number = u32::try_from(self.origins.len()).unwrap_or(u32::MAX);
            next_level.push((reached, number));
            self.origins.push(origin); // To rebuild the path to a violation later.
            self.count_events(state, &reached);
        }
        Ok(())
    }

    /// Applies `step` to the node with the number `actor` in this state of the model checker, and checks all safety properties.
    /// Returns the new state, whose lists of messages the caller must still update, and the node's result, which has the messages
    /// that it sends. Returns `None` if the step exceeds the highest term that is searched. The error describes the violated
    /// property.
    ///
    /// To be small, a state holds only ids. They are resolved in `self.facts` (a summary of each node) and in `self.histories`
    /// (the past leaders, committed entries and open reads, which the checks need).
    fn state_after(
        &mut self,
        state: &ClusterState,
        actor: usize,
        step: Step,
    ) -> Result<Option<(ClusterState, Arc<StepResult>)>, String> {
        // Losing or delaying a message, and delaying a disk write (`Hold`), change no node.
        if matches!(step, Step::Lose { .. } | Step::Delay { .. } | Step::Hold) {
            let nothing = StepResult {
                node: state.nodes[actor],
                sent: Vec::new(),
                read: None,
            };
            return Ok(Some((*state, Arc::new(nothing))));
        }
        let result = self.node_step(state.nodes[actor], step)?;
        let mut after = *state;
        after.nodes[actor] = result.node;
        if self.facts[result.node as usize].term > self.bounds.terms {
            return Ok(None);
        }
        step.spend(&mut after.budget_left); // One event of this kind less may still happen.
        // A read must include all that was committed when it began, which `read_floors` remembers. A crash cancels an open read.
        let old_history = self.histories.get(state.history);
        let mut history = History::clone(old_history);
        if step == Step::Read {
            history.begin_read(actor);
        }
        if let Some(index) = result.read {
            history.check_read_answer(actor, index)?;
        }
        if matches!(step, Step::Crash { .. }) {
            history.read_floors[actor] = None;
        }
        let facts: Vec<&NodeFacts> = after.nodes[..self.bounds.nodes]
            .iter()
            .map(|node| &self.facts[*node as usize])
            .collect();
        let entries = EntryTable {
            entries: &self.entries,
            first_configuration: &self.first_configuration,
        };
        history.check_step(actor, &facts, &entries)?;
        if history != **old_history {
            after.history = self.histories.number(history).0; // The id of the changed history.
        }
        self.check_logs_match(&after, actor)?;
        Ok(Some((after, result)))
    }

    /// Checks log matching (§5.3) between the node with the number `actor` and each other node of this state of the
    /// search, for their logs in memory and on disk. A state holds numbers that stand for nodes, and a pair of those
    /// that was compared before (`matched`) is not compared again.
    fn check_logs_match(&mut self, state: &ClusterState, actor: usize) -> Result<(), String> {
        let own = state.nodes[actor];
        for (position, other) in state.nodes[..self.bounds.nodes].iter().enumerate() {
            let pair = (own.min(*other), own.max(*other));
            if position != actor && !self.matched.contains(&pair) {
                let (ours, theirs) = (&self.facts[own as usize], &self.facts[*other as usize]);
                for log in [&ours.log, &ours.disk] {
                    logs_match(log, &theirs.log, &self.entries)?;
                    logs_match(log, &theirs.disk, &self.entries)?;
                }
                self.matched.insert(pair);
            }
        }
        Ok(())
    }

    /// Applies one step of the model checker to one node, and returns the node afterwards with the messages that it sends. Nodes
    /// and messages are interned: `node` is an id in `self.nodes`, and `message` an id in `self.envelopes`. The result depends
    /// only on the node and the step, so it is cached in `self.results`. The error describes a rule that the step breaks.
    fn node_step(&mut self, node: u32, step: Step) -> Computed {
        // For the cache key, ignore whether a duplicate of the message will arrive later. That makes no difference to the node.
        let key = match step {
            Step::Deliver { message, .. } => Step::deliver(message),
            other => other,
        };
        if let Some(known) = self.results.get(&(node, key)) {
            return known.clone();
        }
        let delivered = match step {
            Step::Deliver { message, .. } => Some(&**self.envelopes.get(message)),
            _ => None,
        };
        let outcome = self.nodes.get(node).after(step, delivered, &self.bounds);
        // Replace the new node and its messages by ids.
        let result = outcome.map(|outcome| Arc::new(self.number_outcome(outcome)));
        self.results.insert((node, key), result.clone());
        result
    }

    /// Replaces the node and the messages in the result of a step by their numbers.
    fn number_outcome(&mut self, outcome: Outcome) -> StepResult {
        let from = number(outcome.node.id);
        let sent = outcome.sent.into_iter().map(|(to, message)| {
            let to = number(to);
            self.envelopes.number(Envelope { from, to, message }).0
        });
        StepResult {
            sent: sent.collect(),
            node: self.number_node(outcome.node),
            read: outcome.read,
        }
    }

    fn number_node(&mut self, node: Node) -> u32 {
        let entries = &mut self.entries;
        let mut numbers = |log: &[Entry]| -> Vec<EntryNumber> {
            log.iter()
                .map(|entry| entries.number(entry.clone()).0)
                .collect()
        };
        let facts = NodeFacts::of(&node, numbers(&log(&node)), numbers(&node.disk.entries));
        let (number, new) = self.nodes.number(node);
        if new {
            self.facts.push(facts);
        }
        number
    }

    /// Completes a step of the model checker from the state `before` to `after`, by updating two lists of ids in `after`. `fresh`
    /// has the messages and disk writes that were just issued, and for which the search must still choose: deliver, delay or
    /// lose. `delayed` has the messages that arrive later. `result` has the messages that this step sends.
    ///
    /// Both lists are arrays of fixed size, padded with `NONE`. `listed` reads such an array, and `fixed` builds one.
    fn update_messages(
        &mut self,
        before: &ClusterState,
        mut after: ClusterState,
        step: Step,
        result: &StepResult,
    ) -> ClusterState {
        // While `fresh` is not empty, every step is the choice for its first item, which then leaves the list.
        let resolves_first = before.fresh[0] != NONE;
        let mut fresh: Vec<u32> = listed(&before.fresh).skip(resolves_first.into()).collect();
        let mut delayed: Vec<u32> = listed(&before.delayed).collect();
        match step {
            // The message is delayed, or is delivered while a duplicate of it is delayed.
            Step::Delay { message }
            | Step::Deliver {
                message,
                again: true,
            } => {
                delayed.push(message);
            }
            // A delayed message has arrived.
            Step::Deliver { message, .. } if !resolves_first => {
                delayed.retain(|id| *id != message);
            }
            _ => {}
        }
        for message in &result.sent {
            if !fresh.contains(message) {
                fresh.push(*message);
            }
        }
        // A node with a new pending disk write gets a marker in `fresh`, which goes when none is pending. Markers count down from
        // `WRITE`, so that they differ from the ids of messages, which count up.
        for actor in 0..self.bounds.nodes {
            let pending_writes =
                |state: &ClusterState| self.facts[state.nodes[actor] as usize].pending_writes;
            let write_marker = WRITE - actor as u32;
            if pending_writes(&after) > pending_writes(before) && !fresh.contains(&write_marker) {
                fresh.push(write_marker);
            } else if pending_writes(&after) == 0 {
                fresh.retain(|id| *id != write_marker);
            }
        }
        // Drop the messages that can no longer change their receiver, so that there are fewer states. Markers of writes stay.
        fresh.retain(|id| writer(*id).is_some() || self.may_matter(&after, *id));
        delayed.retain(|id| self.may_matter(&after, *id));
        delayed.sort_unstable(); // Their order does not matter, so it must not make states differ.
        self.report.overflowed += fresh.len().saturating_sub(MAX_FRESH) as u64; // Messages that do not fit are lost.
        after.fresh = fixed(&fresh);
        after.delayed = fixed(&delayed);
        after
    }

    /// Whether the message with this id can still change its receiver, in this state of the model checker. If not, the caller
    /// drops it, so that there are fewer states. Terms are compared with the term on the receiver's disk, because even a crash
    /// cannot take the receiver below that term. A message with a higher term may always matter.
    fn may_matter(&self, state: &ClusterState, message: u32) -> bool {
        let envelope = self.envelopes.get(message);
        let Some(receiver) = state.nodes[..self.bounds.nodes].get(envelope.to) else {
            return false; // There is no such node.
        };
        let receiver = &self.facts[*receiver as usize];
        // It has left the cluster permanently.
        if receiver.retired {
            return false;
        }
        let (disk_term, role) = (receiver.durable_term, receiver.role);
        let message_term = envelope.message.term();
        match &envelope.message {
            // A pre-vote asks about a future term, so it is obsolete once the receiver has stored that term. So is the reply.
            Message::RequestVote(request) if request.pre_vote => message_term > disk_term,
            Message::RequestVoteReply(reply) if reply.pre_vote => {
                reply.term > disk_term || reply.request_term > disk_term
            }
            Message::RequestVoteReply(reply) => {
                // A vote counts only for a candidate of the term that was asked for. To be safe, keep it also while the
                // receiver's term in memory is ahead of its disk.
                let may_campaign = role == RoleName::Candidate || receiver.term > disk_term;
                reply.term > disk_term || (reply.request_term == disk_term && may_campaign)
            }
            // Only the leader of that term uses these replies.
            Message::AppendEntriesReply(_) | Message::HeartbeatReply(_) => {
                message_term > disk_term || (message_term == disk_term && role == RoleName::Leader)
            }
            // This message only announces the sender's term.
            Message::HigherTerm { .. } => message_term > disk_term,
            // A request of an older term would only be rejected.
            _ => message_term >= disk_term,
        }
    }

    /// Counts, for the report of the model checker, what happened in the step from the state `before` to the state `after`:
    /// elections, log truncations, nodes that left the cluster, commits, and reads that ended. The counts show whether the search
    /// has reached the cases that it is meant for. A state holds only ids, which are resolved in `facts` (a summary of each node)
    /// and in `histories` (the committed entries and the open reads).
    fn count_events(&mut self, before: &ClusterState, after: &ClusterState) {
        let mut count = |what: &'static str| *self.report.reached.entry(what).or_default() += 1;
        let pairs = before.nodes.iter().zip(&after.nodes);
        for (old, new) in pairs.filter(|(old, new)| old != new) {
            let (old, new) = (&self.facts[*old as usize], &self.facts[*new as usize]);
            if old.role != RoleName::Leader && new.role == RoleName::Leader {
                count("elections won");
            }
            if !new.disk.starts_with(&old.disk) {
                count("truncations");
            }
            if new.retired {
                count("nodes retired");
            }
        }
        if before.history == after.history {
            return;
        }
        let old = self.histories.get(before.history);
        let new = self.histories.get(after.history);
        for (entry, _) in new.committed.iter().skip(old.committed.len()) {
            count("commits");
            match &self.entries.get(*entry).payload {
                Payload::Configuration(next) if next.is_joint() => count("joint ones committed"),
                Payload::Configuration(_) => count("configurations committed"),
                _ => {}
            }
        }
        // `read_floors` has an item for each node, which is `Some` while a read is open on that node.
        let mut reads = old.read_floors.iter().zip(&new.read_floors);
        if reads.any(|(old, new)| old.is_some() && new.is_none()) {
            count("reads answered or lost");
        }
    }

    // ---- how a violation came about ----

    /// The model checker has found that the step `last` violates `property`. Builds the report, with all steps that lead there.
    /// Each visited state has a number, and `origins[number]` has its parent state and the step from there. This follows the
    /// parents back to the initial state (number 0), and then replays the steps forward, to describe each in words.
    fn violation(&mut self, property: String, last: Origin) -> Violation {
        let mut path = vec![last];
        let mut number = last.parent;
        while number != 0 {
            let origin = self.origins[number as usize];
            path.push(origin);
            number = origin.parent;
        }
        let mut trace = Vec::new();
        let mut state = self.first();
        for origin in path.into_iter().rev() {
            let (line, reached) = self.describe_step(&state, origin);
            trace.push(line);
            state = reached;
        }
        Violation { property, trace }
    }

    /// Replays one step on the model checker's path to a violation, and describes it for the report: what happens, the node
    /// afterwards if it has changed, and the messages that it sends. `origin` names the step and its node (`actor`). Returns the
    /// description and the state after the step. Nodes and messages are given by ids, which `self.nodes` and `self.envelopes`
    /// resolve.
    fn describe_step(&mut self, state: &ClusterState, origin: Origin) -> (String, ClusterState) {
        let (actor, step) = (origin.actor as usize, origin.step);
        let description = trace::step(actor, step, &self.envelopes);
        let after = self.state_after(state, actor, step);
        let Ok(Some((mut after, result))) = after else {
            // This is the last step, which violates the property. It has no resulting state.
            return (description, *state);
        };
        after = self.update_messages(state, after, step, &result);
        let sent: Vec<String> = result
            .sent
            .iter()
            .map(|message| trace::envelope(self.envelopes.get(*message)))
            .collect();
        let mut line = description;
        if state.nodes != after.nodes {
            let node = trace::node(self.nodes.get(result.node));
            line.push_str(&format!("\n       {node}"));
        }
        if !sent.is_empty() {
            line.push_str(&format!("\n       sends {}", sent.join("; ")));
        }
        (line, after)
    }
}
