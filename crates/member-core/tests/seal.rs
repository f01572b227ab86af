//! Secure clusters: their members get a program that seals gossip, one after the other, and strangers can do nothing
//! (rule: sealed gossip).

#![allow(clippy::unwrap_used)]

mod bench;
mod world;

use bench::Peer;
use member_core::{Body, Event, Liveness, Seal};
use world::{KEY, MINUTE, MS, SECOND, World, address};

/// More than a member needs to count as dead, also if only one other can tell.
const NOTICED: std::time::Duration = std::time::Duration::from_secs(20);

/// This member hears that no older program can be a member any more.
fn refuse_plain(world: &mut World, number: usize) {
    world.processes[number].seal = Some(Seal::new(&[(1, KEY)], true));
}

/// A cluster whose members all refuse plain text.
fn sealed(seed: u64, count: usize) -> World {
    let mut world = World::settled(seed, count);
    (0..count).for_each(|number| refuse_plain(&mut world, number));
    world
}

/// The process starts again with a program that seals its gossip, or with an older one.
fn replace(world: &mut World, number: usize, seals: bool) {
    world.crash(number);
    world.processes[number].seal = seals.then(|| Seal::new(&[(1, KEY)], false));
    world.start(number, Vec::new());
}

/// A stranger says to everybody that it is an old member, and also speaks in the name of each member.
fn lie(world: &mut World) {
    let running = world.running();
    for told in &running {
        let stranger = Peer::new(200);
        let mut packet = stranger.packet(Body::Delta, std::slice::from_ref(&stranger.record));
        packet.header.target = None;
        world.inject(*told, &packet);
        for named in &running {
            let me = world.member(*named).me();
            packet.header.sender = me.node_id;
            packet.header.incarnation = me.incarnation;
            packet.header.boot_nonce = me.metadata.boot_nonce;
            world.inject(*told, &packet);
        }
    }
}

#[test]
fn members_learn_to_seal_one_after_the_other_and_none_is_taken_for_dead() {
    for (seed, count) in [(1, 2), (2, 3), (3, 5), (4, 12)] {
        let mut world = World::settled(seed, count);
        let all_live = |world: &mut World, what: &str| {
            let what = format!("seed {seed}, {what}");
            assert!(world.run_until_settled(10 * SECOND).is_some(), "{what}");
            world.run(NOTICED);
            assert!(world.is_settled(), "{what}");
            assert_eq!(world.false_deaths(), 0, "{what}");
        };
        // One goes back to its older program once.
        replace(&mut world, 0, true);
        all_live(&mut world, "the first has a new program");
        replace(&mut world, 0, false);
        all_live(&mut world, "it went back");
        for number in 0..count {
            replace(&mut world, number, true);
            all_live(&mut world, &format!("{number} has a new program"));
        }
        for number in 0..count {
            refuse_plain(&mut world, number);
            all_live(&mut world, &format!("{number} refuses plain text"));
        }
        // A new member has not heard it yet.
        let newcomer = world.add(&[address(0)]);
        replace(&mut world, newcomer, true);
        all_live(&mut world, "one was added");
    }
}

#[test]
fn what_strangers_said_is_forgotten_when_plain_text_ends() {
    for seed in 0..5 {
        let mut world = World::settled(seed, 3);
        world.check_rules = false;
        (0..3).for_each(|number| replace(&mut world, number, true));
        for _ in 0..50 {
            lie(&mut world);
            world.run(100 * MS);
        }
        let believed =
            |event: &Event| matches!(event, Event::Learned(it) if it.metadata.name == "peer200");
        assert!(world.count(0, believed) > 0, "seed {seed}");
        (0..3).for_each(|number| refuse_plain(&mut world, number));
        // The stranger goes on.
        for _ in 0..300 {
            lie(&mut world);
            world.run(100 * MS);
        }
        assert!(world.is_settled(), "seed {seed}");
        let before = world.member(0).counters().refused_unsealed;
        let view = world.member(0).view(world.now);
        lie(&mut world);
        assert_eq!(world.member(0).view(world.now), view);
        assert_eq!(world.member(0).counters().refused_unsealed, before + 4);
    }
}

#[test]
fn a_program_without_seals_is_outside_until_it_is_replaced() {
    for seed in 0..5 {
        let mut world = sealed(seed, 3);
        replace(&mut world, 2, false);
        let is_dead = |world: &World| world.state(0, 2) == Some(Liveness::Dead);
        assert!(world.run_until(NOTICED, is_dead).is_some(), "seed {seed}");
        world.run(MINUTE);
        assert_eq!(world.state(0, 1), Some(Liveness::Alive), "seed {seed}");
        replace(&mut world, 2, true);
        assert!(world.run_until_settled(NOTICED).is_some(), "seed {seed}");
    }
}

/// Rule: another gossip key. Each member hears of each step at another time.
#[test]
fn members_take_another_key_and_none_is_taken_for_dead() {
    let (old, new) = ((1, KEY), (7, [7; 32]));
    for (seed, count) in [(1, 2), (2, 3), (3, 12)] {
        let mut world = sealed(seed, count);
        for keys in [&[old, new][..], &[new, old], &[new]] {
            for number in 0..count {
                world.processes[number].seal = Some(Seal::new(keys, true));
                world.run(SECOND);
            }
            world.run(NOTICED);
            assert!(world.is_settled(), "seed {seed}");
        }
        assert_eq!(world.false_deaths(), 0, "seed {seed}");

        // One was away, and has only the old key.
        refuse_plain(&mut world, 0);
        let is_dead = |world: &World| world.state(1, 0) == Some(Liveness::Dead);
        assert!(world.run_until(NOTICED, is_dead).is_some(), "seed {seed}");
        world.processes[0].seal = Some(Seal::new(&[new], true));
        assert!(world.run_until_settled(MINUTE).is_some(), "seed {seed}");
    }
}

#[test]
fn datagrams_that_a_listener_sends_again_hide_no_death_and_cause_none() {
    for seed in 0..5 {
        let mut world = sealed(seed, 4);
        world.overheard = Some(Vec::new());
        world.run(MINUTE);
        let overheard = world.overheard.take().unwrap();
        let mut dice = world::Dice::new(seed);
        let mut repeat = |world: &mut World| {
            for _ in 0..20 {
                let (to, bytes) = &overheard[dice.below(overheard.len() as u64) as usize];
                let mut running = world.running().into_iter();
                if let Some(number) = running.find(|n| world.processes[*n].address == *to) {
                    world.hand(number, address(2000), bytes);
                }
            }
            world.run(100 * MS);
        };
        world.crash(3);
        let crashed = world.now;
        while !(0..3).all(|n| world.state(n, 3) == Some(Liveness::Dead)) {
            repeat(&mut world);
            assert!(world.now < crashed + NOTICED, "seed {seed}");
        }
        world.start(3, Vec::new());
        for _ in 0..600 {
            repeat(&mut world);
        }
        assert!(world.is_settled(), "seed {seed}");
        assert_eq!(
            world.false_deaths(),
            3,
            "seed {seed}: only of the one that was dead"
        );
    }
}
