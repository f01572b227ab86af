//! `raft-client check`

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, fs};

use bytes::Bytes;
use clap::Args;

use super::output::{Output, interruption};
use crate::ClientError;
use crate::check::{self, COMMANDS_MAX, End, Found, Plan, Program};
use crate::exit_codes::ExitCode;

/// What is sent without `--commands`: numbers, words, and what our key-value store understands.
const COMMANDS: &str = "\
1
25
-3
some words
PUT check one
INCR number 5
PUT other two words
CAS check one three
CAS check one four
DELETE other
DELETE missing
INCR number -2
INCR check
PUT kätzchen 🍕";

/// What is asked without `--query`.
const QUERIES: [&str; 4] = ["total", "LIST", "GET check", "GET number"];

/// Tries whether a state-machine program keeps the contract; needs no cluster
///
/// The program is started several times, on empty folders, with the variables that a node gives it. It gets commands,
/// repetitions, gaps and snapshots, is killed and started again, and must give the same answers each time.
#[derive(Debug, Args)]
#[command(after_help = "\
Without --commands the program gets numbers, words and the commands of our key-value store. A program that refuses all of \
them needs its own. Each call has the time that a node gives it, whatever --timeout says. The guide for authors is \
proto/README.md.

Examples:
  raft-client check -- python3 jobs.py
  raft-client check --commands commands.txt --query '[\"count\"]' -- python3 jobs.py
  raft-client check --before 'python3 old/jobs.py' -- python3 jobs.py
  raft-client check --run -- ./counter.sh
  raft-client check -- state-machine run --snapshots -- ./counter.sh
  raft-client check --port 6005")]
pub struct Check {
    /// The program reads and writes lines: start it through `state-machine run`
    #[arg(long, conflicts_with = "port")]
    run: bool,

    /// A file with a command in each line, in an order that makes sense; they may be repeated
    #[arg(long, value_name = "FILE")]
    commands: Option<PathBuf>,

    /// A query whose answer shows the state; may be given several times
    #[arg(long, value_name = "TEXT")]
    query: Vec<String>,

    /// The program as it was before a change, with its arguments: the new one must treat old commands in the same way
    #[arg(long, value_name = "PROGRAM", conflicts_with = "port")]
    before: Option<String>,

    /// Instead of a program: the port of one that runs on this machine and has applied nothing. Some checks are left out, and
    /// its state cannot be used afterwards
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,

    /// The program and its arguments
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        required_unless_present = "port",
        conflicts_with = "port",
        value_name = "PROGRAM"
    )]
    program: Vec<OsString>,
}

impl Check {
    /// Turns the flags of `raft-client check`, which tests a user's state machine, into a plan: how to start or reach the state
    /// machine, and the commands and queries to test it with. Without `--query`, built-in queries are used.
    fn plan(&self) -> Result<Plan, ClientError> {
        let commands = self.test_commands()?;
        let queries = match &self.query[..] {
            [] => QUERIES.map(Bytes::from).into(),
            queries => queries.iter().cloned().map(Bytes::from).collect(),
        };
        // Completes a command line. With `--run`, the user's program speaks lines on stdin and stdout, so it is wrapped in our
        // `state-machine run`, which speaks gRPC. `state_machine()` is the path of that executable.
        let to_program = |mut words: Vec<OsString>| {
            if self.run {
                words.splice(..0, [state_machine(), "run".into(), "--".into()]);
            } else if words.first().is_some_and(|word| word == "state-machine") {
                // Our executable may not be in PATH. A node also finds it by this bare name.
                words[0] = state_machine();
            }
            Program::Start(words)
        };
        // `--before` is the command line of an older build, for the upgrade check.
        let before = self.before.as_ref();
        let before = before.map(|text| text.split_whitespace().map(OsString::from).collect());
        Ok(Plan {
            program: match self.port {
                Some(port) => Program::Port(port),
                None => to_program(self.program.clone()),
            },
            before: before.map(to_program),
            commands,
            queries,
        })
    }

    /// The commands with which `raft-client check` tests a state machine: the non-empty lines of the file `--commands`, or without
    /// that flag the lines of the built-in text `COMMANDS`.
    fn test_commands(&self) -> Result<Vec<Bytes>, ClientError> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|error| {
                ClientError::Io(format!("{} cannot be read: {error}", path.display()))
            })
        };
        let text = self.commands.as_ref().map(read).transpose()?;
        let text = Bytes::from(text.unwrap_or_else(|| COMMANDS.into()));
        let lines = text.split(|byte| *byte == b'\n');
        let lines = lines.map(|line| line.trim_suffix(b"\r"));
        let lines = lines.filter(|line| !line.is_empty());
        let commands: Vec<Bytes> = lines.map(|line| text.slice_ref(line)).collect();
        if !(1..=COMMANDS_MAX).contains(&commands.len()) {
            let count = commands.len();
            let sentence = format!("--commands names {count} commands: give 1 to {COMMANDS_MAX}");
            return Err(ClientError::Usage(sentence));
        }
        Ok(commands)
    }

    /// Runs `raft-client check`: tests a user's state machine against the protocol, prints the result of each check as soon as it
    /// is known, and ends with the totals. The exit code says whether a check has failed.
    pub(super) async fn run(&self) -> Result<Output, ClientError> {
        let interrupted = interruption()?;
        let (mut passed, mut failed, mut skipped) = (0, 0, 0);
        let checks = check::run(self.plan()?, |found| {
            match found.result {
                Ok(()) => passed += 1,
                Err(End::Fault(_)) => failed += 1,
                Err(End::NotTried(_)) => skipped += 1,
            }
            // A reader that closes the output, such as `head`, is not an error.
            let _ = io::stdout().write_all(result_lines(found).as_bytes());
        });
        // On a signal such as Ctrl-C the checks are dropped, which kills the tested processes and removes their temporary
        // folders.
        tokio::select! {
            result = Box::pin(checks) => result?,
            () = interrupted => return Err(ClientError::Io("interrupted".to_owned())),
        }
        let mut sum = format!("{passed} passed, {failed} failed, {skipped} not tried");
        // With `--port` the checks have used the user's own process, which now contains test data.
        if self.port.is_some() {
            sum += ". Start the program anew, on an empty folder, before a node uses it";
        }
        Ok(Output {
            code: match failed {
                0 => ExitCode::Ok,
                _ => ExitCode::BreaksContract,
            },
            ..Output::line(sum.as_bytes())
        })
    }
}

/// Formats the result of one check of `raft-client check`, which tests a user's state machine. A passed or skipped check gets one
/// line. A failed check gets four more: what the test did, what was expected, what happened (`came`), and a hint where to look
/// for the bug.
fn result_lines(found: &Found) -> String {
    let name = found.name;
    match &found.result {
        Ok(()) => format!("ok         {name}\n"),
        Err(End::NotTried(reason)) => format!("not tried  {name}: {reason}\n"),
        Err(End::Fault(fault)) => {
            let lines = [
                ("done", &fault.done[..]),
                ("expected", &fault.expected),
                ("came", &fault.came),
                ("look at", found.look),
            ];
            let lines = lines.map(|(title, text)| {
                // Further lines of a text are indented to the column of its first line.
                let text = text.replace('\n', "\n                      ");
                format!("           {:<11}{text}\n", format!("{title}:"))
            });
            format!("FAILED     {name}\n{}", lines.concat())
        }
    }
}

/// Our `state-machine`, which is installed beside this program.
fn state_machine() -> OsString {
    let name = OsStr::new("state-machine");
    let beside = env::current_exe().map(|own| own.with_file_name(name));
    match beside {
        Ok(path) if path.is_file() => path.into(),
        _ => name.to_owned(),
    }
}
