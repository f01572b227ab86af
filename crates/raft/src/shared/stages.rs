//! Where the time of a PUT goes, for `/metrics`: how long the batches of the log take from stage to stage while this node
//! leads. `raft-client bench` shows it.
//!
//! A batch has one time stamp, which it takes along. So this costs an entry next to nothing.

use std::collections::VecDeque;
use std::sync::Mutex;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use raft_core::Index;
use tokio::time::Instant;

use crate::locked;
use crate::shared::timeline::{Step, Timeline};

/// What a client's entry waits for, in this order.
#[derive(Clone, Copy)]
pub enum Stage {
    /// Until the log takes the next batch. Counts for the entry that has waited for longest.
    Append,
    /// Until the batch is on the leader's disk, or a majority has it without that.
    Sync,
    /// Until a majority has it, too.
    Majority,
    /// Until the state machine is free for it.
    Queue,
    /// Until the state machine has run it.
    Execute,
    /// Until the request has the outcome. This differs within a batch, so it counts for each entry.
    Answer,
}

/// The stages, as `/metrics` names them.
const NAMES: [&str; 6] = ["append", "sync", "majority", "queue", "execute", "answer"];

/// The stages through which a batch goes as a whole, after it was appended.
const OF_BATCHES: [Stage; 4] = [Stage::Sync, Stage::Majority, Stage::Queue, Stage::Execute];

/// What the story of an entry calls the end of each of these.
const STEPS: [Option<&str>; 4] = [Some("synced"), Some("committed"), None, Some("applied")];

pub struct Stages {
    seconds: [Histogram; NAMES.len()],
    /// For each of [`OF_BATCHES`], the batches that are in it: the last index, and since when. The core limits how many
    /// entries are not committed, and how many are not applied.
    batches: Mutex<[VecDeque<(Index, Instant)>; OF_BATCHES.len()]>,
    /// The times of single entries, for their stories.
    pub timeline: Timeline,
}

/// From 20 microseconds to 2.6 seconds, in steps that are small enough for a median.
pub fn histogram_of_seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.000_02, 1.5, 30))
}

impl Stages {
    pub fn new(registry: &mut Registry) -> Stages {
        let family = Family::<_, Histogram, _>::new_with_constructor(histogram_of_seconds);
        let help = "Stages of a put on the leader, a time for each batch";
        registry.register("put_stage_seconds", help, family.clone());
        Stages {
            seconds: NAMES.map(|name| family.get_or_create_owned(&[("stage", name)])),
            batches: Mutex::default(),
            timeline: Timeline::default(),
        }
    }

    /// A stage is over that began at `since`.
    pub fn observe(&self, stage: Stage, since: Instant, now: Instant) {
        let took = now.saturating_duration_since(since);
        self.seconds[stage as usize].observe(took.as_secs_f64());
    }

    /// The leader has appended a batch that ends at `last`. Its first entry arrived at `since`.
    pub fn appended(&self, last: Index, since: Instant) {
        let now = Instant::now();
        self.observe(Stage::Append, since, now);
        self.timeline.mark(Step::Here("appended"), last);
        locked(&self.batches)[0].push_back((last, now));
    }

    /// All entries up to `index` have left this stage, which is one of [`OF_BATCHES`].
    pub fn passed(&self, stage: Stage, index: Index) {
        let now = Instant::now();
        let place = stage as usize - Stage::Sync as usize;
        let batches = &mut *locked(&self.batches);
        while let Some((last, since)) = batches[place].pop_front_if(|(last, _)| *last <= index) {
            self.observe(stage, since, now);
            if let Some(kind) = STEPS[place] {
                self.timeline.mark(Step::Here(kind), last);
            }
            if let Some(next) = batches.get_mut(place + 1) {
                next.push_back((last, now));
            }
        }
    }

    /// This node no longer leads, and the entries that are under way are not followed any further.
    pub fn forget(&self) {
        *locked(&self.batches) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_batch_counts_once_in_each_stage_and_none_after_the_leader_has_changed() {
        let mut registry = Registry::default();
        let stages = Stages::new(&mut registry);
        let counts = || {
            let mut page = String::new();
            let _ = prometheus_client::encoding::text::encode(&mut page, &registry);
            NAMES.map(|name| {
                let line = format!("put_stage_seconds_count{{stage=\"{name}\"}} ");
                let count = page.lines().find_map(|text| text.strip_prefix(&line));
                count.and_then(|count| count.parse::<u64>().ok())
            })
        };
        let begun = Instant::now();
        for last in [10, 20, 30] {
            stages.appended(last, begun);
        }
        stages.passed(Stage::Sync, 25);
        assert_eq!(counts(), [3, 2, 0, 0, 0, 0].map(Some));
        // An index may be told again, and before the batch is whole.
        for index in [9, 20, 20] {
            stages.passed(Stage::Majority, index);
        }
        stages.passed(Stage::Queue, 15);
        stages.passed(Stage::Execute, 30);
        assert_eq!(counts(), [3, 2, 2, 1, 1, 0].map(Some));
        stages.forget();
        for stage in OF_BATCHES {
            stages.passed(stage, 30);
        }
        stages.observe(Stage::Answer, begun, begun);
        assert_eq!(counts(), [3, 2, 2, 1, 1, 1].map(Some));
    }
}
