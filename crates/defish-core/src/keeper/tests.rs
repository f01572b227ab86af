//! Single decisions of the keeper. `crate::tests` has whole schedules.

use std::assert_matches;

use super::{jobs::BYTES_AT_ONCE, *};
use crate::limits::{ARRIVED_PARTS, COPIES, RECORDS};
use crate::model::*;

#[test]
fn a_disk_that_has_become_full_or_has_room_again_is_reported_at_once() {
    let mut keeper = keeper_among(1, [500; 4]);
    let is_reported = |free: u64| {
        let around = Around {
            disk: (1000, free),
            ..keeper.around.clone()
        };
        let task = keeper.next(Duration::ZERO, Done::Around(around));
        keeper.next(Duration::ZERO, Done::Answer(Reply::Done(())));
        matches!(task, Task::Send(report) if report.free == free)
    };
    let reported = [500, 400, 200, 150, 50, 40, 300].map(is_reported);
    assert_eq!(reported, [true, false, true, false, true, false, true]);
}

#[test]
fn while_writes_hang_the_disk_counts_as_full_and_a_walk_waits_on_its_page() {
    let mut keeper = keeper_among(1, [500; 4]);
    let mut task_after_report = |do_writes_hang| {
        let around = Around {
            disk: (1000, 500),
            do_writes_hang,
            ..keeper.around.clone()
        };
        let report = keeper.next(Duration::ZERO, Done::Around(around));
        assert_matches!(report, Task::Send(it) if (it.free == 0) == do_writes_hang);
        keeper.next(Duration::ZERO, Done::Answer(Reply::Done(())))
    };
    assert_matches!(task_after_report(true), Task::Rest(_));
    assert_eq!(task_after_report(false), Task::Ask(Question::PartsFrom(0)));
}

#[test]
fn the_keeper_remembers_only_the_newest_of_very_many_new_parts() {
    let (mut keeper, most) = (keeper_among(1, [500; 4]), ARRIVED_PARTS as u64);
    for arrived in [0..most, most..most + 5] {
        let around = Around {
            arrived: arrived.collect(),
            ..keeper.around.clone()
        };
        keeper.next(Duration::ZERO, Done::Around(around));
    }
    assert!(keeper.arrived.into_iter().eq(5..most + 5));
}

#[test]
fn the_keeper_does_not_rest_while_it_settles_many_new_parts() {
    let with = |may_delete, part| Disposal {
        may_delete,
        part,
        ..Disposal::default()
    };
    let (recorded, late) = (
        with(false, Some(Part::default())),
        with(true, Some(Part::default())),
    );
    let open_ticket = with(false, None);
    for (disposal, left) in [(&recorded, 0), (&late, 0), (&open_ticket, 5 * RECORDS)] {
        let mut keeper = Keeper::new(1, &Started::default(), b"", Pace::default());
        (keeper.page_from, keeper.walk_ended) = (None, CLOCK_OFFSET);
        keeper.arrived = (1..=5 * RECORDS as u64).collect();
        let (mut done, mut taken) = (Done::Nothing, BTreeSet::new());
        let rests = (0..100).any(|_| {
            done = match keeper.next(Duration::ZERO, mem::replace(&mut done, Done::Nothing)) {
                Task::LookAround => Done::Around(Around::default()),
                Task::Ask(Question::MayDelete(asked)) => {
                    let of = |id| {
                        if taken.contains(id) {
                            &recorded
                        } else {
                            disposal
                        }
                    };
                    let disposals = asked.parts.iter().map(of).cloned().collect();
                    Done::Answer(Reply::Disposals(Disposals { disposals }))
                }
                Task::Work(jobs) => Done::Worked(vec![true; jobs.len()]),
                Task::Send(report) => {
                    taken.extend(report.takes.iter().map(|it| it.part));
                    Done::Answer(Reply::Done(()))
                }
                task => return matches!(task, Task::Rest(_)),
            };
            false
        });
        assert_eq!((rests, keeper.arrived.len()), (true, left));
    }
}

#[test]
fn an_upload_that_is_just_arriving_does_not_keep_a_disk_foreign() {
    let mut keeper = Keeper::new(1, &Started::default(), b"other", Pace::default());
    assert_eq!(keeper.job_for_unrecorded(7, Disposal::default()), None);
    (keeper.has_seen_disk, keeper.report.compared) = (true, true);
    let enters = [vec![], vec![7]].map(|arrived| {
        let around = Around {
            arrived,
            ..Around::default()
        };
        keeper.next(Duration::ZERO, Done::Around(around)) == Task::EnterCluster
    });
    assert_eq!(enters, [false, true]);
}

#[test]
fn one_undecided_part_does_not_send_all_later_garbage_aside() {
    let mut keeper = Keeper::new(1, &Started::default(), b"other", Pace::default());
    assert_eq!(keeper.job_for_unrecorded(7, Disposal::default()), None);
    (keeper.has_seen_disk, keeper.report.compared) = (true, true);
    let garbage = Disposal {
        may_delete: true,
        ..Disposal::default()
    };
    let jobs = [7, 8].map(|id| {
        keeper
            .job_for_unrecorded(id, garbage.clone())
            .map(|it| it.0)
    });
    assert_eq!(jobs, [Some(Job::Aside(7, None)), Some(Job::Delete(8))]);
}

/// Whether the next report says that the disk has parts that the log does not know, if the folder `aside` is empty.
fn reports_aside(keeper: &mut Keeper, stores: Vec<Store>) -> bool {
    let around = Around {
        stores,
        ..Around::default()
    };
    keeper.next(Duration::ZERO, Done::Around(around));
    keeper.report_if_due(Duration::ZERO);
    keeper.report.has_aside
}

#[test]
fn a_part_that_is_not_yet_moved_aside_is_reported_until_it_is() {
    let failing = [Job::Aside(7, None), Job::Identify(7, Part::default())];
    for job in failing.map(Some).into_iter().chain([None]) {
        let mut keeper = Keeper::new(1, &Started::default(), b"other", Pace::default());
        assert_eq!(keeper.job_for_unrecorded(7, Disposal::default()), None);
        // A log that was not restored knows none of the parts. A restored one knows most, as the comparison will show.
        assert!(reports_aside(&mut keeper, vec![]));
        keeper.first_own_id = 64;
        assert!(!reports_aside(&mut keeper, vec![]));
        keeper.jobs = Vec::from_iter(job.map(|it| (it, None)));
        keeper.finish_jobs(Duration::ZERO, &[false]);
        keeper.report.compared = true;
        assert!(reports_aside(&mut keeper, vec![]));
        keeper.jobs = vec![(Job::Aside(7, None), None)];
        keeper.finish_jobs(Duration::ZERO, &[true]);
        assert!(!reports_aside(&mut keeper, vec![]));
    }
}

#[test]
fn a_restart_does_not_withdraw_the_report_of_parts_that_were_not_moved_aside() {
    let recorded = Store {
        id: 1,
        has_aside: true,
        ..Store::default()
    };
    let mut keeper = Keeper::new(1, &Started::default(), b"other", Pace::default());
    assert!(reports_aside(&mut keeper, vec![recorded.clone()]));
    keeper.report.compared = true;
    assert!(!reports_aside(&mut keeper, vec![recorded]));
}

/// The keeper of a store among those with the ids 1 to 5. Store 5 is given up, and each other one has so many of 1000 bytes free.
fn keeper_among(store: u64, free: [u64; 4]) -> Keeper {
    let mut keeper = Keeper::new(store, &Started::default(), b"", Pace::default());
    let described = (1..).zip(free).chain([(5, 1000)]).map(|(id, free)| Store {
        id,
        bytes: 1000,
        free,
        ..Store::default()
    });
    keeper.around.stores = described.collect();
    keeper.around.reachable = (1..=4).collect();
    keeper.around.disk = (1000, free[store as usize - 1]);
    (keeper.given_up, keeper.max_reachable_holders) = ([5].into(), COPIES);
    keeper
}

#[test]
fn an_empty_store_does_not_change_when_a_repair_begins() {
    // Store 5 vanishes at minute 0, and store 4 `later`. Returns the reported minutes until the repair.
    let wait = |copies_of_5, later, is_4_leaving| {
        let mut keeper = keeper_among(1, [500; 4]);
        keeper.around.stores[3].leaving = is_4_leaving;
        keeper.around.index.held = [(4, 9), (5, copies_of_5)].into();
        keeper.note_missing_stores(Duration::ZERO);
        keeper.around.reachable = (1..=3).collect();
        keeper.note_missing_stores(Duration::from_mins(later));
        keeper.report_if_due(Duration::from_mins(later));
        keeper.report.repair_in / 60_000
    };
    assert_eq!(wait(9, 1, false), 59, "both have copies");
    let waits = [wait(0, 1, false), wait(0, 999, false), wait(0, 999, true)];
    assert_eq!(waits, [10, 10, 0]);
}

#[test]
fn the_time_for_which_others_have_missed_a_store_counts() {
    // Stores 4 and 5 are missing, and have last reported so many minutes ago. Store 2 waits `wait_left` more minutes for the first
    // repair. Returns the minutes that store 1 waits for each, when it starts.
    let waits = |silences: [u64; 2], wait_left: u64, reachable: [u64; 1]| {
        let (mut keeper, now) = (keeper_among(1, [500; 4]), 10_000);
        let Around { stores, index, .. } = &mut keeper.around;
        index.held = [(4, 9), (5, 9)].into();
        stores[1].missing = vec![4, 5];
        // That report is a minute older than the start of store 1.
        (stores[0].heard, stores[1].heard) = (now * 60_000, (now - 1) * 60_000);
        stores[1].repair = (now + wait_left) * 60_000;
        [stores[3].heard, stores[4].heard] = silences.map(|it| (now - it) * 60_000);
        keeper.around.reachable = reachable.into();
        keeper.note_missing_stores(Duration::from_mins(now));
        let begins = [4, 5].map(|id| keeper.repair_begins(keeper.missing[&id]).as_secs() / 60);
        begins.map(|it| it.saturating_sub(now))
    };
    assert_eq!(waits([90, 90], 0, [2]), [0, 0]);
    assert_eq!(waits([20, 20], 40, [2]), [40, 40]);
    assert_eq!(waits([90, 3], 0, [2]), [0, 7], "one after the other");
    assert_eq!(waits([20, 20], 0, [2]), [40, 40], "a third store is lost");
    assert_eq!(waits([900, 900], 59, [2]), [59, 59], "all were off");
    assert_eq!(waits([90, 90], 0, [3]), [60, 60], "the report may be old");
}

#[test]
fn the_first_walk_copies_nothing_also_if_a_store_is_given_up_already() {
    let mut keeper = Keeper::new(1, &Started::default(), b"", Pace::default());
    keeper.around = keeper_among(1, [500; 4]).around;
    keeper.missing = [(5, Duration::ZERO)].into();
    let now = Duration::from_hours(1);
    keeper.begin_walk_if_due(now);
    assert_eq!(keeper.max_reachable_holders, 0);
    keeper.page_to = u64::MAX;
    keeper.advance_walk(now);
    assert_eq!(keeper.max_reachable_holders, 1);
}

fn part_with_a_lost_copy() -> Part {
    Part {
        size: 50,
        holders: vec![1, 2, 5],
        ..Part::default()
    }
}

/// What the log says of a copy that is not recorded, of a part that has lost a holder.
fn spare() -> Disposal {
    Disposal {
        may_delete: true,
        ended: false,
        part: Some(part_with_a_lost_copy()),
    }
}

#[test]
fn a_part_that_does_not_fit_on_the_preferred_store_goes_to_the_next() {
    for id in 1..50 {
        // Store 3 is below the limit, and would be above it with the part.
        let mut keeper = keeper_among(4, [500, 500, 220, 500]);
        keeper.plan_copy(id, part_with_a_lost_copy());
        assert_eq!(keeper.jobs.len(), 1, "part {id}");
    }
}

#[test]
fn a_store_that_most_others_cannot_reach_replaces_only_lost_holders() {
    let copies = |missed_by: usize, third_holder| {
        let mut keeper = keeper_among(4, [500; 4]);
        for other in &mut keeper.around.stores[..missed_by] {
            other.missing = vec![4];
        }
        let mut part = part_with_a_lost_copy();
        part.holders[2] = third_holder;
        (1..50).for_each(|id| keeper.plan_copy(id, part.clone()));
        let works = matches!(keeper.begin_jobs(Duration::ZERO), Task::Work(_));
        assert_ne!(works, keeper.are_jobs_left);
        works
    };
    assert_eq!(
        [copies(1, 3), copies(2, 3), copies(2, 5)],
        [true, false, true]
    );
}

#[test]
fn deleted_files_give_way_to_a_lost_copy() {
    let mut keeper = keeper_among(3, [500, 500, 220, 220]);
    let deleted = Disposal {
        ended: true,
        ..Disposal::default()
    };
    assert_eq!(keeper.job_for_unrecorded(7, deleted.clone()), None);
    keeper.plan_copy(1, part_with_a_lost_copy());
    let job = keeper.job_for_unrecorded(7, deleted.clone());
    assert_eq!(job, Some((Job::Delete(7), None)));
    // That ends with the first whole walk that finds no such part.
    for gives_way in [true, false] {
        (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
        keeper.advance_walk(Duration::ZERO);
        let job = keeper.job_for_unrecorded(7, deleted.clone());
        assert_eq!(job.is_some(), gives_way);
    }
}

#[test]
fn a_disk_counts_as_full_while_a_lost_copy_fits_on_no_store() {
    // What store 3 reports when it has come to a part of 50 bytes, which only it and store 4 could take.
    let reported = |free: [u64; 2], change: fn(&mut Around)| {
        let mut keeper = keeper_among(3, [500, 500, free[0], free[1]]);
        change(&mut keeper.around);
        keeper.plan_copy(1, part_with_a_lost_copy());
        keeper.disk_to_report().1
    };
    assert_eq!(reported([220, 220], |_| {}), 200, "it still takes uploads");
    assert_eq!(reported([150, 220], |_| {}), 150);
    assert_eq!(reported([220, 500], |_| {}), 220);
    assert_eq!(reported([500, 220], |_| {}), 500);
    assert_eq!(reported([220, 500], |it| it.stores[3].leaving = true), 200);
    assert_eq!(reported([220, 500], |it| it.reachable = [1].into()), 200);
    assert_eq!(reported([220, 220], |it| it.stores[2].leaving = true), 220);
}

#[test]
fn a_disk_counts_as_full_until_it_has_room_or_a_walk_finds_no_such_copy() {
    let mut keeper = keeper_among(3, [500, 500, 220, 220]);
    keeper.plan_copy(1, part_with_a_lost_copy());
    keeper.around.disk.1 = 300;
    assert_eq!(keeper.disk_to_report().1, 300);
    keeper.around.disk.1 = 220;
    for free in [200, 220] {
        (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
        keeper.advance_walk(Duration::ZERO);
        assert_eq!(keeper.disk_to_report().1, free);
    }
}

#[test]
fn room_that_comes_and_goes_on_another_store_does_not_look_like_progress() {
    let mut keeper = keeper_among(3, [500, 500, 220, 220]);
    for (second, free) in (0..).zip([220, 500, 220]) {
        keeper.around.stores[3].free = free;
        keeper.plan_copy(1, part_with_a_lost_copy());
        (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
        keeper.advance_walk(Duration::from_secs(second));
    }
    assert_eq!(keeper.stuck_for(), Duration::from_secs(2));
}

#[test]
fn the_copy_on_a_disk_that_was_replaced_is_lost() {
    let mut keeper = keeper_among(3, [500, 500, 220, 220]);
    keeper.around.stores.pop();
    keeper.given_up.clear();
    keeper.plan_copy(1, part_with_a_lost_copy());
    let deleted = Disposal {
        ended: true,
        ..Disposal::default()
    };
    assert!(keeper.job_for_unrecorded(7, deleted).is_some());
}

#[test]
fn a_spare_copy_takes_the_place_of_a_lost_one_also_on_a_full_disk() {
    let job = keeper_among(3, [500, 500, 150, 500]).job_for_unrecorded(1, spare());
    assert_eq!(job.and_then(|it| it.1).map(|it| it.instead_of), Some(5));
}

#[test]
fn the_copy_for_a_store_that_is_gone_or_full_stays_in_its_zone() {
    let mut keeper = keeper_among(3, [500; 4]);
    for (store, zone) in keeper.around.stores.iter_mut().zip("abcac".chars()) {
        store.zone = zone.into();
    }
    let takes_all = |keeper: &Keeper, holders: [u64; 3]| {
        let part = Part {
            holders: holders.into(),
            ..Part::default()
        };
        (0..100).all(|id| keeper.request_if_placed_here(id, &part, 0).is_some())
    };
    assert!(takes_all(&keeper, [1, 2, 5]), "store 5 is gone");
    keeper.given_up.clear();
    keeper.around.stores[4].free = 0;
    assert!(takes_all(&keeper, [1, 2, 4]), "store 5 is full");
}

#[test]
fn a_copy_that_is_on_the_disk_needs_no_more_room() {
    let job = keeper_among(3, [500, 500, 220, 220]).job_for_unrecorded(1, spare());
    assert_matches!(job, Some((Job::Check(..), Some(_))));
}

#[test]
fn a_large_part_that_cannot_be_copied_does_not_keep_others_from_their_repair() {
    let part = Part {
        size: BYTES_AT_ONCE,
        ..Part::default()
    };
    let copy = |id| Job::Copy(id, part.clone(), vec![7]);
    let (mut keeper, now) = (Keeper::default(), Duration::ZERO);
    // Each look at the page finds both again.
    let look = |keeper: &mut Keeper| {
        keeper.jobs = vec![(copy(1), None), (copy(2), None)];
        keeper.begin_jobs(now)
    };
    assert_eq!(look(&mut keeper), Task::Work(vec![copy(1)]));
    assert_eq!(keeper.finish_jobs(now, &[false]), Task::LookAround);
    assert_eq!(look(&mut keeper), Task::Work(vec![copy(2)]));
    keeper.finish_jobs(now, &[true]);
    // The next walk tries it again.
    assert_eq!(look(&mut keeper), Task::Work(vec![copy(1)]));
}

#[test]
fn small_copies_are_made_together_and_the_scarcest_still_come_first() {
    let copy = |id: u64| {
        let (size, sources) = match id {
            0 => (1, vec![2]),
            _ if id.is_multiple_of(10) => (1 << 20, vec![2, 3]),
            _ => (1, vec![2, 3]),
        };
        let part = Part {
            size,
            ..Part::default()
        };
        (Job::Copy(id, part, sources), None)
    };
    let mut keeper = keeper_among(1, [500; 4]);
    keeper.jobs = Vec::from_iter((0..=22).rev().map(copy));
    keeper.jobs.push((Job::Delete(99), None));
    let Task::Work(jobs) = keeper.begin_jobs(Duration::ZERO) else {
        panic!("no work");
    };
    let groups = in_groups(&jobs)
        .into_iter()
        .map(|it| (it[0].id(), it.len()));
    let expected = [(99, 1), (0, 16), (5, 5), (20, 1), (10, 1)];
    assert_eq!(Vec::from_iter(groups), expected);
}

#[test]
fn new_parts_do_not_keep_a_part_from_moving() {
    let part = |size| Part {
        size,
        ..Part::default()
    };
    for size in [1, 1 << 20] {
        let mut keeper = keeper_among(1, [500; 4]);
        let moving = Job::Copy(1, part(size), vec![2, 3, 4]);
        let arrived = Job::CheckArrived(2, part(BYTES_AT_ONCE));
        keeper.jobs = vec![(moving.clone(), None), (arrived, None)];
        assert_matches!(keeper.begin_jobs(Duration::ZERO), Task::Work(jobs) if jobs[0] == moving);
    }
}

#[test]
fn all_large_parts_that_have_arrived_are_offered_without_waiting_for_a_walk() {
    let (mut keeper, now) = (keeper_among(3, [1000; 4]), Duration::ZERO);
    let part = Part {
        size: BYTES_AT_ONCE,
        holders: vec![1, 2],
        ..Part::default()
    };
    let disposal = Disposal {
        part: Some(part.clone()),
        ..spare()
    };
    keeper.page_from = None;
    keeper.arrived = [7, 8].into();
    keeper.ask_for_page(now);
    let disposals = vec![disposal; 2];
    let answer = Reply::Disposals(Disposals { disposals });
    let task = keeper.next(now, Done::Answer(answer));
    assert_eq!(task, Task::Work(vec![Job::CheckArrived(7, part)]));
    keeper.next(now, Done::Worked(vec![true]));
    let (store, parts) = (3, vec![7, 8]);
    let asked = Question::MayDelete(MayDelete { store, parts });
    assert_eq!(keeper.ask_for_page(now), Task::Ask(asked));
}

#[test]
fn a_walk_goes_on_while_new_parts_wait_for_their_check() {
    let mut keeper = keeper_among(3, [1000; 4]);
    let job = |id| (Job::CheckArrived(id, Part::default()), None);
    (keeper.jobs, keeper.page_to) = (vec![job(7), job(8)], 99);
    keeper.next(Duration::ZERO, Done::Worked(vec![true]));
    assert_eq!((keeper.page_from, keeper.arrived), (Some(100), [8].into()));
}

#[test]
fn a_store_looks_soon_for_a_missed_copy_unless_it_has_all_or_the_index_is_large() {
    let minutes = |change: fn(&mut Around)| {
        let mut keeper = keeper_that_has_missed_a_part();
        change(&mut keeper.around);
        minutes_until_walk(&mut keeper)
    };
    assert_eq!(minutes(|_| {}), 1);
    assert_eq!(minutes(|it| it.reachable = [1, 3].into()), 1);
    assert_eq!(minutes(|it| it.index.on_two = 0), 60);
    assert_eq!(minutes(|it| it.index.held = [(1, 1), (3, 1)].into()), 60);
    assert_eq!(minutes(|it| it.index.held = [(1, 3_000_000)].into()), 17);
}

#[test]
fn a_drained_store_that_still_runs_does_not_keep_the_others_walking() {
    let minutes = [(1, 9), (1, 0), (4, 0)].map(|(store, copies_of_4)| {
        let mut keeper = keeper_among(store, [1000; 4]);
        keeper.around.stores[3].leaving = true;
        keeper.around.index.held = [(4, copies_of_4)].into();
        keeper.begin_walk_if_due(Duration::ZERO);
        keeper.page_from = None;
        minutes_until_walk(&mut keeper)
    });
    assert_eq!(minutes, [1, 60, 1]);
}

#[test]
fn a_store_that_only_this_one_misses_brings_no_early_walk() {
    let minutes = [1, 4].map(|missed_by| {
        let mut keeper = keeper_among(1, [1000; 4]);
        for witness in &mut keeper.around.stores[..missed_by] {
            witness.missing = vec![5];
        }
        keeper.around.index.held = [(5, 9)].into();
        keeper.missing = [(5, Duration::ZERO)].into();
        keeper.pace.gone = Duration::ZERO;
        keeper.begin_walk_if_due(Duration::ZERO);
        keeper.page_from = None;
        minutes_until_walk(&mut keeper)
    });
    assert_eq!(minutes, [60, 1]);
}

#[test]
fn a_lost_copy_that_nobody_can_replace_brings_fewer_and_fewer_early_walks() {
    let mut keeper = keeper_among(1, [1000; 4]);
    keeper.around.index.held = [(99, 3)].into();
    let walks_in_hour = |keeper: &mut Keeper, hour: u64| {
        let walks = |minute: &u64| {
            let now = Duration::from_mins(hour * 60 + minute);
            keeper.begin_walk_if_due(now);
            let has_begun = keeper.page_from.take().is_some();
            if has_begun {
                keeper.walk_ended = now;
            }
            has_begun
        };
        (0..60).filter(walks).count()
    };
    let walks = [0, 1, 2, 3, 4, 5].map(|hour| walks_in_hour(&mut keeper, hour));
    assert_eq!(walks, [15, 4, 1, 2, 1, 1]);
    keeper.around.stores.pop();
    assert_eq!(walks_in_hour(&mut keeper, 6), 15, "the stores have changed");
}

#[test]
fn damage_that_a_reader_finds_brings_one_early_walk() {
    let mut keeper = keeper_that_has_missed_a_part();
    keeper.around.index.on_two = 0;
    // The disk tells it once.
    for has_new_damage in [true, false] {
        let around = Around {
            has_new_damage,
            ..keeper.around.clone()
        };
        keeper.next(Duration::ZERO, Done::Around(around));
    }
    // Otherwise the loss of store 5 would begin a walk.
    keeper.missing.clear();
    assert_eq!(minutes_until_walk(&mut keeper), 1);
    keeper.page_from = None;
    assert_eq!(minutes_until_walk(&mut keeper), 60);
}

/// Ends a walk at this minute, and returns the minutes until the next one.
fn pause_after_walk(keeper: &mut Keeper, minute: usize, has_succeeded: bool) -> usize {
    (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
    keeper.jobs = vec![(Job::Check(7, Part::default()), Some(Take::default()))];
    keeper.finish_jobs(Duration::from_mins(minute as u64), &[has_succeeded]);
    minutes_until_walk(keeper)
}

#[test]
fn damage_that_cannot_be_repaired_is_read_less_and_less_often() {
    let (mut keeper, mut minute) = (keeper_that_has_missed_a_part(), 0);
    let walk = |has_succeeded| {
        let pause = pause_after_walk(&mut keeper, minute, has_succeeded);
        minute += pause;
        pause
    };
    let pauses = [false, false, false, false, false, false, false, true].map(walk);
    assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 1]);
}

#[test]
fn a_long_pause_needs_many_failed_walks_over_a_long_time() {
    let last_pause = |minutes: Vec<usize>| {
        let mut keeper = keeper_that_has_missed_a_part();
        let fail = |_, minute| pause_after_walk(&mut keeper, minute, false);
        minutes.into_iter().fold(0, fail)
    };
    // While another store leaves, there is a walk in each minute.
    assert_eq!(last_pause((100..108).collect()), 8);
    assert_eq!(last_pause(vec![100, 160]), 2);
}

#[test]
fn the_log_hears_at_once_when_repairs_keep_failing_and_when_that_ends() {
    let mut keeper = keeper_that_has_missed_a_part();
    (keeper.next_report, keeper.report.compared) = (Duration::MAX, true);
    let reported = |has_succeeded| {
        (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
        keeper.jobs = vec![(Job::Copy(7, Part::default(), vec![1]), None)];
        keeper.finish_jobs(Duration::ZERO, &[has_succeeded]);
        let task = keeper.report_if_due(Duration::ZERO);
        keeper.is_report_in_doubt = false;
        match task {
            Task::Send(report) => Some(report.failing),
            _ => None,
        }
    };
    // The first report has the size of the disk.
    let reports = [false, false, false, false, true].map(reported);
    assert_eq!(reports, [Some(false), None, Some(true), None, Some(false)]);
}

#[test]
fn a_file_that_cannot_be_deleted_is_no_failed_repair() {
    let mut keeper = keeper_that_has_missed_a_part();
    (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
    keeper.jobs = vec![(Job::Delete(7), None), (Job::Aside(8, None), None)];
    keeper.finish_jobs(Duration::ZERO, &[false, false]);
    assert_eq!(keeper.failed_walks, 0);
}

#[test]
fn a_repair_that_has_often_failed_is_tried_soon_when_there_is_a_new_source() {
    let minutes = |change: fn(&mut Around)| {
        let mut keeper = keeper_that_has_missed_a_part();
        (keeper.failed_walks, keeper.around.index.damaged) = (4, 2);
        keeper.note_missing_stores(CLOCK_OFFSET);
        let mut around = keeper.around.clone();
        change(&mut around);
        keeper.next(Duration::ZERO, Done::Around(around));
        minutes_until_walk(&mut keeper)
    };
    assert_eq!(minutes(|_| {}), 8);
    assert_eq!(minutes(|it| it.index.damaged = 3), 8);
    assert_eq!(minutes(|it| it.index.damaged = 1), 1);
    assert_eq!(minutes(|it| it.reachable.extend([5])), 1);
}

/// Store 3, whose walk has just ended. Only stores 1 and 2 hold the one part that there is.
fn keeper_that_has_missed_a_part() -> Keeper {
    let mut keeper = keeper_among(3, [1000; 4]);
    keeper.begin_walk_if_due(Duration::ZERO);
    (keeper.page_from, keeper.around.index.on_two) = (None, 1);
    keeper.around.index.held = [(1, 1), (2, 1)].into();
    keeper.walk_ended = CLOCK_OFFSET;
    keeper
}

fn minutes_until_walk(keeper: &mut Keeper) -> usize {
    let rests = |minute: &u64| {
        keeper.begin_walk_if_due(keeper.walk_ended + Duration::from_mins(*minute));
        keeper.page_from.is_none()
    };
    (0..100).take_while(rests).count()
}

#[test]
fn a_page_that_is_scanned_again_does_not_look_like_progress() {
    let mut keeper = keeper_among(3, [1000; 4]);
    let part = Part {
        holders: vec![1, 2, 99],
        ..Part::default()
    };
    for id in [0, 1, 0, 1, 2] {
        keeper.plan_copy(id, part.clone());
    }
    assert_eq!(keeper.shortage.to_replace, 3);
}

#[test]
fn many_copies_that_are_due_for_a_check_do_not_make_one_long_walk() {
    let (minute, pace) = (Duration::from_secs(60), Pace::default());
    let mut keeper = Keeper::new(1, &Started::default(), b"", pace.clone());
    let part = Part {
        size: BYTES_AT_ONCE,
        holders: vec![1],
        ..Part::default()
    };
    let around = Around {
        disk: (1000, 1000),
        ..Around::default()
    };
    // 300 copies are due. The first 100 are damaged, and cannot be repaired.
    let mut unread = vec![pace.read; 300];
    let (mut now, mut done) = (Duration::ZERO, Done::Nothing);
    let (mut walks, mut checked) = (Vec::new(), Vec::new());
    while now < minute * 55 {
        done = match keeper.next(now, done) {
            Task::LookAround => Done::Around(around.clone()),
            Task::Send(_) => Done::Answer(Reply::Done(())),
            Task::Ask(_) => {
                let of = |id| PartOf {
                    id,
                    part: part.clone(),
                };
                let (parts, to) = ((0..300).map(of).collect(), u64::MAX);
                Done::Answer(Reply::Parts(Parts { parts, to }))
            }
            Task::List(..) => {
                let listed = (0..).zip(&unread).map(|(id, &unread)| OnDisk {
                    id,
                    unread,
                    bytes: part.size,
                });
                Done::Disk(listed.collect())
            }
            Task::Work(jobs) => {
                let id = jobs[0].id() as usize;
                now += Duration::from_secs(1);
                if id >= 100 {
                    unread[id] = Duration::ZERO;
                    checked.push(id);
                }
                // A reader finds the last one damaged.
                if id == 105 {
                    unread[299] = Duration::MAX;
                }
                Done::Worked(vec![id >= 100])
            }
            Task::Rest(time) => {
                now += time;
                walks.push(mem::take(&mut checked));
                Done::Nothing
            }
            other => panic!("{other:?}"),
        };
    }
    walks.retain(|checked| !checked.is_empty());
    assert_eq!(Vec::from_iter(walks.iter().map(Vec::len)), [97, 96, 7]);
    assert!(walks[0].contains(&299));
}

#[test]
fn a_copy_that_is_too_short_is_checked_although_it_is_not_due() {
    let mut keeper = keeper_among(1, [1000; 4]);
    keeper.begin_walk(COPIES);
    let part = Part {
        size: 100,
        holders: vec![1, 2, 3],
        ..Part::default()
    };
    keeper.page_to = u64::MAX;
    keeper.page = [1, 2, 3].map(|id| (id, part.clone())).into();
    let unread = Duration::ZERO;
    let disk = [(1, 0), (2, 99), (3, 150)].map(|(id, bytes)| OnDisk { id, unread, bytes });
    let checks = [1, 2].map(|id| Job::Check(id, part.clone()));
    assert_eq!(
        keeper.compare_with_page(Duration::ZERO, &disk),
        Task::Work(checks.into())
    );
}

#[test]
fn any_time_to_replace_a_store_gives_a_usable_pace() {
    for gone in [Duration::ZERO, Duration::MAX] {
        let walk = Pace::replacing_after(gone).walk;
        assert!(!walk.is_zero() && walk <= Pace::default().walk, "{walk:?}");
    }
}

#[test]
fn an_urgent_walk_checks_only_the_spare_copies_that_are_needed() {
    // For how many ids store 3 offers its copy.
    let offered = |limit, holders: [u64; 3], reachable: &[u64]| {
        let mut keeper = keeper_among(3, [1000; 4]);
        keeper.max_reachable_holders = limit;
        keeper.around.reachable = reachable.iter().copied().collect();
        let mut disposal = spare();
        disposal.part.get_or_insert_default().holders = holders.into();
        let jobs = (0..50).filter_map(|id| keeper.job_for_unrecorded(id, disposal.clone()));
        jobs.filter(|(_, offer)| offer.is_some()).count()
    };
    let its_share = offered(COPIES, [1, 2, 4], &[1, 2, 4]);
    assert!(its_share > 0);
    assert_eq!(offered(1, [1, 2, 4], &[1, 2, 4]), 0);
    assert_eq!(offered(1, [1, 2, 4], &[1, 2]), its_share);
    assert_eq!(offered(1, [1, 2, 5], &[1, 2, 4]), 50);
}

#[test]
fn parts_that_are_written_during_a_walk_are_copied_in_the_next_one() {
    let mut keeper = keeper_among(3, [1000, 1000, 1000, 0]);
    let copied = [64, 128].map(|next_id| {
        keeper.around.index.next = next_id;
        keeper.begin_walk(COPIES);
        (keeper.around.index.next, keeper.page_to) = (128, u64::MAX);
        keeper.page = [63, 64].map(|id| (id, part_with_a_lost_copy())).into();
        keeper.compare_with_page(Duration::ZERO, &[]);
        Vec::from_iter(keeper.jobs.drain(..).map(|(job, _)| job.id()))
    });
    assert_eq!(copied, [vec![63], vec![63, 64]]);
}

#[test]
fn the_end_of_the_first_walk_is_reported_at_once() {
    let mut keeper = keeper_among(1, [500; 4]);
    let is_reported = [(); 2].map(|()| {
        keeper.next(Duration::ZERO, Done::Answer(Reply::Done(())));
        (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
        keeper.advance_walk(Duration::ZERO);
        matches!(keeper.report_if_due(Duration::ZERO), Task::Send(it) if it.compared)
    });
    assert_eq!(is_reported, [true, false]);
}

#[test]
fn parts_aside_are_reported_until_the_log_has_recorded_them() {
    let mut keeper = keeper_among(3, [1000; 4]);
    let cases = [
        (false, false),
        (true, false),
        (true, false),
        (true, true),
        (false, true),
    ];
    let is_reported = cases.map(|(on_disk, in_log)| {
        (keeper.around.has_aside, keeper.around.stores[2].has_aside) = (on_disk, in_log);
        let task = keeper.report_if_due(Duration::ZERO);
        keeper.next(Duration::ZERO, Done::Answer(Reply::Done(())));
        matches!(task, Task::Send(it) if it.has_aside == on_disk)
    });
    assert_eq!(is_reported, [true, true, true, false, true]);
}

#[test]
fn the_next_store_helps_one_that_reports_failed_repairs() {
    // How many of 50 parts store 4 copies. Only store 3 could take them instead.
    let copied = |failing: u64, holders: [u64; 3]| {
        let mut keeper = keeper_among(4, [1000; 4]);
        keeper.around.stores[failing as usize - 1].failing = true;
        let mut part = part_with_a_lost_copy();
        part.holders = holders.into();
        (0..50).for_each(|id| keeper.plan_copy(id, part.clone()));
        keeper.jobs.len()
    };
    let its_share = copied(5, [1, 2, 5]);
    assert!(its_share < 50);
    assert_eq!(copied(3, [1, 2, 5]), 50);
    assert_eq!(copied(1, [1, 2, 5]), its_share, "store 1 has its copies");
    assert_eq!(copied(4, [1, 2, 5]), its_share, "it is no help");
    assert_eq!(copied(3, [1, 2, 3]), its_share, "no copy is lost");
}

#[test]
fn the_next_store_helps_one_that_answers_and_does_not_report() {
    let helps = [(0, 3), (1, 3), (1, 2)].map(|(too_late, last_reachable)| {
        let mut keeper = keeper_among(4, [1000; 4]);
        keeper.around.reachable = (1..=last_reachable).collect();
        keeper.around.stores[2].heard = 1;
        keeper.around.stores[3].heard = 1 + REPORT_AGE_MAX_MS + too_late;
        (0..50).for_each(|id| keeper.plan_copy(id, part_with_a_lost_copy()));
        keeper.jobs.len() == 50
    });
    assert_eq!(helps, [false, true, false]);
}

#[test]
fn one_more_store_helps_for_each_that_fails() {
    let mut keeper = keeper_among(4, [1000; 4]);
    keeper.given_up.clear();
    keeper.around.reachable.insert(5);
    (
        keeper.around.stores[2].failing,
        keeper.around.stores[4].failing,
    ) = (true, true);
    let mut part = part_with_a_lost_copy();
    part.holders.pop();
    (0..50).for_each(|id| keeper.plan_copy(id, part.clone()));
    assert_eq!(keeper.jobs.len(), 50);
}

#[test]
fn a_store_that_is_off_the_list_begins_again_at_once() {
    let is_reported = [2, 1].map(|forgotten| {
        let mut keeper = keeper_among(1, [1000; 4]);
        keeper.report_if_due(Duration::ZERO);
        keeper.next(Duration::ZERO, Done::Answer(Reply::Done(())));
        keeper.around.stores.retain(|it| it.id != forgotten);
        matches!(keeper.report_if_due(Duration::ZERO), Task::Send(_))
    });
    assert_eq!(is_reported, [false, true]);
}

#[test]
fn the_next_store_helps_with_a_stuck_repair_of_which_nobody_reports() {
    let mut keeper = keeper_among(4, [1000; 4]);
    keeper.walk_ended = keeper.pace.gone;
    (0..50).for_each(|id| keeper.plan_copy(id, part_with_a_lost_copy()));
    assert_eq!(keeper.jobs.len(), 50);
}
