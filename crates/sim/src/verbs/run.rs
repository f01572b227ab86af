//! `sim run SEED`: repeats one run, for example one that has failed.

use anyhow::bail;
use clap::Args;
use sim::Settings;

/// How many lines of the trace are printed for a failure.
const SHOWN: usize = 120;

/// The arguments of `sim run`.
#[derive(Args)]
pub struct Arguments {
    /// The seed.
    seed: u64,
    /// Print everything that happened, not only the end.
    #[arg(long)]
    trace: bool,
    /// Simulated seconds with faults.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

/// The command `sim run`: simulates the cluster of one seed, and prints its statistics. If a checker fails,
/// prints the last lines of the trace, or with `--trace` all of them.
///
/// # Errors
/// The run fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let settings = Settings {
        trace: true,
        seconds: arguments.seconds,
        ..Settings::default()
    };
    match sim::run(arguments.seed, &settings) {
        Ok(coverage) => {
            println!("seed {} holds: {coverage:#?}", arguments.seed);
            Ok(())
        }
        Err(failure) => {
            let skipped = match arguments.trace {
                true => 0,
                false => failure.trace.len().saturating_sub(SHOWN),
            };
            for line in failure.trace.iter().skip(skipped) {
                println!("{line}");
            }
            bail!("{failure}")
        }
    }
}
