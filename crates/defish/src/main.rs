//! DeFiSh, a file store over all nodes: the log decides which files exist and who holds them.
//!
//! One program is the state machine of its node, a store for the bytes of files, a gateway for S3, and the command line.
//!
//! - [`serve`] starts the store and the gateway, which share a [`node`] and a [`port`]: [`disk`] has the parts of files, each with
//!   a [`label`], and [`peers`] brings them from node to node.
//! - [`s3`] answers clients. It asks and changes the [`index`], sends bytes to several stores, and reads them from any
//!   ([`reading`]).
//! - [`keeping`] repairs, and deletes what nobody needs. [`probe`] notices a disk that hangs. [`health`] says how everything is,
//!   and [`metrics`] says it to Prometheus.
//! - [`secure`] says who speaks TLS.
//! - [`verbs`] is the command line.

mod checksum;
mod disk;
mod health;
mod index;
mod keeping;
mod label;
mod metrics;
mod node;
mod page;
mod peers;
mod port;
mod probe;
mod reading;
mod s3;
mod secure;
mod serve;
mod verbs;

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::{CommandFactory as _, Parser};
use defish_core::keeper::Pace;
use raft_client::shell_files;
use wire::task::locked;

/// A file store over all nodes, which speaks S3.
///
/// Without a verb it serves its node: scripts/cluster up 3 --serve defish
#[derive(Debug, Parser)]
#[command(name = "defish", version = config::version!())]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = format!("{}\n\n{}", verbs::EXAMPLES, shell_files::HELP))]
struct CommandLine {
    #[command(flatten)]
    arguments: config::Arguments,
    /// Replace the copies of a node that has been gone for so long, and not for 10 minutes
    #[arg(long, value_name = "SECONDS")]
    replace_after: Option<u64>,
    #[command(subcommand)]
    verb: Option<verbs::Verb>,
}

const FAILED: u8 = 1;

/// Bytes as hexadecimal digits.
fn hex(bytes: impl AsRef<[u8]>) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

/// Pieces of files are taken by one thread and given back by another one.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    shell_files::write_and_exit_if_asked(CommandLine::command);
    output::run(|| run(CommandLine::parse()).map_err(|error| (FAILED, format!("{error:#}"))))
}

/// Runs a verb of the command line, or, without one, serves this node.
fn run(line: CommandLine) -> anyhow::Result<()> {
    if let Some(verb) = line.verb {
        return verbs::run(verb);
    }
    let config = line.arguments.load().map_err(|it| anyhow!("{it}"))?;
    let (entry_bytes, needed) = (config.max_entry_bytes, defish_core::limits::ENTRY_BYTES);
    anyhow::ensure!(
        entry_bytes >= needed,
        "MaxEntryBytes is {entry_bytes}, and the file store needs at least {needed}. Raise it on all nodes"
    );
    if line.arguments.check_config {
        // A reader that closes the output, such as `head`, is not an error.
        let _ = writeln!(io::stdout(), "{}", config.describe());
        return Ok(());
    }
    let replace_after = line.replace_after.map(Duration::from_secs);
    let pace = replace_after.map_or_else(Pace::default, Pace::replacing_after);
    let data_dir = config.data_dir.clone();
    let advised = |error| config::with_advice_on_owner(error, &data_dir);
    serve::run(config, pace).map_err(|error| anyhow!(advised(format!("[DEFISH] {error:#}"))))
}
