//! What clients ask. Any node answers every call; what only the leader can do is forwarded.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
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
use wire::status::{ASK_AGAIN, detail_of};

use crate::clients::access::{self, with_audit_log};
use crate::clients::call_stream::{self, ManyReplies};
use crate::clients::forward::{Forwarder, IfBroken, Retry, Route};
use crate::clients::reads::Reads;
use crate::clients::watch::{Replies, Watches};
use crate::clients::{credentials, gossip_key, securing, tokens};
use crate::cluster::membership::MemberView;
use crate::cluster::recovery;
use crate::limits::{
    CONFIRM_DEADLINE, FORWARD_RETRY, LAST_ANSWERS, LEAVE_WAIT, MAX_CLIENT_WAIT, MAX_SAVE_WAIT,
    SAVE_CONFIRM, TRANSFER_DEADLINE,
};
use crate::reports::readiness::Facts;
use crate::reports::status;
use crate::say;
use crate::shared::inbox::{Ask, kind_of};
use crate::shared::stages::Stage;
use crate::shared::timeline::Step;
use crate::shared::waiters::{Answer, Waiting};
use crate::shared::{CallError, DaemonState};
use crate::state_machine::comparison;
use crate::state_machine::sessions::has_room;
use crate::state_machine::snapshots::{SavedParts, Saver, Snapshots};

/// The answer to a call.
type Reply<T> = Result<Response<T>, Status>;

pub struct ClientService {
    /// This service, for the tasks of streams.
    this: Weak<ClientService>,
    pub shared: Arc<DaemonState>,
    forwarder: Forwarder,
    reads: Arc<Reads>,
    waiting: Waiting,
    watches: Watches,
    snapshots: Snapshots,
    view: tokio::sync::watch::Receiver<Arc<MemberView>>,
    /// See [`ClientService::prepare_to_stop`].
    is_about_to_stop: AtomicBool,
}

/// A request that this node may carry out, or forward to the leader.
struct Admitted {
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
    /// Makes the service that answers clients. `view` is what gossip knows of the other nodes, for `status`. The service keeps a weak
    /// reference to itself, to hand it to the tasks of streams.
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
            is_about_to_stop: AtomicBool::new(false),
        })
    }

    /// The daemon will stop as soon as another node leads. So no request waits here for that leader: this node would be gone before
    /// the answer. The client is told that nothing was done, and calls another node.
    pub fn prepare_to_stop(&self) {
        self.is_about_to_stop.store(true, Relaxed);
    }

    /// The daemon ends. It refuses new writes, gives the others a moment to finish, and tells the remaining clients that the outcome is
    /// unknown. If the connection just broke, many would take that for "unavailable" and send the entry again (rule: tools that repeat).
    pub async fn tell_waiting_clients(&self) {
        // The `Forwarder` watches this flag.
        self.shared.stopping.send_replace(true);
        tokio::time::sleep(LAST_ANSWERS).await;
        self.shared.waiters.passed(MAX_INDEX);
        tokio::time::sleep(LAST_ANSWERS).await;
    }

    /// The daemon stops, and so all watches end. Waits a moment until their clients know it.
    pub async fn wait_for_watches(&self) {
        self.watches.drained().await;
    }

    /// When a request ends whose client waits for `timeout_ms` (0: it has not said), but at the latest after `most`.
    fn deadline(&self, timeout_ms: u32, most: Duration) -> Instant {
        let wait = match timeout_ms {
            0 => self.shared.config.rpc_timeout,
            ms => Duration::from_millis(ms.into()).min(most),
        };
        Instant::now() + wait
    }

    pub fn error(&self, kind: ErrorKind, sentence: &str) -> Status {
        self.forwarder.status(kind, sentence)
    }

    pub fn refuse<T>(&self, kind: ErrorKind, sentence: &str) -> Result<T, Status> {
        Err(self.error(kind, sentence))
    }

    /// An id in a field of a request. `None`: the field is empty.
    fn id_in(&self, field: &'static str, bytes: &[u8]) -> Result<Option<u128>, Status> {
        let id = wire::optional_id_from_bytes(field, bytes);
        id.or_else(|error| self.refuse(ErrorKind::Invalid, &error.to_string()))
    }

    /// The answer to a client.
    fn answered<T>(&self, answer: Result<T, CallError>) -> Reply<T> {
        let answer = answer.map(Response::new);
        answer.or_else(|(kind, sentence)| self.refuse(kind, &sentence))
    }

    /// The checks before a request that the leader must execute: the caller's `role` must allow this `call`, and if the request names
    /// a cluster, it must be this node's. Returns what [`ClientService::at_leader`] needs to execute or forward the request.
    async fn admit(
        &self,
        call: &'static str,
        role: Role,
        request: &mut impl Fields,
    ) -> Result<Admitted, Status> {
        // A node that forwards a request writes its client's role into this field; that role must allow the call, too. 0: not
        // forwarded.
        let forwarded = request.forwarded().copied().unwrap_or_default();
        access::check(call, role, forwarded)?;
        // Not every type of request has these fields. A timeout of 0 means the default, and an empty id means any cluster.
        let timeout_ms = request.timeout_ms().copied().unwrap_or_default();
        let deadline = self.deadline(timeout_ms, MAX_CLIENT_WAIT);
        let wanted_cluster = request.cluster_id().cloned().unwrap_or_default();
        Ok(Admitted {
            call,
            cluster: self.check_cluster(&wanted_cluster, deadline).await?,
            role,
            is_forwarded: forwarded != 0,
            deadline,
        })
    }

    /// Returns the id of this node's cluster. Fails if the node has none, or if the client expects another cluster: `wanted` is that
    /// id, or empty for any (rule: only the first introducer founds).
    async fn check_cluster(&self, wanted: &Bytes, deadline: Instant) -> Result<ClusterId, Status> {
        let wanted = self.id_in("cluster_id", wanted)?.map(ClusterId);
        // A node that is just joining knows its leader a moment before it has stored the cluster's id. Wait for that.
        if self.shared.cluster_id().is_none() && self.shared.leader().is_some() {
            // If the deadline passes, there is no cluster, and the client is told so.
            let _ = Box::pin(timeout_at(deadline, self.shared.wait_for_cluster())).await;
        }
        let Some(ours) = self.shared.cluster_id() else {
            let sentence =
                "this node belongs to no cluster yet: it waits to found one or to be taken in";
            return self.refuse(ErrorKind::NoCluster, sentence);
        };
        let Some(other) = wanted.filter(|wanted| *wanted != ours) else {
            return Ok(ours);
        };
        // After the loss of a majority, an operator can replace a cluster by a new one (a recovery). This node has left its old
        // cluster for that reason.
        if recovery::stands_aside(&self.shared) {
            // The client may well mean the new cluster. NO_LEADER makes it try another node instead of giving up.
            let sentence = format!("this node takes no part in its cluster, {ours}, any more");
            return self.refuse(ErrorKind::NoLeader, &sentence);
        }
        let sentence = format!(
            "this node belongs to cluster {ours}; the client has spoken to cluster {other}"
        );
        self.refuse(ErrorKind::OtherCluster, &sentence)
    }

    /// Sessions and indices belong to one cluster (rule: numbers of one cluster). So a request that contains one must
    /// name the cluster.
    fn require_cluster_id(&self, what: &str, pinned: &Bytes) -> Result<(), Status> {
        if !pinned.is_empty() {
            return Ok(());
        }
        let sentence = format!(
            "{what} belongs to one cluster, and the request does not say to which: nothing was done. Send the \
             cluster_id that came with it in the same reply, or that Status tells"
        );
        self.refuse(ErrorKind::Invalid, &sentence)
    }

    /// On the leader: appends an entry to the log, and waits until the state machine has applied it. Returns its position and its
    /// outcome. Refused at once if too many entries are waiting. At the `deadline` the outcome is unknown: the entry may still be
    /// applied later.
    async fn append(
        &self,
        payload: Payload,
        deadline: Instant,
    ) -> Result<(Position, Outcome), Status> {
        if let Some(answer) = self.submit(payload, deadline).await? {
            return self.outcome_of(answer);
        }
        let (reason, _) = Box::pin(self.why_no_answer()).await;
        let sentence = format!(
            "no answer came in time: {reason}. An entry may have been appended all the same, and may yet be applied{ASK_AGAIN}"
        );
        self.refuse(ErrorKind::OutcomeUnknown, &sentence)
    }

    /// Gives an entry to the Raft core, and waits for what becomes of it. `None`: the deadline has passed.
    async fn submit(&self, payload: Payload, deadline: Instant) -> Result<Option<Answer>, Status> {
        let arrived = Instant::now();
        let Some(_slot) = self.waiting.take(payload.encoded_len()) else {
            self.shared.metrics.entries_refused.inc();
            return self.refuse(
                ErrorKind::Overloaded,
                "too much waits already: try again shortly",
            );
        };
        // The driver is the task that runs the Raft core. The deadline also covers the wait in its queue.
        let asked = self.shared.ask_driver(|reply| Ask::Put {
            payload,
            arrived,
            reply,
        });
        let answer = timeout_at(deadline, asked).await;
        let (metrics, now) = (&self.shared.metrics, Instant::now());
        metrics.put_seconds.observe((now - arrived).as_secs_f64());
        // A metric for the last stage: the time from applying the entry until this task has the answer.
        if let Ok(Some((Answer::Outcome(..), applied_at))) = &answer {
            metrics.stages.observe(Stage::Answer, *applied_at, now);
        }
        match answer {
            // `None`: the driver has dropped the request without an answer.
            Ok(answer) => Ok(Some(answer.map_or(Answer::Unknown, |(answer, _)| answer))),
            Err(_) => Ok(None),
        }
    }

    /// On the leader: opens a session, and returns its id. If that fails, the client has sent no entry yet, and nobody will use the
    /// session. So no error says that an entry may have been appended.
    async fn open_session(&self, deadline: Instant) -> Result<Index, Status> {
        let (reason, can_lead) = match self.submit(Payload::RegisterSession, deadline).await? {
            None => Box::pin(self.why_no_answer()).await,
            Some(Answer::Unknown) => ("this node leads no more, or is stopping".to_owned(), false),
            Some(answer) => return Ok(self.outcome_of(answer)?.0.index),
        };
        // A leader without a majority steps down at its next heartbeat. The client gets the same kind of error before and after that.
        let kind = match can_lead {
            true => ErrorKind::OutcomeUnknown,
            false => ErrorKind::NoLeader,
        };
        self.refuse(kind, &format!("no session was opened in time: {reason}"))
    }

    /// Appends a `Skip` entry, with which an operator makes all nodes skip the entry at `index`. Replies with the index of the `Skip`
    /// entry. Only the entry on which this node's state machine keeps failing may be skipped. Runs on the leader, or on the node that
    /// rebuilds a cluster after the loss of its majority.
    async fn skip_here(&self, index: Index, deadline: Instant) -> Reply<pb::SkipReply> {
        // A client repeats its request if the answer is late, as it is while the state machine restarts.
        let core = self.shared.core();
        if let Some(&order) = core.skips.get(&index).filter(|it| **it <= core.commit) {
            return Ok(Response::new(pb::SkipReply { index: order }));
        }
        let Some(poison) = self.shared.machine.borrow().poison else {
            let sentence = "the leader's state machine fails at no entry: there is nothing to skip. If it has just \
                            started, it may not have reached the entry yet: try again when raft-client status shows its alarm";
            return self.refuse(ErrorKind::Invalid, sentence);
        };
        let failing_index = poison.index;
        if let Some(why) = poison.why_not_skip {
            let sentence = format!(
                "the state machine fails at entry {failing_index}, which cannot be skipped: {why}. Correct the program"
            );
            return self.refuse(ErrorKind::Invalid, &sentence);
        }
        if failing_index != index {
            let sentence = format!(
                "only the entry at which the leader's state machine fails can be skipped, and that is entry {failing_index}"
            );
            return self.refuse(ErrorKind::Invalid, &sentence);
        }
        let other = comparison::other_that_ran(&self.shared, index).await;
        // This node's state machine has gone on trying meanwhile.
        let has_run_here = self.shared.machine.borrow().ran_up_to >= index;
        if let Some(node) = other.or(has_run_here.then_some(self.shared.id)) {
            let sentence = format!(
                "entry {index} cannot be skipped: its command has run before on {}, and a client may have its result. Correct the program",
                self.shared.name_of(node)
            );
            return self.refuse(ErrorKind::Invalid, &sentence);
        }
        let (position, _) = self.append(Payload::Skip { index }, deadline).await?;
        let index = position.index; // That of the `Skip` entry, not of the skipped one.
        Ok(Response::new(pb::SkipReply { index }))
    }

    /// On the leader: resets the date that it stamps on new log entries to what the clocks of most voters show. That date never goes
    /// back by itself, so an operator needs this after clocks were ahead. Replies with the date before and after (0: the log has no
    /// date).
    async fn set_date_here(&self, deadline: Instant) -> Reply<pb::SetDateReply> {
        let before_ms = self.shared.date_ms().await.unwrap_or(0);
        // The driver, the task that runs the Raft core, appends an entry for this. It gives `None` if it drops the request.
        let asked = self.shared.ask_driver(|reply| Ask::SetDate { reply });
        let Ok(answer) = timeout_at(deadline, asked).await else {
            return self.refuse(
                ErrorKind::OutcomeUnknown,
                "no answer came in time. The date may be set all the same: ask again, it does no harm",
            );
        };
        let (position, _) = self.outcome_of(answer.map_or(Answer::Unknown, |(it, _)| it))?;
        Ok(Response::new(pb::SetDateReply {
            index: position.index,
            before_ms,
            now_ms: self.shared.date_ms().await.unwrap_or(0),
        }))
    }

    /// Logs and says why an entry was not answered in time. Also says whether there may still be a leader with a majority.
    async fn why_no_answer(&self) -> (String, bool) {
        let inspection = self.shared.inspect_core().await;
        let facts = Facts::gather(&self.shared, inspection.as_ref());
        let reason = facts.why_not().unwrap_or_else(|| {
            let peers = inspection.iter().flat_map(|it| &it.peers);
            let full = peers.filter(|(_, it)| it.health.log_full);
            match &*self.shared.names_of(&full.map(|(id, _)| *id).collect()) {
                "" => facts.why_late(),
                names => format!("perhaps because the log of {names} has no room"),
            }
        });
        say!(info, "PUTENTRY-X", "timed out: {reason}");
        let lacks_majority = matches!(facts.voters, Some((_, _, false)));
        (reason, facts.no_leader.is_none() && !lacks_majority)
    }

    /// The check behind `/readyz`: says why this node serves no requests, or `None` if it does. It looks at this node's own state, has a
    /// read confirmed by a majority, and waits for the entries that this read needs. A follower also asks the leader whether it serves.
    pub async fn not_ready(&self) -> Option<String> {
        let deadline = Instant::now() + CONFIRM_DEADLINE;
        let inspection = self.shared.inspect_core().await;
        if let Some(reason) = Facts::gather(&self.shared, inspection.as_ref()).why_not() {
            return Some(reason);
        }
        if let Err(sentence) = self.reads.wait_for_log(deadline).await {
            return Some(sentence);
        }
        let Some(leader) = self.shared.leader() else {
            return Some("the leader has gone just now".to_owned());
        };
        if leader == self.shared.id {
            return None;
        }
        // Writes also need the leader's state machine, so ask for the leader's status. That may need a new connection.
        let deadline = Instant::now() + CONFIRM_DEADLINE;
        let ask = || {
            self.forwarder.call(leader, deadline, IfBroken::Harmless, {
                |mut client, _| async move { client.status(pb::StatusRequest {}).await }
            })
        };
        let mut answer = ask().await;
        // The connection may be from before a restart of the leader.
        if matches!(answer, Ok(Err(_))) && Instant::now() < deadline {
            answer = ask().await;
        }
        let name = self.shared.name_of(leader);
        match answer {
            Ok(Ok(status)) => {
                let reason = status.into_inner().not_serving;
                (!reason.is_empty())
                    .then(|| format!("the leader, {name}, does not serve: {reason}"))
            }
            _ => Some(format!("the leader, {name}, does not answer")),
        }
    }

    /// Turns what became of an appended entry into the state machine's outcome, or into an error for the client. An entry that only opens
    /// or renews a session has an empty outcome. Each error says whether the entry was, or may have been, applied.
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
                &format!(
                    "this node leads no more, or is stopping: the entry may have been appended, and whether it will \
                     be applied is not known{ASK_AGAIN}"
                ),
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

    /// Refuses an entry or query that is empty or larger than `MaxEntryBytes`. `noun` and `verb` are words for the error message.
    fn check_size(&self, bytes: usize, noun: &str, verb: &str) -> Result<(), Status> {
        let limit = self.shared.config.max_entry_bytes;
        if bytes == 0 {
            let sentence = format!("the {noun} is empty: there is nothing to {verb}");
            return self.refuse(ErrorKind::Invalid, &sentence);
        }
        if bytes > limit {
            let sentence = format!(
                "the {noun} has {bytes} bytes, and MaxEntryBytes is {limit}: nothing was {verb}"
            );
            return self.refuse(ErrorKind::TooLarge, &sentence);
        }
        Ok(())
    }

    /// On the leader, before a put. A client numbers the puts of its session (`sequence`), and the session remembers the results of
    /// only [`SESSION_WINDOW`] of them, to detect retries. This refuses a put that is so far ahead that it would push out a sequence
    /// that was never applied (rule: window of a session). `acked_below` is the lowest sequence for which the client still waits.
    async fn check_window(
        &self,
        request: &pb::PutEntryRequest,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (sequence, lowest_pending) = (request.sequence, request.acked_below);
        let is_within = sequence.saturating_sub(lowest_pending) < SESSION_WINDOW as u64;
        // 0 means that there is no session, or that the client has not sent `acked_below`.
        if request.session == 0 || lowest_pending == 0 || is_within {
            return Ok(());
        }
        let numbers = (request.session, sequence, lowest_pending);
        // The put is far ahead, so ask the session table, which knows the sequences that have run. The box keeps this rare, large
        // future out of the future of every put.
        match Box::pin(has_room(&self.shared, numbers, deadline)).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                let sentence = format!(
                    "sequence {sequence} is {SESSION_WINDOW} or more above the lowest that is open, {lowest_pending}, and a session \
                     remembers no more: nothing was appended. Wait for the older ones, or open another session"
                );
                self.refuse(ErrorKind::SessionWindow, &sentence)
            }
            Err(refusal) => Err(self.refused(&refusal)),
        }
    }

    fn no_answer<T>(&self, sent: bool, leaders_reason: Option<String>) -> Result<T, Status> {
        if sent {
            let sentence = "the request was sent to a leader that did not answer: it may or may not have been carried out";
            let sentence = match leaders_reason {
                Some(reason) => {
                    format!("{sentence}. A leader's answer to an earlier attempt was: {reason}")
                }
                None => sentence.to_owned(),
            };
            return self.refuse(ErrorKind::OutcomeUnknown, &sentence);
        }
        self.refuse(
            ErrorKind::NoLeader,
            "no leader could be reached in time: nothing was done",
        )
    }

    /// Waits until `successor` answers this leader, and has all committed entries or is catching up. A leader takes no writes during
    /// a hand-over. Without this wait, a successor that is dead or has a full disk would stop writes at each retry of the client.
    async fn wait_for_successor(&self, successor: NodeId, deadline: Instant) -> Result<(), Status> {
        // Wait for at most half of the time, and leave the rest for the hand-over.
        let give_up_at = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let silence_max = self.shared.config.elect_timeout_min;
        let mut needed = self.shared.core().commit;
        while Instant::now() < give_up_at {
            if let Some(core) = self.shared.inspect_core().await {
                // A node that leads no more has no peers. The caller then finds out who leads.
                let Some(peer) = core.peers.get(&successor) else {
                    return Ok(());
                };
                if peer.match_index >= needed && core.now.since(peer.last_contact) < silence_max {
                    return Ok(());
                }
                // One more entry shows that it is catching up.
                needed = needed.min(peer.match_index + 1);
            }
            tokio::time::sleep(FORWARD_RETRY).await;
        }
        let sentence = format!(
            "{} does not answer, or its log is behind, so this attempt did not start a hand-over. Try again later, or name another voter",
            self.shared.name_of(successor)
        );
        // The same kind of error as for a hand-over that times out: clients try again, and scripts get the same exit code.
        self.refuse(ErrorKind::OutcomeUnknown, &sentence)
    }

    /// Waits until another node leads. It is an error if that is not the `wanted` one.
    async fn wait_for_other_leader(
        &self,
        wanted: Option<NodeId>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let mut core = self.shared.core.subscribe();
        let us = self.shared.id;
        let other = core.wait_for(|now| now.leader.is_some_and(|leader| leader != us));
        let leader = timeout_at(deadline, other)
            .await
            .ok()
            .and_then(|now| now.ok()?.leader);
        match leader {
            Some(_) if wanted.is_none() || wanted == leader => Ok(()),
            Some(_) => self.refuse(
                ErrorKind::OutcomeUnknown,
                "a node other than the named one has taken over: raft-client status shows who leads now",
            ),
            None => self.refuse(
                ErrorKind::OutcomeUnknown,
                "leadership was not taken over in time, and may yet be: raft-client status shows who leads",
            ),
        }
    }

    /// Whether a request that this node has refused with `status` is tried again: nothing was done because the leader changes, and
    /// there is time left. A forwarded request is tried again by the node that has forwarded it.
    fn is_for_next_leader(&self, admitted: &Admitted, status: &Status) -> bool {
        detail_of(status).is_some_and(|detail| detail.kind() == ErrorKind::NotLeader)
            && !admitted.is_forwarded
            && !self.is_about_to_stop.load(Relaxed)
            && Instant::now() + 2 * FORWARD_RETRY < admitted.deadline
    }

    /// Gets a request executed by the leader. If this node leads, it calls `run_here`. Otherwise `forward` sends a copy of the request
    /// to the leader, with the client's role and the remaining time. Forwarding is retried, perhaps with another leader, until there
    /// is an answer or the deadline passes. `if_broken` says whether a retry is allowed when the leader may already have received the
    /// request. A request that meets a hand-over waits for the next leader, on the old leader as on any other node.
    async fn at_leader<Q, T, F, G>(
        &self,
        admitted: &Admitted,
        request: &Q,
        if_broken: IfBroken,
        forward: impl Fn(Calls, Q) -> F,
        run_here: impl Fn() -> G,
    ) -> Reply<T>
    where
        Q: Fields,
        F: Future<Output = Reply<T>>,
        G: Future<Output = Reply<T>>,
    {
        let (forwarder, deadline) = (&self.forwarder, admitted.deadline);
        // Whether an attempt without an answer may have taken effect. That does not matter for a `Harmless` request.
        let mut maybe_sent = false;
        // The deadline often cuts off the last attempt. The client then gets the reason that the leader gave for an earlier one.
        let mut leaders_reason = None;
        let last_result = loop {
            let leader = match forwarder.route(admitted.is_forwarded, deadline).await {
                Ok(Route::Here) => match run_here().await {
                    Err(status) if self.is_for_next_leader(admitted, &status) => {
                        Box::pin(forwarder.pause(self.shared.id, deadline)).await;
                        continue;
                    }
                    result => break result,
                },
                Ok(Route::There(leader)) => leader,
                Err(status) => break Err(status),
            };
            let name = || snake_case(admitted.call);
            say!(debug, "PUTENTRY->", "REDIRECTING {} to {leader}", name());
            let mut request = request.clone();
            // The field `forwarded` tells the leader the client's role (its access rights). Not every type of request has this field,
            // or the timeout below.
            if let Some(client_role) = request.forwarded() {
                *client_role = admitted.role.into();
            }
            // A node of another cluster may have taken the leader's address.
            if let Some(cluster_id) = request.cluster_id().filter(|it| it.is_empty()) {
                *cluster_id = wire::id_bytes(admitted.cluster.0);
            }
            let call = |grpc_client, left_ms| {
                if let Some(timeout_ms) = request.timeout_ms() {
                    *timeout_ms = left_ms;
                }
                forward(grpc_client, request)
            };
            let called = forwarder.call(leader, deadline, if_broken, call);
            // In a box, so that the future of a request that is answered here stays small.
            match Box::pin(called).await {
                Ok(Ok(reply)) => break Ok(reply),
                // This attempt has failed, but another one is allowed.
                Ok(Err(retry)) => {
                    maybe_sent |= retry != Retry::Untouched && if_broken != IfBroken::Harmless;
                    if let Retry::InDoubt(reason) = retry {
                        leaders_reason = Some(reason);
                    }
                }
                // A final error: no retry.
                Err(status) => break Err(status),
            }
            if Instant::now() >= deadline {
                break self.no_answer(maybe_sent, leaders_reason);
            }
        };
        // With `maybe_sent`, any error becomes "outcome unknown": the client must not believe that nothing was done.
        forwarder.final_answer(last_result, maybe_sent)
    }
}

/// The name of a call in the log: `put_entry` for `PutEntry`.
fn snake_case(call: &str) -> String {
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
        match wire::optional_id_from_bytes("node_id", node_id).map(|id| id.map(NodeId)) {
            Ok(Some(id)) => format!("{} ({id})", self.shared.reference(id).name),
            Ok(None) => "any node".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    /// Appends an entry of a client to the leader's log, forwarding it if necessary, and answers with the state machine's outcome. If the
    /// client has a session (not 0), a retry with the same sequence is never applied twice.
    pub async fn put(
        &self,
        role: Role,
        mut request: pb::PutEntryRequest,
    ) -> Reply<pb::PutEntryReply> {
        say!(
            debug,
            "PUTENTRY",
            "BEGINNING: {} bytes, session {} sequence {}",
            request.entry.len(),
            request.session,
            request.sequence
        );
        let arrived = Instant::now();
        // Checks the client's role and the cluster id, and computes the deadline.
        let admitted = self.admit("PutEntry", role, &mut request).await?;
        self.check_size(request.entry.len(), "entry", "put")?;
        // What to do if the connection to the leader breaks. Without a session a retry could apply the entry twice, so the client is
        // told "outcome unknown". With a session a retry is safe.
        let mut if_broken = IfBroken::NoRetry;
        if request.session != 0 {
            self.require_cluster_id("a session", &request.cluster_id)?;
            if request.sequence == 0 {
                return self.refuse(ErrorKind::Invalid, "sequences of a session begin with 1");
            }
            if_broken = IfBroken::Retry;
        }
        let forward = |mut raft: Calls, request| async move { raft.put_entry(request).await };
        // The last closure runs if this node leads. Otherwise the request is forwarded.
        let answered = self.at_leader(&admitted, &request, if_broken, forward, || async {
            // Refuses a sequence that is too far ahead of one that was not applied yet.
            self.check_window(&request, admitted.deadline).await?;
            let payload = Payload::Command(Command {
                session: request.session,
                sequence: request.sequence,
                acked_below: request.acked_below,
                // A slice would keep the whole receive buffer in memory for as long as the log keeps this entry.
                bytes: Bytes::copy_from_slice(&request.entry),
            });
            let (position, outcome) = self.append(payload, admitted.deadline).await?;
            Ok(Response::new(pb::PutEntryReply {
                kind: outcome.kind.code().into(),
                data: outcome.data,
                index: position.index,
                term: position.term,
                cluster_id: wire::id_bytes(admitted.cluster.0),
                leader: self.shared.leader_reference(),
            }))
        });
        let reply = answered.await?;
        let timeline = &self.shared.metrics.stages.timeline;
        timeline.mark(Step::Answered { arrived }, reply.get_ref().index);
        Ok(reply)
    }

    /// Has the leader hand its leadership over to the voter `request.to`, or to any other one if that is empty. `forward` sends the
    /// request if another node leads. Succeeds when the wanted node has taken over, or at once if `to` leads already.
    async fn transfer(
        &self,
        role: Role,
        mut request: pb::TransferLeadershipRequest,
        deadline: Instant,
    ) -> Reply<pb::TransferLeadershipReply> {
        let call = "TransferLeadership";
        // `admit` checks the client's role. This request has no field for a timeout, so the deadline is the caller's.
        let admitted = Admitted {
            deadline,
            ..self.admit(call, role, &mut request).await?
        };
        let to = self.id_in("to", &request.to)?.map(NodeId);
        if let Some(to) = to
            && !self.shared.core().latest.is_voter(to)
        {
            let name = self.shared.name_of(to);
            let sentence = format!("{name} ({to}) is no voter of this cluster: it cannot lead");
            return self.refuse(ErrorKind::Invalid, &sentence);
        }
        // If the connection to the leader breaks, a request with a target can be retried. One without a target cannot: the new leader
        // would hand over, too. Then the client is told "outcome unknown".
        let if_broken = match to {
            Some(_) => IfBroken::Retry,
            None => IfBroken::NoRetry,
        };
        let forward =
            |mut raft: Calls, request| async move { raft.transfer_leadership(request).await };
        self.at_leader(&admitted, &request, if_broken, forward, || async {
            if to != Some(self.shared.id) {
                if let Some(successor) = to {
                    self.wait_for_successor(successor, deadline).await?;
                }
                self.shared.send_to_core(Input::Transfer { to }).await;
                self.wait_for_other_leader(to, deadline).await?;
            }
            let leader = self.shared.leader_reference();
            Ok(Response::new(pb::TransferLeadershipReply { leader }))
        })
        .await
    }

    /// Has the leader remove a node from the cluster for good, and answers with its decision. Without `node_id`, this node is meant. With
    /// `stay_out` the node does not join again by itself. `wait` is how long the client waits, if it has said so.
    pub async fn take_out(
        &self,
        role: Role,
        mut request: pb::LeaveRequest,
        wait: Option<Duration>,
    ) -> Reply<pb::LeaveReply> {
        let wait = wait.map_or(LEAVE_WAIT, |it| it.min(MAX_CLIENT_WAIT));
        let deadline = Instant::now() + wait;
        // `admit` checks the client's role. This request has no field for a timeout, so the deadline is set here.
        let admitted = Admitted {
            deadline,
            ..self.admit("Leave", role, &mut request).await?
        };
        let node = self.id_in("node_id", &request.node_id)?;
        let node = node.map_or(self.shared.id, NodeId);
        // Name the node before forwarding. Otherwise the leader would take an empty id to mean itself.
        request.node_id = wire::id_bytes(node.0);
        let forward = |mut raft: Calls, request| async move {
            let left = deadline.saturating_duration_since(Instant::now());
            raft.leave(wire::with_timeout(request, left)).await
        };
        // The last closure runs if this node leads. Otherwise the request is forwarded.
        self.at_leader(&admitted, &request, IfBroken::Retry, forward, || async {
            let stay_out = request.stay_out;
            let is_voter = self.shared.core().latest.is_voter(node);
            // The driver is the task that runs the Raft core. It answers whether the node was removed, with a text for the operator.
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
            // In a cluster with TLS (`identity`), the removed node has secret keys on its disk. Tell the operator what to do if it was
            // stolen.
            if removed && stay_out && self.shared.identity().is_some() {
                let advice = match is_voter {
                    true => {
                        "Its disk has the key of the whole cluster. If it was stolen, stop all nodes, and give them a new \
                         key: see"
                    }
                    // A stolen voter soon loses its vote to a spare.
                    false => "If it has ever voted, its disk has the cluster's key. If it was stolen, see",
                };
                sentence += &format!(". {advice} raft-client secure new-gossip-key --help");
            }
            Ok(Response::new(pb::LeaveReply { removed, sentence }))
        })
        .await
    }

    /// Has the leader create or revoke a join token, or list them. A join token is a secret with which a new node joins a cluster that
    /// uses TLS. `request.made` describes a token to create. `forward` sends the request if another node leads.
    pub async fn tokens_for(
        &self,
        role: Role,
        mut request: pb::TokensRequest,
    ) -> Reply<pb::TokensReply> {
        let admitted = self.admit("Tokens", role, &mut request).await?;
        // The node that the client has called draws the random secret, and the leader gets only its hash. Each retry has the same
        // hash, and so creates no second token. If the hash is set already, the secret was drawn elsewhere.
        let mut token = String::new();
        if let (Some(to_create), Some(identity)) = (&mut request.made, self.shared.identity())
            && to_create.secret_hash.is_empty()
        {
            let new = identity.token();
            let new = new.map_err(|error| Status::internal(error.to_string()))?;
            to_create.secret_hash = new.hash().into();
            token = new.to_string();
        }
        let forward = |mut raft: Calls, request| async move { raft.tokens(request).await };
        let answered = self.at_leader(&admitted, &request, IfBroken::Retry, forward, || async {
            let answer = tokens::answer(&self.shared, request.clone(), admitted.deadline);
            self.answered(answer.await)
        });
        let mut reply = answered.await?;
        // The leader does not know the secret, so it is added to the reply here.
        reply.get_mut().token = token;
        Ok(reply)
    }

    /// Begins or ends the change to a secure cluster.
    pub async fn secure_for(
        &self,
        role: Role,
        mut request: pb::SecureRequest,
    ) -> Reply<pb::SecureReply> {
        let admitted = self.admit("Secure", role, &mut request).await?;
        let forward = |mut raft: Calls, request| async move { raft.secure(request).await };
        self.at_leader(&admitted, &request, IfBroken::Retry, forward, || async {
            let answer = securing::answer(&self.shared, request.clone(), admitted.deadline);
            self.answered(answer.await)
        })
        .await
    }
}

#[tonic::async_trait]
impl Raft for ClientService {
    async fn put_entry(&self, request: Request<pb::PutEntryRequest>) -> Reply<pb::PutEntryReply> {
        self.put(self.role_of(&request), message_of(request)).await
    }

    /// Answers a query from the state machine beside this node. Nothing is written to the log.
    async fn query(&self, request: Request<pb::QueryRequest>) -> Reply<pb::QueryReply> {
        let request = message_of(request);
        let deadline = self.deadline(request.timeout_ms, MAX_CLIENT_WAIT);
        let cluster = self.check_cluster(&request.cluster_id, deadline).await?;
        // A query has the same limits as an entry: not empty, and not too large.
        self.check_size(request.query.len(), "query", "read")?;
        let answer = self.reads.query(&request, deadline);
        let reply = self.answered(answer.await)?.into_inner();
        // A query has only three kinds of results. Whatever else the state machine says counts as a rejection.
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
    ) -> Reply<ManyReplies> {
        let Some(this) = self.this.upgrade() else {
            return self.refuse(ErrorKind::NoLeader, "this node is stopping");
        };
        let role = self.role_of(&requests);
        Ok(Response::new(call_stream::serve(this, role, requests)))
    }

    /// Opens a session for a client, by an entry in the leader's log. The session's id is the index of that entry. `forward` sends the
    /// request if another node leads.
    ///
    /// A session lets the cluster detect a client's retries, so that each entry is applied only once.
    async fn register_session(
        &self,
        request: Request<pb::RegisterSessionRequest>,
    ) -> Reply<pb::RegisterSessionReply> {
        let (role, mut request) = (self.role_of(&request), message_of(request));
        let admitted = self.admit("RegisterSession", role, &mut request).await?;
        // `IfBroken::Harmless`: a retry may open a second session. The first then stays unused, and is dropped when there are too
        // many.
        let forward =
            |mut raft: Calls, request| async move { raft.register_session(request).await };
        self.at_leader(&admitted, &request, IfBroken::Harmless, forward, || async {
            Ok(Response::new(pb::RegisterSessionReply {
                session: self.open_session(admitted.deadline).await?,
                cluster_id: wire::id_bytes(admitted.cluster.0),
                leader: self.shared.leader_reference(),
            }))
        })
        .await
    }

    /// Keeps the session of an idle client from expiring, by an entry in the leader's log. With `acked_below` the client says that it
    /// has the results of all lower sequence numbers, so the session can forget them.
    async fn keep_alive(
        &self,
        request: Request<pb::KeepAliveRequest>,
    ) -> Reply<pb::KeepAliveReply> {
        let (role, mut request) = (self.role_of(&request), message_of(request));
        let admitted = self.admit("KeepAlive", role, &mut request).await?;
        // A session's id is a log index, which means something else in another cluster.
        self.require_cluster_id("a session", &request.cluster_id)?;
        // `forward` sends the request if another node leads. A retry after a broken connection is harmless.
        let forward = |mut raft: Calls, request| async move { raft.keep_alive(request).await };
        self.at_leader(&admitted, &request, IfBroken::Harmless, forward, || async {
            let payload = Payload::KeepAlive {
                session: request.session,
                acked_below: request.acked_below,
            };
            self.append(payload, admitted.deadline).await?;
            let cluster_id = wire::id_bytes(admitted.cluster.0);
            Ok(Response::new(pb::KeepAliveReply { cluster_id }))
        })
        .await
    }

    /// The gRPC call with which an operator makes all nodes skip the log entry on which the state machine keeps failing. The leader
    /// appends a `Skip` entry for that. Who asked, and the result, go to the audit log.
    async fn skip(&self, request: Request<pb::SkipRequest>) -> Reply<pb::SkipReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        let action = format!("skip entry {}", request.index);
        let skipped = async {
            let admitted = self.admit("Skip", role, &mut request).await?;
            // The same index is another entry in another cluster.
            self.require_cluster_id("an index", &request.cluster_id)?;
            let run_here = || self.skip_here(request.index, admitted.deadline);
            // A cluster that has lost its majority is being rebuilt from this node's log. There is no leader, so this node appends the
            // entry.
            if recovery::has_begun(&self.shared) {
                return run_here().await;
            }
            let forward = |mut raft: Calls, request| async move { raft.skip(request).await };
            self.at_leader(&admitted, &request, IfBroken::Retry, forward, run_here)
                .await
        };
        let describe = |reply: &pb::SkipReply| format!("the log has it at {}", reply.index);
        with_audit_log(who, &action, skipped, describe).await
    }

    async fn set_date(&self, request: Request<pb::SetDateRequest>) -> Reply<pb::SetDateReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        let set = async {
            let admitted = self.admit("SetDate", role, &mut request).await?;
            let forward = |mut raft: Calls, request| async move { raft.set_date(request).await };
            let run_here = || self.set_date_here(admitted.deadline);
            self.at_leader(&admitted, &request, IfBroken::Retry, forward, run_here)
                .await
        };
        let describe = |reply: &pb::SetDateReply| format!("it is {}", wire::date(reply.now_ms));
        with_audit_log(who, "set the date", set, describe).await
    }

    /// The gRPC call with which an administrator lists the credentials of clients, adds one, or revokes one. The leader executes it:
    /// the last closure if this node leads, and `forward` otherwise. Who asked, and the result, go to the audit log.
    async fn credentials(
        &self,
        request: Request<pb::CredentialsRequest>,
    ) -> Reply<pb::CredentialsReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        // The request in words.
        let action = credentials::order(request.changed.as_ref());
        let execution = async {
            let admitted = self.admit("Credentials", role, &mut request).await?;
            let forward = |mut raft: Calls, request| async move { raft.credentials(request).await };
            self.at_leader(&admitted, &request, IfBroken::Retry, forward, || async {
                let (changed, deadline) = (request.changed.clone(), admitted.deadline);
                let answer = credentials::answer(&self.shared, changed, deadline);
                self.answered(answer.await)
            })
            .await
        };
        with_audit_log(who, &action, execution, say_done).await
    }

    /// The gRPC call with which an administrator creates, revokes or lists join tokens, the secrets with which new nodes join.
    /// `tokens_for` has the leader execute it. Who asked, and the result, go to the audit log.
    async fn tokens(&self, request: Request<pb::TokensRequest>) -> Reply<pb::TokensReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        // This node has a certificate (`identity`), but the caller has shown none. Such a caller must not get a token.
        let is_unauthenticated = access::is_plain(&request) && self.shared.identity().is_some();
        let request = message_of(request);
        // The request in words.
        let action = tokens::order(&request);
        let carried_out = async {
            let creates_token = request.made.is_some();
            if is_unauthenticated && creates_token {
                let sentence = format!(
                    "whoever has a join token gets all data of the cluster, so show that you may read those of this node: run \
                     this as its user, with --credentials {}. No token was made",
                    self.shared.config.data_dir.display()
                );
                return self.refuse(ErrorKind::Denied, &sentence);
            }
            self.tokens_for(role, request).await
        };
        with_audit_log(who, &action, carried_out, say_done).await
    }

    /// The gRPC call that switches a running cluster from plain text to TLS. A request with the public key of a certificate authority
    /// begins the switch. A request without a key finishes it, and forbids plain text. Who asked, and the result, go to the audit log.
    async fn secure(&self, request: Request<pb::SecureRequest>) -> Reply<pb::SecureReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let is_remote_plain_text = access::is_stranger(&request);
        let request = message_of(request);
        let action = match request.authority_key.is_empty() {
            true => "end plain text",
            false => "make the cluster secure",
        };
        let carried_out = async {
            // A caller that uses plain text from another machine would lock itself out.
            if is_remote_plain_text && request.authority_key.is_empty() {
                let sentence = "you would cut yourself off. Say this on the machine of a node, or with the credential of an \
                                administrator";
                return self.refuse(ErrorKind::Denied, sentence);
            }
            // Executes the request on the leader.
            self.secure_for(role, request).await
        };
        with_audit_log(who, action, carried_out, say_done).await
    }

    /// An administrator orders a new key for encrypting gossip. The leader carries it out: `forward` sends the request if that is
    /// another node. The daemon's log says who has ordered it, and the result.
    async fn new_gossip_key(&self, request: Request<pb::SecureRequest>) -> Reply<pb::SecureReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let mut request = message_of(request);
        let carried_out = async {
            let admitted = self.admit("NewGossipKey", role, &mut request).await?;
            let forward =
                |mut raft: Calls, request| async move { raft.new_gossip_key(request).await };
            self.at_leader(&admitted, &request, IfBroken::Retry, forward, || async {
                let answer = gossip_key::answer(&self.shared, admitted.deadline);
                self.answered(answer.await)
            })
            .await
        };
        with_audit_log(who, "take another key for gossip", carried_out, say_done).await
    }

    async fn status(&self, _: Request<pb::StatusRequest>) -> Reply<pb::StatusReply> {
        let view = self.view.borrow().clone();
        let status = status::status(&self.shared, &view);
        Ok(Response::new(status.await))
    }

    type SaveSnapshotStream = SavedParts;

    /// Streams a snapshot of this node's state to a client. It contains everything that was committed before the request (ReadIndex).
    /// With `stale` it is just the present state of this node. Who asked, and the result, go to the audit log.
    async fn save_snapshot(&self, request: Request<pb::SaveSnapshotRequest>) -> Reply<SavedParts> {
        let (who, client) = (access::name_of(&request), Saver::of(&request));
        let request = message_of(request);
        let deadline = self.deadline(request.timeout_ms, MAX_SAVE_WAIT);
        // Saving may take long, but the leader must confirm the index quickly. If it does not, the client can soon try another node.
        let confirm_by = deadline.min(Instant::now() + SAVE_CONFIRM);
        // This future only runs inside `check_and_save`, after the check of the cluster's id.
        let save = async {
            if request.stale {
                return self.snapshots.save_stale(deadline).await;
            }
            let index = self.reads.read_index(confirm_by).await?;
            self.snapshots.save(client, index, deadline).await
        };
        let check_and_save = async {
            self.check_cluster(&request.cluster_id, confirm_by).await?;
            self.answered(save.await)
        };
        let describe = |_: &SavedParts| "it is being sent".to_owned();
        with_audit_log(who, "save a snapshot", check_and_save, describe).await
    }

    /// The gRPC call with which an administrator makes the leader hand over to the node `to`, or to any voter. Answers when another
    /// node leads. Who asked, and the result, go to the audit log.
    async fn transfer_leadership(
        &self,
        request: Request<pb::TransferLeadershipRequest>,
    ) -> Reply<pb::TransferLeadershipReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        // The client's gRPC timeout, capped: a transfer that has not succeeded after `TRANSFER_DEADLINE` has failed.
        let wait = wire::patience(request.metadata());
        let wait = wait.map_or(TRANSFER_DEADLINE, |it| it.min(TRANSFER_DEADLINE));
        let request = request.into_inner();
        let action = format!("transfer the leadership to {}", self.named(&request.to));
        let transferred = self.transfer(role, request, Instant::now() + wait);
        let describe = |reply: &pb::TransferLeadershipReply| {
            let leader = reply.leader.as_ref();
            format!("{} leads", leader.map_or("nobody", |leader| &leader.name))
        };
        with_audit_log(who, &action, transferred, describe).await
    }

    async fn leave(&self, request: Request<pb::LeaveRequest>) -> Reply<pb::LeaveReply> {
        let (who, role) = (access::name_of(&request), self.role_of(&request));
        let wait = wire::patience(request.metadata());
        let mut request = request.into_inner();
        if request.node_id.is_empty() {
            request.node_id = wire::id_bytes(self.shared.id.0);
        }
        let action = format!("leave {}", self.named(&request.node_id));
        let left = self.take_out(role, request, wait);
        with_audit_log(who, &action, left, |reply| reply.sentence.clone()).await
    }

    async fn recover(&self, request: Request<pb::RecoverRequest>) -> Reply<pb::RecoverReply> {
        let who = access::name_of(&request);
        let request = request.into_inner();
        let step = request.step();
        let answered = async {
            let answer = recovery::answer(self.shared.clone(), self.snapshots.clone(), request);
            self.answered(answer.await)
        };
        if matches!(step, RecoverStep::Look | RecoverStep::Unspecified) {
            return answered.await;
        }
        let action = format!("recover: {}", step.as_str_name());
        with_audit_log(who, &action, answered, say_done).await
    }

    type WatchStream = Replies;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Reply<Replies> {
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let deadline = self.deadline(wire::patience_ms(request.metadata()), MAX_CLIENT_WAIT);
        let request = request.into_inner();
        let cluster = self.check_cluster(&request.cluster_id, deadline).await?;
        let replies = self.watches.open(request, cluster, deadline, call).await;
        replies.map(Response::new)
    }
}

/// What became of an order, if there is no more to say.
fn say_done<T>(_: &T) -> String {
    "done".to_owned()
}
