//! The command line of Leeky Raft; the library does the work.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::CommandFactory as _;
use raft_client::verbs::{CommandLine, Output};
use raft_client::{ClientError, shell_files};
use tokio::runtime::Builder;
use wire::ProcessGroup;

/// Reads the command line, runs the command, and ends with its exit code.
fn main() -> ExitCode {
    // From here on `--version` names the commit.
    config::version!();
    // `lock` and `check` start this program once more, to watch over the program that they run. Then this does not return.
    ProcessGroup::guard_if_asked();
    shell_files::write_and_exit_if_asked(CommandLine::command);
    let command_line = CommandLine::read(std::env::args_os()).unwrap_or_else(|error| error.exit());
    run(&command_line).and_then(print).unwrap_or_else(|error| {
        let _ = writeln!(io::stderr(), "{error}");
        error.exit_code().into()
    })
}

/// Runs the command in an async runtime. What the client reports meanwhile is printed to standard error.
fn run(command_line: &CommandLine) -> Result<Output, ClientError> {
    // One thread is enough, since a command makes one call after another.
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| ClientError::Io(format!("cannot start: {error}")))?;
    let output = runtime.block_on(async {
        let mut client = command_line.client()?;
        // A notice that cannot be printed must not end the call.
        client.on_notice(|notice| _ = writeln!(io::stderr(), "{notice}"));
        command_line.run(&mut client).await
    });
    // Does not wait for name lookups that are still running.
    runtime.shutdown_background();
    output
}

/// Prints the output of a command, and returns its exit code.
fn print(output: Output) -> Result<ExitCode, ClientError> {
    let _ = io::stderr().write_all(&output.stderr);
    let mut out = io::stdout();
    let done = match output.code {
        raft_client::exit_codes::ExitCode::Ok => {
            ". The command itself has succeeded: if it changes something, do not repeat it"
        }
        _ => "",
    };
    match out.write_all(&output.stdout).and_then(|()| out.flush()) {
        Ok(()) => Ok(output.code.into()),
        Err(error) => Err(ClientError::Io(format!(
            "standard output cannot be written: {error}{done}"
        ))),
    }
}
