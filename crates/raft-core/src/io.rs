//! The only way in and the only way out: [`Input`]s and [`Effect`]s.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::dissolving::Ended;
use crate::durable::{Persisted, SnapshotMeta, Write};
use crate::entry::{Entry, Payload};
use crate::formats::{Format, Versions};
use crate::ids::{Boot, ClusterId, Index, NodeId, Position, Term, Time};
use crate::message::{Health, Message, Trouble};
use crate::refusals::IdRefusal;

/// The driver's number for a request. The core returns it with the answer.
pub type RequestId = u64;

/// Something that happened outside.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed. Due at [`crate::Raft::next_deadline`]; earlier or later does no harm.
    Tick,
    /// Found a cluster: this node, whose disk is empty, becomes its only voter (rule: founding). Ignored when
    /// the log is not empty.
    Found {
        /// The name of the cluster, drawn by the driver.
        cluster_id: ClusterId,
        /// For use as a single node: takes client entries at once.
        alone: bool,
    },
    /// A message arrived. `from` must be true: the node that the stream's Hello named.
    Message {
        /// The sender.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// The disk's report.
    Persisted(Persisted),
    /// All requests that waited to be appended, in order of arrival: one batch.
    PutEntries(Vec<Proposal>),
    /// A client wants a linearizable read.
    ReadIndex {
        /// Comes back in [`Effect::ReadReady`] or [`Effect::ReadFailed`].
        request: RequestId,
        /// After this the answer is [`Effect::ReadFailed`].
        deadline: Time,
    },
    /// Answer to [`Effect::Fetch`]: entries without a gap, the first one at `from`. Empty if they could not be
    /// read.
    Fetched {
        /// The peer that they are for.
        peer: NodeId,
        /// The first index asked for.
        from: Index,
        /// What was read.
        entries: Vec<Entry>,
    },
    /// A stream to `peer` was opened. Messages on an earlier stream may be lost.
    Connected {
        /// The peer.
        peer: NodeId,
    },
    /// `peer` opened a stream to this node, and reported this about itself (rule: rolled-back disk).
    Hello {
        /// The peer.
        peer: NodeId,
        /// How often it has started.
        boot: Boot,
        /// Its durable term.
        term: Term,
        /// Its log is durable up to here.
        durable_index: Index,
        /// The number of the [`Effect::Challenge`] that this answers. None if the peer just opened a stream.
        challenged: Option<u64>,
    },
    /// Another node refuses this one: it says that this node may not go on under its id, because it was removed for
    /// good, or its disk has lost promises (rule: word of one peer).
    Refused {
        /// Who says so.
        by: NodeId,
        /// What it says.
        verdict: IdRefusal,
    },
    /// The AppendEntries stream from `peer` ended without a goodbye (rule: lost leader).
    StreamEnded {
        /// The peer.
        peer: NodeId,
    },
    /// Answer to [`Effect::Probe`].
    Probed {
        /// The leader asked about.
        peer: NodeId,
        /// Its boot, as in the effect.
        boot: Boot,
        /// Its term, as in the effect.
        term: Term,
        /// The node with this id and boot answered that it leads this term. False for every other answer, and
        /// for none.
        leads: bool,
    },
    /// A snapshot of this node's own state machine is complete and durable on its disk (§7).
    SnapshotTaken {
        /// Its description.
        snapshot: Arc<SnapshotMeta>,
        /// The log has no room for entries before this index. Those that the snapshot covers are dropped, even
        /// if a peer still needs them.
        keep_from: Index,
    },
    /// A snapshot that was pulled ([`Effect::PullSnapshot`]) is complete, verified and durable on this
    /// node's disk.
    SnapshotReceived {
        /// Its description.
        snapshot: Arc<SnapshotMeta>,
    },
    /// The state machine has applied everything up to here.
    Applied {
        /// The index.
        index: Index,
    },
    /// How well this node can serve clients. A leader that cannot hands over to a node that can (rule: fit
    /// successor). The driver should report this before each heartbeat that it hands in, several times a second
    /// while this node leads, and at once when the state machine connects or disconnects.
    Condition {
        /// The running state machine has applied all entries up to here. None if it does not answer.
        applied: Option<Index>,
        /// The log time of the next timer, such as that of the state machine, in milliseconds. None: never. Until then
        /// the leader appends an entry, if nobody else does (rule: timers).
        timer_ms: Option<u64>,
        /// The log may not grow: the disk is full, or the log has reached its limit.
        log_full: bool,
        /// The versions that the running state machine can run (rule: version in force).
        versions: Versions,
    },
    /// The time of this machine's own clock, in milliseconds since 1970 (UTC). 0: it has none. It serves for dates only
    /// (rule: dates). The driver should report it together with [`Input::Condition`].
    Clock {
        /// That time.
        unix_ms: u64,
    },
    /// A person sets the date to what the clocks of most voters show now, also if that is earlier (rule: dates).
    SetDate {
        /// Answered by [`Effect::Accepted`] or [`Effect::Refused`].
        request: RequestId,
    },
    /// All nodes are to go by another agreement from now on (rule: agreed one after the other).
    Agree {
        /// Answered by [`Effect::Accepted`] or [`Effect::Refused`].
        request: RequestId,
        /// The number of the agreement that the new one was made from.
        after: u64,
        /// The new one: at most [`crate::agreement::MAX_AGREEMENT_BYTES`].
        content: Bytes,
        /// See [`crate::Agreement::format`].
        format: Format,
    },
    /// This daemon is about to end. Until then it votes, but does not campaign, and no leader hands over to it
    /// (rule: graceful leave).
    Stopping,
    /// From now on this node hears no peer and says nothing to any: it neither votes, acknowledges nor
    /// campaigns. So it keeps what it promised to a recovery (rule: promised to one recovery), or stays out of
    /// the way of a cluster that took the place of its own (rule: old nodes after a recovery). `false`: it
    /// takes part again, since nothing came of that.
    StandAside(bool),
    /// Everything in the log counts as committed, its end included: a new cluster begins with it (rule: best
    /// log for a recovery). Only while this node stands aside, and it must never take part again. From then on it
    /// takes orders to skip an entry, and no other entries (rule: skipped entry): nobody else could.
    TakeWhole,
    /// The nodes that gossip shows, as a hint which of them could join (rules: membership).
    Members(Vec<MemberHint>),
    /// A node asks to leave for good, or an operator asks for it.
    Leave {
        /// Answered by [`Effect::LeaveDecided`].
        request: RequestId,
        /// Who leaves.
        node: NodeId,
    },
    /// A node is about to end, and will come back (rule: a stop removes nobody). If it leads, it hands over
    /// first.
    Stop {
        /// Answered by [`Effect::StopDecided`].
        request: RequestId,
        /// Who stops.
        node: NodeId,
        /// The start of the node that ends. If a later start is heard, this stop does not count (rule: late
        /// news of a stop).
        boot: Boot,
        /// How long the node can wait for the answer. After that the stop does not count (rule: late news of a
        /// stop).
        grace: Duration,
    },
    /// A person takes a node out: it leaves, and stays out until a person wants it back (rule: an order names
    /// one node). While an older program in the cluster cannot read that mark, this is an ordinary
    /// [`Input::Leave`].
    Expel {
        /// Answered by [`Effect::LeaveDecided`].
        request: RequestId,
        /// Who is taken out.
        node: NodeId,
    },
    /// This cluster must give way to another one that was heard ([`crate::dissolving::meet`]). Ignored unless
    /// this node leads and its log has no entry of a client (rule: when a cluster may dissolve).
    GiveWay,
    /// Former nodes of this cluster were asked, and answered that it has ended (rule: when a cluster may
    /// dissolve).
    Ended(Vec<Ended>),
    /// Hand leadership to `to`, or to the fittest voter (§3.10 of the dissertation).
    Transfer {
        /// Who shall lead.
        to: Option<NodeId>,
    },
}

/// What gossip shows of a node that could join.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MemberHint {
    /// The node.
    pub node: NodeId,
    /// The node is alive, its disk is empty or of this cluster, and its `raft` daemon runs.
    pub joinable: bool,
}

/// A client's request to append.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    /// Comes back in [`Effect::Accepted`] or [`Effect::Refused`].
    pub request: RequestId,
    /// A Command, RegisterSession, KeepAlive, ExpireSession or Skip.
    pub payload: Payload,
}

/// Something that the driver must do. Effects are begun in order, and none waits until another is done.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Write this to the disk.
    Persist(Write),
    /// Send this message. All promises in it are durable.
    Send {
        /// The receiver.
        to: NodeId,
        /// What to say.
        message: Message,
    },
    /// Read entries from the disk for a peer: they are no longer in memory.
    Fetch {
        /// The peer.
        peer: NodeId,
        /// First index.
        from: Index,
        /// Last index wanted. Fewer entries are enough.
        to: Index,
        /// Stop after this many bytes.
        max_bytes: usize,
    },
    /// Fetch the leader's snapshot, verify it, make it durable, and answer with [`Input::SnapshotReceived`].
    /// This effect is repeated as long as the leader offers the snapshot: a transfer that is under way goes on,
    /// and one that was cut off is resumed.
    PullSnapshot {
        /// Who holds it.
        from: NodeId,
        /// The last entry that it covers.
        position: Position,
    },
    /// This snapshot has replaced the log, on the disk, too. The driver restores the state machine and the
    /// session table from it (rule: one index per snapshot). The [`Effect::Committed`] for the same index comes
    /// later.
    SnapshotInstalled {
        /// Its description.
        snapshot: Arc<SnapshotMeta>,
    },
    /// All entries up to here are committed, and durable in this node's own log. The driver's `digest_commits`
    /// may hand them to the state machine (rule: durable before applied).
    Committed {
        /// The index.
        index: Index,
    },
    /// The proposal was appended here. The client gets its answer when the entry of this index *and* term is
    /// applied (rule: answered by position).
    Accepted {
        /// The request.
        request: RequestId,
        /// Where it is in the log.
        position: Position,
    },
    /// The proposal was not appended.
    Refused {
        /// The request.
        request: RequestId,
        /// Why.
        reason: Refusal,
    },
    /// This node no longer leads. For entries that were accepted and are not yet committed, the outcome is
    /// *unknown* (rule: answered by position).
    SteppedDown,
    /// The read may be served once `index` is applied here.
    ReadReady {
        /// The request.
        request: RequestId,
        /// The index.
        index: Index,
    },
    /// The read cannot be served.
    ReadFailed {
        /// The request.
        request: RequestId,
        /// Why.
        reason: Refusal,
    },
    /// Ask `peer`, on a fresh connection: "do you lead this term?" (rule: lost leader)
    Probe {
        /// The leader.
        peer: NodeId,
        /// Its boot.
        boot: Boot,
        /// Its term.
        term: Term,
    },
    /// Answer to [`Input::Leave`].
    LeaveDecided {
        /// The request.
        request: RequestId,
        /// The node was removed for good. If false, it stays a voter, and the sentence says why.
        removed: bool,
        /// For people.
        sentence: String,
    },
    /// Answer to [`Input::Stop`]: the node may end.
    StopDecided {
        /// The request.
        request: RequestId,
        /// For people: whether the node is still a voter.
        sentence: String,
    },
    /// `peer` reports less than it did before. A newer report may have overtaken this one, so ask the peer on a
    /// new connection what its disk holds now. The answer is an [`Input::Hello`].
    Challenge {
        /// The peer.
        peer: NodeId,
        /// The number of the question, to tell its answer from earlier ones.
        number: u64,
    },
    /// The disk of `peer` has lost promises (votes or acknowledgements): it reports less than before, and its answer to
    /// a new question confirmed that. Refuse its streams, and tell it to take a new identity (rule: rolled-back disk).
    RolledBack {
        /// The peer.
        peer: NodeId,
    },
    /// `peer` has answered that its disk has all that it ever reported. Do not refuse its streams any more.
    TrustedAgain {
        /// The peer.
        peer: NodeId,
    },
    /// Enough other nodes refuse this one: it must take a new identity, or stay out (rule: word of one peer).
    Disowned {
        /// Who refuses it.
        by: Vec<NodeId>,
        /// Most of them say that a person took this node out (rule: an order names one node).
        stay_out: bool,
    },
    /// A committed configuration has removed this node, or its cluster has ended: the node must take a new
    /// identity (rules: removed for good; giving way). If the cluster has ended, keep [`crate::Raft::ended`] on
    /// the disk (rule: when a cluster may dissolve).
    Retired,
    /// Something happened that a person may want to read.
    Event(Event),
}

/// Why something was not done.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// Another node leads.
    #[error("this node does not lead")]
    NotLeader {
        /// Who does, if known.
        leader: Option<NodeId>,
    },
    /// More requests are waiting than the limits allow.
    #[error("too much is waiting")]
    Overloaded,
    /// Larger than `max_entry_bytes`, or than an agreement may be.
    #[error("the entry has {bytes} bytes; the most is {limit}")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// Only the leader itself appends entries of this kind: no-ops, configurations, the founding and
    /// the end of a cluster.
    #[error("an entry of this kind is not a client's")]
    NotForClients,
    /// The cluster waits for its second node (rule: founding).
    #[error("the cluster takes no entries before a second node has joined")]
    Founding,
    /// Leadership is being handed over.
    #[error("leadership is being handed over")]
    Transferring,
    /// As many sessions are open as there may be, and all of them are in use.
    #[error(
        "as many sessions are open as there may be, and something happened in each of them of late: try again \
         in a minute, or use a session that you have"
    )]
    NoSessionFree,
    /// The entry is in the log, and is not run (rule: one command for each number).
    #[error(
        "another command was sent in this session with the same sequence, so this one was not applied. Two processes may \
         use the session, for example after a fork, or a retry had other content: then its first attempt may have been \
         applied. For what was never sent before, open a new session"
    )]
    NumberTaken,
    /// The deadline passed first.
    #[error("the time was up")]
    Deadline,
    /// The leader that could have answered leads no more.
    #[error("the leader changed meanwhile")]
    LeaderChanged,
    /// The cluster has given way to another (rule: giving way).
    #[error("the cluster was dissolved")]
    Dissolved,
    /// The log has no dates yet, so nobody can set them (rule: dates).
    #[error(
        "the entries have no dates yet, because a node has an older program, or its program is not known: nothing was changed"
    )]
    NoDates,
    /// The configuration is changing, or too few voters have answered this leader, for example with their clocks.
    #[error("the configuration is changing, or most voters have not answered this leader yet")]
    NotNow,
    /// The agreement is another one by now (rule: agreed one after the other).
    #[error("somebody else was faster: nothing was changed")]
    Overtaken,
    /// A program in the cluster could not read this (rule: programs of different versions).
    #[error(
        "a node has an older program, which could not read this: nothing was changed. Upgrade all nodes, and ask again"
    )]
    NotRead,
}

/// What a person may want to read in the log. Names in capitals are those of the Go original.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub enum Event {
    /// ELECTTIMEOUT: no leader was heard in time.
    ElectTimeout { term: Term },
    /// ELECTION->: votes are asked for.
    Election {
        term: Term,
        pre_vote: bool,
        hinted: bool,
    },
    /// <-ELECTION: this node's answer to a candidate.
    Vote {
        candidate: NodeId,
        term: Term,
        pre_vote: bool,
        granted: bool,
        reason: &'static str,
    },
    /// CANDIDATE: a vote arrived.
    Tally {
        term: Term,
        pre_vote: bool,
        from: NodeId,
        granted: bool,
        votes: usize,
        needed: usize,
    },
    /// CANDIDATE->LEADER.
    BecameLeader { term: Term },
    /// ELECTION-X / ENDELECTION: a campaign ended without success.
    ElectionLost { term: Term, reason: &'static str },
    /// Follows this leader, or does not know one yet.
    BecameFollower { term: Term, leader: Option<NodeId> },
    /// Leads no more.
    SteppedDown { term: Term, reason: &'static str },
    /// ENTRYCONFLICT: the leader's entries replace uncommitted ones of this log.
    EntryConflict { from: Index, to: Index },
    /// RETRYAPPENDENTRY: the logs differ, and the leader looks further back.
    RetryAppendEntries { peer: NodeId, next_index: Index },
    /// SNAPSHOT: a peer needs entries that are no longer in the log.
    SnapshotOffered { peer: NodeId, index: Index },
    /// Entries up to `index` were removed from the log: a snapshot covers them.
    Compacted { index: Index },
    /// MISMATCHTERM: a message of another term arrived.
    MismatchTerm {
        peer: NodeId,
        theirs: Term,
        ours: Term,
    },
    /// The leader's process is gone (rule: lost leader).
    LeaderLost { leader: NodeId, place: usize },
    /// A new configuration is in the log.
    ConfigurationAppended {
        index: Index,
        reason: String,
        joint: bool,
        voters: usize,
        learners: usize,
    },
    /// A change was not made, because the configuration would name more than
    /// [`crate::configuration::MAX_CONFIGURATION_NODES`] nodes, removed ones included.
    ConfigurationFull { nodes: usize, tombstones: usize },
    /// A configuration is committed.
    ConfigurationCommitted { index: Index, joint: bool },
    /// A message that no correct node sends.
    Nonsense { peer: NodeId, what: &'static str },
    /// The disk has become sick, or well again (rule: sick disk).
    DiskHealth { sick: bool },
    /// Leadership is being handed over.
    Transfer { to: NodeId, outcome: &'static str },
    /// This leader cannot serve clients, and hands over to a node that can (rule: fit successor).
    CannotServe { trouble: Trouble, successor: NodeId },
}

impl Event {
    /// The reason of [`Event::SteppedDown`] at the end of a leadership transfer.
    pub const HANDED_OVER: &str = "leadership handed over";
}

/// The role of a node, for status and tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RoleName {
    /// Neither leads nor campaigns.
    Follower,
    /// Asks for pre-votes.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
}

/// What the leader knows of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerView {
    /// The node has all entries up to here on its disk.
    pub match_index: Index,
    /// When the node last answered. If it has not yet: when the leader first wrote to it. [`Time`] of the
    /// leader.
    pub last_contact: Time,
    /// The node has answered this leader in this term.
    pub answered: bool,
    /// The health that the node reported.
    pub health: Health,
}
