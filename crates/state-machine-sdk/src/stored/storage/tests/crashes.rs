//! Crashes, power cuts and refusals of the disk at any moment.

use std::io::ErrorKind;

use proptest::prelude::*;

use super::*;

/// Opens the store after a crash. What it finds is reported as durable, so it must survive a power cut.
fn open_again(disk: &SimDisk, part_bytes: u64) -> (Stored, Whole) {
    let store = open_with_parts_of(disk, part_bytes).unwrap();
    let found = whole(&store);
    let cut = disk.fork();
    cut.crash_losing_all_unsynced();
    assert_eq!(
        whole(&open(&cut).unwrap()),
        found,
        "what was found was only in memory"
    );
    (store, found)
}

#[derive(Debug, Clone)]
enum Step {
    /// A transaction of these commands, which also removes records; it is rolled back if this says so.
    Transact(Vec<String>, Option<(u64, u64)>, bool),
    Sync,
    /// A batch that finds no room cleans the files before the next sync.
    Tidy,
    /// The state is replaced by an earlier one, or stays as it is, because the end of the snapshot is missing.
    Import(bool),
    /// The process dies, perhaps in the middle of a sync, and perhaps the power fails, too.
    Crash(Option<(Operation, u64)>, Option<u64>),
}

fn step() -> impl Strategy<Value = Step> {
    let command = prop_oneof![
        4 => "PUT [a-e] [0-9]{1,2}",
        2 => "DELETE [a-e]",
        1 => "INCR [a-e]",
    ];
    let removed = prop::option::weighted(0.3, (0..30_u64, 0..30_u64));
    let operation = prop_oneof![
        Just(Operation::Create),
        Just(Operation::Write),
        Just(Operation::Sync),
        Just(Operation::Rename),
        Just(Operation::SyncDir),
    ];
    let fault = prop::option::of((operation, 0..8_u64));
    prop_oneof![
        6 => (prop::collection::vec(command, 0..5), removed, prop::bool::weighted(0.1))
            .prop_map(|(commands, removed, given_up)| Step::Transact(commands, removed, given_up)),
        2 => Just(Step::Sync),
        1 => Just(Step::Tidy),
        1 => any::<bool>().prop_map(Step::Import),
        2 => (fault, any::<Option<u64>>()).prop_map(|(fault, power)| Step::Crash(fault, power)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn whatever_is_synced_and_lost_the_state_is_that_of_a_map(
        steps in prop::collection::vec(step(), 1..60),
        // A sync cleans several files, or a part of one.
        part_bytes in prop_oneof![Just(64), Just(300)],
    ) {
        let disk = SimDisk::new(1);
        let mut store = open_with_parts_of(&disk, part_bytes).unwrap();
        let mut expected = Whole::default();
        // What a crash may leave: the state on disk, and that after each later commit.
        let mut possible = vec![Whole::default()];
        for (index, step) in (1..).zip(steps) {
            match step {
                Step::Transact(commands, removed, given_up) => {
                    let mut next = expected.clone();
                    let mut work = |open: &mut dyn Transaction| {
                        for command in &commands {
                            let words = command.split(' ').collect::<Vec<_>>();
                            let key = words[1].as_bytes().to_vec();
                            let old = next.0.get(&key).cloned();
                            match run(open, index, command) {
                                Outcome::Ok(_) if words[0] == "PUT" => next.0.insert(key, words[2].into()),
                                Outcome::Ok(_) if words[0] == "DELETE" => next.0.remove(&key),
                                Outcome::Ok(sum) => {
                                    let old = old.map_or(0, |old| String::from_utf8(old).unwrap().parse().unwrap());
                                    assert_eq!(sum, (old + 1).to_string());
                                    next.0.insert(key, sum.to_vec())
                                }
                                Outcome::NotFound(_) => {
                                    assert!(words[0] == "DELETE" && old.is_none());
                                    None
                                }
                                Outcome::Rejected(sentence) => panic!("{sentence}"),
                            };
                        }
                        open.put_record(index, &[7])?;
                        next.1.insert(index, vec![7]);
                        if let Some((first, last)) = removed {
                            open.remove_records(first, last)?;
                            next.1.retain(|key, _| !(first..=last).contains(key));
                        }
                        Ok(if given_up { Finish::RollBack } else { Finish::Commit })
                    };
                    store.transact(&mut work).unwrap();
                    if !given_up {
                        expected = next;
                        possible.push(expected.clone());
                    }
                }
                Step::Sync => {
                    sync(&store).unwrap();
                    possible = vec![expected.clone()];
                }
                // What it leaves on the disk is any of the possible states.
                Step::Tidy => {
                    store.tidy().unwrap();
                }
                Step::Import(is_whole) => {
                    let earlier = possible[0].0.clone();
                    let mut work = |open: &mut dyn Transaction| {
                        open.remove_records(1, u64::MAX)?;
                        open.put_record(index, &[9])?;
                        Ok(Finish::Commit)
                    };
                    let bytes = snapshot_of(&earlier);
                    let bytes = &bytes[..bytes.len() - usize::from(!is_whole)];
                    let imported = store.import(FORMAT, &mut &*bytes, &mut work);
                    prop_assert_eq!(imported.is_ok(), is_whole);
                    if is_whole {
                        expected = (earlier, BTreeMap::from([(index, vec![9])]));
                        possible = vec![expected.clone()];
                    }
                }
                Step::Crash(fault, power) => {
                    if let Some((operation, after)) = fault {
                        let error = ErrorKind::Other;
                        disk.inject(Fault { operation, after, error, written: 20 });
                        if store.sync().is_ok() {
                            possible = vec![expected.clone()];
                            // The disk may refuse this, too.
                            let _ = store.tidy();
                        }
                        disk.clear_faults();
                    }
                    drop(store);
                    match power {
                        Some(seed) => disk.crash(seed),
                        None => disk.kill(),
                    }
                    (store, expected) = open_again(&disk, part_bytes);
                    prop_assert!(possible.contains(&expected));
                    possible = vec![expected.clone()];
                }
            }
            prop_assert_eq!(whole(&store), expected.clone());
            store.read(&mut |view| {
                assert_eq!(records(view), expected.1);
                let keys = expected.0.keys().map(|key| std::str::from_utf8(key).unwrap());
                assert_eq!(view.query(b"LIST")?, Outcome::ok(keys.collect::<Vec<_>>().join("\n")));
                for (key, value) in &expected.0 {
                    assert_eq!(view.query(&[b"GET ", &key[..]].concat())?, Outcome::ok(value.clone()));
                }
                Ok(())
            }).unwrap();
        }
    }
}

/// Takes over the state of another storage, commits, syncs, cleans the files, takes a snapshot in between, and starts again. `possible` is always
/// what a crash may leave at that moment. Ends at the first error.
fn live(disk: &SimDisk, part_bytes: u64, possible: &mut Vec<Whole>) -> Result<(), TransferError> {
    let mut store = open_with_parts_of(disk, part_bytes)?;
    let mut expected = possible[0].clone();
    for index in 7..60_u64 {
        if index == 41 {
            // Everything is synced.
            drop(store);
            store = open_with_parts_of(disk, part_bytes)?;
        }
        let (key, record) = (format!("key-{}", index % 4), index.to_be_bytes().to_vec());
        commit(&store, index, &format!("PUT {key} {index}"));
        expected.0.insert(key.into(), index.to_string().into());
        expected.1.insert(0, record.clone());
        possible.push(expected.clone());
        if index == 30 {
            expected.0.remove(&b"key-1"[..]);
            expected.1 = BTreeMap::from([(0, record.clone())]);
            possible.push(expected.clone());
            let mut work = |open: &mut dyn Transaction| {
                open.remove_records(1, u64::MAX)?;
                open.put_record(0, &record)?;
                Ok(Finish::Commit)
            };
            let bytes = snapshot_of(&expected.0);
            store.import(FORMAT, &mut &bytes[..], &mut work)?;
            *possible = vec![expected.clone()];
        }
        if index % 3 > 0 {
            // After the second commit, the files are cleaned before they are synced.
            let synced = if index % 3 == 1 { store.sync() } else { Ok(()) };
            if index % 3 == 1 && synced.is_ok() {
                *possible = vec![expected.clone()];
            }
            if let Err(error) = synced.and_then(|()| store.tidy()) {
                // A later sync could succeed although bytes are lost.
                disk.clear_faults();
                let later = store.sync();
                assert_eq!(later.is_ok(), error.is_no_room(), "{error}, {later:?}");
                if later.is_ok() {
                    *possible = vec![expected];
                }
                return Err(error.into());
            }
        }
    }
    Ok(())
}

/// Rule: failed sync. The disk refuses each single operation once, and then the process dies, or the power fails.
#[test]
fn whatever_the_disk_refuses_a_crash_leaves_one_commit_that_was_synced_or_later() {
    let new = SimDisk::new(1);
    new.put(OTHER, b"");
    let taken_over = whole(&open(&new.fork()).unwrap());
    for operation in [
        Operation::Create,
        Operation::Open,
        Operation::Read,
        Operation::Write,
        Operation::Sync,
        Operation::Rename,
        Operation::SyncDir,
        Operation::Remove,
    ] {
        // What cannot be removed is removed by the next start, so one life without an error is not the end.
        let (mut refused, mut in_vain) = (0, 0);
        for after in 0.. {
            let disk = new.fork();
            let error = [ErrorKind::StorageFull, ErrorKind::Other][after as usize % 2];
            disk.inject(Fault {
                operation,
                after,
                error,
                written: 10,
            });
            let mut possible = vec![taken_over.clone()];
            let part_bytes = [64, 300][after as usize / 2 % 2];
            if live(&disk, part_bytes, &mut possible).is_ok() {
                in_vain += 1;
                if in_vain > 10 {
                    break;
                }
                continue;
            }
            (refused, in_vain) = (refused + 1, 0);
            disk.clear_faults();
            for power in [None, Some(after), Some(after + 1), Some(after + 2)] {
                let crashed = disk.fork();
                match power {
                    Some(seed) => crashed.crash(seed),
                    None => crashed.kill(),
                }
                let (store, found) = open_again(&crashed, part_bytes);
                assert!(
                    possible.contains(&found),
                    "{operation:?} {after}, {power:?}: {found:?} is none of {possible:?}"
                );
                // The next life has no traces of this one.
                commit(&store, 99, "PUT next life");
                store.sync().unwrap();
                let expected = whole(&store);
                drop(store);
                crashed.crash_losing_all_unsynced();
                assert_eq!(open_again(&crashed, part_bytes).1, expected);
            }
        }
        println!("{operation:?}: refused {refused} times");
        assert!(refused > 0, "{operation:?} was never refused");
    }
}

/// The SDK takes an error of `room_for` for a full disk, and waits. Only a sync that fails ends the process.
#[test]
fn a_batch_without_room_is_accepted_only_if_the_next_sync_fails() {
    let is_broken = |error, after| {
        let disk = SimDisk::new(1);
        let store = open_with_parts_of(&disk, 10_000).unwrap();
        let value = "v".repeat(1000);
        for index in 1..=100 {
            // Each file keeps some values that are needed, so cleaning must copy.
            let key = if index % 5 == 0 { index } else { 0 };
            commit(&store, index, &format!("PUT key-{key} {value}"));
        }
        store.sync().unwrap();
        disk.inject(Fault {
            operation: Operation::Write,
            after,
            error,
            written: 0,
        });
        disk.set_capacity(Some(disk.used() + 25_000));
        let is_accepted = store.room_for(1, 1_000_000).is_ok();
        disk.clear_faults();
        assert_eq!(is_accepted, store.sync().is_err(), "{error}, {after}");
        is_accepted
    };
    for after in 0..4 {
        is_broken(ErrorKind::StorageFull, after);
    }
    assert!(is_broken(ErrorKind::Other, 0));
}

/// The cleaning makes the second file, and finds the disk full. Then a sync lists both files.
#[test]
fn a_file_is_complete_before_the_list_names_the_next_one() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    commit(&store, 1, &format!("PUT a {}", "v".repeat(20_000)));
    store.sync().unwrap();
    commit(&store, 2, "PUT a small");
    disk.inject(Fault {
        operation: Operation::Write,
        after: 1,
        error: ErrorKind::StorageFull,
        written: 0,
    });
    store.tidy().unwrap();
    assert_eq!(parts(&disk).len(), 2);
    store.sync().unwrap();
    let expected = whole(&store);
    drop(store);
    disk.crash_losing_all_unsynced();
    assert_eq!(whole(&open(&disk).unwrap()), expected);
}

/// Another program may fill the disk after the SDK has looked.
#[test]
fn a_sync_without_room_loses_nothing_and_the_next_one_writes_it() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    commit(&store, 1, "PUT pizza cheddar");
    disk.inject(Fault {
        operation: Operation::Write,
        after: 0,
        error: ErrorKind::StorageFull,
        written: 10,
    });
    let refused = store.sync().unwrap_err();
    assert!(refused.is_no_room(), "{refused}");
    commit(&store, 2, "PUT drink water");
    store.sync().unwrap();
    let expected = whole(&store);
    drop(store);
    disk.crash_losing_all_unsynced();
    assert_eq!(whole(&open(&disk).unwrap()), expected);
}
