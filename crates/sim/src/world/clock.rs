//! The clock of a node.

use super::{Micros, NEVER};

/// The speed of a clock that is right.
pub const NORMAL_RATE: u64 = 1_000_000;

/// A clock with its own time and its own speed.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    /// When it was last set, in the time of the world and in its own.
    since: Micros,
    shown: Micros,
    rate: u64,
}

impl Clock {
    pub fn new(world: Micros, shown: Micros) -> Clock {
        Clock {
            since: world,
            shown,
            rate: NORMAL_RATE,
        }
    }

    /// The time that it shows.
    pub fn local(&self, world: Micros) -> Micros {
        let passed = world.saturating_sub(self.since);
        if self.rate == NORMAL_RATE {
            return self.shown + passed;
        }
        self.shown + passed * self.rate / NORMAL_RATE
    }

    /// When it will show this time.
    pub fn world(&self, local: Micros) -> Micros {
        let wait = local.saturating_sub(self.shown);
        if local == NEVER || (self.rate == 0 && wait > 0) {
            return NEVER;
        }
        if self.rate == NORMAL_RATE || wait == 0 {
            return self.since + wait;
        }
        match wait.checked_mul(NORMAL_RATE) {
            Some(product) => self.since + product.div_ceil(self.rate),
            None => NEVER,
        }
    }

    /// Whether it has stopped.
    pub fn stands(&self) -> bool {
        self.rate == 0
    }

    pub fn jump(&mut self, world: Micros, by: Micros) {
        self.shown = self.local(world) + by;
        self.since = world;
    }

    pub fn drift(&mut self, world: Micros, rate: u64) {
        self.shown = self.local(world);
        self.since = world;
        self.rate = rate;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_comes_when_the_clock_shows_it_and_not_before() {
        for rate in [1, 900_000, 999_999, NORMAL_RATE, 1_000_001, 1_300_000] {
            let mut clock = Clock::new(1_000, 77);
            clock.drift(5_000, rate);
            clock.jump(9_000, 250);
            let now = clock.local(9_000);
            for wait in [0, 1, 2, 3, 10, 999, 123_456] {
                let then = clock.world(now + wait);
                assert!(clock.local(then) >= now + wait, "rate {rate}, wait {wait}");
                assert!(then == 9_000 || clock.local(then - 1) < now + wait);
            }
        }
        let mut clock = Clock::new(0, 0);
        clock.drift(10, 0);
        assert_eq!((clock.local(99), clock.world(11)), (10, NEVER));
    }
}
