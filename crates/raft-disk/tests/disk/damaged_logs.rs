//! What is left of promises behind damage in a log, and how the log goes on (rule: damaged log).

use std::assert_matches;
use std::sync::Arc;

use raft_core::repair::{Answer, Repair, Step};
use raft_core::terms::Terms;
use raft_core::{Entry, HardState, NodeId, Payload, Position, Write};
use raft_disk::sim::{Fault, Operation};
use raft_disk::{DamagedLog, Disk, OpenError, RepairError, SimDisk};

use crate::compaction::meta;
use crate::every_byte::{answer, batches};
use crate::lives::{snapshots, take};
use crate::model::{Dice, Model, files, last_segment, nothing, open};
use crate::snapshots::file_of;

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        index,
        term,
        log_time_ms: 0,
        payload: Payload::Noop,
    }
}

fn vote(term: u64, voted_for: u128) -> HardState {
    HardState {
        current_term: term,
        voted_for: Some(NodeId(voted_for)),
        ..HardState::default()
    }
}

/// A log of these groups, and where each begins in the only segment.
fn log_of(groups: &[Write]) -> (SimDisk, Vec<u64>) {
    let disk = SimDisk::new(3);
    let (mut store, _) = open(&disk).unwrap();
    let mut starts = Vec::new();
    let mut before: Vec<u8> = Vec::new();
    for (sequence, group) in (1..).zip(groups) {
        let write = Write {
            sequence,
            ..group.clone()
        };
        store.write(&[write]).unwrap();
        let after = disk.contents(&last_segment(&disk)).unwrap();
        let start = match before.is_empty() {
            // Behind the head of the segment.
            true => u64::from(u32::from_be_bytes(after[12..16].try_into().unwrap())),
            false => before.iter().zip(&after).position(|(a, b)| a != b).unwrap() as u64,
        };
        starts.push(start);
        before = after;
    }
    (disk, starts)
}

fn put(index: u64, term: u64) -> Write {
    Write {
        entries: vec![entry(index, term)],
        ..nothing()
    }
}

fn damaged_log(disk: &SimDisk) -> DamagedLog {
    match open(disk) {
        Err(OpenError::Damaged {
            damaged_log: Some(damaged_log),
            ..
        }) => *damaged_log,
        other => panic!("{other:?}"),
    }
}

/// A group with a vote in it, and no entry, is damaged: what comes behind it says for whom it was, and
/// nothing is asked of anybody.
#[test]
fn a_vote_outlives_the_damage_to_its_record() {
    let voted = Write {
        hard_state: Some(vote(7, 9)),
        ..nothing()
    };
    let (disk, starts) = log_of(&[put(1, 1), voted, put(2, 1), put(3, 1)]);
    disk.flip(&last_segment(&disk), starts[1] + 100, 3);
    let (store, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.hard_state, vote(7, 9));
    assert_eq!(Model::of(&store, &recovered).entries.len(), 3);
}

/// The same when an entry is lost with it: the vote is there when the entry is.
#[test]
fn a_vote_outlives_the_repair() {
    let voted = Write {
        hard_state: Some(vote(7, 9)),
        ..put(2, 7)
    };
    let (disk, starts) = log_of(&[put(1, 1), voted, put(3, 7), put(4, 7)]);
    disk.flip(&last_segment(&disk), starts[1] + 100, 3);
    let damaged_log = damaged_log(&disk);
    let lost = damaged_log.lost();
    assert_eq!(
        (lost.last, lost.anchor),
        (2, Position { index: 2, term: 7 })
    );
    let known = Terms {
        base: Position::ZERO,
        runs: vec![(1, 1)],
        last: 1,
    };
    assert_eq!(lost.known, known);
    let intact = Position { index: 1, term: 1 };
    for wrong in [vec![], vec![entry(3, 7)], vec![entry(2, 7), entry(3, 7)]] {
        let refused = damaged_log.mend(&disk, intact, &wrong);
        assert_matches!(refused, Err(RepairError::Invalid(_)));
    }
    damaged_log.mend(&disk, intact, &[entry(2, 7)]).unwrap();
    disk.crash_losing_all_unsynced();
    let (store, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.hard_state, vote(7, 9));
    let found = Model::of(&store, &recovered).entries;
    assert_eq!(found, [entry(1, 1), entry(2, 7), entry(3, 7), entry(4, 7)]);
}

/// The repaired bytes are only in memory, and the next start reads them from there (rule: failed sync).
#[test]
fn a_repair_whose_sync_has_failed_is_written_again() {
    for (entries, is_in_last_segment) in [(4, true), (1000, false)] {
        let (disk, starts) = log_of(&[put(1, 1), put(2, 1)]);
        let name = last_segment(&disk);
        let (mut store, _) = open(&disk).unwrap();
        for index in 3..=entries {
            let sequence = index - 2;
            store
                .write(&[Write {
                    sequence,
                    ..put(index, 1)
                }])
                .unwrap();
        }
        drop(store);
        assert_eq!(name == last_segment(&disk), is_in_last_segment);
        disk.flip(&name, starts[1] + 30, 3);
        let damaged_log = damaged_log(&disk);
        disk.inject(Fault {
            operation: Operation::Sync,
            after: 1,
            error: std::io::ErrorKind::TimedOut,
            written: 0,
        });
        let intact = Position { index: 1, term: 1 };
        damaged_log.mend(&disk, intact, &[entry(2, 1)]).unwrap_err();
        disk.kill();
        drop(open(&disk).unwrap());
        disk.crash_losing_all_unsynced();
        assert_eq!(open(&disk).unwrap().0.last().index, entries);
    }
}

/// The mark behind the damage alone still knows of the vote, and is in memory when the repair begins: since its
/// sync failed (rule: failed sync), or was never called for. The power goes behind the repair, or in the middle
/// of it, and there is no mended batch without the vote.
#[test]
fn a_vote_outlives_a_power_cut_during_the_repair() {
    let voted = Write {
        hard_state: Some(vote(7, 9)),
        ..put(2, 7)
    };
    let intact = Position { index: 1, term: 1 };
    let broken = |operation, after| Fault {
        operation,
        after,
        error: std::io::ErrorKind::TimedOut,
        written: 500,
    };
    let damaged = |sync_fails: bool| {
        let (disk, starts) = log_of(&[put(1, 1), voted.clone()]);
        let name = last_segment(&disk);
        let (mut store, _) = open(&disk).unwrap();
        store.mark();
        drop(store);
        if sync_fails {
            disk.inject(broken(Operation::Sync, 0));
            disk.open(&name).unwrap().sync().unwrap_err();
        }
        disk.kill();
        disk.flip(&name, starts[1] + 100, 3);
        disk
    };
    let is_whole = |disk: &SimDisk, what: &str| match open(disk) {
        Ok((store, recovered)) if store.last().index == 2 => {
            assert_eq!(recovered.hard_state, vote(7, 9), "{what}");
            true
        }
        // Damage to the very last batch cannot be told from a torn tail.
        _ => false,
    };
    let disk = damaged(true);
    damaged_log(&disk)
        .mend(&disk, intact, &[entry(2, 7)])
        .unwrap();
    disk.crash_losing_all_unsynced();
    assert!(is_whole(&disk, "afterwards"));
    let mut whole = 0;
    for (writes, seed) in (0..3).flat_map(|writes| (0..100).map(move |seed| (writes, seed))) {
        let disk = damaged(false);
        let damaged_log = damaged_log(&disk);
        disk.inject(broken(Operation::Write, writes));
        let _ = damaged_log.mend(&disk, intact, &[entry(2, 7)]);
        disk.clear_faults();
        disk.crash(seed);
        whole += u32::from(is_whole(&disk, &format!("write {writes}, seed {seed}")));
    }
    assert!(whole > 0);
}

/// What was lost was never committed: the log is truncated before it, and goes on with what was, at
/// once. The power goes at every byte of it.
#[test]
fn what_was_never_committed_gives_way() {
    let groups: Vec<_> = (1..=6).map(|index| put(index, 1)).collect();
    let (disk, starts) = log_of(&groups);
    let name = last_segment(&disk);
    disk.flip(&name, starts[3] + 30, 3);
    let damaged_log = damaged_log(&disk);
    let intact = Position { index: 3, term: 1 };
    let instead = vec![entry(4, 2), entry(5, 2)];
    let before = files(&disk).remove(&name).unwrap();
    let (secret, _) = raft_disk::receipts::secret(&disk, 1).unwrap();
    let shared: Arc<SimDisk> = Arc::new(disk.clone());
    damaged_log
        .truncate_before_damage(shared, &SimDisk::new(0), intact, instead.clone())
        .unwrap();
    disk.crash_losing_all_unsynced();
    // The node may have told others of the entries that it gave up.
    let (new, _) = raft_disk::receipts::secret(&disk, 2).unwrap();
    assert_ne!(new.0, secret.0);
    let whole = |disk: &SimDisk| {
        let (store, recovered) = open(disk).unwrap();
        let found = Model::of(&store, &recovered).entries;
        let first = (1..=3).map(|index| entry(index, 1));
        assert_eq!(found, first.chain(instead.clone()).collect::<Vec<_>>());
    };
    whole(&disk);
    let after = files(&disk).remove(&name).unwrap();
    let end = after.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let start = before.iter().zip(&after).position(|(a, b)| a != b).unwrap();
    for cut in start..end {
        let torn = disk.fork();
        let mut bytes = after.clone();
        bytes[cut..].fill(0);
        torn.put(&name, &bytes);
        assert_eq!(
            self::damaged_log(&torn).lost(),
            damaged_log.lost(),
            "cut at {cut}"
        );
    }
    // It went on before the damage only: elsewhere it does not fit.
    let elsewhere = Position { index: 3, term: 9 };
    let refused = damaged_log.truncate_before_damage(
        Arc::new(disk.clone()),
        &SimDisk::new(0),
        elsewhere,
        vec![entry(4, 9)],
    );
    assert_matches!(refused, Err(RepairError::Invalid(_)));
}

/// A log whose uncommitted entries are replaced now and then by those of a new leader: its groups, and what it is at the end.
fn log_of_many_leaders(dice: &mut Dice) -> (Vec<Write>, Model) {
    let (mut groups, mut log, mut term) = (Vec::new(), Model::default(), 1);
    for _ in 0..8 {
        let (mut group, last) = (nothing(), log.last().index);
        if last > 0 && dice.below(3) == 0 {
            term += 1;
            group.truncate_from = Some(1 + dice.below(last));
        }
        let first = group.truncate_from.unwrap_or(last + 1);
        let indices = first..=first + dice.below(4);
        group.entries = indices.map(|index| entry(index, term)).collect();
        log.apply(&group);
        groups.push(group);
    }
    (groups, log)
}

/// Repairs a log with the answers of a peer, who knows all its entries as committed.
fn repair_from(
    peer: &Model,
    disk: &SimDisk,
    damaged_log: &DamagedLog,
) -> Result<String, RepairError> {
    let mut repair = Repair::new(damaged_log.lost().clone());
    let mut steps = (0..100).map(|_| {
        repair.take(Answer {
            commit_index: peer.last().index,
            ..answer(peer, &repair.question())
        })
    });
    let step = steps.find(|it| *it != Step::Ask).unwrap_or(Step::Ask);
    damaged_log.repair(Arc::new(disk.clone()), &SimDisk::new(0), step)
}

/// The entries before the damage may be out of date, because the damaged bytes have replaced them. A peer can help if it has
/// everything after this node's snapshot, and neither needs nor has what lies before.
#[test]
fn damage_around_a_snapshot_is_repaired_by_a_peer_that_has_what_follows_it() {
    let (mut mended, mut replaced) = (0, 0);
    for seed in 0..3000 {
        let mut dice = Dice(seed);
        let (groups, mut peer) = log_of_many_leaders(&mut dice);
        let (disk, _) = log_of(&groups);
        let last = peer.last();
        let covered = peer.entries[dice.below(last.index) as usize].position();
        let older = peer.entries[dice.below(covered.index) as usize].position();
        for snapshot in [older, covered] {
            take(&snapshots(&disk), &meta(snapshot.index, snapshot.term), 10).unwrap();
        }
        let name = last_segment(&disk);
        let mut bytes = disk.contents(&name).unwrap();
        let batches = batches(&bytes);
        let first = dice.below(7);
        let end = first + 1 + dice.below(7 - first);
        bytes[batches[first as usize].start..batches[end as usize].start].fill(0);
        disk.put(&name, &bytes);

        // A new leader may have replaced some entries after the snapshot, and the peer may have given up those before it.
        let kept = (covered.index + dice.below(2 * last.index)).min(last.index);
        peer.entries[kept as usize..]
            .iter_mut()
            .for_each(|it| it.term = last.term + 1);
        if dice.below(2) == 0 {
            peer.entries.drain(..covered.index as usize);
            peer.base = covered;
        }
        // After a truncation, the entries before it may need a second repair.
        let mut told = String::new();
        for _ in 0..2 {
            if open(&disk).is_err() {
                let repaired = repair_from(&peer, &disk, &damaged_log(&disk));
                told += &repaired.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                disk.crash_losing_all_unsynced();
            }
        }
        let (store, recovered) = open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let found = Model::of(&store, &recovered);
        for index in covered.index + 1..=kept {
            assert_eq!(found.entry(index), peer.entry(index), "seed {seed}");
        }
        if told.contains("are replaced") {
            assert_eq!(found.last().term, last.term + 1, "seed {seed}");
            replaced += 1;
        } else {
            assert_eq!(found.last(), last, "seed {seed}");
            mended += u32::from(!told.is_empty());
        }

        // The older snapshot is all that is left. It must not be taken for one that replaces the log.
        drop(store);
        disk.remove(&file_of(&meta(covered.index, covered.term)))
            .unwrap();
        if older != covered
            && let Ok((_, recovered)) = open(&disk)
        {
            assert_eq!(recovered.last, found.last(), "seed {seed}");
        }
    }
    assert!(mended > 100 && replaced > 100, "{mended} and {replaced}");
}
