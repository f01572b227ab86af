//! What other tasks tell the driver and ask it, and how they wait for its answers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{
    Boot, Format, Health, IdRefusal, Index, Input, Message, NodeId, Payload, PeerView, Position,
    Raft, Refusal, Time,
};
use raft_node::streams::StreamKind;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use wire::raft::ErrorKind;

use crate::shared::DaemonState;
use crate::shared::waiters::TimedAnswer;

/// Reads something in the core, and sends it to the task that has asked.
type ReadCore = Box<dyn FnOnce(&Raft, Time) + Send>;

/// What a task tells the driver, or asks it.
pub enum Ask {
    /// An input for the core.
    Input(Input),
    /// An input for the core. `done` is answered when the core has it and its first effects are under way.
    Tell {
        input: Input,
        done: oneshot::Sender<()>,
    },
    Message {
        /// The sender, as its stream's Hello named it.
        from: NodeId,
        message: Message,
        /// Limits the bytes of messages that wait for the driver. It is released when the driver has taken
        /// the message.
        permit: OwnedSemaphorePermit,
    },
    /// A stream to a peer opened or ended.
    Link(LinkReport),
    Put {
        payload: Payload,
        /// When the request arrived.
        arrived: Instant,
        /// Learns what became of it.
        reply: oneshot::Sender<TimedAnswer>,
    },
    /// A person sets the date by the clocks of most voters (rule: dates).
    SetDate {
        /// Learns what became of it.
        reply: oneshot::Sender<TimedAnswer>,
    },
    /// The nodes are to go by another agreement (rule: agreed one after the other).
    Agree {
        /// The number of the agreement that the new one was made from.
        after: u64,
        /// With the format of the log that a program must know so as not to lose a part of it.
        content: (Bytes, Format),
        /// Learns where the log has it, or why it was not appended.
        reply: oneshot::Sender<Result<Position, Refusal>>,
    },
    ReadIndex {
        deadline: Instant,
        /// Learns the index to read at.
        reply: oneshot::Sender<Result<Index, Refusal>>,
    },
    /// The state machine has connected or disconnected, or has another timer, and the core must know that at once.
    MachineChanged,
    /// A node leaves for good.
    Leave {
        node: NodeId,
        /// A person takes it out, and it stays out until it is wanted back (rule: an order names one node).
        stay_out: bool,
        /// Learns whether it was removed, and the sentence.
        reply: oneshot::Sender<(bool, String)>,
    },
    /// A node stops, and means to come back (rule: a stop removes nobody).
    NodeStops {
        node: NodeId,
        /// The start of it that ends.
        boot: Boot,
        /// How long it can wait.
        grace: Duration,
        /// Learns when nothing waits for that node any more. Dropped: this node does not lead.
        reply: oneshot::Sender<String>,
    },
    /// Reads something in the core. It must be quick: the driver does nothing else meanwhile.
    ReadCore(ReadCore),
    /// Say goodbye to the peers and end.
    Stop {
        /// Answered when the peers have been told.
        done: oneshot::Sender<()>,
    },
}

/// What the task of a stream tells the driver.
pub struct LinkReport {
    pub peer: NodeId,
    pub kind: StreamKind,
    /// The number of the attempt: reports of earlier attempts do not count.
    pub serial: u64,
    pub news: LinkNews,
}

pub enum LinkNews {
    /// The stream is open.
    Opened,
    /// The stream ended, or could not be opened.
    Closed {
        reason: String,
        /// The peer says that this node may not go on under its id (rules: removed for good; rolled-back disk).
        refused: Option<IdRefusal>,
    },
}

/// Maps the reason why the Raft core has refused a request to the error kind that the client gets. The kind decides what the client
/// does next: wait and try again (`Overloaded`), try another node (`NotLeader`), or give up.
pub fn kind_of(refusal: &Refusal) -> ErrorKind {
    match refusal {
        // `NotNow`: for example, the configuration is changing. `Overtaken`: a concurrent change of the settings came first.
        Refusal::Overloaded | Refusal::NoSessionFree | Refusal::NotNow | Refusal::Overtaken => {
            ErrorKind::Overloaded
        }
        // Some node runs a version that is too old for this request.
        Refusal::NoDates | Refusal::NotRead => ErrorKind::Unsupported,
        Refusal::TooLarge { .. } => ErrorKind::TooLarge,
        // A new cluster still waits for its second node.
        Refusal::Founding => ErrorKind::Founding,
        // Only the leader itself may append this type of entry.
        Refusal::NotForClients => ErrorKind::Invalid,
        // Only reads have deadlines in the core. They get a more exact error in `clients::reads`.
        Refusal::Deadline => ErrorKind::OutcomeUnknown,
        Refusal::NotLeader { .. } | Refusal::Transferring | Refusal::LeaderChanged => {
            ErrorKind::NotLeader
        }
        // This cluster has ended, and its nodes join another one.
        Refusal::Dissolved => ErrorKind::OtherCluster,
        // The session's sequence number was already used for another command. This kind makes clients of all versions open a new
        // session.
        Refusal::NumberTaken => ErrorKind::SessionExpired,
    }
}

/// What only the core knows.
#[derive(Debug)]
pub struct Inspection {
    /// The peers, as the leader sees them.
    pub peers: BTreeMap<NodeId, PeerView>,
    /// The time on the core's clock. The times in `peers` are on the same clock.
    pub now: Time,
    /// Log time (rule: idle sessions), if this node leads.
    pub log_time_ms: Option<u64>,
    /// This node's own fitness, as it reports it to the leader.
    pub health: Health,
    /// [`Raft::usual_sync`].
    pub usual_sync: Duration,
    /// [`Raft::program_lag`].
    pub program_lag: Duration,
    /// [`Raft::date_ms`].
    pub date_ms: Option<(u64, u64)>,
    /// What the clock of each voter shows, in milliseconds since 1970. Only a leader knows those of others.
    pub clocks_ms: BTreeMap<NodeId, u64>,
}

/// How long [`DaemonState::inspect_core`] waits for the driver.
const INSPECTION_DEADLINE: Duration = Duration::from_millis(500);

impl DaemonState {
    /// Queues an input for the core, and does not wait for its effects. If the driver has stopped, the input is dropped.
    pub async fn send_to_core(&self, input: Input) {
        let _ = self.inbox.send(Ask::Input(input)).await;
    }

    /// Gives an input to the core, and waits until the core has it. None: the driver has stopped.
    pub async fn tell_core(&self, input: Input) -> Option<()> {
        self.ask_driver(|done| Ask::Tell { input, done }).await
    }

    /// Sends the driver the request that `ask` makes, and waits for the answer. None: the driver has stopped, or dropped the
    /// request.
    pub async fn ask_driver<T>(&self, ask: impl FnOnce(oneshot::Sender<T>) -> Ask) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.inbox.send(ask(reply)).await.ok()?;
        answer.await.ok()
    }

    /// Lets the driver call `read` with the core, and returns the result. None: the driver has stopped.
    pub async fn read_core<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Raft, Time) -> T + Send + 'static,
    ) -> Option<T> {
        let question = |reply: oneshot::Sender<T>| {
            let read = move |raft: &Raft, now| drop(reply.send(read(raft, now)));
            Ask::ReadCore(Box::new(read))
        };
        self.ask_driver(question).await
    }

    /// Asks the core for what only it knows. None: the driver has stopped, or is too busy. That says nothing about the peers.
    pub async fn inspect_core(&self) -> Option<Inspection> {
        let inspection = self.read_core(|raft, now| Inspection {
            peers: raft.peers(),
            now,
            log_time_ms: raft.log_time_ms(),
            health: raft.health(),
            usual_sync: raft.usual_sync(),
            program_lag: raft.program_lag(),
            date_ms: raft.date_ms(),
            clocks_ms: clocks_ms(raft),
        });
        timeout(INSPECTION_DEADLINE, inspection).await.ok()?
    }

    /// ReadIndex: the leader confirms that a majority still follows it, and names its commit index. `None` if this node is
    /// stopping.
    pub async fn read_index(&self, deadline: Instant) -> Option<Result<Index, Refusal>> {
        let asked = self.ask_driver(|reply| Ask::ReadIndex { deadline, reply });
        let answered = timeout_at(deadline, asked).await;
        answered.unwrap_or(Some(Err(Refusal::Deadline)))
    }

    /// Whether this node knows a leader, and a majority confirms within `patience` that it follows that leader.
    pub async fn is_led(&self, patience: Duration) -> bool {
        let deadline = Instant::now() + patience;
        self.leader().is_some() && matches!(self.read_index(deadline).await, Some(Ok(_)))
    }

    /// The date of an entry that this leader would append now, in milliseconds since 1970. `None`: this node does not lead, or the
    /// log has no dates yet.
    pub async fn date_ms(&self) -> Option<u64> {
        let (date_ms, _by_clocks_ms) = self.read_core(|raft, _| raft.date_ms()).await??;
        Some(date_ms)
    }
}

fn clocks_ms(raft: &Raft) -> BTreeMap<NodeId, u64> {
    let voters = raft.configuration().1.all_voters().into_iter();
    voters.map(|voter| (voter, raft.clock_ms(voter))).collect()
}
