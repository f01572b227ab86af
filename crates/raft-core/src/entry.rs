//! Entries of the log, and how they are written as bytes.
//!
//! The bytes are the same on the wire and on the disk. Decoding never panics: every sequence of bytes is either
//! a payload or a [`BadPayload`].

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

use crate::configuration::Configuration;
use crate::formats::{FORMAT, Format, OLDEST_FORMAT};
use crate::ids::{ClusterId, Index, NodeId, Position, Term};

/// One entry of the replicated log (§5.3).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// Index in the log, from 1.
    pub index: Index,
    /// Term of the leader that appended it.
    pub term: Term,
    /// Milliseconds of log time: the last log time plus the leader's monotonic time since its
    /// election (rule: idle sessions). The same on every replica; never a wall clock.
    pub log_time_ms: u64,
    /// The content.
    pub payload: Payload,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Payload {
    /// A new leader's first entry: it lets the entries of earlier terms commit (§5.4.2, §8).
    Noop,
    /// Entry 1 of every log: the cluster's birth, with its founder as the only voter.
    Founding {
        /// The cluster's name from now on.
        cluster_id: ClusterId,
        /// The only voter of the first configuration.
        founder: NodeId,
        /// Founded for use as a single node: takes client entries at once (`FoundAlone`; rule: founding).
        alone: bool,
    },
    /// A change of the configuration, effective on append (§6). Shared, not copied.
    Configuration(Arc<Configuration>),
    /// A client's entry for the state machine.
    Command(Command),
    /// Opens a session; its id is this entry's index (rule: exactly once).
    RegisterSession,
    /// Shows that a session is still in use, and that old results may be forgotten.
    KeepAlive {
        /// The session.
        session: Index,
        /// Results below this sequence have reached the client.
        acked_below: u64,
    },
    /// Ends a session, unless a later entry than `seen_activity` used it (rule: idle sessions).
    ExpireSession {
        /// The session.
        session: Index,
        /// Index of the last entry of the session that the leader knew.
        seen_activity: Index,
    },
    /// The cluster ends, because it gives way to another one. Nothing is accepted after this entry (rule:
    /// giving way). Valid only if no client's entry comes before it (rule: when a cluster may dissolve).
    Dissolve,
    /// An operator's order not to run the entry at `index` (rule: skipped entry).
    Skip {
        /// The entry that is not run.
        index: Index,
    },
}

/// A client's entry, with the numbers by which a retry is recognised.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Command {
    /// Index of the session's Register entry; 0: outside any session.
    pub session: Index,
    /// Place in the session, from 1; the same for every retry.
    pub sequence: u64,
    /// Results below this sequence have reached the client.
    pub acked_below: u64,
    /// For the state machine. Raft does not look inside.
    pub bytes: Bytes,
}

/// These bytes are no payload.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadPayload {
    /// They end too early, or go on too long.
    #[error("the payload of an entry has the wrong length")]
    Length,
    /// The first byte names no kind that this version knows.
    #[error("an entry of unknown kind {0}: was it written by a newer version?")]
    Kind(u8),
    /// More nodes than any configuration may name.
    #[error("a configuration names {0} nodes")]
    TooManyNodes(u32),
    /// An agreement that this version would not keep as it is.
    #[error("an agreement of format {0}: was it written by a newer version?")]
    Format(Format),
}

impl From<TryGetError> for BadPayload {
    fn from(_: TryGetError) -> BadPayload {
        BadPayload::Length
    }
}

/// What an entry costs beside the bytes of its content, when limits are checked.
pub const ENTRY_OVERHEAD_BYTES: usize = 48;

impl Entry {
    /// Where the entry is in the log.
    pub fn position(&self) -> Position {
        Position {
            index: self.index,
            term: self.term,
        }
    }

    /// The bytes that count for limits of memory and of messages.
    pub fn cost_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES
            + match &self.payload {
                Payload::Command(command) => command.bytes.len(),
                Payload::Configuration(configuration) => configuration.encoded_len(),
                _ => 0,
            }
    }
}

const NOOP: u8 = 0;
const FOUNDING: u8 = 1;
const CONFIGURATION: u8 = 2;
const COMMAND: u8 = 3;
const REGISTER_SESSION: u8 = 4;
const KEEP_ALIVE: u8 = 5;
const EXPIRE_SESSION: u8 = 6;
const DISSOLVE: u8 = 7;
const SKIP: u8 = 8;
/// The kind of a configuration that only programs since format 2 can read is the number of its format and this. So older programs
/// report it as unknown instead of misreading it. A new kind of entry needs a place far above.
const KIND_OFFSET: u32 = 7;
const CONFIGURATION_FORMAT_2: u8 = 2 + KIND_OFFSET as u8;
const CONFIGURATION_NEWEST_FORMAT: u8 = (FORMAT + KIND_OFFSET) as u8;

impl Payload {
    /// Whether a cluster with this entry must not dissolve, because something would be lost (rule: when a cluster may
    /// dissolve): it is of a client, or the nodes have agreed on something.
    pub fn is_content(&self) -> bool {
        match self {
            Payload::Configuration(configuration) => configuration.agreement.number > 0,
            other => other.is_of_client(),
        }
    }

    /// Whether the entry comes from a client or is about a client's session.
    pub fn is_of_client(&self) -> bool {
        matches!(
            self,
            Payload::Command(_)
                | Payload::RegisterSession
                | Payload::KeepAlive { .. }
                | Payload::ExpireSession { .. }
                | Payload::Skip { .. }
        )
    }

    /// Length of [`Payload::encode`]'s bytes.
    pub fn encoded_len(&self) -> usize {
        match self {
            Payload::Noop | Payload::RegisterSession | Payload::Dissolve => 1,
            Payload::Founding { .. } => 34,
            Payload::Configuration(configuration) => 1 + configuration.encoded_len(),
            Payload::Command(command) => 25 + command.bytes.len(),
            Payload::KeepAlive { .. } | Payload::ExpireSession { .. } => 17,
            Payload::Skip { .. } => 9,
        }
    }

    /// Serialises the payload of a log entry: one byte for the kind, then the fields, with numbers in big-endian order.
    pub fn encode(&self, out: &mut impl BufMut) {
        match self {
            Payload::Noop => out.put_u8(NOOP),
            Payload::Founding {
                cluster_id,
                founder,
                alone,
            } => {
                out.put_u8(FOUNDING);
                out.put_u128(cluster_id.0);
                out.put_u128(founder.0);
                out.put_u8(u8::from(*alone));
            }
            Payload::Configuration(configuration) => {
                // Each newer format of configurations has its own kind byte, the format plus `KIND_OFFSET`. So an older release
                // rejects the entry as unknown, and does not misread it.
                out.put_u8(match configuration.format() {
                    OLDEST_FORMAT => CONFIGURATION,
                    format => u8::try_from(format.saturating_add(KIND_OFFSET)).unwrap_or(u8::MAX),
                });
                configuration.encode(out);
            }
            Payload::Command(command) => {
                out.put_u8(COMMAND);
                out.put_u64(command.session);
                out.put_u64(command.sequence);
                out.put_u64(command.acked_below);
                // No length is needed: the command is the rest of the payload.
                out.put_slice(&command.bytes);
            }
            Payload::RegisterSession => out.put_u8(REGISTER_SESSION),
            Payload::KeepAlive {
                session,
                acked_below,
            } => {
                out.put_u8(KEEP_ALIVE);
                out.put_u64(*session);
                out.put_u64(*acked_below);
            }
            Payload::ExpireSession {
                session,
                seen_activity,
            } => {
                out.put_u8(EXPIRE_SESSION);
                out.put_u64(*session);
                out.put_u64(*seen_activity);
            }
            Payload::Dissolve => out.put_u8(DISSOLVE),
            Payload::Skip { index } => {
                out.put_u8(SKIP);
                out.put_u64(*index);
            }
        }
    }

    /// The payload's bytes.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        self.encode(&mut out);
        out.freeze()
    }

    /// Parses the payload of a log entry: one byte for the kind, then the fields. A command's bytes are a slice of `bytes`, not
    /// a copy.
    ///
    /// # Errors
    /// [`BadPayload`] for anything that [`Payload::encode`] would not have written.
    pub fn decode(mut bytes: Bytes) -> Result<Payload, BadPayload> {
        let kind = bytes.try_get_u8()?;
        let payload = match kind {
            NOOP => Payload::Noop,
            FOUNDING => Payload::Founding {
                cluster_id: ClusterId(bytes.try_get_u128()?),
                founder: NodeId(bytes.try_get_u128()?),
                alone: bytes.try_get_u8()? != 0,
            },
            // Each format of configurations has its own kind byte, so that older releases reject newer formats.
            CONFIGURATION | CONFIGURATION_FORMAT_2..=CONFIGURATION_NEWEST_FORMAT => {
                Payload::Configuration(Arc::new(Configuration::decode(&mut bytes)?))
            }
            COMMAND => Payload::Command(Command {
                session: bytes.try_get_u64()?,
                sequence: bytes.try_get_u64()?,
                acked_below: bytes.try_get_u64()?,
                // The command is the rest of the payload.
                bytes: std::mem::take(&mut bytes),
            }),
            REGISTER_SESSION => Payload::RegisterSession,
            KEEP_ALIVE => Payload::KeepAlive {
                session: bytes.try_get_u64()?,
                acked_below: bytes.try_get_u64()?,
            },
            EXPIRE_SESSION => Payload::ExpireSession {
                session: bytes.try_get_u64()?,
                seen_activity: bytes.try_get_u64()?,
            },
            DISSOLVE => Payload::Dissolve,
            SKIP => Payload::Skip {
                index: bytes.try_get_u64()?,
            },
            unknown => return Err(BadPayload::Kind(unknown)),
        };
        match bytes.is_empty() {
            true => Ok(payload),
            false => Err(BadPayload::Length),
        }
    }
}
