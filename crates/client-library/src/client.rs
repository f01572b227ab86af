//! [`Client`] makes all calls. It finds a node, follows the leader, and retries when a retry is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;
use wire::calls::Calls;
use wire::raft::{
    ErrorKind, LeaveReply, ListedCredential, NodeReference, PutEntryReply, QueryReply,
    SecureRequest, SetDateReply, SkipReply, TokensReply, TokensRequest,
};

use crate::basics::{hex, locked, until};
use crate::connection::Connections;
use crate::credentials::Credentials;
use crate::endpoints::{Endpoint, Resolved, resolve};
use crate::error::ClientError;
use crate::failure::{CallFailure, Leader, answer_or_failure};
use crate::notice::Notice;
use crate::request::{Reply, Request, Via, exchange};
use crate::retry::{PAUSE_MIN, Round, back_off};
use crate::sessions::{Number, Sessions};

/// A node that has failed slowly is asked last for so long. Otherwise one that hangs could use up the timeout of each call.
const AVOID_TIME: Duration = Duration::from_secs(60);

/// No further attempt begins when less time is left (or less than a quarter of the timeout): it would probably get no
/// answer, and turn a clear "not written" into "unknown".
const LAST_ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// The same for another round of a request that writes, and has surely written nothing so far. A busy node needs more time than
/// [`LAST_ATTEMPT_MIN`] to commit it, or even to refuse it.
const LAST_WRITE_ROUND_MIN: Duration = Duration::from_millis(500);

/// Limits redirects, since nodes that disagree about the leader could send us in circles.
const REDIRECTS_PER_ROUND_MAX: usize = 4;

/// Where to look for nodes and how long to try.
#[derive(Debug, Clone)]
pub struct Options {
    /// Hosts and ports; each may resolve to many addresses.
    pub endpoints: Vec<Endpoint>,
    /// The time for one call, including name lookups, retries and redirects.
    pub timeout: Duration,
    /// What the client shows to a secure cluster.
    pub credentials: Credentials,
}

/// A client of one cluster.
///
/// A client makes one call at a time, so its entries are applied in the order of its calls. (An entry whose outcome is
/// unknown may still be applied later.) For calls at the same time, clone it: the clones share one connection to a node,
/// one stream on it, and a few sessions. Their calls have no order among each other.
///
/// Each entry has a number in a session, and its retries use the same number, so the cluster applies an entry at most
/// once. The first call asks all endpoints for their cluster; after that, an answer from another cluster is an error.
pub struct Client {
    #[doc(hidden)]
    pub options: Options,
    pub(crate) shared: Arc<SharedByClones>,
    pub(crate) leader: Option<Leader>,
    /// The address that answered last. It is asked first while no leader is known.
    pub(crate) last_answered: Option<SocketAddr>,
    /// The node that has answered the last entry of this client, and the index of that entry.
    #[doc(hidden)]
    pub last_entry: Option<(SocketAddr, u64)>,
    /// The leader that the last reply named, while there was no connection to it.
    connecting_leader: Option<Leader>,
    /// A leader that takes no calls of this client, which has no credential. Other nodes forward them.
    denied_by: Option<SocketAddr>,
    /// [`Notice::Redirect`] was sent.
    redirected: bool,
    notices: Box<dyn FnMut(Notice) + Send>,
}

/// What the clones of a client share.
#[derive(Default)]
pub(crate) struct SharedByClones {
    pub(crate) connections: Connections,
    sessions: Arc<Sessions>,
    /// When an attempt has last failed slowly at each of these addresses: see [`AVOID_TIME`].
    failed_at: Mutex<BTreeMap<SocketAddr, Instant>>,
    /// The node that has most recently begun to answer one of the clones.
    last_answered: Mutex<Option<SocketAddr>>,
    /// The cluster that answered first.
    pub(crate) cluster_id: OnceLock<Bytes>,
    /// The endpoints were asked whether they belong to one cluster.
    pub(crate) endpoints_checked: OnceLock<()>,
    /// Held while one of the clones asks that.
    pub(crate) endpoint_check_lock: tokio::sync::Mutex<()>,
}

impl Clone for Client {
    /// A client for one more caller. It sends no [`Notice`].
    fn clone(&self) -> Self {
        Self {
            options: self.options.clone(),
            shared: self.shared.clone(),
            leader: self.leader.clone(),
            connecting_leader: self.connecting_leader.clone(),
            notices: Box::new(|_| {}),
            ..*self
        }
    }
}

/// What the attempts to send one request have shown so far.
#[derive(Default)]
struct Attempts {
    /// The most informative failure ([`CallFailure::weight`]) and its address; of equals the latest.
    most_informative: Option<(SocketAddr, CallFailure)>,
    /// The present round.
    round: Round,
    /// Whether a raft daemon accepted a connection.
    reached_a_daemon: bool,
    /// The latest failure that leaves open whether the request was carried out.
    maybe_executed: Option<(SocketAddr, CallFailure)>,
    /// The longest pause that a node asked for in this round.
    retry_after: Duration,
    /// Whether a node has waited long for its state machine, and has given up.
    is_machine_slow: bool,
    /// The nodes that have got the request, and have not answered in time.
    silent: BTreeSet<SocketAddr>,
    /// How often such a node has been silent again. Each time doubles the time for the next attempt at one of them.
    repeated_silences: u32,
}

impl Client {
    /// Creates a client that knows no node yet. It opens no connection before the first call. The fields that start as `None` are
    /// hints about which node to ask; the client learns them from replies and failures.
    pub fn new(options: Options) -> Self {
        let connections = Connections::new(options.credentials.clone());
        Self {
            options,
            shared: Arc::new(SharedByClones {
                connections,
                ..SharedByClones::default()
            }),
            leader: None,
            last_answered: None,
            last_entry: None,
            connecting_leader: None,
            denied_by: None,
            redirected: false,
            // Notices for the user, such as a redirect, are dropped until `on_notice` sets a handler.
            notices: Box::new(|_| {}),
        }
    }

    /// Calls `notices` with every [`Notice`]; by default they are dropped.
    pub fn on_notice(&mut self, notices: impl FnMut(Notice) + Send + 'static) {
        self.notices = Box::new(notices);
    }

    /// Appends an entry and returns the result of the state machine. Check `kind` in the reply: with `Rejected` or `NotFound`, `data`
    /// is a sentence, and with `AlreadyApplied`, the entry was applied and its result is lost.
    ///
    /// The entry gets a sequence number in a client session. Every retry uses the same number, so the cluster applies the
    /// entry at most once.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when the entry may have been appended; any other error means that the entry
    /// was not appended and never will be.
    pub async fn put_entry(&mut self, entry: Bytes) -> Result<PutEntryReply, ClientError> {
        let deadline = self.deadline();
        loop {
            let (number, is_new_session) = self.take_number(deadline).await?;
            let request = Request::PutEntry {
                entry: entry.clone(),
                session: number.session,
                sequence: number.sequence,
                acked_below: number.acked_below,
            };
            let result = self.perform(&request, deadline).await;
            match &result {
                // The entry may still be applied, so the cluster must go on remembering its sequence number: no `settle` here.
                Err(ClientError::OutcomeUnknown(_)) => {}
                Err(ClientError::SessionExpired(_)) => {
                    // Forgets the session, so that no further entry uses it.
                    number.expire();
                    // An old session was idle for too long. No attempt was applied, so the entry may be sent again in another
                    // session. If even a new session has expired, another one would do no better.
                    if !is_new_session {
                        continue;
                    }
                }
                // The outcome is known. Later requests tell the cluster that it may forget this sequence number.
                _ => number.settle(),
            }
            return match result? {
                Reply::PutEntry(reply) => Ok(reply),
                _ => Err(wrong_reply_kind()),
            };
        }
    }

    /// Asks the state machine. The answer is linearizable, unless `stale` allows one node's own state. Check `kind` in the reply:
    /// with `Rejected` or `NotFound`, `data` is a sentence.
    ///
    /// # Errors
    /// Any [`ClientError`] that does not concern an entry.
    pub async fn query(&mut self, query: Bytes, stale: bool) -> Result<QueryReply, ClientError> {
        match self.ask(Request::Query { query, stale }).await? {
            Reply::Query(reply) => Ok(reply),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// Asks the leader to hand over leadership to the node with this id; without an id the leader
    /// chooses. Returns the new leader, if the answer names it.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when the leader may have handed over.
    pub async fn transfer_leadership(
        &mut self,
        to: Option<Bytes>,
    ) -> Result<Option<NodeReference>, ClientError> {
        let to = to.unwrap_or_default();
        match self.ask(Request::TransferLeadership { to }).await? {
            Reply::TransferLeadership(reply) => Ok(reply.leader),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// Removes the node with this id from the configuration for good.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when the node may have been removed, or may still be.
    pub async fn leave(&mut self, node_id: Bytes) -> Result<LeaveReply, ClientError> {
        match self.ask(Request::Leave { node_id }).await? {
            Reply::Leave(reply) => Ok(reply),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// Appends the order that no state machine executes the entry at `index` (rule: skipped entry). Returns the index
    /// of the order.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when the order may have been appended. The endpoints must belong to one
    /// cluster, because an index is only valid in its own log.
    pub async fn skip(&mut self, index: u64) -> Result<SkipReply, ClientError> {
        match self.ask(Request::Skip { index }).await? {
            Reply::Skip(reply) => Ok(reply),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// Sets the date of the log to what the clocks of most voters show, also if that is earlier (rule: dates).
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when the date may have been set.
    pub async fn set_date(&mut self) -> Result<SetDateReply, ClientError> {
        match self.ask(Request::SetDate).await? {
            Reply::SetDate(reply) => Ok(reply),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// The credentials that the cluster knows. `changed` is first put into the list, or its name is revoked for good.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when the list may have been changed.
    pub async fn credentials(
        &mut self,
        changed: Option<ListedCredential>,
    ) -> Result<Vec<ListedCredential>, ClientError> {
        match self.ask(Request::Credentials { changed }).await? {
            Reply::Credentials(reply) => Ok(reply.credentials),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// The join tokens of a secure cluster, after this change.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when the change may have been made.
    pub async fn tokens(&mut self, change: TokensRequest) -> Result<TokensReply, ClientError> {
        match self.ask(Request::Tokens(change)).await? {
            Reply::Tokens(reply) => Ok(reply),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// Ends plain text for good, in a cluster that becomes secure. With `without_absent` also if nodes are away that have no
    /// certificate yet.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when it may end, or have ended.
    pub async fn end_plain_text(&mut self, without_absent: bool) -> Result<(), ClientError> {
        let request = SecureRequest {
            without_absent,
            ..SecureRequest::default()
        };
        self.ask(Request::Secure(request)).await.map(drop)
    }

    /// Orders another key with which the nodes of a secure cluster seal their gossip. They take it within half a minute.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when they may take it.
    pub async fn new_gossip_key(&mut self) -> Result<(), ClientError> {
        self.ask(Request::NewGossipKey).await.map(drop)
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        (self.notices)(notice);
    }

    #[doc(hidden)]
    pub fn deadline(&self) -> Instant {
        // The clock may not have an instant that is further ahead.
        const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
        Instant::now() + self.options.timeout.min(TIMEOUT_MAX)
    }

    /// The least time that must be left for another attempt: see [`LAST_ATTEMPT_MIN`].
    fn shortest_attempt(&self) -> Duration {
        LAST_ATTEMPT_MIN.min(self.options.timeout / 4)
    }

    /// The least time that must be left for another round: see [`LAST_WRITE_ROUND_MIN`].
    fn shortest_round(&self, request: &Request, attempts: &Attempts) -> Duration {
        match request.writes() && attempts.maybe_executed.is_none() {
            true => LAST_WRITE_ROUND_MIN.min(self.options.timeout / 4),
            false => self.shortest_attempt(),
        }
    }

    /// Returns a client session and its next sequence number, by which the cluster detects retries of one entry. A session allows
    /// only a limited window of unanswered numbers. If there is no session with room in its window, registers a new one with the
    /// cluster. The `bool` says whether the number belongs to a session that this call has just registered.
    async fn take_number(&mut self, deadline: Instant) -> Result<(Number, bool), ClientError> {
        let sessions = self.shared.sessions.clone();
        if let Some(number) = sessions.take_number() {
            return Ok((number, false));
        }
        // Only one clone of the client registers a session at a time; the others wait here, and then use that session. If the
        // time is up before the lock is free, the request below fails and says why.
        let _registration_lock = timeout_at(deadline, sessions.opening.lock()).await;
        let mut registered_here = None;
        loop {
            // A loop, because other clones may use up the window of the new session before this one gets a number.
            if let Some(number) = sessions.take_number() {
                let is_new = registered_here == Some(number.session);
                return Ok((number, is_new));
            }
            match self.perform(&Request::RegisterSession, deadline).await? {
                Reply::RegisterSession(reply) => {
                    // Makes the new session available to all clones.
                    sessions.opened(reply.session);
                    registered_here = Some(reply.session);
                }
                _ => return Err(wrong_reply_kind()),
            }
        }
    }

    async fn ask(&mut self, request: Request) -> Result<Reply, ClientError> {
        self.perform(&request, self.deadline()).await
    }

    /// The cluster that answered first; empty: none has.
    pub(crate) fn cluster_id(&self) -> Bytes {
        self.shared.cluster_id.get().cloned().unwrap_or_default()
    }

    /// The retry loop of the client: sends a request until a node replies, a failure forbids a retry, or `deadline` is near. Each
    /// round tries every address once. Between rounds there is exponential backoff, or the longer pause that a node has asked
    /// for. `give_up` chooses the error to report from the failures so far.
    pub(crate) async fn perform(
        &mut self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, ClientError> {
        let begun = Instant::now();
        let mut attempts = Attempts::default();
        let mut pause = PAUSE_MIN;
        loop {
            attempts.round.failures.clear();
            // `Skip` names a log index, which is only valid in one cluster. So the client must learn the cluster id first.
            let needs_cluster_id = matches!(request, Request::Skip { .. });
            // Checks that all endpoints belong to one cluster, unless that was done before.
            let resolved = match self.first_contact(deadline, needs_cluster_id).await {
                Ok(resolved) => resolved,
                Err(error) if attempts.maybe_executed.is_none() => return Err(error),
                // An earlier attempt may have written something, so the error must be "outcome unknown".
                Err(_) => return Err(self.give_up(attempts, None)),
            };
            if let Some(resolved) = &resolved {
                // The lookups may have taken all the time, and then the error must name them.
                attempts.round.unresolved.clone_from(&resolved.unresolved);
            }
            // `Some`: a reply, or a failure that forbids a retry. `None`: another round may help.
            if let Some(result) = self.round(request, deadline, &mut attempts, resolved).await {
                return result.map_err(|failure| self.give_up(attempts, Some(failure)));
            }
            self.shared
                .connections
                .double_deadline_after(&attempts.round);
            let wait = back_off(&mut pause).max(std::mem::take(&mut attempts.retry_after));
            // When the next attempt would end, if it got only the shortest time that is worth trying.
            let next_attempt_end = Instant::now() + wait + self.shortest_attempt();
            // Gives up after about a second if no Raft daemon has taken a call, and in this round every address has refused the
            // connection, denied access, or is no Raft daemon.
            let is_hopeless =
                !attempts.reached_a_daemon && attempts.round.is_hopeless(begun, next_attempt_end);
            let next_round_end = Instant::now() + wait + self.shortest_round(request, &attempts);
            if is_hopeless || next_round_end >= deadline {
                return Err(self.give_up(attempts, None));
            }
            sleep(wait).await;
        }
    }

    /// Tries the request at one address after the other: first at the node that is known already, because that needs no name
    /// lookup, and then at the other endpoints. If a node names the leader, the leader is next, even if it was tried before.
    /// `looked_up` has the addresses of the endpoints, if the caller has just resolved them. Every failure is noted in
    /// `attempts`.
    ///
    /// Returns the reply, or a failure after which the request must not be sent again. `None`: no address gave either, or the
    /// time is nearly up.
    async fn round(
        &mut self,
        request: &Request,
        deadline: Instant,
        attempts: &mut Attempts,
        mut looked_up: Option<Resolved>,
    ) -> Option<Result<Reply, (SocketAddr, CallFailure)>> {
        // The addresses that are still to try. The last one is next.
        let mut to_try = Vec::from_iter(self.known_node());
        let (mut tried, mut has_listed_endpoints, mut redirects) = (Vec::new(), false, 0);
        // A query begins anew with each attempt. So a slow one needs longer attempts, once all nodes have had a short one.
        let is_slow_query = attempts.is_machine_slow && matches!(request, Request::Query { .. });
        loop {
            if self.is_too_late_for_attempt(attempts, deadline) {
                return None;
            }
            let Some(address) = to_try.pop() else {
                // The first time, the list is filled with the addresses of the endpoints. The second time, all were tried.
                if has_listed_endpoints {
                    return None;
                }
                has_listed_endpoints = true;
                to_try = self
                    .endpoint_addresses(deadline, attempts, looked_up.take())
                    .await;
                to_try.retain(|address| !tried.contains(address));
                // `pop` takes from the end.
                to_try.reverse();
                continue;
            };
            tried.push(address);
            // The time for connecting is shared among the remaining addresses.
            let addresses_left = to_try.len() + 1;
            let mut time_limit = request.time_limit();
            if is_slow_query {
                time_limit = time_limit.max(until(deadline) / 2);
            } else if attempts.silent.contains(&address) {
                // The network may be too slow for a large entry or answer. But the node may also hang, so the time grows in steps.
                let factor = 2u32.saturating_pow(attempts.repeated_silences + 1);
                let doubled = time_limit.saturating_mul(factor);
                time_limit = time_limit.max(doubled.min(until(deadline) / 2));
            }
            let half_time = Instant::now() + until(deadline).min(time_limit) / 2;
            let attempt = self.attempt(address, request, deadline, addresses_left, time_limit);
            let failure = match attempt.await {
                Ok(reply) => return Some(Ok(reply)),
                Err(failure) => {
                    self.retry_if_address_is_stale(address, request, failure, deadline)
                        .await
                }
            };
            attempts.note_failure(request, address, &failure);
            // A request that is not idempotent must not be sent again if the node may have executed it.
            let repeatable = request.may_repeat() || !failure.may_have_executed();
            if failure.is_final() || !repeatable {
                return Some(Err((address, failure)));
            }
            // This node has failed, so it is no longer the first choice.
            self.leader.take_if(|leader| leader.address == address);
            self.last_answered.take_if(|last| *last == address);
            if Instant::now() >= half_time {
                self.avoid(address);
                let kind = failure.refusal().map(|it| it.kind);
                attempts.is_machine_slow |= kind == Some(ErrorKind::StateMachineDown);
            }
            if let CallFailure::Refused(refusal) = failure
                && refusal.kind == ErrorKind::NotLeader
                && let Some(leader) = refusal.leader
                && leader.address != address
                && redirects < REDIRECTS_PER_ROUND_MAX
            {
                redirects += 1;
                // Puts the leader at the end of `to_try`, if we can connect to it.
                self.redirect(leader, deadline, &mut to_try).await;
            }
        }
    }

    /// A node of another cluster may have taken the address of an earlier leader. Only among the endpoints is such a node the user's
    /// mistake, and ends the request. Elsewhere its `failure` becomes one after which the other nodes are asked.
    async fn retry_if_address_is_stale(
        &mut self,
        address: SocketAddr,
        request: &Request,
        failure: CallFailure,
        deadline: Instant,
    ) -> CallFailure {
        if failure.refusal().map(|it| it.kind) != Some(ErrorKind::OtherCluster) {
            return failure;
        }
        (self.leader, self.last_answered) = (None, None);
        // These requests name their cluster, so the other one has not carried them out.
        let is_harmless = matches!(
            request,
            Request::RegisterSession | Request::PutEntry { .. } | Request::Query { .. }
        );
        let endpoints = resolve(&self.options.endpoints, until(deadline)).await;
        match is_harmless && !endpoints.addresses.contains(&address) {
            true => CallFailure::of_kind(ErrorKind::NotLeader, failure.reason()),
            false => failure,
        }
    }

    /// Makes `address` the last of the endpoints, for [`AVOID_TIME`].
    pub(crate) fn avoid(&self, address: SocketAddr) {
        locked(&self.shared.failed_at).insert(address, Instant::now());
    }

    /// Sorted by this, the addresses that are not avoided come first, and the one that has failed most recently comes last.
    pub(crate) fn avoided_since(&self, address: SocketAddr) -> Option<Instant> {
        let failed_at = locked(&self.shared.failed_at).get(&address).copied();
        failed_at.filter(|at| at.elapsed() < AVOID_TIME)
    }

    /// Whether too little time is left before `deadline` for another attempt to send a request.
    fn is_too_late_for_attempt(&self, attempts: &Attempts, deadline: Instant) -> bool {
        let min_left = match attempts.most_informative {
            // No attempt has failed yet, and even a very short one is better than none.
            None => Duration::ZERO,
            // A very short attempt would probably time out, and turn a clear "not written" into "outcome unknown".
            Some(_) => self.shortest_attempt(),
        };
        Instant::now() + min_left >= deadline
    }

    /// The leader if it is known, else the node that answered last.
    fn known_node(&mut self) -> Option<SocketAddr> {
        if let Some(leader) = &self.connecting_leader
            && self.shared.connections.has(leader.address)
        {
            self.leader = self.connecting_leader.take();
        }
        let leader = self.leader.as_ref().map(|leader| leader.address);
        leader.or(self.last_answered)
    }

    /// The addresses of all endpoints. They are looked up in each round, because a restarted container may have a new
    /// address.
    async fn endpoint_addresses(
        &mut self,
        deadline: Instant,
        attempts: &mut Attempts,
        looked_up: Option<Resolved>,
    ) -> Vec<SocketAddr> {
        let resolved = match looked_up {
            Some(resolved) => resolved,
            None => resolve(&self.options.endpoints, until(deadline)).await,
        };
        attempts.round.unresolved = resolved.unresolved;
        let mut addresses = resolved.addresses;
        // A new clone begins where another one has got an answer. Otherwise it would wait for all dead endpoints before that one.
        let answered = *locked(&self.shared.last_answered);
        let mut failed_at = locked(&self.shared.failed_at);
        failed_at.retain(|_, at| at.elapsed() < AVOID_TIME);
        addresses.sort_by_key(|it| (failed_at.get(it).copied(), Some(*it) != answered));
        addresses
    }

    /// Makes the leader that a node named the next address to try, which is the last one in the list. If we cannot connect to
    /// the leader, the list stays as it is, and one of the other nodes forwards the request.
    async fn redirect(&mut self, leader: Leader, deadline: Instant, to_try: &mut Vec<SocketAddr>) {
        let time_limit = self.shared.connections.share_of(until(deadline), 1);
        let connected = self.shared.connections.get(leader.address, time_limit);
        if connected.await.is_err() {
            return;
        }
        if !self.redirected {
            self.redirected = true;
            let (name, address) = (leader.name.clone(), leader.address);
            self.notify(Notice::Redirect { name, address });
        }
        to_try.retain(|address| *address != leader.address);
        to_try.push(leader.address);
        self.leader = Some(leader);
    }

    /// Sends a request to one address, once. `candidates` is the number of addresses that are still to try, this one included:
    /// they share the time for connecting. After a reply, remembers the node, its cluster, and the leader that the reply names.
    async fn attempt(
        &mut self,
        address: SocketAddr,
        request: &Request,
        deadline: Instant,
        candidates: usize,
        time_limit: Duration,
    ) -> Result<Reply, CallFailure> {
        let cluster_id = self.cluster_id();
        // `Via::Stream`: entries and queries normally travel on one gRPC stream that all users of the connection share. Large
        // ones get a call of their own.
        let call = |connection, left| exchange(connection, request, cluster_id, left, Via::Stream);
        let answer = self.call(address, deadline, candidates, time_limit, call);
        let reply = answer.await?;
        // Fails if the reply comes from another cluster than the earlier replies.
        self.pin_cluster(address, reply.cluster_id())?;
        // Only a change takes the lock that all clones share.
        if self.last_answered.replace(address) != Some(address) {
            *locked(&self.shared.last_answered) = Some(address);
        }
        if let Reply::PutEntry(reply) = &reply {
            self.last_entry = Some((address, reply.index));
        }
        // If another node leads, connects to it in the background, so that later requests can go there directly.
        self.preconnect_to_leader(address, &reply);
        Ok(reply)
    }

    /// Connects to one address and makes one gRPC call there. `send` gets the connection, and the time that it may take: at most
    /// `time_limit`. The time for connecting is shared among `candidates` addresses, so that a dead one does not use it all up.
    ///
    /// Unless the node itself refused the call, a failure closes the connection: the next call on it would fail or hang, too.
    pub(crate) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        address: SocketAddr,
        deadline: Instant,
        candidates: usize,
        time_limit: Duration,
        send: impl FnOnce(Calls, Duration) -> F,
    ) -> Result<T, CallFailure> {
        let connections = &self.shared.connections;
        let connect_deadline = connections.share_of(until(deadline), candidates);
        let connection = connections.get(address, connect_deadline).await?;
        let left = until(deadline).min(time_limit);
        let failure = match answer_or_failure(timeout(left, send(connection.clone(), left)).await) {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };
        let CallFailure::Refused(refusal) = &failure else {
            connections.close(address, Some(&connection));
            return Err(failure);
        };
        // Remembers a node that denies access, so that the client does not switch to it when a reply names it as the leader.
        // The client then stays with a follower, which forwards the requests.
        if failure.is_denial() {
            self.denied_by = Some(address);
        }
        // A refusal also names the node's cluster. An answer from the wrong cluster is the more important error.
        self.pin_cluster(address, &refusal.cluster_id)?;
        Err(failure)
    }

    /// Checks the cluster `id` in an answer of the node at `address`, so that a client never mixes two clusters. The client
    /// remembers (*pins*) the first id that it sees. An answer with another id is a failure. An empty id means that the answer
    /// names no cluster, and is accepted. (Rule: only the first introducer founds.)
    pub(crate) fn pin_cluster(
        &mut self,
        address: SocketAddr,
        id: &Bytes,
    ) -> Result<(), CallFailure> {
        if id.is_empty() {
            return Ok(());
        }
        let pinned = self.shared.cluster_id.get_or_init(|| id.clone());
        if id == pinned {
            return Ok(());
        }
        let (id, pinned) = (hex(id), hex(pinned));
        let sentence = format!(
            "{address} belongs to cluster {id}, and the first answer came from cluster {pinned}"
        );
        Err(CallFailure::of_kind(ErrorKind::OtherCluster, sentence))
    }

    /// Opens a connection to the leader in the background. The next call goes to the leader if the connection is open
    /// by then. So no call ever waits for an address that only the other nodes can reach.
    fn preconnect_to_leader(&mut self, answered: SocketAddr, reply: &Reply) {
        let Some(leader) = Leader::from_reference(reply.leader()) else {
            return;
        };
        // Stay away from a leader that was slow lately. A follower's answer to a query does not show that its leader works again.
        let may_hang =
            || matches!(reply, Reply::Query(_)) && self.avoided_since(leader.address).is_some();
        if leader.address == answered {
            self.leader = Some(leader);
        } else if self.denied_by != Some(leader.address) && !may_hang() {
            let connections = &self.shared.connections;
            connections.connect_in_background(leader.address);
            self.connecting_leader = Some(leader);
        }
    }

    /// Chooses the error for a request that got no answer. If an attempt may have written something, the
    /// error says that. Otherwise it is the failure that ended the request, or the most informative one
    /// before.
    fn give_up(&self, attempts: Attempts, end: Option<(SocketAddr, CallFailure)>) -> ClientError {
        let ended = end.or(attempts.most_informative);
        let Some((address, failure)) = attempts.maybe_executed else {
            return attempts.round.error(&self.options.endpoints, ended);
        };
        let mut cause = format!("{address}: {}", failure.reason());
        if let Some((last_address, last)) = &ended
            && *last_address != address
            && !matches!(last, CallFailure::Connect(_))
        {
            cause.push_str(&format!("; then {last_address}: {}", last.reason()));
        } else if let Some((_, earlier @ CallFailure::Refused(refusal))) = &ended
            && refusal.kind == ErrorKind::OutcomeUnknown
            && matches!(failure, CallFailure::Silent)
        {
            // The last attempt was too short for the node to say its reason again.
            cause.push_str(&format!("; before that: {}", earlier.reason()));
        }
        ClientError::OutcomeUnknown(cause)
    }
}

impl Attempts {
    /// Remembers the failure of one attempt.
    fn note_failure(&mut self, request: &Request, address: SocketAddr, failure: &CallFailure) {
        self.reached_a_daemon |=
            !matches!(failure, CallFailure::Connect(_)) && !failure.is_hopeless();
        self.round.failures.push((address, failure.clone()));
        if matches!(failure, CallFailure::Silent) && !self.silent.insert(address) {
            self.repeated_silences += 1;
        }
        if request.writes() && failure.may_have_executed() {
            self.maybe_executed = Some((address, failure.clone()));
        }
        self.retry_after = self.retry_after.max(failure.retry_after());
        let most = self.most_informative.as_ref();
        if failure.weight() >= most.map_or(0, |(_, most)| most.weight()) {
            self.most_informative = Some((address, failure.clone()));
        }
    }
}

/// [`exchange`] answers each request with its own reply; this would be a mistake in it.
pub(crate) fn wrong_reply_kind() -> ClientError {
    ClientError::Invalid("a reply of another kind than the request".to_owned())
}
