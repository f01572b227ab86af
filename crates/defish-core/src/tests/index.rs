//! The index alone: listings, conditions, limits, and what other versions say.

use std::assert_matches;
use std::cell::Cell;
use std::ops::Bound;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use prost::Message;
use state_machine_sdk::stored::{Changes, InMemory, Keys, Program};
use state_machine_sdk::{Entry, Outcome, StorageError};

use super::world::*;
use crate::Defish;
use crate::limits::{KEY_BYTES, METADATA_BYTES, RECORDS, SKIPPED_UPLOADS};
use crate::model::*;

#[test]
fn the_state_of_another_program_is_not_taken() {
    let mut state = InMemory::new();
    assert!(crate::is_own(&state), "a new one");
    state.put(b"i", b"cheddar").unwrap();
    assert!(!crate::is_own(&state), "of a key-value store");
    assert!(crate::is_own(&with_names(&["cat.jpg"]).state));
}

fn with_names(names: &[&str]) -> World {
    let mut world = World::new(2, 1);
    for name in names {
        assert!(
            matches!(put(&mut world, name, "", File::default()), Reply::Named(_)),
            "{name}"
        );
    }
    world
}

/// Puts a file whose bytes are in the entry.
fn put(world: &mut World, name: &str, is: &str, file: File) -> Reply {
    let (ticket, path) = (world.ticket(), world.path(name));
    let condition = Condition {
        is: is.to_owned(),
        ..Condition::default()
    };
    let inline = Some(Bytes::from_static(b"cats"));
    let (size, etag) = (4, "e".to_owned());
    let file = File {
        inline,
        size,
        etag,
        ..file
    };
    let put = PutFile {
        path,
        condition,
        file,
        ..PutFile::default()
    };
    world.order(ticket, Order::PutFile(put))
}

/// Each case has the conditions of the writes before a DELETE finds its file, and of those between that and its entry.
#[test]
fn a_deletion_conflicts_with_writes_that_would_have_failed_after_it() {
    for (before, between, is_conflict) in [
        (&[""][..], &["e"][..], true),
        (&["", "e"], &["*", "e"], true),
        (&["", "e"], &[""], false),
        (&[""], &["e", ""], false),
        (&[""], &["", "e"], false),
    ] {
        let mut world = World::new(2, 1);
        let write = |world: &mut World, conditions: &[&str]| {
            for is in conditions {
                put(world, "lease", is, File::default());
            }
            let found = Found::try_from(world.ask(Question::Find(world.path("lease"))));
            found.ok().unwrap().file.unwrap()
        };
        let (found, last) = (write(&mut world, before), write(&mut world, between));
        let (key, id, origin, date) = ("lease".into(), found.id, found.origin(), 0);
        let (bucket, files) = (
            world.path(""),
            vec![Deletion {
                key,
                id,
                origin,
                date,
            }],
        );
        let expected = Deleted {
            not_removed: vec![0],
            conflicts: Vec::from_iter(is_conflict.then_some(0)),
        };
        let reply = world.order(0, Order::Delete(Delete { bucket, files }));
        assert_eq!(reply, Reply::Deleted(expected), "{before:?} {between:?}");
        assert_eq!(write(&mut world, &[]), last, "the newer file stays");
    }
}

#[test]
fn a_revoked_key_is_refused_once_all_nodes_can_do_that() {
    let mut world = with_names(&["a", "b", "c"]);
    let (ticket, mut key) = (world.ticket(), Key::default());
    key.id = "anna".to_owned();
    world.order(ticket, Order::MakeKey(key));
    let delete_under = |world: &mut World, version: u32, name: &str| {
        let mut path = world.path(name);
        let Reply::Found(found) = world.ask(Question::Find(path.clone())) else {
            panic!("a query needs no signer");
        };
        path.signer = "anna".to_owned();
        let entry = Entry {
            index: 1000,
            term: 1,
            log_time: world.now,
            date: UNIX_EPOCH,
            version,
        };
        let command = Command::entry(0, delete(path, found.file.unwrap().id));
        let Ok(Outcome::Ok(answer)) = Defish.execute(&mut world.state, &entry, &command) else {
            panic!("no answer");
        };
        Reply::open(&answer).map(drop).map_err(|it| it.why())
    };
    assert_eq!(delete_under(&mut world, 1001, "a"), Ok(()));
    world.order(0, Order::RevokeKey("anna".to_owned()));
    assert_eq!(delete_under(&mut world, 1001, "b"), Err(Why::Revoked));
    assert_eq!(delete_under(&mut world, 1000, "c"), Ok(()), "as old nodes");
    assert_eq!(pages(&world, "", "", 9), ["b"]);
}

fn list(prefix: &str, delimiter: &str, after: &str, most: u32) -> List {
    let [prefix, delimiter, after] = [prefix, delimiter, after].map(str::to_owned);
    List {
        bucket: "photos".to_owned(),
        prefix,
        delimiter,
        after,
        most,
        ..List::default()
    }
}

/// All names and common prefixes, page by page.
fn pages(world: &World, prefix: &str, delimiter: &str, most: u32) -> Vec<String> {
    let mut names = Vec::new();
    let mut after = String::new();
    loop {
        let Reply::Listing(page) = world.ask(Question::List(list(prefix, delimiter, &after, most)))
        else {
            panic!("no list");
        };
        let mut found: Vec<String> = page
            .files
            .into_iter()
            .map(|listed| listed.key)
            .chain(page.prefixes)
            .collect();
        found.sort();
        assert_eq!(found.last().unwrap_or(&after), &page.last);
        names.extend(found);
        if !page.more {
            return names;
        }
        after = page.last;
    }
}

#[test]
fn lists_are_in_the_order_of_bytes() {
    let names = [
        "B", "a", "a b", "a/1", "a/2/3", "a0", "b/1", "b/2", "é", "𝄞", "\u{ffff}",
    ];
    let world = with_names(&names);
    let mut sorted = names.to_vec();
    sorted.sort();
    for most in 1..13 {
        assert_eq!(pages(&world, "", "", most), sorted);
        assert_eq!(
            pages(&world, "a", "", most),
            ["a", "a b", "a/1", "a/2/3", "a0"]
        );
        assert_eq!(pages(&world, "a/", "/", most), ["a/1", "a/2/"]);
        let folders = ["B", "a", "a b", "a/", "a0", "b/", "é", "\u{ffff}", "𝄞"];
        assert_eq!(pages(&world, "", "/", most), folders);
    }
    let Reply::Listing(page) = world.ask(Question::List(list("", "/", "a/1", 9))) else {
        panic!()
    };
    assert_eq!(
        page.files[0].key, "a0",
        "the common prefix came before the name"
    );
}

/// Counts how often a query moves in the state.
struct Counting<'a>(&'a InMemory, Cell<usize>);

impl Keys for Counting<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.0.get(key)
    }
    fn next(&self, from: Bound<&[u8]>) -> Option<&[u8]> {
        self.1.set(self.1.get() + 1);
        self.0.next(from)
    }
    fn timer(&self, key: &[u8]) -> Option<Duration> {
        self.0.timer(key)
    }
    fn first_timer(&self) -> Option<(Duration, &[u8])> {
        self.0.first_timer()
    }
    fn timer_count(&self) -> usize {
        self.0.timer_count()
    }
    fn timer_bytes(&self) -> usize {
        self.0.timer_bytes()
    }
}

#[test]
fn a_list_jumps_over_common_prefixes() {
    let names: Vec<String> = (0..1000)
        .map(|number| format!("{}/{number:03}", number / 500))
        .collect();
    let world = with_names(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let keys = Counting(&world.state, Cell::new(0));
    Defish
        .query(
            &keys,
            &Query::bytes(Question::List(list("", "/", "", 1000))),
        )
        .unwrap();
    assert_eq!(keys.1.get(), 3);
}

#[test]
fn uploads_are_listed_until_they_are_files() {
    let mut world = World::new(2, 1);
    let mut begin = |key: &str| {
        let (upload, path) = (world.ticket(), world.path(key));
        let file = File::default();
        world.order(
            upload,
            Order::BeginUpload(BeginUpload {
                path: path.clone(),
                file,
            }),
        );
        UploadOf { path, upload }
    };
    let uploads = [begin("a"), begin("a"), begin("b/1"), begin("c")];
    world.order(0, Order::Abort(uploads[3].clone()));
    let ids = |after: &str, after_upload| {
        let question = List {
            uploads: true,
            after_upload,
            ..list("", "/", after, 9)
        };
        let Reply::Listing(page) = world.ask(Question::List(question)) else {
            panic!()
        };
        let ids: Vec<u64> = page.files.iter().map(|listed| listed.file.id).collect();
        (ids, page.prefixes)
    };
    let folder = || vec!["b/".to_owned()];
    assert_eq!(
        ids("", 0),
        (vec![uploads[0].upload, uploads[1].upload], folder())
    );
    assert_eq!(
        ids("a", uploads[0].upload),
        (vec![uploads[1].upload], folder())
    );
    assert_eq!(ids("a", 0), (vec![], folder()));
    let mut question = list("a\0", "", "", 9);
    question.uploads = true;
    let page = world.ask(Question::List(question));
    assert_eq!(page, Reply::Listing(Listing::default()));
}

#[test]
fn the_uploads_of_a_removed_bucket_end_little_by_little_and_no_others() {
    let mut world = World::new(3, 1);
    let removed = Path::new("films", world.make_bucket("films"), "cat");
    let other = world.path("cat");
    let mut begin = |path: Path| {
        let (upload, part, file) = (world.ticket(), world.ticket(), File::default());
        let begin = BeginUpload {
            path: path.clone(),
            file,
        };
        world.order(upload, Order::BeginUpload(begin));
        let holders = Vec::from_iter((0..3).filter_map(|at| world.write(at, part, 7)));
        world
            .nodes
            .iter_mut()
            .for_each(|it| it.disk.parts.retain(|id, _| *id == part));
        world.order(part, part_of(UploadOf { path, upload }, 7, holders));
    };
    (0..RECORDS).for_each(|_| begin(removed.clone()));
    begin(other);
    let parts = |world: &World| crate::index_of(&world.state).parts();
    assert_eq!(parts(&world), RECORDS as u64 + 1);
    world.order(0, Order::RemoveBucket(removed));
    assert!(parts(&world) > 1);
    world.tick();
    assert_eq!(parts(&world), 1);
}

#[test]
fn a_list_reads_a_limited_number_of_complete_uploads_in_folders() {
    let mut world = World::new(2, 1);
    let upload_and_list = |world: &mut World, numbers: std::ops::Range<usize>| {
        for number in numbers {
            let (upload, path) = (world.ticket(), world.path(&format!("a/{number}")));
            let file = File::default();
            let of = UploadOf { path, upload };
            let path = of.path.clone();
            world.order(upload, Order::BeginUpload(BeginUpload { path, file }));
            let holders = [0, 1].map(|at| world.holder(at));
            world.order(upload + 1, part_of(of.clone(), 7, holders.to_vec()));
            world.order(upload + 2, Order::Complete(complete(of, "", 7)));
        }
        let question = List {
            uploads: true,
            ..list("", "/", "", 9)
        };
        let keys = Counting(&world.state, Cell::new(0));
        let answer = crate::query::answer(&keys, Question::List(question));
        let page = Listing::try_from(answer.ok().unwrap()).unwrap();
        (page.prefixes, keys.1.get())
    };
    assert_eq!(upload_and_list(&mut world, 0..3), (vec![], 4));
    let listed = upload_and_list(&mut world, 3..RECORDS + 10);
    assert_eq!(listed, (vec!["a/".to_owned()], RECORDS + 2));
}

#[test]
fn a_page_ends_among_many_complete_uploads_and_the_next_one_goes_on() {
    let mut world = World::new(2, 1);
    let (path, open) = (world.path("a"), [1, SKIPPED_UPLOADS as u64 + 5]);
    for id in 1..=open[1] {
        let of = UploadOf {
            path: path.clone(),
            upload: id,
        };
        let mut upload = Upload::default();
        (upload.file.id, upload.done) = (id, (!open.contains(&id)).then(Named::default));
        let key = crate::records::upload(&of);
        world.state.put(&key, &upload.encode_to_vec()).unwrap();
    }
    let page_after = |after: &str, after_upload| {
        let question = List {
            uploads: true,
            after_upload,
            ..list("", "", after, 9)
        };
        let page = Listing::try_from(world.ask(Question::List(question))).ok();
        page.map(|it| (Vec::from_iter(it.files.iter().map(|it| it.file.id)), it))
            .unwrap()
    };
    let (ids, first) = page_after("", 0);
    assert_eq!((ids, first.more), (vec![open[0]], true));
    let (ids, second) = page_after(&first.last, first.skipped_upload);
    assert_eq!((ids, second.more), (vec![open[1]], false));
}

/// A node that has lost everything comes back as another one, at the address that it had.
#[test]
fn an_address_has_one_store() {
    let mut world = World::new(0, 1);
    for (id, address) in [(1, "a:6006"), (2, "b:6006"), (3, "a:6006")] {
        let store = Store {
            id,
            node_id: vec![id as u8].into(),
            address: address.to_owned(),
            ..Store::default()
        };
        let started = StoreStarted {
            store,
            ..StoreStarted::default()
        };
        world.order(0, Order::StoreStarted(started));
    }
    let Reply::Stores(stores) = world.ask(Question::Stores(())) else {
        panic!("no stores");
    };
    let ids: Vec<u64> = stores.stores.iter().map(|store| store.id).collect();
    assert_eq!(ids, [2, 3]);
}

#[test]
fn etags_checksums_and_secrets_have_a_limit() {
    let mut world = World::new(2, 1);
    for (length, is_refused) in [(256, false), (257, true)] {
        let mut orders: (PutFile, BeginUpload, PutPart, Complete, StoreStarted) =
            Default::default();
        orders.0.file.etag = "e".repeat(length);
        orders.1.file.etag = "e".repeat(length);
        orders.2.part.checksum = "c".repeat(length);
        orders.3.etag = "e".repeat(length);
        orders.4.secret = vec![7; length].into();
        for order in [
            Order::PutFile(orders.0),
            Order::BeginUpload(orders.1),
            Order::PutPart(orders.2),
            Order::Complete(orders.3),
            Order::StoreStarted(orders.4),
        ] {
            let ticket = world.ticket();
            let reply = world.order(ticket, order.clone());
            let is_too_large = matches!(reply, Reply::Refused(it) if it.why() == Why::TooLarge);
            assert_eq!(is_too_large, is_refused, "{order:?}");
        }
    }
}

#[test]
fn conditions_are_heeded() {
    let mut world = with_names(&["cat"]);
    let mut why = |name: &str, is: &str| match put(&mut world, name, is, File::default()) {
        Reply::Refused(refusal) => Some(refusal.why()),
        _ => None,
    };
    assert_eq!(why("cat", "e"), None);
    assert_eq!(why("cat", "*"), None);
    assert_eq!(why("cat", "f"), Some(Why::Precondition));
    assert_eq!(why("dog", "*"), Some(Why::NoSuchFile));
}

#[test]
fn a_file_is_described_anew_while_it_is_there() {
    let mut world = with_names(&["cat"]);
    let found = |world: &World| world.find("cat").file.unwrap();
    let describe = |world: &mut World, id: u64, text: &str| {
        let (ticket, path) = (world.ticket(), world.path("cat"));
        let headers = [("content-type".to_owned(), text.into())].into();
        let describe = ReplaceHeaders {
            path,
            id,
            headers,
            ..ReplaceHeaders::default()
        };
        matches!(
            world.order(ticket, Order::ReplaceHeaders(describe)),
            Reply::Named(_)
        )
    };
    let first = found(&world);
    assert!(describe(&mut world, first.id, "a"));
    assert_eq!(found(&world).headers["content-type"], b"a");
    assert_eq!(found(&world).id, first.id);
    put(&mut world, "cat", "", File::default());
    assert!(!describe(&mut world, first.id, "b"));
    assert!(found(&world).headers.is_empty());
}

#[test]
fn the_first_over_a_limit_is_refused() {
    let mut world = World::new(2, 1);
    let mut why = |key: usize, metadata: u64| {
        let text = vec![0xe9; metadata as usize];
        let file = File {
            headers: [("x-amz-meta-m".to_owned(), text)].into(),
            ..File::default()
        };
        match put(&mut world, &"k".repeat(key), "", file) {
            Reply::Refused(refusal) => Some(refusal.why()),
            _ => None,
        }
    };
    assert_eq!(why(KEY_BYTES, 0), None);
    assert_eq!(why(KEY_BYTES + 1, 0), Some(Why::InvalidName));
    assert_eq!(why(0, 0), Some(Why::InvalidName));
    assert_eq!(why(1, METADATA_BYTES - 1), None);
    assert_eq!(why(1, METADATA_BYTES), Some(Why::TooLarge));
    for name in [
        "ab",
        "Photos",
        "-ab",
        "a..b",
        "a.-b",
        "a_b",
        "a/b",
        &"a".repeat(64),
    ] {
        let ticket = world.ticket();
        let reply = world.order(ticket, Order::MakeBucket(name.to_owned()));
        assert!(matches!(reply, Reply::Refused(_)), "{name}");
    }
}

#[test]
fn later_versions_are_understood_or_refused() {
    let mut world = World::new(2, 1);
    let entry = Entry {
        index: 1,
        term: 1,
        log_time: world.now,
        date: UNIX_EPOCH,
        version: 1,
    };
    let mut execute = |bytes: &[u8]| Defish.execute(&mut world.state, &entry, bytes).unwrap();
    // Field 100 is a command that nobody knows yet; "PUT a b" is for another program.
    for unknown in [&[0xa2, 0x06, 0x00][..], b"PUT a b", b""] {
        assert_matches!(execute(unknown), Outcome::Rejected(_));
    }
    // The same field within a command that is known.
    let mut known = Command::entry(0, Order::RevokeKey("k".to_owned()));
    known.extend([0xa2, 0x06, 0x00]);
    let done = Answer {
        reply: Some(Reply::Done(())),
    };
    assert_eq!(execute(&known), Outcome::ok(done.encode_to_vec()));
}
