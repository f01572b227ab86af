//! Calls that only the leader can answer, from a node that does not lead.
//!
//! A connection to a leader is opened when it is first needed, and kept. The entries of all clients share a stream on it
//! ([`wire::calls`]). If the leader says that it appended nothing, the call is always repeated. If the connection breaks,
//! the leader may have received the call. Then it is repeated only if a second arrival does no harm (rule: answered by
//! position).
//!
//! The last attempt's error says nothing about the earlier ones. If one of them may have been carried out, the client
//! is told that the outcome is unknown ([`Forwarder::final_answer`]).

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::{Index, NodeId, RoleName};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Response, Status};
use wire::calls::Calls;
use wire::causes::never_connected;
use wire::raft::raft_client::RaftClient;
use wire::raft::{ErrorDetail, ErrorKind};
use wire::status::{detail_of, kind_status};

use crate::convert;
use crate::limits::{
    CONNECT_DEADLINE, FORWARD_RETRY, LAST_ANSWERS, MAX_MESSAGE_BYTES, MAX_PEERS, RETRY_AFTER_MS,
    RETRY_SNAPSHOT_AFTER_MS,
};
use crate::locked;
use crate::net;
use crate::say;
use crate::shared::{DaemonState, ROOM_ALARM};

pub struct Forwarder {
    shared: Arc<DaemonState>,
    /// Callers that need the same connection wait for it together, and learn together that it failed.
    leaders: Mutex<HashMap<NodeId, LeaderConnection>>,
    /// The value of [`DaemonState::renewals`] when they were opened.
    renewals: AtomicU64,
}

/// The connection to a node, or why it could not be opened. Empty while it is being opened.
type LeaderConnection = Arc<OnceCell<Result<Calls, String>>>;

/// Where a call is answered.
pub enum Route {
    Here,
    There(NodeId),
}

/// What to do when the connection breaks during a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfBroken {
    /// Try again. A second arrival does no harm, and the outcome of the first does not matter.
    Harmless,
    /// Try again. A second arrival does no harm.
    Retry,
    /// Do not try again, because the call must not arrive twice. The client is told that the outcome is unknown.
    NoRetry,
}

/// Why a call is to be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The leader did nothing.
    Untouched,
    /// The leader may have received the call.
    MaybeSent,
    /// The leader has answered, with this sentence, that it does not know the outcome.
    InDoubt(String),
}

/// A leader that is called may answer this much later than the deadline that it was given.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// Makes an error for the client, with everything that may help it: who leads, how long to wait before the
/// next attempt, and an index. `kind` decides what `index` means; 0 means that there is none.
pub fn error_status(shared: &DaemonState, kind: ErrorKind, sentence: &str, index: Index) -> Status {
    let retry_after_ms = match kind {
        ErrorKind::NoLeader
        | ErrorKind::NotLeader
        | ErrorKind::Overloaded
        | ErrorKind::NoCluster
        | ErrorKind::Founding
        | ErrorKind::NoQuorum => RETRY_AFTER_MS,
        ErrorKind::NoSnapshot => RETRY_SNAPSHOT_AFTER_MS,
        _ => 0,
    };
    let detail = ErrorDetail {
        kind: kind.into(),
        leader: shared.leader_reference(),
        retry_after_ms,
        cluster_id: shared.cluster_bytes(),
        index,
    };
    kind_status(sentence, detail)
}

impl Forwarder {
    pub fn new(shared: Arc<DaemonState>) -> Forwarder {
        Forwarder {
            shared,
            leaders: Mutex::default(),
            renewals: AtomicU64::default(),
        }
    }

    /// Like [`error_status`], without an index.
    pub fn status(&self, kind: ErrorKind, sentence: &str) -> Status {
        error_status(&self.shared, kind, sentence, 0)
    }

    pub fn not_leader(&self) -> Status {
        let sentence = match self.shared.leader() {
            Some(leader) => format!(
                "this node does not lead: {} does",
                self.shared.name_of(leader)
            ),
            None => "this node does not lead, and knows no leader".to_owned(),
        };
        self.status(ErrorKind::NotLeader, &sentence)
    }

    /// Finds out where a request for the leader must go: here, or to another node. If no leader is known, waits for one. `forwarded`:
    /// another node has forwarded the request, so it must not be forwarded again.
    ///
    /// # Errors
    /// NO_LEADER at the deadline, or if the daemon is stopping; NOT_LEADER at once for a request that was forwarded already.
    pub async fn route(&self, forwarded: bool, deadline: Instant) -> Result<Route, Status> {
        self.refuse_if_stopping()?;
        let (role, leader) = {
            let core = self.shared.core.borrow();
            (core.role, core.leader)
        };
        match (role, leader) {
            (RoleName::Leader, _) => return Ok(Route::Here),
            _ if forwarded => return Err(self.not_leader()),
            (_, Some(leader)) => return Ok(Route::There(leader)),
            (_, None) => {}
        }
        let mut core = self.shared.core.subscribe();
        let found = core.wait_for(|core| core.leader.is_some());
        // The box keeps this function's future small for the usual case, which does not wait.
        match Box::pin(timeout_at(deadline, found)).await {
            Ok(Ok(core)) if core.role == RoleName::Leader => Ok(Route::Here),
            // `wait_for` has made sure that there is a leader, so the default is never used.
            Ok(Ok(core)) => Ok(core.leader.map_or(Route::Here, Route::There)),
            _ => Err(self.status(
                ErrorKind::NoLeader,
                &format!("no leader is known here: {}", self.shared.why_no_leader()),
            )),
        }
    }

    /// Makes one attempt to forward a call to `leader`. `call` gets the connection, and the milliseconds that are left. `if_broken` says
    /// whether the call may be repeated if the connection breaks after it was sent.
    ///
    /// Returns `Ok(Ok(reply))`, or `Ok(Err(retry))` after a short pause if the caller is to try again, perhaps with another leader.
    ///
    /// # Errors
    ///
    /// The client gets this error: the leader's own, or that the outcome is unknown.
    pub async fn call<T, F>(
        &self,
        leader: NodeId,
        deadline: Instant,
        if_broken: IfBroken,
        call: impl FnOnce(Calls, u32) -> F,
    ) -> Result<Result<Response<T>, Retry>, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        // Stop connecting as soon as this node learns that a different node leads.
        let connected = tokio::select! {
            connected = self.connect(leader, deadline) => connected,
            () = self.another_leader(leader) => Err("another node leads now".to_owned()),
        };
        let retry = match connected {
            Ok(calls) => {
                self.refuse_if_stopping()?;
                let left = deadline.saturating_duration_since(Instant::now());
                let left_ms = convert::millis_u32(left).max(1); // 0 would mean "not given".
                let answer = tokio::select! {
                    // The margin lets the leader's own timeout error, which says more, arrive first.
                    answer = timeout_at(deadline + ANSWER_MARGIN, call(calls.clone(), left_ms)) => {
                        answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the leader did not answer")))
                    }
                    // If the leader hangs, another is elected long before the deadline, so stop waiting then. But a call that must not
                    // be repeated keeps waiting: only this leader can answer it.
                    () = self.another_leader(leader), if if_broken != IfBroken::NoRetry => {
                        Err(Status::unavailable("another node leads now"))
                    }
                    unknown = self.give_up_at_stop(), if if_broken == IfBroken::NoRetry => return Err(unknown),
                };
                match answer {
                    Ok(reply) => return Ok(Ok(reply)),
                    Err(status) => {
                        self.decide_retry(leader, &calls, deadline, if_broken, status)?
                    }
                }
            }
            Err(reason) => {
                let sentence = format!("the leader {leader} cannot be reached: {reason}");
                say!(debug, "CONNERROR", "{sentence}");
                // Nothing was sent, so a retry is always safe.
                Retry::Untouched
            }
        };
        self.pause(leader, deadline).await;
        Ok(Err(retry))
    }

    /// A call that was forwarded to `leader` has failed with `status`. Decides whether to retry: `Untouched` means that the leader did
    /// nothing; otherwise it may have executed the call.
    ///
    /// A status with an [`ErrorKind`] is an answer from the leader's address. One without one means that the `connection` broke.
    ///
    /// # Errors
    ///
    /// There is no further attempt, and the client gets this error.
    fn decide_retry(
        &self,
        leader: NodeId,
        connection: &Calls,
        deadline: Instant,
        if_broken: IfBroken,
        status: Status,
    ) -> Result<Retry, Status> {
        let ours = self.shared.cluster_id().map(|it| wire::id_bytes(it.0));
        let kind = detail_of(&status).map(|detail| match detail.kind() {
            ErrorKind::NoCluster => ErrorKind::NotLeader,
            ErrorKind::OtherCluster if ours.as_ref() != Some(&detail.cluster_id) => {
                ErrorKind::NotLeader
            }
            kind => kind,
        });
        // The connection is broken, or may lead to another node that has taken the leader's address. Remove it from the cache, unless
        // another task has already replaced it with a new one.
        if matches!(kind, None | Some(ErrorKind::NotLeader)) {
            self.forget(leader, |open| {
                open.as_ref().is_ok_and(|open| open.is(connection))
            });
        }
        match kind {
            // The leader also refuses a node that has not stored the latest revocation. This one cannot store it, so let the client move on.
            Some(ErrorKind::NotLeader) if self.shared.has_alarm(ROOM_ALARM) => {
                let sentence = "the disk of this node is full, and the leader refuses what it forwards: ask another node";
                return Err(self.status(ErrorKind::NoLeader, sentence));
            }
            Some(ErrorKind::NotLeader | ErrorKind::NoLeader) => return Ok(Retry::Untouched),
            // Retry only if that is safe, and there is time for the pause before it. Otherwise the next arm returns the leader's
            // error.
            Some(ErrorKind::OutcomeUnknown)
                if if_broken != IfBroken::NoRetry && Instant::now() + FORWARD_RETRY < deadline =>
            {
                return Ok(Retry::InDoubt(status.message().to_owned()));
            }
            Some(_) => return Err(status),
            None if status.code() == Code::Unimplemented => {
                return Err(self.status(
                    ErrorKind::Unsupported,
                    "the leader has an older program, which does not know this call: nothing was done. Upgrade all nodes first",
                ));
            }
            // The kept connection had ended before this call, for example when that node restarted.
            None if never_connected(&status).is_some() => return Ok(Retry::Untouched),
            None => {}
        }
        let reason = net::status_line(&status);
        let sentence = format!("the call to the leader {leader} broke: {reason}");
        say!(debug, "CONNERROR", "{sentence}");
        match if_broken {
            IfBroken::Harmless | IfBroken::Retry => Ok(Retry::MaybeSent),
            IfBroken::NoRetry => Err(self.status(
                ErrorKind::OutcomeUnknown,
                "the connection to the leader broke after the request had been sent: it may or may not have been carried out",
            )),
        }
    }

    /// The answer for the client, given the result of the `last` attempt. `maybe_sent`: an earlier attempt may have been carried out. Then
    /// every error becomes OUTCOME_UNKNOWN, because the client must not believe that nothing was done (rule: tools that repeat).
    pub fn final_answer<T>(&self, last: Result<T, Status>, maybe_sent: bool) -> Result<T, Status> {
        let Err(status) = last else {
            return last;
        };
        let kind = detail_of(&status).map(|detail| detail.kind());
        if !maybe_sent || kind == Some(ErrorKind::OutcomeUnknown) {
            return Err(status);
        }
        let sentence = format!(
            "an earlier attempt of this request may have been carried out, and got no answer. The last one \
             was refused: {}",
            status.message()
        );
        Err(self.status(ErrorKind::OutcomeUnknown, &sentence))
    }

    /// A daemon that is stopping begins no call, because it may be gone before the answer.
    fn refuse_if_stopping(&self) -> Result<(), Status> {
        let is_stopping = *self.shared.stopping.borrow();
        match is_stopping {
            true => Err(self.status(
                ErrorKind::NoLeader,
                "this node is stopping, and did nothing: ask another one",
            )),
            false => Ok(()),
        }
    }

    /// Resolves shortly before the daemon ends, with the error for a call that the leader has not answered (rule: tools that repeat).
    async fn give_up_at_stop(&self) -> Status {
        drop(self.shared.stopping.subscribe().wait_for(|it| *it).await);
        tokio::time::sleep(LAST_ANSWERS).await;
        let sentence = "this node is stopping, and has sent the request to the leader: it may or may not have been carried out";
        self.status(ErrorKind::OutcomeUnknown, sentence)
    }

    /// Resolves when another leader is known.
    async fn another_leader(&self, leader: NodeId) {
        let mut core = self.shared.core.subscribe();
        let other = core
            .wait_for(|now| now.leader.is_some_and(|now| now != leader))
            .await;
        drop(other);
    }

    /// Waits a moment, or until another leader is known.
    pub async fn pause(&self, leader: NodeId, deadline: Instant) {
        let until = (Instant::now() + FORWARD_RETRY).min(deadline);
        let _ = timeout_at(until, self.another_leader(leader)).await;
    }

    /// Returns the open connection to a node, or opens one. Up to [`MAX_PEERS`] connections are kept.
    async fn connect(&self, node: NodeId, deadline: Instant) -> Result<Calls, String> {
        let late = || "no connection in time".to_owned();
        let cell = self.cell_of(node);
        let opened = timeout_at(deadline, cell.get_or_init(|| self.open(node))).await;
        let opened = opened.map_err(|_| late())?.clone();
        if opened.is_err() {
            self.forget(node, Result::is_err);
        }
        opened
    }

    fn cell_of(&self, node: NodeId) -> LeaderConnection {
        let mut leaders = locked(&self.leaders);
        let renewals = self.shared.renewals();
        let is_renewed = self.renewals.swap(renewals, Relaxed) != renewals;
        if is_renewed || (leaders.len() >= MAX_PEERS && !leaders.contains_key(&node)) {
            leaders.clear(); // Calls that are under way end on the old connections.
        }
        leaders.entry(node).or_default().clone()
    }

    /// Forgets the connection to a node if it is the one that failed. The next call opens another.
    fn forget(&self, node: NodeId, failed: impl Fn(&Result<Calls, String>) -> bool) {
        let mut leaders = locked(&self.leaders);
        let opened = leaders.get(&node).and_then(|cell| cell.get());
        if opened.is_some_and(failed) {
            leaders.remove(&node);
        }
    }

    async fn open(&self, node: NodeId) -> Result<Calls, String> {
        let (shared, addresses) = (&self.shared, self.shared.addresses.all_of(node));
        let connecting = shared.connect(Some(node), &addresses, CONNECT_DEADLINE);
        let channel = connecting.await?;
        let client = RaftClient::new(channel)
            .max_decoding_message_size(wire::calls::REPLY_BYTES_MAX)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        Ok(Calls::new(client))
    }
}
