//! Writes the core's events and the peers' messages to the log, each under an event name.

use raft_core::message::{AppendEntries, AppendOutcome, Heartbeat};
use raft_core::{Event, Message, NodeId, Trouble};

use crate::say;
use crate::shared::DaemonState;

/// Writes an event of the Raft core to the daemon's text log. The first `match` does the extra work of a few events: two metrics, and
/// an additional line for a refused vote. The second `match` chooses the log level.
pub fn log(shared: &DaemonState, event: &Event) {
    match event {
        Event::BecameLeader { .. } => _ = shared.metrics.elections_won.inc(),
        // A peer has sent a message that violates the protocol.
        Event::Nonsense { .. } => _ = shared.metrics.messages_refused.inc(),
        // A reply to this node's RequestVote.
        Event::Tally {
            term,
            from,
            pre_vote,
            granted: false,
            ..
        } => {
            let (who, vote) = (shared.name_of(*from), vote(*pre_vote));
            say!(
                info,
                "REQUESTVOTES-X",
                "{who} refused its {vote} [TERM={term}]"
            );
        }
        _ => {}
    }
    // The tag of the log line, and its text.
    let (name, sentence) = (name(event), sentence(shared, event));
    match event {
        // This raises the alarm, or clears it (`None`). The alarm writes its own log line.
        Event::DiskHealth { sick } => shared.alarm("disk-sick", sick.then_some(sentence)),
        // This is part of each orderly stop. If the leader is unwell, another line warns of that.
        Event::SteppedDown { reason, .. } if *reason == Event::HANDED_OVER => {
            say!(info, name, "{sentence}")
        }
        Event::SteppedDown { .. }
        | Event::CannotServe { .. }
        | Event::ConfigurationFull { .. }
        | Event::Nonsense { .. } => say!(warn, name, "{sentence}"),
        Event::RetryAppendEntries { .. } | Event::MismatchTerm { .. } | Event::Compacted { .. } => {
            say!(debug, name, "{sentence}")
        }
        _ => say!(info, name, "{sentence}"),
    }
}

/// The tag of an event of the Raft core in the daemon's text log. Operators search for these tags, so they should not change. Several
/// events may share one. A trailing `->` marks something sent, a leading `<-` something received, and `-X` a failure.
fn name(event: &Event) -> &'static str {
    match event {
        Event::ElectTimeout { .. } | Event::LeaderLost { .. } => "ELECTTIMEOUT",
        Event::Election { .. } => "ELECTION->",
        Event::Vote { granted: true, .. } => "<-ELECTION",
        Event::Vote { granted: false, .. } => "<-ELECTIONERR",
        // A vote was counted.
        Event::Tally { .. } => "CANDIDATE",
        Event::ElectionLost { .. } => "ELECTION-X",
        Event::BecameLeader { .. } => "CANDIDATE->LEADER",
        Event::BecameFollower { .. }
        | Event::SteppedDown { .. }
        | Event::CannotServe { .. }
        | Event::Transfer { .. } => "ENDELECTION",
        Event::EntryConflict { .. } => "ENTRYCONFLICT",
        Event::RetryAppendEntries { .. } => "RETRYAPPENDENTRY",
        Event::MismatchTerm { .. } => "MISMATCHTERM",
        Event::SnapshotOffered { .. } | Event::Compacted { .. } => "SNAPSHOT",
        Event::ConfigurationFull { .. }
        | Event::ConfigurationAppended { .. }
        | Event::ConfigurationCommitted { .. }
        | Event::DiskHealth { .. } => "SELF",
        // A peer's message violates the protocol.
        Event::Nonsense { .. } => "RPC",
    }
}

fn vote(pre_vote: bool) -> &'static str {
    if pre_vote { "pre-vote" } else { "vote" }
}

/// Returns the text of the log line for an event of the Raft core. It only formats. `shared` is used to look up the names of nodes.
fn sentence(shared: &DaemonState, event: &Event) -> String {
    let name = |node: &NodeId| shared.name_of(*node);
    let if_joint = |joint: &bool| if *joint { " (joint)" } else { "" };
    match event {
        Event::ElectTimeout { term } => format!("no leader was heard in time [TERM={term}]"),
        Event::Election {
            term,
            pre_vote,
            hinted,
        } => {
            let what = match pre_vote {
                true => "asking who would vote",
                false => "Starting election",
            };
            // `hinted`: the election began because the leader was found to be gone, without waiting for the election timeout.
            let why = if *hinted { ", the leader is gone" } else { "" };
            format!("{what}{why} [TERM={term}]")
        }
        Event::Vote {
            candidate,
            term,
            pre_vote,
            granted,
            reason,
        } => {
            let asked = if *pre_vote { "pre-vote" } else { "RequestVote" };
            let who = name(candidate);
            match granted {
                true => format!("GRANTED {asked} for {who} [TERM={term}]"),
                false => format!("refused {asked} for {who}: {reason} [TERM={term}]"),
            }
        }
        // This candidate has counted a reply to its RequestVote.
        Event::Tally {
            term,
            pre_vote,
            votes,
            needed,
            ..
        } => {
            let (vote, is_quorum) = (vote(*pre_vote), votes >= needed);
            let quorum = if is_quorum { "QUORUM received " } else { "" };
            format!("{quorum}({votes}/{needed}) {vote}s [TERM={term}]")
        }
        Event::ElectionLost { term, reason } => format!("{reason} [TERM={term}]"),
        // `place` is this node's rank in the order in which the followers campaign.
        Event::LeaderLost { leader, place } => {
            let who = name(leader);
            format!("{who} is gone; this node's place in the succession is {place}")
        }
        Event::BecameLeader { term } => format!("Becoming leader [TERM={term}]"),
        Event::BecameFollower { term, leader } => match leader {
            Some(leader) => format!("following {} ({leader}) [TERM={term}]", name(leader)),
            None => format!("following nobody yet [TERM={term}]"),
        },
        Event::SteppedDown { term, reason } => format!("stepping down: {reason} [TERM={term}]"),
        // This leader is unhealthy, and `successor` could serve clients better.
        Event::CannotServe { trouble, successor } => {
            let what = match trouble {
                Trouble::Program => "its state machine does not answer, or is behind",
                Trouble::Room => "its log may not grow, for want of room",
                Trouble::Disk => "its disk is slow, or the process gets too little processor time",
            };
            format!(
                "this leader cannot serve as {} can: {what}",
                name(successor)
            )
        }
        Event::Transfer { to, outcome } => {
            format!("handing leadership to {}: {outcome}", name(to))
        }
        Event::EntryConflict { from, to } => {
            format!("entries {from} to {to} give way to the leader's")
        }
        Event::RetryAppendEntries { peer, next_index } => {
            let who = name(peer);
            format!("the log of {who} parts before {next_index}: looking there")
        }
        Event::MismatchTerm { peer, theirs, ours } => {
            format!("{} is in term {theirs}, this node in {ours}", name(peer))
        }
        Event::SnapshotOffered { peer, index } => format!(
            "{} is further behind than the log reaches, or needs entries that cannot be read: offering the snapshot as of {index}",
            name(peer)
        ),
        Event::Compacted { index } => format!("the log begins behind {index}"),
        // `tombstones` counts the ids of removed nodes, which a configuration also lists.
        Event::ConfigurationFull { nodes, tombstones } => format!(
            "a change of the configuration is not made: {nodes} nodes and {tombstones} that left for good are more than a \
             configuration names"
        ),
        Event::ConfigurationAppended {
            index,
            reason,
            joint,
            voters,
            learners,
        } => {
            let joint = if_joint(joint);
            format!(
                "configuration at {index}{joint}: {voters} voters, {learners} learners: {reason}"
            )
        }
        Event::ConfigurationCommitted { index, joint } => {
            format!("configuration at {index}{} is committed", if_joint(joint))
        }
        // A peer's message violates the protocol.
        Event::Nonsense { peer, what } => {
            let who = name(peer);
            format!("{who} ({peer}) said what no correct node says: {what}")
        }
        Event::DiskHealth { .. } => {
            "the disk has completed no write for ElectTimeoutMax: this node does not lead, unless it is elected again. Then it \
             refuses writes until the disk is quick again".into()
        }
    }
}

/// What a batch of entries is, for the log.
fn entries(batch: &AppendEntries) -> String {
    let (count, previous) = (batch.entries.len(), batch.previous.index);
    format!("{count} entries after {previous}")
}

fn progress(beat: &Heartbeat) -> String {
    format!("[TERM={}] commit {}", beat.term, beat.commit_index)
}

/// Logs an AppendEntries or a heartbeat that is sent. Other messages are not logged. What a line says is only put together if
/// the log has it.
pub fn log_sent(shared: &DaemonState, to: NodeId, message: &Message) {
    let to = || shared.name_of(to);
    match message {
        Message::AppendEntries(batch) => {
            say!(trace, "APPENDENTRIES", "{} to {}", entries(batch), to());
        }
        Message::Heartbeat(beat) => say!(trace, "HEARTBEAT->", "to {} {}", to(), progress(beat)),
        _ => {}
    }
}

/// Logs an AppendEntries or a heartbeat that arrived, an answer to an AppendEntries, or the news of a higher term.
/// Other messages are not logged.
pub fn log_received(shared: &DaemonState, from: NodeId, message: &Message) {
    let from = || shared.name_of(from);
    match message {
        Message::AppendEntries(batch) => {
            let entries = || entries(batch);
            say!(trace, "<-APPENDENTRIES", "{} from {}", entries(), from());
        }
        Message::AppendEntriesReply(reply) => match reply.outcome {
            AppendOutcome::Durable { index } => say!(
                trace,
                "APPENDENTRIES",
                "{} has everything up to {index}",
                from()
            ),
            AppendOutcome::Conflict { refused, .. } => {
                say!(debug, "APPENDENTRIES", "{} does not have {refused}", from());
            }
        },
        Message::Heartbeat(beat) => {
            say!(trace, "<-HEARTBEAT", "from {} {}", from(), progress(beat));
        }
        Message::HigherTerm { term } => {
            say!(debug, "HEARTBEATERR", "{} is in term {term}", from());
        }
        _ => {}
    }
}
