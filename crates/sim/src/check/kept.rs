//! Checks that a node promises only what its disk holds, and finds it there after a crash (figure 2; rule: failed sync).

use raft_core::message::AppendOutcome;
use raft_core::{Entry, HardState, Message, NodeId, Position, Raft};

use super::ledger::DiskRecord;
use super::{CheckResult, ensure};

/// A Raft node may send a message only when the term, the vote or the entries that the message claims are on its disk. Checks
/// that for a `message` to the node `to`. `disk` is the sender's stored term and vote, and `last` is its last stored entry.
/// Returns `None` if the message may be sent. Otherwise returns the kind of claim, in words for an error message.
pub(crate) fn unbacked_promise(
    disk: &HardState,
    last: Position,
    to: NodeId,
    message: &Message,
) -> Option<&'static str> {
    // After a damaged log was repaired from peers, its last entry may have a later term than the stored one. A restart then
    // begins with that later term, so it counts as stored.
    let term = disk.current_term.max(last.term);
    let (is_on_disk, promise) = match message {
        Message::RequestVoteReply(reply) if reply.granted && !reply.pre_vote => {
            let voted = disk.current_term == reply.request_term && disk.voted_for == Some(to);
            // A later term on disk is enough, too: the node can never vote in the older term again.
            (voted || disk.current_term > reply.request_term, "a vote")
        }
        // A pre-vote does not change the sender's term, so it needs nothing on disk.
        Message::RequestVote(request) => (request.pre_vote || term >= request.term, "a candidacy"),
        Message::AppendEntriesReply(reply) => {
            let durable = match reply.outcome {
                AppendOutcome::Durable { index } => index <= last.index,
                AppendOutcome::Conflict { .. } => true,
            };
            (durable && term >= reply.term, "an acknowledgement")
        }
        // Any other message claims only its term.
        other => (term >= other.term(), "a word of a term"),
    };
    (!is_on_disk).then_some(promise)
}

/// Whether a disk that held `before` has lost its term or its vote.
pub(crate) fn is_forgotten(before: &HardState, now: &HardState) -> bool {
    let same_term = before.current_term == now.current_term;
    let forgets_vote = same_term && before.voted_for.is_some() && now.voted_for != before.voted_for;
    before.current_term > now.current_term || forgets_vote
}

/// A check of the simulator when node `id` restarts. What it reads from its disk (`now`) must include what it had stored
/// (`before`): its term, its vote, and the last entry of its log. `base` is the last entry that a snapshot covers. `in_doubt`
/// means that a write was in progress at the crash, and may have truncated the log. Then the log is not compared.
pub(super) fn on_disk(
    id: NodeId,
    before: &DiskRecord,
    now: &DiskRecord,
    in_doubt: bool,
) -> CheckResult {
    remembers(id, &before.hard_state, &now.hard_state)?; // Checks term and vote.
    let last = before.last();
    let has_last = last.index <= now.base.index || now.term_at(last.index) == Some(last.term);
    // The node may have crashed after it stored a leader's snapshot, and before it dropped its own conflicting log. It then drops
    // that log at the restart, which is no loss (rule: installed snapshot).
    let is_replaced_by_snapshot = now.base.index > before.base.index
        && before
            .term_at(now.base.index)
            .is_some_and(|term| term < now.base.term);
    let end = now.last();
    let error = format_args!("{id} had stored {last:?}, and its log ends at {end:?}");
    let is_fine = has_last || is_replaced_by_snapshot || in_doubt;
    ensure(is_fine, "promises-are-kept", error)
}

/// Checks a node whose damaged log (`before`) was repaired from other nodes (rule: damaged log). Term and
/// vote must be as before. Entries may be missing, but none that is committed.
pub(super) fn through_repair<'a>(
    id: NodeId,
    before: &DiskRecord,
    now: &DiskRecord,
    committed: impl Iterator<Item = &'a Entry>,
) -> CheckResult {
    remembers(id, &before.hard_state, &now.hard_state)?;
    for entry in committed {
        let had = before.term_at(entry.index) == Some(entry.term);
        let has = entry.index <= now.base.index || now.term_at(entry.index) == Some(entry.term);
        let error = format_args!("{id} had {entry:?}, which is committed, and lost it");
        ensure(has || !had, "repair", error)?;
    }
    Ok(())
}

/// Checks that a node that has started uses the term and the vote that its disk holds.
pub(super) fn in_mind(id: NodeId, raft: &Raft, disk: &HardState) -> CheckResult {
    remembers(id, disk, raft.hard_state())
}

fn remembers(id: NodeId, before: &HardState, now: &HardState) -> CheckResult {
    let forgets_peer = before.peers.iter().any(|(peer, (boot, term))| {
        now.peers
            .get(peer)
            .is_none_or(|known| known.0 < *boot || known.1 < *term)
    });
    let keeps = !is_forgotten(before, now) && !forgets_peer;
    let error = format_args!("{id} had stored {before:?}, and starts with {now:?}");
    ensure(keeps, "promises-are-kept", error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mirror(current_term: u64, voted_for: Option<NodeId>, terms: &[u64]) -> DiskRecord {
        DiskRecord {
            hard_state: HardState {
                current_term,
                voted_for,
                ..HardState::default()
            },
            base: Position { index: 2, term: 1 },
            terms: terms.to_vec(),
        }
    }

    #[test]
    fn what_is_lost_is_noticed() {
        let id = NodeId(1);
        let before = mirror(5, Some(id), &[1, 4]);
        let kept = [
            mirror(5, Some(id), &[1, 4]),
            mirror(5, Some(id), &[1, 4, 5]),
            mirror(6, None, &[1, 4]),
        ];
        for now in kept {
            assert!(on_disk(id, &before, &now, false).is_ok(), "{now:?}");
        }
        let lost = [
            mirror(4, Some(id), &[1, 4]),
            mirror(5, None, &[1, 4]),
            mirror(5, Some(NodeId(2)), &[1, 4]),
            mirror(5, Some(id), &[1]),
            mirror(5, Some(id), &[1, 5]),
        ];
        for now in lost {
            assert!(on_disk(id, &before, &now, false).is_err(), "{now:?}");
        }
        let snapshot = |term| DiskRecord {
            base: Position { index: 3, term },
            ..mirror(5, Some(id), &[])
        };
        assert!(on_disk(id, &before, &snapshot(2), false).is_ok());
        assert!(on_disk(id, &before, &snapshot(1), false).is_err());
        assert!(on_disk(id, &before, &mirror(5, Some(id), &[1]), true).is_ok());
        assert!(on_disk(id, &before, &mirror(5, None, &[1, 4]), true).is_err());
    }
}
