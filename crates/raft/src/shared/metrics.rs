//! Counters for Prometheus.

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::shared::stages::{Stages, histogram_of_seconds};

pub struct Metrics {
    registry: Registry,
    pub entries_accepted: Counter,
    pub entries_refused: Counter,
    pub digest_entries_batch: Histogram,
    pub digest_commits_batch: Histogram,
    pub put_seconds: Histogram,
    pub stages: Stages,
    pub elections_won: Counter,
    pub hellos_refused: Counter,
    pub messages_refused: Counter,
    pub messages_dropped: Counter,
    pub epochs: Counter,
    pub log_damages: Counter,
    pub log_repairs: Counter,
}

impl Default for Metrics {
    /// Creates all Prometheus metrics of the daemon, and registers each with its name and help text.
    fn default() -> Metrics {
        let mut registry = Registry::with_prefix("leeky_raft");
        let mut counter = |name, help: &str| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        Metrics {
            entries_accepted: counter("entries_accepted", "Client entries accepted into the log"),
            entries_refused: counter("entries_refused", "Client entries refused"),
            elections_won: counter("elections_won", "Times this node became leader"),
            hellos_refused: counter("hellos_refused", "Peer streams refused by their Hello"),
            messages_refused: counter("messages_refused", "Malformed peer messages"),
            messages_dropped: counter("messages_dropped", "Messages dropped for a full queue"),
            // An epoch is one connection to the state machine.
            epochs: counter("epochs", "Epochs opened with the state machine"),
            log_damages: counter("log_damages", "Damages to the log found at the start"),
            log_repairs: counter("log_repairs", "Damages to the log repaired at the start"),
            // Histograms of the latency of a client's write: in total, and for each stage.
            put_seconds: put_seconds(&mut registry),
            stages: Stages::new(&mut registry),
            // Histograms of batch sizes: when entries are appended to the log, and when they are sent to the state machine.
            digest_entries_batch: sizes(&mut registry, "digest_entries_batch", "Entries per batch"),
            digest_commits_batch: sizes(
                &mut registry,
                "digest_commits_batch",
                "Entries per Execute",
            ),
            registry,
        }
    }
}

fn put_seconds(registry: &mut Registry) -> Histogram {
    let (histogram, help) = (histogram_of_seconds(), "Arrival to answer, on the leader");
    registry.register("put_seconds", help, histogram.clone());
    histogram
}

/// Registers a histogram for the sizes of batches, from 1 to 1024 entries.
fn sizes(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let histogram = Histogram::new(exponential_buckets(1.0, 2.0, 11));
    registry.register(name, help, histogram.clone());
    histogram
}

impl Metrics {
    /// Appends all counters in Prometheus' text format.
    pub fn write(&self, text: &mut String) {
        // Writing into a String cannot fail.
        let _ = encode(text, &self.registry);
    }
}
