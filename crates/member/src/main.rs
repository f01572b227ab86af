//! The membership daemon of a node: reads its configuration, runs, and ends on SIGTERM.

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::Parser;
use member::{Daemon, logging};
use tokio::signal::unix::{SignalKind, signal};

/// The membership daemon of Leeky Raft: it knows which nodes exist, their addresses, and their health
#[derive(Debug, Parser)]
#[command(version = config::version!())]
struct CommandLine {
    #[command(flatten)]
    config: config::Arguments,
}

/// Reads the configuration, and runs the daemon or only prints the settings. Exit code 2: the configuration
/// has errors.
fn main() -> ExitCode {
    output::run(|| {
        let arguments = CommandLine::parse().config;
        let config = arguments.load().map_err(|errors| (2, errors.to_string()))?;
        if arguments.check_config {
            // A reader that closes the output, such as `head`, is not an error.
            let _ = writeln!(io::stdout(), "{}", config.describe());
            return Ok(());
        }
        let advised = |error| config::with_advice_on_owner(error, &config.data_dir);
        run(&config).map_err(|error| (1, advised(format!("member: {error:#}"))))
    })
}

/// Runs the daemon until it fails, or until SIGTERM or SIGINT.
#[tokio::main(worker_threads = 2)]
async fn run(config: &config::Config) -> anyhow::Result<()> {
    let log_level = logging::start(config)?;
    // Take the permissions for the data directory away from other users.
    if let Err(error) = config::keep_private(&config.data_dir) {
        let data = config.data_dir.display();
        tracing::warn!("[MEMBER] others may read {data}: {error}");
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // The start may wait for the network, so a signal must be able to end it.
    let mut daemon = tokio::select! {
        daemon = Daemon::start(config, log_level) => daemon?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    tokio::select! {
        result = daemon.finished() => return result,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    // A signal has arrived. Usually it means a restart, so the node announces that it leaves the cluster only if that is
    // configured.
    if config.leave_on_terminate {
        daemon.leave().await;
    }
    daemon.stop().await
}
