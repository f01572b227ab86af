//! Random worlds: clients whose gateways die at any step, entries that come late or twice, power failures, old and emptied disks, cut
//! networks, full and hanging disks, stores that come and go, and recoveries into a new cluster. One seed is one run, always the same:
//! `DEFISH_SEED=17 cargo test --release -p defish-core one_seed`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use state_machine_sdk::stored::InMemory;

use super::clients::{Client, End};
use super::rules::{Rule, without};
use super::world::*;
use crate::model::*;
use crate::records;

const STEPS: usize = 1500;
const SEEDS: u64 = 60;

/// A request that may have had an effect: from when to when, and whether it had one for sure.
struct Past {
    client: Client,
    ended: usize,
    is_sure: bool,
}

struct Run {
    world: World,
    clients: Vec<Client>,
    past: Vec<Past>,
    time: usize,
}

fn run(seed: u64) -> Result<(), String> {
    let mut run = Run {
        world: World::new(5, seed),
        clients: Vec::new(),
        past: Vec::new(),
        time: 0,
    };
    run.world.trouble = 150;
    for time in 1..STEPS {
        run.time = time;
        run.world.now += Duration::from_millis(200);
        match run.world.dice.below(100) {
            0..50 => {
                let at = run.world.dice.below(run.world.nodes.len());
                (0..4).for_each(|_| run.world.step(at));
            }
            50..94 => run.client(),
            _ => run.event(),
        }
        run.world
            .verdict()
            .map_err(|what| format!("step {time}: {what}"))?;
    }
    run.calm_down();
    run.judge()
}

impl Run {
    fn client(&mut self) {
        let world = &mut self.world;
        if self.clients.len() < 6 && world.dice.per_mille(250) {
            let is_lock = world.dice.per_mille(300);
            let name = if is_lock { "lock" } else { "file" };
            let key = format!("{name} {}", world.dice.below(6));
            let tag = (is_lock || world.dice.per_mille(700)).then_some(self.time as u32);
            self.clients.push(Client::new(key, tag, is_lock, self.time));
        }
        if self.clients.is_empty() {
            return;
        }
        let at = world.dice.below(self.clients.len());
        if let Some(end) = self.clients[at].step(world) {
            let client = self.clients.remove(at);
            if end != End::Refused {
                let (ended, is_sure) = (self.time, end == End::Done);
                self.past.push(Past {
                    client,
                    ended,
                    is_sure,
                });
            }
        }
    }

    /// The gateway is gone, and what it has sent may still come.
    fn forget(&mut self, at: usize) {
        let client = self.clients.remove(at);
        if client.sent {
            let (ended, is_sure) = (usize::MAX, false);
            self.past.push(Past {
                client,
                ended,
                is_sure,
            });
        }
    }

    fn event(&mut self) {
        let world = &mut self.world;
        let at = world.dice.below(world.nodes.len());
        let down = world
            .nodes
            .iter()
            .filter(|node| !node.up || node.cut)
            .count();
        match world.dice.below(12) {
            0 if down < 2 => world.crash(at),
            1 | 2 if !world.nodes[at].up => world.start(at),
            3 => world.nodes[at].cut = !world.nodes[at].cut && down < 2,
            4 => world.nodes[at].monday = world.nodes[at].disk.clone(),
            5 if can_lose(world, at) => {
                let node = &mut world.nodes[at];
                if node.monday.mark == node.disk.mark {
                    node.disk = node.monday.clone();
                }
                world.start(at);
            }
            6 if can_lose(world, at) => {
                world.nodes[at].disk = Disk::default();
                world.start(at);
            }
            7 => world.now += MINUTE * world.dice.below(90) as u32,
            8 if !world.late.is_empty() => {
                let late = world.dice.below(world.late.len());
                let entry = world.late.remove(late);
                world.log(&entry);
            }
            9 if world.dice.per_mille(300) => world.nodes[at].do_writes_hang ^= true,
            9 => {
                world.nodes[at].filler = if world.nodes[at].filler > 0 {
                    0
                } else {
                    DISK / 100 * 85
                }
            }
            10 if world.nodes.len() < 7 => {
                world.join();
            }
            10 if world.dice.per_mille(300) => {
                let going = if world.dice.per_mille(500) {
                    Going::Leaves
                } else {
                    Going::Stays
                };
                let store = world.nodes[0].disk.mark;
                let going = going.into();
                world.order(0, Order::StoreGoes(StoreGoes { store, going }));
            }
            11 if world.dice.per_mille(100) => self.recover(),
            11 if !self.clients.is_empty() => {
                let client = self.world.dice.below(self.clients.len());
                self.forget(client);
            }
            _ => {}
        }
    }

    /// The state enters a new cluster, so all disks are foreign. Nothing that was sent to the old one arrives.
    fn recover(&mut self) {
        while !self.clients.is_empty() {
            self.forget(0);
        }
        let world = &mut self.world;
        world.cluster = self.time.to_string().leak().as_bytes();
        world.late.clear();
        for at in 0..world.nodes.len() {
            if world.nodes[at].up {
                world.start(at);
            }
        }
    }

    /// Everything is repaired, all that is late has come, and days pass.
    fn calm_down(&mut self) {
        while !self.clients.is_empty() {
            self.forget(0);
        }
        let world = &mut self.world;
        world.trouble = 0;
        for at in 0..world.nodes.len() {
            let node = &mut world.nodes[at];
            (node.cut, node.do_writes_hang, node.filler) = (false, false, 0);
            if !node.up {
                world.start(at);
            }
        }
        for entry in std::mem::take(&mut world.late) {
            world.log(&entry);
        }
        world.pass(MINUTE * 10, 12);
        world.pass(DAY, 9);
        world.pass(MINUTE * 10, 12);
    }

    fn judge(&self) -> Result<(), String> {
        self.world.verdict()?;
        for number in 0..6 {
            self.judge_file(&format!("file {number}"))?;
            self.judge_file(&format!("lock {number}"))?;
        }
        judge_disks(&self.world)
    }

    /// What is there was written, and nobody has written or deleted it for sure after that had ended.
    fn judge_file(&self, key: &str) -> Result<(), String> {
        let found = self.world.read(key)?;
        let past: Vec<&Past> = self
            .past
            .iter()
            .filter(|past| past.client.key == key)
            .collect();
        let is_last = |ended: usize| {
            !past
                .iter()
                .any(|past| past.is_sure && past.client.began > ended)
        };
        let mut explained = found.is_none() && is_last(0);
        explained |= past
            .iter()
            .any(|past| past.client.tag == found && is_last(past.ended));
        if !explained {
            return Err(format!("{key} is {found:?}, and nothing explains that"));
        }
        let winners: Vec<_> = past
            .iter()
            .filter(|past| past.client.is_lock && past.is_sure)
            .collect();
        if winners.len() > 1 || winners.iter().any(|winner| winner.client.tag != found) {
            return Err(format!(
                "{} have won {key}, which is {found:?}",
                winners.len()
            ));
        }
        Ok(())
    }
}

/// Whether each part has a good copy elsewhere. Nobody can promise more.
fn can_lose(world: &World, at: usize) -> bool {
    let parts = records::all::<Part>(&world.state, records::PART).unwrap();
    parts.iter().all(|(key, part)| {
        let (id, tag) = (records::number(key), part.checksums[0]);
        let others = world
            .nodes
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != at);
        others
            .into_iter()
            .any(|(_, node)| part.holders.contains(&node.disk.mark) && node.has(id, tag))
    })
}

/// Every part has three good copies, and no disk has anything else.
fn judge_disks(world: &World) -> Result<(), String> {
    let parts = records::all::<Part>(&world.state, records::PART).unwrap();
    for (key, part) in &parts {
        let (id, good) = (records::number(key), world.good(records::number(key)));
        if good != 3 || part.holders.len() != 3 {
            return Err(format!("part {id} has {good} good copies: {part:?}"));
        }
    }
    for (at, node) in world.nodes.iter().enumerate() {
        let held = parts
            .iter()
            .filter(|(_, part)| part.holders.contains(&node.disk.mark));
        let held: BTreeSet<u64> = held.map(|(key, _)| records::number(key)).collect();
        let there: BTreeSet<u64> = node.disk.parts.keys().copied().collect();
        if held != there {
            return Err(format!("node {at} has {there:?}, and holds {held:?}"));
        }
        if node.disk.cluster != world.cluster {
            return Err(format!("the disk of node {at} stays foreign"));
        }
    }
    let index: Index = records::get(&world.state, records::INDEX).unwrap().unwrap();
    let files = records::all::<File>(&world.state, records::FILE).unwrap();
    let bytes: u64 = files.iter().map(|(_, file)| file.size).sum();
    let short = index.lacking_holders();
    let counted = (index.files, index.bytes, short, index.damaged);
    if counted != (files.len() as u64, bytes, 0, 0) {
        return Err(format!("the counts are wrong: {index:?}"));
    }
    let mut held = BTreeMap::new();
    for holder in parts.iter().flat_map(|(_, part)| &part.holders) {
        *held.entry(*holder).or_default() += 1;
    }
    if held != index.held {
        return Err(format!("the counts are wrong, not {held:?}: {index:?}"));
    }
    Ok(())
}

#[test]
fn random_worlds() {
    for seed in 0..SEEDS {
        let verdict = run(seed);
        assert_eq!(verdict, Ok(()), "seed {seed}");
    }
}

/// The seed that is given at compile time.
#[test]
fn one_seed() {
    let seed = option_env!("DEFISH_SEED").map_or(0, |seed| seed.parse().unwrap());
    assert_eq!(run(seed), Ok(()), "seed {seed}");
}

/// Ten minutes of them: `cargo test --release -p defish-core many_seeds -- --ignored`.
#[test]
#[ignore = "takes minutes"]
fn many_seeds() {
    for seed in SEEDS..10_000 {
        assert_eq!(run(seed), Ok(()), "seed {seed}");
    }
}

/// Nobody told the random worlds where to look, and they find most of it.
#[test]
fn random_worlds_notice_too() {
    let rules = [
        Rule::BytesBeforeNames,
        Rule::HoldersRecorded,
        Rule::OpenTicketsKeep,
        Rule::StartsCount,
        Rule::TicketsOnce,
        Rule::DeleteById,
    ];
    for rule in rules {
        let noticed = without(rule, || (0..SEEDS).any(|seed| run(seed).is_err()));
        assert!(noticed, "no random world notices that {rule:?} is out");
    }
}

#[test]
fn the_same_seed_is_the_same_run() {
    let state = |seed| -> InMemory {
        let mut world = World::new(4, seed);
        world.trouble = 100;
        for tag in 0..20 {
            world.put("cat", tag);
            world.pass(MINUTE, 1);
        }
        world.state
    };
    assert_eq!(state(5), state(5));
}
