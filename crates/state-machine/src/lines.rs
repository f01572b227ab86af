//! `state-machine run`: any program that reads requests from its input and writes answers to its output is a state
//! machine. `proto/README.md` describes both for its author.
//!
//! One request is sent at a time. A pipe carries some 20,000 of them in a second, more than most such programs answer, so
//! sending them ahead would not make them faster.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, ChildStdin, ChildStdout, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs};

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use raft_disk::DirectoryLock;
use rustix::io::ioctl_fionread;
use rustix::process::Signal;
use serde_json::json;
use state_machine::directory;
use state_machine_sdk::{Entry, MAX_VOLATILE_SNAPSHOT_BYTES, Outcome, ProcessGroup, StateMachine};
use tracing::{error, info, warn};

/// The folder, in the data directory, that has a folder for each program that runs.
const FOLDER: &str = "state-machine-run";

/// This file in [`FOLDER`] has the index of the entry after which a program last wrote more than its answers.
const EXTRA_OUTPUT_FILE: &str = "extra-output-after";

/// How long a replay waits for that output after that entry. Without a pause, the output would be taken for the next answer, and all
/// later clients would get the answer to the request before theirs.
const EXTRA_OUTPUT_WAIT: Duration = Duration::from_secs(1);

/// How long the program may take for one answer. The daemon waits no longer either.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for a snapshot. The daemon gives one up after [`ANSWER_TIMEOUT`] and keeps its log: no reason to kill the program,
/// whose state would be lost.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// No command runs during a snapshot, so the daemon stops applying over one that takes longer than [`ANSWER_TIMEOUT`]. After it
/// the program is asked for none for so long, and for twice as long each time that it is too slow again.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(600);

/// The longest such pause.
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The same for a snapshot that is restored. The daemon waits no longer either.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);

/// How often the silence is measured.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long the program may live on after it has closed its output, and its last words may take into the log.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The longest command or query that is sent as a plain line, in bytes. A shell reads a line byte by byte: four times as
/// much takes it seconds, and no client may stop it so.
const LINE_BYTES_MAX: usize = 1 << 20;

/// The longest content of an answer, in bytes. Clients take no larger one.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// So many bytes in a line may stand for one byte of its content: JSON writes a control character as `\u0001`.
const MAX_ESCAPE_FACTOR: u64 = 6;

/// Some languages end a line here, and JSON may hold these characters as they are.
const ENDS_OF_LINE: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];

/// How much of an answer of another form the log repeats, in characters.
const SHOWN_CHARACTERS: usize = 100;

/// The exit code when the program has failed. Whoever has started this process starts it again, and the program too.
const FAILED: i32 = 70;

const NOT_A_LINE: &str = "this program takes one line of text of up to 1 MiB, without control characters: others need \
                          `state-machine run --json`";

const NOT_A_JSON_ANSWER: &str = r#"no object such as {"kind": "ok", "text": "5"}. Its kind is ok, rejected or not-found, and its text is a string"#;

const FORMATS: [&str; 1] = ["leeky-lines-1"];

/// What `state-machine run` takes.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Write and read a JSON object in each line, for commands that are not a line of text
    #[arg(long)]
    json: bool,
    /// The program understands `snapshot` and `restore`: without them the node keeps its whole log
    #[arg(long)]
    snapshots: bool,
    /// The program can run versions 1 to N of its behaviour, and understands `version`
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    versions: u32,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// One request to the program.
#[derive(Clone, Copy)]
enum Request<'a> {
    Execute(&'a Entry, &'a [u8]),
    /// Another version is in force from the next command on (rule: version in force).
    Version(&'a str),
    Query(&'a [u8]),
    Snapshot,
    Restore(&'a [u8]),
}

impl<'a> Request<'a> {
    /// The word by which the program knows the kind of the request, and the bytes that follow it.
    fn kind_and_content(self) -> (&'static str, Option<&'a [u8]>) {
        match self {
            Self::Execute(_, command) => ("execute", Some(command)),
            Self::Version(version) => ("version", Some(version.as_bytes())),
            Self::Query(query) => ("query", Some(query)),
            Self::Snapshot => ("snapshot", None),
            Self::Restore(state) => ("restore", Some(state)),
        }
    }

    /// The request as a line of text: its kind, and its content as it is. `None`: the content does not fit into a line.
    fn plain_line(self) -> Option<Vec<u8>> {
        let (kind, content) = self.kind_and_content();
        let content = content.unwrap_or_default();
        let fits = match self {
            // The program's own line comes back as it was.
            Self::Restore(state) => !state.contains(&b'\n'),
            _ => content.len() <= LINE_BYTES_MAX && is_line(content),
        };
        let separator: &[u8] = if content.is_empty() { b"" } else { b" " };
        fits.then(|| [kind.as_bytes(), separator, content, b"\n"].concat())
    }

    /// Encodes the request as one line of JSON, for the standard input of the external program that implements the state
    /// machine. The content is under `text`, or under `base64` if it is not UTF-8. A command also gets three fields from its
    /// log entry: the index, the log's replicated clock (`log_time_ms`), and the Unix time (`time_ms`).
    fn json_line(self) -> Vec<u8> {
        let (kind, content) = self.kind_and_content();
        let mut object = json!({ "kind": kind });
        if let Self::Execute(entry, _) = self {
            let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            let date = entry.date.duration_since(SystemTime::UNIX_EPOCH);
            object["index"] = json!(entry.index);
            object["log_time_ms"] = json!(ms(entry.log_time));
            object["time_ms"] = json!(ms(date.unwrap_or_default()));
        }
        if let Some(content) = content {
            match std::str::from_utf8(content) {
                Ok(text) => object["text"] = json!(text),
                Err(_) => object["base64"] = json!(BASE64.encode(content)),
            }
        }
        let mut line = format!("{object}\n");
        // JSON allows these Unicode line separators unescaped, but the line readers of some programming languages split at
        // them.
        for separator in ENDS_OF_LINE {
            if line.contains(separator) {
                line = line.replace(separator, &format!("\\u{:04x}", u32::from(separator)));
            }
        }
        line.into_bytes()
    }

    /// What the log calls this request.
    fn description(self) -> String {
        match self {
            Self::Execute(entry, _) => format!("entry {}", entry.index),
            Self::Version(version) => format!("the news of version {version}"),
            Self::Query(_) => "a query".to_owned(),
            Self::Snapshot => "the request for a snapshot".to_owned(),
            Self::Restore(_) => "a snapshot to restore".to_owned(),
        }
    }

    /// How long the program may take for its answer, and how many bytes the content of the answer may have.
    fn limits(self) -> (Duration, u64) {
        match self {
            Self::Execute(..) | Self::Version(_) | Self::Query(_) => {
                (ANSWER_TIMEOUT, ANSWER_BYTES_MAX)
            }
            Self::Snapshot => (SNAPSHOT_TIMEOUT, MAX_VOLATILE_SNAPSHOT_BYTES),
            Self::Restore(_) => (RESTORE_TIMEOUT, ANSWER_BYTES_MAX),
        }
    }
}

/// An answer in JSON. Many languages write `null` for a text that is missing.
#[derive(serde::Deserialize)]
struct JsonAnswer<'a> {
    kind: String,
    #[serde(borrow)]
    text: Option<Text<'a>>,
    base64: Option<String>,
}

/// The content of a JSON answer, from its field `text` or `base64`; empty if it has neither. `None` if it has both, or invalid Base64.
fn json_content(answer: &JsonAnswer<'_>) -> Option<Vec<u8>> {
    match (&answer.text, &answer.base64) {
        (None, None) => Some(Vec::new()),
        (Some(Text(text)), None) => Some(String::from_utf8_lossy(text).into_owned().into()),
        (None, Some(text)) => BASE64.decode(text).ok(),
        (Some(_), Some(_)) => None,
    }
}

/// A text is taken as bytes, because a program may have cut a character in half: JavaScript then writes a `\ud83d` alone,
/// which no `String` can hold.
#[derive(serde::Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, [u8]>);

/// A running program.
pub struct Program {
    options: Options,
    /// The version of its behaviour under which the program was last told to work.
    version: u32,
    /// The program's own folder.
    folder: PathBuf,
    /// Keeps other processes out of the folder above it.
    lock: Arc<DirectoryLock>,
    pipes: Mutex<Pipes>,
    supervisor: Arc<Supervisor>,
    /// Disconnected when all that the program wrote on standard error is in the log.
    errors_logged: Mutex<mpsc::Receiver<()>>,
    /// Set when the last snapshot took too long.
    snapshot_pause: Mutex<Option<Pause>>,
}

/// A time without snapshots.
#[derive(Clone, Copy)]
struct Pause {
    began: Instant,
    length: Duration,
}

struct Pipes {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// The last entry that the program has got, or 0.
    last_entry: u64,
    /// See [`EXTRA_OUTPUT_FILE`]. `None` after the wait.
    extra_output_after: Option<u64>,
}

/// Watches over the program. The requests share it with the watchdog thread and the thread for standard error.
struct Supervisor {
    /// The program, with all that it has started.
    group: Mutex<ProcessGroup>,
    work: Mutex<Work>,
    /// The program was killed because it did not answer in time.
    timed_out: AtomicBool,
    /// The program is no longer needed, or has failed.
    stopping_on_purpose: AtomicBool,
}

/// What the program does now.
#[derive(Default)]
struct Work {
    /// The entry that it works at, or 0.
    entry: u64,
    /// Until when an answer is waited for.
    answer_due: Option<Instant>,
}

impl Program {
    /// Starts the program in an empty folder below `data_dir`.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(options: Options, data_dir: &Path) -> anyhow::Result<Self> {
        let parent = data_dir.join(FOLDER);
        let lock = directory::lock(&parent)?;
        // What earlier programs left.
        for old in fs::read_dir(&parent)?.flatten().map(|entry| entry.path()) {
            if old.is_dir()
                && let Err(error) = fs::remove_dir_all(&old)
            {
                warn!("[STATEMACHINE] cannot remove {}: {error}", old.display());
            }
        }
        Self::start_in(options, &parent, lock.into())
    }

    /// Starts the external program that implements the state machine, in a new working folder below `parent`, with pipes for
    /// stdin, stdout and stderr. Also starts two threads: a watchdog that kills the program if it does not answer in time, and
    /// one that copies its stderr to the log. `lock` keeps other processes out of `parent`.
    fn start_in(options: Options, parent: &Path, lock: Arc<DirectoryLock>) -> anyhow::Result<Self> {
        // Restoring a snapshot starts a second instance while the first still runs, so each instance gets its own folder.
        static STARTED: AtomicU64 = AtomicU64::new(1);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let folder = parent.join(format!("{}-{number}", std::process::id()));
        fs::create_dir(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
        // The program gets another working directory, so make the arguments that name files absolute.
        let command_line: Vec<PathBuf> = options.command.iter().map(absolute_if_file).collect();
        let program = command_line
            .first()
            .context("name a program: state-machine run -- ./counter.sh")?;
        // A process group, so that the program's children can be killed with it.
        let mut group = ProcessGroup::start(&command_line, |command| {
            let command = command.current_dir(&folder).stdin(Stdio::piped());
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
        })
        .with_context(|| format!("cannot start {}", program.display()))?;
        let child = group.program();
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(input), Some(output), Some(errors)) = pipes else {
            anyhow::bail!("the program has no pipes");
        };
        let noted = fs::read_to_string(parent.join(EXTRA_OUTPUT_FILE));
        let pipes = Pipes {
            input,
            output: BufReader::new(output),
            last_entry: 0,
            extra_output_after: noted.ok().and_then(|it| it.parse().ok()),
        };
        let supervisor = Arc::new(Supervisor {
            group: Mutex::new(group),
            // The request in progress, and its deadline; none yet.
            work: Mutex::default(),
            timed_out: false.into(),
            // Once this is set, the watchdog does not report the program's exit.
            stopping_on_purpose: false.into(),
        });
        supervisor.start_watchdog();
        // This channel tells when the program's stderr has been copied to its end.
        let errors_logged = supervisor.clone().log_errors(errors);
        Ok(Self {
            options,
            // The program runs version 1 of its behaviour until it is told another one.
            version: 1,
            folder,
            lock,
            pipes: Mutex::new(pipes),
            supervisor,
            errors_logged: Mutex::new(errors_logged),
            // Set after a slow snapshot, to delay the next one.
            snapshot_pause: Mutex::new(None),
        })
    }

    /// Sends a request, and waits for its answer. If the program fails, this process ends: the state of the program is
    /// lost with it, and another one begins anew.
    fn ask(&self, request: Request<'_>) -> Outcome {
        self.try_ask(request).unwrap_or_else(|failure| {
            error!("[STATEMACHINE] {failure}");
            output::exit(FAILED);
        })
    }

    /// Sends a request as one line to the external program that implements the state machine, and waits for its answer. If the
    /// program fails (it exits, times out, or answers in the wrong form), it is killed, and the error names the request and the
    /// fault.
    fn try_ask(&self, request: Request<'_>) -> Result<Outcome, String> {
        let line = match self.options.json {
            true => request.json_line(),
            false => match request.plain_line() {
                Some(line) => line,
                // The content is too long or not plain text, so it cannot be sent without JSON. That is no fault of the
                // program.
                None => return Ok(Outcome::rejected(NOT_A_LINE)),
            },
        };
        let mut pipes = locked(&self.pipes);
        self.exchange(&mut pipes, request, &line).map_err(|fault| {
            // Tell the watchdog thread that this kill is intended.
            self.supervisor
                .stopping_on_purpose
                .store(true, Ordering::Relaxed);
            locked(&self.supervisor.group).signal(Signal::KILL);
            // Wait briefly until the program's remaining stderr is in the log, so that it appears before our error.
            let _ = locked(&self.errors_logged).recv_timeout(EXIT_GRACE_PERIOD);
            format!("{}: {} {fault}", request.description(), self.name())
        })
    }

    /// Writes `line`, the encoded `request`, to the external program that implements the state machine, and reads and parses
    /// one line of answer. An error says what the program did wrong; the caller puts the program's name in front of it.
    fn exchange(
        &self,
        pipes: &mut Pipes,
        request: Request<'_>,
        line: &[u8],
    ) -> Result<Outcome, String> {
        let (timeout, bytes_max) = request.limits();
        self.check_no_extra_output(pipes, request)?;
        if let Request::Execute(entry, _) = request {
            pipes.last_entry = entry.index;
        }
        // Set the deadline after which the watchdog thread kills the program.
        self.supervisor.begin(request);
        // `bytes_max` limits the decoded content. JSON escapes can make the line several times as long.
        let answer = pipes.exchange(line, bytes_max * MAX_ESCAPE_FACTOR);
        // The watchdog thread sets this before it kills the program.
        if self.supervisor.timed_out.load(Ordering::Relaxed) {
            return Err(format!(
                "has not answered for {} s. Does it keep its output in a buffer? Python needs print(..., flush=True), Perl \
                 $| = 1, Ruby $stdout.sync = true, and C fflush(stdout)",
                timeout.as_secs()
            ));
        }
        let answer = match answer {
            Ok(Some(answer)) => answer,
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                return Err(format!("cannot be reached ({error})"));
            }
            // End of output, or a broken pipe: the program has probably exited. Report its exit status.
            _ => return Err(self.supervisor.describe_exit()),
        };
        let Some(outcome) = self.outcome_of(request, &answer, bytes_max) else {
            let form = match self.options.json {
                true => NOT_A_JSON_ANSWER,
                false => "none of: ok, rejected, not-found",
            };
            return Err(format!("answered {}, which is {form}", shown(&answer)));
        };
        // Cancel the watchdog's deadline.
        locked(&self.supervisor.work).answer_due = None;
        Ok(outcome)
    }

    /// Fails if output is waiting already: it would be mistaken for the answer to `request`. The next start then looks for such output
    /// at the same place: see [`EXTRA_OUTPUT_WAIT`].
    fn check_no_extra_output(&self, pipes: &mut Pipes, request: Request<'_>) -> Result<(), String> {
        let file = || self.folder.with_file_name(EXTRA_OUTPUT_FILE);
        if pipes.extra_output_after == Some(pipes.last_entry) {
            thread::sleep(EXTRA_OUTPUT_WAIT);
            // The extra output may also follow one of these two requests.
            if !matches!(request, Request::Restore(_) | Request::Version(_)) {
                pipes.extra_output_after = None;
                let _ = fs::remove_file(file());
            }
        }
        let output = pipes.read_pending_output();
        if output.is_empty() {
            return Ok(());
        }
        let _ = fs::write(file(), pipes.last_entry.to_string());
        Err(format!(
            "wrote {} before this request was sent. It must answer each line once, and write nothing else. Correct the program: \
             to skip this entry does not help",
            shown(&output)
        ))
    }

    /// Parses one line of `answer` from the external program that implements the state machine: a kind (`ok`, `rejected` or
    /// `not-found`) and a content, as plain text or as a JSON object. `None` if the line has another form; the program then
    /// counts as failed.
    ///
    /// A content longer than `bytes_max` gives a rejection, not a failure. A client's command may have caused it, and a failure
    /// would repeat on every node at every replay of that entry.
    fn outcome_of(&self, request: Request<'_>, answer: &[u8], bytes_max: u64) -> Option<Outcome> {
        let too_long = || {
            Outcome::rejected(format!(
                "the program's answer is longer than {} MiB. If it was asked to change something, it has done so",
                bytes_max >> 20
            ))
        };
        // The reader cuts a line at this length, which allows for JSON escapes. A cut line cannot be parsed.
        if answer.len() as u64 > bytes_max * MAX_ESCAPE_FACTOR {
            return Some(too_long());
        }
        let parsed: JsonAnswer<'_>;
        let (kind, content) = if self.options.json {
            parsed = serde_json::from_slice(answer).ok()?;
            // A JSON string may hold half a surrogate pair, which is not valid UTF-8. `json_content` replaces such bytes. In a
            // snapshot that would corrupt the state, so reject it.
            if let (Some(Text(text)), None) = (&parsed.text, &parsed.base64)
                && matches!(request, Request::Snapshot)
                && std::str::from_utf8(text).is_err()
            {
                let sentence = "its text has half a character, which only `base64` can hold";
                return Some(Outcome::rejected(sentence));
            }
            let content = json_content(&parsed)?;
            (parsed.kind.as_bytes(), content)
        } else {
            // Plain text: the kind, a space, and the content. The line may have ended with CR LF.
            let answer = answer.trim_suffix(b"\r");
            let mut parts = answer.splitn(2, |byte| *byte == b' ');
            let kind = parts.next().unwrap_or_default();
            (kind, parts.next().unwrap_or_default().to_vec())
        };
        let is_long = content.len() as u64 > bytes_max;
        let sentence = |content: &[u8]| String::from_utf8_lossy(content).into_owned();
        match kind {
            b"ok" | b"rejected" | b"not-found" if is_long => Some(too_long()),
            b"ok" => Some(Outcome::ok(content)),
            b"rejected" => Some(Outcome::rejected(sentence(&content))),
            b"not-found" => Some(Outcome::not_found(sentence(&content))),
            _ => None,
        }
    }
}

impl StateMachine for Program {
    fn name(&self) -> &str {
        let program = self.options.command.first().map_or("", String::as_str);
        program.rsplit('/').next().unwrap_or(program)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        1..=self.options.versions
    }

    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Outcome {
        if self.version != entry.version {
            let version = entry.version.to_string();
            if !matches!(self.ask(Request::Version(&version)), Outcome::Ok(_)) {
                warn!(
                    "[STATEMACHINE] {} has refused `version {version}`, and still gets the commands of that version. Is it an \
                     older program than --versions says?",
                    self.name()
                );
            }
            self.version = entry.version;
        }
        self.ask(Request::Execute(entry, command))
    }

    fn query(&self, query: &[u8]) -> Outcome {
        self.ask(Request::Query(query))
    }

    fn snapshot_formats(&self) -> &'static [&'static str] {
        match self.options.snapshots {
            true => &FORMATS,
            false => &[],
        }
    }

    /// Asks the external program that implements the state machine for a snapshot of its state. No command can run meanwhile.
    /// So after a slow snapshot, further ones are refused for a pause, which doubles with each slow snapshot in a row.
    ///
    /// This trait method cannot return an error, so it panics instead. The SDK catches the panic, and reports a failed snapshot
    /// to the Raft daemon, which keeps its log and asks again later.
    fn snapshot(&self) -> Vec<u8> {
        let last_pause = *locked(&self.snapshot_pause);
        if let Some(remaining) = last_pause.and_then(|it| it.length.checked_sub(it.began.elapsed()))
        {
            panic!(
                "{} gave no snapshot: the last one took over {} s, in which no command can run. It is asked again in {} s",
                self.name(),
                ANSWER_TIMEOUT.as_secs(),
                remaining.as_secs()
            );
        }
        let asked = Instant::now();
        let answer = self.ask(Request::Snapshot);
        let took = asked.elapsed();
        // Slow means: longer than the Raft daemon waits for an answer. A fast snapshot clears the pause.
        *locked(&self.snapshot_pause) = (took > ANSWER_TIMEOUT).then(|| {
            let length = last_pause.map_or(SNAPSHOT_PAUSE, |it| it.length * 2);
            let length = length.min(SNAPSHOT_PAUSE_MAX);
            warn!(
                "[STATEMACHINE] {} took {} s for a snapshot. No command can run meanwhile, and the node gives up after {} s: \
                 it keeps its log, and the program is asked for no snapshot for {} s",
                self.name(),
                took.as_secs(),
                ANSWER_TIMEOUT.as_secs(),
                length.as_secs()
            );
            let began = Instant::now();
            Pause { began, length }
        });
        match answer {
            Outcome::Ok(state) => state.into(),
            // The program has declined. Its state is unharmed.
            Outcome::Rejected(sentence) | Outcome::NotFound(sentence) => {
                panic!("{} gave no snapshot: {sentence}", self.name())
            }
        }
    }

    fn restore(&self, _format: &str, bytes: &[u8]) -> Result<Self, String> {
        let parent = self.folder.parent().unwrap_or(&self.folder);
        let new = Self::start_in(self.options.clone(), parent, self.lock.clone())
            .map_err(|error| format!("{error:#}"))?;
        match new.try_ask(Request::Restore(bytes))? {
            Outcome::Ok(_) => Ok(new),
            Outcome::Rejected(sentence) | Outcome::NotFound(sentence) => Err(sentence),
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.supervisor
            .stopping_on_purpose
            .store(true, Ordering::Relaxed);
        locked(&self.supervisor.group).end();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

impl Pipes {
    /// What the program has written without a request. Taken as an answer, it would shift all later ones.
    fn read_pending_output(&mut self) -> Vec<u8> {
        let is_empty = self.output.buffer().is_empty()
            && ioctl_fionread(self.output.get_ref()).is_ok_and(|bytes| bytes == 0);
        if is_empty {
            return Vec::new();
        }
        self.output.fill_buf().unwrap_or_default().to_vec()
    }

    /// The answer without its end of line, or the first `bytes_max + 1` bytes of a longer one; `None` when the program
    /// has closed its output.
    fn exchange(&mut self, line: &[u8], bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
        self.input.write_all(line)?;
        let mut answer = Vec::new();
        let mut within = (&mut self.output).take(bytes_max + 1);
        within.read_until(b'\n', &mut answer)?;
        let is_long = within.limit() == 0;
        if answer.pop_if(|last| *last == b'\n').is_some() {
            return Ok(Some(answer));
        }
        if is_long {
            self.output.skip_until(b'\n')?;
        }
        Ok(is_long.then_some(answer))
    }
}

impl Supervisor {
    /// Starts the thread that checks on the program, for as long as anybody else holds this value.
    fn start_watchdog(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        thread::spawn(move || {
            while weak.upgrade().map(|this| this.check()).is_some() {
                thread::sleep(CHECK_INTERVAL);
            }
        });
    }

    /// Starts the thread that writes the program's standard error to the log, with the entry that the program works at.
    /// The returned channel is disconnected when that thread has ended.
    fn log_errors(self: Arc<Self>, mut errors: ChildStderr) -> mpsc::Receiver<()> {
        let (running, ended) = mpsc::channel();
        thread::spawn(move || {
            output::each_line(&mut errors, &|line| {
                let text = String::from_utf8_lossy(line);
                info!("[PROGRAM] {}{}", self.at_entry(), text.trim_end());
            });
            drop(running);
        });
        ended
    }

    /// The program gets a request now: notes which entry it works at, and when its answer is due.
    fn begin(&self, request: Request<'_>) {
        let entry = match request {
            Request::Execute(entry, _) => entry.index,
            _ => 0,
        };
        let answer_due = Some(Instant::now() + request.limits().0);
        *locked(&self.work) = Work { entry, answer_due };
    }

    /// The beginning of a sentence in the log about what the program works at.
    fn at_entry(&self) -> String {
        match locked(&self.work).entry {
            0 => String::new(),
            entry => format!("entry {entry}: "),
        }
    }

    /// How a program ended that has closed its output.
    fn describe_exit(&self) -> String {
        let until = Instant::now() + EXIT_GRACE_PERIOD;
        loop {
            match locked(&self.group).try_wait() {
                Ok(Some(status)) => return format!("ended ({status})"),
                Err(error) => return format!("ended ({error})"),
                Ok(None) if Instant::now() >= until => return "closed its output".to_owned(),
                Ok(None) => thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// The watchdog thread calls this several times a second, to supervise the external program that implements the state
    /// machine. It kills the program's process group if an answer is overdue. In two cases it exits this whole process, so that
    /// the service manager restarts both: the program has exited while idle, or the kill has not ended the wait for the answer.
    fn check(&self) {
        // A thread that stops the program sets the flag below before it takes this lock,
        // so an intended exit is never reported as a failure.
        let mut group = locked(&self.group);
        if self.stopping_on_purpose.load(Ordering::Relaxed) {
            return;
        }
        // Without a deadline, no request is in progress.
        let Some(answer_due) = locked(&self.work).answer_due else {
            if let Ok(Some(status)) = group.try_wait() {
                error!("[STATEMACHINE] the program ended ({status}) while it had nothing to do");
                output::exit(FAILED);
            }
            return;
        };
        // Zero until the answer is due.
        let late = answer_due.elapsed();
        // An earlier call has killed the program, which should have closed its stdout. Yet the request still waits.
        if late > EXIT_GRACE_PERIOD && self.timed_out.load(Ordering::Relaxed) {
            error!(
                "[STATEMACHINE] {}the program did not answer in time and was killed, but a process that it started, and \
                 that left its process group, still holds its output: end that one",
                self.at_entry()
            );
            output::exit(FAILED);
        }
        if !late.is_zero() {
            // Set before the kill, so that the waiting request reports a timeout and not an exit.
            self.timed_out.store(true, Ordering::Relaxed);
            group.signal(Signal::KILL);
        }
    }
}

/// Whether all languages read this as one line of text. Some end a line at other control characters than the newline.
fn is_line(content: &[u8]) -> bool {
    let is_part = |character: char| {
        character == '\t' || !(character.is_control() || ENDS_OF_LINE.contains(&character))
    };
    std::str::from_utf8(content).is_ok_and(|text| text.chars().all(is_part))
}

/// The beginning of what a program wrote, for the log.
fn shown(written: &[u8]) -> String {
    let text = String::from_utf8_lossy(written);
    let beginning: String = text.chars().take(SHOWN_CHARACTERS).collect();
    format!("{beginning:?}")
}

/// The whole path of a file that exists here, and any other word as it is.
fn absolute_if_file(word: &String) -> PathBuf {
    let path = Path::new(word);
    match env::current_dir() {
        Ok(here) if path.is_file() => here.join(path),
        _ => path.to_owned(),
    }
}

/// Also takes the lock after a panic of its holder, since nothing under these locks is left half-way.
fn locked<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}
