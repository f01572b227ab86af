//! A small world in one process: a log, and nodes with disks that lose what was not synced. The bytes of a part are one number, its
//! tag, which is also its checksum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use prost::Message;
use state_machine_sdk::stored::{InMemory, Keys, Program};
use state_machine_sdk::{Entry, Outcome};

use super::dice::Dice;
use super::rules::{Rule, is_out};
use crate::Defish;
use crate::keeper::{Around, Done, Job, Keeper, OnDisk, Pace, Task};
use crate::limits::{FULL_FOR_UPLOADS, has_room};
use crate::model::*;
use crate::records::{self, numbered};

pub const MINUTE: Duration = Duration::from_secs(60);
pub const HOUR: Duration = Duration::from_secs(3600);
pub const DAY: Duration = Duration::from_secs(24 * 3600);

/// The size of each disk and of each part.
pub const DISK: u64 = 1_000_000;
pub const SIZE: u64 = 10_000;

/// A part on a disk.
#[derive(Clone, Debug, PartialEq)]
pub struct Copy {
    pub tag: u32,
    pub synced: bool,
    pub read: Duration,
}

/// The folder of a store, with the mark in it.
#[derive(Clone, Default)]
pub struct Disk {
    pub mark: u64,
    pub cluster: Vec<u8>,
    pub parts: BTreeMap<u64, Copy>,
    pub aside: BTreeSet<u64>,
}

#[derive(Default)]
pub struct Node {
    pub up: bool,
    /// It reaches nobody.
    pub cut: bool,
    /// It answers, but every copy that it makes fails.
    pub cannot_copy: bool,
    /// Every copy that it makes fails, and its keeper is told that the disk hangs.
    pub do_writes_hang: bool,
    pub disk: Disk,
    /// The disk as it was some time ago.
    pub monday: Disk,
    pub start: u64,
    pub keeper: Option<Keeper>,
    /// The clock of the keeper begins here, as that of a process does.
    started: Duration,
    done: Option<Done>,
    wakes: Duration,
    arrived: Vec<u64>,
    /// What others keep on the disk.
    pub filler: u64,
}

impl Node {
    pub fn free(&self) -> u64 {
        DISK.saturating_sub(self.filler + self.disk.parts.len() as u64 * SIZE)
    }

    /// Whether it has this part, and would have it after a power failure.
    pub fn has(&self, id: u64, tag: u32) -> bool {
        let copy = self.disk.parts.get(&id);
        copy.is_some_and(|copy| copy.tag == tag && copy.synced)
    }
}

pub struct World {
    pub state: InMemory,
    pub index: u64,
    pub now: Duration,
    pub nodes: Vec<Node>,
    pub dice: Dice,
    pub cluster: &'static [u8],
    pub alone: bool,
    /// So many of 1,000 entries lose their answer, or come late, or twice.
    pub trouble: usize,
    /// Entries that may still come, and nobody knows when.
    pub late: Vec<Vec<u8>>,
    /// What went wrong first.
    pub broken: Option<String>,
}

impl World {
    /// So many stores, of a cluster that may be meant to have a single node.
    pub fn new(stores: usize, seed: u64) -> World {
        let mut world = World {
            state: InMemory::new(),
            index: 0,
            now: DAY,
            nodes: Vec::new(),
            dice: Dice(seed),
            cluster: b"first",
            alone: false,
            trouble: 0,
            late: Vec::new(),
            broken: None,
        };
        for _ in 0..stores {
            world.join();
        }
        if stores > 0 {
            world.make_bucket("photos");
        }
        world
    }

    pub fn join(&mut self) -> usize {
        self.nodes.push(Node::default());
        self.start(self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    /// Starts the process of a store, after a power failure if it was running.
    pub fn start(&mut self, at: usize) {
        let random = self.dice.roll() | 1;
        let cluster = self.cluster;
        let node = &mut self.nodes[at];
        node.disk.parts.retain(|_, copy| copy.synced);
        if node.disk.mark == 0 {
            node.disk.mark = random;
            node.disk.cluster = cluster.to_vec();
        }
        let store = Store {
            id: node.disk.mark,
            process: self.dice.roll(),
            node_id: vec![at as u8].into(),
            node: format!("node {at}"),
            zone: ["a", "b", "c", "d"][at % 4].to_owned(),
            bytes: DISK,
            free: node.free(),
            ..Store::default()
        };
        let highest_in_parts = node.disk.parts.keys().next_back().copied().unwrap_or(0);
        let highest = highest_in_parts.max(node.disk.aside.last().copied().unwrap_or(0));
        let is_counted = may_have_parts_of(&node.disk.cluster, cluster);
        let started = Order::StoreStarted(StoreStarted {
            store,
            highest_id: if is_counted { highest } else { 0 },
            cluster: cluster.into(),
            alone: self.alone,
            secret: b"secret".as_slice().into(),
        });
        let entry = Command::entry(0, started);
        if self.dice.per_mille(self.trouble) {
            self.late.push(entry.clone());
        }
        let Reply::Started(started) = self.log(&entry) else {
            panic!("a store cannot start");
        };
        let node = &mut self.nodes[at];
        node.disk.cluster = started.mark(&node.disk.cluster, highest_in_parts).to_vec();
        let pace = Pace::default();
        node.keeper = Some(Keeper::new(
            node.disk.mark,
            &started,
            &node.disk.cluster,
            pace,
        ));
        (node.start, node.started) = (started.start, self.now);
        (node.up, node.done, node.wakes) = (true, None, Duration::ZERO);
        node.arrived.clear();
    }

    pub fn crash(&mut self, at: usize) {
        self.nodes[at].up = false;
        self.nodes[at].disk.parts.retain(|_, copy| copy.synced);
    }

    // The log.

    fn entry(&mut self) -> Entry {
        self.index += 1;
        Entry {
            index: self.index,
            term: 1,
            log_time: self.now,
            date: UNIX_EPOCH + self.now,
            version: crate::VERSION,
        }
    }

    /// Ends what is due. In a real cluster the leader sees to it that an entry comes.
    pub fn tick(&mut self) {
        let entry = self.entry();
        while self
            .state
            .first_timer()
            .is_some_and(|(at, _)| at <= self.now)
        {
            Defish.wake(&mut self.state, &entry).unwrap();
        }
    }

    /// Executes an entry, and looks whether it has told the truth.
    pub fn log(&mut self, bytes: &[u8]) -> Reply {
        self.tick();
        let touched = touched(bytes);
        let holders =
            |world: &World, id: u64| world.part(id).map(|part| part.holders).unwrap_or_default();
        let before: Vec<_> = touched
            .iter()
            .map(|id| (holders(self, *id), self.good(*id)))
            .collect();
        let entry = self.entry();
        let Outcome::Ok(answer) = Defish.execute(&mut self.state, &entry, bytes).unwrap() else {
            panic!("a command of ours is unknown");
        };
        for (id, (old, good)) in touched.iter().zip(before) {
            if !old.is_empty() && self.good(*id) < good {
                self.breaks(format!("an entry has cost part {id} a good copy"));
            }
            let Some(part) = self.part(*id) else { continue };
            let new = part.holders.iter().filter(|holder| !old.contains(holder));
            let bad = new
                .filter(|holder| !self.is_good(**holder, *id, &part))
                .count();
            if bad > 0 {
                self.breaks(format!("{bad} new holders of part {id} do not have it"));
            }
        }
        Reply::open(&answer).unwrap_or_else(Reply::Refused)
    }

    pub fn order(&mut self, ticket: u64, order: Order) -> Reply {
        self.log(&Command::entry(ticket, order))
    }

    /// Sends an entry as a client does, who may never hear of it. `None`: nobody knows.
    pub fn send(&mut self, bytes: &[u8]) -> Option<Reply> {
        if !self.dice.per_mille(self.trouble) {
            return Some(self.log(bytes));
        }
        match self.dice.below(4) {
            0 => self.late.push(bytes.to_vec()),
            1 => {
                self.late.push(bytes.to_vec());
                return Some(self.log(bytes));
            }
            2 => {
                self.log(bytes);
            }
            _ => {}
        }
        None
    }

    pub fn ask(&self, ask: Question) -> Reply {
        let Outcome::Ok(answer) = Defish.query(&self.state, &Query::bytes(ask)).unwrap() else {
            panic!("a question of ours is unknown");
        };
        Reply::open(&answer).unwrap_or_else(Reply::Refused)
    }

    pub fn breaks(&mut self, what: String) {
        self.broken.get_or_insert(what);
    }

    pub fn verdict(&self) -> Result<(), String> {
        self.broken.clone().map_or(Ok(()), Err)
    }

    pub fn part(&self, id: u64) -> Option<Part> {
        records::get(&self.state, &numbered(records::PART, id)).unwrap()
    }

    fn is_good(&self, store: u64, id: u64, part: &Part) -> bool {
        let mut nodes = self.nodes.iter().filter(|node| node.disk.mark == store);
        nodes.any(|node| node.has(id, part.checksums[0]))
    }

    /// How many of the recorded holders have a good copy.
    pub fn good(&self, id: u64) -> usize {
        let Some(part) = self.part(id) else { return 0 };
        let good = part
            .holders
            .iter()
            .filter(|holder| self.is_good(**holder, id, &part));
        good.count()
    }

    // What a gateway does, step by step.

    pub fn make_bucket(&mut self, name: &str) -> u64 {
        let ticket = self.ticket();
        match self.order(ticket, Order::MakeBucket(name.to_owned())) {
            Reply::Made(created) => created,
            other => panic!("{other:?}"),
        }
    }

    pub fn ticket(&mut self) -> u64 {
        let at = (0..self.nodes.len()).find(|at| self.nodes[*at].up).unwrap();
        let by = self.holder(at);
        match self.order(0, Order::OpenTickets(by)) {
            Reply::Tickets(first) => first,
            _ => {
                // A late entry has ended this start.
                self.start(at);
                self.ticket()
            }
        }
    }

    pub fn holder(&self, at: usize) -> Holder {
        let node = &self.nodes[at];
        let (store, start) = (node.disk.mark, node.start);
        Holder { store, start }
    }

    pub fn find(&self, key: &str) -> Found {
        match self.ask(Question::Find(Path::new("photos", 0, key))) {
            Reply::Found(found) => found,
            other => panic!("{other:?}"),
        }
    }

    pub fn path(&self, key: &str) -> Path {
        Path::new("photos", self.find(key).created, key)
    }

    /// Sends bytes to a store, and waits for its answer.
    pub fn write(&mut self, at: usize, id: u64, tag: u32) -> Option<Holder> {
        let read = self.now;
        let node = &mut self.nodes[at];
        if !node.up || node.cut || !has_room(DISK, node.free(), FULL_FOR_UPLOADS) {
            return None;
        }
        let synced = !is_out(Rule::BytesBeforeNames);
        if node.disk.parts.contains_key(&id) && !is_out(Rule::OwnAttempt) {
            // The name exists. What is there was checked when it came.
            return node.has(id, tag).then(|| self.holder(at));
        }
        node.disk.parts.insert(id, Copy { tag, synced, read });
        node.arrived.push(id);
        Some(self.holder(at))
    }

    /// PUT, with bytes on the first three nodes that take them.
    pub fn put(&mut self, key: &str, tag: u32) -> Reply {
        let ticket = self.ticket();
        let path = self.path(key);
        let written: Vec<_> = (0..self.nodes.len())
            .filter_map(|at| self.write(at, ticket, tag))
            .take(3)
            .collect();
        self.order(ticket, put_file(path, "", tag, written))
    }

    /// GET. An error is one that a client may try again.
    pub fn read(&self, key: &str) -> Result<Option<u32>, String> {
        let found = self.find(key);
        let Some(file) = found.file else {
            return Ok(None);
        };
        if let Some(bytes) = file.inline {
            return Ok(Some(u32::from_le_bytes(bytes[..4].try_into().unwrap())));
        }
        let id = found.manifest.map_or(file.id, |manifest| manifest.ids[0]);
        let Some(part) = self.part(id) else {
            return Err(format!("{key} has no part {id}"));
        };
        let tag = part.checksums[0];
        let mut up = self.nodes.iter().filter(|node| node.up && !node.cut);
        if up.any(|node| part.holders.contains(&node.disk.mark) && node.has(id, tag)) {
            return Ok(Some(tag));
        }
        if is_out(Rule::UnreadableIsNoAbsence) {
            Ok(None)
        } else {
            Err(format!("{key} cannot be read"))
        }
    }

    pub fn delete(&mut self, key: &str) -> Reply {
        let id = self.find(key).file.map_or(0, |file| file.id);
        let order = delete(self.path(key), id);
        self.order(0, order)
    }

    // The keepers.

    /// Lets all keepers work until they rest, so many times, with this time in between.
    pub fn pass(&mut self, time: Duration, times: usize) {
        for _ in 0..times {
            self.now += time;
            self.tick();
            for at in 0..self.nodes.len() {
                self.work(at);
            }
        }
    }

    /// Lets a keeper work until it rests.
    pub fn work(&mut self, at: usize) {
        for _ in 0..10_000 {
            if !self.nodes[at].up || self.now < self.nodes[at].wakes {
                return;
            }
            self.step(at);
        }
        panic!("the keeper of node {at} never rests");
    }

    /// One task of a keeper.
    pub fn step(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if !node.up || self.now < node.wakes {
            return;
        }
        let done = node.done.take().unwrap_or(Done::Nothing);
        let uptime = self.now - node.started;
        let task = node.keeper.as_mut().unwrap().next(uptime, done);
        let done = self.perform(at, task);
        self.nodes[at].done = Some(done);
    }

    fn perform(&mut self, at: usize, task: Task) -> Done {
        let is_cut = self.nodes[at].cut;
        match task {
            Task::LookAround => {
                let Reply::Stores(Stores { stores }) = self.ask(Question::Stores(())) else {
                    panic!("no stores");
                };
                let index = self.ask(Question::Status(())).try_into().unwrap();
                let mut up: BTreeSet<u64> = self.up().map(|node| node.disk.mark).collect();
                let node = &mut self.nodes[at];
                if is_cut {
                    up = BTreeSet::from([node.disk.mark]);
                }
                Done::Around(Around {
                    index,
                    stores,
                    reachable: up,
                    disk: (DISK, node.free()),
                    do_writes_hang: node.do_writes_hang,
                    arrived: std::mem::take(&mut node.arrived),
                    has_new_damage: false,
                    has_aside: !node.disk.aside.is_empty(),
                })
            }
            Task::Ask(_) | Task::Send(_) if is_cut => Done::Failed,
            Task::Ask(ask) => Done::Answer(self.ask(ask)),
            Task::Send(report) => {
                let entry = Command::entry(0, Order::Report(report));
                self.send(&entry).map_or(Done::Failed, Done::Answer)
            }
            Task::List(from, to, most) => {
                let parts = self.nodes[at].disk.parts.range(from..=to);
                let listed = parts
                    .filter(|(_, copy)| copy.synced)
                    .take(most)
                    .map(|(id, copy)| OnDisk {
                        id: *id,
                        unread: self.now.saturating_sub(copy.read),
                        bytes: u64::MAX,
                    });
                Done::Disk(listed.collect())
            }
            Task::Work(mut jobs) => {
                // The time for the task may be over after any job.
                if self.dice.per_mille(self.trouble) {
                    jobs.truncate(1 + self.dice.roll() as usize % jobs.len());
                }
                Done::Worked(jobs.into_iter().map(|job| self.job(at, job)).collect())
            }
            Task::EnterCluster => {
                self.nodes[at].disk.cluster = self.cluster.to_vec();
                Done::Nothing
            }
            Task::Rest(time) => {
                self.nodes[at].wakes = self.now + time;
                Done::Nothing
            }
            Task::StartAgain => {
                self.start(at);
                Done::Nothing
            }
        }
    }

    fn up(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.up && !node.cut)
    }

    fn job(&mut self, at: usize, job: Job) -> bool {
        let read = self.now;
        match job {
            Job::Copy(id, part, from) => {
                let tag = part.checksums[0];
                let is_source = |node: &Node| from.contains(&node.disk.mark) && node.has(id, tag);
                let copied = !self.nodes[at].cut && self.up().any(is_source);
                let node = &mut self.nodes[at];
                let copied = copied && !node.cannot_copy && !node.do_writes_hang;
                if copied && node.free() >= SIZE && !node.disk.parts.contains_key(&id) {
                    let synced = true;
                    node.disk.parts.insert(id, Copy { tag, synced, read });
                }
                node.has(id, tag)
            }
            Job::Check(id, part) | Job::CheckArrived(id, part) => {
                let tag = part.checksums[0];
                let can_repair = !self.nodes[at].cut && self.up().any(|node| node.has(id, tag));
                let node = &mut self.nodes[at];
                if let Some(copy) = node.disk.parts.get_mut(&id)
                    && (copy.tag == tag || can_repair)
                {
                    (copy.tag, copy.read) = (tag, read);
                }
                node.has(id, tag)
            }
            Job::Delete(id) => self.remove(at, id),
            Job::Aside(id, Some(part)) if self.nodes[at].has(id, part.checksums[0]) => true,
            Job::Identify(id, part) if self.nodes[at].has(id, part.checksums[0]) => true,
            Job::Identify(id, _) => {
                self.nodes[at].disk.aside.insert(id);
                self.nodes[at].disk.parts.remove(&id);
                false
            }
            Job::Aside(id, _) => {
                self.nodes[at].disk.aside.insert(id);
                self.remove(at, id)
            }
        }
    }

    /// Deletes a part from a disk, and looks whether somebody needs it there.
    fn remove(&mut self, at: usize, id: u64) -> bool {
        let store = self.nodes[at].disk.mark;
        let found = self.ask(Question::PartsFrom(id));
        let Reply::Parts(page) = found else {
            panic!("no parts")
        };
        let needed = page
            .parts
            .first()
            .is_some_and(|part| part.id == id && part.part.holders.contains(&store));
        if needed {
            self.breaks(format!(
                "node {at} deletes part {id}, which it holds by the log"
            ));
        }
        self.nodes[at].disk.parts.remove(&id).is_some()
    }
}

/// The parts whose holders an entry may change.
fn touched(bytes: &[u8]) -> Vec<u64> {
    let command = Command::decode(bytes).unwrap();
    match command.order {
        Some(Order::Report(report)) => report
            .takes
            .iter()
            .map(|take| take.part)
            .chain(report.lacks)
            .collect(),
        Some(Order::PutFile(_) | Order::PutPart(_)) => vec![command.ticket],
        _ => Vec::new(),
    }
}

/// Names a file. `is_not` is its If-None-Match.
pub fn put_file(path: Path, is_not: &str, tag: u32, holders: Vec<Holder>) -> Order {
    let (is, is_not) = (String::new(), is_not.to_owned());
    let file = File {
        size: SIZE,
        etag: tag.to_string(),
        ..File::default()
    };
    Order::PutFile(PutFile {
        path,
        condition: Condition {
            is,
            is_not,
            date: 0,
        },
        file,
        checksums: vec![tag],
        holders,
    })
}

pub fn delete(path: Path, id: u64) -> Order {
    let files = vec![Deletion {
        key: path.key.clone(),
        id,
        origin: id,
        date: 0,
    }];
    let bucket = Path {
        key: String::new(),
        ..path
    };
    Order::Delete(Delete { bucket, files })
}

/// Names the first and only part of an upload.
pub fn part_of(of: UploadOf, tag: u32, holders: Vec<Holder>) -> Order {
    Order::PutPart(PutPart {
        of,
        part: UploadPart {
            number: 1,
            size: SIZE,
            etag: tag.to_string(),
            ..UploadPart::default()
        },
        checksums: vec![tag],
        holders,
    })
}

/// Makes a file of that upload.
pub fn complete(of: UploadOf, is_not: &str, tag: u32) -> Complete {
    let (is, is_not) = (String::new(), is_not.to_owned());
    let part = UploadPart {
        number: 1,
        etag: tag.to_string(),
        ..UploadPart::default()
    };
    Complete {
        of,
        condition: Condition {
            is,
            is_not,
            date: 0,
        },
        parts: vec![part],
        etag: format!("{tag}-1"),
        ..Complete::default()
    }
}
