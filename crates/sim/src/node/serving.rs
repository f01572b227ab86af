//! Requests of clients, and questions of other nodes. Entries go to the leader; every node answers queries.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::receipts::Receipts;
use raft_core::waiters::Answer;
use raft_core::{Index, Input, Payload, Refusal, RequestId, Time};
use raft_disk::witness::Answer as LedAnswer;

use super::message::{Ask, Greeting, Reply, Wire, probed};
use super::process::{Process, Sender, Writer};
use super::{Ending, NodeEnv, Note, Task, address_of};
use crate::world::{Address, Micros};

/// How many requests of one kind may wait at a node. More are refused.
pub(crate) const MAX_WAITING: usize = 1_000;

/// The address to which the answer goes when a node itself proposes an entry. No node has it.
pub(super) const NOBODY: Address = Address::MAX;

/// Within this time a leader must have confirmed that it leads: `CONFIRM_DEADLINE` in the daemon.
const IS_LED_DEADLINE: Micros = 2_000_000;

/// A query that waits for its answer.
pub(super) struct Reading {
    sender: Sender,
    query: Bytes,
    deadline: Time,
    /// The entry that the answer must include.
    index: Index,
    /// The epoch in which the state machine was asked.
    asked_in: Option<u64>,
}

/// Who waits for the index of a read.
pub(super) enum Reader {
    Nobody,
    Query(Reading),
    /// A node that has lost its data asks whether a majority follows a leader.
    Node(Sender),
}

#[derive(Default)]
pub(super) struct Serving {
    /// Requests that were forwarded to the leader, by their new numbers, each with the time at which nobody waits any more.
    pub forwarded: BTreeMap<u64, (Sender, Time)>,
    next: u64,
}

impl NodeEnv {
    pub(super) fn reply(&mut self, (client, number): Sender, reply: Reply) {
        if client != NOBODY {
            self.host.call(client, Wire::Reply { number, reply });
        }
    }
}

impl Process {
    /// Handles a single message to this simulated node that does not belong to a stream, like a unary RPC or its answer: a
    /// request of a client, a question of a peer, or an answer to one of this node's questions. A node takes a new id when it
    /// loses its data, but keeps its address. So a question names the id (`to`) for which it is meant, and is carried out only
    /// by that id.
    pub fn on_call(&mut self, env: &mut NodeEnv, from: Address, message: Wire) {
        match message {
            Wire::Request {
                number,
                ask,
                patience,
                forwarded,
            } => self.on_request(env, (from, number), ask, patience, forwarded),
            // The leader answers a request that this node has forwarded.
            Wire::Reply { number, reply } => self.pass_back(env, number, reply),
            // A follower asks whether this node still leads. `leadership` is (node id, count of its starts, term).
            Wire::Probe(leadership) => {
                let leads =
                    self.leads() && leadership == (env.id, self.raft.boot(), self.raft.term());
                env.host.call(from, Wire::Probed(leadership, leads));
            }
            Wire::Probed(leadership, leads) => self.step(env, probed(leadership, leads)),
            // A peer asks what this node's disk holds; `greeting` says that. `told` is what this node has stated about its disk
            // earlier. If that proves a loss of data, `check_receipts` normally ends the process.
            Wire::Challenge { to, question, told } if to == env.id => {
                let greeting = self.greeting(env);
                env.host.call(from, Wire::Challenged(question, greeting));
                self.check_receipts(env, &told, &greeting);
            }
            // A peer's answer to that question. It is ignored if this node has restarted since it asked.
            Wire::Challenged((number, requester), greeting) if requester == self.raft.boot() => {
                self.hello(env, greeting, Some(number));
            }
            // A peer orders this node to take a new id. The core decides whether to believe the peer. An older version of the
            // daemon (one without `keeps_receipts`) obeys at once.
            Wire::TakeNewId { id, by, verdict } if id == env.id => match env.keeps_receipts {
                true => self.step(env, Input::Refused { by, verdict }),
                false => env.end(Ending::Retired),
            },
            // A node that has lost its log asks whether a majority follows a leader. A ReadIndex succeeds only if that is so.
            Wire::IsLed { to, number } if to == env.id => {
                let deadline = Time(env.host.now() + IS_LED_DEADLINE);
                self.read(env, deadline, Reader::Node((from, number)));
            }
            // A node with a damaged log asks for entries.
            Wire::ReadLog {
                to,
                number,
                question,
            } => match to == env.id {
                true => self.read_log(env, (from, number), question),
                false => {
                    let answer = None;
                    env.host.call(from, Wire::LogRead { number, answer });
                }
            },
            other => self.on_snapshot_call(env, from, other),
        }
    }

    /// Handles a message of a snapshot transfer, on either side, and ignores all others. The receiver asks which snapshot its
    /// peer has (the "offer"), and then asks for it part by part. Questions for another node id (`to`) are ignored.
    fn on_snapshot_call(&mut self, env: &mut NodeEnv, from: Address, message: Wire) {
        match message {
            Wire::AskOffer {
                to,
                position,
                at_least,
            } if to == env.id => {
                env.host.call(from, Wire::Offered(self.offer(position)));
                self.want_snapshot(at_least.max(position.index)); // Take a new snapshot if the present one is too old for the peer.
            }
            Wire::Offered(offer) => self.offered(env, from, offer),
            Wire::AskPart { to, offer, offset } if to == env.id => {
                let bytes = self.read_part(env, offer, offset);
                let part = Wire::Part {
                    offer,
                    offset,
                    bytes,
                };
                env.host.call(from, part);
            }
            Wire::Part {
                offer,
                offset,
                bytes,
            } => self.receive_part(env, from, (offer, offset), &bytes),
            _ => {}
        }
    }

    /// A peer shows the receipts that this node once gave it. If they prove that the disk held more than it does now, the
    /// process writes that down and ends. A node that has promised its log to a recovery goes on.
    fn check_receipts(&mut self, env: &mut NodeEnv, shown: &Receipts, now: &Greeting) {
        let is_free = env.promised(self.identity.cluster_id()).is_none();
        if env.keeps_receipts
            && is_free
            && let Some(lost) = self.secret.lost(shown, now.boot, now.held)
        {
            env.note(Note::HasLost(lost));
            self.witness.remember(lost);
            // If this fails, the others show it again after the next start.
            let _ = self.witness.renew();
            env.end(Ending::Again);
        }
    }

    /// No process listens at the receiver of this message, so the question was certainly not heard.
    pub fn refused(&mut self, env: &mut NodeEnv, message: Wire) {
        match message {
            Wire::Probe(leadership) => self.step(env, probed(leadership, false)),
            Wire::AskOffer { .. } | Wire::AskPart { .. } => {
                self.give_up_pull(env, "nobody listens there");
            }
            Wire::Request { number, .. } => self.pass_back(env, number, Reply::NotDone),
            _ => {}
        }
    }

    /// Answers a client whose request was forwarded.
    fn pass_back(&mut self, env: &mut NodeEnv, number: u64, reply: Reply) {
        if let Some((sender, _)) = self.serving.forwarded.remove(&number) {
            env.reply(sender, reply);
        }
    }

    /// Handles a request of a client at this simulated node. Queries are answered here. A leader puts a write
    /// into its next batch. A follower forwards it to the leader, unless it was `forwarded` already. If that is
    /// not possible, or too much waits, the client is told that nothing was done. `sender` is where the answer
    /// goes, and `patience` how long the client waits for it.
    fn on_request(
        &mut self,
        env: &mut NodeEnv,
        sender: Sender,
        ask: Ask,
        patience: Micros,
        forwarded: bool,
    ) {
        let now = env.now();
        let deadline = Time(now.0 + patience);
        let payload = match ask {
            Ask::Query { query, stale } => {
                return self.on_query(env, sender, query, stale, deadline);
            }
            Ask::Put(payload) => payload,
        };
        let is_full = self.raft.waiting() + self.waiters.len() >= MAX_WAITING;
        if self.leads() && !is_full {
            return self.put(payload, sender, deadline);
        }
        let serving = &mut self.serving;
        // `serving.forwarded` maps the number of each forwarded request to its client. Drop those whose deadline has passed.
        serving.forwarded.retain(|_, (_, until)| *until > now);
        // A request is forwarded only once, so that it cannot go round in a circle.
        let may_forward = !forwarded && !is_full && serving.forwarded.len() < MAX_WAITING;
        let Some(leader) = self.raft.leader().filter(|_| may_forward) else {
            return env.reply(sender, Reply::NotDone);
        };
        serving.next += 1;
        // The forwarded request gets a number that this address never uses again, or a late answer could go to the wrong
        // client. It consists of the node id, the count of the node's starts (`boot`), and a counter. The id is needed because
        // a node that loses its disk takes a new id and counts its starts from 1 again.
        let id_bits = env.id.0 as u64 & 0xffff;
        let number = (id_bits << 48) | (self.raft.boot() << 32) | serving.next;
        serving.forwarded.insert(number, (sender, deadline));
        let request = Wire::Request {
            number,
            ask: Ask::Put(payload),
            patience,
            forwarded: true,
        };
        env.host.call(address_of(leader), request);
    }

    /// Adds the entry to the next batch.
    pub fn put(&mut self, payload: Payload, sender: Sender, deadline: Time) {
        let requester = Writer {
            sender,
            deadline,
            entry_position: None,
        };
        self.raft.put(payload, requester);
    }

    /// Sends the client the answer to its entry.
    pub fn answer(&self, env: &mut NodeEnv, sender: Sender, answer: Answer) {
        let reply = match answer {
            Answer::Outcome(position, outcome) => Reply::Outcome(position, outcome),
            Answer::Registered(position) | Answer::KeptAlive(position) => Reply::Session(position),
            Answer::SessionExpired => Reply::SessionExpired,
            Answer::Refused(Refusal::NumberTaken) => Reply::NumberTaken,
            Answer::Stale => Reply::Stale,
            Answer::Refused(_) | Answer::LogFull(_) | Answer::Replaced => Reply::NotDone,
            Answer::Unknown => Reply::Unknown,
        };
        env.reply(sender, reply);
    }

    // ---- queries ----

    /// A query of a client has arrived at this simulated node. If an old state is enough (`stale`), the state
    /// machine is asked as soon as it is connected. Otherwise the Raft core must first find the index that the
    /// answer has to include (ReadIndex). Queries past their deadline are dropped, and if too many wait, this one
    /// is refused.
    fn on_query(
        &mut self,
        env: &mut NodeEnv,
        sender: Sender,
        query: Bytes,
        stale: bool,
        deadline: Time,
    ) {
        let now = env.now();
        self.reads.retain(|_, reading| reading.deadline > now);
        if self.reads.len() >= MAX_WAITING {
            return env.reply(sender, Reply::NoAnswer);
        }
        let reading = Reading {
            sender,
            query,
            deadline,
            index: 0,       // Any state will do, until the core names an index.
            asked_in: None, // Not yet sent to the state machine.
        };
        if stale {
            self.next_request += 1;
            self.reads.insert(self.next_request, reading);
            self.serve_ready_reads(env);
        } else {
            self.read(env, deadline, Reader::Query(reading));
        }
    }

    /// The Raft core has finished a ReadIndex for `reader`. `index` is the entry that a linearizable answer must include, or
    /// `None` if no leader could confirm one.
    pub fn read_decided(
        &mut self,
        env: &mut NodeEnv,
        request: RequestId,
        reader: Reader,
        index: Option<Index>,
    ) {
        match (reader, index) {
            // A read of a scripted test: only the checkers look at it.
            (Reader::Nobody, _) => {}
            // The query of a client now waits until the state machine has applied that entry.
            (Reader::Query(reading), Some(index)) => {
                self.reads.insert(request, Reading { index, ..reading });
                self.serve_ready_reads(env);
            }
            (Reader::Query(reading), None) => env.reply(reading.sender, Reply::NoAnswer),
            // A peer that has lost its log has asked whether a majority follows a leader. A successful ReadIndex proves that.
            (Reader::Node((to, number)), index) => {
                let answer = LedAnswer {
                    cluster_id: self.raft.cluster_id(),
                    is_led: index.is_some(),
                    ..LedAnswer::default()
                };
                env.host.call(to, Wire::Led { number, answer });
            }
        }
    }

    /// Asks the state machine all queries for which it has applied enough entries in this epoch (rule: epoch
    /// of a state machine).
    pub fn serve_ready_reads(&mut self, env: &mut NodeEnv) {
        let Some(epoch) = self.applying.epoch else {
            return;
        };
        for (request, reading) in &mut self.reads {
            if reading.index <= epoch.applied && reading.asked_in != Some(epoch.number) {
                reading.asked_in = Some(epoch.number);
                let wait = env.draw(env.tuning.execute);
                env.host.after(wait, Task::Query(*request));
            }
        }
    }

    /// The query with this id reaches the state machine of a simulated node, after its delay. Runs the query and answers the
    /// client. An "epoch" is one connection to the state machine, and a "nonce" is the random id of the state machine's
    /// process. If either has changed since the query was sent, nothing happens here: the query is sent again on the next
    /// connection.
    pub fn query(&mut self, env: &mut NodeEnv, request: RequestId) {
        let (Some(reading), Some(epoch)) = (self.reads.get(&request), self.applying.epoch) else {
            return;
        };
        if reading.asked_in != Some(epoch.number) || env.machine.nonce() != Some(epoch.nonce) {
            return; // If the epoch has ended, another event reports that.
        }
        match env.machine.query(&reading.query) {
            Ok((index, outcome)) => {
                let reply = Reply::Answer {
                    index,
                    nonce: epoch.nonce,
                    outcome,
                };
                env.reply(reading.sender, reply);
                self.reads.remove(&request);
            }
            // The client gets no answer, and tries again after its timeout.
            Err(reason) => env.trace(|| format!("a query failed: {reason}")),
        }
    }
}
