//! The limits of an exploration, and its result.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use raft_core::Term;

/// The largest number of nodes.
pub const MAX_NODES: usize = 4;

/// The largest number of messages that may be delayed at the same time.
pub const MAX_IN_FLIGHT: usize = 4;

/// Which nodes vote at the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// Every node votes.
    #[default]
    AllVote,
    /// Only node 1 votes. The others are learners, and become voters in pairs as soon as they have caught up.
    OneVotes,
}

/// How often each kind of event may happen, or may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EventBudget {
    /// How often a node may miss its leader and campaign, over all nodes.
    pub campaigns: u8,
    /// How often a leader may find that no node answers it any more.
    pub silences: u8,
    /// How many entries clients may write.
    pub entries: u8,
    /// How many crashes there may be. After each of them every possible part of the unfinished writes is
    /// tried.
    pub crashes: u8,
    /// How many messages may arrive twice.
    pub duplicates: u8,
    /// How many requests there may be that a node leaves for good.
    pub leaves: u8,
    /// How often leadership may be handed over.
    pub transfers: u8,
    /// How many linearizable reads there may be, on any node.
    pub reads: u8,
}

/// The limits of an exploration: how many nodes there are, and how often each kind of event may happen. The
/// exploration tries every order of these events.
#[derive(Clone, Debug, Default)]
pub struct Bounds {
    /// The name of these bounds on the command line.
    pub name: &'static str,
    /// How many nodes there are, at most [`MAX_NODES`].
    pub nodes: usize,
    /// Which nodes vote at the beginning.
    pub start: Start,
    /// The highest term. Steps into a higher one are not taken. All nodes begin in term 1, which has no
    /// leader.
    pub terms: Term,
    /// How often each kind of event may happen.
    pub budget: EventBudget,
    /// How many messages may be delayed at the same time, at most [`MAX_IN_FLIGHT`]. The others are lost, or
    /// arrive in the order in which they were sent.
    pub in_flight: usize,
    /// Whether nodes ask for pre-votes. If not, everyone is taken to grant them, so that a node that misses
    /// its leader always campaigns. That allows more than can really happen.
    pub pre_votes: bool,
    /// Whether heartbeats and their answers arrive. If not, all of them are lost, and fewer cases are tried.
    pub heartbeats: bool,
    /// Whether disks complete every write at once. If so, fewer cases are tried.
    pub disks_at_once: bool,
    /// The exploration stops after this many different states.
    pub states: usize,
}

impl Bounds {
    /// The limits for a model check of elections, which tries every order of events in a small cluster: three voters, terms up to
    /// 3, at most two election timeouts, with pre-votes, and at most one crash. All other kinds of event, such as writes of
    /// clients, are off. The number of states is not limited.
    pub fn elections() -> Bounds {
        Bounds {
            name: "elections",
            nodes: 3,
            start: Start::AllVote,
            terms: 3,
            budget: EventBudget {
                campaigns: 2,
                crashes: 1,
                ..EventBudget::default()
            },
            pre_votes: true,
            states: usize::MAX,
            ..Bounds::default()
        }
    }

    /// For figure 8 of the paper: several leaders, one after the other. Each has an entry of its own, which
    /// may or may not reach the others.
    pub fn figure_8() -> Bounds {
        Bounds {
            name: "figure-8",
            terms: 5,
            budget: EventBudget {
                campaigns: 4,
                silences: 2,
                ..EventBudget::default()
            },
            pre_votes: false,
            disks_at_once: true,
            ..Bounds::elections()
        }
    }

    /// For messages that come late, in another order, or twice.
    pub fn delays() -> Bounds {
        Bounds {
            name: "delays",
            terms: 3,
            budget: EventBudget {
                campaigns: 2,
                duplicates: 1,
                ..EventBudget::default()
            },
            in_flight: 2,
            ..Bounds::figure_8()
        }
    }

    /// For an entry of a client, slow disks, and a crash in the middle of a write.
    pub fn replication() -> Bounds {
        let mut bounds = Bounds::elections();
        bounds.budget.entries = 1;
        Bounds {
            name: "replication",
            pre_votes: false,
            ..bounds
        }
    }

    /// For a change of the configuration with fewer voters: one of three voters asks to leave. To keep the
    /// number of voters odd, one of the others becomes a learner, and the last one decides alone.
    pub fn shrinking() -> Bounds {
        Bounds {
            name: "shrinking",
            terms: 3,
            budget: EventBudget {
                campaigns: 4,
                leaves: 1,
                ..EventBudget::default()
            },
            ..Bounds::figure_8()
        }
    }

    /// For a change of the configuration with more voters: two learners become voters.
    pub fn growing() -> Bounds {
        Bounds {
            name: "growing",
            start: Start::OneVotes,
            terms: 3,
            budget: EventBudget {
                campaigns: 2,
                silences: 1,
                ..EventBudget::default()
            },
            heartbeats: true,
            ..Bounds::figure_8()
        }
    }

    /// For a linearizable read on any node while the leader changes.
    pub fn reading() -> Bounds {
        let mut bounds = Bounds::growing();
        bounds.budget.reads = 1;
        Bounds {
            name: "reading",
            start: Start::AllVote,
            ..bounds
        }
    }

    /// For a leader that hands over, and messages that come late.
    pub fn handing_over() -> Bounds {
        Bounds {
            name: "handing-over",
            budget: EventBudget {
                campaigns: 2,
                transfers: 1,
                ..EventBudget::default()
            },
            in_flight: 1,
            ..Bounds::delays()
        }
    }

    /// All of these bounds.
    pub fn all() -> Vec<Bounds> {
        vec![
            Bounds::elections(),
            Bounds::figure_8(),
            Bounds::delays(),
            Bounds::replication(),
            Bounds::shrinking(),
            Bounds::growing(),
            Bounds::reading(),
            Bounds::handing_over(),
        ]
    }

    /// Returns these limits of the model checker with one of them changed, for the option `--set name=value` of the command line.
    /// `budget` says how often each kind of event may happen in one run. Every value is a number up to 255. For the switches, 0
    /// means off.
    ///
    /// # Errors
    /// There is no such bound, or `value` is not a number that it may have.
    pub fn with(mut self, name: &str, value: &str) -> Result<Bounds, String> {
        let number: usize = value
            .parse()
            .map_err(|_| format!("{name} takes a number, and {value:?} is none"))?;
        let small = u8::try_from(number).map_err(|_| format!("{name} goes to {}", u8::MAX))?;
        let budget = &mut self.budget;
        match name {
            "nodes" if (1..=MAX_NODES).contains(&number) => self.nodes = number,
            "terms" => self.terms = small.into(),
            "campaigns" => budget.campaigns = small,
            "silences" => budget.silences = small, // A leader hears from no follower for an election timeout.
            "entries" => budget.entries = small,
            "crashes" => budget.crashes = small,
            "duplicates" => budget.duplicates = small,
            "in-flight" if number <= MAX_IN_FLIGHT => self.in_flight = number, // Messages that are delayed at the same time.
            "leaves" => budget.leaves = small, // Requests to remove a node.
            "transfers" => budget.transfers = small,
            "reads" => budget.reads = small,
            "pre-votes" => self.pre_votes = number > 0,
            "heartbeats" => self.heartbeats = number > 0,
            "disks-at-once" => self.disks_at_once = number > 0, // Every write is durable immediately.
            _ => return Err(format!("{name}={value} is no bound")),
        }
        Ok(self)
    }

    /// Changes the number of states after which the exploration stops.
    pub fn with_states(self, states: usize) -> Bounds {
        Bounds { states, ..self }
    }
}

/// The result of an exploration.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The limits that it had.
    pub bounds: Bounds,
    /// How many different states of the cluster it found.
    pub states: usize,
    /// How many different states of one node with its disk it found.
    pub node_states: usize,
    /// How many steps it took, also those that led to a state that was known.
    pub transitions: u64,
    /// How many steps the farthest state is away from the beginning.
    pub depth: usize,
    /// Whether it has seen every state within the bounds.
    pub exhausted: bool,
    /// How many steps would have led beyond the last term, and were not taken.
    pub steps_beyond_last_term: u64,
    /// How many messages were dropped because too many were sent at the same time.
    pub overflowed: u64,
    /// How often each kind of step was taken.
    pub actions: BTreeMap<&'static str, u64>,
    /// How often something happened that the bounds are meant for. If that is 0, the exploration proves
    /// nothing.
    pub reached: BTreeMap<&'static str, u64>,
    /// The property that was broken, if any.
    pub violation: Option<Violation>,
    /// How long it took.
    pub took: Duration,
}

/// A property that did not hold, and the shortest sequence of steps that breaks it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which property.
    pub property: String,
    /// The steps in words. The last one breaks the property.
    pub trace: Vec<String>,
}

impl fmt::Display for Report {
    /// Prints the report of the model checker, which tries every order of events within some limits (`bounds`). The lines are:
    /// how many states it visited and how fast; the limits, with how many steps and messages (`overflowed`) were
    /// dropped for exceeding a limit; how often each kind of step was taken (`actions`); how often events of interest, such as
    /// commits, happened (`reached`); and, if a safety property was violated, the numbered steps that lead to the violation.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bounds = &self.bounds;
        let seconds = self.took.as_secs_f64();
        #[allow(clippy::cast_precision_loss)]
        let speed = self.states as f64 / seconds.max(1e-9); // `max` avoids a division by zero.
        let end = if self.exhausted {
            "the space is exhausted"
        } else if self.violation.is_some() {
            "a property is broken"
        } else {
            "there are more"
        };
        writeln!(
            f,
            "{}: {} states ({end}), depth {}, {} transitions, {} states of one node; {seconds:.1} s, {speed:.0} states/s",
            bounds.name, self.states, self.depth, self.transitions, self.node_states
        )?;
        writeln!(
            f,
            "  bounds: {} nodes, {:?}, terms to {}, {} in flight, {:?}; {} steps beyond the last term, {} messages too many",
            bounds.nodes,
            bounds.start,
            bounds.terms,
            bounds.in_flight,
            bounds.budget,
            self.steps_beyond_last_term,
            self.overflowed
        )?;
        for (what, counts) in [("actions", &self.actions), ("reached", &self.reached)] {
            let counts: Vec<_> = counts
                .iter()
                .map(|(name, n)| format!("{name} {n}"))
                .collect();
            writeln!(f, "  {what}: {}", counts.join(", "))?;
        }
        if let Some(violation) = &self.violation {
            writeln!(f, "  BROKEN: {}", violation.property)?;
            for (number, step) in (1..).zip(&violation.trace) {
                writeln!(f, "  {number:3}. {step}")?;
            }
        }
        Ok(())
    }
}
