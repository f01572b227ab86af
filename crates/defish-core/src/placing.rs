//! Which stores should hold a part: consistent hashing.
//!
//! Imagine a ring on which each store has points at random places, in proportion to the size of its disk. A part has a place, too, and
//! belongs to the stores whose points come next. With few points the shares are uneven, and many cost memory and time. So here
//! each store has infinitely many: then the distance from a part to the next point of a store is a random number that can be
//! computed, with an exponential distribution whose rate is the size of the disk. A store that comes takes its share from all
//! others, and nothing moves between these.

use std::collections::BTreeMap;

use crate::model::Store;

/// Orders the stores by how much they should hold a part: the nearest on the ring comes first. But the nearest store of every zone
/// comes before the second of any zone, so that copies go to different zones if possible. Stores that leave are left out.
///
/// Pass only stores that can hold the part. A store that is removed from the result has used up the turn of its zone.
pub fn preferred_stores<'a>(
    part: u64,
    stores: impl IntoIterator<Item = &'a Store>,
) -> Vec<&'a Store> {
    let staying = stores.into_iter().filter(|store| !store.leaving);
    let mut by_distance = Vec::from_iter(staying.map(|store| (distance(part, store), store)));
    by_distance.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    let mut counted_in_zone = BTreeMap::<&str, u32>::new();
    let mut ranked = Vec::from_iter(by_distance.into_iter().map(|(_, store)| {
        let rank_in_zone = counted_in_zone.entry(&store.zone).or_default();
        *rank_in_zone += 1;
        (*rank_in_zone, store)
    }));
    // This sort is stable, so stores of the same rank stay in the order of their distances.
    ranked.sort_by_key(|(rank_in_zone, _)| *rank_in_zone);
    ranked.into_iter().map(|(_, store)| store).collect()
}

/// From the part to the store's next point on the ring.
fn distance(part: u64, store: &Store) -> f64 {
    let random = mix(part ^ mix(store.id));
    let between_0_and_1 = ((random >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    -between_0_and_1.ln() / store.bytes.max(1) as f64
}

/// Spreads numbers evenly (the end of SplitMix64). If it changes, all parts move to other stores.
fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
