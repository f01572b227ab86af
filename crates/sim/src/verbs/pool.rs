//! `sim pool --seeds N`: runs many seeds, and counts what happened in them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::bail;
use clap::Args;
use sim::faults::FaultKind;
use sim::{Coverage, FailedRun, Settings};

/// What must have happened in at least one seed. Otherwise the pool proves less than it seems to.
const MUST_HAPPEN: &[&str] = &[
    "clone put back",
    "compaction",
    "configuration change",
    "crash within an install",
    "damage found",
    "deaf voter",
    "disk failed",
    "election",
    "election lost",
    "emptied founder",
    "entry conflict",
    "false start",
    "folder mounted late",
    "hinted election",
    "joint configuration",
    "leader lost",
    "leave",
    "log repaired",
    "log damaged",
    "memory lost",
    "message doubled",
    "message lost",
    "message straggled",
    "network without order",
    "new id",
    "older copy",
    "poison entry",
    "program too old",
    "recovery",
    "request repeated",
    "retired",
    "rollback detected",
    "session expired",
    "session opened",
    "session tried",
    "sick disk",
    "snapshot",
    "snapshot install",
    "snapshot offered",
    "stale read",
    "state machine ahead",
    "state machine restored",
    "step-down",
    "suspect",
    "transfer",
    "truncation",
    "two leaders died",
    "unheard successor",
];

/// Only a pool with at least this many seeds must have seen all of that.
const MIN_SEEDS_FOR_COVERAGE: u64 = 1_000;

/// The arguments of `sim pool`.
#[derive(Args)]
pub struct Arguments {
    /// How many seeds to run.
    #[arg(long, default_value_t = 2_000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How many threads run seeds.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Stop after this many failures.
    #[arg(long, default_value_t = 5)]
    failures: usize,
}

#[derive(Default)]
struct Table {
    /// For each kind of fault or event: in how many seeds it happened, and how often in all.
    kinds: BTreeMap<&'static str, (u64, u64)>,
    seeds: u64,
    simulated: u64,
    steps: u64,
    operations: u64,
    answered: u64,
    /// The fewest simulated seconds, operations and faults of any seed.
    fewest: Option<(u64, u64, u64)>,
    failures: Vec<FailedRun>,
}

impl Table {
    /// Adds the statistics of one simulated run to this table of many: the sums, the smallest values of any run,
    /// and for each kind of fault or event in how many runs it happened and how often.
    fn add(&mut self, coverage: &Coverage) {
        self.seeds += 1;
        self.simulated += coverage.simulated;
        self.steps += coverage.steps;
        self.operations += coverage.operations;
        self.answered += coverage.answered;
        // `simulated` is in microseconds.
        let seconds = coverage.simulated / 1_000_000;
        let (operations, faults) = (coverage.operations, coverage.fault_count());
        let (min_seconds, min_operations, min_faults) =
            self.fewest.get_or_insert((seconds, operations, faults));
        *min_seconds = seconds.min(*min_seconds);
        *min_operations = operations.min(*min_operations);
        *min_faults = faults.min(*min_faults);
        for (kind, count) in coverage.faults.iter().chain(&coverage.events) {
            let (seeds, times) = self.kinds.entry(*kind).or_default();
            *seeds += 1;
            *times += count;
        }
    }
}

/// The command `sim pool`: simulates one cluster for each seed of a range, in several threads, and prints what
/// happened and which seeds failed. With enough seeds, it also demands that every kind of fault and every rare
/// event has happened at least once.
///
/// # Errors
/// A seed fails, or something that must happen never did.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let next = AtomicU64::new(arguments.from);
    let end = arguments.from + arguments.seeds;
    let table = Mutex::new(Table::default());
    let began = Instant::now();
    // A run catches its own panic and reports it as a failure, so nothing is printed here.
    std::panic::set_hook(Box::new(|_| {}));
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads.max(1) {
            scope.spawn(|| work(&next, end, &table, arguments.failures));
        }
    });
    let _ = std::panic::take_hook(); // Restores the default hook.
    let table = table.into_inner().unwrap_or_else(PoisonError::into_inner);
    print(&table, began.elapsed().as_secs_f64(), arguments.threads);
    for failure in &table.failures {
        println!("{failure}\n");
    }
    if !table.failures.is_empty() {
        bail!("{} of {} seeds fail", table.failures.len(), table.seeds);
    }
    let kinds = FaultKind::ALL.iter().map(|(_, name)| *name);
    let missing: Vec<&str> = kinds
        .chain(MUST_HAPPEN.iter().copied())
        .filter(|kind| !table.kinds.contains_key(kind))
        .collect();
    if !missing.is_empty() && arguments.seeds >= MIN_SEEDS_FOR_COVERAGE {
        bail!("never happened: {}", missing.join(", "));
    }
    Ok(())
}

/// One thread of `sim pool`: takes the next seed from the shared counter, simulates it, and adds the result to
/// the table, until the counter reaches `end`. After too many failures it sets the counter to `end`, which stops
/// all threads.
fn work(next_seed: &AtomicU64, end: u64, table: &Mutex<Table>, max_failures: usize) {
    let settings = Settings::default();
    loop {
        let seed = next_seed.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            return;
        }
        let result = sim::run(seed, &settings);
        let mut table = table.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(coverage) => table.add(&coverage),
            Err(failure) => {
                table.add(&failure.coverage);
                table.failures.push(*failure);
                if table.failures.len() >= max_failures {
                    next_seed.store(end, Ordering::Relaxed);
                }
            }
        }
    }
}

/// Prints the statistics of many simulated runs, which took `seconds` of real time: for each kind of fault or
/// event in how many seeds it happened and how often, then the speed of the simulation, and the least that any
/// seed had.
fn print(table: &Table, seconds: f64, threads: usize) {
    println!("{:>28} {:>8} {:>10}", "", "seeds", "times");
    for (kind, (seeds, times)) in &table.kinds {
        println!("{kind:>28} {seeds:>8} {times:>10}");
    }
    let simulated = table.simulated as f64 / 1e6;
    let (min_seconds, min_operations, min_faults) = table.fewest.unwrap_or_default();
    println!(
        "{} seeds, {simulated:.0} simulated seconds in {seconds:.1} s: {:.0} simulated seconds per second \
         and thread, {:.0} steps per simulated second",
        table.seeds,
        simulated / seconds / threads as f64,
        table.steps as f64 / simulated
    );
    println!(
        "{} operations, {} of them answered; in each seed at least {min_seconds} s, {min_operations} operations, \
         {min_faults} faults",
        table.operations, table.answered
    );
}
