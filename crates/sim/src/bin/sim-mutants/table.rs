//! Tries all mutants, as many at a time as the machine has processors, and prints a table.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::Instant;

use anyhow::{Context, bail};
use raft_core::mutants::Mutant;

use crate::survivors::why_it_survives;
use crate::trial::{HEALTHY, TrialResult};

/// The code without a mutant is tried with so many seeds at most. It is never caught, and `sim pool` tries it with more.
const MAX_HEALTHY_SEEDS: u64 = 300;

/// Which mutants are tried, and how long.
#[derive(clap::Args)]
pub struct Arguments {
    /// How many seeds a mutant is tried with before it counts as missed.
    #[arg(long, default_value_t = 60)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Mutants tried at a time; as many as there are processors, if not given.
    #[arg(long)]
    threads: Option<usize>,
    /// Also try the mutants that are known to be missed.
    #[arg(long)]
    all: bool,
    /// Only try mutants whose rule or name begins with this.
    #[arg(long, default_value = "")]
    only: String,
}

struct Row {
    mutant: Option<Mutant>,
    result: TrialResult,
    seconds: f32,
}

/// What is printed below the table.
#[derive(Default)]
struct Summary {
    /// How many mutants each checker caught.
    tally: BTreeMap<String, usize>,
    /// Why the program ends with an error.
    defects: Vec<String>,
}

/// Mutation testing of the simulator. A mutant is the Raft code with one safety rule switched off. Runs the simulator on each
/// selected mutant, and once on the unchanged code, in several threads. Prints one row for each run, in the order of the list,
/// and then how many mutants each checker caught. "Survivors" are the mutants that the simulator is known to miss.
///
/// # Errors
/// The simulator missed a mutant that is not on the list of survivors, or raised an alarm although no rule
/// was taken out.
pub fn print(arguments: &Arguments) -> anyhow::Result<()> {
    let begun = Instant::now();
    println!("{:<8} {:<28} {:>6}  checker", "rule", "mutant", "seeds");
    let trials = trials(arguments);
    let mut summary = Summary::default();
    let threads = match arguments.threads {
        Some(threads) => threads.max(1),
        None => std::thread::available_parallelism()?.get(),
    };
    let next = AtomicUsize::new(0);
    let (sender, receiver) = channel();
    std::thread::scope(|scope| -> anyhow::Result<()> {
        for _ in 0..threads {
            let (sender, next, trials) = (sender.clone(), &next, &trials);
            scope.spawn(move || {
                loop {
                    let position = next.fetch_add(1, Ordering::Relaxed);
                    let Some(mutant) = trials.get(position) else {
                        return;
                    };
                    if sender.send((position, row(*mutant, arguments))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender); // So that the loop below ends when all threads have ended.
        // A thread may finish a later row first: `early` keeps such rows until their turn comes.
        let mut early = BTreeMap::new();
        let mut next_to_print = 0;
        for (position, row) in receiver {
            early.insert(position, row);
            while let Some(row) = early.remove(&next_to_print) {
                summary.add(&row?, arguments);
                next_to_print += 1;
            }
        }
        Ok(())
    })?;
    // The first trial has no mutant.
    summary.finish(trials.len() - 1, begun)
}

impl Summary {
    /// Prints the summary of a mutation test of the simulator. `tried` mutants (versions of the code with a planted bug) were
    /// run. `tally` has the number that each checker caught. Fails if there are `defects`: results that were not as expected,
    /// such as a missed mutant or a false alarm.
    fn finish(&self, tried: usize, begun: Instant) -> anyhow::Result<()> {
        println!("\nwho noticed:");
        for (checker, times) in &self.tally {
            println!("{times:>5}  {checker}");
        }
        let caught: usize = self.tally.values().sum();
        // The mutants that the simulator is known to miss ("survive") have a recorded reason.
        let known = Mutant::ALL.iter().filter_map(|it| why_it_survives(*it));
        let (known, seconds) = (known.count(), begun.elapsed().as_secs_f32());
        println!(
            "{caught} of {tried} mutants caught, {known} more are known to survive, in {seconds:.0} s"
        );
        if !self.defects.is_empty() {
            bail!("{}", self.defects.join("; "));
        }
        Ok(())
    }

    /// Prints one row of a mutation test: the result of running the simulator on a mutant (the code with one safety rule switched
    /// off), or on the unchanged code (`row.mutant` is `None`). Counts in `tally` which checker caught the mutant. Adds to
    /// `defects` if the result is unexpected: an alarm for the unchanged code, a missed ("surviving") mutant that is not on the
    /// list of known survivors, or a caught one that is on that list.
    fn add(&mut self, row: &Row, arguments: &Arguments) {
        let (rule, name) = names(row.mutant);
        let known_survivor = row.mutant.and_then(why_it_survives);
        // How many random seeds were tried, and the text of the row. Seeds run in order from `arguments.from` until one fails.
        let (seeds, text) = match (&row.result, row.mutant) {
            (TrialResult::Caught(seed, _, sentence), None) => {
                self.defects
                    .push(format!("a false alarm at seed {seed}: {sentence}"));
                let text = format!("FALSE ALARM: {sentence}");
                (seed - arguments.from + 1, text)
            }
            (TrialResult::Caught(seed, checker, sentence), Some(_)) => {
                *self.tally.entry(checker.clone()).or_default() += 1;
                if known_survivor.is_some() {
                    self.defects
                        .push(format!("{name} is caught: take it off the list"));
                }
                (seed - arguments.from + 1, format!("{checker}: {sentence}"))
            }
            (TrialResult::Survived(seeds), None) => (*seeds, "healthy, no alarm".to_owned()),
            (TrialResult::Survived(seeds), Some(_)) => match known_survivor {
                Some(reason) => (*seeds, format!("SURVIVES, as is known: {reason}")),
                None => {
                    self.defects.push(format!("{name} survives"));
                    let text = "SURVIVES: an open defect of the simulator";
                    (*seeds, text.to_owned())
                }
            },
        };
        let seconds = row.seconds;
        println!("{rule:<8} {name:<28} {seeds:>6}  {text} ({seconds:.1} s)");
    }
}

fn names(mutant: Option<Mutant>) -> (&'static str, &'static str) {
    mutant.map_or(("-", HEALTHY), |mutant| (mutant.rule(), mutant.name()))
}

/// What is tried: first `None`, the program with all its rules, and then the mutants that the arguments
/// select.
fn trials(arguments: &Arguments) -> Vec<Option<Mutant>> {
    let wanted = |mutant: &Mutant| {
        let only = arguments.only.as_str();
        let named = mutant.name().starts_with(only) || mutant.rule().starts_with(only);
        named && (arguments.all || why_it_survives(*mutant).is_none())
    };
    let mutants = Mutant::ALL.iter().copied().filter(wanted).map(Some);
    std::iter::once(None).chain(mutants).collect()
}

/// Runs the simulator on one mutant (the code with one safety rule switched off; `None`: the unchanged code), and returns whether
/// it noticed the bug. The run is a child process, because a mutant is chosen for a whole process, and may crash it. The child is
/// this same executable with the command `try`, and prints its result as its last line.
fn row(mutant: Option<Mutant>, arguments: &Arguments) -> anyhow::Result<Row> {
    let seeds = match mutant {
        Some(_) => arguments.seeds,
        None => arguments.seeds.min(MAX_HEALTHY_SEEDS),
    };
    let begun = Instant::now();
    let (_, name) = names(mutant);
    let output = Command::new(std::env::current_exe()?)
        .args(["try", name])
        .arg(format!("--seeds={seeds}"))
        .arg(format!("--from={}", arguments.from))
        .stderr(Stdio::null())
        .output()
        .with_context(|| format!("{name} could not be tried"))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    // A child without a result has died, for example from a stack overflow. That counts as caught, at the first seed, by a
    // checker with the name "process".
    let sentence = format!("it died: {}", output.status);
    let died = || TrialResult::Caught(arguments.from, "process".to_owned(), sentence);
    let result = printed.lines().last().and_then(TrialResult::parse);
    anyhow::ensure!(
        result.is_some() || !output.status.success(),
        "the result of {name} cannot be read: {printed}"
    );
    Ok(Row {
        mutant,
        result: result.unwrap_or_else(died),
        seconds: begun.elapsed().as_secs_f32(),
    })
}
