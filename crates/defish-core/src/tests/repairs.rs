//! Random worlds that look at the time: whatever an operator does meanwhile, all files have their copies again within minutes.

use std::time::Duration;

use super::world::{DISK, Disk, HOUR, MINUTE, World};
use crate::limits::COPIES;
use crate::model::{Going, Order, Question, Reply, StoreGoes};

const FILES: u32 = 20;

/// The wait for a store that is gone, and a few walks.
const MINUTES_MAX: usize = 16;

/// Lets one thing happen to the node `at`. Only one store is lost in each world: the others wait an hour for several.
fn disturb(world: &mut World, at: usize, may_lose: &mut bool) {
    let store = world.nodes[at].disk.mark;
    let set = |going: Going| {
        let going = going.into();
        Order::StoreGoes(StoreGoes { store, going })
    };
    match world.dice.below(9) {
        0 => drop(world.join()),
        1 if std::mem::take(may_lose) => world.crash(at),
        2 if std::mem::take(may_lose) => {
            world.nodes[at].disk = Disk::default();
            world.start(at);
        }
        3 => drop(world.order(0, set(Going::Leaves))),
        4 => drop(world.order(0, set(Going::Stays))),
        5 => world.start(at),
        6 => world.nodes[at].filler = DISK / 100 * 85,
        _ => {
            let minutes = world.dice.below(12);
            world.pass(MINUTE, minutes);
        }
    }
}

/// The stores that run, and do not leave.
fn staying(world: &World) -> Vec<u64> {
    let Reply::Stores(listed) = world.ask(Question::Stores(())) else {
        panic!("no stores");
    };
    let runs = |id: &u64| world.nodes.iter().any(|it| it.up && it.disk.mark == *id);
    let listed = listed.stores.iter().filter(|it| !it.leaving);
    listed.map(|it| it.id).filter(runs).collect()
}

fn has_all_copies(world: &World) -> bool {
    let held = crate::index_of(&world.state).held;
    let copies: u64 = staying(world).iter().filter_map(|it| held.get(it)).sum();
    copies == u64::from(FILES) * COPIES as u64
}

#[test]
fn no_repair_stands_still() {
    for seed in 0..500 {
        let (mut world, mut may_lose) = (World::new(3 + seed as usize % 4, seed), true);
        (0..FILES).for_each(|tag| drop(world.put(&tag.to_string(), tag)));
        world.pass(HOUR, 2);
        for _ in 0..6 {
            let at = world.dice.below(world.nodes.len());
            disturb(&mut world, at, &mut may_lose);
            // So the next event finds the keepers in the middle of their walks.
            for _ in 0..world.dice.below(60) {
                world.now += Duration::from_millis(300);
                let at = world.dice.below(world.nodes.len());
                world.step(at);
            }
        }
        world.nodes.iter_mut().for_each(|it| it.filler = 0);
        while staying(&world).len() < COPIES {
            world.join();
        }
        let is_whole = (0..MINUTES_MAX).any(|_| {
            world.pass(MINUTE, 1);
            has_all_copies(&world)
        });
        assert_eq!((is_whole, world.verdict()), (true, Ok(())), "seed {seed}");
    }
}

#[test]
fn a_store_that_starts_does_not_begin_the_wait_for_dead_ones_anew() {
    for (dead, wait) in [(1, 10), (2, 60)] {
        // Two stores are left, so the repair needs a new one. It comes before the wait is over, or after it.
        for joins in [3, wait - 2, wait + 30] {
            let mut world = World::new(2 + dead, 0);
            (0..FILES).for_each(|tag| drop(world.put(&tag.to_string(), tag)));
            world.pass(HOUR, 2);
            (0..dead).for_each(|at| world.crash(at));
            world.pass(MINUTE, joins - 2);
            // Before that, the two restart one after the other.
            for at in [dead, dead + 1] {
                world.start(at);
                world.pass(MINUTE, 1);
            }
            world.join();
            let whole = (joins..200).find(|_| {
                world.pass(MINUTE, 1);
                has_all_copies(&world)
            });
            let due = joins.max(wait);
            let is_in_time = whole.is_some_and(|minute| (due..due + 3).contains(&minute));
            assert!(is_in_time, "{dead} dead, join at {joins}: {whole:?}");
        }
    }
}

#[test]
fn the_time_in_which_all_stores_were_off_is_no_part_of_the_wait() {
    // The clocks may be set only when two stores have reported already.
    for does_date_jump in [false, true] {
        let mut world = World::new(5, 0);
        (0..FILES).for_each(|tag| drop(world.put(&tag.to_string(), tag)));
        world.pass(HOUR, 2);
        (0..5).for_each(|at| world.crash(at));
        let [before, after] = [!does_date_jump, does_date_jump].map(|it| 8 * HOUR * it.into());
        world.now += before;
        (0..2).for_each(|at| world.start(at));
        (0..2).for_each(|at| world.work(at));
        world.now += after;
        world.start(2);
        let held = crate::index_of(&world.state).held;
        // Only the last of them works: for the others, the jump looks like time that has passed.
        let first_copy = (0..100).find(|_| {
            world.work(2);
            world.now += MINUTE;
            crate::index_of(&world.state).held != held
        });
        assert_eq!(first_copy, Some(60), "{does_date_jump}");
    }
}
