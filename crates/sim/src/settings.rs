//! The settings of a run: those that the seed decides, and those that the caller may choose.

use std::time::Duration;

use raft_core::{FORMAT, OLDEST_FORMAT, Options};

use crate::client::ClientSettings;
use crate::faults::FaultKind;
use crate::node::Tuning;
use crate::rng::Rng;
use crate::world::{Micros, Network};

/// What the caller may choose. By default the seed decides everything.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The shortest simulated time with faults, in seconds.
    pub seconds: u64,
    /// The smallest number of client requests.
    pub operations: u64,
    /// The smallest number of faults.
    pub faults: u64,
    /// How many nodes the cluster has. `None`: the seed decides.
    pub nodes: Option<usize>,
    /// Which kinds of faults happen. `None`: the seed decides.
    pub kinds: Option<Vec<(FaultKind, &'static str)>>,
    /// Whether to keep a trace that a person can read.
    pub trace: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            seconds: 60,
            operations: 200,
            faults: 10,
            nodes: None,
            kinds: None,
            trace: false,
        }
    }
}

/// What the seed decides. No run has all kinds of faults, because one fault can hide the effect of another
/// (this is called swarm testing).
#[derive(Clone, Debug)]
pub struct Plan {
    /// How many nodes the cluster has at the beginning.
    pub nodes: usize,
    /// How many nodes may join later.
    pub spares: usize,
    /// Whether each node is in one of three zones.
    pub has_zones: bool,
    /// The usual quality of the network.
    pub network: Network,
    /// The settings of the nodes.
    pub tuning: Tuning,
    /// Whether the state machines keep their state when their processes end.
    pub durable_machines: bool,
    /// The clients.
    pub clients: Vec<ClientSettings>,
    /// The kinds of faults.
    pub kinds: Vec<(FaultKind, &'static str)>,
    /// The longest time between two faults.
    pub fault_gap: Micros,
    /// The longest time between two looks at the member map.
    pub hint_gap: Micros,
    /// How many of 1,000 entries of the member map are wrong.
    pub wrong_hints: u64,
}

impl Plan {
    /// Draws the plan of one run of the simulator from its seed: how many nodes and clients there are, how good
    /// the network is, and which kinds of faults happen (about half of all). `settings` may fix some of these.
    /// Times are in microseconds, and chances are given in 1,000: `either(300, a, b)` is `a` in 30% of the runs.
    pub fn draw(seed: u64, settings: &Settings) -> Plan {
        let mut rng = Rng::new(seed, "plan");
        let cluster_sizes = [3, 4, 5, 5, 5, 5, 5, 6, 7]; // Five nodes are the most likely.
        let nodes = rng.pick(&cluster_sizes).copied().unwrap_or(5);
        let is_raw = rng.per_mille(350); // A network that loses and reorders messages, unlike TCP.
        // Chances that a message is lost, or is delayed far longer than usual.
        let (loss, straggling) = (rng.below(60), rng.below(10));
        let network = Network {
            delay: rng.either(300, (1_000, 30_000), (50, 1_000)),
            loss: rng.either(500, 0, loss),
            duplication: rng.below(60),
            straggling: rng.either(600, 0, straggling),
            is_raw,
        };
        // Leave out some kinds in each run, because one fault can hide the effect of another.
        let mut kinds = FaultKind::ALL.to_vec();
        kinds.retain(|_| rng.per_mille(500));
        if kinds.is_empty() {
            kinds = FaultKind::ALL.to_vec();
        }
        let client_count = rng.between(4, 7);
        let keys = rng.between(2, 6);
        let reads = rng.between(200, 600); // Reads among 1,000 requests.
        let think = rng.between(300_000, 900_000); // The longest pause between two requests.
        let clients = (0..client_count)
            .map(|_| ClientSettings {
                in_session: rng.per_mille(650),
                think,
                patience: rng.between(700_000, 2_500_000), // The timeout of a request.
                keys,
                reads,
            })
            .collect();
        Plan {
            nodes: settings.nodes.unwrap_or(nodes),
            spares: 2, // Nodes that may join later.
            has_zones: Rng::new(seed, "zones").per_mille(400),
            network,
            tuning: tuning(&mut rng),
            durable_machines: rng.per_mille(500),
            clients,
            kinds: settings.kinds.clone().unwrap_or(kinds),
            fault_gap: rng.between(1_500_000, 6_000_000),
            // The longest time between two gossip updates.
            hint_gap: rng.between(100_000, 2_000_000),
            wrong_hints: rng.below(100), // The chance that gossip is wrong about a node.
        }
    }
}

/// Draws the settings that all nodes of one simulated run have. Small limits are frequent, so that they are
/// reached. `either(400, a, b)` is `a` in 400 of 1,000 runs, and otherwise `b`. `sync` and `execute` are the
/// shortest and the longest time, in microseconds, of a write to the disk and of a call of the state machine.
fn tuning(rng: &mut Rng) -> Tuning {
    let small = rng.per_mille(500);
    let options = Options {
        max_batch_entries: if small { 4 } else { 64 },
        max_inflight_batches: if small { 2 } else { 16 },
        log_cache_bytes: rng.either(400, 1_500, 1 << 20),
        snapshot_trailing_entries: rng.below(60),
        voters: rng.either(200, 3, 5),
        dead_server_timeout: Duration::from_secs(rng.between(4, 10)),
        // Either so short that silent nodes are removed within a run, or three days, that is, never.
        remove_server_timeout: Duration::from_secs(rng.either(300, 25, 259_200)),
        // In effect no limit on automatic changes of membership. A limit would only make the end of a run very long.
        automatic_changes_per_hour: 1_000_000,
        max_uncommitted_entries: rng.either(200, 8, 1_024),
        // The newest log format that the daemon can read.
        format: rng.either(300, OLDEST_FORMAT, FORMAT),
        ..Options::default()
    };
    Tuning {
        options,
        segment_bytes: rng.between(2, 16) * 1024,
        sync: rng.either(250, (2_000, 60_000), (100, 3_000)),
        execute: (20, rng.between(100, 5_000)),
        // At least 25. A test founds a second cluster that must dissolve, and a cluster with a snapshot refuses to do that.
        snapshot_entries: rng.between(25, 150),
        kept_bytes: rng.between(0, 8) * 1024, // How much log is kept although a snapshot covers it.
        part_bytes: 1024,                     // Snapshots are sent in parts of this size.
        session_timeout: Duration::from_millis(if rng.per_mille(200) {
            // Many clients pause for longer than this, so their sessions expire.
            rng.between(500, 2_500)
        } else {
            rng.between(8, 40) * 1_000
        }),
        batch_entries: if small { 3 } else { 64 }, // Per call of the state machine.
    }
}
