//! When the next call begins, and the callers of Leeky Raft.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use wire::calls::Calls;
use wire::raft::{ErrorKind, NodeReference, ResultKind};

use super::plan::{Operation, Plan, Through};
use super::tally::{Call, FailedCall, Tally};
use crate::basics::locked;
use crate::client::Client;
use crate::connection::{CONNECT_DEADLINE, Connections};
use crate::credentials::Credentials;
use crate::error::ClientError;
use crate::failure::{CallFailure, Leader};
use crate::request::{Reply, Request, Via, exchange};
use crate::retry::{PAUSE_MAX, PAUSE_MIN, back_off};

/// A timer may wake a free caller so much late. That does not count as waiting for the cluster.
const TIMER_DELAY: Duration = Duration::from_millis(2);

/// One phase of a run: filling, warming up, or measuring.
pub(super) struct Phase {
    pub(super) name: &'static str,
    /// How many of a hundred calls are GETs.
    reads: u8,
    /// Each call uses the next key, and not a random one.
    in_turn: bool,
    /// When the calls begin, and when the phase ends.
    pub(super) plan: Plan,
    /// A call that has waited so long for a free caller is given up.
    time_limit: Duration,
    pub(super) begun: Instant,
    next_call_number: AtomicU64,
    tally: Mutex<Tally>,
}

impl Phase {
    /// The phase that is measured begins now.
    pub(super) fn new(plan: &Plan, time_limit: Duration) -> Self {
        Self {
            name: plan.operation.name(),
            reads: plan.reads_percent(),
            in_turn: false,
            plan: plan.clone(),
            time_limit,
            begun: Instant::now(),
            next_call_number: AtomicU64::new(0),
            tally: Mutex::new(Tally::new()),
        }
    }

    /// The same load before that, whose figures do not count.
    pub(super) fn warm_up(plan: &Plan, time_limit: Duration) -> Self {
        let plan = Plan {
            duration: plan.warm_up,
            operations: None,
            ..plan.clone()
        };
        Self {
            name: "warm-up",
            ..Self::new(&plan, time_limit)
        }
    }

    /// Puts every key once, as fast as the callers can.
    pub(super) fn fill(plan: &Plan, time_limit: Duration) -> Self {
        let plan = Plan {
            operation: Operation::Put,
            operations: Some(plan.keys),
            rate: None,
            ..plan.clone()
        };
        Self {
            name: "fill",
            in_turn: true,
            ..Self::new(&plan, time_limit)
        }
    }

    /// The duration for the rate, when the phase has ended at `ended`. If it had a set time, this is that time, or the
    /// time until the last success if that came later. A call that hangs longer does not lower the rate.
    pub(super) fn elapsed(&self, ended: Instant) -> Duration {
        let end = match self.plan.operations {
            Some(_) => ended,
            // Calls that were in progress then were awaited, and count.
            None => {
                let end = self.begun + self.plan.duration;
                self.tally().last.map_or(end, |last| last.max(end))
            }
        };
        end - self.begun
    }

    /// Gives a free caller of the benchmark its next call, and the time from which the latency of that call counts. `None`: the phase
    /// is over.
    ///
    /// Without a rate, each call begins at once. With a rate, call number n is due n / rate seconds after the beginning, and this
    /// waits until then. Its latency counts from that time, even if all callers were busy then. So the latencies include the waiting
    /// that a slow answer causes to later calls.
    async fn next(&self) -> Option<(Call, Instant)> {
        let number = self.next_call_number.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let due = self.plan.rate.map_or(now, |rate| {
            self.begun + Duration::from_secs_f64(number as f64 / f64::from(rate))
        });
        let is_over = match self.plan.operations {
            // The phase has a fixed number of calls. Failed calls count, too.
            Some(operations) => number >= operations,
            // The phase has a fixed duration. Call 0 is always made, even if this task starts only after that duration.
            None => number > 0 && due >= self.begun + self.plan.duration,
        };
        if is_over {
            return None;
        }
        let mut counts_from = due;
        if due > now {
            sleep_until(due).await;
            let woken = Instant::now();
            // A timer is always a little late. That is no latency of the cluster.
            if woken - due < TIMER_DELAY {
                counts_from = woken;
            }
        } else if due < now && number >= u64::from(self.plan.callers) {
            // The call is late because all callers were busy. The first call of each caller is exempt: its task has just started.
            self.tally().late += 1;
        }
        Some((self.call(number), counts_from))
    }

    fn call(&self, number: u64) -> Call {
        if self.in_turn {
            return Call::Put(number);
        }
        let key = rand::random_range(0..self.plan.keys);
        match rand::random_range(0..100) < self.reads {
            true => Call::Get(key),
            false => Call::Put(key),
        }
    }

    /// No task holds this lock across an await.
    pub(super) fn tally(&self) -> MutexGuard<'_, Tally> {
        locked(&self.tally)
    }

    /// Why nothing succeeded, if nothing did.
    pub(super) fn failure(&self) -> Option<ClientError> {
        self.tally().failure(self.reads < 100)
    }
}

/// A caller: sends one call after another.
pub(super) trait Caller: Send + Sized + 'static {
    /// Sends one call. Returns whether the key exists.
    fn call(&mut self, call: Call) -> impl Future<Output = Result<bool, FailedCall>> + Send;

    /// Waits a little after a failed call.
    fn recover(&mut self, failed_call: FailedCall) -> impl Future<Output = ()> + Send;
}

/// The task of one caller (a worker of the benchmark): sends one call after another until the phase, such as the warm-up, is
/// over. Counts each result in the statistics (`tally`) of the phase. Returns the caller, for the next phase.
pub(super) async fn work<C: Caller>(mut caller: C, phase: Arc<Phase>) -> C {
    while let Some((call, due)) = phase.next().await {
        // With `--rate`, each call has a planned start time (`due`). If the timeout has passed since then, the call is not sent.
        if due.elapsed() > phase.time_limit {
            phase.tally().failed(&FailedCall::NotBegun);
            // Nothing else on this path waits, so let the other tasks run.
            yield_now().await;
            continue;
        }
        let result = caller.call(call).await;
        let now = Instant::now();
        match result {
            Ok(key_exists) => phase.tally().succeeded(call, now - due, now, key_exists),
            Err(failed_call) => {
                phase.tally().failed(&failed_call);
                // Pauses, and may switch to another node.
                caller.recover(failed_call).await;
            }
        }
    }
    caller
}

/// What all callers know.
pub(super) struct Settings {
    pub(super) plan: Plan,
    /// The value that is put.
    pub(super) value: Bytes,
    pub(super) timeout: Duration,
    pub(super) cluster_id: Bytes,
    pub(super) endpoints: Vec<SocketAddr>,
}

impl Settings {
    /// The node of each connection that the plan asks for: all `targets` in turn.
    pub(super) fn nodes_to_connect(&self, targets: &[SocketAddr]) -> Vec<SocketAddr> {
        let count = self.plan.connections(targets.len()).into();
        targets.iter().copied().cycle().take(count).collect()
    }

    /// The command or the query for the key-value store.
    fn command_text(&self, call: Call) -> Bytes {
        match call {
            Call::Get(key) => format!("GET bench-{key}").into(),
            Call::Put(key) => [format!("PUT bench-{key} ").as_bytes(), &self.value]
                .concat()
                .into(),
        }
    }
}

/// The value that is put, of random letters.
pub(super) fn value_of(plan: &Plan) -> Bytes {
    let letters = (0..plan.value_bytes).map(|_| rand::random_range(b'a'..=b'z'));
    letters.collect()
}

/// Whether the key exists, by the answer of the state machine.
fn found(call: Call, kind: ResultKind, data: Bytes) -> Result<bool, FailedCall> {
    match (kind, call) {
        (ResultKind::Ok, _) => Ok(true),
        (ResultKind::NotFound, Call::Get(_)) => Ok(false),
        (ResultKind::Rejected | ResultKind::NotFound, _) => Err(FailedCall::Rejected(data)),
        (ResultKind::AlreadyApplied | ResultKind::Unspecified, _) => {
            Err(FailedCall::UnexpectedKind)
        }
    }
}

/// Calls through the library: with its retries, and on the stream that its clones share.
pub(super) struct LibraryCaller {
    pub(super) client: Client,
    pub(super) settings: Arc<Settings>,
}

impl Caller for LibraryCaller {
    async fn call(&mut self, call: Call) -> Result<bool, FailedCall> {
        let words = self.settings.command_text(call);
        let answer = match call {
            Call::Get(_) => {
                let reply = self.client.query(words, self.settings.plan.stale).await;
                reply.map(|reply| (reply.kind(), reply.data))
            }
            Call::Put(_) => {
                let reply = self.client.put_entry(words).await;
                reply.map(|reply| (reply.kind(), reply.data))
            }
        };
        let (kind, data) = answer.map_err(FailedCall::Error)?;
        found(call, kind, data)
    }

    async fn recover(&mut self, failed_call: FailedCall) {
        if let FailedCall::Error(_) = failed_call {
            sleep(PAUSE_MAX).await;
        }
    }
}

/// Sends unary calls, and repeats none.
#[derive(Clone)]
pub(super) struct UnaryCaller {
    settings: Arc<Settings>,
    /// Some callers share a connection to each node.
    connections: Arc<Connections>,
    /// The node that gets the next call.
    node: SocketAddr,
    /// The session's id, and the next sequence.
    session: Option<(u64, u64)>,
    pause: Duration,
}

/// Creates the workers (*callers*) of a benchmark that uses unary gRPC calls. Opens as many connections as the plan says,
/// round-robin over the `targets`, and shares the connections evenly among the callers.
pub(super) async fn unary_callers(
    settings: &Arc<Settings>,
    credentials: &Credentials,
    targets: &[SocketAddr],
) -> Vec<UnaryCaller> {
    let mut connected = Vec::new();
    for node in settings.nodes_to_connect(targets) {
        let connections = Arc::new(Connections::new(credentials.clone()));
        // Connects before the measurement begins. An error is ignored here: the first call tries again, and counts its failure.
        let _ = connections.get(node, CONNECT_DEADLINE).await;
        connected.push(UnaryCaller {
            settings: settings.clone(),
            connections,
            node,
            session: None,
            pause: PAUSE_MIN,
        });
    }
    // `cycle` clones the callers, and each clone shares the connection of its original.
    let callers = connected.into_iter().cycle();
    callers.take(settings.plan.callers.into()).collect()
}

impl Caller for UnaryCaller {
    async fn call(&mut self, call: Call) -> Result<bool, FailedCall> {
        let node = self.node;
        let answer = timeout(self.settings.timeout, self.exchange(call)).await;
        let answer = answer.unwrap_or(Err(CallFailure::Silent));
        let (kind, data) = answer.map_err(|failure| FailedCall::Failed(node, failure))?;
        self.pause = PAUSE_MIN;
        found(call, kind, data)
    }

    /// Prepares a benchmark worker for its next call after a failed one, and backs off. If the node answered with an error, the
    /// worker drops an expired session, or follows the redirect to the leader. After any other failure, such as a timeout, it
    /// closes the connection and moves on to the next endpoint.
    async fn recover(&mut self, failed_call: FailedCall) {
        let FailedCall::Failed(node, failure) = failed_call else {
            // The node and the connection work, for example the state machine has rejected the command. There is nothing to
            // repair.
            return;
        };
        let wait = back_off(&mut self.pause).max(failure.retry_after());
        if let CallFailure::Refused(refusal) = failure {
            if refusal.kind == ErrorKind::SessionExpired {
                // The next PUT registers a new session.
                self.session = None;
            }
            if let (ErrorKind::NotLeader, Some(leader)) = (refusal.kind, refusal.leader) {
                self.node = leader.address;
            }
        } else {
            // `None`: closes whichever connection to this node is open now.
            self.connections.close(node, None);
            let endpoints = &self.settings.endpoints;
            let position = endpoints.iter().position(|endpoint| *endpoint == node);
            let next = position.map_or(0, |position| (position + 1) % endpoints.len());
            self.node = endpoints[next];
        }
        sleep(wait).await;
    }
}

impl UnaryCaller {
    /// Sends one GET or PUT of the benchmark to the present node as a unary gRPC call. Returns what the state machine answers.
    async fn exchange(&mut self, call: Call) -> Result<(ResultKind, Bytes), CallFailure> {
        let connection = self.connections.get(self.node, CONNECT_DEADLINE).await?;
        let (command, stale) = (self.settings.command_text(call), self.settings.plan.stale);
        let request = match call {
            Call::Get(_) => Request::Query {
                query: command,
                stale,
            },
            Call::Put(_) => {
                let (session, sequence) = match self.settings.plan.session {
                    true => self.next_sequence(&connection).await?,
                    // Session 0 means that the entry has no session.
                    false => (0, 0),
                };
                Request::PutEntry {
                    entry: command,
                    session,
                    sequence,
                    // The node may forget the results of lower sequence numbers: this worker sends one entry at a time, and
                    // repeats none.
                    acked_below: sequence,
                }
            }
        };
        let reply = self.ask(&connection, request).await?;
        // If the benchmark sends to the leader, later calls go to the leader that this reply names.
        self.follow_leader(reply.leader());
        match reply {
            Reply::Query(reply) => Ok((reply.kind(), reply.data)),
            Reply::PutEntry(reply) => Ok((reply.kind(), reply.data)),
            _ => Err(CallFailure::NoRaftDaemon("another answer".to_owned())),
        }
    }

    async fn ask(&self, calls: &Calls, request: Request) -> Result<Reply, CallFailure> {
        let (cluster_id, left) = (self.settings.cluster_id.clone(), self.settings.timeout);
        let reply = exchange(calls.clone(), &request, cluster_id, left, Via::UnaryCall).await;
        reply.map_err(|status| CallFailure::from_status(&status))
    }

    /// The session and the next sequence in it; the first one opens the session.
    async fn next_sequence(&mut self, calls: &Calls) -> Result<(u64, u64), CallFailure> {
        let (session, sequence) = match self.session {
            Some(session) => session,
            None => match self.ask(calls, Request::RegisterSession).await? {
                Reply::RegisterSession(reply) => (reply.session, 1),
                _ => return Err(CallFailure::NoRaftDaemon("another answer".to_owned())),
            },
        };
        self.session = Some((session, sequence + 1));
        Ok((session, sequence))
    }

    /// If the reply names another leader, the next calls go there as soon as there is a connection. No call waits for a
    /// leader that only the other nodes can reach.
    fn follow_leader(&mut self, leader: Option<&NodeReference>) {
        let leader = leader.filter(|_| self.settings.plan.through == Through::Leader);
        let Some(Leader { address, .. }) = Leader::from_reference(leader) else {
            return;
        };
        if self.connections.has(address) {
            self.node = address;
        } else {
            self.connections.connect_in_background(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::plan::tests::plan;
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn as_many_calls_as_operations_and_none_after_the_time() {
        let phase = Phase::fill(&plan("put --keys 3"), PATIENCE);
        for key in 0..3 {
            assert_matches!(phase.next().await, Some((Call::Put(next), _)) if next == key);
        }
        assert!(phase.next().await.is_none());
        let mut phase = Phase::new(&plan("put --duration 1s"), PATIENCE);
        assert!(phase.next().await.is_some());
        phase.begun -= Duration::from_secs(1);
        assert!(phase.next().await.is_none());
        // If this machine is busy, the time may be over before the first call.
        phase.next_call_number = AtomicU64::new(0);
        assert!(phase.next().await.is_some());
    }

    #[tokio::test]
    async fn as_many_gets_as_the_plan_says() {
        let mut phase = Phase::new(&plan("mixed --reads 90%"), PATIENCE);
        let is_get = |phase: &Phase| matches!(phase.call(0), Call::Get(_));
        let gets = (0..10_000).filter(|_| is_get(&phase)).count();
        assert!((8700..9300).contains(&gets), "{gets}");
        for reads in [0, 100] {
            phase.reads = reads;
            assert!((0..1000).all(|_| is_get(&phase) == (reads == 100)));
        }
    }

    #[tokio::test]
    async fn a_call_counts_from_the_time_at_which_it_should_have_begun() {
        let second = Duration::from_secs(1);
        let mut phase = Phase::new(&plan("put --rate 10 --callers 1 --duration 1s"), PATIENCE);
        // The only caller was busy for a second, and for longer than the phase lasts.
        phase.begun -= second;
        for tenth in 0..10 {
            let (_, since) = phase.next().await.into_iter().next().unzip();
            assert_eq!(since, Some(phase.begun + second / 10 * tenth));
        }
        assert!(phase.next().await.is_none());
        assert_eq!(phase.tally().late, 9);
        // A free caller waits until its call is due.
        let phase = Phase::new(&plan("put --rate 10 --operations 2"), PATIENCE);
        for _ in 0..2 {
            phase.next().await;
        }
        assert!(phase.begun.elapsed() >= second / 10);
        assert_eq!(phase.tally().late, 0);
    }

    #[test]
    fn a_call_that_hangs_beyond_the_time_does_not_thin_out_the_others() {
        let time = Duration::from_secs(2);
        let phase = Phase::new(&plan("put --duration 2s"), PATIENCE);
        let (begun, took) = (phase.begun, Duration::from_millis(1));
        let succeeded = |at| phase.tally().succeeded(Call::Put(0), took, at, true);
        succeeded(begun + time / 2);
        assert_eq!(phase.elapsed(begun + time * 3), time);
        succeeded(begun + time + took);
        assert_eq!(phase.elapsed(begun + time * 3), time + took);
    }
}
