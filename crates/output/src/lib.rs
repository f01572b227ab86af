//! What a daemon says on standard output and standard error: its log, its panics, and why it ends.
//!
//! Others read that: a terminal, a log driver, journald. They may stop reading, or have no room for more, and the daemon must
//! go on. So each of the two outputs has a queue, and a thread that alone writes there. Only the end of the process waits for
//! these threads, for a moment.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::env;
use std::fmt::Display;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::panic::{self, AssertUnwindSafe, PanicHookInfo};
use std::process::{self, Command, ExitCode, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use rustix::fs::fstat;
use rustix::stdio::{dup2_stderr, dup2_stdout};
use tracing::Metadata;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, Format};
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::{Layered, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, Registry, reload};

mod queue;

use queue::Queue;

/// How long the end of the process waits for those who read its last lines, for each of the two outputs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest line of another program that is passed on as one, in bytes.
const PASSED_LINE_BYTES_MAX: u64 = 16 << 10;

/// The exit code of a program that has panicked.
const PANICKED: u8 = 101;

/// The line that says how many others are missing. Every log level lets it through.
const MISSING: &str = "output";

static LOG: Queue = Queue::new(
    |lines| Ok(rustix::io::write(io::stdout(), lines)?),
    |lines| tracing::warn!(target: MISSING, "{lines} lines are missing here: for a while, the log could not be written"),
);

static ERRORS: Queue = Queue::new(
    |lines| Ok(rustix::io::write(io::stderr(), lines)?),
    |lines| {
        let line =
            format!("{lines} lines are missing here: for a while, they could not be written\n");
        ERRORS.write_all(line.as_bytes());
    },
);

/// Why a program ends: its exit code, and the sentence for standard error.
pub type FatalError = (u8, String);

/// Runs `program`, the body of a daemon's `main`, and returns the exit code for the process. An error or a panic is written to
/// standard error. `LOG` (standard output) and `ERRORS` (standard error) are queues that background threads write out. So before
/// the process ends, this waits for each queue to become empty, for at most `FLUSH_TIMEOUT`.
pub fn run(program: impl FnOnce() -> Result<(), FatalError>) -> ExitCode {
    panic::set_hook(Box::new(say_panic));
    let result = panic::catch_unwind(AssertUnwindSafe(program));
    // The log first, so that the error is the last line if both outputs go to the same file.
    LOG.flush(FLUSH_TIMEOUT);
    let code = match result {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err((code, sentence))) => {
            complain(sentence); // Queues the message in `ERRORS`.
            ExitCode::from(code)
        }
        Err(_) => ExitCode::from(PANICKED), // The panic hook has reported the panic already.
    };
    ERRORS.flush(FLUSH_TIMEOUT);
    code
}

/// Ends the process as `std::process::exit` does, but gives its last lines a moment to be read.
pub fn exit(code: i32) -> ! {
    flush();
    process::exit(code)
}

/// Gives all lines until now a moment to be read: before the process ends, or becomes another program.
pub fn flush() {
    LOG.flush(FLUSH_TIMEOUT);
    ERRORS.flush(FLUSH_TIMEOUT);
}

/// Says a sentence on standard error.
pub fn complain(sentence: impl Display) {
    ERRORS.push(format!("{sentence}\n").as_bytes());
}

fn say_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => {
            complain(format_args!("\nthread '{name}' {panic}\n{backtrace}"))
        }
        _ => complain(format_args!("\nthread '{name}' {panic}")),
    }
}

/// What the lines of a daemon's log are made on: whatever passes the log level.
type Passed = Layered<reload::Layer<Targets, Registry>, Registry>;

/// The lines of the log, in the form of `tracing-subscriber`. A daemon changes that to its own form.
pub fn lines() -> fmt::Layer<Passed, DefaultFields, Format, Log> {
    fmt::layer().with_writer(Log).log_internal_errors(false)
}

/// Starts the log of this process, on standard output.
///
/// # Errors
/// When `level` is no log level, or the log was started before.
pub fn start(level: &str, lines: impl Layer<Passed> + Send + Sync) -> anyhow::Result<Level> {
    let filter = filter(level).map_err(|sentence| anyhow::anyhow!("LogLevel {sentence}"))?;
    let (filter, handle) = reload::Layer::new(filter);
    let log = tracing_subscriber::registry().with(filter).with(lines);
    log.try_init().context("logging has been started already")?;
    Ok(Level(handle))
}

/// Changes the log level while the daemon runs.
#[derive(Clone, Debug)]
pub struct Level(reload::Handle<Targets, Registry>);

impl Level {
    /// Takes a filter in the form of `LogLevel`.
    ///
    /// # Errors
    /// The sentence says what is wrong with the filter. The old filter stays.
    pub fn set(&self, level: &str) -> Result<(), String> {
        let reloaded = self.0.reload(filter(level)?);
        reloaded.map_err(|error| error.to_string())
    }
}

fn filter(level: &str) -> Result<Targets, String> {
    let filter: Result<Targets, _> = level.parse();
    let filter = filter.map_err(|error| format!("{level:?} is no log level: {error}"))?;
    // Without a level for all others, `raft=debug` would switch off even their errors.
    let level_of_others = filter.default_level().unwrap_or(LevelFilter::INFO);
    let filter = filter.with_default(level_of_others);
    Ok(filter.with_target(MISSING, LevelFilter::WARN))
}

/// Where the lines of the log go.
#[derive(Debug)]
pub struct Log;

/// Takes one line.
#[derive(Debug)]
pub enum Line {
    /// It waits in the queue.
    Queued,
    /// It says how many others are missing. The thread of the queue says that in their place, and writes it itself.
    OfQueue,
}

impl<'a> MakeWriter<'a> for Log {
    type Writer = Line;

    fn make_writer(&'a self) -> Line {
        Line::Queued
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Line {
        match event.target() {
            MISSING => Line::OfQueue,
            _ => Line::Queued,
        }
    }
}

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match self {
            Line::Queued => LOG.push(line),
            Line::OfQueue => LOG.write_all(line),
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lets this process become another program that need not wait for a reader either: its outputs are pipes from now on, and
/// this program, started once more with `verb` after its arguments, [passes on](pass_on) what comes out of them. A terminal
/// stays what it is, since many programs keep their lines in a buffer if they write to anything else.
///
/// # Errors
/// When that cannot be started.
pub fn prepare_exec(verb: &str) -> io::Result<()> {
    flush();
    let (log, errors) = (io::stdout(), io::stderr());
    let file_id = |output: BorrowedFd<'_>| fstat(output).map(|file| (file.st_dev, file.st_ino));
    let is_same_file = file_id(log.as_fd())? == file_id(errors.as_fd())?;
    let log = relay(verb, log.as_fd().try_clone_to_owned()?)?;
    let errors = match is_same_file {
        true => log.try_clone()?,
        false => relay(verb, errors.as_fd().try_clone_to_owned()?)?,
    };
    dup2_stdout(log)?;
    Ok(dup2_stderr(errors)?)
}

/// Starts the process that writes to `output`, and returns the pipe that it reads. It is nobody's child, so the program never
/// waits for it, and it ends after the program.
fn relay(verb: &str, output: OwnedFd) -> io::Result<OwnedFd> {
    const START: &str = r#"trap '' HUP INT TERM; exec 3<&0; "$@" <&3 3<&- &"#;
    if output.is_terminal() {
        return Ok(output);
    }
    let mut shell = Command::new("sh");
    shell.args(["-c", START, "sh"]).arg(env::current_exe()?);
    shell.args(env::args_os().skip(1)).arg(verb);
    let mut shell = shell.stdin(Stdio::piped()).stdout(output).spawn()?;
    let pipe = shell.stdin.take().context("the shell has no pipe");
    shell.wait()?;
    pipe.map(OwnedFd::from).map_err(io::Error::other)
}

/// Passes on what another program writes to this end of a pipe, until all have closed the other end.
pub fn pass_on(mut program: impl Read) {
    each_line(&mut program, &|line| {
        LOG.push(line);
        // If the queue's thread could not be started, write the line here. The next line, which would try again, may never come.
        LOG.flush(Duration::ZERO);
    });
}

/// Calls `each` with the lines that another program writes, until it has ended. A very long line comes in several parts.
pub fn each_line(program: &mut dyn Read, each: &dyn Fn(&[u8])) {
    let mut program = BufReader::new(program).take(PASSED_LINE_BYTES_MAX);
    let mut line = Vec::new();
    while let Ok(1..) = program.read_until(b'\n', &mut line) {
        each(&line);
        line.clear();
        program.set_limit(PASSED_LINE_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_level_for_one_module_leaves_the_others_at_info() {
        let logs_others = |level| {
            filter(level)
                .unwrap()
                .would_enable("member", &tracing::Level::INFO)
        };
        let levels = ["raft=debug", "warn,raft=debug", "off"];
        assert_eq!(levels.map(logs_others), [true, false, false]);
    }
}
