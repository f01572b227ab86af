//! Tests that reads, snapshots and the files show the state after one commit, whatever runs at the same time, and whatever the
//! disk loses or refuses.

#![allow(clippy::unwrap_used)]

mod crashes;
mod programs;
mod watched;

use std::assert_matches;
use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_disk::SimDisk;
use raft_disk::sim::{Fault, Operation};

use super::*;
use crate::stored::{Changes, InMemory};
use crate::{Entry, Event, Transaction};
use programs::Words;

/// The format of the test program.
const FORMAT: &str = "words-1";

/// The whole state: values and records.
type Whole = (BTreeMap<Vec<u8>, Vec<u8>>, BTreeMap<u64, Vec<u8>>);

/// The file of another storage, whose state is taken over.
const OTHER: &str = "other";

/// Opens a store whose files are full after two commits or so.
fn open(disk: &SimDisk) -> Result<Stored, StorageError> {
    open_with_parts_of(disk, 64)
}

fn open_with_parts_of(disk: &SimDisk, bytes: u64) -> Result<Stored, StorageError> {
    let this = Arc::new(disk.clone());
    if disk.contents(OTHER).is_none() {
        return Stored::on(this, Words, bytes, None);
    }
    let source = &mut |each: &mut EachItem<'_>| {
        each(Item::Record(0, b"header"))?;
        each(Item::Value(b"old", b"base"))
    };
    let store = Stored::on(this, Words, bytes, Some(source))?;
    disk.remove(OTHER).map_err(StorageError::new)?;
    disk.sync_dir().map_err(StorageError::new)?;
    Ok(store)
}

fn entry(index: u64) -> Entry {
    Entry {
        index,
        term: 1,
        log_time: Duration::ZERO,
        date: std::time::SystemTime::UNIX_EPOCH,
        version: 2,
    }
}

fn run(open: &mut dyn Transaction, index: u64, command: &str) -> Outcome {
    open.execute(&entry(index), command.as_bytes()).unwrap()
}

fn commit(store: &Stored, index: u64, command: &str) {
    let mut work = |open: &mut dyn Transaction| {
        run(open, index, command);
        open.put_record(0, &index.to_be_bytes())?;
        Ok(Finish::Commit)
    };
    store.transact(&mut work).unwrap();
}

/// As the SDK does it while batches come.
fn sync(store: &Stored) -> Result<(), StorageError> {
    store.sync()?;
    while store.tidy()? == Some(Duration::ZERO) {}
    Ok(())
}

/// As the SDK does it while none come.
fn tidy_to_the_end(store: &Stored) {
    for _ in 0..1000 {
        store.tidy().unwrap();
    }
}

fn records(from: &dyn Snapshot) -> BTreeMap<u64, Vec<u8>> {
    let mut records = BTreeMap::new();
    let mut next = 0;
    while let Some((key, record)) = from.record_from(next).unwrap() {
        records.insert(key, record);
        next = key + 1;
    }
    records
}

/// The state as a snapshot has it.
fn whole(store: &Stored) -> Whole {
    let (mut bytes, mut kept) = (Vec::new(), BTreeMap::new());
    let mut work = |view: &dyn Snapshot| {
        kept = records(view);
        Ok(())
    };
    store.export(&mut work, &mut bytes).unwrap();
    let mut values = BTreeMap::new();
    let state = InMemory::import(FORMAT, &mut &bytes[..]).unwrap();
    for (key, value) in state.pairs() {
        values.insert(key.to_vec(), value.to_vec());
    }
    (values, kept)
}

/// A snapshot of these values.
fn snapshot_of(values: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut encoder = snapshot::Encoder::begin(FORMAT, &mut bytes).unwrap();
    for (key, value) in values {
        encoder.pair(key, value).unwrap();
    }
    encoder.end([]).unwrap();
    bytes
}

/// The names of the files of the state.
fn parts(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.list().unwrap();
    names.retain(|name| part::number_of(name).is_some());
    names
}

/// Each commit writes its index to several keys and to a record, so a mixture of two commits is noticed.
#[test]
fn what_is_read_sent_and_written_back_is_as_of_one_commit_while_others_follow() {
    const KEYS: u64 = 50;
    const COMMITS: u64 = 20_000;
    let disk = SimDisk::new(1);
    // Each sync fills a few files, and removes a few.
    let store = open_with_parts_of(&disk, 20_000).unwrap();
    let committed = AtomicU64::new(0);
    let check = |(values, records): Whole| {
        let index = records.get(&0).map_or(0, |record| {
            u64::from_be_bytes(record[..].try_into().unwrap())
        });
        let expected = index.to_string().into_bytes();
        assert!(
            values.values().all(|value| *value == expected),
            "a mixture at {index}"
        );
        assert_eq!(values.len() as u64, if index == 0 { 0 } else { KEYS });
        index
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 1..=COMMITS {
                let mut work = |open: &mut dyn Transaction| {
                    for key in 0..KEYS {
                        run(open, index, &format!("PUT key-{key} {index}"));
                    }
                    open.put_record(0, &index.to_be_bytes())?;
                    Ok(Finish::Commit)
                };
                store.transact(&mut work).unwrap();
                committed.store(index, Ordering::Release);
            }
        });
        let (store, committed) = (&store, &committed);
        let reader = scope.spawn(move || {
            while !writer.is_finished() {
                let before = committed.load(Ordering::Acquire);
                assert!(check(whole(store)) >= before);
            }
        });
        let mut syncs = 0;
        while !reader.is_finished() && committed.load(Ordering::Acquire) < COMMITS {
            sync(store).unwrap();
            syncs += 1;
        }
        assert!(syncs > 2, "{syncs} syncs show little");
    });
    assert!(
        !parts(&disk).contains(&"part-1".to_owned()),
        "no file was removed, and this test shows little"
    );
    let before = check(whole(&store));
    drop(store);
    disk.crash_losing_all_unsynced();
    // The last sync began before the last commit, or after it.
    assert!((1..=before).contains(&check(whole(&open(&disk).unwrap()))));
}

/// Otherwise the files would have the later index without the earlier changes, and nobody would send them again.
#[test]
fn after_a_write_that_panicked_no_later_change_is_written() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    commit(&store, 1, "PUT first 1");
    let panicking = std::panic::AssertUnwindSafe(|| {
        write_files(locked(&store.files), |_| -> Result<(), StorageError> {
            panic!("half of it is written")
        })
    });
    catch_unwind(panicking).unwrap_err();
    sync(&store).unwrap_err();
    drop(store);
    assert_eq!(whole(&open(&disk).unwrap()), Whole::default());
}

/// A power cut leaves any part of what was not synced. The rest of the file was synced, so damage there is another fault.
#[test]
fn a_torn_frame_is_dropped_and_damage_before_it_is_an_error() {
    const NAME: &str = "part-1";
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 1000).unwrap();
    commit(&store, 1, "PUT a 1");
    sync(&store).unwrap();
    let (before, synced) = (whole(&store), disk.contents(NAME).unwrap());
    commit(&store, 2, "PUT b 2");
    sync(&store).unwrap();
    let after = whole(&store);
    drop(store);
    // The head is written when the frame is synced.
    let mut good = disk.contents(NAME).unwrap();
    let first = part::FIRST_FRAME as usize;
    good[..first].copy_from_slice(&synced[..first]);

    let open = |bytes: &[u8]| {
        disk.put(NAME, bytes);
        open_with_parts_of(&disk, 1000)
    };
    assert_eq!(whole(&open(&good).unwrap()), after);
    for length in synced.len()..good.len() {
        let mut zeros = good.clone();
        zeros[length..].fill(0);
        for torn in [&good[..length], &zeros] {
            let store = open(torn).unwrap();
            assert_eq!(whole(&store), before, "{length} bytes are left");
            // What comes now takes the place of the torn frame.
            commit(&store, 2, "PUT c 3");
            sync(&store).unwrap();
            let next = whole(&store);
            drop(store);
            disk.crash_losing_all_unsynced();
            assert_eq!(whole(&open_with_parts_of(&disk, 1000).unwrap()), next);
        }
    }
    for at in (0..24).chain(first..synced.len()) {
        let mut bad = good.clone();
        bad[at] ^= 4;
        // Nobody needs the end of the head unless a frame is damaged, too.
        let is_needed = !(16..24).contains(&at);
        match open(&bad) {
            Ok(store) => assert!(!is_needed && whole(&store) == after, "byte {at}"),
            Err(error) => assert!(is_needed && names_the_damage(&error, NAME), "{error}"),
        }
    }
}

fn names_the_damage(error: &StorageError, file: &str) -> bool {
    let error = error.to_string();
    error.contains(&format!("simulated:/{file} ")) && error.contains("Rename simulated:/")
}

/// The state would be shorter, and nobody would know.
#[test]
fn damage_to_a_file_or_its_loss_is_an_error() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    for index in 1..=6 {
        commit(&store, index, &format!("PUT key-{index} {index}"));
    }
    sync(&store).unwrap();
    drop(store);
    let names = parts(&disk);
    assert!(names.len() > 2, "{names:?}");
    for name in names.iter().map(String::as_str).chain(["list"]) {
        let good = disk.contents(name).unwrap();
        let end = good.len();
        for length in [0, end / 2, end - 1] {
            let damaged = disk.fork();
            damaged.put(name, &good[..length]);
            let error = open(&damaged).err().unwrap();
            assert!(names_the_damage(&error, name), "{length}: {error}");
        }
        // Nobody reads the rest of the page that a head has for itself.
        let first = if name == "list" {
            0
        } else {
            part::FIRST_FRAME as usize
        };
        for at in first..end {
            let damaged = disk.fork();
            damaged.flip(name, at as u64, 0);
            let error = open(&damaged).err().unwrap();
            assert!(names_the_damage(&error, name), "{at}: {error}");
        }
    }
    for name in names.iter().map(String::as_str).chain(["list"]) {
        let damaged = disk.fork();
        damaged.remove(name).unwrap();
        let error = open(&damaged).err().unwrap();
        assert!(names_the_damage(&error, name), "{error}");
    }
}

/// An open store whose value of the key `a` is damaged in its file.
fn with_damaged_value() -> Stored {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    commit(&store, 1, "PUT a good");
    sync(&store).unwrap();
    let bytes = disk.contents("part-1").unwrap();
    let at = bytes.windows(4).position(|part| part == b"good").unwrap();
    disk.flip("part-1", at as u64, 2);
    store
}

/// Damage that comes after the start must not reach a client.
#[test]
fn a_damaged_value_is_not_read() {
    let store = with_damaged_value();
    let mut get = |view: &dyn Snapshot| view.query(b"GET a").map(|_| ());
    let error = store.read(&mut get).unwrap_err();
    assert!(names_the_damage(&error, "part-1"), "{error}");
}

#[test]
fn files_that_are_overwritten_again_and_again_do_not_grow_for_ever() {
    const PART: u64 = 100_000;
    const STATE: u64 = 200_000;
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, PART).unwrap();
    let value = "v".repeat(10_000);
    let mut largest = 0;
    for index in 1..=3000 {
        commit(
            &store,
            index,
            &format!("PUT key-{} {value}{index}", index % 20),
        );
        if index % 30 == 0 {
            sync(&store).unwrap();
            largest = largest.max(disk.used());
        }
    }
    // Half of it is needed, or less if the state is small. One file is copied, and one sync writes 300,000 bytes.
    assert!(largest < 2 * STATE + 4 * PART + 300_000, "{largest}");
    let expected = whole(&store);
    assert_eq!(expected.0.len(), 20);
    sync(&store).unwrap();
    drop(store);
    assert_eq!(whole(&open(&disk).unwrap()), expected);
}

/// The daemon waits for a sync, and nobody waits for the copies.
#[test]
fn a_sync_copies_nothing_and_an_idle_store_gives_all_room_back() {
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 10_000).unwrap();
    let value = "v".repeat(1000);
    for index in 1..=200 {
        commit(&store, index, &format!("PUT key-{index} {value}"));
    }
    sync(&store).unwrap();
    for index in 201..=400 {
        commit(&store, index, &format!("DELETE key-{}", index - 200));
    }
    store.sync().unwrap();
    assert!(disk.contents("part-1").is_some() && disk.used() > 200_000);
    tidy_to_the_end(&store);
    // Two files may be left that nobody needs.
    assert!(disk.used() < 60_000, "{}", disk.used());
}

/// While a sync writes, commits go on, and may fill the file that is cleaned next. A batch that finds no room cleans, too.
#[test]
fn a_file_is_cleaned_when_its_last_frames_are_only_in_memory() {
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 10_000).unwrap();
    let value = "v".repeat(1000);
    for index in 1..=100 {
        // The first keys stay needed.
        let key = index.min(5);
        commit(&store, index, &format!("PUT key-{key} {value}{index}"));
    }
    let expected = whole(&store);
    tidy_to_the_end(&store);
    assert!(disk.contents("part-1").is_none(), "nothing was copied");
    assert_eq!(whole(&store), expected);
}

#[test]
fn damage_that_only_a_reader_finds_fails_the_next_batch() {
    let store = with_damaged_value();
    commit(&store, 2, "PUT b good");
    let found = store.reader().read(|state| state.get(b"a")).unwrap_err();
    assert_eq!(store.transact(&mut |_| Ok(Finish::Commit)), Err(found));
}

#[test]
fn a_batch_that_ignores_a_failed_read_is_not_committed() {
    let store = with_damaged_value();
    let mut careless = |open: &mut dyn Transaction| {
        open.execute(&entry(2), b"INCR a").unwrap_err();
        run(open, 3, "PUT b wrong");
        Ok(Finish::Commit)
    };
    let error = store.transact(&mut careless).unwrap_err();
    assert!(names_the_damage(&error, "part-1"), "{error}");
    assert_eq!(store.reader().read(|state| state.get(b"b")), Ok(None));
}

#[test]
fn a_value_that_is_read_before_its_sync_does_not_share_the_memory_of_its_batch() {
    let store = open(&SimDisk::new(1)).unwrap();
    commit(&store, 1, "PUT a small");
    let value = store.reader().read(|state| state.get(b"a"));
    assert!(value.unwrap().unwrap().is_unique());
}

#[test]
fn a_bad_snapshot_takes_no_file_away_that_a_sync_has_begun_on_a_full_disk() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    let value = "v".repeat(20_000);
    commit(&store, 1, &format!("PUT a {value}"));
    store.sync().unwrap();
    commit(&store, 2, &format!("PUT b {value}"));
    disk.set_capacity(Some(disk.used() + 10_000));
    assert!(store.sync().unwrap_err().is_no_room());
    assert_eq!(parts(&disk).len(), 2);
    let imported = store.import(FORMAT, &mut &b"bad"[..], &mut |_| Ok(Finish::Commit));
    assert_matches!(imported, Err(TransferError::Stream(_)));
    disk.set_capacity(None);
    store.sync().unwrap();
    assert_eq!(whole(&open(&disk.fork()).unwrap()), whole(&store));
}

/// A bad snapshot has begun new files, which are removed. They are not the only new ones.
#[test]
fn a_bad_snapshot_takes_no_file_away_to_which_a_sync_has_copied() {
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 1000).unwrap();
    let value = "v".repeat(100);
    for index in 1..=130 {
        // The first keys stay needed. Each later sync cleans less than one file.
        let key = index.min(30);
        commit(&store, index, &format!("PUT key-{key} {value}{index}"));
        sync(&store).unwrap();
        let mut work = |_: &mut dyn Transaction| Ok(Finish::Commit);
        let imported = store.import(FORMAT, &mut &b"bad"[..], &mut work);
        assert_matches!(imported, Err(TransferError::Stream(_)));
        let cut = disk.fork();
        cut.crash_losing_all_unsynced();
        assert_eq!(whole(&open(&cut).unwrap()), whole(&store), "{index}");
    }
    assert!(disk.contents("part-1").is_none(), "nothing was copied");
}

/// As the SDK does it: a refused batch comes again.
fn wait_for_room(store: &Stored, bytes: u64) {
    let mut tries = (0..20).map(|_| store.room_for(1, bytes));
    assert!(
        tries.any(|room| room.is_ok()),
        "no batch is accepted any more"
    );
}

/// A copy of the whole state never has room there.
#[test]
fn a_state_that_fills_most_of_the_disk_can_be_overwritten_for_ever() {
    const VALUE: usize = 100_000;
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(10_000_000));
    let store = open_with_parts_of(&disk, 150_000).unwrap();
    let value = "v".repeat(VALUE);
    for index in 1..=600 {
        wait_for_room(&store, VALUE as u64);
        // 60 keys, in another order each time.
        let key = index * 7 % 60 + index / 60 % 2;
        commit(&store, index, &format!("PUT key-{key} {value}"));
        if index % 3 == 0 {
            sync(&store).unwrap();
        }
    }
    assert!(whole(&store).0.len() >= 60);
}

/// No sync comes to clean the files when no batch is accepted.
#[test]
fn when_others_fill_the_disk_the_next_batch_gets_the_room_that_nobody_needs() {
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 10_000).unwrap();
    let value = "v".repeat(1000);
    for index in 1..=100 {
        commit(&store, index, &format!("PUT key-{} {value}", index % 50));
    }
    sync(&store).unwrap();
    disk.set_capacity(Some(disk.used() + 25_000));
    assert!(check_room(&disk, 40_000).is_err(), "there is room anyway");
    wait_for_room(&store, 10_000);
    commit(&store, 101, "PUT key-1 after");
    sync(&store).unwrap();
    let expected = whole(&store);
    disk.crash_losing_all_unsynced();
    assert_eq!(whole(&open(&disk).unwrap()), expected);
}

/// `raft` writes a snapshot, which is as large as the state, to the same disk. Without room for it, the log never becomes shorter.
#[test]
fn a_disk_with_little_room_keeps_enough_for_a_copy_of_the_state() {
    const STATE: u64 = 1_000_000;
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(2_700_000));
    let store = open_with_parts_of(&disk, 50_000).unwrap();
    let value = "v".repeat(10_000);
    for index in 1..=1000 {
        commit(&store, index, &format!("PUT key-{} {value}", index % 100));
        if index % 5 == 0 {
            sync(&store).unwrap();
        }
    }
    assert!(disk.has_room(STATE), "{} bytes are used", disk.used());
}

/// The files that a snapshot reads keep their room until it ends, and `raft` needs the rest for the snapshot.
#[test]
fn nothing_is_copied_while_a_snapshot_is_written_to_a_disk_with_little_room() {
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 10_000).unwrap();
    let value = "v".repeat(1000);
    for index in 1..=100 {
        // The first files stay needed.
        let key = index.min(50);
        commit(&store, index, &format!("PUT key-{key} {value}"));
    }
    store.sync().unwrap();
    let used = disk.used();
    disk.set_capacity(Some(used + 25_000));
    let mut work = |_: &dyn Snapshot| {
        store.room_for(1, 10_000).unwrap_err();
        assert!(store.tidy()?.is_some(), "it is not tried again later");
        assert_eq!(disk.used(), used);
        Ok(())
    };
    store.export(&mut work, &mut std::io::sink()).unwrap();
    wait_for_room(&store, 10_000);
    assert!(disk.used() < used);
}

/// While there is much room, the store keeps what nobody needs. Then another program fills the disk, and `raft` sends no batch.
#[test]
fn files_that_nobody_needs_are_removed_from_a_full_disk_without_being_read() {
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 10_000).unwrap();
    let value = "v".repeat(1000);
    for index in 1..=180 {
        commit(&store, index, &format!("PUT key-{} {value}", index % 100));
    }
    sync(&store).unwrap();
    let used = disk.used();
    assert!(store.tidy().unwrap().is_some(), "nobody looks again");
    assert_eq!(disk.used(), used, "this shows little");
    disk.set_capacity(Some(used + 3000));
    disk.inject(Fault {
        operation: Operation::Read,
        after: 0,
        error: std::io::ErrorKind::Other,
        written: 0,
    });
    store.tidy().unwrap();
    disk.clear_faults();
    assert!(disk.used() < used - 60_000, "{} of {used}", disk.used());
    assert_eq!(whole(&store).0.len(), 100);
}

/// A cleaning writes what was committed since the last sync, so the next sync writes less.
#[test]
fn cleaning_keeps_up_with_commits_that_it_writes_itself() {
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, 10_000).unwrap();
    let value = "v".repeat(1000);
    for index in 1..=6000 {
        // A tenth of each file stays needed for long.
        let key = if index % 10 == 0 { index % 2000 } else { 1 };
        commit(&store, index, &format!("PUT key-{key} {value}"));
        if index % 60 == 58 {
            store.tidy().unwrap();
        }
        if index % 60 == 0 {
            sync(&store).unwrap();
        }
    }
    // 200 keys, as much again, the heads of the files, and one sync.
    assert!(disk.used() < 800_000, "{}", disk.used());
}

/// The copies of a file that is half cleaned take room, which comes back only when the file is removed.
#[test]
fn a_file_that_is_half_cleaned_needs_room_only_for_its_other_half() {
    const PART: u64 = 10_000_000;
    let disk = SimDisk::new(1);
    let store = open_with_parts_of(&disk, PART).unwrap();
    let value = "v".repeat(1_000_000);
    // All of the first file is needed, and hardly anything of the three others.
    for index in 1..=40 {
        commit(&store, index, &format!("PUT key-{} {value}", index.min(11)));
    }
    sync(&store).unwrap();
    // The reserve is a 64th of the disk.
    disk.set_capacity(Some((disk.used() + PART + 500_000) * 64 / 63));
    wait_for_room(&store, 3_000_000);
    assert_eq!(whole(&store).0.len(), 11);
}

/// A query may read much from a slow disk.
#[test]
fn a_commit_waits_for_no_reader_who_still_sees_the_state_before_it() {
    let store = Arc::new(open(&SimDisk::new(1)).unwrap());
    commit(&store, 1, "PUT key 1");
    let mut work = |view: &dyn Snapshot| {
        let (done, committed) = std::sync::mpsc::channel();
        let writer = store.clone();
        std::thread::spawn(move || {
            commit(&writer, 2, "PUT key 2");
            done.send(()).unwrap();
        });
        committed.recv_timeout(Duration::from_secs(10)).unwrap();
        assert_eq!(view.query(b"GET key")?, Outcome::ok("1"));
        assert_eq!(records(view)[&0], 1_u64.to_be_bytes());
        Ok(())
    };
    store.read(&mut work).unwrap();
    assert_eq!(whole(&store).0[&b"key"[..]], b"2");
}

fn timer(store: &Stored) -> Option<Duration> {
    let mut timer = None;
    let mut work = |view: &dyn Snapshot| {
        timer = view.timer();
        Ok(())
    };
    store.read(&mut work).unwrap();
    timer
}

/// Rules: timers; written back as of one index.
#[test]
fn timers_are_written_back_and_sent_with_the_state() {
    let (one, two) = (Some(Duration::from_secs(20)), Some(Duration::from_secs(30)));
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    commit(&store, 1, "SETEX a 30 1");
    sync(&store).unwrap();
    commit(&store, 2, "SETEX b 20 2");
    assert_eq!(timer(&store), one);
    // Another node gets the state as a snapshot. What it held before is gone.
    let mut bytes = Vec::new();
    store.export(&mut |_| Ok(()), &mut bytes).unwrap();
    let other = open(&SimDisk::new(2)).unwrap();
    commit(&other, 1, "SETEX c 10 3");
    let mut finish = |_: &mut dyn Transaction| Ok(Finish::Commit);
    let import =
        |bytes: &[u8], finish: &mut TransactionWork<'_>| other.import(FORMAT, &mut &*bytes, finish);
    import(&bytes, &mut finish).unwrap();
    assert_eq!((timer(&other), whole(&other).0), (one, whole(&store).0));
    // A part of it is refused, except the first list alone: that is a state without timers.
    let mut parts = (0..bytes.len()).map(|length| &bytes[..length]);
    parts
        .find(|part| import(part, &mut finish).is_ok())
        .unwrap();
    assert_eq!((timer(&other), whole(&other).0.len()), (None, 2));
    assert!(parts.all(|part| import(part, &mut finish).is_err()));
    // A crash loses what was not synced, and nothing else.
    drop(store);
    disk.crash_losing_all_unsynced();
    let store = open(&disk).unwrap();
    assert_eq!(timer(&store), two);
    let entry = Entry {
        index: 3,
        term: 1,
        log_time: Duration::from_secs(30),
        date: std::time::SystemTime::UNIX_EPOCH,
        version: 2,
    };
    let mut end = |open: &mut dyn Transaction| {
        open.wake(&entry)?;
        assert_eq!(open.take_events(), [Event::new("a", "DELETE a")]);
        Ok(Finish::Commit)
    };
    store.transact(&mut end).unwrap();
    sync(&store).unwrap();
    drop(store);
    let store = open(&disk).unwrap();
    assert_eq!((timer(&store), whole(&store).0.len()), (None, 0));
}
