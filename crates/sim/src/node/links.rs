//! Streams to the other nodes. As in the daemon, [`raft_node::streams`] decides when one is opened, and what waits for it.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::receipts::{Receipts, Secret};
use raft_core::{Boot, ClusterId, IdRefusal, Input, Message, NodeId, Payload, Time};
use raft_node::streams::{Delivery, OutgoingStreams, StreamKind};

use super::message::{Greeting, Wire};
use super::process::Process;
use super::{Ending, NodeEnv, Task, address_of};
use crate::world::{Address, STREAM_KINDS};

#[derive(Default)]
pub(super) struct Links {
    pub streams: OutgoingStreams<Wire, ()>,
    /// The newest id that was seen at each address. A node that lost its data has given up the older ones, and would refuse
    /// streams for them.
    newest: BTreeMap<Address, NodeId>,
    /// Which node has sent the Hello on the streams from each address.
    senders: BTreeMap<Address, NodeId>,
    /// Addresses whose bulk stream ended with a goodbye.
    said_goodbye: BTreeSet<Address>,
    /// The cluster of the node that was heard last.
    pub cluster_heard: Option<ClusterId>,
}

impl Process {
    /// Has the stream to a peer opened, if it is not. Returns whether it is open, or will be.
    pub fn open_stream(&mut self, env: &mut NodeEnv, peer: NodeId, kind: StreamKind) -> bool {
        let newest = self.links.newest.entry(address_of(peer)).or_insert(peer);
        *newest = peer.max(*newest);
        let is_gone = *newest > peer;
        let members = self.raft.configuration().1;
        let streams = &mut self.links.streams;
        !is_gone
            && streams.open(env.now(), (peer, kind), &members, |pause| {
                let wait = (Time(0) + pause).0;
                env.host.after(wait, Task::Open(peer, kind));
            })
    }

    /// Sends a Raft message from this simulated node to a peer. There are two streams to each peer, so that small
    /// messages never wait behind entries ("bulk"); a heartbeat on the bulk stream is a bug. If the stream is not
    /// open yet, it is opened, and `streams` keeps the message until then.
    pub fn send(&mut self, env: &mut NodeEnv, to: NodeId, message: Message) {
        let kind = StreamKind::of(&message);
        if kind == StreamKind::Bulk && matches!(message, Message::Heartbeat(_)) {
            env.report_bug("a heartbeat goes with the bulk (rule: heartbeats beside bulk)");
        }
        // An acknowledgement carries a "receipt": a statement of what this node's disk holds (`held`), signed with the node's
        // secret. The peer keeps it, and can later prove to this node that its disk has lost data.
        let seal = |secret: Secret| secret.of_message(&message, self.held);
        let wire = Wire::Raft {
            from: env.id,
            to,
            cluster: self.raft.cluster_id(),
            receipts: self.sealed(env, seal), // Empty if this node imitates an older daemon.
            message,
        };
        // `Delivery::Sent`: the stream is open, and `streams` hands the message back to be sent now.
        if self.open_stream(env, to, kind)
            && let Delivery::Sent((), wire) = self.links.streams.send(to, kind, wire)
        {
            env.host.send(address_of(to), kind, wire);
        }
    }

    /// A stream to a peer is open: sends the Hello and then the messages that were waiting.
    pub fn opened(&mut self, env: &mut NodeEnv, address: Address, kind: StreamKind) {
        let peer = self.links.newest[&address];
        let hello = Wire::Hello {
            to: peer,
            cluster: self.raft.cluster_id(),
            greeting: self.greeting(env),
        };
        env.host.send(address, kind, hello);
        for message in self.links.streams.opened(env.now(), peer, kind) {
            env.host.send(address, kind, message);
        }
        if kind == StreamKind::Bulk {
            self.step(env, Input::Connected { peer });
        }
    }

    /// A stream to a peer has ended or could not be opened.
    pub fn closed(&mut self, env: &mut NodeEnv, address: Address, kind: StreamKind) {
        let peer = self.links.newest[&address];
        let (_, is_kept) = self.links.streams.ended(env.now(), peer, kind);
        if is_kept {
            self.open_stream(env, peer, kind);
        }
    }

    /// A stream that a peer had opened has ended.
    pub fn ended(&mut self, env: &mut NodeEnv, address: Address, kind: StreamKind) {
        if kind == StreamKind::Bulk
            && !self.links.said_goodbye.remove(&address)
            && let Some(peer) = self.links.senders.get(&address).copied()
        {
            self.step(env, Input::StreamEnded { peer });
        }
    }

    /// A message has arrived at this simulated node on one of the streams from the peer at `address`:
    /// the Hello that begins a stream, a Raft message, or a Goodbye. Messages from another cluster, or for an
    /// earlier id of this node, are ignored. A peer that was removed, or whose disk has lost data, is told to
    /// take a new id. Everything else goes to the Raft core.
    pub fn received(
        &mut self,
        env: &mut NodeEnv,
        address: Address,
        kind: StreamKind,
        message: Wire,
    ) {
        let (from, to, cluster) = match &message {
            Wire::Raft {
                from, to, cluster, ..
            } => (*from, *to, *cluster),
            Wire::Hello {
                to,
                cluster,
                greeting,
            } => (greeting.from, *to, *cluster),
            Wire::Goodbye if kind == StreamKind::Bulk => {
                // The peer will close this stream on purpose. Only the end of a bulk stream (the one for entries) would
                // otherwise be taken as a sign of a crash.
                self.links.said_goodbye.insert(address);
                return;
            }
            _ => return,
        };
        let ours = self.identity.cluster_id();
        if ours.is_some() && cluster.is_some() && ours != cluster {
            return;
        }
        // A new node has no cluster id yet, and needs this one to accept a snapshot.
        self.links.cluster_heard = cluster.or(self.links.cluster_heard);
        if to != env.id {
            return;
        }
        if self.must_take_new_id(from) {
            return self.demand_new_id(env, address, from);
        }
        match message {
            Wire::Hello { greeting, .. } => {
                self.links.senders.insert(address, from); // Later events of this stream name only the address.
                if kind == StreamKind::Bulk {
                    self.links.said_goodbye.remove(&address); // A Goodbye on an earlier stream does not count for this one.
                }
                // Send the peer its "receipts" (its own earlier, signed statements about its disk), so that it can notice a
                // loss of data. The question number (0, 0) means that no answer is needed.
                self.ask_about_disk(env, from, (0, 0));
                self.hello(env, greeting, None); // `None`: this Hello answers no question of ours.
            }
            // The entries have a newer format than this version of the daemon can read: the process exits.
            Wire::Raft { message, .. } if !can_read(env, &message) => {
                env.end(Ending::Outdated);
            }
            Wire::Raft {
                message, receipts, ..
            } => {
                self.keep_receipts(env, from, receipts);
                self.step(env, Input::Message { from, message });
            }
            _ => {}
        }
    }

    /// A Hello, or an answer to a question about a disk, says how much the peer's disk holds. The core
    /// compares this with what the peer had reported before (rule: rolled-back disk).
    pub fn hello(&mut self, env: &mut NodeEnv, greeting: Greeting, challenged: Option<u64>) {
        self.keep_receipts(env, greeting.from, greeting.receipts);
        let (term, durable_index) = greeting.held;
        let input = Input::Hello {
            peer: greeting.from,
            boot: greeting.boot,
            term,
            durable_index,
            challenged,
        };
        self.step(env, input);
    }

    /// Asks a peer what is on its disk, and shows it what it has told before (rule: receipts).
    pub fn ask_about_disk(&self, env: &mut NodeEnv, to: NodeId, question: (u64, Boot)) {
        let question = Wire::Challenge {
            to,
            question,
            told: self.receipts.of(to),
        };
        env.host.call(address_of(to), question);
    }

    /// What this node says of itself.
    pub fn greeting(&self, env: &NodeEnv) -> Greeting {
        let (boot, held) = (self.raft.boot(), self.held);
        Greeting {
            from: env.id,
            boot,
            held,
            receipts: self.sealed(env, |secret| secret.of_start(boot, held)),
        }
    }

    fn sealed(&self, env: &NodeEnv, seal: impl FnOnce(Secret) -> Receipts) -> Receipts {
        match env.keeps_receipts {
            true => seal(self.secret),
            false => Receipts::default(),
        }
    }

    /// Keeps what a peer has told, and writes it down if that is necessary.
    fn keep_receipts(&mut self, env: &NodeEnv, from: NodeId, receipts: Receipts) {
        let term = self.raft.term();
        if env.keeps_receipts && self.receipts.keep(from, receipts, term) {
            self.receipts_are_written = false;
            self.write_receipts();
        }
    }

    /// If this fails, the next sweep tries again.
    pub fn write_receipts(&mut self) {
        if !self.receipts_are_written {
            let written = raft_disk::receipts::write(&self.power, &self.receipts);
            self.receipts_are_written = written.is_ok();
        }
    }

    /// Whether the peer has left for good (rule: removed for good), or its disk has lost promises (rule:
    /// rolled-back disk).
    fn must_take_new_id(&self, peer: NodeId) -> bool {
        let (_, committed) = self.raft.committed_configuration();
        committed.has_left(peer) || self.rolled_back.contains(&peer)
    }

    fn demand_new_id(&mut self, env: &mut NodeEnv, address: Address, id: NodeId) {
        let (_, committed) = self.raft.committed_configuration();
        let verdict = IdRefusal {
            stay_out: false,
            voters: env.keeps_receipts.then(|| committed.voters.clone()),
        };
        let by = env.id;
        env.host.call(address, Wire::TakeNewId { id, by, verdict });
        for kind in STREAM_KINDS {
            env.host.refuse(address, kind);
        }
        self.links.senders.remove(&address);
    }

    /// Tells nodes that may no longer use their ids, on the streams that they have open.
    pub fn refuse_unusable_ids(&mut self, env: &mut NodeEnv) {
        for (address, id) in self.links.senders.clone() {
            if self.must_take_new_id(id) {
                self.demand_new_id(env, address, id);
            }
        }
    }
}

/// Whether this node's program can read the entries of the message. An older program cannot read a newer
/// format.
fn can_read(env: &NodeEnv, message: &Message) -> bool {
    let Message::AppendEntries(append) = message else {
        return true;
    };
    append.entries.iter().all(|entry| match &entry.payload {
        Payload::Configuration(configuration) => env.reads(configuration),
        _ => true,
    })
}
