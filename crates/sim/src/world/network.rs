//! Streams and calls, and what happens to them on their way.

use std::collections::VecDeque;

use super::{
    Address, CONNECT_DEADLINE, Event, Micros, NEVER, Node, Output, Process, RETRANSMISSION,
    Scheduled, StreamId, StreamName, UNACKNOWLEDGED, World,
};

/// The quality of the whole network.
#[derive(Clone, Debug)]
pub struct Network {
    /// The shortest and the longest time that a message needs, in microseconds.
    pub delay: (Micros, Micros),
    /// How many of 1,000 messages are lost. On a stream they come late instead.
    pub loss: u64,
    /// How many of 1,000 raw messages arrive twice.
    pub duplication: u64,
    /// How many of 1,000 messages take up to a second longer.
    pub straggling: u64,
    /// Whether streams lose, duplicate and reorder messages, too.
    pub is_raw: bool,
}

/// Counts of what the network did.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Messages that were lost, or late because they had to be sent again.
    pub lost: u64,
    /// Messages that arrived twice.
    pub doubled: u64,
    /// Messages that took much longer.
    pub straggled: u64,
}

/// The connection from one node to another.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Link {
    pub cut_since: Option<Micros>,
    pub slower_by: Micros,
}

#[derive(Debug)]
pub(super) struct Stream<M> {
    pub serial: u64,
    open: bool,
    /// The messages under way, in order, each with the time at which it arrives.
    under_way: VecDeque<(Micros, M)>,
    /// When the last message arrives. No later message may arrive before it.
    last_arrival: Micros,
    is_delivery_scheduled: bool,
    /// Since when no message gets through.
    stuck_since: Option<Micros>,
}

impl<N: Node> World<N> {
    /// Carries out one thing that the simulated node at `from` has asked the world for: schedules a task of its
    /// own, opens a stream to a peer, ends a stream that a peer has opened, or sends a message, on a stream or as
    /// a single "call".
    pub(super) fn carry_out(&mut self, from: Address, output: Output<N::Message, N::Task>) {
        match output {
            Output::After(wait, task) => {
                self.schedule_event(self.now + wait, from, Event::Task(task))
            }
            Output::Open(to, kind) => self.open_stream((from, to, kind)),
            Output::Refuse(peer, kind) => {
                if self.streams.remove(&(peer, from, kind)).is_some() {
                    let then = self.now + self.delay(from, peer);
                    self.schedule_event(then, peer, Event::Closed { peer: from, kind });
                }
            }
            Output::Send(to, kind, message) => self.send((from, to, kind), message),
            Output::Call(to, message) => self.send_call(from, to, message),
        }
    }

    /// How long the next message between these nodes takes.
    fn delay(&mut self, from: Address, to: Address) -> Micros {
        let (least, most) = self.network.delay;
        let mut delay = self.rng.between(least, most);
        if self.network.straggling > 0 && self.rng.per_mille(self.network.straggling) {
            self.counts.straggled += 1;
            delay += self.rng.below(1_000_000);
        }
        if !self.links.is_empty() {
            delay += self.links.get(&(from, to)).map_or(0, |link| link.slower_by);
        }
        delay
    }

    /// The stream, unless it has ended.
    pub(super) fn stream(&mut self, (name, serial): StreamId) -> Option<&mut Stream<N::Message>> {
        let stream = self.streams.get_mut(&name);
        stream.filter(|stream| stream.serial == serial)
    }

    /// Begins to open a simulated stream, whose `name` is (sender, receiver, kind). Its first packet arrives
    /// after the usual delay of the network. An earlier stream with the same name ends, and its receiver is told;
    /// the new serial number tells the two apart.
    fn open_stream(&mut self, name: StreamName) {
        self.serials += 1;
        let stream = Stream {
            serial: self.serials,
            open: false,
            under_way: VecDeque::new(),
            last_arrival: 0, // When the last message arrives. Later ones must not overtake it.
            is_delivery_scheduled: false,
            stuck_since: None, // Since when a cut of the network has blocked it.
        };
        if self.streams.insert(name, stream).is_some() {
            self.end_incoming(name);
        }
        let (from, to, _) = name;
        let then = self.now + self.delay(from, to);
        self.schedule(then, Scheduled::Connect((name, self.serials), self.now));
    }

    /// The first packet of a simulated stream is due at the receiver, like a TCP SYN. `began` is when the sender began to
    /// connect. If a process runs at the receiver, the stream opens; if not, it is refused. The sender learns the result when
    /// the answer is back. A lost packet is sent again until a deadline, at which the sender gives up. Always returns `None`,
    /// which tells the caller that no node has handled an event.
    pub(super) fn connect(&mut self, id: StreamId, began: Micros) -> Option<Address> {
        self.stream(id)?; // Return if the stream has ended meanwhile.
        let (from, to, kind) = id.0;
        let is_lost =
            self.is_cut(from, to) || self.is_cut(to, from) || self.rng.per_mille(self.network.loss);
        let (retry_time, deadline) = (self.now + RETRANSMISSION, began + CONNECT_DEADLINE);
        if is_lost && retry_time < deadline {
            self.schedule(retry_time, Scheduled::Connect(id, began));
            return None;
        }
        let answer_time = self.now + self.delay(to, from);
        if self.slots[to].up && !is_lost {
            self.stream(id)?.open = true;
            self.schedule(answer_time, Scheduled::Opened(id));
        } else {
            self.streams.remove(&id.0);
            let then = if is_lost { deadline } else { answer_time };
            self.schedule_event(then, from, Event::Closed { peer: to, kind });
        }
        None
    }

    /// When `to` learns that a stream from or to `from` has ended: when a message can reach it, or when it has waited too
    /// long for an answer.
    fn noticed(&mut self, from: Address, to: Address) -> Micros {
        match self.is_cut(from, to) {
            true => self.now + UNACKNOWLEDGED,
            false => self.now + self.delay(from, to),
        }
    }

    /// The receiver of a stream is told that it has ended.
    fn end_incoming(&mut self, (peer, to, kind): StreamName) {
        let then = self.noticed(peer, to);
        self.schedule_event(then, to, Event::Ended { peer, kind });
    }

    /// Resets a stream. Both ends are told.
    pub(super) fn break_stream(&mut self, name: StreamName) {
        let Some(broken) = self.streams.remove(&name) else {
            return;
        };
        let (from, peer, kind) = name;
        let then = self.noticed(peer, from);
        self.schedule_event(then, from, Event::Closed { peer, kind });
        if broken.open {
            self.end_incoming(name);
        }
    }

    /// Sends a message on the simulated stream (sender, receiver, kind); it is dropped if that is not open.
    /// Normally the stream acts like TCP: the message arrives after all earlier ones, and a lost one is sent
    /// again and comes late. On a "raw" network there is no order, and a message may be lost or arrive twice.
    fn send(&mut self, name: StreamName, message: N::Message) {
        let (from, to, _) = name;
        let is_raw = self.network.is_raw;
        let mut arrives = self.now + self.delay(from, to);
        if self.network.loss > 0 && self.rng.per_mille(self.network.loss) {
            self.counts.lost += 1;
            if is_raw {
                return;
            }
            arrives += RETRANSMISSION;
        }
        let doubled = is_raw && self.rng.per_mille(self.network.duplication);
        let copy_arrives = self.now + self.delay(from, to); // Used only if the message is `doubled`.
        let Some(stream) = self.streams.get_mut(&name).filter(|s| s.open) else {
            return;
        };
        let id = (name, stream.serial);
        if is_raw {
            if doubled {
                self.counts.doubled += 1;
                self.schedule(copy_arrives, Scheduled::Unordered(id, message.clone()));
            }
            return self.schedule(arrives, Scheduled::Unordered(id, message));
        }
        // Keep the order: do not arrive before the last message of this stream.
        arrives = arrives.max(stream.last_arrival);
        stream.last_arrival = arrives;
        stream.under_way.push_back((arrives, message));
        // Only the delivery of the first message is scheduled. Each delivery schedules the next.
        if !std::mem::replace(&mut stream.is_delivery_scheduled, true) {
            self.schedule(arrives, Scheduled::NextMessage(id));
        }
    }

    /// A message on a raw network has arrived. It is dropped if its stream has ended or the way is cut.
    pub(super) fn arrive(&mut self, id: StreamId, message: N::Message) -> Option<Address> {
        self.stream(id)?;
        let is_cut = self.is_cut(id.0.0, id.0.1);
        (!is_cut).then(|| self.deliver(id.0, message))?
    }

    fn deliver(&mut self, name: StreamName, message: N::Message) -> Option<Address> {
        let (from, to, kind) = name;
        let event = Event::Received {
            from,
            kind,
            message,
        };
        self.deliver_event(to, event)
    }

    /// The oldest message that is under way on an ordered simulated stream is due: delivers it, and schedules the
    /// delivery of the next. If the network is cut, it is tried again later, and after a while the stream breaks,
    /// as with TCP. Returns the node that has handled the message, if any.
    pub(super) fn deliver_next(&mut self, id: StreamId) -> Option<Address> {
        let (name @ (from, to, _), _) = id;
        let (now, cut) = (self.now, self.is_cut(from, to));
        let stream = self.stream(id)?; // Return if the stream has ended meanwhile.
        if cut {
            let since = *stream.stuck_since.get_or_insert(now);
            match now.saturating_sub(since) >= UNACKNOWLEDGED {
                true => self.break_stream(name),
                false => self.schedule(now + RETRANSMISSION, Scheduled::NextMessage(id)),
            }
            return None;
        }
        stream.stuck_since = None;
        let (_, message) = stream.under_way.pop_front()?;
        let next = stream.under_way.front().map_or(NEVER, |(time, _)| *time);
        stream.is_delivery_scheduled = next != NEVER;
        if next != NEVER {
            self.schedule(next.max(now), Scheduled::NextMessage(id));
        }
        self.deliver(name, message)
    }

    /// Sends a single message on a connection of its own. If it is lost, it is sent again.
    fn send_call(&mut self, from: Address, to: Address, message: N::Message) {
        let mut then = self.now + self.delay(from, to);
        if self.rng.per_mille(self.network.loss) {
            self.counts.lost += 1;
            then += RETRANSMISSION;
        }
        let sender = (from, self.slots[from].life);
        self.schedule(then, Scheduled::Call(sender, to, message));
    }

    /// A single message outside of any stream (a "call") arrives at the address `to`. It is lost if the network
    /// is cut in either direction. If no process runs there, the `sender` gets it back as refused after the delay
    /// of the network. Returns the node that has handled the message, if any.
    pub(super) fn arrive_call(
        &mut self,
        sender: Process,
        to: Address,
        message: N::Message,
    ) -> Option<Address> {
        let from = sender.0;
        if self.is_cut(from, to) || self.is_cut(to, from) {
            return None;
        }
        if self.slots[to].up {
            return self.deliver_event(to, Event::Called { from, message });
        }
        let then = self.now + self.delay(to, from);
        let refused = Event::Refused { to, message };
        self.schedule(then, Scheduled::Event(sender, refused));
        None
    }
}
