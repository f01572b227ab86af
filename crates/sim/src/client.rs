//! Simulated clients. Each has one request at a time, with or without a session, and sends it to any node. A
//! client keeps a history of what it asked and what it was told, which the checkers read.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use raft_core::sessions::{Outcome as AppliedOutcome, OutcomeKind};
use raft_core::{Command, Index, Payload, Position};

use crate::history::{Action, Answer, Operation, Outcome};
use crate::node::Task;
use crate::node::message::{Ask, Reply, Wire};
use crate::party::Host;
use crate::rng::Rng;
use crate::world::{Address, Event, Micros};

/// How often a client sends one request before it gives up.
const MAX_TRIES: u32 = 12;

/// How long a client waits before it repeats a request that was certainly not carried out.
const PAUSE: Micros = 60_000;

/// How a client behaves.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientSettings {
    /// The client opens a session, and repeats a request under the same sequence number until it is answered.
    pub in_session: bool,
    /// Longest time between an answer and the next request.
    pub think: Micros,
    /// How long it waits for an answer.
    pub patience: Micros,
    /// How many different keys it writes to.
    pub keys: u64,
    /// How many of 1,000 requests are reads.
    pub reads: u64,
}

/// A stale read: a node answers it from its own state, which may be old.
#[derive(Clone, Debug)]
pub struct StaleRead {
    /// The key.
    pub key: Bytes,
    /// The index up to which the state had been applied.
    pub index: Index,
    /// Which instance of the state machine answered.
    pub nonce: u64,
    /// The answer.
    pub answer: Answer,
}

/// One simulated client.
#[derive(Default)]
pub struct Client {
    /// Where it says what it wants from the world.
    pub host: Host,
    number: u64,
    servers: Vec<Address>,
    settings: ClientSettings,
    rng: Rng,
    session: Option<Session>,
    pending: Option<PendingRequest>,
    last_message: u64,
    last_pause: u64,
    requests_made: u64,
    /// The last value that it saw of each key.
    last_values: BTreeMap<Bytes, Bytes>,
    /// The token of the last lock that it was given. It may have lost the lock since.
    token: String,
    /// It begins no new requests.
    stopped: bool,
    /// Whether it writes lines for the trace.
    pub tracing: bool,
    /// Lines for the trace.
    pub lines: Vec<String>,
    /// Its requests with their answers, for the check of linearizability.
    pub history: Vec<Operation>,
    /// Its stale reads.
    pub stale: Vec<StaleRead>,
    /// How many sessions it has opened.
    pub sessions_opened: u64,
    /// How often it was told that its session had expired.
    pub sessions_expired: u64,
    /// How often it has repeated a request.
    pub retries: u64,
    /// An answer that no correct cluster gives.
    pub bad_answer: Option<String>,
}

struct Session {
    id: Index,
    last_sequence: u64,
}

struct PendingRequest {
    kind: RequestKind,
    /// The number of the first message that was sent for this request. An answer to any message since then
    /// counts.
    first_message: u64,
    last_message: u64,
    tries: u32,
    sequence: u64,
    /// A node may have received the request, although no certain answer came.
    maybe_done: bool,
    server: Address,
}

enum RequestKind {
    Register,
    /// The request at this place of the history.
    Operation(usize),
    Stale(Bytes),
    /// A command about a key that ends. It is in no history, because no client can know when the key ends. Instead, stale
    /// reads of these keys are compared with the log.
    Expiring(Bytes),
}

impl Client {
    /// A client that has not asked anything yet.
    pub fn new(number: u64, seed: u64, servers: usize, settings: ClientSettings) -> Client {
        Client {
            number,
            servers: (0..servers).collect(),
            settings,
            rng: Rng::new(seed, &format!("client {number}")),
            token: "1".to_owned(),
            ..Client::default()
        }
    }

    /// From now on it may send requests to this node, too.
    pub fn learn_of(&mut self, server: Address) {
        self.servers.push(server);
    }

    /// Begins no new requests any more. It still waits for the answer to the present one.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// Begins new requests again.
    pub fn resume(&mut self) {
        self.stopped = false;
        self.wake_after(PAUSE);
    }

    /// A recovery has lost the entries at these indexes. What this client wrote there counts as unknown, and
    /// what it read from there is removed from the history.
    pub fn lose(&mut self, lost: &Range<Index>) {
        self.stale.retain(|read| !lost.contains(&read.index));
        self.history.retain_mut(|operation| {
            let is_lost = operation.index().is_some_and(|index| lost.contains(&index));
            if is_lost {
                operation.outcome = Outcome::Unknown;
            }
            !(is_lost && matches!(operation.action, Action::Get))
        });
    }

    /// Whether it waits for an answer.
    pub fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    /// Handles one event of the simulated world for this client: the end of a pause, a timeout, an answer, or a
    /// refused connection. A refused request was certainly not carried out.
    pub fn handle_event(&mut self, event: Event<Wire, Task>) {
        match event {
            // Pauses are numbered, and a new pause cancels the earlier ones. After the pause the client repeats its unanswered
            // request, or begins a new request if it has none.
            Event::Task(Task::PauseOver(pause)) if pause == self.last_pause => match self.pending {
                Some(_) => self.send(),
                None => self.begin_request(),
            },
            Event::Task(Task::Timeout(number)) => self.on_timeout(number),
            Event::Called {
                message: Wire::Reply { number, reply },
                ..
            } => self.on_reply(number, reply),
            Event::Refused {
                message: Wire::Request { number, .. },
                ..
            } => self.on_reply(number, Reply::NotDone),
            _ => {}
        }
    }

    /// Begins the next request of this simulated client, and sends it to a random node. If the client wants a
    /// session and has none, the request opens one. Otherwise it is a random operation, which takes the next
    /// sequence number of the session.
    fn begin_request(&mut self) {
        if self.stopped {
            return;
        }
        let kind = if self.settings.in_session && self.session.is_none() {
            RequestKind::Register
        } else {
            self.choose_request(self.host.world_time())
        };
        let sequence = match (&kind, &mut self.session) {
            (RequestKind::Operation(_) | RequestKind::Expiring(_), Some(session)) => {
                session.last_sequence += 1;
                session.last_sequence
            }
            // No sequence number: there is no session, or the request is a registration or a stale read.
            _ => 0,
        };
        let server = self.any_server();
        self.pending = Some(PendingRequest {
            kind,
            // Each try of the request is a message with its own number. `send` gives the first try this number.
            first_message: self.last_message + 1,
            last_message: 0, // Set by `send`.
            tries: 0,
            sequence,
            maybe_done: false,
            server,
        });
        self.send();
    }

    fn any_server(&mut self) -> Address {
        self.rng.pick(&self.servers).copied().unwrap_or(0)
    }

    /// Draws the next request of this simulated client by chance. Most are reads and writes of a few keys, and
    /// are added to the history for the check of linearizability, with `now` as the time of the call. Stale
    /// reads, and commands about keys that expire, are not added. Keys that begin with "n" are counters; the
    /// others get values that are written only once in a run.
    fn choose_request(&mut self, now: Micros) -> RequestKind {
        self.requests_made += 1;
        if self.rng.per_mille(150) {
            return self.choose_expiring();
        }
        let rng = &mut self.rng;
        let is_counter = rng.per_mille(250);
        let key = if is_counter {
            Bytes::from(format!("n{}", rng.below(2)))
        } else {
            Bytes::from(format!("k{}", rng.below(self.settings.keys)))
        };
        // The number of the client and of its request make the value unique, so the check can tell which write a read has seen.
        let value = Bytes::from(format!("c{}-{}", self.number, self.requests_made));
        let action = if rng.per_mille(self.settings.reads) {
            if rng.per_mille(300) {
                return RequestKind::Stale(key);
            }
            Action::Get
        } else if is_counter {
            let by = i64::try_from(rng.between(1, 9)).unwrap_or(1);
            Action::Increment(by)
        } else {
            // 30% compare-and-swap against the last value that this client has seen, 10% delete, and otherwise put.
            match (rng.below(10), self.last_values.get(&key)) {
                (0..=2, Some(old)) => Action::CompareAndSwap {
                    old: old.clone(),
                    new: value,
                },
                (3, _) => Action::Delete,
                _ => Action::Put(value),
            }
        };
        self.history.push(Operation {
            client: self.number,
            key,
            action,
            invoked: now,
            outcome: Outcome::Unknown, // Until the answer arrives.
        });
        RequestKind::Operation(self.history.len() - 1)
    }

    /// Draws a command or a stale read that has to do with a key that ends, or with a lock.
    fn choose_expiring(&mut self) -> RequestKind {
        let rng = &mut self.rng;
        let (key, lock) = (format!("t{}", rng.below(2)), "lock");
        let time = format!("{}ms", rng.between(1, 3_000));
        let (number, token) = (self.number, &self.token);
        let command = match rng.below(6) {
            0 => format!("SETEX {key} {time} c{number}-{}", self.requests_made),
            1 => format!("TTL {key}"),
            2 => format!("LOCK {lock} {time} c{number}"),
            3 => format!("RENEW {lock} {token} {time}"),
            4 => return RequestKind::Stale(Bytes::from(key)),
            _ => return RequestKind::Stale(Bytes::from(lock)),
        };
        RequestKind::Expiring(Bytes::from(command))
    }

    /// Sends the pending request of this simulated client to the node that was chosen for it, and sets the timeout
    /// (`patience`) for the answer. Each try is a message with a new number, but keeps the sequence number of the session, so
    /// that the cluster can recognize a retry.
    fn send(&mut self) {
        let Some(pending) = &mut self.pending else {
            return;
        };
        self.last_message += 1;
        let number = self.last_message;
        pending.last_message = number;
        pending.tries += 1;
        self.retries += u64::from(pending.tries > 1);
        let server = pending.server;
        let (session, sequence) = (self.session.as_ref(), pending.sequence);
        // `acked_below` lets the cluster forget the outcomes of all earlier requests: the client has only one request at a
        // time, and is done with them. Session 0 means "no session".
        let write = |bytes| {
            Ask::Put(Payload::Command(Command {
                session: session.map_or(0, |session| session.id),
                sequence,
                acked_below: sequence,
                bytes,
            }))
        };
        let ask = match &pending.kind {
            RequestKind::Register => Ask::Put(Payload::RegisterSession),
            RequestKind::Stale(key) => Ask::Query {
                query: query_of(key),
                stale: true,
            },
            RequestKind::Operation(slot) => {
                let operation = &self.history[*slot];
                match command_of(&operation.key, &operation.action) {
                    // A read needs no command in the log.
                    None => Ask::Query {
                        query: query_of(&operation.key),
                        stale: false,
                    },
                    Some(bytes) => write(bytes),
                }
            }
            // A ready-made command about a lock or a key with a time to live.
            RequestKind::Expiring(bytes) => write(bytes.clone()),
        };
        if self.tracing {
            let line = format!("asks {server}, number {number}, sequence {sequence}: {ask:?}");
            self.lines.push(line);
        }
        let patience = self.settings.patience;
        let request = Wire::Request {
            number,
            ask,
            patience,
            forwarded: false,
        };
        self.host.call(server, request);
        self.host.after(patience, Task::Timeout(number));
    }

    /// Whether the request may be sent again although a node may have received it before.
    fn is_repeatable(&self) -> bool {
        let in_session = self.session.is_some();
        self.pending.as_ref().is_some_and(|it| match it.kind {
            RequestKind::Register | RequestKind::Stale(_) => true,
            RequestKind::Expiring(_) => in_session,
            RequestKind::Operation(slot) => {
                in_session || matches!(self.history[slot].action, Action::Get)
            }
        })
    }

    fn on_timeout(&mut self, number: u64) {
        let pending = self.pending.as_ref();
        if pending.is_some_and(|pending| pending.last_message == number) {
            self.try_again(true);
        }
    }

    /// Called when the last try of this client's pending request has brought no result. Tries again at a random
    /// node, or gives the request up. If the try may have been carried out (`maybe_done`), the request is repeated at once, but
    /// only if a repetition does no harm: for a read, for the registration of a session, or in a session. If the try was
    /// certainly not carried out, the request is repeated after a pause.
    fn try_again(&mut self, maybe_done: bool) {
        let may_repeat = !maybe_done || self.is_repeatable();
        let server = self.any_server();
        let Some(pending) = &mut self.pending else {
            return;
        };
        pending.maybe_done |= maybe_done; // If the client gives up, the history then says "unknown" and not "refused".
        pending.server = server;
        if !may_repeat || pending.tries >= MAX_TRIES {
            self.give_up();
        } else if maybe_done {
            self.send();
        } else {
            // No message has this number. So the timeout of the last message, which is still to come, causes no further try.
            pending.last_message = u64::MAX;
            self.wake_after(PAUSE);
        }
    }

    fn give_up(&mut self) {
        let Some(pending) = self.pending.take() else {
            return;
        };
        if let RequestKind::Operation(slot) = pending.kind {
            self.history[slot].outcome = if pending.maybe_done {
                Outcome::Unknown
            } else {
                Outcome::Refused
            };
        }
        self.pause();
    }

    fn pause(&mut self) {
        if !self.stopped {
            let wait = self.rng.below(self.settings.think);
            self.wake_after(wait);
        }
    }

    /// Continues after `wait`. An earlier timer is cancelled, because an answer may have arrived since it was
    /// set.
    fn wake_after(&mut self, wait: Micros) {
        self.last_pause += 1;
        self.host.after(wait, Task::PauseOver(self.last_pause));
    }

    /// Handles the answer to the message with this `number` for a simulated client. A request may have been sent
    /// in several messages: a result counts whichever of them it answers, but only a failure of the last one
    /// causes another try. An answer that no correct cluster gives is kept for the checkers.
    fn on_reply(&mut self, number: u64, reply: Reply) {
        let Some(pending) = &self.pending else {
            return;
        };
        if number < pending.first_message {
            return; // It answers an earlier request, which is over.
        }
        let is_last = number == pending.last_message;
        if self.tracing {
            self.lines
                .push(format!("is told, number {number}: {reply:?}"));
        }
        match reply {
            // The argument says whether the request may have been carried out. `NoAnswer` is a failed read, which changes
            // nothing.
            Reply::NotDone | Reply::NoAnswer if is_last => self.try_again(false),
            Reply::Unknown if is_last => self.try_again(true),
            Reply::NotDone | Reply::NoAnswer | Reply::Unknown => {}
            Reply::Session(position) => {
                if matches!(pending.kind, RequestKind::Register) {
                    self.pending = None;
                    self.sessions_opened += 1;
                    self.session = Some(Session {
                        // The id of a session is the index of the entry that opened it.
                        id: position.index,
                        last_sequence: 0,
                    });
                    self.pause();
                }
            }
            Reply::SessionExpired => {
                self.session = None;
                self.sessions_expired += 1;
                self.give_up();
            }
            // The cluster says that another command has used this sequence number. But this client never uses one for two
            // commands.
            Reply::NumberTaken => {
                let sentence = "a retry was taken for another command";
                self.bad_answer = Some(sentence.to_owned());
            }
            // The cluster says that this client has acknowledged the outcome of its request already. The client
            // still waits for it, so it has not.
            Reply::Stale => {
                let sentence = "a request that nobody acknowledged was called stale";
                self.bad_answer = Some(sentence.to_owned());
            }
            Reply::Outcome(position, outcome) => self.on_write_outcome(position, &outcome),
            Reply::Answer {
                index,
                nonce,
                outcome,
            } => self.on_read_answer(index, nonce, &outcome),
        }
    }

    /// A write of this simulated client was applied as the entry at `position`. Ends the pending request,
    /// records the `outcome` in the history for the check of linearizability, and pauses before the next request.
    fn on_write_outcome(&mut self, position: Position, outcome: &AppliedOutcome) {
        let Some(pending) = &mut self.pending else {
            return;
        };
        match pending.kind {
            // These requests get other kinds of answers.
            RequestKind::Register | RequestKind::Stale(_) => return,
            // Commands about locks and expiring keys are not in the history. The token of a lock is kept, to renew the lock
            // later.
            RequestKind::Expiring(ref command) => {
                if command.starts_with(b"LOCK") && outcome.kind == OutcomeKind::Ok {
                    self.token = String::from_utf8_lossy(&outcome.data).into_owned();
                }
            }
            // The write has happened, but the cluster no longer knows its outcome. `give_up` records it as "unknown".
            RequestKind::Operation(_) if outcome.kind == OutcomeKind::AlreadyApplied => {
                pending.maybe_done = true;
                return self.give_up();
            }
            RequestKind::Operation(slot) => {
                let operation = &self.history[slot];
                let answer = answer_to(&operation.action, outcome);
                // Remember the value as the expected one for a later compare-and-swap.
                if let (Some(value), Answer::Done) = (operation.action.value_to_write(), &answer) {
                    self.last_values
                        .insert(operation.key.clone(), value.clone());
                }
                self.record_answer(slot, answer, position.index);
            }
        }
        self.pending = None;
        self.pause();
    }

    /// Completes an operation of the history with its answer, which has arrived now.
    fn record_answer(&mut self, slot: usize, answer: Answer, index: Index) {
        self.history[slot].outcome = Outcome::Done {
            returned: self.host.world_time(),
            answer,
            index,
        };
    }

    /// A read of this simulated client was answered from the state as of `index`. `nonce` is the random id of the state machine
    /// process that has answered. Ends the pending request, records the answer for the checkers (a linearizable
    /// read in the history, a stale one in a list of its own), and pauses before the next request.
    fn on_read_answer(&mut self, index: Index, nonce: u64, outcome: &AppliedOutcome) {
        let answer = answer_to(&Action::Get, outcome);
        let Some(pending) = self.pending.take() else {
            return;
        };
        match pending.kind {
            // These are no reads.
            RequestKind::Register | RequestKind::Expiring(_) => {}
            RequestKind::Stale(key) => self.stale.push(StaleRead {
                key,
                index,
                nonce,
                answer,
            }),
            RequestKind::Operation(slot) => {
                // Remember the value as the expected one for a later compare-and-swap.
                if let Answer::Value(value) = &answer {
                    self.last_values
                        .insert(self.history[slot].key.clone(), value.clone());
                }
                self.record_answer(slot, answer, index);
            }
        }
        self.pause();
    }
}

fn query_of(key: &Bytes) -> Bytes {
    Bytes::from([b"GET ", &key[..]].concat())
}

/// The command that carries out this action. `None` for a read, which needs no entry.
fn command_of(key: &Bytes, action: &Action) -> Option<Bytes> {
    let key = String::from_utf8_lossy(key);
    let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
    let entry = match action {
        Action::Put(value) => format!("PUT {key} {}", text(value)),
        Action::Delete => format!("DELETE {key}"),
        Action::CompareAndSwap { old, new } => format!("CAS {key} {} {}", text(old), text(new)),
        Action::Increment(by) => format!("INCR {key} {by}"),
        Action::Get | Action::Exists => return None,
    };
    Some(Bytes::from(entry))
}

fn answer_to(action: &Action, outcome: &AppliedOutcome) -> Answer {
    match (outcome.kind, action) {
        (OutcomeKind::Ok | OutcomeKind::AlreadyApplied, Action::Get | Action::Increment(_)) => {
            Answer::Value(outcome.data.clone())
        }
        (OutcomeKind::Ok | OutcomeKind::AlreadyApplied, _) => Answer::Done,
        (OutcomeKind::NotFound, _) => Answer::NotFound,
        (OutcomeKind::Rejected, _) => Answer::Rejected,
    }
}
