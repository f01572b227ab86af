//! A world for any kind of node: a clock, a network, and what can go wrong with both. It knows nothing
//! of what the nodes are.
//!
//! Time is a number of microseconds that only this module moves. Whatever is to happen is in one
//! queue, in order of time and then of arrival, so that the same seed gives the same run. A node is
//! handed one event at a time, tells its [`Host`] what it wants, and is never called from within.
//!
//! | | |
//! |---|---|
//! | streams | ordered, as TCP is: what is lost comes late, and what is after it too; what is under way when one is reset is lost. With [`Network::is_raw`] each message may be lost, doubled and overtaken, which is more than any transport does |
//! | calls | one message that arrives or not; who listens to nobody is found out at once |
//! | clocks | of each node its own: it drifts, jumps, stands still |
//! | processes | run, are stopped for a while (everything that comes waits for them), or are gone |

mod clock;
mod network;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use crate::rng::Rng;
use clock::Clock;
pub use clock::NORMAL_RATE;
pub use network::Network;
use network::{Link, Stream};
pub use raft_node::streams::StreamKind;

/// A simulated time, or a length of time, in microseconds.
pub type Micros = u64;

/// A time that never comes.
pub const NEVER: Micros = Micros::MAX;

/// A node has two streams to every other node. A message on one never waits for a message on the other.
pub const STREAM_KINDS: [StreamKind; 2] = [StreamKind::Bulk, StreamKind::Small];

/// The address of a node or client.
pub type Address = usize;

/// How many events may wait for all nodes together. More than that means that a node sends without limit.
pub const MAX_WAITING_EVENTS: usize = 200_000;

/// If data is under way and the other end of a connection does not answer for this time, the connection ends.
const UNACKNOWLEDGED: Micros = 4_000_000;

/// If a connection cannot be opened within this time, it fails.
const CONNECT_DEADLINE: Micros = 1_000_000;

/// After this time lost data of a stream is sent again.
const RETRANSMISSION: Micros = 200_000;

/// What a node must be able to do, so that it can live in the world.
pub trait Node: Sized {
    /// The messages that nodes send to each other.
    type Message: Clone;
    /// What a node can plan for later.
    type Task;

    /// Where the node says what it wants to send or plan.
    fn host(&mut self) -> &mut Host<Self::Message, Self::Task>;

    /// Handles one event.
    fn handle_event(&mut self, event: Event<Self::Message, Self::Task>);

    /// When the node wants its next [`Event::Timer`], by its own clock.
    fn deadline(&self) -> Micros;
}

/// What can happen to a node.
#[derive(Debug)]
pub enum Event<M, T> {
    /// The time that it asked for has come.
    Timer,
    /// Something that it had planned for now.
    Task(T),
    /// A message has arrived on a stream.
    Received {
        /// The sender.
        from: Address,
        /// The stream.
        kind: StreamKind,
        /// The message.
        message: M,
    },
    /// A call has arrived.
    Called {
        /// The sender.
        from: Address,
        /// The message.
        message: M,
    },
    /// No process listened at the receiver of a call, so the message was certainly not heard.
    Refused {
        /// The receiver.
        to: Address,
        /// The message.
        message: M,
    },
    /// The stream to `peer` is open.
    Opened {
        /// The other end.
        peer: Address,
        /// The stream.
        kind: StreamKind,
    },
    /// The stream to `peer` has ended, or could not be opened.
    Closed {
        /// The other end.
        peer: Address,
        /// The stream.
        kind: StreamKind,
    },
    /// The stream that `peer` had opened has ended.
    Ended {
        /// The other end.
        peer: Address,
        /// The stream.
        kind: StreamKind,
    },
}

/// What a node can do while it handles an event. It is a part of the node.
pub struct Host<M, T> {
    world_time: Micros,
    now: Micros,
    outputs: Vec<Output<M, T>>,
}

enum Output<M, T> {
    Open(Address, StreamKind),

    Refuse(Address, StreamKind),
    Send(Address, StreamKind, M),
    Call(Address, M),
    After(Micros, T),
}

impl<M, T> Default for Host<M, T> {
    fn default() -> Host<M, T> {
        Host {
            world_time: 0,
            now: 0,
            outputs: Vec::new(),
        }
    }
}

impl<M, T> Host<M, T> {
    /// The time on the node's own clock.
    pub fn now(&self) -> Micros {
        self.now
    }

    /// The time of the world, for traces and histories. A node must not use it for its decisions.
    pub fn world_time(&self) -> Micros {
        self.world_time
    }

    /// Opens a stream. [`Event::Opened`] or [`Event::Closed`] follows.
    pub fn open(&mut self, peer: Address, kind: StreamKind) {
        self.outputs.push(Output::Open(peer, kind));
    }

    /// Ends a stream that `peer` has opened. `peer` gets an event.
    pub fn refuse(&mut self, peer: Address, kind: StreamKind) {
        self.outputs.push(Output::Refuse(peer, kind));
    }

    /// Sends a message on a stream. If the stream is not open, the message is lost.
    pub fn send(&mut self, peer: Address, kind: StreamKind, message: M) {
        self.outputs.push(Output::Send(peer, kind, message));
    }

    /// Sends one message on a connection of its own.
    pub fn call(&mut self, to: Address, message: M) {
        self.outputs.push(Output::Call(to, message));
    }

    /// Plans an [`Event::Task`] for later. It is cancelled when the process ends.
    pub fn after(&mut self, wait: Micros, task: T) {
        self.outputs.push(Output::After(wait, task));
    }
}

/// What waits in the queue of events.
enum Scheduled<N: Node> {
    /// Something happens to this process, if it still runs.
    Event(Process, Event<N::Message, N::Task>),
    /// The pause of this process ends.
    Resume(Process),
    /// The first packet of a stream arrives, which a node began to open at that time.
    Connect(StreamId, Micros),
    /// The node that opens the stream learns that it is open.
    Opened(StreamId),
    /// The first message that is under way on the stream arrives.
    NextMessage(StreamId),
    /// This message arrives on a stream without order.
    Unordered(StreamId, N::Message),
    /// A call arrives.
    Call(Process, Address, N::Message),
}

/// The address of a node, and which of its processes is meant. Events for an earlier one are dropped.
type Process = (Address, u64);

/// The two addresses and the kind of a stream.
type StreamName = (Address, Address, StreamKind);

/// A stream, and its number: a later one may have the same name.
type StreamId = (StreamName, u64);

struct Slot<N: Node> {
    node: N,
    up: bool,
    /// Counts the processes of this node. Events for an earlier process are dropped.
    life: u64,
    clock: Clock,
    /// When the node wants its next timer event, in the time of the world.
    deadline: Micros,
    paused_until: Option<Micros>,
    held: VecDeque<Event<N::Message, N::Task>>,
}

/// The simulated world.
pub struct World<N: Node> {
    now: Micros,
    slots: Vec<Slot<N>>,
    links: BTreeMap<(Address, Address), Link>,
    streams: BTreeMap<StreamName, Stream<N::Message>>,
    network: Network,
    rng: Rng,
    queue: BinaryHeap<Reverse<(Micros, u64, usize)>>,
    /// The events of the queue, by their places.
    scheduled: Vec<Option<Scheduled<N>>>,
    free_positions: Vec<usize>,
    event_count: u64,
    serials: u64,
    /// Counts of what the network did.
    pub counts: network::Counts,
}

impl<N: Node> World<N> {
    /// An empty simulated world at time 0: no nodes, no connections and no events. `network` says how slow and
    /// unreliable the network is, and `seed` decides what happens to each message.
    pub fn new(seed: u64, network: Network) -> World<N> {
        World {
            now: 0,
            slots: Vec::new(), // One for each node.
            links: BTreeMap::new(),
            streams: BTreeMap::new(),
            network,
            rng: Rng::new(seed, "network"),
            queue: BinaryHeap::new(),
            // The events. `queue` holds only their times and their positions here.
            scheduled: Vec::new(),
            free_positions: Vec::new(), // Unused positions in `scheduled`.
            event_count: 0,             // Orders events with equal times.
            serials: 0,                 // Counts streams.
            counts: network::Counts::default(),
        }
    }

    /// Adds a node whose process runs. Its clock shows the time `clock` now.
    pub fn add(&mut self, node: N, clock: Micros) -> Address {
        self.slots.push(Slot {
            node,
            up: true,
            life: 1,
            clock: Clock::new(self.now, clock),
            deadline: NEVER,
            paused_until: None,
            held: VecDeque::new(),
        });
        self.slots.len() - 1
    }

    /// The time of the world.
    pub fn now(&self) -> Micros {
        self.now
    }

    /// The quality of the network. It may be changed at any time.
    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    /// The node at this address.
    pub fn node(&self, address: Address) -> &N {
        &self.slots[address].node
    }

    /// The node at this address, so that it can be changed from outside, for example to make its disk fail.
    pub fn node_mut(&mut self, address: Address) -> &mut N {
        &mut self.slots[address].node
    }

    /// Whether its process exists, even if it is paused.
    pub fn is_up(&self, address: Address) -> bool {
        self.slots[address].up
    }

    /// Whether its process exists and is paused.
    pub fn is_paused(&self, address: Address) -> bool {
        self.slots[address].paused_until.is_some()
    }

    /// Lets a node do something now, as if an event had arrived, and carries out what it wants to send or
    /// plan.
    pub fn with<T>(&mut self, address: Address, work: impl FnOnce(&mut N) -> T) -> T {
        let slot = &mut self.slots[address];
        let host = slot.node.host();
        (host.world_time, host.now) = (self.now, slot.clock.local(self.now));
        let done = work(&mut slot.node);
        slot.deadline = slot.clock.world(slot.node.deadline()).max(self.now);
        let mut outputs = std::mem::take(&mut slot.node.host().outputs);
        for output in outputs.drain(..) {
            self.carry_out(address, output);
        }
        // The next event needs no new memory.
        self.slots[address].node.host().outputs = outputs;
        done
    }

    // ---- faults ----

    /// Ends the process of a simulated node. All its streams are reset, and the other ends notice that when a message can reach
    /// them.
    pub fn kill(&mut self, address: Address) {
        let slot = &mut self.slots[address];
        slot.up = false;
        slot.life += 1; // Events name the `life` for which they were scheduled, so all pending ones will be dropped.
        slot.deadline = NEVER; // Cancel its timer.
        slot.paused_until = None;
        slot.held.clear(); // Events that were held back during a pause.
        let its_streams: Vec<StreamName> = self
            .streams
            .keys()
            .filter(|(from, to, _)| *from == address || *to == address)
            .copied()
            .collect();
        for stream in its_streams {
            self.break_stream(stream);
        }
    }

    /// Starts a process. [`World::with`] must then tell the node.
    pub fn start(&mut self, address: Address) {
        let slot = &mut self.slots[address];
        slot.up = true;
        slot.life += 1;
    }

    /// Pauses the process until this time. No event reaches it, its clock goes on, and its connections stay
    /// open.
    pub fn pause(&mut self, address: Address, until: Micros) {
        let slot = &mut self.slots[address];
        if slot.up && slot.paused_until.is_none() {
            slot.paused_until = Some(until);
            let process = (address, slot.life);
            self.schedule(until, Scheduled::Resume(process));
        }
    }

    /// Moves the clock of a node forward.
    pub fn jump_clock(&mut self, address: Address, by: Micros) {
        let now = self.now;
        self.slots[address].clock.jump(now, by);
        self.update_deadline(address);
    }

    /// Sets the speed of a node's clock, in millionths of the right speed. 0: it stands still.
    pub fn drift_clock(&mut self, address: Address, rate: u64) {
        let now = self.now;
        self.slots[address].clock.drift(now, rate);
        self.update_deadline(address);
    }

    /// Whether the clock of this node stands still.
    pub fn clock_stands(&self, address: Address) -> bool {
        self.slots[address].clock.stands()
    }

    fn update_deadline(&mut self, address: Address) {
        let slot = &mut self.slots[address];
        if slot.up {
            slot.deadline = slot.clock.world(slot.node.deadline()).max(self.now);
        }
    }

    /// No message gets from `from` to `to` any more, until [`World::heal`].
    pub fn cut(&mut self, from: Address, to: Address) {
        let now = self.now;
        self.link(from, to).cut_since.get_or_insert(now);
    }

    /// Like [`World::cut`], in both directions.
    pub fn cut_both_ways(&mut self, one: Address, other: Address) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// All messages get through again, at their usual speed.
    pub fn heal(&mut self) {
        self.links.clear();
    }

    /// Messages from `from` to `to` take longer by this time.
    pub fn slow_down(&mut self, from: Address, to: Address, by: Micros) {
        self.link(from, to).slower_by = by;
    }

    /// Whether messages from `from` to `to` are cut off.
    pub fn is_cut(&self, from: Address, to: Address) -> bool {
        self.links
            .get(&(from, to))
            .is_some_and(|link| link.cut_since.is_some())
    }

    /// Resets the streams from `from` to `to`. Both processes go on.
    pub fn reset(&mut self, from: Address, to: Address) -> bool {
        let mut any = false;
        for kind in STREAM_KINDS {
            if self.streams.contains_key(&(from, to, kind)) {
                self.break_stream((from, to, kind));
                any = true;
            }
        }
        any
    }

    fn link(&mut self, from: Address, to: Address) -> &mut Link {
        self.links.entry((from, to)).or_default()
    }

    // ---- time ----

    /// When the next event is due.
    pub fn next_at(&self) -> Micros {
        let queued = self.queue.peek().map_or(NEVER, |Reverse((time, ..))| *time);
        queued.min(self.next_timer().0)
    }

    fn next_timer(&self) -> (Micros, Address) {
        let mut first = (NEVER, 0);
        for (address, slot) in self.slots.iter().enumerate() {
            if slot.deadline < first.0 && slot.paused_until.is_none() {
                first = (slot.deadline, address);
            }
        }
        first
    }

    /// How many events wait.
    pub fn waiting_events(&self) -> usize {
        self.queue.len()
    }

    /// Lets time pass until this moment, if no event is due before.
    pub fn wait_until(&mut self, then: Micros) {
        self.now = self.now.max(then.min(self.next_at()));
    }

    /// Moves the simulated time to the next event, and lets that event happen. It is the earliest timer of a node, or the first
    /// event in the queue; the queue wins a tie. Returns the node that has handled an event, if any.
    pub fn step(&mut self) -> Option<Address> {
        let (timer_time, address) = self.next_timer();
        let queued_time = self.queue.peek().map_or(NEVER, |Reverse((time, ..))| *time);
        if timer_time == NEVER && queued_time == NEVER {
            return None;
        }
        if timer_time < queued_time {
            self.now = self.now.max(timer_time); // Time never goes back, even for an overdue timer.
            self.deliver_event(address, Event::Timer);
            return Some(address);
        }
        // The queue holds only the position of the event in `self.scheduled`. That position is free for reuse afterwards.
        let Reverse((then, _, position)) = self.queue.pop()?;
        self.now = self.now.max(then);
        let item = self.scheduled[position].take();
        self.free_positions.push(position);
        item.and_then(|item| self.run_scheduled(item))
    }

    fn schedule(&mut self, then: Micros, waiting: Scheduled<N>) {
        let position = self.free_positions.pop().unwrap_or_else(|| {
            self.scheduled.push(None);
            self.scheduled.len() - 1
        });
        self.scheduled[position] = Some(waiting);
        self.event_count += 1;
        self.queue.push(Reverse((then, self.event_count, position)));
    }

    /// At that time, this will happen to the process that runs on the node now.
    fn schedule_event(
        &mut self,
        then: Micros,
        address: Address,
        event: Event<N::Message, N::Task>,
    ) {
        let process = (address, self.slots[address].life);
        self.schedule(then, Scheduled::Event(process, event));
    }

    /// Lets the simulated node at this address handle an event, and returns its address if it did. If its process
    /// is down, the event is dropped. If it is paused, the event is kept until the pause ends.
    fn deliver_event(
        &mut self,
        address: Address,
        event: Event<N::Message, N::Task>,
    ) -> Option<Address> {
        let slot = &mut self.slots[address];
        if !slot.up {
            return None;
        }
        if slot.paused_until.is_some() {
            slot.held.push_back(event);
            return None;
        }
        self.with(address, |node| node.handle_event(event));
        Some(address)
    }

    fn is_alive(&self, (address, life): Process) -> bool {
        self.slots[address].up && self.slots[address].life == life
    }

    /// Carries out an item of the world's queue whose time has come: an event for a node, the end of a pause, or
    /// the next stage of a connection or a message. Returns the node that has handled an event, if any. A
    /// `process` is an address and which start of that node is meant; what was meant for an earlier start, or for
    /// a stream that has ended, is dropped.
    fn run_scheduled(&mut self, item: Scheduled<N>) -> Option<Address> {
        match item {
            Scheduled::Event(process, event) if self.is_alive(process) => {
                self.deliver_event(process.0, event)
            }
            Scheduled::Resume(process) if self.is_alive(process) => {
                let (address, now) = (process.0, self.now);
                self.slots[address].paused_until = None;
                // What has arrived during the pause is delivered now.
                for event in std::mem::take(&mut self.slots[address].held) {
                    self.schedule_event(now, address, event);
                }
                self.update_deadline(address); // Its timer may have become due during the pause.
                None
            }
            Scheduled::Event(..) | Scheduled::Resume(_) => None,
            Scheduled::Connect(stream, began) => self.connect(stream, began),
            Scheduled::Opened(stream) => {
                self.stream(stream)?; // Return if the stream has ended meanwhile.
                let (from, peer, kind) = stream.0;
                self.deliver_event(from, Event::Opened { peer, kind })
            }
            Scheduled::NextMessage(stream) => self.deliver_next(stream),
            Scheduled::Unordered(stream, message) => self.arrive(stream, message),
            Scheduled::Call(from, to, message) => self.arrive_call(from, to, message),
        }
    }
}
