//! `raft-client check` finds the fault in each of many programs that are right but for one thing, and passes good ones.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{env, fs, process};

use crate::fake::{Ran, raft_client, run};
use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tonic::{Request, Response, Status, Streaming};
use wire::state_machine::entry::Payload;
use wire::state_machine::state_machine_server::{StateMachine, StateMachineServer};
use wire::state_machine::*;

/// The variable that names the fault of [`the_program_that_is_checked`].
const FAULT: &str = "FAULT";

const FORMAT: &str = "total-1";

/// No fault: the program takes only so many entries, and so many bytes of commands, in one batch.
const SMALL_BATCHES: &str = "small batches";
const SMALL: (u32, u64) = (9, 40);

/// No fault: the program as it was before version 2, in which each answer has a unit.
const BEFORE: &str = "before";

/// What is wrong with a program, and the check that must find it.
const FAULTS: &[(&str, &str)] = &[
    ("clock", "the same commands give"),
    ("chance", "the same commands give"),
    ("hash table", "the same commands give"),
    ("time zone", "the same commands give"),
    ("timer", "the same commands give"),
    ("state hash", "the same commands give"),
    ("short epoch", "each command gets one outcome"),
    ("time as key", "each command gets one outcome"),
    ("query counts", "a query changes nothing"),
    ("no numbers", "a query changes nothing"),
    ("refuses too late", "a command that is refused"),
    ("panics", "any command and any query"),
    ("names an address", "any command and any query"),
    ("query without nonce", "each command gets one outcome"),
    ("no term", "a repeated entry"),
    ("runs again", "a repeated entry"),
    ("forgets outcomes", "a repeated entry"),
    ("skips", "a gap is refused"),
    ("any epoch", "calls of an old epoch"),
    ("epoch before lock", "a batch does not run after"),
    ("new rules", "a changed program"),
    ("version of batch", "the same commands give"),
    ("any node", "the state belongs to"),
    ("index is lost", "kill -9 leaves"),
    ("entry by entry", "a batch that a crash"),
    ("SIGTERM", "SIGTERM ends"),
    ("adds snapshot", "a snapshot has the whole state"),
    ("head in a chunk", "a snapshot has the whole state"),
    ("believes snapshot", "a damaged or old snapshot"),
];

/// Adds numbers, and is durable. A fault makes one thing wrong.
#[derive(Default)]
struct Adder {
    fault: String,
    file: PathBuf,
    nonce: u64,
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    /// Of the last new entry.
    log_time_ms: u64,
    epoch: u64,
    state: State,
}

#[derive(Default, Clone, Serialize, Deserialize)]
struct State {
    total: i64,
    applied: u64,
    term: u64,
    floor: u64,
    outcomes: BTreeMap<u64, (i32, String)>,
    cluster_id: Vec<u8>,
    node_id: Vec<u8>,
}

impl Adder {
    fn has(&self, fault: &str) -> bool {
        self.fault == fault
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap()
    }

    fn save(&self, state: &State) {
        let mut state = state.clone();
        if self.has("index is lost") {
            state.applied = 0;
        }
        let new = self.file.with_extension("new");
        fs::write(&new, serde_json::to_vec(&state).unwrap()).unwrap();
        fs::rename(new, &self.file).unwrap();
    }

    fn check_epoch(&self, given: u64, latest: u64) -> Result<(), Status> {
        match given == latest || self.has("any epoch") {
            true => Ok(()),
            false => Err(Status::aborted(format!("epoch {latest} is the latest"))),
        }
    }

    fn add(&self, state: &mut State, command: &[u8], version: u32) -> (OutcomeKind, String) {
        let text = String::from_utf8_lossy(command);
        if self.has("panics") && text.contains('\0') {
            process::exit(101);
        }
        let Ok(number) = text.parse::<i64>() else {
            if self.has("refuses too late") {
                state.total += 1;
            }
            let address = match self.has("names an address") && text.contains('\0') {
                true => rand::random::<u64>().to_string(),
                false => String::new(),
            };
            return (OutcomeKind::Rejected, format!("this is no number{address}"));
        };
        state.total = state.total.saturating_add(number);
        let more = match &self.fault[..] {
            "clock" => now().as_secs().to_string(),
            "chance" => rand::random::<u64>().to_string(),
            "hash table" => format!("{:?}", HashSet::from([1, 2, 3, 4, 5, 6, 7, 8, 9])),
            "time zone" => env::var("TZ").unwrap_or_default(),
            _ if version > 1 => " EUR".to_owned(),
            _ => String::new(),
        };
        (OutcomeKind::Ok, format!("{}{more}", state.total))
    }

    fn answer(&self, memory: &mut Memory, call: ExecuteRequest) -> Result<ExecuteReply, Status> {
        let state = &mut memory.state;
        let mut outcomes = Vec::new();
        state.floor = state.floor.max(call.results_floor);
        let last_version = call.entries.last().map_or(1, |entry| entry.version);
        for entry in call.entries {
            let index = entry.index;
            if index > state.applied + 1 && !self.has("skips") {
                return Err(Status::failed_precondition("OUT_OF_ORDER"));
            }
            let is_new = index > state.applied || self.has("runs again");
            if is_new {
                if self.has("time as key") && memory.log_time_ms == entry.log_time_ms {
                    return Err(Status::internal("this key exists already"));
                }
                memory.log_time_ms = entry.log_time_ms;
                let version = match &self.fault[..] {
                    "new rules" => 2,
                    "version of batch" => last_version,
                    _ => entry.version,
                };
                let (kind, text) = match entry.payload {
                    Some(Payload::Command(command)) => self.add(state, &command, version),
                    _ => (OutcomeKind::Ok, String::new()),
                };
                state.outcomes.insert(index, (kind.into(), text));
                (state.applied, state.term) = (index.max(state.applied), entry.term);
                if self.has("entry by entry") {
                    self.save(state);
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            let is_known = index > state.floor && !self.has("forgets outcomes");
            let kept = state.outcomes.get(&index).filter(|_| is_new || is_known);
            let (kind, text) = kept.cloned().unwrap_or_else(|| {
                let kind = OutcomeKind::AlreadyApplied;
                (kind.into(), String::new())
            });
            let data = text.into();
            outcomes.push(Outcome { index, kind, data });
        }
        self.save(state);
        Ok(ExecuteReply {
            epoch: match self.has("short epoch") {
                true => u64::from(call.epoch as u32),
                false => call.epoch,
            },
            nonce: self.nonce,
            outcomes,
            applied_index: state.applied,
            durable_index: state.applied,
            wake_at_log_time_ms: if self.has("timer") {
                now().as_secs()
            } else {
                0
            },
            // Each build has a hash of its own.
            state_hash: Some(match self.has("state hash") {
                true => self.nonce,
                false => state.applied + u64::from(self.has(BEFORE)),
            }),
        })
    }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

type Chunks = tokio_stream::Iter<std::vec::IntoIter<Result<SnapshotChunk, Status>>>;

#[tonic::async_trait]
impl StateMachine for Adder {
    async fn handshake(
        &self,
        call: Request<HandshakeRequest>,
    ) -> Result<Response<HandshakeReply>, Status> {
        let (call, mut memory) = (call.into_inner(), self.lock());
        if call.epoch <= memory.epoch {
            return Err(Status::aborted("the epoch is not larger"));
        }
        let state = &mut memory.state;
        if state.cluster_id.is_empty() {
            (state.cluster_id, state.node_id) = (call.cluster_id.to_vec(), call.node_id.to_vec());
            self.save(state);
        }
        let is_owner = state.node_id == call.node_id || self.has("any node");
        if state.cluster_id != call.cluster_id || !is_owner {
            return Err(Status::failed_precondition("the state belongs to another"));
        }
        let reply = HandshakeReply {
            protocol: 1,
            nonce: self.nonce,
            applied_index: state.applied,
            applied_term: if self.has("no term") { 0 } else { state.term },
            durable: true,
            cluster_id: call.cluster_id,
            name: "adder".to_owned(),
            snapshot_formats: vec![FORMAT.to_owned()],
            results_floor: state.floor,
            max_batch_entries: if self.has(SMALL_BATCHES) { SMALL.0 } else { 0 },
            max_batch_bytes: if self.has(SMALL_BATCHES) { SMALL.1 } else { 0 },
            max_queries: 2,
            version_max: if self.has(BEFORE) { 1 } else { 2 },
            ..HandshakeReply::default()
        };
        memory.epoch = call.epoch;
        Ok(Response::new(reply))
    }

    async fn execute(
        &self,
        call: Request<ExecuteRequest>,
    ) -> Result<Response<ExecuteReply>, Status> {
        let call = call.into_inner();
        let (entries_max, bytes_max) = SMALL;
        let bytes = call.entries.iter().map(|entry| match &entry.payload {
            Some(Payload::Command(command)) => command.len() as u64,
            _ => 0,
        });
        let is_large = call.entries.len() > entries_max as usize || bytes.sum::<u64>() > bytes_max;
        if self.has(SMALL_BATCHES) && is_large && call.entries.len() > 1 {
            return Err(Status::resource_exhausted("TOO_LARGE"));
        }
        if self.has("epoch before lock") {
            self.check_epoch(call.epoch, self.lock().epoch)?;
            // As if another call held the lock.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let mut memory = self.lock();
        if !self.has("epoch before lock") {
            self.check_epoch(call.epoch, memory.epoch)?;
        }
        self.answer(&mut memory, call).map(Response::new)
    }

    async fn query(&self, call: Request<QueryRequest>) -> Result<Response<QueryReply>, Status> {
        let (call, mut memory) = (call.into_inner(), self.lock());
        self.check_epoch(call.epoch, memory.epoch)?;
        if self.has("query counts") {
            memory.state.total += 1;
        }
        Ok(Response::new(QueryReply {
            epoch: call.epoch,
            nonce: if self.has("query without nonce") {
                0
            } else {
                self.nonce
            },
            applied_index: memory.state.applied,
            kind: OutcomeKind::Ok.into(),
            data: memory.state.total.to_string().into(),
            ..QueryReply::default()
        }))
    }

    type QueryManyStream = tokio_stream::Once<Result<QueryManyReply, Status>>;

    async fn query_many(
        &self,
        call: Request<QueryManyRequest>,
    ) -> Result<Response<Self::QueryManyStream>, Status> {
        let call = call.into_inner();
        let mut replies = Vec::new();
        for (number, query) in (0..).zip(call.queries) {
            let (epoch, min_index) = (call.epoch, call.min_index);
            let call = QueryRequest {
                epoch,
                min_index,
                query,
            };
            let mut reply = self.query(Request::new(call)).await?.into_inner();
            reply.number = if self.has("no numbers") { 0 } else { number };
            replies.push(reply);
        }
        let message = QueryManyReply { replies };
        Ok(Response::new(tokio_stream::once(Ok(message))))
    }

    type SnapshotStream = Chunks;

    async fn snapshot(&self, _call: Request<SnapshotRequest>) -> Result<Response<Chunks>, Status> {
        let state = &self.lock().state;
        let data = Bytes::from(state.total.to_string());
        let chunk = SnapshotChunk {
            index: state.applied,
            term: state.term,
            chunk: 1,
            crc32c: crc32c::crc32c(&data),
            data,
            last: true,
        };
        let head = SnapshotChunk {
            index: state.applied,
            term: state.term,
            ..SnapshotChunk::default()
        };
        Ok(Response::new(tokio_stream::iter(vec![Ok(head), Ok(chunk)])))
    }

    async fn restore(
        &self,
        call: Request<Streaming<RestoreChunk>>,
    ) -> Result<Response<RestoreReply>, Status> {
        let mut chunks = call.into_inner();
        if self.has("head in a chunk") {
            chunks.message().await?;
        }
        let chunk = chunks.message().await?;
        let chunk = chunk.ok_or_else(|| Status::data_loss("BAD_SNAPSHOT"))?;
        let state = &mut self.lock().state;
        if chunk.index < state.applied {
            return Err(Status::failed_precondition("AHEAD"));
        }
        let is_whole = chunk.last && crc32c::crc32c(&chunk.data) == chunk.crc32c;
        if !is_whole && !self.has("believes snapshot") {
            return Err(Status::data_loss("BAD_SNAPSHOT"));
        }
        let total: i64 = std::str::from_utf8(&chunk.data).unwrap().parse().unwrap();
        state.total = match self.has("adds snapshot") {
            true => state.total + total,
            false => total,
        };
        (state.applied, state.term, state.floor) = (chunk.index, chunk.term, chunk.index);
        self.save(state);
        let applied_index = chunk.index;
        Ok(Response::new(RestoreReply {
            applied_index,
            ..RestoreReply::default()
        }))
    }

    type ExecuteStreamStream = tokio_stream::Pending<Result<ExecuteReply, Status>>;

    async fn execute_stream(
        &self,
        _call: Request<Streaming<ExecuteRequest>>,
    ) -> Result<Response<Self::ExecuteStreamStream>, Status> {
        Err(Status::unimplemented("one by one"))
    }

    type WatchStream = tokio_stream::Pending<Result<WatchReply, Status>>;

    async fn watch(
        &self,
        _call: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("nothing to watch"))
    }
}

#[tokio::test]
#[ignore = "the other tests start it as a program of its own"]
async fn the_program_that_is_checked() {
    let [ip, port] =
        ["LEEKY_BIND_IP", "LEEKY_STATE_MACHINE_PORT"].map(|name| env::var(name).unwrap());
    let file = Path::new(&env::var("LEEKY_DATA_DIR").unwrap()).join("state");
    let saved = fs::read(&file).ok();
    let state = saved.map(|bytes| serde_json::from_slice(&bytes).unwrap());
    let adder = Adder {
        fault: env::var(FAULT).unwrap_or_default(),
        file,
        nonce: rand::random(),
        memory: Mutex::new(Memory {
            log_time_ms: 0,
            epoch: 0,
            state: state.unwrap_or_default(),
        }),
    };
    let code = i32::from(adder.has("SIGTERM"));
    let kind = tokio::signal::unix::SignalKind::terminate();
    let mut terminated = tokio::signal::unix::signal(kind).unwrap();
    let service = StateMachineServer::new(adder).max_decoding_message_size(usize::MAX);
    let server = tonic::transport::Server::builder().add_service(service);
    tokio::select! {
        served = server.serve(format!("{ip}:{port}").parse().unwrap()) => served.unwrap(),
        _ = terminated.recv() => process::exit(code),
    }
}

/// Checks the program above with one fault.
async fn check(fault: &str) -> Ran {
    let mut command = raft_client("");
    let own = env::current_exe().unwrap();
    let words = ["check::the_program_that_is_checked", "--exact", "--ignored"];
    let before = format!("env {FAULT}={BEFORE} {} {}", own.display(), words.join(" "));
    command.args(["check", "--before", &before, "--"]);
    command.env(FAULT, fault).arg(own).args(words);
    command.output().await.unwrap().into()
}

fn text(ran: &Ran) -> String {
    format!("{}{}", String::from_utf8_lossy(&ran.stdout), ran.stderr)
}

#[tokio::test]
async fn each_planted_fault_is_found_and_named() {
    let mut running = JoinSet::new();
    // A kill must hit the middle of a batch to find this fault. All the other programs together would delay it.
    let (alone, together): (Vec<_>, Vec<_>) =
        FAULTS.iter().partition(|it| it.0 == "entry by entry");
    for (fault, name) in together {
        running.spawn(async move { (fault, name, check(fault).await) });
    }
    let mut results = running.join_all().await;
    for (fault, name) in alone {
        results.push((fault, name, check(fault).await));
    }
    for (fault, name, ran) in results {
        let text = text(&ran);
        let first = text.lines().find(|line| line.starts_with("FAILED"));
        let is_named = first.is_some_and(|line| line.contains(name));
        assert!(is_named && ran.code == 25, "{fault}: {text}");
        for title in ["done:", "expected:", "came:", "look at:"] {
            assert!(text.contains(title), "{fault}: {text}");
        }
    }
}

#[tokio::test]
async fn a_program_without_a_fault_passes() {
    let ran = check(SMALL_BATCHES).await;
    let text = text(&ran);
    assert_eq!(ran.code, 0, "{text}");
    assert!(
        text.ends_with("18 passed, 0 failed, 1 not tried\n"),
        "{text}"
    );
}

#[tokio::test]
async fn a_program_that_runs_already_is_checked_once() {
    let reserved = tests::reserve_port(([127, 0, 0, 1], 0).into()).unwrap();
    let (folder, port) = (
        tempfile::tempdir().unwrap(),
        reserved.local_addr().unwrap().port(),
    );
    let mut command = tokio::process::Command::new(env::current_exe().unwrap());
    command.args(["check::the_program_that_is_checked", "--exact", "--ignored"]);
    command.env("LEEKY_BIND_IP", "127.0.0.1");
    command.env("LEEKY_STATE_MACHINE_PORT", port.to_string());
    command.env("LEEKY_DATA_DIR", folder.path());
    let _program = command.kill_on_drop(true).spawn().unwrap();
    while tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .is_err()
    {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let port = port.to_string();
    let first = run("", &["check", "--port", &port]).await;
    let told = text(&first);
    let sum = "10 passed, 0 failed, 9 not tried. Start the program anew";
    assert!(first.code == 0 && told.contains(sum), "{told}");
    let second = run("", &["check", "--port", &port]).await;
    let told = text(&second);
    assert!(
        second.code == 25 && told.contains("nobody has used yet"),
        "{told}"
    );
}

#[tokio::test]
async fn a_check_that_is_ended_leaves_no_folder() {
    for signal in [Signal::TERM, Signal::HUP] {
        let folder = tempfile::tempdir().unwrap();
        let is_empty = || fs::read_dir(folder.path()).unwrap().next().is_none();
        let mut command = raft_client("");
        command.env("TMPDIR", folder.path());
        let mut running = command
            .args(["check", "--", "sleep", "60"])
            .spawn()
            .unwrap();
        while is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let pid = i32::try_from(running.id().unwrap()).unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
        let status = running.wait().await.unwrap();
        assert!(status.code().is_some() && is_empty(), "{status}");
    }
}

/// Our own store, and the counter of the guide with and without snapshots.
#[tokio::test]
async fn the_programs_of_the_project_pass() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let counter = root.join("proto/examples/counter.sh");
    let counter = counter.to_str().unwrap();
    let store = tests::program("state-machine");
    let store = store.to_str().unwrap();
    let with_snapshots = r#"
        total=0
        while read -r kind text; do
            case $kind in execute) total=$((total + 1)) ;; restore) total=$text ;; esac
            echo "ok $total"
        done"#;
    for (words, sum) in [
        // It leaves its process group.
        (
            &["--", "setsid", store][..],
            "18 passed, 0 failed, 1 not tried\n",
        ),
        (
            &["--run", "--", "sh", counter],
            "14 passed, 0 failed, 5 not tried\n",
        ),
        (
            // It is in no PATH.
            &[
                "--",
                "state-machine",
                "run",
                "--snapshots",
                "--",
                "sh",
                "-c",
                with_snapshots,
            ],
            "16 passed, 0 failed, 3 not tried\n",
        ),
    ] {
        let ran = run("", &[&["check"], words].concat()).await;
        let text = text(&ran);
        assert!(ran.code == 0 && text.ends_with(sum), "{words:?}: {text}");
    }
}

#[tokio::test]
async fn a_program_that_does_not_flush_its_answers_is_told_so() {
    let ran = run("", &["check", "--run", "--", "sh", "-c", "cat >/dev/null"]).await;
    let text = text(&ran);
    assert!(text.contains("keep its output in a buffer?"), "{text}");
}
