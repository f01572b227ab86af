//! Describes the steps that lead to a violation in words.

use raft_core::message::AppendOutcome;
use raft_core::{Entry, Message, Payload, Position};

use super::intern::Interner;
use super::node::{Node, log};
use super::state::{Envelope, Step};

fn position(position: Position) -> String {
    format!("{}@{}", position.index, position.term)
}

/// Describes entries of a log for a person, as in `[2@2 no-op, 3@2 joint {1,2,3}+{1}]`: each with its index, its
/// term and its content.
fn entries(entries: &[Entry]) -> String {
    let entry = |entry: &Entry| {
        let what = match &entry.payload {
            Payload::Noop => "no-op".to_owned(),
            Payload::Command(command) => format!("put {:?}", command.bytes.as_ref()),
            Payload::Configuration(next) => {
                let names = |set: &std::collections::BTreeSet<raft_core::NodeId>| {
                    let names: Vec<_> = set.iter().map(|node| node.0.to_string()).collect();
                    format!("{{{}}}", names.join(","))
                };
                match next.is_joint() {
                    true => format!("joint {}+{}", names(&next.outgoing), names(&next.voters)),
                    false => format!("voters {}", names(&next.voters)),
                }
            }
            other => format!("{other:?}"),
        };
        format!("{} {what}", position(entry.position()))
    };
    let entries: Vec<_> = entries.iter().map(entry).collect();
    format!("[{}]", entries.join(", "))
}

/// Describes a node in one line, for the model checker's report of a violation: its role, term, commit index and log in memory,
/// whether it has left the cluster permanently ("retired"), and the term, vote and log on its disk.
pub(super) fn node(node: &Node) -> String {
    let hard = &node.disk.hard_state;
    let voted = hard
        .voted_for
        .map_or("nobody".to_owned(), |voted| voted.0.to_string());
    let disk = format!(
        "on disk term {} voted for {voted} {}, {} writes wait",
        hard.current_term,
        entries(&node.disk.entries),
        node.disk.queue.len()
    );
    let raft = &node.raft;
    let process = format!(
        "{:?} of term {}, commit {}, {}",
        raft.role(),
        raft.term(),
        raft.commit_index(),
        entries(&log(node))
    );
    let retired = if node.retired { ", retired" } else { "" };
    format!("node {}: {process}{retired}; {disk}", node.id.0)
}

pub(super) fn envelope(envelope: &Envelope) -> String {
    format!("to {}: {}", envelope.to + 1, message(&envelope.message))
}

/// Describes a Raft message in one line, for the list of steps that a person reads when the search has found a
/// violation.
fn message(message: &Message) -> String {
    let term = message.term();
    let what = match message {
        Message::RequestVote(request) => {
            let kind = if request.pre_vote { "pre-vote" } else { "vote" };
            format!("RequestVote ({kind}), log ends {}", position(request.last))
        }
        Message::RequestVoteReply(reply) => format!(
            "RequestVoteReply ({}), {} for term {}",
            if reply.pre_vote { "pre-vote" } else { "vote" },
            if reply.granted { "granted" } else { "refused" },
            reply.request_term
        ),
        Message::AppendEntries(append) => format!(
            "AppendEntries behind {} {}, commit {}",
            position(append.previous),
            entries(&append.entries),
            append.commit_index
        ),
        Message::AppendEntriesReply(reply) => match reply.outcome {
            AppendOutcome::Durable { index } => format!("AppendEntriesReply, durable {index}"),
            AppendOutcome::Conflict { refused, hint } => {
                format!(
                    "AppendEntriesReply, conflict at {refused}, hint {}",
                    position(hint)
                )
            }
        },
        Message::Heartbeat(heartbeat) => format!(
            "Heartbeat, commit {}, round {}",
            heartbeat.commit_index, heartbeat.round
        ),
        Message::HeartbeatReply(reply) => format!("HeartbeatReply, round {}", reply.round),
        other => format!("{other:?}"),
    };
    format!("{what} (term {term})")
}

/// Describes a step of the exhaustive search in one line, for a person. `actor` is the number of the node to which
/// it happens, counted from 0; the text counts nodes from 1. A step has only the number of its message, which is
/// looked up in `envelopes`.
pub(super) fn step(actor: usize, step: Step, envelopes: &Interner<Envelope>) -> String {
    let name = actor + 1;
    match step {
        Step::Deliver {
            message: number,
            again,
        } => {
            let envelope = envelopes.get(number);
            let twice = if again { ", and will come again" } else { "" };
            format!(
                "node {name} hears from {}: {}{twice}",
                envelope.from + 1,
                message(&envelope.message)
            )
        }
        Step::Lose { message } => format!("is lost, {}", envelope(envelopes.get(message))),
        Step::Delay { message } => format!("is delayed, {}", envelope(envelopes.get(message))),
        Step::Hold => format!("node {name}'s write is delayed"),
        Step::Persist { all: false } => format!("node {name}'s oldest write is durable"),
        Step::Persist { all: true } => format!("all of node {name}'s writes are durable"),
        Step::Timeout => format!("node {name} has heard no leader in time"),
        Step::Heartbeat => format!("node {name}'s heartbeat is due"),
        Step::Silence => format!("node {name}, which leads, has heard of nobody for too long"),
        Step::Crash { parts } => {
            format!("node {name} crashes and starts again; {parts} parts of its writes are durable")
        }
        Step::Put => format!("node {name} is asked to put an entry"),
        Step::Leave { leaver } => format!("node {name} is asked to let node {} leave", leaver + 1),
        Step::Transfer => format!("node {name} is asked to hand over"),
        Step::Read => format!("node {name} is asked for a read"),
    }
}
