//! The gRPC service around the engine: it checks fields, runs one call at a time, and uses the storage only on
//! threads that may block.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufReader};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use crc32c::Crc32cReader;
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::sync::{Mutex, OwnedMutexGuard, Semaphore, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{debug, info, warn};
use wire::listen::Call;
use wire::state_machine as proto;
use wire::state_machine::state_machine_server::StateMachine;
use wire::task::spawn_blocking;

use crate::engine::{
    self, Applied, Batch, BatchEntry, Engine, Failure, Handshake, PROTOCOL, Unsynced, bytes_of,
};
use crate::header::Binding;
use crate::history::History;
use crate::limits::{
    EXECUTE_WAIT, Limits, MANY_QUERIES, MAX_QUERIES, MAX_QUERY_THREADS, MAX_WAITING_QUERIES,
    MAX_WATCHES, QUICK_BYTES, SYNC_REST, SYNC_REST_MAX, TURN_WAIT,
};
use crate::panics::{catch_panic, locked};
use crate::refusal::Refusal;
use crate::watches::{Replies, Waiters};
use crate::{DurableStateMachine, Entry, Outcome, StorageError};

/// What a call can read while a batch is being applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Progress {
    pub epoch: u64,
    pub applied_index: u64,
    binding: Option<Binding>,
}

impl Progress {
    fn of(engine: &Engine) -> Self {
        Self {
            epoch: engine.epoch(),
            applied_index: engine.header().applied_index,
            binding: engine.header().binding,
        }
    }
}

/// A machine behind gRPC. Clones are cheap, and are the same machine.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) shared: Arc<ServiceState>,
}

/// What all calls and tasks of one [`Service`] share.
pub(crate) struct ServiceState {
    pub machine: Arc<dyn DurableStateMachine>,
    pub limits: Limits,
    /// See [`version_of`].
    version: String,
    nonce: u64,
    engine: Arc<Mutex<Engine>>,
    pub progress: watch::Sender<Progress>,
    /// The latest epoch alone, for those who need not hear of each batch.
    pub epoch: watch::Sender<u64>,
    /// The largest epoch that a waiting handshake wants to open. A restore ends when it sees a larger epoch than its
    /// own.
    pub wanted_epoch: watch::Sender<u64>,
    /// Set when the server is about to end: all snapshots stop.
    pub ending: watch::Sender<bool>,
    /// Allows one snapshot to be sent at a time.
    pub sending: Arc<Semaphore>,
    /// Why the machine may not be used any more; never cleared.
    failed: watch::Sender<Option<StorageError>>,
    unsynced: watch::Sender<Unsynced>,
    /// Held by the one sync that runs. The value says whether the last one had no room.
    syncing: Mutex<bool>,
    /// A permit for each thread that answers queries.
    pub query_threads: Arc<Semaphore>,
    /// A permit for each of these threads whose caller still waits.
    pub queries_running: Semaphore,
    /// A permit for each query that runs or waits.
    pub queries_admitted: Arc<Semaphore>,
    history: Arc<std::sync::Mutex<History>>,
    /// A permit for each open watch.
    pub watchers: Arc<Semaphore>,
    pub waiters: std::sync::Mutex<Waiters>,
}

impl ServiceState {
    /// Recent changes, for watches. Hold this lock only briefly.
    pub fn history(&self) -> std::sync::MutexGuard<'_, History> {
        locked(&self.history)
    }
}

impl Service {
    /// Opens the state machine, and creates the locks, limits and channels that its gRPC calls share. The [`Engine`] is what applies
    /// log entries to the machine. Starts no task. A panic of the storage becomes an error.
    pub fn open(
        machine: Arc<dyn DurableStateMachine>,
        limits: Limits,
    ) -> Result<Self, StorageError> {
        let engine = catch_panic(|| Engine::open(machine.clone(), limits));
        let engine = engine.map_err(storage_panicked)??;
        let progress = Progress::of(&engine);
        let shared = ServiceState {
            version: version_of(&*machine),
            machine,
            limits,
            // A random id of this process, by which the Raft daemon notices a restart.
            nonce: rand::random(),
            // For watches: the recent changes, a permit for each open watch, and the watches that wait for a change.
            history: engine.history(),
            watchers: Arc::new(Semaphore::new(MAX_WATCHES)),
            waiters: std::sync::Mutex::default(),
            engine: Arc::new(Mutex::new(engine)),
            // `progress` has the applied index. An epoch is the number of a connection of the daemon: `epoch` is the present one, and
            // `wanted_epoch` that of a handshake which waits for the engine.
            progress: watch::Sender::new(progress),
            epoch: watch::Sender::new(progress.epoch),
            wanted_epoch: watch::Sender::new(0),
            // Becomes true at shutdown.
            ending: watch::Sender::new(false),
            // One outgoing snapshot at a time.
            sending: Arc::new(Semaphore::new(1)),
            // A fatal storage error; how much is not on disk yet; and the lock that allows one sync at a time.
            failed: watch::Sender::new(None),
            unsynced: watch::Sender::new(Unsynced::Nothing),
            syncing: Mutex::new(false),
            query_threads: Arc::new(Semaphore::new(MAX_QUERY_THREADS)),
            queries_running: Semaphore::new(MAX_QUERIES),
            queries_admitted: Arc::new(Semaphore::new(MAX_WAITING_QUERIES)),
        };
        let shared = Arc::new(shared);
        Ok(Self { shared })
    }

    pub fn nonce(&self) -> u64 {
        self.shared.nonce
    }

    /// The applied index, and the last index that is on disk.
    pub async fn indices(&self) -> (u64, u64) {
        let engine = self.shared.engine.lock().await;
        (engine.header().applied_index, engine.durable_index())
    }

    /// Ends all snapshot transfers; the other side gets an error.
    pub fn end_transfers(&self) {
        self.shared.ending.send_replace(true);
    }

    /// The failure of the machine, if it has failed.
    pub fn failed(&self) -> Option<StorageError> {
        self.shared.failed.borrow().clone()
    }

    /// Waits until the machine fails, and returns the failure.
    pub async fn failure(&self) -> StorageError {
        let mut failed = self.shared.failed.subscribe();
        let failed = failed.wait_for(Option::is_some).await;
        match failed.ok().and_then(|error| error.clone()) {
            Some(error) => error,
            // Unreachable: the sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }

    /// The background task that syncs the state machine's commits to disk, until the storage fails. Between syncs it calls `tidy`,
    /// which compacts the machine's files, and returns after which time it wants to be called again, if at all.
    pub async fn sync_when_dirty(self) {
        let mut pause = self.shared.limits.sync_after;
        let mut unsynced = self.shared.unsynced.subscribe();
        // The previous process may have left files to compact.
        let mut compact_after = Some(pause);
        loop {
            // Compaction also waits at least `pause`, which leaves the disk to the node's Raft log meanwhile.
            let idle_limit = compact_after.map_or(Duration::MAX, |after| after.max(pause));
            let next_commit = unsynced.wait_for(|amount| *amount > Unsynced::Nothing);
            // No commit came in time: compact instead.
            if timeout(idle_limit, next_commit).await.is_err() {
                compact_after = self.tidy().await;
                continue;
            }
            // Let more commits gather. The timeout is the normal way for this wait to end.
            let _ = timeout(pause, unsynced.wait_for(|amount| *amount >= Unsynced::Much)).await;
            let began = Instant::now();
            match self.sync().await {
                Ok(None) => {
                    compact_after = self.tidy().await;
                    pause = rest_after_sync(began.elapsed()).max(self.shared.limits.sync_after);
                }
                // The disk is full. Try again later.
                Ok(Some(_no_room)) => tokio::time::sleep(pause).await,
                // The storage has failed. The service has recorded that, and shuts down.
                Err(_) => return,
            }
        }
    }

    /// Syncs all commits of before this call, while batches go on. If the disk has no room now, returns a sentence
    /// about that.
    pub async fn sync(&self) -> Result<Option<String>, Status> {
        // The sync runs to its end, even if the caller gives up. So the next one begins after it, and only if it did
        // not fail.
        let ended = wire::task::spawn(self.clone().sync_exclusively()).await;
        ended.unwrap_or_else(|error| Err(self.status(StorageError::new(error).into())))
    }

    /// Waits until no other sync runs, and then syncs to disk what the state machine has committed so far. Returns `Some` with a
    /// message if the disk is too full for that, and `None` on success.
    async fn sync_exclusively(self) -> Result<Option<String>, Status> {
        let mut had_no_room = self.shared.syncing.lock().await;
        let no_room = self.sync_commits().await?;
        if let (false, Some(why)) = (*had_no_room, &no_room) {
            warn!(
                "[STATEMACHINE] the latest changes stay in memory until there is room for them: {why}"
            );
        }
        *had_no_room = no_room.is_some();
        Ok(no_room)
    }

    /// The engine, which applies batches of log entries, is locked only twice and briefly: to ask which commits are unsynced, and to
    /// mark them as synced. During the slow sync in between, further batches can be applied.
    async fn sync_commits(&self) -> Result<Option<String>, Status> {
        let engine = self.shared.engine.clone().lock_owned().await;
        // The machine may have failed while this waited.
        self.check_not_failed()?;
        let to_sync = self.with_engine(engine, |engine| Ok(engine.to_sync()));
        // `?` passes on a failure of the machine. The inner `Err` is the message that the disk is full.
        let commits = match to_sync.await? {
            // Everything is synced already.
            Ok(None) => return Ok(None),
            Ok(Some(commits)) => commits,
            Err(no_room) => return Ok(Some(no_room)),
        };
        let machine = self.shared.machine.clone();
        let synced = self.blocking(move || Ok(engine::sync(&*machine)?));
        if let Some(no_room) = synced.await? {
            return Ok(Some(no_room));
        }
        let engine = self.shared.engine.clone().lock_owned().await;
        let mark_synced = move |engine: &mut Engine| {
            engine.synced_up_to(commits);
            Ok(None)
        };
        self.with_engine(engine, mark_synced).await
    }

    /// Lets the machine tidy, and returns after which time it has more to do. If too much is unsynced, batches wait for each call as
    /// they do for a sync.
    async fn tidy(&self) -> Option<Duration> {
        loop {
            // Whoever waits for this lock gets it before the next call.
            let _syncing = self.shared.syncing.lock().await;
            self.check_not_failed().ok()?;
            let machine = self.shared.machine.clone();
            let tidied = self.blocking(move || Ok(machine.tidy()?)).await;
            // An error has ended the machine already.
            let after = tidied.ok()??;
            if !after.is_zero() {
                return Some(after);
            }
        }
    }

    pub(crate) fn check_not_failed(&self) -> Result<(), Refusal> {
        match &*self.shared.failed.borrow() {
            Some(error) => Err(Refusal::Stopping(error.to_string())),
            None => Ok(()),
        }
    }

    /// Refuses every epoch but the latest, without waiting for a batch. Epoch 0 is always refused: it means that there was no
    /// handshake yet.
    pub(crate) fn check_epoch(&self, given: u64) -> Result<(), Refusal> {
        let latest = self.shared.progress.borrow().epoch;
        match given == latest && given != 0 {
            true => Ok(()),
            false => Err(Refusal::StaleEpoch { given, latest }),
        }
    }

    /// Waits until the previous call has ended, and locks the engine.
    pub(crate) async fn lock_engine(
        &self,
        wait: Duration,
    ) -> Result<OwnedMutexGuard<Engine>, Refusal> {
        self.check_not_failed()?;
        let turn = timeout(wait, self.shared.engine.clone().lock_owned()).await;
        // The previous call may have failed the machine.
        self.check_not_failed()?;
        turn.map_err(|_| Refusal::Busy)
    }

    /// A restore holds the lock for as long as its stream takes. This tells it to end, because a new epoch is about
    /// to begin. A handshake that will be refused does not end a restore.
    fn interrupt_restore_for(&self, call: &Handshake) {
        let now = *self.shared.progress.borrow();
        let ours = now.binding.is_none_or(|bound| bound == call.binding);
        if ours && call.epoch > now.epoch && call.speaks_our_protocol() {
            let wanted = &self.shared.wanted_epoch;
            wanted.send_modify(|wanted| *wanted = call.epoch.max(*wanted));
        }
    }

    /// Runs `work` on a thread that may block. It runs to its end and keeps the lock, even if the caller hangs up, so
    /// the next call finds the work complete.
    pub(crate) async fn with_engine<T: Send + 'static>(
        &self,
        engine: OwnedMutexGuard<Engine>,
        work: impl FnOnce(&mut Engine) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Status> {
        let service = self.clone();
        self.blocking(move || service.with_engine_here(engine, work))
            .await
    }

    /// Runs `work` on this thread.
    fn with_engine_here<T>(
        &self,
        mut engine: OwnedMutexGuard<Engine>,
        work: impl FnOnce(&mut Engine) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let result = guarded(|| work(&mut engine));
        if let Err(Failure::Storage(error)) = &result {
            // Record the failure before the lock is released, so that no other call can begin.
            self.fail(error.clone());
        }
        self.shared.progress.send_replace(Progress::of(&engine));
        publish(&self.shared.epoch, engine.epoch());
        publish(&self.shared.unsynced, engine.unsynced());
        result
    }

    /// Runs `work`, which needs no lock, on a thread that may block.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Status> {
        let run = spawn_blocking(|| guarded(work)).await;
        let result = run.unwrap_or_else(|error| Err(StorageError::new(error).into()));
        result.map_err(|failure| self.status(failure))
    }

    fn fail(&self, error: StorageError) {
        self.shared.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(error);
            first
        });
    }

    pub(crate) fn status(&self, failure: Failure) -> Status {
        match failure {
            Failure::Refused(refusal) => refusal.into(),
            Failure::Storage(error) => {
                self.fail(error.clone());
                Refusal::Stopping(error.to_string()).into()
            }
        }
    }

    /// Backpressure, while too many commits are only in memory: waits for the running sync. If the last sync had no room, another one
    /// must succeed. A quota can refuse each sync while the disk shows room, and further batches would fill the memory.
    async fn wait_for_sync(&self) -> Result<(), Status> {
        let had_no_room = *self.shared.syncing.lock().await;
        if had_no_room && let Some(why) = self.sync().await? {
            return Err(Refusal::NoRoom(why).into());
        }
        Ok(())
    }

    /// Handles a batch of committed log entries from the Raft daemon: validates it, waits for the lock of the engine, applies the
    /// batch to the state machine, and returns the outcomes. A small batch runs on this async thread if the machine says that it will
    /// not block (`is_quick`), which saves a thread switch. Other batches run on a blocking thread.
    async fn execute_batch(
        &self,
        call: proto::ExecuteRequest,
    ) -> Result<proto::ExecuteReply, Status> {
        let batch = read_batch(call, &self.shared.limits)
            .inspect_err(|refusal| warn!("[STATEMACHINE] [EXECUTE-X] {refusal}"))?;
        // The reply names the daemon's connection (`epoch`), and this process by a random id (`nonce`).
        let (epoch, nonce) = (batch.epoch, self.shared.nonce);
        let began = Instant::now();
        if *self.shared.unsynced.borrow() == Unsynced::TooMuch {
            self.check_epoch(epoch)?;
            let waited = timeout(EXECUTE_WAIT, self.wait_for_sync()).await;
            waited.map_err(|_| Refusal::Busy)??;
        }
        // Both waits share one time limit, so that the daemon hears "busy" before it gives up the call.
        let wait = EXECUTE_WAIT.saturating_sub(began.elapsed());
        let engine = self.lock_engine(wait).await?;
        let is_small = bytes_of(&batch.entries) <= QUICK_BYTES;
        let is_quick = is_small && self.shared.machine.is_quick();
        let work = move |engine: &mut Engine| {
            let outcomes = engine.execute(&batch);
            log_execute(&batch, &outcomes);
            let indices = batch.entries.iter().map(|entry| entry.entry.index);
            let outcomes = indices.zip(outcomes?);
            Ok(proto::ExecuteReply {
                epoch,
                nonce,
                outcomes: outcomes.map(outcome).collect(),
                applied_index: engine.header().applied_index,
                durable_index: engine.durable_index(),
                // When the machine's next timer is due; 0 means that it has none.
                wake_at_log_time_ms: engine.timer_ms().unwrap_or(0),
                state_hash: engine.state_hash(),
            })
        };
        if !is_quick {
            return self.with_engine(engine, work).await;
        }
        let reply = self.with_engine_here(engine, work);
        reply.map_err(|failure| self.status(failure))
    }

    /// Serves a gRPC stream on which the Raft daemon sends batches of log entries: applies each batch, and yields its reply before it
    /// reads the next. The stream ends at the first error, when the daemon closes it, or between two batches at shutdown (`ending`).
    fn batches(
        self,
        calls: Streaming<proto::ExecuteRequest>,
    ) -> BoxStream<'static, Result<proto::ExecuteReply, Status>> {
        let ending = self.shared.ending.subscribe();
        let state = (self, calls, ending);
        let replies = stream::try_unfold(state, |(service, mut calls, mut ending)| async move {
            let call = tokio::select! {
                call = calls.message() => call?,
                _ = ending.wait_for(|ending| *ending) => None,
            };
            let Some(call) = call else { return Ok(None) };
            let reply = service.execute_batch(call).await?;
            Ok(Some((reply, (service, calls, ending))))
        });
        replies.boxed()
    }
}

#[tonic::async_trait]
impl StateMachine for Service {
    /// The first gRPC call on each connection of the Raft daemon. The call has an *epoch*, a fencing token that is higher for each new
    /// connection; calls with an older epoch are refused from now on. The reply tells the daemon what this state machine has applied,
    /// and what it supports.
    async fn handshake(
        &self,
        request: Request<proto::HandshakeRequest>,
    ) -> Result<Response<proto::HandshakeReply>, Status> {
        let caller = request.extensions().get::<Arc<Call>>().cloned();
        let call = read_handshake(&request.into_inner())?;
        // A snapshot that an older connection is installing holds the engine's lock. Tell it to give up.
        self.interrupt_restore_for(&call);
        let engine = self.lock_engine(TURN_WAIT).await?;
        let open_epoch = move |engine: &mut Engine| {
            let opened = engine.handshake(&call);
            if let Err(Failure::Refused(refusal)) = &opened {
                warn!("[STATEMACHINE] [HANDSHAKE-X] {refusal}");
            }
            opened.map(|()| (*engine.header(), engine.timer_ms()))
        };
        let (header, timer_ms) = self.with_engine(engine, open_epoch).await?;
        if let Some(caller) = caller {
            // At its connection limit the server closes connections to admit new ones. Exempt the daemon's.
            caller.connection().keep();
        }
        info!(
            "[STATEMACHINE] [HANDSHAKE] epoch {} is open for node {:032x} of cluster {:032x}, at \
             index {}",
            call.epoch, call.binding.node_id, call.binding.cluster_id, header.applied_index
        );
        let (machine, limits) = (&self.shared.machine, &self.shared.limits);
        let formats = machine.snapshot_formats().iter();
        Ok(Response::new(proto::HandshakeReply {
            protocol: PROTOCOL,
            // A random id of this process, by which the daemon notices a restart.
            nonce: self.nonce(),
            applied_index: header.applied_index,
            applied_term: header.applied_term,
            durable: machine.durable(),
            cluster_id: wire::id_bytes(call.binding.cluster_id),
            name: machine.name().to_owned(),
            version: self.shared.version.clone(),
            snapshot_formats: formats.map(ToString::to_string).collect(),
            max_batch_bytes: limits.max_batch_bytes,
            max_batch_entries: limits.max_batch_entries,
            // The outcomes of entries up to this index are no longer stored.
            results_floor: header.results_floor,
            execute_stream: true,
            // When the machine's next timer is due; 0 means that it has none.
            wake_at_log_time_ms: timer_ms.unwrap_or(0),
            // The versions of its behaviour that the machine can run, for rolling upgrades.
            version_min: *machine.versions().start(),
            version_max: *machine.versions().end(),
            max_queries: MANY_QUERIES,
        }))
    }

    async fn execute(
        &self,
        request: Request<proto::ExecuteRequest>,
    ) -> Result<Response<proto::ExecuteReply>, Status> {
        let reply = self.execute_batch(request.into_inner()).await;
        reply.map(Response::new)
    }

    type ExecuteStreamStream = BoxStream<'static, Result<proto::ExecuteReply, Status>>;

    async fn execute_stream(
        &self,
        request: Request<Streaming<proto::ExecuteRequest>>,
    ) -> Result<Response<Self::ExecuteStreamStream>, Status> {
        Ok(Response::new(self.clone().batches(request.into_inner())))
    }

    async fn query(
        &self,
        request: Request<proto::QueryRequest>,
    ) -> Result<Response<proto::QueryReply>, Status> {
        let call = request.into_inner();
        let queries = vec![call.query];
        let mut answers = self.answers(call.epoch, call.min_index, queries).await?;
        let replies = answers.next().await.transpose()?;
        let reply = replies.and_then(|mut replies| replies.pop());
        let reply = reply.ok_or_else(|| Status::internal("the query was not answered"))?;
        Ok(Response::new(reply))
    }

    type QueryManyStream = BoxStream<'static, Result<proto::QueryManyReply, Status>>;

    /// The gRPC call with which the Raft daemon sends many read-only queries at once. They run when the state has applied `min_index`,
    /// if `epoch` is the number of the daemon's latest connection. Each message of the returned stream has the answers that were ready
    /// by then.
    async fn query_many(
        &self,
        request: Request<proto::QueryManyRequest>,
    ) -> Result<Response<Self::QueryManyStream>, Status> {
        let call = request.into_inner();
        let answers = self.answers(call.epoch, call.min_index, call.queries);
        let mut answers = answers.await?;
        // Wait for the first answers here, so that they leave in one write with the headers of the response.
        let first = answers.next().await;
        let rest = stream::unfold(answers, |mut answers| async move {
            Some((answers.next().await?, answers))
        });
        let ready = stream::iter(first).chain(rest);
        let messages = ready.map(|ready| Ok(proto::QueryManyReply { replies: ready? }));
        Ok(Response::new(messages.boxed()))
    }

    type SnapshotStream = ReceiverStream<Result<proto::SnapshotChunk, Status>>;

    async fn snapshot(
        &self,
        request: Request<proto::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let stream = self.send_snapshot(request.into_inner()).await;
        if let Err(status) = &stream {
            warn!("[STATEMACHINE] [SNAPSHOT-X] {}", status.message());
        }
        stream.map(Response::new)
    }

    async fn restore(
        &self,
        request: Request<Streaming<proto::RestoreChunk>>,
    ) -> Result<Response<proto::RestoreReply>, Status> {
        let restored = self.receive_snapshot(request.into_inner()).await;
        if let Err(status) = &restored {
            warn!("[STATEMACHINE] [RESTORE-X] {}", status.message());
        }
        restored.map(Response::new)
    }

    type WatchStream = Replies;

    async fn watch(
        &self,
        request: Request<proto::WatchRequest>,
    ) -> Result<Response<Replies>, Status> {
        let replies = self.watch_from(request.into_inner()).await;
        replies.map(Response::new)
    }
}

/// The version of the machine, with a checksum of the program's file. Another build may calculate another hash from the same
/// state, and the nodes compare these hashes only between equal programs (rule: deviating state).
fn version_of(machine: &dyn DurableStateMachine) -> String {
    static BUILD: OnceLock<Option<u32>> = OnceLock::new();
    let version = machine.version();
    let Some(build) = BUILD.get_or_init(|| checksum_of_program().ok()) else {
        return version.to_owned();
    };
    format!("{version} build {build:08x}").trim_start().into()
}

fn checksum_of_program() -> io::Result<u32> {
    // On Linux this is the file that runs, also when another one has taken its place.
    let file = File::open("/proc/self/exe").or_else(|_| File::open(std::env::current_exe()?))?;
    let mut file = BufReader::with_capacity(1 << 20, Crc32cReader::new(file));
    io::copy(&mut file, &mut io::sink())?;
    Ok(file.get_ref().crc32c())
}

/// Runs the storage's code: after a panic there, the storage is not used again.
pub(crate) fn guarded<T>(work: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
    catch_panic(work).map_err(storage_panicked)?
}

fn storage_panicked(message: String) -> StorageError {
    StorageError::new(format!("the storage panicked: {message}"))
}

/// The slower the disk, the longer the pause before the next sync.
fn rest_after_sync(took: Duration) -> Duration {
    (took * SYNC_REST).min(SYNC_REST_MAX)
}

/// Publishes a value, and wakes nobody if it is the same as before.
fn publish<T: PartialEq + Copy>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|held| std::mem::replace(held, value) != value);
}

fn log_execute<T>(batch: &Batch, result: &Result<T, Failure>) {
    let index = |entry: Option<&BatchEntry>| entry.map_or(0, |entry| entry.entry.index);
    let (first, last) = (index(batch.entries.first()), index(batch.entries.last()));
    let why: &dyn Display = match result {
        Ok(_) => return debug!("[STATEMACHINE] [EXECUTE] entries {first} to {last}"),
        Err(Failure::Refused(refusal)) => refusal,
        Err(Failure::Storage(error)) => error,
    };
    warn!("[STATEMACHINE] [EXECUTE-X] entries {first} to {last}: {why}");
}

/// Validates the handshake, the first gRPC message of a connection from the Raft daemon, and converts it to the internal type. The
/// `binding` is the cluster and node that will own the state. Their ids must be well-formed and not zero, because zero stands for "no
/// owner". `epoch` is the number of this connection.
fn read_handshake(call: &proto::HandshakeRequest) -> Result<Handshake, Refusal> {
    let id = |field, bytes: &[u8]| {
        let id = wire::id_from_bytes(field, bytes)
            .map_err(|error| Refusal::Malformed(error.to_string()))?;
        if id == 0 {
            let sentence = format!("{field} is zero: a handshake needs an identity that is bound");
            return Err(Refusal::Malformed(sentence));
        }
        Ok(id)
    };
    let binding = Binding {
        cluster_id: id("cluster_id", &call.cluster_id)?,
        node_id: id("node_id", &call.node_id)?,
    };
    Ok(Handshake {
        protocol_min: call.protocol_min,
        protocol_max: call.protocol_max,
        binding,
        epoch: call.epoch,
    })
}

/// Validates a batch of committed log entries from the Raft daemon, and converts it from protobuf to the internal type. Refuses a
/// batch that has too many entries or bytes, or an invalid entry. Two fields are only passed on: `epoch`, the number of the daemon's
/// connection, and `results_floor`, the index up to which the outcomes of entries need not be stored any more.
fn read_batch(call: proto::ExecuteRequest, limits: &Limits) -> Result<Batch, Refusal> {
    let check_limit = |count: u64, what: &str, most: u64| match count > most {
        true => Err(format!("{count} {what} in a batch of at most {most}")),
        false => Ok(()),
    };
    let (count, most) = (call.entries.len(), limits.max_batch_entries.into());
    check_limit(count as u64, "entries", most).map_err(Refusal::TooLarge)?;
    let mut entries = Vec::<BatchEntry>::with_capacity(count);
    for message in call.entries {
        // Each entry must directly follow the previous one.
        let before = entries.last().map(|before| &before.entry);
        entries.push(read_entry(message, before)?);
    }
    let bytes_max = match count {
        1 => limits.max_entry_bytes(),
        _ => limits.max_batch_bytes,
    };
    check_limit(bytes_of(&entries), "bytes", bytes_max).map_err(Refusal::TooLarge)?;
    Ok(Batch {
        epoch: call.epoch,
        results_floor: call.results_floor,
        entries,
    })
}

/// Validates one log entry of a batch from the Raft daemon, and converts it from protobuf. `before` is the previous entry of the
/// batch: the index must follow its index without a gap, and the term must not be lower.
fn read_entry(message: proto::Entry, before: Option<&Entry>) -> Result<BatchEntry, Refusal> {
    let (index, term) = (message.index, message.term);
    let malformed = |what: &str| Err(Refusal::Malformed(format!("entry {index} {what}")));
    if index == 0 || term == 0 {
        return malformed("has index or term 0: both begin at 1");
    }
    if let Some(before) = before {
        if Some(index) != before.index.checked_add(1) {
            return malformed(&format!("comes after entry {} of its batch", before.index));
        }
        if term < before.term {
            return malformed("has a lower term than the entry before it");
        }
    }
    let command = match message.payload {
        Some(proto::entry::Payload::Command(command)) => Some(command),
        Some(proto::entry::Payload::Empty(_)) => None,
        None => return malformed("has neither a command nor `empty`"),
    };
    let entry = Entry {
        index,
        term,
        // Both times are in the entry, so all replicas see the same: `log_time` is the clock for timers, `date` the wall-clock time.
        log_time: Duration::from_millis(message.log_time_ms),
        date: SystemTime::UNIX_EPOCH + Duration::from_millis(message.unix_time_ms),
        // The version of the state machine's behaviour for this entry. An older daemon sends 0, which means version 1.
        version: message.version.max(1),
    };
    Ok(BatchEntry { entry, command })
}

fn outcome((index, applied): (u64, Applied)) -> proto::Outcome {
    let (kind, data) = match applied {
        Applied::Outcome(outcome) => outcome_fields(outcome),
        Applied::Already => (proto::OutcomeKind::AlreadyApplied, Bytes::new()),
    };
    proto::Outcome {
        index,
        kind: kind.into(),
        data,
    }
}

pub(crate) fn outcome_fields(outcome: Outcome) -> (proto::OutcomeKind, Bytes) {
    match outcome {
        Outcome::Ok(bytes) => (proto::OutcomeKind::Ok, bytes),
        Outcome::Rejected(sentence) => (proto::OutcomeKind::Rejected, sentence.into()),
        Outcome::NotFound(sentence) => (proto::OutcomeKind::NotFound, sentence.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_very_long_sync_does_not_put_the_next_one_off_for_long() {
        let rests = [1, 600].map(|took| rest_after_sync(Duration::from_secs(took)).as_secs());
        assert_eq!(rests, [8, 60]);
    }
}
