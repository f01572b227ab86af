//! Tries one mutant in a process of its own, because a mutant may hang or use up all memory.

use std::fmt;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context, anyhow};
use raft_core::mutants::{Mutant, choose};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sim::Settings;

/// If a seed takes longer than this, the mutant hangs: without a mutant a seed takes a fraction of a second.
const SEED_PATIENCE: Duration = Duration::from_secs(20);

/// Memory limit of one trial, in bytes. A mutant that needs more would never finish.
const MAX_MEMORY: u64 = 3 << 30;

/// The name that stands for "no mutant": all rules are in force.
pub const HEALTHY: &str = "none";

/// Which mutant is tried, and with which seeds.
#[derive(clap::Args)]
pub struct Arguments {
    /// Its name, or `none`.
    mutant: String,
    /// Seeds to try.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
}

/// The result of a trial. It is printed as one line, which the process that prints the table reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrialResult {
    /// A checker noticed: the seed, the checker, and what it said.
    Caught(u64, String, String),
    /// No checker noticed within this number of seeds.
    Survived(u64),
}

impl fmt::Display for TrialResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TrialResult::Caught(seed, checker, sentence) => {
                let sentence = sentence.replace(['\n', '\t'], " ");
                write!(f, "caught\t{seed}\t{checker}\t{sentence}")
            }
            TrialResult::Survived(seeds) => write!(f, "survived\t{seeds}"),
        }
    }
}

impl TrialResult {
    /// Reads the line that [`TrialResult`] was written as.
    pub fn parse(line: &str) -> Option<TrialResult> {
        let fields: Vec<&str> = line.trim_end().split('\t').collect();
        Some(match fields[..] {
            ["caught", seed, checker, sentence] => {
                let (checker, sentence) = (checker.to_owned(), sentence.to_owned());
                TrialResult::Caught(seed.parse().ok()?, checker, sentence)
            }
            ["survived", seeds] => TrialResult::Survived(seeds.parse().ok()?),
            _ => return None,
        })
    }
}

/// Tries seeds in order until one is caught, and prints the verdict.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let mutant = match arguments.mutant.as_str() {
        HEALTHY => None,
        name => Some(Mutant::parse(name).with_context(|| format!("no mutant is called {name}"))?),
    };
    choose(mutant);
    let limit = Rlimit {
        current: Some(MAX_MEMORY),
        ..getrlimit(Resource::As)
    };
    setrlimit(Resource::As, limit)?;
    let seeds = arguments.from..arguments.from + arguments.seeds;
    println!("{}", try_seeds(seeds)?);
    Ok(())
}

/// Runs one simulation for each of these random seeds, in order, until one fails. The code under test is the mutant (a planted
/// bug) that was chosen for this process. Returns `Caught` with the failing seed and the name of the checker, or `Survived` if
/// all pass.
///
/// The simulations run in a second thread, so that this thread can notice one that hangs. A hang counts as caught, too. The
/// hanging thread is left running, and ends with the process.
fn try_seeds(seeds: std::ops::Range<u64>) -> anyhow::Result<TrialResult> {
    let (sender, receiver) = channel();
    let count = seeds.end - seeds.start;
    let first = seeds.start;
    let worker = std::thread::Builder::new().name("seeds".to_owned());
    worker.spawn(move || {
        for seed in seeds {
            if sender.send(sim::run(seed, &Settings::default())).is_err() {
                return;
            }
        }
    })?;
    for seed in first..first + count {
        match receiver.recv_timeout(SEED_PATIENCE) {
            Ok(Ok(_)) => {}
            Ok(Err(failure)) => {
                let checker = failure.checker.to_owned();
                return Ok(TrialResult::Caught(seed, checker, failure.sentence));
            }
            Err(RecvTimeoutError::Timeout) => {
                let sentence = format!("no end after {} s", SEED_PATIENCE.as_secs());
                return Ok(TrialResult::Caught(seed, "hang".to_owned(), sentence));
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Err(anyhow!("the thread that ran seed {seed} died"));
            }
        }
    }
    Ok(TrialResult::Survived(count))
}
