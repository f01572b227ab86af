//! The program `raft`.

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::Parser;
use raft::Ending;

/// The raft daemon of a node: elections, replication, the durable log. Clients use `raft-client`.
#[derive(Parser)]
#[command(version = config::version!())]
struct Command {
    #[command(flatten)]
    configuration: config::Arguments,
}

/// A request uses many small pieces of memory for a short time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The node needs a person, or another start.
const FAILED: u8 = 1;

/// The whole node must start again. Its id has left the cluster and it needs a new one, or the contents of its data
/// directory have changed.
const START_AGAIN: u8 = 75;

/// A person took this node out of its cluster, and it must stay out.
const TAKEN_OUT: u8 = 76;

/// Reads the configuration, runs the daemon, and turns its end into an exit code that tells a supervisor what
/// to do.
fn main() -> ExitCode {
    // If the closure returns `Err((code, sentence))`, `output::run` prints the sentence, and returns that exit code.
    output::run(|| {
        // `CLIENT` once made this program a client, which is now another program. Name the right command, and exit with the code for a
        // usage error (2).
        if std::env::var_os("CLIENT").is_some_and(|client| client != "0" && !client.is_empty()) {
            let words: Vec<_> = std::env::args_os().skip(1).collect();
            let words = words.join(" ".as_ref()).display().to_string();
            let sentence = format!(
                "CLIENT is set, but raft is only the daemon now. Say: raft-client entry {words}"
            );
            return Err((2, sentence));
        }
        let command = Command::parse();
        let config = command.configuration.load();
        let config = config.map_err(|errors| (FAILED, errors.to_string()))?;
        if command.configuration.check_config {
            config.remarks().into_iter().for_each(output::complain);
            // A reader that closes the output, such as `head`, is not an error.
            let _ = writeln!(io::stdout(), "{}", config.describe());
            return Ok(());
        }
        let data_dir = config.data_dir.clone();
        run(config).map_err(|(code, error)| (code, config::with_advice_on_owner(error, &data_dir)))
    })
}

/// Runs the daemon until it ends. Returns `Ok` after a normal stop by a signal. Otherwise returns a message for the operator, and the
/// exit code by which a supervisor decides whether to restart the daemon.
fn run(config: config::Config) -> Result<(), output::FatalError> {
    Err(match raft::run(config) {
        Ok(Ending::Stopped) => return Ok(()),
        // This node's id may never be used in the cluster again.
        Ok(Ending::Retired(sentence)) => {
            let sentence = format!("raft ends: {sentence}. Started again, it takes a new id");
            (START_AGAIN, sentence)
        }
        // The data directory has changed, or has lost data, and must be read anew.
        Ok(Ending::Again(sentence)) => {
            let sentence = format!("raft ends: {sentence}. Started again, it looks at that");
            (START_AGAIN, sentence)
        }
        // An operator has removed this node from the cluster.
        Ok(Ending::TakenOut(sentence)) => {
            let then = "Started again, it stays out, and says how to bring it back";
            (TAKEN_OUT, format!("raft ends: {sentence}. {then}"))
        }
        Ok(Ending::Failed(sentence)) => (FAILED, format!("raft cannot go on: {sentence}")),
        Err(error) => (FAILED, format!("raft cannot start: {}", sentence(&error))),
    })
}

/// An error with its causes. Causes that the sentence contains already are left out.
fn sentence(error: &anyhow::Error) -> String {
    let mut said = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !said.contains(&cause) {
            said.push_str(": ");
            said.push_str(&cause);
        }
    }
    said
}
