//! One state machine: its process, if this check has started it, and the calls of the daemon.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};
use wire::ProcessGroup;
use wire::state_machine::entry::Payload;
use wire::state_machine::state_machine_client::StateMachineClient;
use wire::state_machine::{
    Entry, ExecuteReply, ExecuteRequest, HandshakeReply, HandshakeRequest, OutcomeKind,
    QueryManyRequest, QueryReply, QueryRequest, RestoreChunk, RestoreReply,
};

use super::trial::{Daemon, End, Log, Program, Trial, described, fault, shown, term_of};
use crate::Credentials;
use client_library::basics::label_of;
use client_library::connection::open_channel;

/// How long a process may take until it answers.
const START_WAIT: Duration = Duration::from_secs(30);

/// How long a call may take. The daemon waits no longer for a batch.
pub(super) const CALL_WAIT: Duration = Duration::from_secs(10);

/// How long a process may take to end after SIGTERM.
const END_WAIT: Duration = Duration::from_secs(10);

/// How long a process may take, after a call has failed, to end and say why.
const CRASH_WAIT: Duration = Duration::from_secs(2);

/// How often a process is looked at that starts or ends.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The most entries in one batch. The daemon sends up to 1024.
pub(super) const BATCH_ENTRIES_MAX: usize = 200;

/// How many of the program's last lines a sentence repeats.
const LAST_LINES: usize = 5;

/// A connection to the program.
type Client = StateMachineClient<Channel>;

/// What a process can see of its machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Environment {
    /// What this process sees.
    Usual,
    /// Another time zone, language and order of hash tables.
    Other,
}

/// A state machine, as the daemon knows it.
pub(super) struct Machine {
    client: Client,
    process: Option<Process>,
    daemon: Rc<Daemon>,
    pub log: Rc<Log>,
    /// The answer to the latest handshake.
    pub handshake: HandshakeReply,
    pub epoch: u64,
    pub applied: u64,
    /// The last entry that a crash would leave, as the program says.
    pub durable: u64,
}

struct Process {
    /// The program, with all that it has started.
    group: ProcessGroup,
    data_directory: PathBuf,
    environment: Environment,
}

impl Trial {
    /// A program with an empty state; or the one that runs already, with the state that it has.
    pub async fn machine(&mut self) -> Result<Machine, End> {
        match self.program {
            Program::Start(_) => self.new_machine(Environment::Usual).await,
            Program::Port(port) => Machine::connect_to(self, port).await,
        }
    }

    /// Starts a new process of the state machine under test with an empty data directory, connects, and sends the handshake, as
    /// the Raft daemon would. The check fails if the process reports applied entries. `environment` selects the usual time zone
    /// and locale, or different ones.
    pub async fn new_machine(&mut self, environment: Environment) -> Result<Machine, End> {
        // The user has started the state machine, and has only told us its port.
        if let Program::Port(_) = self.program {
            return Err(End::NotTried(
                "it needs a program that this check can start and end: -- PROGRAM",
            ));
        }
        // Each process gets a new, numbered directory.
        self.data_directories += 1;
        let data_directory = self.folder.path().join(self.data_directories.to_string());
        let (process, client) = start_program(self, data_directory, environment).await?;
        let machine = Machine::new(self, client, Some(process)).await?;
        if machine.applied != 0 {
            let step = "started the program with an empty LEEKY_DATA_DIR";
            let expected = "applied_index 0 in the answer to the handshake";
            return fault(step, expected, format!("applied_index {}", machine.applied));
        }
        Ok(machine)
    }
}

impl Machine {
    /// Connects to a state-machine program that the user has started at this port, and shakes hands with it as the daemon would.
    pub async fn connect_to(trial: &mut Trial, port: u16) -> Result<Self, End> {
        let step = format!("connected to 127.0.0.1:{port}");
        let client = connect((Ipv4Addr::LOCALHOST, port).into()).await;
        let client =
            client.or_else(|actual| fault(&step, "a state machine listens there", actual))?;
        let machine = Self::new(trial, client, None).await?;
        // No check has sent a command yet, so what the program has applied is somebody else's state. The checks would spoil it.
        if trial.log.outcomes.borrow().is_empty() && machine.applied != 0 {
            let expected = "a program that has applied nothing yet";
            let actual = format!("applied_index {}", machine.applied);
            return fault("shook hands", expected, actual);
        }
        Ok(machine)
    }

    /// Shakes hands with the program at the other end of a new connection.
    async fn new(trial: &Trial, client: Client, process: Option<Process>) -> Result<Self, End> {
        let mut machine = Self {
            client,
            process,
            daemon: trial.daemon.clone(),
            log: trial.log.clone(),
            handshake: HandshakeReply::default(),
            epoch: 0,
            applied: 0,
            durable: 0,
        };
        machine.shake_hands().await?;
        Ok(machine)
    }

    /// A second connection to the same process.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Kills the process as a crash would, and waits until it has ended.
    pub fn kill_9(&mut self) {
        if let Some(process) = &mut self.process {
            process.group.end();
        }
    }

    /// Restarts the state machine under test: kills its process if it still runs, starts a new one on the same data directory,
    /// and sends the handshake. The reply has a *nonce*, a random number that each process draws when it starts. The Raft daemon
    /// detects a restart by a new nonce, so the check fails if the nonce is the same as before.
    pub async fn start_again(&mut self, trial: &mut Trial) -> Result<(), End> {
        let Some(mut old) = self.process.take() else {
            // The user has started this process, so we cannot restart it.
            return Ok(());
        };
        // Kills the whole process group.
        old.group.end();
        let directory = old.data_directory.clone();
        let (process, client) = start_program(trial, directory, old.environment).await?;
        let nonce = self.handshake.nonce;
        *self = Self::new(trial, client, Some(process)).await?;
        if self.handshake.nonce == nonce {
            let step = "ended the process, started another one, and shook hands";
            let expected = "another nonce, because it is another process";
            return fault(step, expected, format!("nonce {nonce} again"));
        }
        Ok(())
    }

    /// Sends SIGTERM to the process that [`Trial::new_machine`] has started, and waits for its end.
    pub async fn terminate(&mut self) -> Result<ExitStatus, End> {
        if let Some(process) = &mut self.process {
            process.group.signal(Signal::TERM);
            if let Some(status) = process.ended_within(END_WAIT).await {
                return Ok(status);
            }
        }
        let expected = format!("the process ends within {} s", END_WAIT.as_secs());
        fault("sent SIGTERM", expected, "it goes on")
    }

    /// A handshake as the daemon sends it: with a larger epoch, and always the same owner.
    pub fn next_handshake(&self) -> HandshakeRequest {
        self.daemon.epoch.update(|epoch| epoch + 1);
        HandshakeRequest {
            protocol_min: 1,
            protocol_max: 1,
            cluster_id: wire::id_bytes(self.daemon.cluster_id),
            node_id: wire::id_bytes(self.daemon.node_id),
            epoch: self.daemon.epoch.get(),
        }
    }

    /// Sends a handshake to the state machine under test, as the Raft daemon does at the start of each connection. Each handshake
    /// has a higher *epoch*, a number that later calls repeat so that calls of old connections can be refused. Validates the
    /// reply, and stores the reply, the epoch and the applied index.
    pub async fn shake_hands(&mut self) -> Result<(), End> {
        let call = self.next_handshake();
        let epoch = call.epoch;
        let step = "shook hands";
        let answer = with_deadline(self.client.handshake(call)).await;
        let handshake = self.expect_answer(answer, step, "an answer").await?;
        // Describes the first requirement that the reply violates. If there is none, the last branch returns.
        // The reply may leave the cluster id empty, and it has no applied term while nothing is applied.
        let expected = if handshake.protocol != 1 {
            "protocol 1, which is the only one there is"
        } else if !handshake.cluster_id.is_empty()
            && handshake.cluster_id != wire::id_bytes(self.daemon.cluster_id)
        {
            "the cluster_id of the call, which the state belongs to from now on"
        } else if handshake.applied_index > 0
            && handshake.applied_term != term_of(handshake.applied_index)
        {
            "in applied_term the term of the entry at applied_index"
        } else {
            // The first reply decides which versions of the state machine the entries of the test log ask for.
            self.log.versions.get_or_init(|| versions_of(&handshake));
            (self.handshake, self.epoch, self.applied) =
                (handshake.clone(), epoch, handshake.applied_index);
            return Ok(());
        };
        fault(step, expected, format!("{handshake:?}"))
    }

    /// The next message of a stream, which must not have ended.
    pub async fn next_message<T>(
        &mut self,
        stream: &mut Streaming<T>,
        step: &str,
        expected: &str,
    ) -> Result<T, End> {
        let message = with_deadline(stream.message()).await;
        let message =
            message.and_then(|it| it.ok_or_else(|| Status::unavailable("the stream ended")));
        self.expect_answer(message.map(Response::new), step, expected)
            .await
    }

    /// The message that a call returned. If the call failed, that is a fault: `step` says what the check did, `expected` what was due.
    pub async fn expect_answer<T>(
        &mut self,
        answer: Result<Response<T>, Status>,
        step: &str,
        expected: &str,
    ) -> Result<T, End> {
        match answer {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) => fault(step, expected, self.explain_failure(&status).await),
        }
    }

    /// Describes a failed call to the state machine under test, for its author: the exit status if the process has exited, or
    /// else the gRPC status. Appends the last lines that the process printed.
    async fn explain_failure(&mut self, status: &Status) -> String {
        let status_text = described_status(status);
        let Some(process) = &mut self.process else {
            // The user has started the process, so we see neither its exit nor its output.
            return status_text;
        };
        // A crashing process breaks the connection shortly before it exits, so wait a moment for the exit. The same holds for a
        // timeout: our wrapper `state-machine run` exits with an explanation when the program inside it does not answer in time.
        let may_have_ended = matches!(
            status.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
        );
        if may_have_ended && let Some(ended) = process.ended_within(CRASH_WAIT).await {
            return format!("the process ended ({ended}){}", process.last_lines());
        }
        format!("{status_text}{}", process.last_lines())
    }

    /// Sends log entries to the state machine under test, in as few batches as its limits allow, and validates each reply.
    /// Returns the last reply, with the results (`outcomes`) of all batches in it. The state machine may forget the results up to
    /// the index `results_floor`. `step` describes the test step, for the failure report.
    pub async fn execute(
        &mut self,
        entries: &[Entry],
        results_floor: u64,
        step: &str,
    ) -> Result<ExecuteReply, End> {
        let (mut rest, mut outcomes) = (entries, Vec::new());
        loop {
            let (batch, later) = rest.split_at(self.batch_length(rest));
            let call = self.batch(batch.to_vec(), results_floor);
            let answer = with_deadline(self.client.execute(call)).await;
            let expected = format!("an outcome for {}", described_batch(batch));
            let reply = self.expect_answer(answer, step, &expected).await?;
            let mut reply = self.check_reply(batch, reply, step)?;
            outcomes.append(&mut reply.outcomes);
            if later.is_empty() {
                return Ok(ExecuteReply { outcomes, ..reply });
            }
            rest = later;
        }
    }

    /// A call of the latest epoch with these entries.
    pub fn batch(&self, entries: Vec<Entry>, results_floor: u64) -> ExecuteRequest {
        ExecuteRequest {
            epoch: self.epoch,
            results_floor,
            entries,
        }
    }

    /// Validates the reply of the state machine under test to a batch of `entries`, and stores its applied and durable index. The
    /// content of the results (`outcomes`) is not checked here. `step` describes the test step, for the failure report.
    pub fn check_reply(
        &mut self,
        entries: &[Entry],
        reply: ExecuteReply,
        step: &str,
    ) -> Result<ExecuteReply, End> {
        let last = entries.last().map_or(0, |entry| entry.index);
        // A batch may repeat entries that were applied before.
        let applied = self.applied.max(last);
        let sent: Vec<u64> = entries.iter().map(|it| it.index).collect();
        let answered: Vec<u64> = reply.outcomes.iter().map(|it| it.index).collect();
        if answered != sent {
            let batch = described_batch(entries);
            let expected = format!("an outcome for each of {batch}, with its index");
            return fault(step, expected, format!("outcomes for {answered:?}"));
        }
        let mut outcomes = reply.outcomes.iter();
        if let Some(outcome) = outcomes.find(|it| it.kind() == OutcomeKind::Unspecified) {
            let actual = format!("none for entry {}", outcome.index);
            return fault(step, "each outcome has a kind", actual);
        }
        if reply.applied_index != applied {
            let expected = format!("applied_index {applied} in the answer");
            let actual = format!("applied_index {}", reply.applied_index);
            return fault(step, expected, actual);
        }
        // Only applied entries can be on disk. A state machine that has declared itself in-memory must report 0.
        let is_durable = self.handshake.durable;
        let durable_max = if is_durable { applied } else { 0 };
        if reply.durable_index > durable_max {
            let expected = format!(
                "a durable_index that a crash leaves, which is at most {durable_max}, because `durable` is {is_durable}"
            );
            let actual = format!("durable_index {}", reply.durable_index);
            return fault(step, expected, actual);
        }
        // The reply must repeat the number of the connection (epoch) and the random id of the process (nonce) from the handshake.
        self.check_epoch_and_nonce(reply.epoch, reply.nonce, step)?;
        (self.applied, self.durable) = (applied, reply.durable_index);
        Ok(reply)
    }

    /// An answer must name the epoch of the call and the nonce of the process. The daemon takes no other.
    fn check_epoch_and_nonce(&self, epoch: u64, nonce: u64, step: &str) -> Result<(), End> {
        let actual = format!("epoch {epoch} and nonce {nonce}");
        let right = format!("epoch {} and nonce {}", self.epoch, self.handshake.nonce);
        if actual == right {
            return Ok(());
        }
        let expected = format!("{right} in the answer, as in the handshake");
        fault(step, expected, actual)
    }

    /// How many of these entries, from the first one on, fit into one batch for the state machine under test. The state machine
    /// has named its limits in its handshake reply. The result is at least 1: like the Raft daemon, we send an oversized entry in
    /// a batch of its own.
    fn batch_length(&self, entries: &[Entry]) -> usize {
        // In a handshake, 0 means no limit.
        let or_unlimited = |limit: u64| match limit {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        let entries_max =
            or_unlimited(self.handshake.max_batch_entries.into()).min(BATCH_ENTRIES_MAX);
        let bytes_max = or_unlimited(self.handshake.max_batch_bytes);
        let mut bytes = 0;
        let fitting = entries.iter().take(entries_max).take_while(|entry| {
            if let Some(Payload::Command(command)) = &entry.payload {
                bytes += command.len();
            }
            bytes <= bytes_max
        });
        fitting.count().max(1)
    }

    /// The next entries for one batch: `count`, or as many as the program takes.
    pub fn next_entries(&self, count: u64) -> Vec<Entry> {
        let next = self.applied + 1;
        let mut entries = self.log.entries(next..next + count);
        entries.truncate(self.batch_length(&entries));
        entries
    }

    /// Sends these entries. Each outcome must be the same as the first one that any process has given for its entry.
    pub async fn run(&mut self, entries: &[Entry], step: &str) -> Result<(), End> {
        let reply = self.execute(entries, 0, step).await?;
        self.log.compare_batch(entries, reply, step)
    }

    /// Sends the next entries, in small batches.
    pub async fn apply_next(&mut self, count: u64, step: &str) -> Result<(), End> {
        const BATCH_ENTRIES: u64 = 7;
        let end = self.applied + count;
        while self.applied < end {
            let last = end.min(self.applied + BATCH_ENTRIES);
            let entries = self.log.entries(self.applied + 1..=last);
            self.run(&entries, step).await?;
        }
        Ok(())
    }

    /// The same, and then [`Machine::ask_queries`].
    pub async fn apply_and_query(&mut self, count: u64, step: &str) -> Result<(), End> {
        self.apply_next(count, step).await?;
        self.ask_queries(step).await
    }

    /// A query of the latest epoch about the present state.
    pub fn query(&self, query: Bytes) -> QueryRequest {
        QueryRequest {
            epoch: self.epoch,
            min_index: self.applied,
            query,
        }
    }

    /// Asks all queries. Each answer must be the same as the first one that any process has given at this applied index.
    pub async fn ask_queries(&mut self, step: &str) -> Result<(), End> {
        for (number, query) in self.log.queries.clone().into_iter().enumerate() {
            let answer = with_deadline(self.client.query(self.query(query.clone()))).await;
            let expected = format!("an answer to the query {}", shown(&query));
            let reply = self.expect_answer(answer, step, &expected).await?;
            self.check_answer(number, reply, step)?;
        }
        Ok(())
    }

    /// Tests the optional call `QueryMany` of a state machine: sends the test queries in one call, at most `max_queries` of them.
    /// The answers come on a stream, in any order. Each query must get exactly one answer, and that answer must equal the first
    /// one that was recorded for this query at this applied index.
    pub async fn ask_queries_at_once(&mut self) -> Result<(), End> {
        let step = "asked all queries in one QueryMany";
        let queries = self.log.queries.iter();
        let queries = queries.take(self.handshake.max_queries as usize).cloned();
        let call = QueryManyRequest {
            // The number of the current connection, which each call carries.
            epoch: self.epoch,
            min_index: self.applied,
            queries: queries.collect(),
        };
        let mut unanswered: BTreeSet<usize> = (0..call.queries.len()).collect();
        // `max_queries` is 0 if the state machine does not offer `QueryMany`.
        if unanswered.is_empty() {
            return Ok(());
        }
        let answer = with_deadline(self.client.query_many(call)).await;
        let mut messages = self.expect_answer(answer, step, "a stream").await?;
        while !unanswered.is_empty() {
            let expected =
                format!("one answer to each query, by its number; {unanswered:?} are open");
            let message = self.next_message(&mut messages, step, &expected).await?;
            for reply in message.replies {
                let number = reply.number as usize;
                if !unanswered.remove(&number) {
                    return fault(step, expected, format!("number {number}"));
                }
                self.check_answer(number, reply, step)?;
            }
        }
        Ok(())
    }

    /// Checks the program's `reply` to the query with this `number`: it must be about the present state, come from the present process,
    /// and say the same as the first answer to this query at this applied index. `step` describes the test step, for the failure
    /// report.
    fn check_answer(&self, number: usize, reply: QueryReply, step: &str) -> Result<(), End> {
        if reply.applied_index != self.applied {
            let expected = format!("an answer as of applied_index {}", self.applied);
            let actual = format!("one as of {}", reply.applied_index);
            return fault(step, expected, actual);
        }
        self.check_epoch_and_nonce(reply.epoch, reply.nonce, step)?;
        self.log.compare_answer(number, reply, step)
    }

    /// Sends a snapshot.
    pub async fn restore(
        &mut self,
        chunks: &[RestoreChunk],
    ) -> Result<Response<RestoreReply>, Status> {
        let mut chunks = chunks.to_vec();
        for chunk in &mut chunks {
            chunk.epoch = self.epoch;
        }
        with_deadline(self.client.restore(tokio_stream::iter(chunks))).await
    }
}

/// The lowest and the highest version of its commands that a program can run. One that does not say it has only version 1.
pub(super) fn versions_of(handshake: &HandshakeReply) -> (u32, u32) {
    (handshake.version_min.max(1), handshake.version_max.max(1))
}

/// Gives up a call that takes longer than the daemon would wait.
pub(super) async fn with_deadline<T>(
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let late = |_| {
        let sentence = format!("no answer within {} s", CALL_WAIT.as_secs());
        Err(Status::deadline_exceeded(sentence))
    };
    timeout(CALL_WAIT, call).await.unwrap_or_else(late)
}

/// A refusal as the guide writes it: FAILED_PRECONDITION.
pub(super) fn described_status(status: &Status) -> String {
    let code = label_of(status.code()).replace('-', "_").to_uppercase();
    format!("{code}: {}", status.message())
}

/// The entries of a batch, in a sentence.
fn described_batch(entries: &[Entry]) -> String {
    match entries {
        [one] => described(one),
        [first, .., last] => format!("entries {} to {}", first.index, last.index),
        [] => "no entry".to_owned(),
    }
}

async fn connect(address: SocketAddr) -> Result<Client, String> {
    // A program may be busy for long, and then it answers no pings.
    let channel = open_channel(&Credentials::default(), address, CALL_WAIT, false).await;
    let client = StateMachineClient::new(channel.map_err(|error| error.reason)?);
    Ok(client.max_decoding_message_size(usize::MAX))
}

/// Starts a process of the state machine under test on this data directory, and tries to connect until the process listens. The
/// check fails if the process exits before that, or needs longer than [`START_WAIT`]. `environment` selects the usual time zone
/// and locale, or different ones.
async fn start_program(
    trial: &Trial,
    data_directory: PathBuf,
    environment: Environment,
) -> Result<(Process, Client), End> {
    let Program::Start(command_line) = &trial.program else {
        unreachable!("only a program that can be started has a data directory");
    };
    // The texts for the failure report: what was done, and what should have happened.
    let shown: Vec<_> = command_line
        .iter()
        .map(|word| word.to_string_lossy())
        .collect();
    let step = format!("started `{}`", shown.join(" "));
    let wait = START_WAIT.as_secs();
    let expected =
        format!("within {wait} s it listens at LEEKY_BIND_IP and LEEKY_STATE_MACHINE_PORT");
    let (mut process, address) = match Process::start(command_line, data_directory, environment) {
        Ok(started) => started,
        Err(error) => return fault(&step, expected, error.to_string()),
    };
    let deadline = Instant::now() + START_WAIT;
    let why_failed = loop {
        let connect_error = match connect(address).await {
            Ok(client) => return Ok((process, client)),
            Err(reason) => reason,
        };
        // This is also the pause before the next attempt.
        match process.ended_within(POLL_INTERVAL).await {
            Some(status) => break format!("it ended ({status})"),
            None if Instant::now() >= deadline => break connect_error,
            None => {}
        }
    };
    fault(&step, expected, why_failed + &process.last_lines())
}

impl Process {
    /// Starts the state machine under test with the environment variables that a Raft node would set. Its output goes to a file
    /// beside its data directory. Also returns the address at which it was told to listen.
    fn start(
        command_line: &[std::ffi::OsString],
        data_directory: PathBuf,
        environment: Environment,
    ) -> io::Result<(Self, SocketAddr)> {
        fs::create_dir_all(&data_directory)?;
        let address = free_address()?;
        let log = log_of(&data_directory);
        let output = File::options().create(true).append(true).open(log)?;
        let errors = output.try_clone()?;
        let group = ProcessGroup::start(command_line, |command| {
            command
                .env("LEEKY_BIND_IP", address.ip().to_string())
                .env("LEEKY_STATE_MACHINE_PORT", address.port().to_string())
                .env("LEEKY_DATA_DIR", &data_directory)
                // Inherited values would make it listen on a Unix socket, or start another program.
                .env_remove("LEEKY_STATE_MACHINE_SOCKET")
                .env_remove("LEEKY_STATE_MACHINE_COMMAND")
                .stdin(Stdio::null())
                .stdout(output)
                .stderr(errors);
            if environment == Environment::Other {
                // Exposes a non-deterministic state machine: one whose results depend on the time zone, the locale, or Python's
                // hash seed.
                command.env("TZ", "CHECK-23:59").env("LC_ALL", "C");
                command.env("PYTHONHASHSEED", "4711");
            }
        })?;
        let process = Self {
            group,
            data_directory,
            environment,
        };
        Ok((process, address))
    }

    /// Waits until the process has ended. `None`: it goes on.
    async fn ended_within(&mut self, time_limit: Duration) -> Option<ExitStatus> {
        let until = Instant::now() + time_limit;
        loop {
            match self.group.try_wait() {
                Ok(None) if Instant::now() < until => sleep(POLL_INTERVAL).await,
                ended => return ended.ok().flatten(),
            }
        }
    }

    /// The end of what the process has printed, for the end of a sentence.
    fn last_lines(&self) -> String {
        let text = fs::read(log_of(&self.data_directory)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
        if last.is_empty() {
            return String::new();
        }
        format!(". It printed:\n{}", last.join("\n"))
    }
}

/// An address where nobody listens. On Linux each 127.x.y.z is this machine, so another program that looks for one at the same
/// time finds another.
fn free_address() -> io::Result<SocketAddr> {
    let [second, third, fourth] = rand::random::<[u8; 3]>();
    let own = Ipv4Addr::new(127, 64 + second / 2, third, fourth);
    let free = TcpListener::bind((own, 0));
    free.or_else(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?
        .local_addr()
}

fn log_of(data_directory: &Path) -> PathBuf {
    data_directory.with_extension("log")
}
