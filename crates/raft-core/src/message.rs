//! What nodes say to each other.
//!
//! ```text
//!   candidate ── RequestVote ──▶ voter        (pre_vote first: "would you?"; §9.6 of the dissertation)
//!   candidate ◀─ RequestVoteReply ── voter
//!   leader ── AppendEntries ──▶ follower      (bulk stream; pipelined)
//!   leader ◀─ AppendEntriesReply ── follower  (only of what is durable there)
//!   leader ── InstallSnapshot ──▶ follower    (an offer: the follower pulls it; §7)
//!   leader ── Heartbeat ──▶ everyone          (a stream of its own; carries commit, succession, round)
//!   leader ◀─ HeartbeatReply ── everyone
//!   leader ── CommitNotice ──▶ follower       (when no AppendEntries is about to say it; not answered)
//!   leader ── TimeoutNow ──▶ successor        (leadership transfer, §3.10)
//!   follower ── ReadIndex ──▶ leader          (§6.4)
//!   follower ◀─ ReadIndexReply ── leader
//!   anyone ── HigherTerm ──▶ a leader or candidate of an older term
//! ```
//!
//! Every message may be lost, doubled, delayed or reordered. A message that no correct node would send is
//! dropped and reported. It never causes a panic.

use std::time::Duration;

use crate::entry::Entry;
use crate::formats::{Format, Versions};
use crate::ids::{Boot, Index, NodeId, Position, Term, Zone};

/// One message. The sender's term rides in each: a higher one turns the receiver into a follower
/// (§5.1), except where a leader is still heard (rule: leader still heard).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// "Vote for me" (§5.2), or with `pre_vote`: "would you?".
    RequestVote(RequestVote),
    /// The voter's answer.
    RequestVoteReply(RequestVoteReply),
    /// Entries, and where they join on (§5.3).
    AppendEntries(AppendEntries),
    /// What the follower has made durable, or where the logs part.
    AppendEntriesReply(AppendEntriesReply),
    /// "The entries that you lack are in the log no more, but I have a snapshot up to here" (§7). The follower
    /// fetches the bytes itself, on another stream. It answers as to an AppendEntries, once it has all that the
    /// snapshot covers.
    InstallSnapshot {
        /// The leader's term.
        term: Term,
        /// The last entry that the snapshot covers. If the leader has yet to take it: a committed entry that it must cover.
        position: Position,
    },
    /// "I lead": the paper's empty AppendEntries.
    Heartbeat(Heartbeat),
    /// "I follow".
    HeartbeatReply(HeartbeatReply),
    /// "All entries up to here are committed", when there is no AppendEntries that could say so. It is not
    /// answered. If it is lost, the next heartbeat says the same.
    CommitNotice {
        /// The leader's term.
        term: Term,
        /// What the receiver may take as committed: never beyond what it acknowledged.
        commit_index: Index,
    },
    /// "Campaign at once; I yield to you" (§3.10 of the dissertation).
    TimeoutNow {
        /// The leader's term.
        term: Term,
        /// Shows voters that the leader itself asked for this election (rule: leader still heard).
        token: u64,
        /// See [`Heartbeat::hand_overs`]; this very one included.
        hand_overs: Vec<HandOver>,
    },
    /// A follower asks for an index that is safe to read at (§6.4 of the dissertation).
    ReadIndex {
        /// The follower's term.
        term: Term,
        /// The number of the question, which is never used again (rule: confirmed reads).
        ask: u64,
    },
    /// The reads of that question may be answered once this index is applied.
    ReadIndexReply {
        /// The leader's term.
        term: Term,
        /// The number of the question.
        ask: u64,
        /// The index.
        index: Index,
    },
    /// "Your term is over": the sender is in a higher term. So a node that no leader can reach any more,
    /// because its own term is too high, brings the others up to that term (rule: leader still heard).
    HigherTerm {
        /// The sender's term.
        term: Term,
    },
}

/// See [`Message::RequestVote`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequestVote {
    /// The term of the election: the candidate's own, or for a pre-vote the one it would begin.
    pub term: Term,
    /// A question only: no node's state changes.
    pub pre_vote: bool,
    /// Where the candidate's log ends (§5.4.1).
    pub last: Position,
    /// The leader's transfer token; 0: none.
    pub transfer_token: u64,
}

/// See [`Message::RequestVoteReply`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequestVoteReply {
    /// The voter's term.
    pub term: Term,
    /// Answers a pre-vote.
    pub pre_vote: bool,
    /// Whether the vote was given.
    pub granted: bool,
    /// The term that was asked for, so that a late answer counts for no other election.
    pub request_term: Term,
    /// The reason for a refusal was a living leader.
    pub hears_leader: bool,
}

/// See [`Message::AppendEntries`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AppendEntries {
    /// The leader's term.
    pub term: Term,
    /// The entry just before the first one sent.
    pub previous: Position,
    /// Contiguous from `previous.index + 1`.
    pub entries: Vec<Entry>,
    /// The leader's commit index.
    pub commit_index: Index,
}

/// See [`Message::AppendEntriesReply`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AppendEntriesReply {
    /// The follower's term.
    pub term: Term,
    /// What came of the AppendEntries.
    pub outcome: AppendOutcome,
}

/// What came of an AppendEntries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppendOutcome {
    /// Everything up to here is durable at the follower and matches the leader's log.
    Durable {
        /// The last such index.
        index: Index,
    },
    /// The entry before the first one sent is not there, or of another term (§5.3).
    Conflict {
        /// The index that was looked at.
        refused: Index,
        /// The last entry where the logs may agree. The leader goes on there, instead of going back one by one.
        hint: Position,
    },
}

/// See [`Message::Heartbeat`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Heartbeat {
    /// The leader's term.
    pub term: Term,
    /// How often the leader's daemon has started. After a restart it is not that leader any more (rule: lost
    /// leader).
    pub boot: Boot,
    /// What the receiver may take as committed: never beyond what it acknowledged.
    pub commit_index: Index,
    /// The round of read confirmation that an answer to this counts for (rule: confirmed reads); 0: none.
    pub round: u64,
    /// The order in which the others may succeed this leader (rule: order of succession).
    pub succession: Vec<NodeId>,
    /// The last hand-over for each trouble, so that the next leader does not hand back at once (rule: pause
    /// between hand-overs).
    pub hand_overs: Vec<HandOver>,
}

/// See [`Message::HeartbeatReply`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HeartbeatReply {
    /// The follower's term.
    pub term: Term,
    /// The round of the heartbeat that is answered.
    pub round: u64,
    /// The follower's health, for the order of succession.
    pub health: Health,
    /// The highest format that the follower's program reads.
    pub format: Format,
}

/// What a node reports of itself: how fit it is to lead and to vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Health {
    /// Its disk has completed no write for ElectTimeoutMax while one is outstanding (rule: sick disk).
    pub disk_sick: bool,
    /// Its state machine does not answer, or has owed an outcome for ElectTimeoutMax.
    pub state_machine_sick: bool,
    /// The node is about to end (rule: graceful leave).
    pub stopping: bool,
    /// Its state machine has applied all entries up to here. 0: nothing yet, or an older program that does not
    /// report it.
    pub applied_index: Index,
    /// The longer of its disk's last two syncs. Zero: there were none, or an older program does not report it.
    pub sync: Duration,
    /// Its log may not grow: the disk is full, or `MaxLogBytes` is reached.
    pub log_full: bool,
    /// The versions that its state machine can run (rule: version in force).
    pub versions: Versions,
    /// What its clock shows, in milliseconds since 1970 (rule: dates). 0: not known, or an older program.
    pub clock_ms: u64,
    /// Its zone (rule: votes follow zones).
    pub zone: Zone,
}

impl Health {
    /// Whether the node cannot store entries, or cannot apply them.
    pub(crate) fn is_sick(&self) -> bool {
        self.disk_sick || self.state_machine_sick || self.log_full
    }
}

/// Why a leader cannot serve its clients (rule: fit successor).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Trouble {
    /// Its state machine is silent or far behind, so clients get no answers.
    Program,
    /// Its log may not grow, so writes are refused.
    Room,
    /// Its disk is slow, so all writes wait for it.
    Disk,
}

impl Trouble {
    /// All of them, the worst first.
    pub const ALL: [Trouble; 3] = [Trouble::Program, Trouble::Room, Trouble::Disk];
}

/// A leader handed over because it could not serve (rule: pause between hand-overs).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HandOver {
    /// Why.
    pub trouble: Trouble,
    /// How long ago. No point in time, since each node has a clock of its own.
    pub ago: Duration,
    /// How many hand-overs for this trouble there were in a row. The pause grows with them.
    pub times: u32,
}

impl Message {
    /// The sender's term. In the request of a pre-vote it is the term that the candidate would begin.
    pub fn term(&self) -> Term {
        match self {
            Message::RequestVote(message) => message.term,
            Message::RequestVoteReply(message) => message.term,
            Message::AppendEntries(message) => message.term,
            Message::AppendEntriesReply(message) => message.term,
            Message::Heartbeat(message) => message.term,
            Message::HeartbeatReply(message) => message.term,
            Message::InstallSnapshot { term, .. }
            | Message::CommitNotice { term, .. }
            | Message::TimeoutNow { term, .. }
            | Message::ReadIndex { term, .. }
            | Message::ReadIndexReply { term, .. }
            | Message::HigherTerm { term } => *term,
        }
    }

    /// Whether only a leader says this.
    pub(crate) fn is_from_leader(&self) -> bool {
        matches!(
            self,
            Message::AppendEntries(_)
                | Message::InstallSnapshot { .. }
                | Message::Heartbeat(_)
                | Message::CommitNotice { .. }
        )
    }

    /// Whether the message goes on the stream for large messages. All others have a stream of their own, so
    /// that they never wait behind large ones (rule: heartbeats beside bulk).
    pub fn is_bulk(&self) -> bool {
        matches!(self, Message::AppendEntries(_))
            || (test_injects_bug!(HeartbeatsAreBulk) && matches!(self, Message::Heartbeat(_)))
    }
}
