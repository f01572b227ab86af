//! Converts between the messages of `proto/` and the types of the core. Messages that no correct node would send are
//! refused here, so the core never sees them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_core::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, Heartbeat, HeartbeatReply, RequestVote,
    RequestVoteReply,
};
use raft_core::receipts::{Receipt, Receipts};
use raft_core::repair::{Answer, Question};
use raft_core::{
    BadPayload, ClusterId, Ended, Entry, HandOver, Health, Index, Message, NodeId, OLDEST_FORMAT,
    Payload, Position, Term, Trouble, Versions,
};
use wire::BadId;
use wire::raft::{self as pb, peer_message::Body};

/// A message that is not obeyed because of its form.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadMessage {
    /// It has no body, or one that this version does not know.
    #[error("a message without a body that this version knows")]
    Empty,
    /// A Hello or a goodbye in the place of a message.
    #[error("a {0} in the middle of a stream")]
    Misplaced(&'static str),
    /// A field that must be there is not.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// An identity of the wrong length.
    #[error(transparent)]
    Id(#[from] BadId),
    /// The entries do not follow one another.
    #[error("entry {found} stands where {expected} belongs")]
    Gap {
        /// The index that belongs there.
        expected: Index,
        /// The index that is there instead.
        found: Index,
    },
    /// Entries of a batch have terms that fall, or exceed the leader's.
    #[error("entry {index} has term {term}, which cannot be")]
    Term {
        /// Its index.
        index: Index,
        /// Its term.
        term: Term,
    },
    /// An entry's payload does not decode.
    #[error(transparent)]
    Payload(#[from] BadPayload),
    /// More nodes than any succession may name.
    #[error("a succession of {0} nodes")]
    Succession(usize),
}

/// Nodes that a heartbeat's order of succession may name.
const MAX_SUCCESSION: usize = 1024;

/// Encoded entries. An entry that goes to several peers is encoded only once in a round of the driver.
#[derive(Default)]
pub struct EncodedEntries {
    by_index: BTreeMap<Index, (Term, Bytes)>,
}

impl EncodedEntries {
    /// The next round begins.
    pub fn clear(&mut self) {
        self.by_index.clear();
    }

    fn payload(&mut self, entry: &Entry) -> Bytes {
        match self.by_index.get(&entry.index) {
            Some((term, bytes)) if *term == entry.term => bytes.clone(),
            _ => {
                let bytes = entry.payload.to_bytes();
                self.by_index
                    .insert(entry.index, (entry.term, bytes.clone()));
                bytes
            }
        }
    }
}

/// Converts a position in the log for a message.
pub fn position(position: Position) -> Option<pb::Position> {
    Some(pb::Position {
        index: position.index,
        term: position.term,
    })
}

/// Reads the id of a node from the field of a message that has this name.
pub fn node_id(field: &'static str, bytes: &[u8]) -> Result<NodeId, BadId> {
    wire::id_from_bytes(field, bytes).map(NodeId)
}

/// The id of a cluster, for a message. Empty: none.
pub fn cluster_bytes(cluster: Option<ClusterId>) -> Bytes {
    cluster.map_or_else(Bytes::new, |cluster| wire::id_bytes(cluster.0))
}

/// A time in whole milliseconds, for a field of 64 bits.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The same for a field of 32 bits.
pub fn millis_u32(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

fn required_position(
    field: &'static str,
    from: Option<pb::Position>,
) -> Result<Position, BadMessage> {
    from.map(from_position).ok_or(BadMessage::Missing(field))
}

/// Converts a position from a message.
pub fn from_position(position: pb::Position) -> Position {
    Position {
        index: position.index,
        term: position.term,
    }
}

/// Converts the record of a cluster that has ended, for a message.
pub fn ended(ended: Ended) -> pb::EndedCluster {
    pb::EndedCluster {
        cluster_id: wire::id_bytes(ended.cluster.0),
        node_id: wire::id_bytes(ended.node.0),
        position: position(ended.at),
    }
}

/// Converts that record from a message. `None` if it is not valid.
pub fn from_ended(ended: &pb::EndedCluster) -> Option<Ended> {
    Some(Ended {
        cluster: ClusterId(wire::id_from_bytes("cluster_id", &ended.cluster_id).ok()?),
        node: node_id("node_id", &ended.node_id).ok()?,
        at: from_position(ended.position?),
    })
}

/// Converts receipts for a message. `None`: there is nothing in them.
pub fn receipts(receipts: Receipts) -> Option<pb::Receipts> {
    let one = |receipt: Receipt| {
        let (first, second) = receipt.says;
        (receipt != Receipt::default()).then(|| pb::Receipt {
            first,
            second,
            seal: wire::id_bytes(receipt.seal),
        })
    };
    (receipts != Receipts::default()).then(|| pb::Receipts {
        start: one(receipts.start),
        entry: one(receipts.entry),
    })
}

/// The field for receipts in a message to a peer. `None`: such a message has none.
pub fn receipts_field(message: &mut pb::PeerMessage) -> Option<&mut Option<pb::Receipts>> {
    match message.body.as_mut()? {
        Body::AppendEntries(append) => Some(&mut append.receipts),
        Body::AppendEntriesReply(reply) => Some(&mut reply.receipts),
        Body::CommitNotice(notice) => Some(&mut notice.receipts),
        Body::Heartbeat(heartbeat) => Some(&mut heartbeat.receipts),
        _ => None,
    }
}

/// Converts receipts from a message. What no correct node sends counts as none.
pub fn from_receipts(receipts: Option<&pb::Receipts>) -> Receipts {
    let one = |receipt: Option<&pb::Receipt>| {
        let receipt = receipt?;
        let seal = wire::id_from_bytes("Receipt.seal", &receipt.seal).ok()?;
        let says = (receipt.first, receipt.second);
        Some(Receipt { says, seal })
    };
    Receipts {
        start: one(receipts.and_then(|it| it.start.as_ref())).unwrap_or_default(),
        entry: one(receipts.and_then(|it| it.entry.as_ref())).unwrap_or_default(),
    }
}

/// Converts a message of the Raft core to its protobuf form, field by field, so that it can be sent to a peer. `encoded` caches
/// encoded entries, so that an entry for several peers is encoded only once.
///
/// The `receipts` (signed statements of what the sender has on its disk) stay `None` here. The caller has the signing secret, and
/// fills them in through [`receipts_field`].
pub fn to_wire(message: Message, encoded: &mut EncodedEntries) -> pb::PeerMessage {
    let body = match message {
        Message::RequestVote(m) => Body::RequestVote(pb::RequestVote {
            term: m.term,
            pre_vote: m.pre_vote,
            last: position(m.last),
            transfer_token: m.transfer_token,
        }),
        Message::RequestVoteReply(m) => Body::RequestVoteReply(pb::RequestVoteReply {
            term: m.term,
            pre_vote: m.pre_vote,
            granted: m.granted,
            request_term: m.request_term,
            hears_leader: m.hears_leader,
        }),
        Message::AppendEntries(m) => Body::AppendEntries(pb::AppendEntries {
            term: m.term,
            previous: position(m.previous),
            entries: entries_to_wire(&m.entries, encoded),
            commit_index: m.commit_index,
            receipts: None,
        }),
        Message::AppendEntriesReply(m) => Body::AppendEntriesReply(reply_to_wire(m)),
        Message::Heartbeat(m) => Body::Heartbeat(pb::Heartbeat {
            term: m.term,
            commit_index: m.commit_index,
            round: m.round,
            // The order in which the followers should campaign if this leader is lost.
            succession: m.succession.iter().map(|it| wire::id_bytes(it.0)).collect(),
            // The leader's restart counter.
            boot: m.boot,
            // When and why leaders have lately transferred their leadership.
            hand_overs: hand_overs_to_wire(&m.hand_overs),
            receipts: None,
        }),
        Message::HeartbeatReply(m) => Body::HeartbeatReply(pb::HeartbeatReply {
            term: m.term,
            round: m.round,
            disk_sick: m.health.disk_sick,
            state_machine_sick: m.health.state_machine_sick,
            stopping: m.health.stopping,
            applied_index: m.health.applied_index,
            sync_us: micros(m.health.sync),
            log_full: m.health.log_full,
            clock_ms: m.health.clock_ms,
            zone: m.health.zone,
            version_min: m.health.versions.lowest,
            version_max: m.health.versions.highest,
            format: m.format,
        }),
        Message::CommitNotice { term, commit_index } => Body::CommitNotice(pb::CommitNotice {
            term,
            commit_index,
            receipts: None,
        }),
        Message::InstallSnapshot { term, position } => Body::InstallSnapshot(pb::InstallSnapshot {
            term,
            position: self::position(position),
        }),
        Message::TimeoutNow {
            term,
            token,
            hand_overs,
        } => Body::TimeoutNow(pb::TimeoutNow {
            term,
            transfer_token: token,
            hand_overs: hand_overs_to_wire(&hand_overs),
        }),
        // `ask` identifies the request, and comes back in the reply.
        Message::ReadIndex { term, ask } => Body::ReadIndex(pb::ReadIndex { term, ask }),
        Message::ReadIndexReply { term, ask, index } => {
            Body::ReadIndexReply(pb::ReadIndexReply { term, ask, index })
        }
        Message::HigherTerm { term } => Body::HigherTerm(pb::HigherTerm { term }),
    };
    pb::PeerMessage { body: Some(body) }
}

/// Converts entries for a message.
fn entries_to_wire(entries: &[Entry], encoded: &mut EncodedEntries) -> Vec<pb::LogEntry> {
    let to_wire = |entry: &Entry| pb::LogEntry {
        index: entry.index,
        term: entry.term,
        log_time_ms: entry.log_time_ms,
        payload: encoded.payload(entry),
    };
    entries.iter().map(to_wire).collect()
}

fn entry_from_wire(entry: pb::LogEntry) -> Result<Entry, BadMessage> {
    Ok(Entry {
        index: entry.index,
        term: entry.term,
        log_time_ms: entry.log_time_ms,
        payload: Payload::decode(entry.payload)?,
    })
}

/// Converts the answer to AppendEntries. A conflict says which index was refused, and where the leader should
/// look next.
fn reply_to_wire(reply: AppendEntriesReply) -> pb::AppendEntriesReply {
    let (success, index, hint) = match reply.outcome {
        AppendOutcome::Durable { index } => (true, index, None),
        AppendOutcome::Conflict { refused, hint } => (false, refused, position(hint)),
    };
    pb::AppendEntriesReply {
        term: reply.term,
        success,
        index,
        hint,
        receipts: None,
    }
}

/// Converts a protobuf message from a peer into a message for the Raft core, field by field.
///
/// # Errors
/// [`BadMessage`] if no correct node would send this message.
pub fn from_wire(message: pb::PeerMessage) -> Result<Message, BadMessage> {
    let message = match message.body.ok_or(BadMessage::Empty)? {
        // These two begin and end a stream. The code that reads the stream handles them, so they are not valid here.
        Body::Hello(_) => return Err(BadMessage::Misplaced("Hello")),
        Body::Goodbye(_) => return Err(BadMessage::Misplaced("goodbye")),
        Body::RequestVote(m) => Message::RequestVote(RequestVote {
            term: m.term,
            pre_vote: m.pre_vote,
            last: required_position("RequestVote.last", m.last)?,
            transfer_token: m.transfer_token,
        }),
        Body::RequestVoteReply(m) => Message::RequestVoteReply(RequestVoteReply {
            term: m.term,
            pre_vote: m.pre_vote,
            granted: m.granted,
            request_term: m.request_term,
            hears_leader: m.hears_leader,
        }),
        Body::AppendEntries(m) => Message::AppendEntries(append_entries_from_wire(m)?),
        Body::AppendEntriesReply(m) => Message::AppendEntriesReply(AppendEntriesReply {
            term: m.term,
            outcome: if m.success {
                AppendOutcome::Durable { index: m.index }
            } else {
                // `hint` tells the leader where to look next for a matching entry.
                AppendOutcome::Conflict {
                    refused: m.index,
                    hint: required_position("AppendEntriesReply.hint", m.hint)?,
                }
            },
        }),
        Body::Heartbeat(m) => Message::Heartbeat(heartbeat_from_wire(m)?),
        Body::HeartbeatReply(m) => Message::HeartbeatReply(HeartbeatReply {
            term: m.term,
            round: m.round,
            health: Health {
                disk_sick: m.disk_sick,
                state_machine_sick: m.state_machine_sick,
                stopping: m.stopping,
                applied_index: m.applied_index,
                sync: Duration::from_micros(m.sync_us),
                log_full: m.log_full,
                versions: Versions {
                    lowest: m.version_min,
                    highest: m.version_max,
                },
                clock_ms: m.clock_ms,
                zone: m.zone,
            },
            // The newest log format that the peer can read. Older daemons do not send it, so it arrives as 0.
            format: m.format.max(OLDEST_FORMAT),
        }),
        Body::CommitNotice(m) => Message::CommitNotice {
            term: m.term,
            commit_index: m.commit_index,
        },
        Body::InstallSnapshot(m) => Message::InstallSnapshot {
            term: m.term,
            position: required_position("InstallSnapshot.position", m.position)?,
        },
        Body::TimeoutNow(m) => Message::TimeoutNow {
            term: m.term,
            token: m.transfer_token,
            hand_overs: hand_overs_from_wire(&m.hand_overs),
        },
        // `ask` identifies the request, and comes back in the reply.
        Body::ReadIndex(m) => Message::ReadIndex {
            term: m.term,
            ask: m.ask,
        },
        Body::ReadIndexReply(m) => Message::ReadIndexReply {
            term: m.term,
            ask: m.ask,
            index: m.index,
        },
        Body::HigherTerm(m) => Message::HigherTerm { term: m.term },
    };
    Ok(message)
}

/// Converts AppendEntries. The entries must follow one another without a gap, and their terms must not fall
/// or exceed that of the leader.
fn append_entries_from_wire(m: pb::AppendEntries) -> Result<AppendEntries, BadMessage> {
    let previous = required_position("AppendEntries.previous", m.previous)?;
    let mut entries = Vec::with_capacity(m.entries.len());
    let mut last = previous;
    for entry in m.entries {
        let expected = last.index.saturating_add(1);
        if entry.index != expected {
            return Err(BadMessage::Gap {
                expected,
                found: entry.index,
            });
        }
        if entry.term < last.term || entry.term > m.term {
            return Err(BadMessage::Term {
                index: entry.index,
                term: entry.term,
            });
        }
        last = Position {
            index: entry.index,
            term: entry.term,
        };
        entries.push(entry_from_wire(entry)?);
    }
    Ok(AppendEntries {
        term: m.term,
        previous,
        entries,
        commit_index: m.commit_index,
    })
}

/// Converts a heartbeat for the core. Its `succession` names the nodes that are to campaign if the leader is lost, in order. A
/// heartbeat that names more of them than any leader would is refused.
fn heartbeat_from_wire(m: pb::Heartbeat) -> Result<Heartbeat, BadMessage> {
    if m.succession.len() > MAX_SUCCESSION {
        return Err(BadMessage::Succession(m.succession.len()));
    }
    let succession = m.succession.iter().map(|id| node_id("succession", id));
    Ok(Heartbeat {
        term: m.term,
        boot: m.boot,
        commit_index: m.commit_index,
        round: m.round,
        succession: succession.collect::<Result<_, _>>()?,
        hand_overs: hand_overs_from_wire(&m.hand_overs),
    })
}

/// The question of a node with a damaged log (rule: damaged log). `None` if the question is incomplete.
pub fn repair_question(request: &pb::ReadLogRequest) -> Option<Question> {
    Some(Question {
        previous: from_position(request.previous?),
        anchor: from_position(request.anchor?),
    })
}

/// Converts the answer to such a question, so that it can be sent.
pub fn repair_answer(answer: &Answer) -> pb::ReadLogReply {
    pb::ReadLogReply {
        holds_anchor: answer.holds_anchor,
        holds_previous: answer.holds_previous,
        hint: position(answer.hint),
        entries: entries_to_wire(&answer.entries, &mut EncodedEntries::default()),
        commit_index: answer.commit_index,
        base: position(answer.base),
    }
}

/// Converts such an answer from a message.
///
/// # Errors
/// [`BadMessage`] if an entry cannot be decoded.
pub fn repair_answer_from_wire(reply: pb::ReadLogReply) -> Result<Answer, BadMessage> {
    let entries = reply.entries.into_iter().map(entry_from_wire);
    Ok(Answer {
        holds_anchor: reply.holds_anchor,
        holds_previous: reply.holds_previous,
        hint: reply.hint.map(from_position).unwrap_or_default(),
        entries: entries.collect::<Result<_, _>>()?,
        commit_index: reply.commit_index,
        base: reply.base.map(from_position).unwrap_or_default(),
    })
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn hand_overs_to_wire(hand_overs: &[HandOver]) -> Vec<pb::HandOver> {
    let to_wire = |hand_over: &HandOver| {
        let trouble = match hand_over.trouble {
            Trouble::Program => pb::Trouble::Program,
            Trouble::Room => pb::Trouble::Room,
            Trouble::Disk => pb::Trouble::Disk,
        };
        pb::HandOver {
            trouble: trouble.into(),
            ms_ago: millis(hand_over.ago),
            times: hand_over.times,
        }
    };
    hand_overs.iter().map(to_wire).collect()
}

/// Converts the list of past leadership transfers ("hand-overs") in a leader's message from protobuf. A leader transfers its
/// leadership when it has a `Trouble`: its state machine is stuck (`Program`), its log is full (`Room`), or its disk is slow (`Disk`).
/// For each kind of trouble, the list says how long ago that last happened, and how many times in a row.
fn hand_overs_from_wire(hand_overs: &[pb::HandOver]) -> Vec<HandOver> {
    let convert = |hand_over: &pb::HandOver| {
        let trouble = match hand_over.trouble() {
            // A kind that this version does not know is decoded as `Unspecified`, too.
            pb::Trouble::Unspecified => return None,
            pb::Trouble::Program => Trouble::Program,
            pb::Trouble::Room => Trouble::Room,
            pb::Trouble::Disk => Trouble::Disk,
        };
        Some(HandOver {
            trouble,
            ago: Duration::from_millis(hand_over.ms_ago),
            times: hand_over.times,
        })
    };
    let known = hand_overs.iter().filter_map(convert);
    // A correct leader sends at most one item for each kind. The limit protects against a faulty peer.
    known.take(Trouble::ALL.len()).collect()
}

/// The bytes that a message counts for in [`crate::limits::INBOUND_BYTES`].
pub fn cost_bytes(message: &Message) -> usize {
    match message {
        Message::AppendEntries(append) => {
            append.entries.iter().map(Entry::cost_bytes).sum::<usize>() + SMALL_MESSAGE_BYTES
        }
        _ => SMALL_MESSAGE_BYTES,
    }
}

/// The bytes that a message without entries counts for.
const SMALL_MESSAGE_BYTES: usize = 128;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use raft_core::Command;

    fn round_trip(message: Message) {
        let wire = to_wire(message.clone(), &mut EncodedEntries::default());
        assert_eq!(from_wire(wire).unwrap(), message);
    }

    fn entry(index: Index, term: Term) -> Entry {
        let payload = Payload::Command(Command {
            session: 7,
            sequence: 8,
            acked_below: 9,
            bytes: Bytes::from_static(b"PUT pizzatoppings peporoni"),
        });
        Entry {
            index,
            term,
            log_time_ms: 12,
            payload,
        }
    }

    #[test]
    fn every_kind_of_message_survives_the_journey() {
        let last = Position { index: 3, term: 2 };
        round_trip(Message::RequestVote(RequestVote {
            term: 4,
            pre_vote: true,
            last,
            transfer_token: 5,
        }));
        round_trip(Message::RequestVoteReply(RequestVoteReply {
            term: 4,
            pre_vote: true,
            granted: true,
            request_term: 4,
            hears_leader: true,
        }));
        round_trip(Message::AppendEntries(AppendEntries {
            term: 4,
            previous: last,
            entries: vec![entry(4, 2), entry(5, 4)],
            commit_index: 3,
        }));
        for outcome in [
            AppendOutcome::Durable { index: 5 },
            AppendOutcome::Conflict {
                refused: 5,
                hint: last,
            },
        ] {
            round_trip(Message::AppendEntriesReply(AppendEntriesReply {
                term: 4,
                outcome,
            }));
        }
        let hand_overs: Vec<HandOver> = Trouble::ALL
            .into_iter()
            .map(|trouble| HandOver {
                trouble,
                ago: Duration::from_millis(7),
                times: 2,
            })
            .collect();
        round_trip(Message::Heartbeat(Heartbeat {
            term: 4,
            boot: 1,
            commit_index: 2,
            round: 3,
            succession: vec![NodeId(1), NodeId(2)],
            hand_overs: hand_overs.clone(),
        }));
        let health = Health {
            disk_sick: true,
            state_machine_sick: false,
            stopping: true,
            applied_index: 9,
            sync: Duration::from_micros(8),
            log_full: true,
            versions: Versions {
                lowest: 2,
                highest: 5,
            },
            clock_ms: 6,
            zone: 7,
        };
        round_trip(Message::HeartbeatReply(HeartbeatReply {
            term: 4,
            round: 3,
            health,
            format: 2,
        }));
        round_trip(Message::CommitNotice {
            term: 4,
            commit_index: 7,
        });
        round_trip(Message::TimeoutNow {
            term: 4,
            token: 9,
            hand_overs,
        });
        round_trip(Message::InstallSnapshot {
            term: 4,
            position: Position { index: 8, term: 3 },
        });
        round_trip(Message::ReadIndex { term: 4, ask: 9 });
        round_trip(Message::ReadIndexReply {
            term: 4,
            ask: 9,
            index: 1,
        });
        round_trip(Message::HigherTerm { term: 4 });
    }

    #[test]
    fn what_no_correct_node_sends_is_refused() {
        let append = |entries| {
            Message::AppendEntries(AppendEntries {
                term: 4,
                previous: Position { index: 3, term: 2 },
                entries,
                commit_index: 0,
            })
        };
        let refused = |entries| {
            from_wire(to_wire(append(entries), &mut EncodedEntries::default())).unwrap_err()
        };
        assert_eq!(
            refused(vec![entry(5, 2)]),
            BadMessage::Gap {
                expected: 4,
                found: 5
            }
        );
        assert_eq!(
            refused(vec![entry(4, 1)]),
            BadMessage::Term { index: 4, term: 1 }
        );
        assert_eq!(
            refused(vec![entry(4, 5)]),
            BadMessage::Term { index: 4, term: 5 }
        );
        assert_eq!(
            from_wire(pb::PeerMessage { body: None }).unwrap_err(),
            BadMessage::Empty
        );
        let hello = pb::PeerMessage {
            body: Some(Body::Hello(pb::Hello::default())),
        };
        assert_eq!(
            from_wire(hello).unwrap_err(),
            BadMessage::Misplaced("Hello")
        );
        let vote = Body::RequestVote(pb::RequestVote::default());
        let vote = pb::PeerMessage { body: Some(vote) };
        assert_eq!(
            from_wire(vote).unwrap_err(),
            BadMessage::Missing("RequestVote.last")
        );
    }

    #[test]
    fn an_entry_for_several_peers_is_encoded_once() {
        let mut encoded = EncodedEntries::default();
        let first = encoded.payload(&entry(1, 1));
        let second = encoded.payload(&entry(1, 1));
        assert_eq!(first.as_ptr(), second.as_ptr());
        let mut other = entry(1, 2);
        other.payload = Payload::Noop;
        assert_eq!(encoded.payload(&other), Payload::Noop.to_bytes());
    }
}
