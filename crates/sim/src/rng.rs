//! Random numbers that depend only on the seed of the run.

/// SplitMix64 (Steele, Lea, Flood 2014).
#[derive(Clone, Debug, Default)]
pub struct Rng(u64);

impl Rng {
    /// Random numbers for the purpose `name`. Numbers that are drawn for one purpose do not change those of
    /// another.
    pub fn new(seed: u64, name: &str) -> Rng {
        let mut rng = Rng(seed);
        for byte in name.bytes() {
            rng.0 = rng.next_u64() ^ u64::from(byte);
        }
        rng
    }

    /// 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number from 0 to `limit` - 1, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.next_u64() % limit.max(1)
    }

    /// From `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// A time from `low_ms` to `high_ms` whole milliseconds, in microseconds.
    pub fn millis(&mut self, low_ms: u64, high_ms: u64) -> u64 {
        self.between(low_ms, high_ms) * 1_000
    }

    /// True with a probability of `chance` in 1,000.
    pub fn per_mille(&mut self, chance: u64) -> bool {
        self.below(1000) < chance
    }

    /// `one` with a probability of `chance` in 1,000, and otherwise `other`.
    pub fn either<T>(&mut self, chance: u64, one: T, other: T) -> T {
        if self.per_mille(chance) { one } else { other }
    }

    /// One of the elements, or `None` if there are none.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        let at = usize::try_from(self.below(of.len() as u64)).unwrap_or(0);
        of.get(at)
    }
}
