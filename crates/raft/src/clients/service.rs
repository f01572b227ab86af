//! What clients ask. Any node answers every call; what only the leader can do is forwarded.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft_core::sessions::{Outcome, OutcomeKind, SESSION_WINDOW};
use raft_core::{ClusterId, Command, Index, Input, MAX_INDEX, NodeId, Payload, Position, Refusal};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status, Streaming};
use wire::calls::Calls;
use wire::listen::Call;
use wire::raft::raft_server::Raft;
use wire::raft::{self as pb, ErrorKind, RecoverStep, Role};
use wire::state_machine::OutcomeKind as Kind;

use crate::clients::access::{self, ordered};
use crate::clients::call_stream::{self, ManyReplies};
use crate::clients::forward::{Again, Forwarder, IfBroken, Route};
use crate::clients::reads::Reads;
use crate::clients::watch::{Replies, Watches};
use crate::clients::{credentials, gossip_key, securing, tokens};
use crate::cluster::membership::MemberView;
use crate::cluster::recovery::{self, stands_aside};
use crate::limits::{
    LAST_ANSWERS, LEAVE_WAIT, MAX_CLIENT_WAIT, MAX_SAVE_WAIT, SAVE_CONFIRM, TRANSFER_DEADLINE,
};
use crate::reports::readiness::{Facts, READY_DEADLINE};
use crate::reports::status;
use crate::say;
use crate::shared::inbox::{Ask, kind_of};
use crate::shared::stages::Stage;
use crate::shared::waiters::{Answer, Waiting};
use crate::shared::{ClientError, DaemonState};
use crate::state_machine::sessions::has_room;
use crate::state_machine::snapshots::{SavedParts, Saver, Snapshots};

/// The answer to a call.
type Answered<T> = Result<Response<T>, Status>;

pub struct ClientService {
    /// This service, for the tasks of streams.
    this: Weak<ClientService>,
    shared: Arc<DaemonState>,
    forwarder: Forwarder,
    reads: Arc<Reads>,
    waiting: Waiting,

    watches: Watches,
    snapshots: Snapshots,
    view: tokio::sync::watch::Receiver<Arc<MemberView>>,
}

/// A request that this node may carry out, or forward to the leader.
struct Asked {
    /// The name of the call, as in `raft.proto`.
    call: &'static str,
    cluster: ClusterId,
    /// The role of the client.
    role: Role,
    /// Another node has forwarded it, so it is not forwarded again.
    is_forwarded: bool,
    deadline: Instant,
}

impl ClientService {
    /// Makes the service from the parts of the daemon that it uses.
    pub fn new(
        shared: Arc<DaemonState>,

        snapshots: Snapshots,
        view: tokio::sync::watch::Receiver<Arc<MemberView>>,
    ) -> Arc<ClientService> {
        let reads = Arc::new(Reads::new(shared.clone()));
        let config = shared.config.clone();
        Arc::new_cyclic(|this| ClientService {
            this: this.clone(),
            forwarder: Forwarder::new(shared.clone()),
            reads: reads.clone(),
            waiting: Waiting::new(config.max_waiting_entries, config.max_waiting_bytes),
            watches: Watches::new(shared.clone(), reads),
            snapshots,
            view,
            shared,
        })
    }

    /// The daemon stops: tells every client that waits for an entry that the outcome is unknown. If the connection just
    /// broke, many clients would take that for "unavailable" and send the entry again (rule: tools that repeat).
    pub async fn tell_waiting_clients(&self) {
        if !self.shared.waiters.is_empty() {
            self.shared.waiters.passed(MAX_INDEX);
            tokio::time::sleep(LAST_ANSWERS).await;
        }
    }

    /// The daemon stops, and so all watches end. Waits a moment until their clients know it.
    pub async fn wait_for_watches(&self) {
        self.watches.drained().await;
    }

    fn deadline(&self, timeout_ms: u32) -> Instant {
        self.deadline_within(timeout_ms, MAX_CLIENT_WAIT)
    }

    fn deadline_within(&self, timeout_ms: u32, most: Duration) -> Instant {
        let wait = match timeout_ms {
            0 => self.shared.config.rpc_timeout,
            ms => Duration::from_millis(ms.into()).min(most),
        };
        Instant::now() + wait
    }

    pub fn refuse<T>(&self, kind: ErrorKind, sentence: &str) -> Result<T, Status> {
        Err(self.forwarder.status(kind, sentence))
    }

    /// An id in a field of a request. `None`: the field is empty.
    fn id_in(&self, field: &'static str, bytes: &[u8]) -> Result<Option<u128>, Status> {
        let id = wire::optional_id_from_bytes(field, bytes);
        id.or_else(|error| self.refuse(ErrorKind::Invalid, &error.to_string()))
    }

    /// The answer to a client.
    fn answered<T>(&self, answer: Result<T, ClientError>) -> Answered<T> {
        let answer = answer.map(Response::new);
        answer.or_else(|(kind, sentence)| self.refuse(kind, &sentence))
    }

    /// Checks whether this client may make this call, and means this cluster.
    async fn admit(
        &self,
        call: &'static str,
        role: Role,
        request: &mut impl Fields,
    ) -> Result<Asked, Status> {
        let forwarded = request.forwarded().copied().unwrap_or_default();
        access::check(call, role, forwarded)?;
        let deadline = self.deadline(request.timeout_ms().copied().unwrap_or_default());
        let pinned = request.cluster_id().cloned().unwrap_or_default();
        Ok(Asked {
            call,
            cluster: self.check_cluster(&pinned, deadline).await?,
            role,
            is_forwarded: forwarded != 0,
            deadline,
        })
    }

    /// Checks that this node has a cluster, and that the client means this one (rule: only the first introducer
    /// founds). If the node already has a leader but is still writing down its cluster, this waits until it has done
    /// so.
    async fn check_cluster(&self, pinned: &Bytes, deadline: Instant) -> Result<ClusterId, Status> {
        let pinned = self.id_in("cluster_id", pinned)?;
        if self.shared.cluster_id().is_none() && self.shared.leader().is_some() {
            let bound = self.shared.wait_for_cluster();
            // If the deadline passes, there is no cluster, and the client is told so.
            let _ = Box::pin(timeout_at(deadline, bound)).await;
        }
        match (self.shared.cluster_id(), pinned) {
            (None, _) => self.refuse(
                ErrorKind::NoCluster,
                "this node belongs to no cluster yet: it waits to found one or to be taken in",
            ),
            // The client may mean the cluster that took the place of this one. Another node knows.
            (Some(ours), Some(pinned)) if ours.0 != pinned && stands_aside(&self.shared) => self
                .refuse(
                    ErrorKind::NoLeader,
                    &format!("this node takes no part in its cluster, {ours}, any more"),
                ),
            (Some(ours), Some(pinned)) if ours.0 != pinned => self.refuse(
                ErrorKind::OtherCluster,
                &format!(
                    "this node belongs to cluster {ours}; the client has spoken to cluster {}",
                    ClusterId(pinned)
                ),
            ),
            (Some(ours), _) => Ok(ours),
        }
    }

    /// Sessions and indices belong to one cluster (rule: numbers of one cluster). So a request that contains one must
    /// name the cluster.
    fn check_number(&self, what: &str, pinned: &Bytes) -> Result<(), Status> {
        if !pinned.is_empty() {
            return Ok(());
        }
        let sentence = format!(
            "{what} belongs to one cluster, and the request does not say to which: nothing was done. Send the \
             cluster_id that came with it in the same reply, or that Status tells"
        );
        self.refuse(ErrorKind::Invalid, &sentence)
    }

    /// Appends an entry to the log of this node, which leads, and waits for its outcome.
    async fn append(
        &self,
        payload: Payload,
        deadline: Instant,
    ) -> Result<(Position, Outcome), Status> {
        let arrived = Instant::now();
        let Some(_place) = self.waiting.take(payload.encoded_len()) else {
            return self.refuse(
                ErrorKind::Overloaded,
                "too much waits already: try again shortly",
            );
        };
        // The driver may be busy; the deadline covers that too.
        let asked = self.shared.ask_driver(|reply| Ask::Put {
            payload,
            arrived,
            reply,
        });
        let answer = timeout_at(deadline, asked).await;
        let (metrics, now) = (&self.shared.metrics, Instant::now());
        metrics.put_seconds.observe((now - arrived).as_secs_f64());
        if let Ok(Some((Answer::Outcome(..), since))) = &answer {
            metrics.stages.observe(Stage::Answer, *since, now);
        }
        match answer {
            Ok(answer) => self.outcome_of(answer.map_or(Answer::Unknown, |(answer, _)| answer)),
            Err(_) => {
                self.shared.waiters.gave_up();
                let reason = Box::pin(self.why_no_answer()).await;
                say!(info, "PUTENTRY-X", "timed out: {reason}");
                let sentence = format!(
                    "no answer came in time: {reason}. An entry may have been appended all the same, and may \
                     yet be applied. Within a session, ask again with the same sequence"
                );
                self.refuse(ErrorKind::OutcomeUnknown, &sentence)
            }
        }
    }

    /// Appends the order to skip an entry. This node leads, or is alone in a recovery.
    async fn skip_here(&self, index: Index, deadline: Instant) -> Answered<pb::SkipReply> {
        let poison = self.shared.machine.borrow().poison;
        if poison == 0 {
            let sentence = "the leader's state machine fails at no entry: there is nothing to skip";
            return self.refuse(ErrorKind::Invalid, sentence);
        }
        if poison != index {
            let sentence = format!(
                "only the entry at which the leader's state machine fails can be skipped, and that is entry {poison}"
            );
            return self.refuse(ErrorKind::Invalid, &sentence);
        }
        let (position, _) = self.append(Payload::Skip { index }, deadline).await?;
        let index = position.index;
        Ok(Response::new(pb::SkipReply { index }))
    }

    /// Sets the date by the clocks of most voters. This node leads.
    async fn set_date_here(&self, deadline: Instant) -> Answered<pb::SetDateReply> {
        let date_ms = async || {
            let date_ms = self
                .shared
                .read_core(|raft, _| raft.date_ms())
                .await
                .flatten();
            date_ms.map_or(0, |(date_ms, _)| date_ms)
        };
        let before_ms = date_ms().await;
        let asked = self.shared.ask_driver(|reply| Ask::SetDate { reply });
        let Ok(answer) = timeout_at(deadline, asked).await else {
            return self.refuse(
                ErrorKind::OutcomeUnknown,
                "no answer came in time. The date may be set all the same: ask again, it does no harm",
            );
        };
        let (position, _) = self.outcome_of(answer.map_or(Answer::Unknown, |it| it.0))?;
        Ok(Response::new(pb::SetDateReply {
            index: position.index,
            before_ms,
            now_ms: date_ms().await,
        }))
    }

    /// Says why a request was not answered in time.
    async fn why_no_answer(&self) -> String {
        let inspection = self.shared.inspect_core().await;
        let facts = Facts::gather(&self.shared, inspection.as_ref());
        facts.why_not().unwrap_or_else(|| {
            "the cluster serves, and this took longer than was allowed".to_owned()
        })
    }

    /// Says why this node serves no requests, after asking the leader and its majority. None: it serves them.
    pub async fn not_ready(&self) -> Option<String> {
        let deadline = Instant::now() + READY_DEADLINE;
        if let Some(reason) = Facts::gather(&self.shared, None).why_not() {
            return Some(reason);
        }
        if let Err((_, sentence)) = self.reads.read_index(deadline).await {
            return Some(sentence);
        }
        let Some(leader) = self.shared.leader() else {
            return Some("the leader has gone just now".to_owned());
        };
        if leader == self.shared.id {
            return None;
        }
        // Writes also need the leader's state machine.
        let asked = self.forwarder.call(leader, deadline, IfBroken::Unknown, {
            |mut client, _| async move { client.status(pb::StatusRequest {}).await }
        });
        let name = self.shared.name_of(leader);
        match asked.await {
            Ok(Ok(status)) => {
                let reason = status.into_inner().not_serving;
                (!reason.is_empty())
                    .then(|| format!("the leader, {name}, does not serve: {reason}"))
            }
            _ => Some(format!("the leader, {name}, does not answer")),
        }
    }

    /// The outcome of an appended entry, which is empty if it only concerns a session. Each error says whether the entry was, or
    /// may have been, applied.
    fn outcome_of(&self, answer: Answer) -> Result<(Position, Outcome), Status> {
        match answer {
            Answer::Outcome(position, outcome) => Ok((position, outcome)),
            Answer::Registered(position) | Answer::KeptAlive(position) => {
                let (kind, data) = (OutcomeKind::Ok, Bytes::new());
                Ok((position, Outcome { kind, data }))
            }
            Answer::SessionExpired => self.refuse(
                ErrorKind::SessionExpired,
                "the session has expired, or never was: this attempt was not applied. If an earlier attempt with \
                 the same sequence was made, that one may have been applied. For what was never sent before, \
                 open a new session",
            ),
            Answer::Stale => self.refuse(
                ErrorKind::StaleSequence,
                "the client has acknowledged this sequence, or sent so many behind it that its outcome is no \
                 longer kept: this attempt was not applied, and whether an earlier one was is not known",
            ),
            Answer::LogFull(sentence) => self.refuse(ErrorKind::LogFull, &sentence),
            Answer::Replaced => self.refuse(
                ErrorKind::NotLeader,
                "the leader changed and the entry was dropped before it was committed: it was not \
                 applied",
            ),
            Answer::Unknown => self.refuse(
                ErrorKind::OutcomeUnknown,
                "this node leads no more, or is stopping: the entry may have been appended, and whether it will \
                 be applied is not known. Within a session, ask again with the same sequence",
            ),
            Answer::Refused(refusal) => Err(self.refused(&refusal)),
        }
    }

    fn refused(&self, refusal: &Refusal) -> Status {
        let kind = kind_of(refusal);
        match refusal {
            Refusal::NotLeader { .. } => self.forwarder.not_leader(),
            _ => self.forwarder.status(kind, &refusal.to_string()),
        }
    }

    /// Refuses an entry or query that is empty or larger than `MaxEntryBytes`.
    fn check_entry(&self, entry: &Bytes) -> Result<(), Status> {
        let limit = self.shared.config.max_entry_bytes;
        if entry.is_empty() {
            return self.refuse(
                ErrorKind::Invalid,
                "the entry is empty: there is nothing to put",
            );
        }
        if entry.len() > limit {
            let sentence = format!(
                "the entry has {} bytes, and MaxEntryBytes is {limit}: nothing was put",
                entry.len()
            );
            return self.refuse(ErrorKind::TooLarge, &sentence);
        }
        Ok(())
    }

    /// A session keeps the results of a limited number of sequences. This sequence may push out the lowest open one, which may
    /// never have run (rule: window of a session). If the client does not say which one is the lowest, nothing is checked.
    async fn check_window(
        &self,
        request: &pb::PutEntryRequest,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (sequence, open) = (request.sequence, request.acked_below);
        let is_within = sequence.saturating_sub(open) < SESSION_WINDOW as u64;
        if request.session == 0 || open == 0 || is_within {
            return Ok(());
        }
        let numbers = (request.session, sequence, open);
        // Few clients need this, and the others do without the memory for it.
        match Box::pin(has_room(&self.shared, numbers, deadline)).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                let sentence = format!(
                    "sequence {sequence} is {SESSION_WINDOW} or more above the lowest that is open, {open}, and a session \
                     remembers no more: nothing was appended. Wait for the older ones, or open another session"
                );
                self.refuse(ErrorKind::SessionWindow, &sentence)
            }
            Err(refusal) => Err(self.refused(&refusal)),
        }
    }

    fn no_answer<T>(&self, sent: bool) -> Result<T, Status> {
        if sent {
            return self.refuse(
                ErrorKind::OutcomeUnknown,
                "the request was sent to a leader that did not answer: it may or may not have been \
                 carried out",
            );
        }
        self.refuse(
            ErrorKind::NoLeader,
            "no leader could be reached in time: nothing was done",
        )
    }

    async fn wait_for_other_leader(&self, deadline: Instant) -> Result<(), Status> {
        let mut core = self.shared.core.subscribe();
        let us = self.shared.id;
        let other = core.wait_for(|now| now.leader.is_some_and(|leader| leader != us));
        match timeout_at(deadline, other).await {
            Ok(Ok(_)) => Ok(()),
            _ => self.refuse(
                ErrorKind::OutcomeUnknown,
                "leadership was not taken over in time, and may yet be: raft-client status shows who leads",
            ),
        }
    }

    /// Has a request carried out by the leader, which is this node (`here`) or another one (`there`), until it is answered or the
    /// time is up.
    async fn at_leader<Q, T, F, G>(
        &self,
        asked: &Asked,
        request: &Q,
        broken: IfBroken,
        there: impl Fn(Calls, Q) -> F,
        here: impl FnOnce() -> G,
    ) -> Answered<T>
    where
        Q: Fields,
        F: Future<Output = Answered<T>>,
        G: Future<Output = Answered<T>>,
    {
        let mut sent = false;
        let last = loop {
            let route = self.forwarder.route(asked.is_forwarded, asked.deadline);
            let leader = match route.await {
                Ok(Route::Here) => break here().await,
                Ok(Route::There(leader)) => leader,
                Err(status) => break Err(status),
            };
            let name = || in_log(asked.call);
            say!(debug, "PUTENTRY->", "REDIRECTING {} to {leader}", name());
            let mut request = request.clone();
            if let Some(forwarded) = request.forwarded() {
                *forwarded = asked.role.into();
            }
            let call = |raft, left_ms| {
                if let Some(timeout_ms) = request.timeout_ms() {
                    *timeout_ms = left_ms;
                }
                there(raft, request)
            };
            let called = self.forwarder.call(leader, asked.deadline, broken, call);
            // A request that is answered here does without the memory for this.
            match Box::pin(called).await {
                Ok(Ok(reply)) => break Ok(reply),
                Ok(Err(again)) => {
                    sent |= again == Again::MaybeSent && broken != IfBroken::Harmless;
                }
                Err(status) => break Err(status),
            }
            if Instant::now() >= asked.deadline {
                break self.no_answer(sent);
            }
        };
        self.forwarder.of_all_attempts(last, sent)
    }
}

/// The name of a call in the log: `put_entry` for `PutEntry`.
fn in_log(call: &str) -> String {
    let mut name = String::new();
    for letter in call.chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// The fields that many requests have.
trait Fields: Clone {
    /// The cluster that the client means.
    fn cluster_id(&mut self) -> Option<&mut Bytes> {
        None
    }

    /// The role of the client, if another node has forwarded its request.
    fn forwarded(&mut self) -> Option<&mut i32> {
        None
    }

    /// How long the client waits.
    fn timeout_ms(&mut self) -> Option<&mut u32> {
        None
    }
}

macro_rules! fields {
    ($($request:ident: $($field:ident $type:ty),+;)+) => {
        $(impl Fields for pb::$request {
            $(fn $field(&mut self) -> Option<&mut $type> {
                Some(&mut self.$field)
            })+
        })+
    };
}
fields! {
    PutEntryRequest: cluster_id Bytes, forwarded i32, timeout_ms u32;
    QueryRequest: cluster_id Bytes, timeout_ms u32;
    SaveSnapshotRequest: cluster_id Bytes, timeout_ms u32;
    RegisterSessionRequest: cluster_id Bytes, forwarded i32, timeout_ms u32;
    KeepAliveRequest: cluster_id Bytes, forwarded i32, timeout_ms u32;
    SkipRequest: cluster_id Bytes, forwarded i32, timeout_ms u32;
    SetDateRequest: cluster_id Bytes, forwarded i32, timeout_ms u32;
    CredentialsRequest: cluster_id Bytes, forwarded i32, timeout_ms u32;
    TokensRequest: forwarded i32, timeout_ms u32;
    SecureRequest: forwarded i32, timeout_ms u32;
    TransferLeadershipRequest: forwarded i32;
    LeaveRequest: forwarded i32;
}

/// The message of a call. If it does not say how long the client waits, the deadline counts that the client has given its
/// library.
fn message_of<T: Fields>(request: Request<T>) -> T {
    let library_ms = wire::patience_ms(request.metadata());
    let mut message = request.into_inner();
    if let Some(timeout_ms @ 0) = message.timeout_ms() {
        *timeout_ms = library_ms;
    }
    message
}

impl ClientService {
    fn role_of<T>(&self, request: &Request<T>) -> Role {
        access::role_of(&self.shared, request.extensions())
    }

    /// A node in an order, for the log.
    fn named(&self, node_id: &[u8]) -> String {
        match wire::optional_id_from_bytes("node_id", node_id) {
            Ok(Some(id)) => format!(
                "{} ({})",
                self.shared.reference(NodeId(id)).name,
                NodeId(id)
            ),
            Ok(None) => "any node".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    /// See [`access::check_again`].
    pub fn check_again(&self, call: Option<&Call>) -> Result<(), Status> {
        access::check_again(&self.shared, call)
    }

    /// Appends an entry of a client and answers with its outcome. If the client has a session, a retry with
    /// the same sequence is never applied twice.
    pub async fn put(
        &self,
        role: Role,
        mut request: pb::PutEntryRequest,
    ) -> Answered<pb::PutEntryReply> {
        say!(
            debug,
            "PUTENTRY",
            "BEGINNING: {} bytes, session {} sequence {}",
            request.entry.len(),
            request.session,
            request.sequence
        );
        let asked = self.admit("PutEntry", role, &mut request).await?;
        self.check_entry(&request.entry)?;
        let mut broken = IfBroken::Unknown;
        if request.session != 0 {
            self.check_number("a session", &request.cluster_id)?;
            if request.sequence == 0 {
                return self.refuse(ErrorKind::Invalid, "sequences of a session begin with 1");
            }
            broken = IfBroken::Retry;
        }
        let there = |mut raft: Calls, request| async move { raft.put_entry(request).await };
        self.at_leader(&asked, &request, broken, there, || async {
            self.check_window(&request, asked.deadline).await?;
            let payload = Payload::Command(Command {
                session: request.session,
                sequence: request.sequence,
                acked_below: request.acked_below,
                // A slice would keep the whole receive buffer in memory for as long as the log keeps this entry.
                bytes: Bytes::copy_from_slice(&request.entry),
            });
            let (position, outcome) = self.append(payload, asked.deadline).await?;
            Ok(Response::new(pb::PutEntryReply {
                kind: outcome.kind.code().into(),
                data: outcome.data,
                index: position.index,
                term: position.term,
                cluster_id: wire::id_bytes(asked.cluster.0),
                leader: self.shared.leader_reference(),
            }))
        })
        .await
    }

    /// Hands the leadership over to the named voter, or to any other one, and answers when another node
    /// leads.
    async fn transfer(
        &self,
        role: Role,
        mut request: pb::TransferLeadershipRequest,
        deadline: Instant,
    ) -> Answered<pb::TransferLeadershipReply> {
        let call = "TransferLeadership";
        let asked = Asked {
            deadline,
            ..self.admit(call, role, &mut request).await?
        };
        let to = self.id_in("to", &request.to)?.map(NodeId);
        if let Some(to) = to
            && !self.shared.core().latest.is_voter(to)
        {
            let sentence = format!("{to} is no voter of this cluster: it cannot lead");
            return self.refuse(ErrorKind::Invalid, &sentence);
        }
        // If the connection breaks, a call without a target must not be sent again: the new leader would hand
        // over, too.
        let broken = match to {
            Some(_) => IfBroken::Retry,
            None => IfBroken::Unknown,
        };
        let there =
            |mut raft: Calls, request| async move { raft.transfer_leadership(request).await };
        self.at_leader(&asked, &request, broken, there, || async {
            if to != Some(self.shared.id) {
                self.shared.send_to_core(Input::Transfer { to }).await;
                self.wait_for_other_leader(deadline).await?;
            }
            let leader = self.shared.leader_reference();
            Ok(Response::new(pb::TransferLeadershipReply { leader }))
        })
        .await
    }

    /// Removes a node from the cluster for good, and answers when the leader has decided that. `wait`: for how long, if somebody has
    /// said that.
    pub async fn take_out(
        &self,
        role: Role,
        mut request: pb::LeaveRequest,
        wait: Option<Duration>,
    ) -> Answered<pb::LeaveReply> {
        let wait = wait.map_or(LEAVE_WAIT, |it| it.min(MAX_CLIENT_WAIT));
        let deadline = Instant::now() + wait;
        let asked = Asked {
            deadline,
            ..self.admit("Leave", role, &mut request).await?
        };
        let node = self.id_in("node_id", &request.node_id)?;
        let node = node.map_or(self.shared.id, NodeId);
        request.node_id = wire::id_bytes(node.0);
        let there = |mut raft: Calls, request| async move { raft.leave(request).await };
        self.at_leader(&asked, &request, IfBroken::Retry, there, || async {
            let stay_out = request.stay_out;
            let votes = self.shared.core().latest.is_voter(node);
            let asked = self.shared.ask_driver(|reply| Ask::Leave {
                node,
                stay_out,
                reply,
            });
            let Ok(Some((removed, mut sentence))) = timeout_at(deadline, asked).await else {
                return self.refuse(
                    ErrorKind::OutcomeUnknown,
                    "the leave was not decided in time: ask again, it does no harm",
                );
            };
            if removed && stay_out && self.shared.identity().is_some() {
                let stolen = match votes {
                    true => {
                        "Its disk has the key of the whole cluster. If it was stolen, stop all nodes, and give them a new \
                         key: see"
                    }
                    false => "If it was stolen, see",
                };
                sentence += &format!(". {stolen} raft-client secure new-gossip-key --help");
            }
            Ok(Response::new(pb::LeaveReply { removed, sentence }))
        })
        .await
    }

    /// Makes or revokes a join token, or tells which there are.
    pub async fn tokens_for(
        &self,
        role: Role,
        mut request: pb::TokensRequest,
    ) -> Answered<pb::TokensReply> {
        let asked = self.admit("Tokens", role, &mut request).await?;
        // The leader learns only the hash, and a repeated request is the same token.
        let mut token = String::new();
        if let (Some(made), Some(identity)) = (&mut request.made, self.shared.identity())
            && made.secret_hash.is_empty()
        {
            let new = identity.token();
            let new = new.map_err(|error| Status::internal(error.to_string()))?;
            made.secret_hash = new.hash().into();
            token = new.to_string();
        }
        let there = |mut raft: Calls, request| async move { raft.tokens(request).await };
        let answered = self.at_leader(&asked, &request, IfBroken::Retry, there, || async {
            let request = request.clone();
            let answer = tokens::answer(&self.shared, request, asked.deadline);
            self.answered(answer.await)
        });
        let mut reply = answered.await?;
        reply.get_mut().token = token;
        Ok(reply)
    }

    /// Begins or ends the change to a secure cluster.
    pub async fn secure_for(
        &self,
        role: Role,
        mut request: pb::SecureRequest,
    ) -> Answered<pb::SecureReply> {
        let asked = self.admit("Secure", role, &mut request).await?;
        let there = |mut raft: Calls, request| async move { raft.secure(request).await };
        self.at_leader(&asked, &request, IfBroken::Retry, there, || async {
            let request = request.clone();
            let answer = securing::answer(&self.shared, request, asked.deadline);
            self.answered(answer.await)
        })
        .await
    }
}

#[tonic::async_trait]
impl Raft for ClientService {
    async fn put_entry(
        &self,
        request: Request<pb::PutEntryRequest>,
    ) -> Answered<pb::PutEntryReply> {
        self.put(self.role_of(&request), message_of(request)).await
    }

    /// Answers a query from the state machine beside this node. Nothing is written to the log.
    async fn query(&self, request: Request<pb::QueryRequest>) -> Answered<pb::QueryReply> {
        let request = message_of(request);
        let deadline = self.deadline(request.timeout_ms);
        let cluster = self.check_cluster(&request.cluster_id, deadline).await?;
        self.check_entry(&request.query)?;
        let answer = self.reads.query(request.query, request.stale, deadline);
        let reply = self.answered(answer.await)?.into_inner();
        let kind = match reply.kind() {
            Kind::Ok | Kind::NotFound => reply.kind,
            _ => Kind::Rejected.into(),
        };
        Ok(Response::new(pb::QueryReply {
            kind,
            data: reply.data,
            applied_index: reply.applied_index,
            cluster_id: wire::id_bytes(cluster.0),
            leader: self.shared.leader_reference(),
        }))
    }

    type CallManyStream = ManyReplies;

    async fn call_many(
        &self,
        requests: Request<Streaming<pb::ManyRequests>>,
    ) -> Answered<ManyReplies> {
        let Some(this) = self.this.upgrade() else {
            return self.refuse(ErrorKind::NoLeader, "this node is stopping");
        };
        let role = self.role_of(&requests);
        Ok(Response::new(call_stream::serve(this, role, requests)))
    }

    /// Opens a session for a client. The session's id is the index of the entry that opens it.
    async fn register_session(
        &self,
        request: Request<pb::RegisterSessionRequest>,
    ) -> Answered<pb::RegisterSessionReply> {
        let (role, mut request) = (self.role_of(&request), message_of(request));
        let asked = self.admit("RegisterSession", role, &mut request).await?;
        // If the answer is lost, the session stays unused, and ends when its place is needed.
        let there = |mut raft: Calls, request| async move { raft.register_session(request).await };
        self.at_leader(&asked, &request, IfBroken::Harmless, there, || async {
            let opened = self.append(Payload::RegisterSession, asked.deadline);
            Ok(Response::new(pb::RegisterSessionReply {
                session: opened.await?.0.index,
                cluster_id: wire::id_bytes(asked.cluster.0),
                leader: self.shared.leader_reference(),
            }))
        })
        .await
    }

    /// Keeps a client's session open while it has no entries to put.
    async fn keep_alive(
        &self,
        request: Request<pb::KeepAliveRequest>,
    ) -> Answered<pb::KeepAliveReply> {
        let (role, mut request) = (self.role_of(&request), message_of(request));
        let asked = self.admit("KeepAlive", role, &mut request).await?;
        self.check_number("a session", &request.cluster_id)?;
        let there = |mut raft: Calls, request| async move { raft.keep_alive(request).await };
        self.at_leader(&asked, &request, IfBroken::Harmless, there, || async {
            let payload = Payload::KeepAlive {
                session: request.session,
                acked_below: request.acked_below,
            };
            self.append(payload, asked.deadline).await?;
            let cluster_id = wire::id_bytes(asked.cluster.0);
            Ok(Response::new(pb::KeepAliveReply { cluster_id }))
        })
        .await
    }

    async fn skip(&self, request: Request<pb::SkipRequest>) -> Answered<pb::SkipReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        let order = format!("skip entry {}", request.index);
        let skipped = async {
            let asked = self.admit("Skip", role, &mut request).await?;
            self.check_number("an index", &request.cluster_id)?;
            let here = || self.skip_here(request.index, asked.deadline);
            if recovery::has_begun(&self.shared) {
                return here().await;
            }
            let there = |mut raft: Calls, request| async move { raft.skip(request).await };
            self.at_leader(&asked, &request, IfBroken::Retry, there, here)
                .await
        };
        let told = |reply: &pb::SkipReply| format!("the log has it at {}", reply.index);
        ordered(who, order, skipped, told).await
    }

    async fn set_date(&self, request: Request<pb::SetDateRequest>) -> Answered<pb::SetDateReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        let set = async {
            let asked = self.admit("SetDate", role, &mut request).await?;
            let there = |mut raft: Calls, request| async move { raft.set_date(request).await };
            let here = || self.set_date_here(asked.deadline);
            self.at_leader(&asked, &request, IfBroken::Retry, there, here)
                .await
        };
        let told = |reply: &pb::SetDateReply| format!("it is {}", wire::date(reply.now_ms));
        ordered(who, "set the date".to_owned(), set, told).await
    }

    async fn credentials(
        &self,
        request: Request<pb::CredentialsRequest>,
    ) -> Answered<pb::CredentialsReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        let order = credentials::order(request.changed.as_ref());
        let answered = async {
            let asked = self.admit("Credentials", role, &mut request).await?;
            let there = |mut raft: Calls, request| async move { raft.credentials(request).await };
            self.at_leader(&asked, &request, IfBroken::Retry, there, || async {
                let (changed, deadline) = (request.changed.clone(), asked.deadline);
                let answer = credentials::answer(&self.shared, changed, deadline);
                self.answered(answer.await)
            })
            .await
        };
        ordered(who, order, answered, done).await
    }

    async fn tokens(&self, request: Request<pb::TokensRequest>) -> Answered<pb::TokensReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let is_plain = access::is_plain(&request) && self.shared.identity().is_some();
        let request = message_of(request);
        let order = tokens::order(&request);
        let carried_out = async {
            if is_plain && request.made.is_some() {
                let sentence = format!(
                    "whoever has a join token gets all data of the cluster, so show that you may read those of this node: run \
                     this as its user, with --credentials {}. No token was made",
                    self.shared.config.data_dir.display()
                );
                return self.refuse(ErrorKind::Denied, &sentence);
            }
            self.tokens_for(role, request).await
        };
        ordered(who, order, carried_out, done).await
    }

    async fn secure(&self, request: Request<pb::SecureRequest>) -> Answered<pb::SecureReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let is_stranger = access::is_stranger(&request);
        let request = message_of(request);
        let order = match request.authority_key.is_empty() {
            true => "end plain text",
            false => "make the cluster secure",
        };
        let carried_out = async {
            if is_stranger && request.authority_key.is_empty() {
                let sentence = "you would cut yourself off. Say this on the machine of a node, or with the credential of an \
                                administrator";
                return self.refuse(ErrorKind::Denied, sentence);
            }
            self.secure_for(role, request).await
        };
        ordered(who, order.to_owned(), carried_out, done).await
    }

    async fn new_gossip_key(
        &self,
        request: Request<pb::SecureRequest>,
    ) -> Answered<pb::SecureReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        let carried_out = async {
            let asked = self.admit("NewGossipKey", role, &mut request).await?;
            let there =
                |mut raft: Calls, request| async move { raft.new_gossip_key(request).await };
            self.at_leader(&asked, &request, IfBroken::Retry, there, || async {
                let answer = gossip_key::answer(&self.shared, asked.deadline);
                self.answered(answer.await)
            })
            .await
        };
        let order = "take another key for gossip".to_owned();
        ordered(who, order, carried_out, done).await
    }

    async fn status(&self, _: Request<pb::StatusRequest>) -> Answered<pb::StatusReply> {
        let view = self.view.borrow().clone();
        let status = status::status(&self.shared, &view);
        Ok(Response::new(status.await))
    }

    type SaveSnapshotStream = SavedParts;

    /// Sends a snapshot of this node's state to a client. With `stale` it is the present state of this node,
    /// without a confirmation by the leader.
    async fn save_snapshot(
        &self,
        request: Request<pb::SaveSnapshotRequest>,
    ) -> Answered<SavedParts> {
        let (who, client) = (access::name_of(&request), Saver::of(&request));
        let request = message_of(request);
        let deadline = self.deadline_within(request.timeout_ms, MAX_SAVE_WAIT);
        let confirm = deadline.min(Instant::now() + SAVE_CONFIRM);
        let saved = async {
            if request.stale {
                return self.snapshots.save_stale(deadline).await;
            }
            let index = self.reads.read_index(confirm).await?;
            self.snapshots.save(client, index, deadline).await
        };
        let sent = async {
            self.check_cluster(&request.cluster_id, confirm).await?;
            self.answered(saved.await)
        };
        let told = |_: &SavedParts| "it is being sent".to_owned();
        ordered(who, "save a snapshot".to_owned(), sent, told).await
    }

    async fn transfer_leadership(
        &self,
        request: Request<pb::TransferLeadershipRequest>,
    ) -> Answered<pb::TransferLeadershipReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        // Who does not lead by then will not.
        let wait = wire::patience(request.metadata());
        let wait = wait.map_or(TRANSFER_DEADLINE, |it| it.min(TRANSFER_DEADLINE));
        let request = request.into_inner();
        let order = format!("transfer the leadership to {}", self.named(&request.to));
        let transferred = self.transfer(role, request, Instant::now() + wait);
        let told = |reply: &pb::TransferLeadershipReply| {
            let leader = reply.leader.as_ref();
            format!("{} leads", leader.map_or("nobody", |leader| &leader.name))
        };
        ordered(who, order, transferred, told).await
    }

    async fn leave(&self, request: Request<pb::LeaveRequest>) -> Answered<pb::LeaveReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let wait = wire::patience(request.metadata());
        let mut request = request.into_inner();
        if request.node_id.is_empty() {
            request.node_id = wire::id_bytes(self.shared.id.0);
        }
        let order = format!("leave {}", self.named(&request.node_id));
        let left = self.take_out(role, request, wait);
        ordered(who, order, left, |reply| reply.sentence.clone()).await
    }

    async fn recover(&self, request: Request<pb::RecoverRequest>) -> Answered<pb::RecoverReply> {
        let who = access::name_of(&request);
        let request = request.into_inner();
        let step = request.step();
        let answered = async {
            let answer = recovery::answer(&self.shared, &self.snapshots, request);
            self.answered(answer.await)
        };
        if matches!(step, RecoverStep::Look | RecoverStep::Unspecified) {
            return answered.await;
        }
        let order = format!("recover: {}", step.as_str_name());
        ordered(who, order, answered, done).await
    }

    type WatchStream = Replies;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Answered<Replies> {
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let deadline = self.deadline(wire::patience_ms(request.metadata()));
        let request = request.into_inner();
        let cluster = self.check_cluster(&request.cluster_id, deadline).await?;
        let replies = self.watches.open(request, cluster, deadline, call).await;
        replies.map(Response::new)
    }
}

/// What became of an order, if there is no more to say.
fn done<T>(_: &T) -> String {
    "done".to_owned()
}
