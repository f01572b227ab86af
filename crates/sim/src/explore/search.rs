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
            left: self.bounds.budget,
        }
    }

    /// The breadth-first search through all states of a small cluster: first all that are one step away from the
    /// beginning, then those that are two steps away, and so on. Each state has a number, under which `origins`
    /// keeps the step that first led to it. Returns the first violation of a property; `None` if all states were
    /// seen, or their limit is reached.
    fn run(&mut self) -> Option<Violation> {
        let first = self.first();
        // The first state has number 0. No step leads to it, so this is never read.
        let root = Origin {
            parent: 0,
            actor: 0,
            step: Step::Timeout,
        };
        self.states.insert(first);
        self.origins.push(root);
        let mut level = vec![(first, 0)];
        while !level.is_empty() {
            let mut next = Vec::new();
            for (state, number) in level {
                for (actor, step) in self.steps(&state) {
                    // If all nodes vote, they are equal at the beginning. So only node 1 needs to take the
                    // first step.
                    if number == 0 && actor > 0 && self.bounds.start == Start::AllVote {
                        continue;
                    }
                    let origin = Origin {
                        parent: number,
                        actor: u8::try_from(actor).unwrap_or(u8::MAX),
                        step,
                    };
                    if let Err(property) = self.take_step(&state, origin, &mut next) {
                        return Some(self.violation(property, origin));
                    }
                }
                if self.states.len() >= self.bounds.states {
                    return None;
                }
            }
            self.report.depth += usize::from(!next.is_empty());
            level = next;
        }
        self.report.exhausted = true;
        None
    }

    /// All steps that the exhaustive search can take in this state, each with the number of the node to which it
    /// happens. If a message or a write is new ("fresh"), the only steps are those that decide what becomes of
    /// it. Otherwise: writes complete, timers end, clients ask, nodes crash, or a delayed message arrives.
    /// `state.budget` limits how often each may still happen.
    fn steps(&self, state: &ClusterState) -> Vec<(usize, Step)> {
        let budget = &state.left;
        if state.fresh[0] != NONE {
            return self.fates_of_first(state);
        }
        let mut steps = Vec::new();
        for actor in 0..self.bounds.nodes {
            let facts = &self.facts[state.nodes[actor] as usize];
            if facts.retired {
                continue; // It has left the cluster for good.
            }
            if facts.queued > 0 {
                steps.push((actor, Step::Persist { all: false }));
            }
            if facts.queued > 1 {
                steps.push((actor, Step::Persist { all: true }));
            }
            if facts.role == RoleName::Leader {
                if self.bounds.heartbeats {
                    steps.push((actor, Step::Heartbeat));
                }
                // A leader whose disk is that slow has a sick disk, which the simulator tests, not this
                // exploration (rule: sick disk).
                if budget.silences > 0 && facts.queued == 0 {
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
                steps.push((actor, Step::Timeout));
            }
            if budget.reads > 0 {
                steps.push((actor, Step::Read));
            }
            if budget.crashes > 0 {
                // Any number of the parts of its waiting writes may have reached the disk.
                let parts = 0..=u8::try_from(facts.parts).unwrap_or(u8::MAX);
                steps.extend(parts.map(|parts| (actor, Step::Crash { parts })));
            }
        }
        for message in listed(&state.delayed) {
            let to = self.envelopes.get(message).to;
            steps.push((to, Step::deliver(message)));
        }
        steps
    }

    /// The steps that decide what becomes of the first new message or write in this state of the search
    /// (`state.fresh[0]`), each with the number of the node concerned. A write is completed, or held back. A
    /// message arrives, or is lost. If there is room among the delayed messages, it may also be delayed, or
    /// arrive now and `again` later. Messages are given by numbers.
    fn fates_of_first(&self, state: &ClusterState) -> Vec<(usize, Step)> {
        let first = state.fresh[0];
        if let Some(actor) = writer(first) {
            return vec![(actor, Step::Persist { all: true }), (actor, Step::Hold)];
        }
        let message = first;
        let to = self.envelopes.get(message).to;
        let mut steps = vec![Step::deliver(message), Step::Lose { message }];
        let waiting = listed(&state.delayed).count();
        if waiting < self.bounds.in_flight && listed(&state.delayed).all(|one| one != message) {
            steps.push(Step::Delay { message });
            if state.left.duplicates > 0 {
                steps.push(Step::Deliver {
                    message,
                    again: true,
                });
            }
        }
        steps.into_iter().map(|step| (to, step)).collect()
    }

    /// Takes one step of the breadth-first search from `state`; `origin` says which step, and on which node. If
    /// it leads to a state that was not seen yet, that state gets the next number and is added to `next`, the
    /// next level of the search. Also counts the step for the report. The error is a property that the step
    /// breaks.
    fn take_step(
        &mut self,
        state: &ClusterState,
        origin: Origin,
        next: &mut Vec<(ClusterState, u32)>,
    ) -> Result<(), String> {
        let (actor, step) = (origin.actor as usize, origin.step);
        let Some((after, result)) = self.state_after(state, actor, step)? else {
            self.report.beyond += 1; // The step leads beyond the last term, and is not taken.
            return Ok(());
        };
        *self.report.actions.entry(step.name()).or_default() += 1;
        let reached = self.update_messages(state, after, step, &result);
        self.report.transitions += 1;
        if self.states.insert(reached) {
            let number = u32::try_from(self.origins.len()).unwrap_or(u32::MAX);
            next.push((reached, number));
            self.origins.push(origin);
            self.count_events(state, &reached);
        }
        Ok(())
    }

    /// Lets `step` happen to the node with the number `actor` in this state of the search, and checks all safety
    /// properties. Returns the new state, whose lists of messages are not updated yet, and the result of the
    /// node's step, which has the messages that it sends. `None` if the step leads beyond the highest term that
    /// is searched. The error is the property that is broken.
    ///
    /// A state holds only numbers, which stand for nodes and for the history that the properties need.
    fn state_after(
        &mut self,
        state: &ClusterState,
        actor: usize,
        step: Step,
    ) -> Result<Option<(ClusterState, Arc<StepResult>)>, String> {
        // These steps change no node.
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
        step.spend(&mut after.left);
        // A read must include all that was committed when it was asked for. A crash ends an open read.
        let known = self.histories.get(state.history);
        let mut history = History::clone(known);
        if step == Step::Read {
            history.ask(actor);
        }
        if let Some(index) = result.read {
            history.answer(actor, index)?;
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
        if history != **known {
            after.history = self.histories.number(history).0;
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

    /// The result of a step of one node in the search: the node afterwards, and the messages that it sends. Nodes
    /// and messages are given by numbers that stand for them. The result depends only on that node and that step,
    /// so it is computed once and then looked up. The error is a rule that the step breaks.
    fn node_step(&mut self, node: u32, step: Step) -> Computed {
        // A message that arrives a second time has the same effect as one that arrives for the first time.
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

    /// Completes a step of the search from the state `before` to `after` by updating the two lists of messages in
    /// `after`: `fresh`, the new messages and writes whose fate is not decided yet, and `delayed`. `result` has
    /// the messages that the step sends. Messages are given by numbers; `WRITE - n` stands for a write of node
    /// `n`. Messages that cannot change anything any more are dropped, so that there are fewer states.
    fn update_messages(
        &mut self,
        before: &ClusterState,
        mut after: ClusterState,
        step: Step,
        result: &StepResult,
    ) -> ClusterState {
        // If anything was fresh, this step has decided the fate of the first one.
        let resolves_first = before.fresh[0] != NONE;
        let mut fresh: Vec<u32> = listed(&before.fresh).skip(resolves_first.into()).collect();
        let mut delayed: Vec<u32> = listed(&before.delayed).collect();
        match step {
            Step::Delay { message }
            | Step::Deliver {
                message,
                again: true,
            } => {
                delayed.push(message);
            }
            Step::Deliver { message, .. } if !resolves_first => {
                delayed.retain(|one| *one != message);
            }
            _ => {}
        }
        for message in &result.sent {
            if !fresh.contains(message) {
                fresh.push(*message);
            }
        }
        for actor in 0..self.bounds.nodes {
            let queued = |state: &ClusterState| self.facts[state.nodes[actor] as usize].queued;
            let write = WRITE - actor as u32;
            if queued(&after) > queued(before) && !fresh.contains(&write) {
                fresh.push(write);
            } else if queued(&after) == 0 {
                fresh.retain(|one| *one != write);
            }
        }
        fresh.retain(|one| writer(*one).is_some() || self.may_matter(&after, *one));
        delayed.retain(|one| self.may_matter(&after, *one));
        delayed.sort_unstable(); // Their order does not matter, so it must not make states differ.
        self.report.overflowed += fresh.len().saturating_sub(MAX_FRESH) as u64;
        after.fresh = fixed(&fresh);
        after.delayed = fixed(&delayed);
        after
    }

    /// Whether the message with this number can still change its receiver in this state of the search. If not, it
    /// is dropped, so that there are fewer states. Terms are compared with the term on the receiver's disk, below
    /// which it can never fall. A message of an older term could only make the receiver tell the sender of the
    /// new term. A vote is ignored by a node that no longer campaigns, and an answer by one that no longer leads.
    fn may_matter(&self, state: &ClusterState, message: u32) -> bool {
        let envelope = self.envelopes.get(message);
        let Some(receiver) = state.nodes[..self.bounds.nodes].get(envelope.to) else {
            return false;
        };
        let receiver = &self.facts[*receiver as usize];
        if receiver.retired {
            return false;
        }
        let (disk_term, role) = (receiver.durable_term, receiver.role);
        let message_term = envelope.message.term();
        match &envelope.message {
            Message::RequestVote(request) if request.pre_vote => message_term > disk_term,
            Message::RequestVoteReply(reply) if reply.pre_vote => {
                reply.term > disk_term || reply.request_term > disk_term
            }
            Message::RequestVoteReply(reply) => {
                let may_campaign = role == RoleName::Candidate || receiver.term > disk_term;
                reply.term > disk_term || (reply.request_term == disk_term && may_campaign)
            }
            Message::AppendEntriesReply(_) | Message::HeartbeatReply(_) => {
                message_term > disk_term || (message_term == disk_term && role == RoleName::Leader)
            }
            Message::HigherTerm { .. } => message_term > disk_term,
            _ => message_term >= disk_term,
        }
    }

    /// Counts, for the report of the search, what happened in the step from the state `before` to the new state
    /// `after`: elections, truncations, nodes that left for good, commits, and reads that ended. The counts show
    /// whether the search has reached the cases that it is meant for. States hold numbers, which are looked up in
    /// `facts` and `histories`.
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
        // A node has a "floor" while a read is open there.
        let mut reads = old.read_floors.iter().zip(&new.read_floors);
        if reads.any(|(old, new)| old.is_some() && new.is_none()) {
            count("reads answered or lost");
        }
    }

    // ---- how a violation came about ----

    /// Makes the report of a broken `property`, which the step `last` has caused. Follows `origins` back to the
    /// first state (number 0), and then takes those steps again from the beginning to describe each in words.
    fn violation(&mut self, property: String, last: Origin) -> Violation {
        let mut way = vec![last];
        let mut number = last.parent;
        while number != 0 {
            let origin = self.origins[number as usize];
            way.push(origin);
            number = origin.parent;
        }
        let mut trace = Vec::new();
        let mut state = self.first();
        for origin in way.into_iter().rev() {
            let (line, reached) = self.describe_step(&state, origin);
            trace.push(line);
            state = reached;
        }
        Violation { property, trace }
    }

    /// Takes a step of the search again, to describe it for a person: what happens, the node afterwards if it has
    /// changed, and the messages that it sends. Also returns the state to which the step leads. For the step that
    /// breaks a property there is only the first part, and the state stays.
    fn describe_step(&mut self, state: &ClusterState, origin: Origin) -> (String, ClusterState) {
        let (actor, step) = (origin.actor as usize, origin.step);
        let description = trace::step(actor, step, &self.envelopes);
        let after = self.state_after(state, actor, step);
        let Ok(Some((mut after, result))) = after else {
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
