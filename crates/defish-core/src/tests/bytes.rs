//! The bytes of entries, records, questions and answers. Logs and snapshots keep them for years, and nodes of two versions must
//! compute the same state from the same log.
//!
//! `bytes.txt` has the history of a small store: each entry, its answer, and the records and timers that it changes. Never change a line
//! of it. For a new field, command or record, add steps at the end of [`history`], and their lines at the end of the file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use prost::Message as _;
use state_machine_sdk::stored::{InMemory, Keys as _, Program as _};
use state_machine_sdk::{Entry, Outcome};

use crate::model::*;
use crate::{Defish, records};

const PINNED: &str = include_str!("bytes.txt");

/// The first ticket that the history opens, behind the starts of three stores. The bucket is made with it.
const TICKET: u64 = 256;

#[derive(Default)]
struct History {
    state: InMemory,
    seconds: u64,
    /// `None`: the first version of the store, whose log must give the same state for ever.
    version: Option<u32>,
    /// The value and the timer of each key, as the lines have told them until now.
    told: BTreeMap<String, String>,
    lines: Vec<String>,
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The name of a variant of an enum.
fn name(variant: &impl std::fmt::Debug) -> String {
    format!("{variant:?}").split('(').next().unwrap().to_owned()
}

impl History {
    /// Lets time pass, and ends what is due, as it is done before each entry.
    fn pass(&mut self, seconds: u64) -> Entry {
        self.seconds += seconds;
        let entry = Entry {
            index: self.seconds,
            term: 1,
            log_time: Duration::from_secs(self.seconds),
            date: UNIX_EPOCH + Duration::from_secs(1_700_000_000 + self.seconds),
            version: self.version.unwrap_or(1000),
        };
        Defish.wake(&mut self.state, &entry).unwrap();
        self.tell_changes();
        entry
    }

    fn order(&mut self, ticket: u64, order: Order) {
        let entry = self.pass(1);
        let (name, bytes) = (name(&order), Command::entry(ticket, order));
        self.lines.push(format!("entry {name} {}", hex(&bytes)));
        let outcome = Defish.execute(&mut self.state, &entry, &bytes);
        self.tell_answer(outcome.unwrap());
        self.tell_changes();
    }

    fn ask(&mut self, question: Question) {
        let (name, bytes) = (name(&question), Query::bytes(question));
        self.lines.push(format!("question {name} {}", hex(&bytes)));
        self.tell_answer(Defish.query(&self.state, &bytes).unwrap());
    }

    fn tell_answer(&mut self, outcome: Outcome) {
        let Outcome::Ok(bytes) = outcome else {
            panic!("{outcome:?}")
        };
        let name = name(&Answer::decode(&*bytes).unwrap().reply.unwrap());
        self.lines.push(format!("  answer {name} {}", hex(&bytes)));
    }

    fn tell_changes(&mut self) {
        let mut now = BTreeMap::new();
        for key in self.state.walk(std::ops::Bound::Unbounded) {
            let (kind, rest) = (char::from(key[0]), hex(&key[1..]));
            let value = hex(&self.state.get(key).unwrap().unwrap_or_default());
            now.insert(format!("record {kind} {rest}"), value);
        }
        // A timer needs no record, so all are taken out of a copy.
        let mut timers = self.state.clone();
        while let Some((at, key)) = timers.first_timer().map(|(at, key)| (at, key.to_vec())) {
            let (kind, rest) = (char::from(key[0]), hex(&key[1..]));
            now.insert(format!("timer {kind} {rest}"), format!("{at:?}"));
            state_machine_sdk::stored::Changes::set_timer(&mut timers, &key, None);
        }
        for key in BTreeSet::from_iter(self.told.keys().chain(now.keys())) {
            if self.told.get(key) != now.get(key) {
                let value = now.get(key).map_or("gone", String::as_str);
                self.lines.push(format!("  {key} = {value}"));
            }
        }
        self.told = now;
    }
}

// The fields of a message have different values, and are not empty, so that two which change places are noticed.

fn headers(value: &str) -> Headers {
    [(format!("x-amz-meta-{value}"), value.into())].into()
}

fn file(size: u64, inline: Option<&'static str>) -> File {
    File {
        size,
        etag: "etag".into(),
        headers: headers("first"),
        inline: inline.map(Into::into),
        ..File::default()
    }
}

fn path(key: &str) -> Path {
    Path::new("photos", TICKET, key)
}

fn holder(store: u64) -> Holder {
    let start = store * 64;
    Holder { store, start }
}

fn condition(is: &str) -> Condition {
    let (is, is_not) = (is.into(), "other".into());
    Condition {
        is,
        is_not,
        date: 0,
    }
}

fn start(id: u64, cluster: &'static str) -> Order {
    Order::StoreStarted(StoreStarted {
        store: Store {
            id,
            process: 10 + id,
            node_id: vec![20 + id as u8].into(),
            node: format!("n{id}"),
            address: format!("host{id}:6006"),
            zone: "cellar".into(),
            bytes: 9000,
            free: 8000,
            ..Store::default()
        },
        cluster: cluster.into(),
        alone: id == 2,
        secret: "secret".into(),
        highest_id: 0,
    })
}

fn put(key: &str, file: File, checksums: Vec<u32>) -> Order {
    Order::PutFile(PutFile {
        path: path(key),
        condition: condition(""),
        file,
        checksums,
        holders: vec![holder(1), holder(2)],
    })
}

fn history() -> Vec<String> {
    let mut log = History::default();
    (1..=3).for_each(|id| log.order(0, start(id, "cluster")));
    log.order(0, Order::OpenTickets(holder(1)));
    log.order(TICKET, Order::MakeBucket("photos".into()));
    files(&mut log);
    uploads(&mut log);
    keys_and_stores(&mut log);
    let files = [("large", TICKET + 2), ("parts", TICKET + 4), ("small", 1)];
    let files = files.map(|(key, id)| Deletion {
        key: key.into(),
        id,
        ..Deletion::default()
    });
    let (bucket, files) = (path(""), files.into());
    log.order(0, Order::Delete(Delete { bucket, files }));
    log.order(0, Order::RemoveBucket(path("")));
    let (store, parts) = (3, vec![TICKET + 2, TICKET + 8, TICKET + 9]);
    log.ask(Question::MayDelete(MayDelete { store, parts }));
    // Tickets and deleted parts end, and then the complete upload.
    log.pass(3600);
    log.pass(24 * 3600);
    log.order(0, start(1, "restored"));
    damage(&mut log);
    origins(&mut log);
    failing_repairs(&mut log);
    taken_addresses(&mut log);
    long_texts(&mut log);
    leaving_holders(&mut log);
    late_offers(&mut log);
    forgotten_holders(&mut log);
    parts_aside(&mut log);
    uploads_of_removed_buckets(&mut log);
    newer_disks(&mut log);
    random_leaps(&mut log);
    dates_of_missing(&mut log);
    log.lines
}

/// Both holders of a part lose it. That of the last one is recorded from version 1002 on, until it has a good copy again.
fn damage(log: &mut History) {
    let part = crate::index_of(&log.state).next;
    log.order(0, Order::OpenTickets(holder(1)));
    let put = PutFile {
        path: path("damaged"),
        condition: condition(""),
        file: file(5000, None),
        checksums: vec![0xc0ffee],
        holders: vec![holder(1), holder(3)],
    };
    log.order(part, Order::PutFile(put));
    let mut report = Report::default();
    for (turn, store, version) in [(6, 3, 1001), (7, 1, 1001), (8, 3, 1002), (9, 1, 1002)] {
        assert_eq!(crate::index_of(&log.state).damaged, 0);
        log.version = Some(version);
        (report.by, report.turn, report.lacks) = (holder(store), turn, vec![part]);
        log.order(0, Order::Report(report.clone()));
    }
    assert_eq!(crate::index_of(&log.state).damaged, 1);
    let take = Take {
        part,
        holders: vec![1],
        instead_of: 0,
    };
    (report.turn, report.lacks, report.takes) = (10, Vec::new(), vec![take]);
    log.order(0, Order::Report(report));
}

/// A file is replaced under `If-Match` while a deletion is on its way. That is recorded from version 1003 on.
fn origins(log: &mut History) {
    let first = crate::index_of(&log.state).next;
    log.order(0, Order::OpenTickets(holder(1)));
    for (ticket, (is, version)) in (first..).zip([("", 1002), ("etag", 1002), ("etag", 1003)]) {
        log.version = Some(version);
        let put = PutFile {
            path: path("lease"),
            condition: condition(is),
            file: file(4, Some("cats")),
            ..PutFile::default()
        };
        log.order(ticket, Order::PutFile(put));
    }
    log.order(0, delete_lease(first, first + 1, 0));
    // A write and a deletion name a date that the file does not have. Only version 1002 carries them out.
    for (ticket, version, id) in [(first + 3, 1003, first + 2), (first + 4, 1002, first + 4)] {
        log.version = Some(version);
        let mut put = PutFile {
            path: path("lease"),
            condition: condition("etag"),
            file: file(4, Some("dogs")),
            ..PutFile::default()
        };
        put.condition.date = 5;
        log.order(ticket, Order::PutFile(put));
        log.order(0, delete_lease(id, 6, 7));
    }
}

/// A store reports that its repairs fail. That is recorded from version 1004 on.
fn failing_repairs(log: &mut History) {
    let mut report = Report::default();
    for (turn, version) in [(11, 1003), (12, 1004)] {
        log.version = Some(version);
        (report.by, report.turn, report.failing) = (holder(1), turn, true);
        log.order(0, Order::Report(report.clone()));
    }
}

/// A store reports that it has parts in its folder `aside`. That is recorded from version 1009 on.
fn parts_aside(log: &mut History) {
    let (mut report, by) = (Report::default(), started(log, 9));
    for (turn, version) in [(1, 1008), (2, 1009)] {
        log.version = Some(version);
        (report.by, report.turn, report.has_aside) = (by, turn, true);
        log.order(0, Order::Report(report.clone()));
    }
    started(log, 9);
    let record = records::get::<Store>(&log.state, &records::numbered(records::STORE, 9));
    assert!(record.unwrap().unwrap().has_aside, "after a restart");
}

/// A store has an id on its disk that the log has not given. From version 1011 on the ids leap, but not past a stray file.
fn newer_disks(log: &mut History) {
    let newer = crate::index_of(&log.state).next + 1000;
    for (version, highest_id, has_leapt) in [
        (1010, newer, false),
        (1011, u64::MAX, false),
        (1011, newer, true),
    ] {
        log.version = Some(version);
        let Order::StoreStarted(mut started) = start(11, "restored") else {
            unreachable!()
        };
        started.highest_id = highest_id;
        log.order(0, Order::StoreStarted(started));
        assert_eq!(crate::index_of(&log.state).next > newer, has_leapt);
    }
}

/// From version 1012 on, the random number of the store's process makes the leap longer.
fn random_leaps(log: &mut History) {
    for (version, extra) in [(1011, 0), (1012, 1 << 30)] {
        log.version = Some(version);
        let Order::StoreStarted(mut started) = start(11, "restored") else {
            unreachable!()
        };
        let newer = crate::index_of(&log.state).next;
        (started.highest_id, started.store.process) =
            (newer, (u64::from(version) << 40) + (1 << 30));
        log.order(0, Order::StoreStarted(started));
        let next = crate::index_of(&log.state).next;
        assert_eq!(
            next - newer,
            crate::limits::LEAP + extra + crate::limits::TICKETS
        );
    }
}

/// From version 1012 on, the index records since when a store has missed the same stores.
fn dates_of_missing(log: &mut History) {
    let (mut report, by) = (Report::default(), started(log, 12));
    let reports = [
        (1011, &[1, 2][..]),
        (1012, &[1, 2]),
        (1012, &[1, 2]),
        (1012, &[]),
    ];
    let [old, first, again, none] = reports.map(|(version, missing)| {
        log.version = Some(version);
        (report.by, report.turn, report.missing) = (by, report.turn + 1, missing.to_vec());
        log.order(0, Order::Report(report.clone()));
        let record = records::get::<Store>(&log.state, &records::numbered(records::STORE, 12));
        record.unwrap().unwrap()
    });
    let dates = [&old, &first, &again, &none].map(|it| it.missing_since);
    assert!(first.heard < again.heard);
    assert_eq!(dates, [0, first.heard, first.heard, 0]);
}

/// A bucket with an open upload is removed. From version 1010 on, the upload ends with it.
fn uploads_of_removed_buckets(log: &mut History) {
    let by = started(log, 10);
    let first = crate::index_of(&log.state).next;
    log.order(0, Order::OpenTickets(by));
    for (ticket, version, uploads_left) in [(first, 1009, 1), (first + 2, 1010, 0)] {
        log.version = Some(version);
        log.order(ticket, Order::MakeBucket("films".into()));
        let (path, file) = (Path::new("films", ticket, "cat"), File::default());
        log.order(ticket + 1, Order::BeginUpload(BeginUpload { path, file }));
        log.order(0, Order::RemoveBucket(Path::new("films", ticket, "")));
        log.pass(1);
        let uploads = records::numbered(records::UPLOAD, ticket);
        let left = records::under(&log.state, &uploads, &uploads).count();
        assert_eq!(left, uploads_left, "{version}");
    }
}

/// Another node takes the address of a store that leaves. From version 1005 on, that store still leaves when it starts again.
fn taken_addresses(log: &mut History) {
    log.order(0, start(4, "restored"));
    // With the same name, it is the same machine with an emptied disk.
    for (version, name, leaves) in [(1004, "n5", false), (1005, "n5", true), (1005, "n4", false)] {
        log.version = Some(version);
        let (store, going) = (4, Going::Leaves.into());
        log.order(0, Order::StoreGoes(StoreGoes { store, going }));
        let mut other = start(5, "restored");
        if let Order::StoreStarted(StoreStarted { store, .. }) = &mut other {
            (store.node, store.address) = (name.into(), "host4:6006".into());
        }
        log.order(0, other);
        log.order(0, start(4, "restored"));
        let record = records::get::<Store>(&log.state, &records::numbered(records::STORE, 4));
        assert_eq!(record.unwrap().unwrap().leaving, leaves, "{version} {name}");
    }
}

/// From version 1005 on, a checksum that no gateway would send is refused for its length.
fn long_texts(log: &mut History) {
    let tickets = crate::index_of(&log.state).next;
    log.order(0, Order::OpenTickets(holder(1)));
    let mut put = PutPart::default();
    put.part.checksum = "c".repeat(257);
    for (ticket, version) in (tickets..).zip([1004, 1005]) {
        log.version = Some(version);
        log.order(ticket, Order::PutPart(put.clone()));
    }
}

/// Store 4 leaves. From version 1006 on, it does not become a holder of a new part.
fn leaving_holders(log: &mut History) {
    let stores = records::all::<Store>(&log.state, records::STORE).unwrap();
    let start = stores.iter().find(|it| it.1.id == 4).unwrap().1.start;
    let (store, going) = (4, Going::Leaves.into());
    log.order(0, Order::StoreGoes(StoreGoes { store, going }));
    let tickets = crate::index_of(&log.state).next;
    log.order(0, Order::OpenTickets(holder(1)));
    for (ticket, (version, is_written)) in (tickets..).zip([(1005, true), (1006, false)]) {
        log.version = Some(version);
        let mut order = put("late", file(5000, None), vec![7]);
        if let Order::PutFile(put) = &mut order {
            put.holders[1] = Holder { store, start };
        }
        log.order(ticket, order);
        let part = log.state.get(&records::numbered(records::PART, ticket));
        assert_eq!(part.unwrap().is_some(), is_written, "{version}");
    }
}

/// Starts a store in the restored cluster.
fn started(log: &mut History, store: u64) -> Holder {
    log.order(0, start(store, "restored"));
    let record = records::get::<Store>(&log.state, &records::numbered(records::STORE, store));
    let start = record.unwrap().unwrap().start;
    Holder { store, start }
}

/// Store 4 still leaves, and offers a copy in place of store 5. From version 1007 on, that counts only if it cannot reach store 5.
fn late_offers(log: &mut History) {
    let holders = vec![holder(1), started(log, 6), started(log, 5)];
    let mut report = Report {
        by: started(log, 4),
        ..Report::default()
    };
    let tickets = crate::index_of(&log.state).next;
    log.order(0, Order::OpenTickets(holder(1)));
    let cases = [(1006, vec![], 4), (1007, vec![], 5), (1007, vec![5], 4)];
    for (part, (version, missing, third_holder)) in (tickets..).zip(cases) {
        log.version = Some(version);
        let mut order = put("offered", file(5000, None), vec![7]);
        if let Order::PutFile(put) = &mut order {
            put.holders.clone_from(&holders);
        }
        log.order(part, order);
        let take = Take {
            part,
            holders: vec![1, 6, 5],
            instead_of: 5,
        };
        (report.turn, report.missing, report.takes) = (part, missing, vec![take]);
        log.order(0, Order::Report(report.clone()));
        let part = records::get::<Part>(&log.state, &records::numbered(records::PART, part));
        assert_eq!(part.unwrap().unwrap().holders, [1, 6, third_holder]);
    }
}

/// One of the two holders of a part is off the list. From version 1008 on, a new holder takes its place, and is not added beside it.
fn forgotten_holders(log: &mut History) {
    let (holders, by) = (vec![holder(1), started(log, 7)], started(log, 8));
    let tickets = crate::index_of(&log.state).next;
    log.order(0, Order::OpenTickets(holder(1)));
    let cases = [(1008, &[1, 7, 8][..]), (1007, &[1, 7, 8]), (1008, &[1, 8])];
    for part in (tickets..).take(cases.len()) {
        let mut order = put(&part.to_string(), file(5000, None), vec![7]);
        if let Order::PutFile(put) = &mut order {
            put.holders.clone_from(&holders);
        }
        log.order(part, order);
    }
    for (part, (version, expected)) in (tickets..).zip(cases) {
        log.version = Some(version);
        // In the first case the store is still listed, and may come back.
        if part == tickets + 1 {
            let (store, going) = (7, Going::Forgotten.into());
            log.order(0, Order::StoreGoes(StoreGoes { store, going }));
        }
        let takes = vec![Take {
            part,
            holders: vec![1, 7],
            instead_of: 7,
        }];
        let report = Report {
            by,
            turn: part,
            takes,
            ..Report::default()
        };
        log.order(0, Order::Report(report));
        let part = records::get::<Part>(&log.state, &records::numbered(records::PART, part));
        assert_eq!(part.unwrap().unwrap().holders, expected);
    }
}

fn delete_lease(id: u64, origin: u64, date: u64) -> Order {
    let (key, bucket) = ("lease".into(), path(""));
    let files = vec![Deletion {
        key,
        id,
        origin,
        date,
    }];
    Order::Delete(Delete { bucket, files })
}

fn files(log: &mut History) {
    log.order(TICKET + 1, put("small", file(4, Some("cats")), Vec::new()));
    log.order(TICKET + 2, put("large", file(5000, None), vec![0xc0ffee]));
    let replace = ReplaceHeaders {
        path: path("small"),
        condition: condition("etag"),
        id: TICKET + 1,
        headers: headers("second"),
    };
    log.order(TICKET + 3, Order::ReplaceHeaders(replace));
    log.order(TICKET + 8, Order::CloseTicket(()));
    log.order(0, Order::RenewTickets(Ids { ids: vec![TICKET] }));
    log.ask(Question::Buckets(()));
    log.ask(Question::List(List {
        bucket: "photos".into(),
        delimiter: "g".into(),
        after: "a".into(),
        most: 9,
        ..List::default()
    }));
}

fn uploads(log: &mut History) {
    let of = |upload| UploadOf {
        path: path("parts"),
        upload,
    };
    for upload in [TICKET + 4, TICKET + 5] {
        let (path, file) = (path("parts"), file(0, None));
        log.order(upload, Order::BeginUpload(BeginUpload { path, file }));
    }
    log.ask(Question::List(List {
        bucket: "photos".into(),
        prefix: "p".into(),
        delimiter: "/".into(),
        after: "parts".into(),
        most: 1,
        uploads: true,
        after_upload: 7,
    }));
    log.order(0, Order::Abort(of(TICKET + 5)));
    let part = UploadPart {
        number: 3,
        size: 6000,
        etag: "part".into(),
        checksum: "crc32=sum".into(),
        ..UploadPart::default()
    };
    let put = PutPart {
        of: of(TICKET + 4),
        part: part.clone(),
        checksums: vec![0xbeef],
        holders: vec![holder(2), holder(3)],
    };
    log.order(TICKET + 6, Order::PutPart(put));
    for (after, most) in [(2, 9), (1, 0)] {
        let of = of(TICKET + 4);
        log.ask(Question::UploadParts(ListParts { of, after, most }));
    }
    let complete = Complete {
        of: of(TICKET + 4),
        condition: condition(""),
        parts: vec![part],
        etag: "whole-1".into(),
        headers: headers("third"),
    };
    log.order(TICKET + 7, Order::Complete(complete));
    log.ask(Question::Find(path("parts")));
    let ids = vec![TICKET + 6];
    log.ask(Question::Parts(Ids { ids }));
    log.ask(Question::PartsFrom(TICKET));
}

fn keys_and_stores(log: &mut History) {
    for (ticket, role) in (TICKET + 10..).zip([Role::Reader, Role::Writer, Role::Admin]) {
        let key = Key {
            id: "ID".into(),
            secret: "hidden".into(),
            name: "anna".into(),
            role: role.into(),
            bucket: "photos".into(),
        };
        log.order(ticket, Order::MakeKey(key));
    }
    log.ask(Question::Keys("ID".into()));
    log.ask(Question::Keys(String::new()));
    log.order(0, Order::RevokeKey("ID".into()));
    let report = Report {
        by: holder(3),
        turn: 5,
        bytes: 7000,
        free: 6000,
        takes: vec![Take {
            part: TICKET + 2,
            holders: vec![1, 2],
            instead_of: 2,
        }],
        lacks: vec![TICKET + 6],
        compared: true,
        missing: vec![2],
        repair_in: 600_000,
        failing: false,
        has_aside: false,
    };
    log.order(0, Order::Report(report));
    log.ask(Question::Stores(()));
    log.ask(Question::Status(()));
    for going in [Going::Leaves, Going::Stays, Going::Forgotten] {
        let (store, going) = (2, going.into());
        log.order(0, Order::StoreGoes(StoreGoes { store, going }));
    }
}

#[test]
fn the_bytes_of_the_log_and_of_the_state_never_change() {
    let lines = history();
    for (number, (now, pinned)) in (1..).zip(lines.iter().zip(PINNED.lines())) {
        assert_eq!(now, pinned, "line {number} of bytes.txt");
    }
    let pinned = PINNED.lines().count();
    let new = lines.get(pinned..).map(|new| new.join("\n"));
    assert_eq!(lines.len(), pinned, "{}", new.unwrap_or_default());
}

/// Whatever can be decoded is in the history, so a new command, question or answer cannot be forgotten there.
#[test]
fn every_kind_is_pinned() {
    let mut kinds = BTreeSet::new();
    for tag in 1..100 {
        // An empty message or text with this tag, and the number 0.
        for wire_type in [2, 0] {
            let mut field = Vec::new();
            prost::encoding::encode_varint(tag << 3 | wire_type, &mut field);
            field.push(0);
            let order = Command::decode(&*field).unwrap_or_default().order;
            let ask = Query::decode(&*field).unwrap_or_default().ask;
            let reply = Answer::decode(&*field).unwrap_or_default().reply;
            kinds.extend(order.map(|it| format!("entry {} ", name(&it))));
            kinds.extend(ask.map(|it| format!("question {} ", name(&it))));
            kinds.extend(reply.map(|it| format!("answer {} ", name(&it))));
        }
    }
    assert!(kinds.len() >= 17 + 10 + 16, "{kinds:?}");
    kinds.extend("bfikmprsux".chars().map(|it| format!("record {it} ")));
    kinds.extend("mprtu".chars().map(|it| format!("timer {it} ")));
    kinds.retain(|kind| !PINNED.contains(kind));
    assert!(kinds.is_empty(), "not in bytes.txt: {kinds:?}");
}

/// The answer to a ticket is a record, also when it is a refusal.
#[test]
fn the_reasons_of_refusals_keep_their_numbers() {
    let names = (0..=15).map(|number| name(&Why::try_from(number).unwrap()));
    assert_eq!(
        Vec::from_iter(names).join(" "),
        "Other NoSuchBucket BucketExists BucketNotEmpty NoSuchFile Precondition NoSuchUpload InvalidPart InvalidPartOrder \
         PartTooSmall TicketEnded TooFewHolders Outdated TooLarge InvalidName InvalidBucketName"
    );
}
