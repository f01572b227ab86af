//! Where parts go.

use std::collections::BTreeMap;

use crate::model::Store;
use crate::placing::preferred_stores;

fn stores(of: &[(u64, &str)]) -> Vec<Store> {
    let numbered = (1..).zip(of);
    let store = |(id, (bytes, zone)): (u64, &(u64, &str))| Store {
        id,
        bytes: *bytes,
        zone: (*zone).to_owned(),
        ..Store::default()
    };
    numbered.map(store).collect()
}

#[test]
fn shares_are_in_proportion_to_the_disks() {
    let stores = stores(&[(1000, ""), (1000, ""), (2000, ""), (4000, "")]);
    let mut shares = BTreeMap::new();
    for part in 0..80_000 {
        *shares
            .entry(preferred_stores(part, &stores)[0].id)
            .or_insert(0_i32) += 1;
    }
    for (id, share) in [(1, 10_000), (2, 10_000), (3, 20_000), (4, 40_000)] {
        assert!((shares[&id] - share).abs() < share / 20, "{shares:?}");
    }
}

#[test]
fn a_new_store_takes_and_nothing_else_moves() {
    let before = stores(&[(1, ""), (2, ""), (3, ""), (4, "")]);
    let after = stores(&[(1, ""), (2, ""), (3, ""), (4, ""), (5, "")]);
    for part in 0..10_000 {
        let mut order: Vec<u64> = preferred_stores(part, &after)
            .iter()
            .map(|store| store.id)
            .collect();
        order.retain(|id| *id != 5);
        let was: Vec<u64> = preferred_stores(part, &before)
            .iter()
            .map(|store| store.id)
            .collect();
        assert_eq!(order, was);
    }
}

#[test]
fn copies_go_to_different_zones_if_there_are_any() {
    let stores = stores(&[(9, "a"), (9, "a"), (9, "a"), (1, "b")]);
    for part in 0..1000 {
        let order = preferred_stores(part, &stores);
        assert!(order[..2].iter().any(|store| store.zone == "b"));
        assert_eq!(
            order.len(),
            4,
            "that is a wish: a third copy has a place, too"
        );
    }
}
