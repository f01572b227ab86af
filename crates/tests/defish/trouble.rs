//! Trouble for the file store, on real daemons: nodes are killed, paused, cut off from each other, lose their disks, leave and come,
//! disks hang and are full, while clients write, overwrite, delete, upload in parts and read through all of them. When all is quiet,
//! every file must be there with its own bytes and three copies, nothing deleted may be back, and no disk may have garbage. Then
//! eight writers at a time race for one name.
//!
//! `scripts/trouble --help` tells how it is run. `cargo test` does not run it by itself.
#![allow(clippy::unwrap_used)]

#[path = "../daemons/cluster/mod.rs"]
mod cluster;
#[path = "../nemesis/disk.rs"]
mod disk;
#[path = "../nemesis/faults.rs"]
mod faults;
mod files;
#[path = "../nemesis/network.rs"]
mod network;
mod races;
mod s3;
mod writers;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use clap::Parser;

use cluster::Cluster;
use disk::NodeDisk;
use faults::{Fault, Nemesis, VOTERS};
use files::{Files, have_copies, have_no_garbage};
use races::Races;
use s3::Key;
use writers::{BUCKET, Writers};

/// Nodes in the beginning; one more joins.
const NODES: usize = VOTERS - 1;
const FIRST_VOTERS: usize = 3;

const WRITERS: u64 = 8;

/// The copies that each part has in the end, and those that must be left when a disk is emptied.
const COPIES: usize = 3;
const LEAST_COPIES: usize = 2;

/// When all faults are over, everything is as it should be within this.
const PATIENCE: Duration = Duration::from_secs(180);

/// Between two nodes that are killed during races.
const KILL_EVERY: Duration = Duration::from_secs(2);

/// One of so many rounds is run while nodes are killed.
const KILLED_ROUNDS: u64 = 5;

/// Each disk is larger for a longer run, by about twice what writers and races leave on it. A full cluster would refuse their files.
const MEGABYTES_PER_MINUTE: u64 = 24;
const RACES_PER_MEGABYTE: u64 = 100;

/// Where S3 is on each node.
const PORT: u16 = 6006;

/// What may befall files. The others are for the log alone.
const FAULTS: [Fault; 11] = [
    Fault::KillStateMachine,
    Fault::KillNode,
    Fault::KillEverything,
    Fault::PauseNode,
    Fault::Cut,
    Fault::SlowDisk,
    Fault::FullDisk,
    Fault::Leave,
    Fault::Wipe,
    Fault::Join,
    Fault::Mixed,
];

#[derive(Parser)]
#[command(name = "scripts/trouble", args_override_self = true)]
struct Arguments {
    /// How long there is trouble; longer if not every kind of fault has had its turn by then
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// How often eight writers race for a name
    #[arg(long, default_value_t = 10_000)]
    races: u64,
    /// What decides the faults and their order [default: another one each time]
    #[arg(long)]
    seed: Option<u64>,
    /// Only these kinds of faults, with commas between them; the last node joins all the same
    #[arg(long, value_delimiter = ',')]
    only: Vec<Fault>,
}

fn main() -> ExitCode {
    let mut arguments = Arguments::parse();
    let seed = *arguments.seed.get_or_insert_with(rand::random);
    if !network::is_inside() {
        println!("the same faults again: --seed {seed}");
        if let Some(code) = network::run_inside(&["--seed".to_owned(), seed.to_string()]) {
            return code;
        }
    }
    let wrong = run(&arguments, seed);
    for sentence in &wrong {
        println!("WRONG: {sentence}");
    }
    if wrong.is_empty() {
        println!("PASSED: nothing lost, nothing back, three copies, no garbage (seed {seed})");
        return ExitCode::SUCCESS;
    }
    println!("FAILED (seed {seed})");
    ExitCode::FAILURE
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    let nodes = cluster.numbers();
    let address = |node| SocketAddr::new(cluster.node(node).ip.into(), PORT);
    nodes.map(address).collect()
}

fn run(arguments: &Arguments, seed: u64) -> Vec<String> {
    let mut files = Files::new(NODES);
    // So that snapshots are taken and sent, and a node that lost its disk is replaced soon.
    for (key, value) in [
        ("LEEKY_SNAPSHOT_BYTES", "1048576"),
        ("LEEKY_SNAPSHOT_ENTRIES", "2000"),
        ("LEEKY_SEGMENT_BYTES", "1048576"),
        ("LEEKY_DEAD_SERVER_TIMEOUT", "6000"),
        ("LEEKY_AUTOMATIC_CHANGES_PER_HOUR", "10000"),
    ] {
        files.cluster.set(key, value);
    }
    let folder = files.cluster.folder();
    let megabytes = disk::DISK_MB
        + arguments.minutes * MEGABYTES_PER_MINUTE
        + arguments.races / RACES_PER_MEGABYTE;
    let disks: Vec<NodeDisk> = (1..=VOTERS)
        .map_while(|node| NodeDisk::new(&folder.join(format!("disk{node}")), megabytes))
        .collect();
    let kinds = match arguments.only.is_empty() {
        true => FAULTS.to_vec(),
        false => arguments.only.clone(),
    };
    let mut nemesis = Nemesis::new(seed, kinds, disks, network::is_inside());
    nemesis.has_copies = |cluster| {
        faults::whole(cluster);
        await_all(cluster, "two copies of everything", |cluster| {
            have_copies(cluster, LEAST_COPIES)
        })
        .unwrap();
    };
    for (fault, why) in &nemesis.skipped {
        println!("SKIPPED: {fault:?}: {why}");
    }
    for node in files.cluster.numbers() {
        nemesis.lay_out(&mut files.cluster, node);
    }
    files.cluster.start_all();
    files.cluster.wait_for_voters(FIRST_VOTERS, PATIENCE);
    files.make_key();
    for node in files.cluster.numbers() {
        files.await_stores(node, NODES);
    }
    std::fs::write(files.file("first"), "first").unwrap();
    files.says(
        1,
        &["put", &files.file("first"), &format!("{BUCKET}/first")],
    );
    let half = |name: &str| {
        files
            .key
            .iter()
            .find(|(it, _)| it == name)
            .unwrap()
            .1
            .clone()
    };
    let key = Key {
        id: half("AWS_ACCESS_KEY_ID"),
        secret: half("AWS_SECRET_ACCESS_KEY"),
    };

    let clients = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let cluster = &mut files.cluster;
    let mut writers = Writers::start(clients.handle(), WRITERS, seed, &key, addresses(cluster));
    let shared = writers.shared.clone();
    let time = Duration::from_secs(arguments.minutes * 60);
    let joined = |cluster: &Cluster, node: usize| shared.add(addresses(cluster)[node - 1]);
    nemesis.rage(cluster, time, || shared.done(), joined);
    clients.block_on(writers.finish());
    let [changed, read, refused, unknown] = shared.counts.each_ref().map(|it| it.load(Relaxed));
    println!("{changed} changes, {read} reads; {refused} changes refused, {unknown} unknown");
    for (fault, count) in &nemesis.counts {
        println!("{fault:?}: {} times, seen {}", count.begun, count.seen);
    }
    let mut wrong = nemesis.missed();

    faults::whole(cluster);
    wrong.extend(settled(cluster));
    wrong.extend(clients.block_on(writers.read_all(seed)));

    let races = Arc::new(Races::default());
    let killed = arguments.races - arguments.races / KILLED_ROUNDS;
    for (rounds, kills) in [(0..killed, false), (killed..arguments.races, true)] {
        let begun = Instant::now();
        let race = races::run(races.clone(), rounds, key.clone(), addresses(cluster));
        let running = clients.spawn(race);
        let mut victims = cluster.numbers().cycle();
        while !running.is_finished() {
            std::thread::sleep(KILL_EVERY);
            if kills && let Some(node) = victims.next() {
                cluster.kill(node);
                cluster.start(node);
                cluster.wait_for_voters(VOTERS, PATIENCE);
            }
        }
        wrong.extend(clients.block_on(running).unwrap());
        let (won, silent) = (races.won.load(Relaxed), races.silent.load(Relaxed));
        println!(
            "{won} races won, {silent} without an answer, {:?}",
            begun.elapsed()
        );
    }

    // One leaves for good.
    cluster.kill(VOTERS);
    wrong.extend(settled(cluster));
    wrong.extend(clients.block_on(writers.read_all(seed)));
    if !wrong.is_empty() {
        println!(
            "the logs of the nodes are in {}",
            files.cluster.keep().display()
        );
    }
    wrong
}

/// Waits until all is well. Returns what is not.
fn settled(cluster: &Cluster) -> Option<String> {
    let all = await_all(cluster, "three copies and no garbage", |cluster| {
        have_copies(cluster, COPIES)?;
        have_no_garbage(cluster)
    });
    all.err()
}

fn await_all(
    cluster: &Cluster,
    what: &str,
    check: impl Fn(&Cluster) -> Result<(), String>,
) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        match check(cluster) {
            Ok(()) => {
                println!("{what} after {:?}", begun.elapsed());
                return Ok(());
            }
            Err(reason) if begun.elapsed() > PATIENCE => {
                return Err(format!("{what}, not within {PATIENCE:?}: {reason}"));
            }
            Err(_) => std::thread::sleep(Duration::from_millis(500)),
        }
    }
}
