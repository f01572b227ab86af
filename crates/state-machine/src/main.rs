//! Runs the key-value store as a process: reads the configuration, opens the folder, serves.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use config::{Config, LogFormat};
use state_machine::directory;
use state_machine_sdk::{Limits, Listen, ProcessGroup, Volatile, serve, termination};
use tokio::task::spawn_blocking;

mod lines;
mod own_program;

/// The key-value store that a raft daemon replicates: PUT, GET, DELETE, CAS, INCR, SETEX, TTL, LOCK, LIST and WATCH
#[derive(Debug, Parser)]
#[command(name = "state-machine", version = config::version!())]
struct CommandLine {
    #[command(flatten)]
    arguments: config::Arguments,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Serve any program that reads a request in each line of its input and writes an answer to each: run -- ./counter.sh
    Run(lines::Options),
    /// Write what the program of `StateMachineCommand` says, while that program need not wait
    #[command(name = PASS_ON, hide = true)]
    PassOn,
}

const PASS_ON: &str = "pass-on";

const FAILED: u8 = 1;

/// Changes are small pieces of memory, which one thread takes and another one gives back.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Reads the configuration, and then serves a state machine: the key-value store, the program of `run`, or
/// the one that the configuration names.
fn main() -> ExitCode {
    ProcessGroup::guard_if_asked();
    output::run(|| {
        let CommandLine { arguments, verb } = CommandLine::parse();
        let config = arguments.load();
        let config = config.map_err(|errors| (FAILED, errors.to_string()))?;
        if arguments.check_config {
            // A reader that closes the output, such as `head`, is not an error.
            let _ = writeln!(io::stdout(), "{}", config.describe());
            return Ok(());
        }
        let advised = |error| config::with_advice_on_owner(error, &config.data_dir);
        start(&config, verb).map_err(|error| (FAILED, advised(format!("[STATEMACHINE] {error:#}"))))
    })
}

/// Runs this process in one of three roles, chosen by the subcommand (`verb`) and the configuration.
fn start(config: &Config, verb: Option<Verb>) -> anyhow::Result<()> {
    // Role 1: the helper process of role 2. It copies the output of the user's executable from stdin to the log.
    if let Some(Verb::PassOn) = verb {
        log_to_stdout(config)?;
        output::pass_on(io::stdin());
        return Ok(());
    }
    // Take the permissions for the data directory away from other users.
    if let Err(error) = config::keep_private(&config.data_dir) {
        let data = config.data_dir.display();
        output::complain(format!("[STATEMACHINE] others may read {data}: {error}"));
    }
    // Role 2: the configuration names the user's own state machine executable. Start the helper, redirect our output to it, and
    // replace this process by that executable. `exec` returns only on failure, with the message.
    if verb.is_none() && !config.state_machine_command.0.is_empty() {
        output::prepare_exec(PASS_ON).context("cannot pass on what the program will write")?;
        anyhow::bail!(own_program::exec(config));
    }
    // Role 3: serve the built-in key-value store, or the line-based program of the subcommand `run`.
    run(config, verb)
}

/// Starts the log and the runtime, and serves the key-value store or the program of `run`.
fn run(config: &Config, verb: Option<Verb>) -> anyhow::Result<()> {
    log_to_stdout(config)?;
    // One thread is enough for the network, because the calls on it are short and the storage has its own threads.
    // One thread also keeps the tasks in order, so that answers that are ready together leave in one write.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.context("cannot start threads")?;
    let result = runtime.block_on(open_and_serve(config, verb));
    // The process ends even if a command hangs.
    runtime.shutdown_background();
    result
}

/// Opens the state machine, and serves it to the Raft daemon by gRPC until SIGTERM. By default that is the built-in key-value
/// store. With the subcommand (`verb`) `run`, it is an external program that answers requests line by line.
async fn open_and_serve(config: &Config, verb: Option<Verb>) -> anyhow::Result<()> {
    // Listen to signals first, so that SIGTERM also ends a long start cleanly.
    let termination = termination().context("cannot listen to signals")?;
    tokio::pin!(termination);
    // Wait until the disk has free space. On a full disk, the start would fail again and again.
    let data_dir = config.data_dir.clone();
    let room = spawn_blocking(move || directory::wait_for_room(&data_dir));
    tokio::select! {
        waited = room => waited?,
        () = &mut termination => return Ok(()),
    }
    let socket = config.state_machine_socket.as_deref();
    let listen = Listen::at(config.bind_ip, config.state_machine_port, socket);
    if let Some(Verb::Run(options)) = verb {
        // `Volatile` adapts a state machine that keeps its state in memory only.
        let program = Volatile::new(lines::Program::start(options, &config.data_dir)?);
        return Ok(serve(program, listen, limits(config), termination).await?);
    }
    let data_dir = config.data_dir.clone();
    let opening = spawn_blocking(move || directory::open(&data_dir));
    let store = tokio::select! {
        opened = opening => opened??,
        // Opening may take long, and is abandoned here. That is safe, because the store survives a crash at any point.
        () = &mut termination => return Ok(()),
    };
    serve(store, listen, limits(config), termination).await?;
    Ok(())
}

/// A batch may have one entry of any allowed size in addition to the daemon's usual batch size.
fn limits(config: &Config) -> Limits {
    let largest = config.max_entry_bytes + config.max_batch_bytes;
    let mut limits = Limits::default();
    limits.max_batch_bytes = limits.max_batch_bytes.max(largest as u64);
    limits
}

/// Starts the log, in the level and format of the configuration.
fn log_to_stdout(config: &Config) -> anyhow::Result<()> {
    let lines = output::lines()
        .with_target(false)
        .with_ansi(io::stdout().is_terminal());
    match config.log_format {
        LogFormat::Human => output::start(&config.log_level, lines),
        LogFormat::Json => output::start(&config.log_level, lines.json()),
    }?;
    Ok(())
}
