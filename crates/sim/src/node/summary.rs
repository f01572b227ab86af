//! The inputs of a core, reduced to what the checkers need to know.

use raft_core::{Format, Health, Index, Input, Message, NodeId, Raft, RoleName, Term};

/// One input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InputSummary {
    /// An input that the checkers do not need.
    Other,
    /// This input, which is no message and has no entries.
    Input(Input),
    /// A message of the leader of a term, which the node must accept (rule: heartbeats beside bulk).
    Leader {
        /// Up to this entry the leader has shown that both logs are equal. `None`: the message does not show
        /// that.
        matches_up_to: Option<Index>,
        /// The term of the leader.
        term: Term,
    },
    /// A snapshot of the leader has arrived.
    Snapshot {
        /// The last entry that it includes.
        index: Index,
        /// The term of this node.
        term: Term,
    },
    /// A node asks for a vote or pre-vote.
    AsksVote {
        /// The term that the receiver leads, if it is a leader.
        leads: Option<Term>,
        /// The token that proves that the leader has asked the sender to take over.
        token: u64,
    },
    /// A node answers the leader in the leader's term.
    Answer {
        /// The node.
        from: NodeId,
        /// What it says of itself, if it does, and the newest format that its program can read.
        report: Option<(Health, Format)>,
    },
}

impl InputSummary {
    /// Reduces an input for the core to what the checkers need.
    pub fn of(raft: &Raft, input: &Input) -> InputSummary {
        match input {
            Input::Message { from, message } => of_message(raft, *from, message),
            Input::SnapshotReceived { snapshot } => InputSummary::Snapshot {
                index: snapshot.position.index,
                term: raft.term(),
            },
            Input::PutEntries(_) | Input::Fetched { .. } | Input::Members(_) => InputSummary::Other,
            input => InputSummary::Input(input.clone()),
        }
    }
}

/// Reduces a message that the Raft core `raft` is about to get to what the simulator's checkers need to know. The result is one
/// of four: a request for a vote, an answer to this node as leader, a message of a leader that this node must accept, or
/// `Other`. A message of a leader may also prove that both logs are equal up to an index (`matches_up_to`).
fn of_message(raft: &Raft, from: NodeId, message: &Message) -> InputSummary {
    // Only the messages of a leader get past this `match`. All others return from it.
    let matches_up_to = match message {
        Message::RequestVote(request) => {
            let leads = raft.role() == RoleName::Leader;
            return InputSummary::AsksVote {
                leads: leads.then(|| raft.term()),
                token: request.transfer_token,
            };
        }
        Message::AppendEntries(append) => {
            let previous = append.previous;
            // Raft's consistency check. Entries up to `base` are in this node's snapshot. They are committed, so they match.
            let previous_matches = previous.index <= raft.base().index
                || raft.term_at(previous.index) == Some(previous.term);
            let end = previous.index + append.entries.len() as Index;
            previous_matches.then_some(end.max(raft.base().index))
        }
        Message::InstallSnapshot { position, .. } => Some(position.index),
        Message::Heartbeat(_) | Message::CommitNotice { .. } => None,
        Message::AppendEntriesReply(_) => return of_answer(raft, from, message.term(), None),
        Message::HeartbeatReply(reply) => {
            return of_answer(raft, from, reply.term, Some((reply.health, reply.format)));
        }
        _ => return InputSummary::Other,
    };
    let (term, own_term) = (message.term(), raft.term());
    // There is only one leader in a term (§5.2). A node that leads this term, or follows another leader in
    // it, need not accept the message.
    let may_follow_sender =
        raft.role() != RoleName::Leader && raft.leader().is_none_or(|leader| leader == from);
    if term > own_term || (term == own_term && may_follow_sender) {
        InputSummary::Leader {
            matches_up_to,
            term,
        }
    } else {
        InputSummary::Other
    }
}

fn of_answer(
    raft: &Raft,
    from: NodeId,
    term: Term,
    report: Option<(Health, Format)>,
) -> InputSummary {
    match raft.role() {
        RoleName::Leader if raft.term() == term => InputSummary::Answer { from, report },
        _ => InputSummary::Other,
    }
}
