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

/// How long the program may take for one answer. The daemon waits no longer either.
const SILENCE: Duration = Duration::from_secs(10);

/// The same for a snapshot. The daemon gives one up after [`SILENCE`] and keeps its log: no reason to kill the program,
/// whose state would be lost.
const SNAPSHOT_SILENCE: Duration = Duration::from_secs(60);

/// No command runs during a snapshot, so the daemon stops applying over one that takes longer than [`SILENCE`]. After it
/// the program is asked for none for so long, and for twice as long each time that it is too slow again.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(600);

/// The longest such pause.
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The same for a snapshot that is restored. The daemon waits no longer either.
const RESTORE_SILENCE: Duration = Duration::from_secs(600);

/// How often the silence is measured.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long the program may live on after it has closed its output, and its last words may take into the log.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// The longest command or query that is sent as a plain line, in bytes. A shell reads a line byte by byte: four times as
/// much takes it seconds, and no client may stop it so.
const LINE_BYTES_MAX: usize = 1 << 20;

/// The longest content of an answer, in bytes. Clients take no larger one.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// So many bytes in a line may stand for one byte of its content: JSON writes a control character as `\u0001`.
const ESCAPED_BYTES: u64 = 6;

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

    /// The request as a JSON object in one line, for the user's program. The content is under `text`, or under `base64`
    /// if it is not UTF-8. A command also has the index and the times of its log entry.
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
        // Escape the Unicode characters that some languages take for the end of a line.
        for end in ENDS_OF_LINE {
            if line.contains(end) {
                line = line.replace(end, &format!("\\u{:04x}", u32::from(end)));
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
            Self::Execute(..) | Self::Version(_) | Self::Query(_) => (SILENCE, ANSWER_BYTES_MAX),
            Self::Snapshot => (SNAPSHOT_SILENCE, MAX_VOLATILE_SNAPSHOT_BYTES),
            Self::Restore(_) => (RESTORE_SILENCE, ANSWER_BYTES_MAX),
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
    pause: Mutex<Option<Pause>>,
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
}

/// Watches over the program. The requests share it with the watchdog thread and the thread for standard error.
struct Supervisor {
    /// The program, with all that it has started.
    group: Mutex<ProcessGroup>,
    work: Mutex<Work>,
    /// The program was killed because it did not answer in time.
    timed_out: AtomicBool,
    /// The program is no longer needed, or has failed.
    is_over: AtomicBool,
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

    /// Starts the user's program in a new folder below `parent`, with pipes for its input and outputs. Also starts two
    /// threads: one kills the program if it does not answer in time, and one copies its standard error to the log.
    /// `lock` keeps other processes out of `parent`.
    fn start_in(options: Options, parent: &Path, lock: Arc<DirectoryLock>) -> anyhow::Result<Self> {
        // No folder is used twice: an earlier program may live for another moment, and write into its own.
        static STARTED: AtomicU64 = AtomicU64::new(1);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let folder = parent.join(format!("{}-{number}", std::process::id()));
        fs::create_dir(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
        // The program runs in another folder than ours: files that were named from here get their whole path.
        let words: Vec<PathBuf> = options.command.iter().map(absolute_if_file).collect();
        let program = words
            .first()
            .context("name a program: state-machine run -- ./counter.sh")?;
        let mut group = ProcessGroup::start(&words, |command| {
            let command = command.current_dir(&folder).stdin(Stdio::piped());
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
        })
        .with_context(|| format!("cannot start {}", program.display()))?;
        let child = group.program();
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(input), Some(output), Some(errors)) = pipes else {
            anyhow::bail!("the program has no pipes");
        };
        let output = BufReader::new(output);
        let supervisor = Arc::new(Supervisor {
            group: Mutex::new(group),
            work: Mutex::default(),
            timed_out: false.into(),
            is_over: false.into(),
        });
        supervisor.start_watchdog();
        let errors_logged = supervisor.clone().log_errors(errors);
        Ok(Self {
            options,
            version: 1,
            folder,
            lock,
            pipes: Mutex::new(Pipes { input, output }),
            supervisor,
            errors_logged: Mutex::new(errors_logged),
            pause: Mutex::new(None),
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

    /// Sends a request to the user's program, and waits for its answer. If the program fails, it is killed, and the error
    /// names the request and what the program did.
    fn try_ask(&self, request: Request<'_>) -> Result<Outcome, String> {
        let line = match self.options.json {
            true => request.json_line(),
            false => match request.plain_line() {
                Some(line) => line,
                None => return Ok(Outcome::rejected(NOT_A_LINE)),
            },
        };
        let mut pipes = locked(&self.pipes);
        self.exchange(&mut pipes, request, &line).map_err(|fault| {
            self.supervisor.is_over.store(true, Ordering::Relaxed);
            locked(&self.supervisor.group).signal(Signal::KILL);
            // The program's own last lines come first in the log.
            let _ = locked(&self.errors_logged).recv_timeout(LAST_WORDS);
            format!("{}: {} {fault}", request.description(), self.name())
        })
    }

    /// Writes the `line` of a request to the user's program, and reads one line of answer. The error says what the program
    /// did wrong, as the end of a sentence that begins with its name.
    fn exchange(
        &self,
        pipes: &mut Pipes,
        request: Request<'_>,
        line: &[u8],
    ) -> Result<Outcome, String> {
        let (patience, bytes_max) = request.limits();
        self.supervisor.begin(request);
        let unasked = pipes.unasked();
        if !unasked.is_empty() {
            return Err(format!(
                "wrote {} before this request was sent. It must answer each line once, and write nothing else",
                shown(&unasked)
            ));
        }
        let answer = pipes.exchange(line, bytes_max * ESCAPED_BYTES);
        // The watchdog thread sets this before it kills the program.
        if self.supervisor.timed_out.load(Ordering::Relaxed) {
            return Err(format!(
                "has not answered for {} s. Does it keep its output in a buffer? Python needs print(..., flush=True), Perl \
                 $| = 1, Ruby $stdout.sync = true, and C fflush(stdout)",
                patience.as_secs()
            ));
        }
        let answer = match answer {
            Ok(Some(answer)) => answer,
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                return Err(format!("cannot be reached ({error})"));
            }
            _ => return Err(self.supervisor.end_of_program()),
        };
        let Some(outcome) = self.outcome_of(request, &answer, bytes_max) else {
            let form = match self.options.json {
                true => NOT_A_JSON_ANSWER,
                false => "none of: ok, rejected, not-found",
            };
            return Err(format!("answered {}, which is {form}", shown(&answer)));
        };
        locked(&self.supervisor.work).answer_due = None;
        Ok(outcome)
    }

    /// Reads the line with which the user's program has answered: a kind (`ok`, `rejected` or `not-found`) and a
    /// content, as plain text or as a JSON object. `None`: the line has another form, and the program counts as failed.
    ///
    /// A content of more than `bytes_max` bytes is only rejected. A client's command may have caused it, and then all
    /// nodes would fail at that entry for ever.
    fn outcome_of(&self, request: Request<'_>, answer: &[u8], bytes_max: u64) -> Option<Outcome> {
        let too_long = || {
            Outcome::rejected(format!(
                "the program's answer is longer than {} MiB. If it was asked to change something, it has done so",
                bytes_max >> 20
            ))
        };
        // Such a line was cut when it was read, so it cannot be parsed.
        if answer.len() as u64 > bytes_max * ESCAPED_BYTES {
            return Some(too_long());
        }
        let parsed: JsonAnswer<'_>;
        let (kind, content) = if self.options.json {
            parsed = serde_json::from_slice(answer).ok()?;
            let content = match (&parsed.text, &parsed.base64) {
                (None, None) => Vec::new(),
                // Invalid UTF-8 is replaced below. That would change the state in a snapshot.
                (Some(Text(text)), None)
                    if matches!(request, Request::Snapshot)
                        && std::str::from_utf8(text).is_err() =>
                {
                    let sentence = "its text has half a character, which only `base64` can hold";
                    return Some(Outcome::rejected(sentence));
                }
                (Some(Text(text)), None) => String::from_utf8_lossy(text).into_owned().into(),
                (None, Some(text)) => BASE64.decode(text).ok()?,
                (Some(_), Some(_)) => return None,
            };
            (parsed.kind.as_bytes(), content)
        } else {
            let answer = answer.strip_suffix(b"\r").unwrap_or(answer);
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
            self.ask(Request::Version(&entry.version.to_string()));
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

    /// Asks the user's program for its state. No command can run meanwhile, so after a snapshot that took too long the
    /// program is not asked again for a while. This function of the trait cannot return an error. It panics instead,
    /// which the SDK catches and reports to the daemon as a failed snapshot.
    fn snapshot(&self) -> Vec<u8> {
        let last = *locked(&self.pause);
        if let Some(rest) = last.and_then(|last| last.length.checked_sub(last.began.elapsed())) {
            panic!(
                "{} gave no snapshot: the last one took over {} s, in which no command can run. It is asked again in {} s",
                self.name(),
                SILENCE.as_secs(),
                rest.as_secs()
            );
        }
        let asked = Instant::now();
        let answer = self.ask(Request::Snapshot);
        let took = asked.elapsed();
        *locked(&self.pause) = (took > SILENCE).then(|| {
            let length = last.map_or(SNAPSHOT_PAUSE, |last| last.length * 2);
            let length = length.min(SNAPSHOT_PAUSE_MAX);
            warn!(
                "[STATEMACHINE] {} took {} s for a snapshot. No command can run meanwhile, and the node gives up after {} s: \
                 it keeps its log, and the program is asked for no snapshot for {} s",
                self.name(),
                took.as_secs(),
                SILENCE.as_secs(),
                length.as_secs()
            );
            let began = Instant::now();
            Pause { began, length }
        });
        match answer {
            Outcome::Ok(state) => state.into(),
            // The state is as good as before. The SDK tells the daemon, which keeps its log and asks again later.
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
        self.supervisor.is_over.store(true, Ordering::Relaxed);
        locked(&self.supervisor.group).end();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

impl Pipes {
    /// What the program has written without a request. Taken as an answer, it would shift all later ones.
    fn unasked(&mut self) -> Vec<u8> {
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
    fn end_of_program(&self) -> String {
        let until = Instant::now() + LAST_WORDS;
        loop {
            match locked(&self.group).try_wait() {
                Ok(Some(status)) => return format!("ended ({status})"),
                Err(error) => return format!("ended ({error})"),
                Ok(None) if Instant::now() >= until => return "closed its output".to_owned(),
                Ok(None) => thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// The watchdog thread calls this several times a second. It kills the user's program if its answer is overdue,
    /// which ends the wait for that answer. It ends this whole process if the program has ended while it had no
    /// request, or if the wait goes on even after the kill. Whoever has started this process then starts both again.
    fn check(&self) {
        // Whoever ends the program on purpose sets `is_over` before taking this lock.
        let mut group = locked(&self.group);
        if self.is_over.load(Ordering::Relaxed) {
            return;
        }
        let Some(answer_due) = locked(&self.work).answer_due else {
            if let Ok(Some(status)) = group.try_wait() {
                error!("[STATEMACHINE] the program ended ({status}) while it had nothing to do");
                output::exit(FAILED);
            }
            return;
        };
        // Zero until the answer is due.
        let late = answer_due.elapsed();
        if late > LAST_WORDS && self.timed_out.load(Ordering::Relaxed) {
            error!(
                "[STATEMACHINE] {}the program did not answer in time and was killed, but a process that it started, and \
                 that left its process group, still holds its output: end that one",
                self.at_entry()
            );
            output::exit(FAILED);
        }
        if !late.is_zero() {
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
