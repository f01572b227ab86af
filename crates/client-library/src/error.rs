//! What can go wrong, as a sentence for the person and a kind for the program.

use raft_disk::restore::RestoreError;
use raft_disk::{LockError, SaveError, SnapshotError};

use crate::exit_codes::ExitCode;

/// Why a call failed. Each kind has its own exit code and says what to do.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The command line or the arguments are wrong: a malformed endpoint, a key with white space.
    #[error("{0}")]
    Usage(String),
    /// No raft daemon answers at any endpoint. Nothing was written.
    #[error(
        "No node answered at {tried}. Start a node, or name others: --endpoints, RAFT_ENDPOINTS"
    )]
    NoNodeAnswered {
        /// The endpoints that were tried, each with the reason.
        tried: String,
    },
    /// Nodes answer, but none knows a leader. Nothing was written.
    #[error(
        "No leader was found in time: {0}. Nothing was written; raft-client status shows the nodes"
    )]
    NoLeader(String),
    /// A majority of the voters cannot be reached. Nothing was written.
    #[error(
        "No quorum: {0}. A majority of the voters must run; raft-client status shows the nodes"
    )]
    NoQuorum(String),
    /// The entry is over the cluster's limit. Nothing was written.
    #[error("Not accepted for its size: {0}. The limit is MaxEntryBytes in config.json")]
    TooLarge(String),
    /// Too many requests are waiting. Nothing was written.
    #[error("Overloaded: {0}. Nothing was written; try again later, or with a longer --timeout")]
    Overloaded(String),
    /// The cluster no longer knows the session, and the entry was not applied by any attempt of this client. If an
    /// earlier attempt might have been applied, the error is [`ClientError::OutcomeUnknown`].
    #[error(
        "The session has expired: {0}. This command has made no earlier attempt that may have been applied: \
         run it again"
    )]
    SessionExpired(String),
    /// The request was sent, and we do not know whether it was or will be carried out.
    #[error(
        "The outcome is unknown: {0}. It may have been done, or may yet be: look before you repeat it"
    )]
    OutcomeUnknown(String),
    /// A node at one of the endpoints belongs to another cluster.
    #[error("Another cluster: {0}. The endpoints must all belong to one cluster")]
    OtherCluster(String),
    /// The node has no cluster yet, or its cluster takes no entries yet. Nothing was written.
    #[error(
        "No cluster yet: {0}. Nothing was written; raft-client status shows who waits for whom"
    )]
    NoCluster(String),
    /// The state machine beside the node does not answer, or is not as far as the log.
    #[error(
        "No answer of the state machine: {0}. Its own log may say why; raft-client status shows how far it is"
    )]
    StateMachineDown(String),
    /// The log may not grow. Nothing was written.
    #[error(
        "The log is full: {0}. Nothing was written; make room on the disk, or raise MaxLogBytes"
    )]
    LogFull(String),
    /// The time ran out, and nothing was written.
    #[error(
        "No answer in time: {0}. A longer --timeout may help; raft-client status shows the nodes"
    )]
    TimedOut(String),
    /// The program at the endpoint is not a raft daemon of this version, or it refused the request as malformed.
    #[error("Refused: {0}")]
    Invalid(String),
    /// The state machine refused the request. Nothing was changed.
    #[error("{0}")]
    Rejected(String),
    /// Another client holds the lock. The command did not run.
    #[error("Not run: {0}")]
    Locked(String),
    /// The lock was lost, or could not be renewed in time. The command no longer runs.
    #[error("The lock was lost, and the command no longer runs: {0}")]
    LockLost(String),
    /// A node answers that it does not serve requests.
    #[error("Not serving: {0}")]
    NotServing(String),
    /// No node keeps the changes that the watch asks for.
    #[error("Compacted: {sentence}")]
    Compacted {
        /// The first index that can be watched.
        first: u64,
        /// The explanation of the node.
        sentence: String,
    },
    /// No node has sent a whole snapshot. Nothing was saved.
    #[error("No snapshot: {0}. Nothing was saved; another node, or a longer --timeout, may help")]
    NoSnapshot(String),
    /// A recovery is not possible, or not now. Nothing was begun.
    #[error("Not recovered: {0}")]
    NoRecovery(String),
    /// The cluster is secure, and takes no calls of this client. Nothing was done.
    #[error("Denied: {0}. Nothing was done")]
    Denied(String),
    /// A file is no intact snapshot.
    #[error("Damaged: {0}. Use another copy of it")]
    Damaged(String),
    /// The file to write exists already.
    #[error("{0}")]
    InTheWay(String),
    /// Standard input or output failed, or a file.
    #[error("{0}")]
    Io(String),
}

impl ClientError {
    /// The code that the command line exits with.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::Usage(_) => ExitCode::Usage,
            Self::NoNodeAnswered { .. } => ExitCode::NoNodeAnswered,
            Self::NoLeader(_) => ExitCode::NoLeader,
            Self::NoQuorum(_) => ExitCode::NoQuorum,
            Self::TooLarge(_) => ExitCode::TooLarge,
            Self::Overloaded(_) => ExitCode::Overloaded,
            Self::SessionExpired(_) => ExitCode::SessionExpired,
            Self::OutcomeUnknown(_) => ExitCode::OutcomeUnknown,
            Self::OtherCluster(_) => ExitCode::OtherCluster,
            Self::NoCluster(_) => ExitCode::NoCluster,
            Self::StateMachineDown(_) => ExitCode::StateMachineDown,
            Self::LogFull(_) => ExitCode::LogFull,
            Self::TimedOut(_) => ExitCode::TimedOut,
            Self::Invalid(_) => ExitCode::Invalid,
            Self::Rejected(_) => ExitCode::Refused,
            Self::Locked(_) => ExitCode::Locked,
            Self::LockLost(_) => ExitCode::LockLost,
            Self::NotServing(_) => ExitCode::NotServing,
            Self::NoSnapshot(_) => ExitCode::NoSnapshot,
            Self::NoRecovery(_) => ExitCode::NoRecovery,
            Self::Damaged(_) => ExitCode::Damaged,
            Self::InTheWay(_) => ExitCode::InTheWay,
            Self::Denied(_) => ExitCode::Denied,
            Self::Io(_) => ExitCode::Io,
            Self::Compacted { .. } => ExitCode::Compacted,
        }
    }
}

impl From<SnapshotError> for ClientError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Damaged { .. } => Self::Damaged(error.to_string()),
            other => Self::Io(other.to_string()),
        }
    }
}

impl From<SaveError> for ClientError {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::Snapshot(error) => error.into(),
            SaveError::Exists { path } => Self::InTheWay(format!(
                "{path} is there already. --force replaces it, if it is a file"
            )),
            other @ SaveError::Busy { .. } => Self::InTheWay(other.to_string()),
        }
    }
}

impl From<RestoreError> for ClientError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Snapshot(error) => error.into(),
            RestoreError::Save(error) => error.into(),
            RestoreError::Unusable { .. } => Self::Damaged(error.to_string()),
            RestoreError::InTheWay { .. }
            | RestoreError::NotEmpty { .. }
            | RestoreError::Running(LockError::Held { .. }) => Self::InTheWay(error.to_string()),
            RestoreError::Running(LockError::Disk(_)) | RestoreError::Identity(_) => {
                Self::Io(error.to_string())
            }
        }
    }
}
