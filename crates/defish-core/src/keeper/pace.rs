//! When the keeper's work begins, and how fast it goes.

use std::time::Duration;

use crate::{limits::RECORDS, model::Index};

/// While any node serves clients, a store copies and checks at most so many bytes in a second.
const BYTES_BESIDE_CLIENTS: f64 = (40 << 20) as f64;

/// A smaller part counts as one of this size, since each part costs a request and a sync.
pub(super) const LEAST_COUNTED_BYTES: u64 = 256 << 10;

/// How long a store pauses for so many bytes of one part that it copies or checks while clients are served.
pub fn pause_beside_clients(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes.max(LEAST_COUNTED_BYTES) as f64 / BYTES_BESIDE_CLIENTS)
}

/// When things begin. The default is for real disks; tests are in a hurry.
#[derive(Debug, Clone)]
pub struct Pace {
    /// A store that was gone for so long is replaced.
    pub gone: Duration,
    /// The same if several have vanished together: probably a switch, and no disks.
    pub gone_together: Duration,
    /// Between two walks through the whole index, if nothing happens.
    pub walk: Duration,
    /// Everything is read once in this time.
    pub read: Duration,
    /// Between two reports without news.
    pub report: Duration,
    /// Between two looks at what has arrived.
    pub rest: Duration,
}

impl Pace {
    /// If a store is replaced when it was gone for so long: at least a second, so that the keeper rests, and at most a century.
    pub fn replacing_after(gone: Duration) -> Self {
        let gone = gone.clamp(Duration::from_secs(1), Duration::from_hours(100 * 365 * 24));
        Self {
            gone,
            gone_together: gone * 6,
            // Walks also delete garbage and check copies. That must go on for those who never want a store replaced.
            walk: (gone * 6).min(Duration::from_hours(1)),
            read: Duration::from_secs(30 * 24 * 3600),
            report: Duration::from_secs(60),
            rest: Duration::from_secs(2),
        }
    }

    /// Between two walks while a part has too few holders: one second for each page of the index. While clients write, there is nearly
    /// always such a part, because the third copy is recorded late. The stores must not spend their time on walks then.
    pub fn walk_if_holders_lack(&self, index: &Index) -> Duration {
        let pages = index.parts() / RECORDS as u64;
        Duration::from_secs(pages).max(self.report).min(self.walk)
    }
}

impl Default for Pace {
    fn default() -> Self {
        Self::replacing_after(Duration::from_secs(600))
    }
}
