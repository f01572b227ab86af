//! Every request to a node, and the one function that sends them.
//!
//! Requests are values, so that [`Client`](crate::Client) can retry and redirect them without knowing how they are
//! sent.

use std::time::Duration;

use bytes::Bytes;
use tonic::{Status, Streaming};
use wire::calls::Calls;
use wire::raft::raft_client::RaftClient;
use wire::raft::{
    CredentialsReply, CredentialsRequest, LeaveReply, LeaveRequest, ListedCredential,
    NodeReference, PutEntryReply, PutEntryRequest, QueryReply, QueryRequest, RegisterSessionReply,
    RegisterSessionRequest, Role, SaveSnapshotRequest, SecureReply, SecureRequest, SetDateReply,
    SetDateRequest, SkipReply, SkipRequest, SnapshotPart, TokensReply, TokensRequest,
    TransferLeadershipReply, TransferLeadershipRequest,
};
use wire::with_timeout;

/// The largest message that a client sends, in bytes. It is larger than `MaxEntryBytes`, so that the daemon, which
/// knows that limit, refuses an entry that is too large.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The daemon is asked to answer so much sooner than this client gives up. Then the error has the daemon's reason,
/// and not only that no answer came.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// A request to a node.
#[derive(Debug, Clone)]
pub enum Request {
    /// Open a session.
    RegisterSession,
    /// Append an entry. A retry has the same session and sequence.
    PutEntry {
        /// The entry.
        entry: Bytes,
        /// The session that the cluster opened.
        session: u64,
        /// The entry's place in the session, from 1.
        sequence: u64,
        /// The lowest sequence of the session whose result is not known.
        acked_below: u64,
    },
    /// Ask the state machine.
    Query {
        /// The query.
        query: Bytes,
        /// Accept the node's own state, which may be old.
        stale: bool,
    },
    /// Hand leadership over.
    TransferLeadership {
        /// The node_id of the new leader; empty: the leader chooses.
        to: Bytes,
    },
    /// Remove a node from the configuration for good.
    Leave {
        /// The node_id.
        node_id: Bytes,
    },
    /// Append the order that no state machine executes an entry.
    Skip {
        /// The entry's index.
        index: u64,
    },
    /// Set the date of the log by the clocks of most voters.
    SetDate,
    /// List the credentials.
    Credentials {
        /// First put this one into the list, or revoke its name.
        changed: Option<ListedCredential>,
    },
    /// List the join tokens, after this change.
    Tokens(TokensRequest),
    /// End plain text in a cluster that becomes secure.
    Secure(SecureRequest),
    /// Take another key for gossip.
    NewGossipKey,
    /// Send a snapshot to us.
    SaveSnapshot {
        /// Accept the node's own state, which may be old.
        stale: bool,
    },
}

/// The answer of a node.
#[derive(Debug)]
#[allow(missing_docs)] // Each is the reply to the request of its name.
pub enum Reply {
    RegisterSession(RegisterSessionReply),
    PutEntry(PutEntryReply),
    Query(QueryReply),
    TransferLeadership(TransferLeadershipReply),
    Leave(LeaveReply),
    Skip(SkipReply),
    SetDate(SetDateReply),
    Credentials(CredentialsReply),
    Tokens(TokensReply),
    Secure(SecureReply),
    SaveSnapshot(Box<SavedParts>),
}

/// A snapshot that a node has begun to send.
#[derive(Debug)]
pub struct SavedParts {
    /// The first part, which also describes the whole snapshot.
    pub first: SnapshotPart,
    /// All others.
    pub rest: Streaming<SnapshotPart>,
}

impl Request {
    /// Whether the request may be sent again although the first attempt may have arrived.
    pub fn may_repeat(&self) -> bool {
        match self {
            // Without a name, a second request would make the new leader hand over again.
            Self::TransferLeadership { to } => !to.is_empty(),
            // The cluster recognises the retry of an entry by session and sequence. What else is done twice comes to the same. At
            // worst there is a session or a token that nobody uses, or the nodes change a key twice.
            _ => true,
        }
    }

    /// How long one node may take for one attempt. Requests that another node can also answer leave time for another
    /// attempt. The leader alone carries out an order, and a snapshot must first be written to a disk.
    pub(crate) fn time_limit(&self) -> Duration {
        const ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);
        // A large entry needs more time on a slow link: we allow for 256 kB a second.
        const MICROS_PER_BYTE: u64 = 4;
        match self {
            Self::RegisterSession | Self::Query { .. } => ATTEMPT_DEADLINE,
            Self::PutEntry { entry, .. } => {
                let bytes = u64::try_from(entry.len()).unwrap_or(u64::MAX);
                ATTEMPT_DEADLINE + Duration::from_micros(bytes.saturating_mul(MICROS_PER_BYTE))
            }
            _ => Duration::MAX,
        }
    }

    /// Whether the request changes something, so that after a failure a person wants to know: "was it done?"
    pub fn writes(&self) -> bool {
        match self {
            Self::RegisterSession | Self::Query { .. } | Self::SaveSnapshot { .. } => false,
            Self::Credentials { changed } => changed.is_some(),
            Self::Tokens(change) => change.made.is_some() || !change.revoked.is_empty(),
            _ => true,
        }
    }
}

impl Reply {
    /// The cluster that answered; empty when the reply does not carry it.
    pub fn cluster_id(&self) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        match self {
            Self::RegisterSession(reply) => &reply.cluster_id,
            Self::PutEntry(reply) => &reply.cluster_id,
            Self::Query(reply) => &reply.cluster_id,
            Self::SaveSnapshot(parts) => &parts.first.cluster_id,
            _ => &NONE,
        }
    }

    /// The leader, as the node that answered knows it.
    pub fn leader(&self) -> Option<&NodeReference> {
        match self {
            Self::RegisterSession(reply) => reply.leader.as_ref(),
            Self::PutEntry(reply) => reply.leader.as_ref(),
            Self::Query(reply) => reply.leader.as_ref(),
            Self::TransferLeadership(reply) => reply.leader.as_ref(),
            _ => None,
        }
    }
}

/// How an entry or a query travels to the node. All other requests are unary calls.
#[derive(Clone, Copy)]
pub(crate) enum Via {
    /// On the stream that all callers of the connection share.
    Stream,
    /// As a gRPC call of its own.
    UnaryCall,
}

/// Turns a request into its gRPC message, sends it on the connection `raft`, and waits for the reply. There is no retry. Each arm of
/// the `match` does just that for one kind of request.
///
/// `cluster_id` is the cluster that the client means; empty: any. `time_left` is the time until the client gives up. The node
/// is asked to answer a little sooner, so that its reason for a failure still arrives.
pub(crate) async fn exchange(
    mut raft: Calls,
    request: &Request,
    cluster_id: Bytes,
    time_left: Duration,
    via: Via,
) -> Result<Reply, Status> {
    // The margin takes at most half of the time. The timeout that is sent is at least 1 ms, never 0.
    let wait = time_left.saturating_sub(ANSWER_MARGIN).max(time_left / 2);
    let timeout_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX).max(1);
    // Only a node that forwards a request to the leader sets this field.
    let forwarded = Role::Unspecified.into();
    Ok(match request.clone() {
        Request::RegisterSession => {
            let message = RegisterSessionRequest {
                cluster_id,
                forwarded,
                timeout_ms,
            };
            Reply::RegisterSession(raft.register_session(message).await?.into_inner())
        }
        Request::PutEntry {
            entry,
            session,
            sequence,
            acked_below,
        } => {
            let message = PutEntryRequest {
                entry,
                session,
                sequence,
                acked_below,
                cluster_id,
                forwarded,
                timeout_ms,
            };
            // Entries and queries travel either as a gRPC call of their own, or on a stream that the users of the connection
            // share.
            let reply = match via {
                Via::UnaryCall => RaftClient::put_entry(&mut raft, message).await?,
                Via::Stream => raft.put_entry(message).await?,
            };
            Reply::PutEntry(reply.into_inner())
        }
        Request::Query { query, stale } => {
            let message = QueryRequest {
                query,
                cluster_id,
                stale,
                timeout_ms,
                only_wait: false,
            };
            let reply = match via {
                Via::UnaryCall => RaftClient::query(&mut raft, message).await?,
                Via::Stream => raft.query(message).await?,
            };
            Reply::Query(reply.into_inner())
        }
        Request::TransferLeadership { to } => {
            let message = with_timeout(TransferLeadershipRequest { to, forwarded }, time_left);
            Reply::TransferLeadership(raft.transfer_leadership(message).await?.into_inner())
        }
        Request::Leave { node_id } => {
            let message = LeaveRequest {
                node_id,
                forwarded,
                // An operator removes the node, so it must not rejoin by itself.
                stay_out: true,
            };
            let message = with_timeout(message, time_left);
            Reply::Leave(raft.leave(message).await?.into_inner())
        }
        Request::Skip { index } => {
            let message = SkipRequest {
                index,
                cluster_id,
                forwarded,
                timeout_ms,
            };
            Reply::Skip(raft.skip(message).await?.into_inner())
        }
        Request::SetDate => {
            let message = SetDateRequest {
                cluster_id,
                forwarded,
                timeout_ms,
            };
            Reply::SetDate(raft.set_date(message).await?.into_inner())
        }
        Request::Credentials { changed } => {
            // Reads the cluster's list of client credentials. `changed` is an entry to add or to revoke.
            let message = CredentialsRequest {
                cluster_id,
                forwarded,
                timeout_ms,
                changed,
            };
            Reply::Credentials(raft.credentials(message).await?.into_inner())
        }
        Request::Tokens(change) => {
            // Here and in the next arm the caller has built the message, except for the timeout.
            let message = TokensRequest {
                timeout_ms,
                ..change
            };
            Reply::Tokens(raft.tokens(message).await?.into_inner())
        }
        Request::Secure(change) => {
            let message = SecureRequest {
                timeout_ms,
                ..change
            };
            Reply::Secure(raft.secure(message).await?.into_inner())
        }
        Request::NewGossipKey => {
            let message = SecureRequest {
                timeout_ms,
                ..SecureRequest::default()
            };
            Reply::Secure(raft.new_gossip_key(message).await?.into_inner())
        }
        Request::SaveSnapshot { stale } => {
            let message = SaveSnapshotRequest {
                cluster_id,
                timeout_ms,
                stale,
                // The newest format that this client can read.
                log_format: raft_core::FORMAT,
            };
            let mut rest = raft.save_snapshot(message).await?.into_inner();
            // Waits for the first part here, so that a node that sends nothing counts as a failed attempt.
            let first = rest.message().await?;
            let first = first.ok_or_else(|| Status::unavailable("it sent nothing"))?;
            Reply::SaveSnapshot(Box::new(SavedParts { first, rest }))
        }
    })
}
