//! What the failure of one attempt says about the request, and what to do next.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::error::Elapsed;
use tonic::{Code, Status};
use wire::calls::REPLY_BYTES_MAX;
use wire::causes::{never_connected, root_cause};
use wire::raft::ErrorKind;
use wire::status::{detail_of, is_surely_unwritten};

use crate::basics::printable;
use crate::connection::{ConnectError, reason_of};
use crate::error::ClientError;

/// The longest pause that a daemon may ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(1);

/// Refusals that every further attempt would get, too.
const FINAL: [ErrorKind; 9] = [
    ErrorKind::TooLarge,
    ErrorKind::SessionExpired,
    ErrorKind::OtherCluster,
    ErrorKind::Invalid,
    ErrorKind::StaleSequence,
    ErrorKind::SessionWindow,
    ErrorKind::LogFull,
    ErrorKind::NoRecovery,
    ErrorKind::Unsupported,
];

/// How one attempt at one address failed.
#[derive(Debug, Clone)]
pub(crate) enum CallFailure {
    /// There was no connection, so nothing was sent.
    Connect(ConnectError),
    /// The request was sent, and no answer came in time.
    Silent,
    /// The request was sent, and the connection ended before an answer.
    Broken(String),
    /// A raft daemon refused the request and says why.
    Refused(Box<Refusal>),
    /// The program that answered is not a raft daemon, or is too old to know the call.
    NoRaftDaemon(String),
}

/// The typed answer of a raft daemon.
#[derive(Debug, Clone, Default)]
pub(crate) struct Refusal {
    pub(crate) kind: ErrorKind,
    pub(crate) sentence: String,
    pub(crate) leader: Option<Leader>,
    retry_after: Duration,
    pub(crate) cluster_id: Bytes,
    /// The index that belongs to this kind of refusal, or 0.
    pub(crate) index: u64,
}

/// The leader's name and address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
}

impl Leader {
    /// Reads the leader from a reply; `None` when the reply names none, or an unusable address.
    pub(crate) fn from_reference(reference: Option<&wire::raft::NodeReference>) -> Option<Self> {
        let reference = reference?;
        let address: SocketAddr = reference.address.parse().ok()?;
        let usable = !address.ip().is_unspecified() && address.port() > 0;
        usable.then(|| Self {
            name: printable(&reference.name),
            address,
        })
    }
}

impl From<ConnectError> for CallFailure {
    fn from(error: ConnectError) -> Self {
        match error.denied {
            true => Self::of_kind(ErrorKind::Denied, error.reason),
            false => Self::Connect(error),
        }
    }
}

/// Reads the end of a gRPC call that had a timeout.
pub(crate) fn answer_or_failure<T>(
    end: Result<Result<T, Status>, Elapsed>,
) -> Result<T, CallFailure> {
    let answer = end.map_err(|_| CallFailure::Silent)?;
    answer.map_err(|status| CallFailure::from_status(&status))
}

impl CallFailure {
    /// The failure of this kind that the client has found out by itself.
    pub(crate) fn of_kind(kind: ErrorKind, sentence: String) -> Self {
        Self::Refused(Box::new(Refusal {
            kind,
            sentence,
            ..Refusal::default()
        }))
    }

    /// Finds out from the error status of a gRPC call how the call failed. A raft daemon adds an `ErrorDetail` to each of its
    /// errors. A status without one was made by tonic, by a proxy, or by another program, and only its code says what happened.
    pub(crate) fn from_status(status: &Status) -> Self {
        if let Some(detail) = detail_of(status) {
            return Self::Refused(Box::new(Refusal {
                kind: detail.kind(),
                sentence: printable(status.message()),
                leader: Leader::from_reference(detail.leader.as_ref()),
                retry_after: Duration::from_millis(detail.retry_after_ms),
                cluster_id: detail.cluster_id,
                index: detail.index,
            }));
        }
        // tonic could not reconnect, so nothing was sent.
        if let Some(error) = never_connected(status) {
            return reason_of(error).into();
        }
        let source = std::error::Error::source(status);
        let mut sentence = printable(&source.map_or(status.message().to_owned(), root_cause));
        // An old daemon answers an unknown call with an empty message.
        if sentence.is_empty() {
            sentence = status.code().description().to_owned();
        }
        match status.code() {
            // tonic refuses a request that is too large before the daemon sees it. It has the same code for a reply that is too large,
            // whose request was carried out. Only the limit in its sentence tells the two apart.
            Code::OutOfRange if !sentence.ends_with(&format!(" {REPLY_BYTES_MAX} bytes")) => {
                Self::of_kind(ErrorKind::TooLarge, sentence)
            }
            // The timeout of `wire::with_timeout` has ended.
            Code::Cancelled if sentence == tonic::TimeoutExpired(()).to_string() => Self::Silent,
            // The server does not understand the call: it is another program, or a daemon that is too old.
            Code::Unimplemented | Code::InvalidArgument | Code::Unauthenticated => {
                Self::NoRaftDaemon(sentence)
            }
            // Treated as a broken connection: the request may or may not have arrived.
            _ => Self::Broken(sentence),
        }
    }

    /// What the node has answered, if it has refused the request.
    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// How long the node asks the client to wait before the next attempt; zero if it does not say.
    pub(crate) fn retry_after(&self) -> Duration {
        let wanted = self.refusal().map_or(Duration::ZERO, |it| it.retry_after);
        wanted.min(RETRY_AFTER_MAX)
    }

    /// Whether the request may have been carried out, or may still be.
    pub(crate) fn may_have_executed(&self) -> bool {
        match self {
            Self::Connect(_) | Self::NoRaftDaemon(_) => false,
            Self::Silent | Self::Broken(_) => true,
            // Whether an earlier attempt in the session left doubt is remembered by the client.
            Self::Refused(refusal) => {
                refusal.kind != ErrorKind::SessionExpired && !is_surely_unwritten(refusal.kind)
            }
        }
    }

    /// Whether a retry is useless, at this node or at any other: the node has refused the request for a reason that does not pass.
    pub(crate) fn is_final(&self) -> bool {
        self.refusal().is_some_and(|it| FINAL.contains(&it.kind))
    }

    /// Whether waiting is useless: the machine answers, but no raft daemon runs there, or it takes no calls of this client.
    pub(crate) fn is_hopeless(&self) -> bool {
        match self {
            Self::Connect(error) => error.refused,
            Self::NoRaftDaemon(_) => true,
            Self::Silent | Self::Broken(_) => false,
            Self::Refused(_) => self.is_denial(),
        }
    }

    /// Whether the cluster is secure, and does not accept this client.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self, Self::Refused(refusal) if refusal.kind == ErrorKind::Denied)
    }

    /// How informative the failure is: the client reports the most informative of several failures.
    pub(crate) fn weight(&self) -> u8 {
        match self {
            Self::Connect(_) => 0,
            Self::NoRaftDaemon(_) => 1,
            Self::Silent | Self::Broken(_) => 2,
            Self::Refused(refusal) => match refusal.kind {
                // A node without a cluster knows less than a member of the cluster. So does one that does not listen.
                ErrorKind::NoCluster | ErrorKind::Denied => 3,
                // "The time was up" is not more informative than "there is no leader".
                ErrorKind::NoLeader | ErrorKind::NotLeader | ErrorKind::OutcomeUnknown => 4,
                _ => 5,
            },
        }
    }

    /// The failure in a few words, to follow an address: `127.0.0.1:6004 (refused)`.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Connect(error) => error.reason.clone(),
            Self::Silent => "connected, but no answer in time".to_owned(),
            Self::Broken(sentence) => format!("the connection broke: {sentence}"),
            Self::NoRaftDaemon(sentence) => format!("no raft daemon: {sentence}"),
            Self::Refused(refusal) => refusal.sentence.clone(),
        }
    }

    /// Turns the failure of the node at `address` into the error for the user of the library. Only for a request that has surely
    /// written nothing: otherwise the caller reports [`ClientError::OutcomeUnknown`] instead.
    pub(crate) fn into_error(self, address: SocketAddr) -> ClientError {
        let mut message = self.reason();
        // The message must name the node, but only once.
        if !message.contains(&address.to_string()) {
            message = format!("{address} says: {message}");
        }
        match self {
            Self::Connect(error) => ClientError::NoNodeAnswered {
                tried: format!("{address} ({})", error.reason),
            },
            Self::Silent => ClientError::TimedOut(format!("{address} is silent")),
            Self::Broken(sentence) => {
                ClientError::TimedOut(format!("{address} broke the connection ({sentence})"))
            }
            Self::NoRaftDaemon(sentence) => ClientError::Invalid(format!(
                "what listens at {address} is no raft daemon, or an older one, which must be upgraded first ({sentence}); the \
                 port of raft is 6004"
            )),
            Self::Refused(refusal) => match refusal.kind {
                ErrorKind::NoLeader | ErrorKind::NotLeader => ClientError::NoLeader(message),
                ErrorKind::NoQuorum => ClientError::NoQuorum(message),
                // Only requests that write nothing reach this line, so the outcome is simply "no answer in time".
                ErrorKind::OutcomeUnknown => ClientError::TimedOut(message),
                ErrorKind::TooLarge => ClientError::TooLarge(message),
                ErrorKind::Overloaded => ClientError::Overloaded(message),
                ErrorKind::SessionExpired => ClientError::SessionExpired(message),
                ErrorKind::OtherCluster => ClientError::OtherCluster(message),
                ErrorKind::NoCluster | ErrorKind::Founding => ClientError::NoCluster(message),
                ErrorKind::StateMachineDown => ClientError::StateMachineDown(message),
                ErrorKind::LogFull => ClientError::LogFull(message),
                // The node no longer has the changes that a watch asks for. `first` is the oldest index that it still has.
                ErrorKind::WatchCompacted => ClientError::Compacted {
                    first: refusal.index,
                    sentence: message,
                },
                // A watch retries at other nodes, so this error reaches the user only when the time is up.
                ErrorKind::WatchEnded => ClientError::TimedOut(message),
                ErrorKind::NoSnapshot => ClientError::NoSnapshot(message),
                ErrorKind::NoRecovery => ClientError::NoRecovery(message),
                ErrorKind::Denied => ClientError::Denied(message),
                ErrorKind::Unsupported
                | ErrorKind::Invalid
                | ErrorKind::StaleSequence
                | ErrorKind::SessionWindow
                | ErrorKind::Unspecified => ClientError::Invalid(message),
            },
        }
    }
}
