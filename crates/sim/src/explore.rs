//! # Every schedule of a small cluster
//!
//! The simulator tries many orders of events, chosen by chance. Here a small cluster goes through *all* of
//! them: three nodes, a few terms, entries and crashes, and a network that loses, delays, reorders and
//! duplicates messages. It is not a model that is explored, but [`raft_core::Raft`] itself: what a step does
//! depends only on the node and on the event.
//!
//! ## What a state is
//!
//! A state consists of the nodes (core and disk), the messages under way, how often each event may still
//! happen, and what must be remembered of the past to check the properties (`history`). Nodes are numbered,
//! so a state is only a few numbers. Two states count as the same only if they are equal; hashes alone are
//! never compared. What a node does depends only on itself, so each of its steps is computed once, in however
//! many states it occurs.
//!
//! ## What happens
//!
//! * **Messages** are lost, or arrive at once in the order in which they were sent, or are delayed for as long
//!   as you like: up to [`Bounds::in_flight`] of them at a time, and one may arrive twice, as the budget
//!   allows. What becomes of all that is new is decided before anything else happens: most schedules that
//!   break something need few delays, and the space of those with few can be exhausted. What can change
//!   nothing any more is forgotten, and so is a request of an older term than its receiver's disk
//!   knows, which could only tell its sender of that term.
//! * **Disks** complete a write at once, or later, or never: a crash leaves any first part of what waits.
//!   Who crashed starts again at once: a node that is down and one that gets no turn do the same.
//! * **Time** is whatever a node takes it for: a clock is read by nobody but its own node. Between two
//!   steps every clock stands still, and [`raft_core::Raft::canonicalise`] takes out what differs in
//!   nothing but time; a step lets one node's time pass until it misses its leader, until a heartbeat is
//!   due, or until a leader has heard of nobody for too long. Followers never refuse a candidate because
//!   they hear a leader (rule: leader still heard): that is more than can happen, and what is safe so is safe with it.
//! * **Names** mean nothing where all vote: whoever is the first to do anything is node 1.
//! * **Clients** put entries, read, ask for a hand-over, or for a node to leave.
//!
//! ## What must hold
//!
//! After each step: election safety, leader completeness, log matching, state machine safety (figure 3);
//! what is committed is on the disks of a majority of the voters, counted out by the plain definition;
//! one vote in each term, and no promise before it is durable; a linearizable read misses nothing
//! that was committed when it was asked for; no correct node takes another's word for nonsense; no
//! assertion of the core fails.
//!
//! ## What is left out
//!
//! Snapshots and compaction, streams and their Hellos (rule: rolled-back disk), sick disks (rule: sick disk),
//! the fast succession after a lost leader, learners that are promoted after a time, sessions. They are the
//! simulator's.

mod bounds;
mod disk;
mod history;
mod intern;
mod node;
mod search;
mod state;
mod trace;

pub use bounds::{Bounds, EventBudget, MAX_IN_FLIGHT, MAX_NODES, Report, Start, Violation};

/// Visits every state within the bounds, those with the fewest steps first, until there are no more, the
/// limit for states is reached, or a property is broken. The same bounds always give the same report, except
/// for the time that it took.
pub fn explore(bounds: &Bounds) -> Report {
    search::search(bounds)
}
