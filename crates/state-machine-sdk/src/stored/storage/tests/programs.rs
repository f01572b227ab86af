//! Programs on the storage, and what they can rely on.

use super::*;
use crate::Limits;
use crate::engine::{Binding, Engine, Handshake, PROTOCOL, Unsynced};
use crate::engine_tests::{batch, hello};
use crate::limits::SYNC_AFTER_BYTES;
use crate::stored::{MAX_KEY_BYTES, stored_time};

/// Understands a few words, as the key-value store does.
pub(super) struct Words;

impl Program for Words {
    fn name(&self) -> &str {
        "words"
    }

    fn snapshot_format(&self) -> &'static str {
        FORMAT
    }

    fn execute(
        &self,
        state: &mut dyn Changes,
        entry: &Entry,
        command: &[u8],
    ) -> Result<Outcome, StorageError> {
        let words = std::str::from_utf8(command).unwrap();
        let words = words.split(' ').collect::<Vec<_>>();
        let key = words[1].as_bytes();
        match words[..] {
            ["PUT", _, value] => state.put(key, value.as_bytes())?,
            ["SETEX", _, seconds, value] => {
                state.put(key, value.as_bytes())?;
                let time = Duration::from_secs(seconds.parse().unwrap());
                state.set_timer(key, Some(entry.log_time + time));
            }
            ["INCR", _] => {
                let number = state.get(key)?.unwrap_or(Bytes::from_static(b"0"));
                let number = std::str::from_utf8(&number).unwrap();
                let sum = (number.parse::<u64>().unwrap() + 1).to_string();
                state.put(key, sum.as_bytes())?;
                return Ok(Outcome::ok(sum));
            }
            ["DELETE", _] if !state.delete(key)? => return Ok(Outcome::not_found("")),
            ["DELETE", _] => {}
            _ => panic!("{words:?}"),
        }
        Ok(Outcome::ok(""))
    }

    fn query(&self, state: &dyn Keys, query: &[u8]) -> Result<Outcome, StorageError> {
        if let Some(key) = query.strip_prefix(b"GET ") {
            return Ok(Outcome::ok(state.get(key)?.unwrap_or_default()));
        }
        let keys = state.walk(Bound::Unbounded).collect::<Vec<_>>();
        Ok(Outcome::ok(keys.join(&b'\n')))
    }

    fn wake(&self, state: &mut dyn Changes, entry: &Entry) -> Result<(), StorageError> {
        while let Some((at, key)) = state.first_timer()
            && at <= entry.log_time
        {
            let key = key.to_vec();
            state.delete(&key)?;
            let event = [b"DELETE ", &key[..]].concat();
            state.emit(Event::new(key, event));
        }
        Ok(())
    }
}

/// Runs a function as a command.
struct Function<F>(F);

impl<F: Fn(&mut dyn Changes) + Send + Sync + 'static> Program for Function<F> {
    fn name(&self) -> &str {
        "function"
    }

    fn execute(
        &self,
        state: &mut dyn Changes,
        _: &Entry,
        _: &[u8],
    ) -> Result<Outcome, StorageError> {
        (self.0)(state);
        Ok(Outcome::ok(""))
    }

    fn query(&self, _: &dyn Keys, _: &[u8]) -> Result<Outcome, StorageError> {
        Ok(Outcome::ok(""))
    }
}

/// Everything that a program can find out.
type Seen = (Vec<(Vec<u8>, Bytes)>, Vec<(Vec<u8>, Duration)>, [usize; 2]);

fn seen(state: &dyn Keys) -> Seen {
    let keys = state.walk(Bound::Unbounded).map(<[u8]>::to_vec);
    let pairs = keys.map(|key| (key.clone(), state.get(&key).unwrap().unwrap()));
    let timers = (b'a'..=b'f').filter_map(|key| Some((vec![key], state.timer(&[key])?)));
    let timers = timers.collect::<Vec<_>>();
    let first = timers.iter().min_by_key(|(key, at)| (*at, key.clone()));
    let found = state.first_timer().map(|(at, key)| (key.to_vec(), at));
    assert_eq!(found.as_ref(), first);
    let sums = [state.timer_count(), state.timer_bytes()];
    (pairs.collect(), timers, sums)
}

#[derive(Debug, Clone)]
enum Change {
    Put(u8, u8),
    Delete(u8),
    Timer(u8, Option<u64>),
    /// Looks at everything, as a command may do at any time.
    Look,
}

fn change() -> impl proptest::strategy::Strategy<Value = Change> {
    use proptest::prelude::*;
    let key = b'a'..=b'f';
    prop_oneof![
        3 => (key.clone(), any::<u8>()).prop_map(|(key, value)| Change::Put(key, value)),
        2 => key.clone().prop_map(Change::Delete),
        2 => (key, prop::option::of(0..5_u64)).prop_map(|(key, at)| Change::Timer(key, at)),
        1 => Just(Change::Look),
    ]
}

fn make(state: &mut dyn Changes, change: &Change) -> Option<Seen> {
    match change {
        Change::Put(key, value) => state.put(&[*key], &[*value]).unwrap(),
        Change::Delete(key) => {
            let had = state.get(&[*key]).unwrap().is_some();
            assert_eq!(state.delete(&[*key]).unwrap(), had);
        }
        Change::Timer(key, at) => state.set_timer(&[*key], at.map(Duration::from_millis)),
        Change::Look => return Some(seen(state)),
    }
    None
}

proptest::proptest! {
    /// A transaction sees its changes and removals in their places, a reader sees them after the commit, and a restart finds them.
    #[test]
    fn a_program_sees_the_same_state_as_in_memory(
        commands in proptest::collection::vec(proptest::collection::vec(change(), 0..12), 1..8),
    ) {
        let disk = SimDisk::new(1);
        let (given, expected) = (commands.clone(), Mutex::new((0, InMemory::new())));
        let program = Function(move |state: &mut dyn Changes| {
            let (number, model) = &mut *expected.lock().unwrap();
            for change in &given[*number] {
                assert_eq!(make(state, change), make(model, change));
            }
            *number += 1;
        });
        let store = Stored::on(Arc::new(disk.clone()), program, 64, None).unwrap();
        let reader = store.reader();
        let mut model = InMemory::new();
        for changes in &commands {
            let before = seen(&model);
            let mut work = |open: &mut dyn Transaction| {
                run(open, 1, "");
                assert_eq!(reader.read(seen), before);
                Ok(Finish::Commit)
            };
            store.transact(&mut work).unwrap();
            for change in changes {
                make(&mut model, change);
            }
            assert_eq!(reader.read(seen), seen(&model));
        }
        store.sync().unwrap();
        drop(store);
        let store = Stored::on(Arc::new(disk), Words, 64, None).unwrap();
        assert_eq!(store.reader().read(seen), seen(&model));
    }
}

/// A queue takes the first key again and again. It must not look at all those that the transaction has taken before.
#[test]
fn a_hundred_thousand_timers_and_keys_can_wait_and_go_in_one_transaction() {
    const COUNT: u64 = 100_000;
    let program = || {
        let turn = AtomicU64::new(0);
        Function(move |state: &mut dyn Changes| {
            if turn.fetch_add(1, Ordering::Relaxed) == 0 {
                for number in 0..COUNT {
                    let key = number.to_be_bytes();
                    state.put(&key, b"waits").unwrap();
                    state.set_timer(&key, Some(Duration::from_secs(COUNT - number)));
                }
                return;
            }
            for number in 0..COUNT / 2 {
                let (at, key) = state.first_timer().unwrap();
                assert_eq!(at, Duration::from_secs(number + 1));
                let key = key.to_vec();
                assert!(state.delete(&key).unwrap());
                let first = state.next(Bound::Unbounded).unwrap().to_vec();
                assert_eq!(first, number.to_be_bytes());
                assert!(state.delete(&first).unwrap());
            }
            assert_eq!(
                (state.next(Bound::Unbounded), state.timer_count()),
                (None, 0)
            );
        })
    };
    let on = |disk: &SimDisk| Stored::on(Arc::new(disk.clone()), program(), 1 << 20, None).unwrap();
    let mut work = |open: &mut dyn Transaction| {
        run(open, 1, "");
        Ok(Finish::Commit)
    };
    let (disk, other) = (SimDisk::new(1), SimDisk::new(2));
    let store = on(&disk);
    store.transact(&mut work).unwrap();
    // Another node gets all of them in a snapshot, under the name that this program has not changed.
    let mut bytes = Vec::new();
    store.export(&mut |_| Ok(()), &mut bytes).unwrap();
    assert!(bytes.starts_with(b"stored-1\n"));
    let receiver = on(&other);
    let format = receiver.snapshot_formats()[0];
    let mut finish = |_: &mut dyn Transaction| Ok(Finish::Commit);
    receiver
        .import(format, &mut &bytes[..], &mut finish)
        .unwrap();
    let all = |store: &Stored| {
        store.reader().read(|state| {
            let keys = state.walk(Bound::Unbounded);
            keys.map(|key| (key.to_vec(), state.timer(key)))
                .collect::<Vec<_>>()
        })
    };
    assert_eq!(all(&receiver).len() as u64, COUNT);
    assert!(all(&receiver) == all(&store));
    store.transact(&mut work).unwrap();
    assert!(all(&store).is_empty());
}

/// Each command counts up two keys, and no reader may see them differ.
#[test]
fn a_reader_sees_whole_commits_while_others_follow() {
    const COMMITS: u64 = 20_000;
    let store = open_with_parts_of(&SimDisk::new(1), 20_000).unwrap();
    let reader = store.reader();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 1..=COMMITS {
                let mut work = |open: &mut dyn Transaction| {
                    run(open, index, "INCR a");
                    run(open, index, "INCR b");
                    Ok(Finish::Commit)
                };
                store.transact(&mut work).unwrap();
            }
        });
        let (mut last, mut different) = (0, 0);
        while last < COMMITS {
            let has_ended = writer.is_finished();
            let [a, b] = reader.read(|state| [b"a", b"b"].map(|key| state.get(key).unwrap()));
            assert_eq!(a, b);
            let number = a.map_or(0, |number| {
                std::str::from_utf8(&number).unwrap().parse().unwrap()
            });
            assert!(number >= last && (number == COMMITS || !has_ended));
            different += u64::from(number > last);
            last = number;
        }
        assert!(different > 2, "{different} commits show little");
    });
}

/// A command that hangs there would keep the process from answering queries, and from ending.
#[test]
fn the_commands_of_a_program_stay_off_the_thread_of_the_network_by_default() {
    assert!(!open(&SimDisk::new(1)).unwrap().is_quick());
}

/// The changes wait in memory until they are synced.
#[test]
fn batches_wait_for_a_sync_when_short_commands_have_changed_much() {
    let value = vec![7; SYNC_AFTER_BYTES as usize / 2];
    let program = Function(move |state: &mut dyn Changes| state.put(b"a", &value).unwrap());
    let store = Stored::on(Arc::new(SimDisk::new(1)), program, PART_BYTES, None).unwrap();
    let mut engine = Engine::open(Arc::new(store), Limits::default()).unwrap();
    engine.handshake(&hello(1)).unwrap();
    let states = Vec::from_iter((1..=4 * ROOM_PER_BYTE).map(|index| {
        engine.execute(&batch(1, index, &["x"])).unwrap();
        engine.unsynced()
    }));
    assert_eq!(states.first(), Some(&Unsynced::Little));
    assert_eq!(states.last(), Some(&Unsynced::TooMuch));
}

/// It could not be in a snapshot, or would make the files useless.
#[test]
fn a_key_that_is_empty_or_too_long_is_refused_and_the_entry_is_not_kept() {
    for key in [Vec::new(), vec![b'k'; MAX_KEY_BYTES + 1]] {
        let put = std::panic::AssertUnwindSafe(|| InMemory::new().put(&key, b""));
        catch_unwind(put).unwrap_err();
        let store = open(&SimDisk::new(1)).unwrap();
        let command = format!("PUT {} v", String::from_utf8(key).unwrap());
        let commit = std::panic::AssertUnwindSafe(|| commit(&store, 1, &command));
        catch_unwind(commit).unwrap_err();
        assert_eq!(whole(&store), Whole::default());
    }
    assert_eq!(stored_time(Duration::MAX), u64::MAX);
}

/// The state of the old id has to stay somewhere, and the new one begins without it.
#[test]
fn a_node_that_has_given_up_its_id_begins_with_an_empty_state() {
    let name = format!("stored-node-{}", std::process::id());
    let data = std::env::temp_dir().join(name);
    let call = |node_id| Handshake {
        protocol_min: PROTOCOL,
        protocol_max: PROTOCOL,
        binding: Binding {
            cluster_id: 1,
            node_id,
        },
        epoch: 1,
    };
    // A marker of an earlier change says nothing about the later ids.
    for (node_id, retired, is_kept) in [(7, 6, true), (7, 7, false), (8, 7, true), (8, 8, false)] {
        let store = Arc::new(Stored::of_node(&data, Words).unwrap());
        let mut engine = Engine::open(store.clone(), Limits::default()).unwrap();
        engine.handshake(&call(node_id)).unwrap();
        commit_value(&store, "a");
        store.sync().unwrap();
        drop((engine, store));
        std::fs::write(data.join("retired"), format!("{retired:032x}\n")).unwrap();
        let store = Stored::of_node(&data, Words).unwrap();
        assert_eq!(bound_node_id(&store).unwrap(), is_kept.then_some(node_id));
        assert_eq!(whole(&store).0.len(), usize::from(is_kept));
        if !is_kept {
            let aside = Stored::open(data.join("state-machine/state.retired"), Words);
            assert_eq!(whole(&aside.unwrap()).0.len(), 1);
        }
    }
    std::fs::write(data.join("retired"), "seven").unwrap();
    let error = Stored::of_node(&data, Words).err().unwrap().to_string();
    assert!(error.contains("hexadecimal"), "{error}");
    std::fs::remove_dir_all(&data).unwrap();
}

fn commit_value(store: &Stored, key: &str) {
    let mut work = |open: &mut dyn Transaction| {
        run(open, 1, &format!("PUT {key} 1"));
        Ok(Finish::Commit)
    };
    store.transact(&mut work).unwrap();
}

/// Two processes would destroy each other's files.
#[test]
fn a_folder_belongs_to_one_process_and_keeps_the_state() {
    let name = format!("stored-{}", std::process::id());
    let folder = std::env::temp_dir().join(name);
    let store = Stored::open(&folder, Words).unwrap();
    commit(&store, 1, "PUT a 1");
    store.sync().unwrap();
    let error = Stored::open(&folder, Words).err().unwrap().to_string();
    assert!(error.contains("in use"), "{error}");
    drop(store);
    let store = Stored::open(&folder, Words).unwrap();
    assert_eq!(whole(&store).0[&b"a"[..]], b"1");
    std::fs::remove_dir_all(&folder).unwrap();
}

/// A program keeps a document under one key, and a node that catches up gets full batches.
#[test]
fn a_value_that_a_batch_replaces_again_and_again_counts_once() {
    let count = |state: &mut dyn Changes| {
        let mut document = state.get(b"a").unwrap().map_or(vec![0; 1 << 20], Vec::from);
        match document.len() - (1 << 20) {
            0 => state.put(b"b", b"is deleted by the next batch").unwrap(),
            1 => assert!(state.delete(b"b").unwrap()),
            2 => state.put(b"c", b"stays").unwrap(),
            _ => assert_eq!(state.get(b"c").unwrap().unwrap(), "stays"),
        }
        document.push(7);
        state.put(b"a", &document).unwrap();
        state.set_timer(b"a", Some(Duration::from_secs(document.len() as u64)));
    };
    let disk = Arc::new(SimDisk::new(1));
    let open = || Arc::new(Stored::on(disk.clone(), Function(count), PART_BYTES, None).unwrap());
    let store = open();
    let mut engine = Engine::open(store.clone(), Limits::default()).unwrap();
    engine.handshake(&hello(1)).unwrap();
    engine.execute(&batch(1, 1, &["x"])).unwrap();
    engine.execute(&batch(1, 2, &["x"; 300])).unwrap();
    store.sync().unwrap();
    drop((engine, store));
    let mut expected = InMemory::default();
    (0..301).for_each(|_| count(&mut expected));
    assert!(open().reader().read(seen) == seen(&expected));
}

/// Otherwise the rest of the batch could fill the memory.
#[test]
fn a_batch_ends_at_the_command_with_which_it_changes_too_much() {
    let commands = Arc::new(AtomicU64::new(0));
    let (counted, value) = (commands.clone(), vec![0; 60 << 20]);
    let program = Function(move |state: &mut dyn Changes| {
        let key = counted.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        state.put(&key, &value).unwrap();
    });
    let store = Stored::on(Arc::new(SimDisk::new(1)), program, PART_BYTES, None).unwrap();
    let mut engine = Engine::open(Arc::new(store), Limits::default()).unwrap();
    engine.handshake(&hello(1)).unwrap();
    let error = format!("{:?}", engine.execute(&batch(1, 1, &["x"; 6])).unwrap_err());
    assert!(error.contains("can be stored at once"), "{error}");
    assert_eq!(commands.load(Ordering::Relaxed), 5);
}
