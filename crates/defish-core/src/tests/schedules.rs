//! For each rule the events that break a store without it. The names are those of `RULES.md`.

use std::assert_matches;
use std::time::Duration;

use state_machine_sdk::stored::{Keys, Program};

use super::rules::{Rule, is_out, prove};
use super::world::*;
use crate::Defish;
use crate::model::*;
use crate::records;

type Checked = Result<(), String>;

fn check(holds: bool, otherwise: &str) -> Checked {
    if holds {
        Ok(())
    } else {
        Err(otherwise.to_owned())
    }
}

fn why(reply: &Reply) -> Option<Why> {
    match reply {
        Reply::Refused(refusal) => Some(refusal.why()),
        _ => None,
    }
}

fn all_read(world: &World, key: &str, tag: u32) -> Checked {
    world.verdict()?;
    match world.read(key)? {
        Some(found) if found == tag => Ok(()),
        found => Err(format!("{key} is {found:?}, and not {tag}")),
    }
}

#[test]
fn bytes_before_names() {
    prove(Rule::BytesBeforeNames, || {
        let mut world = World::new(3, 1);
        world.put("cat", 7);
        (0..3).for_each(|at| world.crash(at));
        (0..3).for_each(|at| world.start(at));
        all_read(&world, "cat", 7)
    });
}

#[test]
fn holders_are_recorded() {
    prove(Rule::HoldersRecorded, || {
        let mut world = World::new(3, 2);
        world.put("cat", 7);
        world.pass(HOUR, 3);
        all_read(&world, "cat", 7)
    });
}

#[test]
fn the_last_holder_stays() {
    prove(Rule::LastHolderStays, || {
        let mut world = World::new(3, 3);
        world.put("cat", 7);
        let id = world.find("cat").file.unwrap().id;
        // One MiB of each copy is damaged, and reading finds it a month later.
        for node in &mut world.nodes {
            node.disk.parts.get_mut(&id).unwrap().tag = 8;
        }
        world.pass(31 * DAY, 1);
        world.pass(HOUR, 5);
        let has_copy = |node: &Node| node.disk.parts.contains_key(&id);
        let is_kept = world.nodes.iter().all(has_copy);
        check(is_kept, "what was left of the file is deleted")?;
        let is_recorded = !world.part(id).unwrap().holders.is_empty();
        check(is_recorded, "the log does not say who has what is left")
    });
}

fn damaged_parts(world: &World) -> u64 {
    crate::index_of(&world.state).damaged
}

/// Three stores have found all copies of "cat" damaged, or gone. Also returns the id of its part.
fn world_without_a_good_copy(are_gone: bool) -> (World, u64) {
    let mut world = World::new(3, 3);
    world.put("cat", 7);
    world.put("dog", 9);
    let id = world.find("cat").file.unwrap().id;
    for node in &mut world.nodes {
        node.disk.parts.get_mut(&id).unwrap().tag = 8;
        node.disk.parts.retain(|it, _| *it != id || !are_gone);
    }
    world.pass(31 * DAY, 1);
    world.pass(HOUR, 5);
    assert_eq!(damaged_parts(&world), 1);
    (world, id)
}

#[test]
fn a_part_counts_as_damaged_until_any_store_has_a_good_copy() {
    for (at, are_gone) in (0..3).flat_map(|at| [(at, false), (at, true)]) {
        let (mut world, id) = world_without_a_good_copy(are_gone);
        let (tag, synced, read) = (7, true, world.now);
        let good = Copy { tag, synced, read };
        world.nodes[at].disk.parts.insert(id, good);
        // Only this store works, so no other one can tell the log.
        world.start(at);
        world.work(at);
        assert_eq!(damaged_parts(&world), 0, "node {at}");
        world.pass(HOUR, 5);
        assert_eq!((damaged_parts(&world), world.good(id)), (0, 3));
        all_read(&world, "cat", 7).unwrap();
    }
}

#[test]
fn a_part_counts_as_damaged_until_its_file_is_replaced_or_deleted() {
    let changes: [fn(&mut World) -> Reply; 2] = [|it| it.put("cat", 5), |it| it.delete("cat")];
    for change in changes {
        let (mut world, _) = world_without_a_good_copy(false);
        change(&mut world);
        assert_eq!(damaged_parts(&world), 0);
        world.pass(HOUR, 5);
        assert_eq!(damaged_parts(&world), 0);
    }
}

#[test]
fn open_tickets_keep_their_bytes() {
    prove(Rule::OpenTicketsKeep, || {
        let mut world = World::new(3, 4);
        let (ticket, path) = (world.ticket(), world.path("cat"));
        let holders: Vec<_> = (0..3).filter_map(|at| world.write(at, ticket, 7)).collect();
        for _ in 0..60 {
            world.pass(HOUR / 2, 1);
            world.order(0, Order::RenewTickets(Ids { ids: vec![ticket] }));
        }
        let reply = world.order(ticket, put_file(path, "", 7, holders));
        check(matches!(reply, Reply::Named(_)), "the upload has failed")?;
        all_read(&world, "cat", 7)
    });
}

#[test]
fn bytes_have_a_folder_of_their_own() {
    prove(Rule::OwnFolder, || {
        let mut world = World::new(3, 5);
        world.put("cat", 7);
        // The nodes give up their identities, and what belonged to these is removed.
        for at in 0..3 {
            world.crash(at);
            if is_out(Rule::OwnFolder) {
                world.nodes[at].disk = Disk::default();
            }
        }
        (0..3).for_each(|at| world.start(at));
        world.pass(MINUTE, 20);
        all_read(&world, "cat", 7)
    });
}

#[test]
fn each_attempt_has_its_own_file() {
    prove(Rule::OwnAttempt, || {
        let mut world = World::new(3, 6);
        let first = world.ticket();
        // The connections of the first attempt hang. The client tries again with other bytes.
        let second = if is_out(Rule::OwnAttempt) {
            first
        } else {
            world.ticket()
        };
        let path = world.path("cat");
        let holders: Vec<_> = (0..3).filter_map(|at| world.write(at, second, 7)).collect();
        world.order(second, put_file(path, "", 7, holders));
        for at in 0..3 {
            world.write(at, first, 6);
        }
        all_read(&world, "cat", 7)?;
        world.pass(HOUR, 4);
        let garbage = world.nodes.iter().any(|node| node.disk.parts.len() > 1);
        check(!garbage, "the first attempt stays on the disks")
    });
}

#[test]
fn a_start_ends_earlier_answers() {
    prove(Rule::StartsCount, || {
        let mut world = World::new(3, 7);
        let (ticket, path) = (world.ticket(), world.path("cat"));
        world.nodes[0].monday = world.nodes[0].disk.clone();
        let holders: Vec<_> = (0..2).filter_map(|at| world.write(at, ticket, 7)).collect();
        // A virtual machine comes back as it was on Monday.
        world.crash(0);
        world.nodes[0].disk = world.nodes[0].monday.clone();
        world.start(0);
        let reply = world.order(ticket, put_file(path.clone(), "", 7, holders.clone()));
        world.verdict()?;
        check(
            why(&reply) == Some(Why::TooFewHolders),
            "one copy was enough",
        )?;
        // The ticket is still open for a third store.
        let third = world.write(2, ticket, 7);
        world.order(
            ticket,
            put_file(path, "", 7, holders.into_iter().chain(third).collect()),
        );
        all_read(&world, "cat", 7)
    });
}

#[test]
fn a_slow_upload_does_not_count_on_stores_that_have_left_meanwhile() {
    prove(Rule::NewHoldersStay, || {
        let mut world = World::new(6, 7);
        let (ticket, path) = (world.ticket(), world.path("cat"));
        let holders = Vec::from_iter((0..3).filter_map(|at| world.write(at, ticket, 7)));
        for holder in &holders {
            let (store, going) = (holder.store, Going::Leaves.into());
            world.order(0, Order::StoreGoes(StoreGoes { store, going }));
        }
        // The index has no part on these stores, so the operator hears that they can be stopped.
        let reply = world.order(ticket, put_file(path, "", 7, holders));
        (0..3).for_each(|at| world.crash(at));
        if why(&reply) == Some(Why::TooFewHolders) {
            world.put("cat", 7);
        }
        all_read(&world, "cat", 7)
    });
}

#[test]
fn an_old_disk_tells_what_it_lacks() {
    let mut world = World::new(4, 8);
    world.nodes[0].monday = world.nodes[0].disk.clone();
    world.put("cat", 7);
    let id = world.find("cat").file.unwrap().id;
    world.crash(0);
    world.nodes[0].disk = world.nodes[0].monday.clone();
    world.start(0);
    assert_eq!(world.good(id), 2);
    world.pass(MINUTE, 20);
    assert_eq!((world.good(id), world.verdict()), (3, Ok(())));
}

#[test]
fn a_spare_copy_waits_for_those_who_start() {
    // With some seeds the fourth store should hold the part, and with others not.
    prove(Rule::HoldersCompared, || {
        (27..35).try_for_each(all_but_one_are_set_back)
    });
}

fn all_but_one_are_set_back(seed: u64) -> Checked {
    let mut world = World::new(4, seed);
    let old: Vec<Disk> = world.nodes.iter().map(|node| node.disk.clone()).collect();
    world.put("cat", 7);
    let (id, read) = (world.find("cat").file.unwrap().id, world.now);
    let copy = Copy {
        tag: 7,
        synced: true,
        read,
    };
    world.nodes[3].disk.parts.insert(id, copy);
    for at in [3, 0, 1, 2] {
        world.crash(at);
        if at < 3 {
            world.nodes[at].disk = old[at].clone();
        }
        world.start(at);
    }
    // The one that was not is the first to look.
    for _ in 0..3 {
        world.now += HOUR;
        world.work(3);
    }
    world.pass(HOUR, 5);
    all_read(&world, "cat", 7)
}

#[test]
fn reports_come_in_order() {
    prove(Rule::ReportsInOrder, || {
        let mut world = World::new(4, 9);
        world.put("cat", 7);
        let id = world.find("cat").file.unwrap().id;
        let holders = world.part(id).unwrap().holders;
        // Node 3 has a copy, too, and asks to be a holder. Nobody knows whether the entry got into the log.
        let read = world.now;
        let copy = Copy {
            tag: 7,
            synced: true,
            read,
        };
        world.nodes[3].disk.parts.insert(id, copy);
        let report = Report {
            by: world.holder(3),
            turn: 1,
            takes: vec![Take {
                part: id,
                instead_of: holders[0],
                holders,
            }],
            ..Report::default()
        };
        // It goes on without it, finds that three others hold the part, and deletes its copy.
        let next = Report {
            takes: Vec::new(),
            turn: 2,
            ..report.clone()
        };
        world.order(0, Order::Report(next));
        world.nodes[3].disk.parts.clear();
        world.order(0, Order::Report(report));
        all_read(&world, "cat", 7)
    });
}

#[test]
fn a_ticket_is_used_once() {
    prove(Rule::TicketsOnce, || {
        let mut world = World::new(3, 10);
        let (ticket, path) = (world.ticket(), world.path("lock"));
        let holders: Vec<_> = (0..3).filter_map(|at| world.write(at, ticket, 7)).collect();
        let entry = Command::entry(ticket, put_file(path.clone(), "*", 7, holders));
        world.log(&entry);
        // The answer is lost, and the gateway asks again.
        let again = world.log(&entry);
        check(
            matches!(again, Reply::Named(_)),
            "the file is there, and its writer hears that it is not his",
        )?;
        // Somebody else removes the file. The entry comes a third time.
        world.delete("lock");
        world.log(&entry);
        check(world.read("lock")?.is_none(), "a deleted file is back")?;
        // A ticket that was closed does nothing any more.
        let closed = world.ticket();
        let holders: Vec<_> = (0..3).filter_map(|at| world.write(at, closed, 8)).collect();
        world.order(closed, Order::CloseTicket(()));
        world.order(closed, put_file(path, "*", 8, holders));
        check(
            world.read("lock")?.is_none(),
            "a closed ticket has named a file",
        )
    });
}

#[test]
fn delete_names_what_it_found() {
    prove(Rule::DeleteById, || {
        let mut world = World::new(3, 11);
        world.put("lock", 1);
        let late = delete(world.path("lock"), world.find("lock").file.unwrap().id);
        world.order(0, late.clone());
        world.put("lock", 2);
        let reply = world.order(0, late);
        all_read(&world, "lock", 2)?;
        check(
            matches!(&reply, Reply::Deleted(it) if it.not_removed == [0]),
            "the answer does not say that it stays",
        )
    });
}

#[test]
fn a_copy_has_parts_of_its_own() {
    prove(Rule::OwnParts, || {
        let mut world = World::new(3, 12);
        world.put("cat", 7);
        let source = world.find("cat").file.unwrap();
        let (ticket, path) = (world.ticket(), world.path("copy"));
        if is_out(Rule::OwnParts) {
            // The index as it would be if the copy had the source's part.
            let place = records::in_bucket(records::FILE, path.created, "copy");
            let bytes = world
                .state
                .get(&records::in_bucket(records::FILE, path.created, "cat"))
                .unwrap();
            state_machine_sdk::stored::Changes::put(&mut world.state, &place, &bytes.unwrap())
                .unwrap();
        } else {
            let tag = world.part(source.id).unwrap().checksums[0];
            let holders: Vec<_> = (0..3)
                .filter_map(|at| world.write(at, ticket, tag))
                .collect();
            world.order(ticket, put_file(path, "", tag, holders));
        }
        world.delete("cat");
        world.pass(HOUR, 4);
        all_read(&world, "copy", 7)
    });
}

#[test]
fn two_holders_are_needed() {
    prove(Rule::TwoHolders, || {
        // Five stores start, and the first is alone for a moment.
        let mut world = World::new(1, 13);
        let reply = world.put("cat", 7);
        check(
            why(&reply) == Some(Why::TooFewHolders),
            "a file has one copy",
        )?;
        world.join();
        world.put("cat", 7);
        all_read(&world, "cat", 7)
    });
    let mut world = World::new(0, 14);
    world.alone = true;
    world.join();
    world.make_bucket("photos");
    assert!(
        matches!(world.put("cat", 7), Reply::Named(_)),
        "a single node works"
    );
}

/// Begins an upload with one part, and returns what completes it.
fn upload(world: &mut World, key: &str, tag: u32) -> (UploadOf, Complete) {
    let path = world.path(key);
    let upload = world.ticket();
    let file = File::default();
    let begun = world.order(
        upload,
        Order::BeginUpload(BeginUpload {
            path: path.clone(),
            file,
        }),
    );
    assert_matches!(begun, Reply::Named(_));
    let of = UploadOf { path, upload };
    put_part(world, &of, tag);
    let complete = complete(of.clone(), "", tag);
    (of, complete)
}

fn put_part(world: &mut World, of: &UploadOf, tag: u32) -> Reply {
    let ticket = world.ticket();
    let holders: Vec<_> = (0..3)
        .filter_map(|at| world.write(at, ticket, tag))
        .collect();
    world.order(ticket, part_of(of.clone(), tag, holders))
}

#[test]
fn a_part_belongs_to_its_upload() {
    prove(Rule::PartsOfUploads, || {
        let mut world = World::new(3, 15);
        let (of, complete) = upload(&mut world, "film", 7);
        // The gateway dies, and its tickets end. Another one completes the upload.
        world.pass(HOUR, 30);
        let ticket = world.ticket();
        let first = world.order(ticket, Order::Complete(complete.clone()));
        world.pass(HOUR, 3);
        all_read(&world, "film", 7)?;
        // The client has not heard of it, tries again, and gives up.
        let ticket = world.ticket();
        check(
            world.order(ticket, Order::Complete(complete)) == first,
            "a second answer differs",
        )?;
        world.order(0, Order::Abort(of));
        world.pass(DAY, 10);
        all_read(&world, "film", 7)
    });
}

#[test]
fn an_upload_is_what_its_client_sent() {
    prove(Rule::PartsByETag, || {
        let mut world = World::new(3, 16);
        let (of, complete) = upload(&mut world, "film", 7);
        // A part comes again with other bytes, late.
        put_part(&mut world, &of, 8);
        let ticket = world.ticket();
        let reply = world.order(ticket, Order::Complete(complete));
        check(
            why(&reply) == Some(Why::InvalidPart),
            "the file has bytes that nobody meant",
        )?;
        // Nobody completes it.
        world.pass(DAY, 10);
        let left = world.nodes.iter().any(|node| !node.disk.parts.is_empty());
        check(!left, "an upload without an end stays for ever")
    });
}

#[test]
fn an_entry_does_a_little() {
    prove(Rule::LittleAtOnce, || {
        let mut world = World::new(3, 17);
        for tag in 0..2500 {
            let (ticket, path) = (world.ticket(), world.path(&tag.to_string()));
            let holders = (0..3).map(|at| world.holder(at)).collect();
            world.order(ticket, put_file(path, "", tag, holders));
            world.broken = None;
        }
        for tag in 0..2500 {
            world.delete(&tag.to_string());
        }
        world.now += DAY;
        let mut wakes = 0;
        while world
            .state
            .first_timer()
            .is_some_and(|(at, _)| at <= world.now)
        {
            let before = world.state.pairs().len();
            let entry = state_machine_sdk::Entry {
                index: 1_000_000 + wakes,
                term: 1,
                log_time: world.now,
                date: std::time::UNIX_EPOCH,
                version: 1,
            };
            Defish.wake(&mut world.state, &entry).unwrap();
            let ended = before - world.state.pairs().len();
            check(ended < 1100, "one entry ends thousands of records")?;
            wakes += 1;
        }
        let parts = records::under(&world.state, &[records::PART], &[records::PART]).count();
        check(parts == 0, "some records never end")
    });
}

#[test]
fn a_bucket_made_anew_is_another() {
    prove(Rule::BucketsByCreation, || {
        let mut world = World::new(3, 18);
        let (ticket, path) = (world.ticket(), world.path("cat"));
        let holders: Vec<_> = (0..3).filter_map(|at| world.write(at, ticket, 7)).collect();
        let old = Path {
            key: String::new(),
            ..path.clone()
        };
        assert_eq!(world.order(0, Order::RemoveBucket(old)), Reply::Done(()));
        world.make_bucket("photos");
        let reply = world.order(ticket, put_file(path, "", 7, holders));
        check(
            why(&reply) == Some(Why::Outdated),
            "the file is said to be written, and is nowhere",
        )?;
        check(
            world.read("cat")?.is_none(),
            "the file is in somebody else's bucket",
        )
    });
}

/// Monday's state is restored on Friday, into a new cluster, while the disks are Friday's.
fn restored(seed: u64) -> World {
    let mut world = World::new(3, seed);
    world.put("monday", 1);
    let state = world.state.clone();
    for day in 2..6 {
        world.put(&format!("day {day}"), day);
    }
    world.state = state;
    world.cluster = b"second";
    (0..3).for_each(|at| world.crash(at));
    (0..3).for_each(|at| world.start(at));
    world
}

#[test]
fn ids_leap_after_a_restore() {
    prove(Rule::IdsLeap, || {
        let mut world = restored(19);
        // Without a leap this gets an id that is on the disks already.
        let reply = world.put("new", 9);
        check(
            matches!(reply, Reply::Named(_)),
            "the new file meets an old one",
        )?;
        world.pass(HOUR, 3);
        all_read(&world, "monday", 1)?;
        all_read(&world, "new", 9)
    });
}

#[test]
fn what_a_restored_log_does_not_know_lies_aside() {
    prove(Rule::StrangersAside, || {
        let mut world = restored(20);
        world.pass(HOUR, 3);
        let aside = world
            .nodes
            .iter()
            .filter(|node| !node.disk.aside.is_empty());
        check(aside.count() == 3, "four days of files are deleted")?;
        let entered = world
            .nodes
            .iter()
            .all(|node| node.disk.cluster == b"second");
        check(entered, "a store does not enter the new cluster")?;
        // Only once: later garbage is garbage.
        let ticket = world.ticket();
        world.write(0, ticket, 3);
        world.pass(HOUR, 4);
        check(
            !world.nodes[0].disk.aside.contains(&ticket),
            "garbage is kept",
        )?;
        check(
            !world.nodes[0].disk.parts.contains_key(&ticket),
            "garbage stays",
        )
    });
}

/// All logs are set back to Monday, and the disks are not. The cluster keeps its id. The third store is still off. Also returns the ids
/// of the files that the log has lost.
fn set_back(seed: u64) -> (World, Vec<u64>) {
    let mut world = World::new(3, seed);
    world.put("monday", 1);
    let state = world.state.clone();
    let mut lost = Vec::new();
    for tag in 2..10 {
        world.put("later", tag);
        lost.push(world.find("later").file.unwrap().id);
    }
    world.state = state;
    (0..3).for_each(|at| world.crash(at));
    (0..2).for_each(|at| world.start(at));
    (world, lost)
}

#[test]
fn a_log_that_was_set_back_gives_no_id_that_is_on_a_disk() {
    prove(Rule::NewerIdsSkipped, || {
        let (mut world, _) = set_back(31);
        let is_named = matches!(world.put("new", 99), Reply::Named(_));
        check(is_named, "the new file meets an old one")
    });
}

#[test]
fn a_disk_that_is_newer_than_the_log_keeps_its_files_however_late_it_starts() {
    for rule in [Rule::NewerAside, Rule::NewerIdsSkipped] {
        prove(rule, || {
            let (mut world, lost) = set_back(32);
            for tag in 20..40 {
                world.put("new", tag);
            }
            // A second set-back, after the first two stores have finished with the first one.
            world.pass(HOUR, 3);
            let state = world.state.clone();
            world.put("lost too", 40);
            world.state = state;
            (0..3).for_each(|at| world.start(at));
            let ranges = crate::index_of(&world.state).skipped.len();
            check(ranges == 2, "the ids do not leap twice")?;
            world.pass(HOUR, 3);
            for node in &world.nodes {
                let is_kept = lost.iter().all(|id| node.disk.aside.contains(id));
                check(is_kept, "the newer files are deleted")?;
                check(node.disk.cluster == b"first", "a store does not finish")?;
            }
            all_read(&world, "monday", 1)?;
            all_read(&world, "new", 39)?;
            // Only once.
            world.start(2);
            check(world.nodes[2].disk.cluster == b"first", "it begins again")
        });
    }
}

/// Two stores have moved their newer files aside, or are about to, when the log is set back again. The third one starts only afterwards.
#[test]
fn files_that_lie_aside_make_the_ids_leap_again() {
    for hours in [0, 3] {
        let mut world = World::new(3, 34);
        let state = world.state.clone();
        world.put("later", 1);
        let lost = world.find("later").file.unwrap().id;
        world.crash(2);
        for _ in 0..2 {
            world.state = state.clone();
            (0..2).for_each(|at| world.start(at));
            world.pass(HOUR, hours);
        }
        assert!(crate::index_of(&world.state).next > crate::limits::LEAP);
        world.start(2);
        world.pass(HOUR, 3);
        assert!(world.nodes[2].disk.aside.contains(&lost));
    }
}

/// After each set-back, another store starts first, and has the same newest file. A new store helps it to take a file.
#[test]
fn two_set_backs_to_the_same_copy_give_different_ids() {
    prove(Rule::RandomLeap, || {
        let mut world = World::new(3, 33);
        let state = world.state.clone();
        world.put("later", 1);
        let mut first_id_with = |first| {
            world.state = state.clone();
            (0..world.nodes.len()).for_each(|at| world.crash(at));
            world.start(first);
            world.join();
            world.put("new", 2);
            world.find("new").file.unwrap().id
        };
        let distance = first_id_with(0).abs_diff(first_id_with(1));
        check(distance > 1 << 20, "both times give the same ids")
    });
}

#[test]
fn the_files_of_another_cluster_lie_aside() {
    prove(Rule::StrangersAside, || {
        // All logs are lost, and people found another cluster on the same disks.
        let mut lost = World::new(3, 28);
        for tag in 0..40 {
            lost.put(&tag.to_string(), tag);
        }
        let mut world = World::new(0, 29);
        world.cluster = b"second";
        for old in lost.nodes {
            world.nodes.push(Node::default());
            world.nodes.last_mut().unwrap().disk = old.disk;
            world.start(world.nodes.len() - 1);
        }
        world.pass(MINUTE, 2);
        world.make_bucket("photos");
        for tag in 50..60 {
            world.put(&tag.to_string(), tag);
        }
        world.pass(HOUR, 3);
        let kept = world.nodes.iter().all(|node| node.disk.aside.len() == 40);
        check(kept, "the only bytes of the lost cluster are deleted")?;
        all_read(&world, "50", 50)
    });
}

/// The nodes have founded an empty cluster, and taken a file, before the snapshot is restored. That file has the id of an old one.
#[test]
fn a_part_of_another_cluster_is_not_taken_for_a_recorded_one() {
    // The old file is deleted after so many steps of the keepers.
    for deleted_after in [None, Some(0), Some(8), Some(12)] {
        let (mut world, mut other) = (World::new(3, 30), World::new(3, 30));
        world.put("old", 1);
        other.put("new", 2);
        let id = world.find("old").file.unwrap().id;
        assert_eq!(other.find("new").file.unwrap().id, id);
        world.cluster = b"second";
        for at in 0..3 {
            world.nodes[at].disk = other.nodes[at].disk.clone();
            // A full disk deletes the parts of deleted files early.
            world.nodes[at].filler = DISK * at as u64 / 2;
            world.start(at);
        }
        if let Some(steps) = deleted_after {
            (0..3 * steps).for_each(|step| world.step(step % 3));
            world.delete("old");
        }
        world.pass(MINUTE, 3);
        let damaged = crate::index_of(&world.state).damaged;
        assert!(
            deleted_after.is_some() || damaged == 1,
            "the loss is hidden"
        );
        world.pass(HOUR, 3);
        let is_done = |it: &Node| it.disk.aside.contains(&id) && it.disk.cluster == b"second";
        assert!(world.nodes.iter().all(is_done), "the new file is not kept");
        world.verdict().unwrap();
    }
}

/// The holders have another cluster's part under the id, and a store that is no holder has the only right copy.
#[test]
fn a_spare_copy_waits_until_the_holders_have_identified_theirs() {
    for seed in 40..60 {
        let mut world = World::new(4, seed);
        world.put("old", 1);
        let id = world.find("old").file.unwrap().id;
        world.nodes[3].disk.parts = world.nodes[0].disk.parts.clone();
        world.cluster = b"second";
        for node in &mut world.nodes[..3] {
            node.disk.parts.get_mut(&id).unwrap().tag = 2;
        }
        (0..4).for_each(|at| world.start(at));
        // After each step of the holders, the other store does all that it may.
        for _ in 0..100 {
            world.now += MINUTE;
            (0..3).for_each(|at| world.step(at));
            world.start(3);
            world.work(3);
        }
        world.pass(HOUR, 3);
        all_read(&world, "old", 1).unwrap();
    }
}

#[test]
fn a_part_that_vanishes_does_not_keep_a_disk_foreign() {
    let mut world = World::new(3, 31);
    let ticket = world.ticket();
    world.write(0, ticket, 1);
    world.nodes[0].disk.cluster = b"other".to_vec();
    world.start(0);
    world.pass(MINUTE, 3);
    assert_eq!(world.nodes[0].disk.cluster, MIXED, "the ticket is open");
    world.nodes[0].disk.parts.clear();
    world.pass(HOUR, 3);
    assert_eq!(world.nodes[0].disk.cluster, world.cluster);
}

#[test]
fn a_store_that_has_lost_its_mark_is_replaced_also_in_a_small_cluster() {
    let mut world = World::new(2, 32);
    world.put("cat", 7);
    world.nodes[0].disk.mark = 0;
    world.start(0);
    world.pass(HOUR, 3);
    let mut stores = Vec::from_iter(world.nodes.iter().map(|it| it.disk.mark));
    stores.sort_unstable();
    let holders = Vec::from_iter(crate::index_of(&world.state).held.into_keys());
    assert_eq!(holders, stores);
    all_read(&world, "cat", 7).unwrap();
}

#[test]
fn room_is_left() {
    prove(Rule::RoomIsLeft, || {
        let mut world = World::new(4, 21);
        for tag in 0..80 {
            world.put(&tag.to_string(), tag);
        }
        world.pass(HOUR, 3);
        // One of four stores is gone for good. The others have no room for all of its parts.
        world.nodes[1].filler = DISK / 4;
        world.crash(0);
        world.pass(MINUTE, 90);
        let full = world
            .nodes
            .iter()
            .filter(|node| node.up)
            .any(|node| node.free() < DISK / 10);
        check(!full, "a disk is full, and nobody can delete anything")?;
        all_read(&world, "1", 1)
    });
}

#[test]
fn what_was_deleted_makes_room() {
    let mut world = World::new(3, 28);
    world.put("cat", 7);
    world.pass(MINUTE, 3);
    world.delete("cat");
    world.pass(MINUTE, 3);
    let full = |world: &World| world.nodes.iter().all(|node| node.disk.parts.len() == 1);
    assert!(full(&world), "somebody may be reading it");
    for node in &mut world.nodes {
        node.filler = DISK / 100 * 85;
    }
    world.pass(MINUTE, 3);
    assert!(!full(&world), "the disks are full of what was deleted");
}

#[test]
fn what_cannot_be_read_is_there() {
    prove(Rule::UnreadableIsNoAbsence, || {
        let mut world = World::new(3, 22);
        world.put("cat", 7);
        (0..3).for_each(|at| world.nodes[at].up = false);
        check(
            world.read("cat").is_err(),
            "a client takes the file for deleted, and backs up its absence",
        )
    });
}

#[test]
fn a_store_leaves_when_it_is_empty() {
    let mut world = World::new(4, 23);
    for tag in 0..20 {
        world.put(&tag.to_string(), tag);
    }
    let store = world.nodes[0].disk.mark;
    let going = Going::Leaves.into();
    world.order(0, Order::StoreGoes(StoreGoes { store, going }));
    world.pass(Duration::from_secs(600), 6);
    let index: Index = records::get(&world.state, records::INDEX).unwrap().unwrap();
    assert!(!index.held.contains_key(&store), "{index:?}");
    assert_eq!(index.held.values().sum::<u64>(), 60);
    assert!(
        world.nodes[0].disk.parts.is_empty(),
        "it keeps what nobody needs"
    );
    for tag in 0..20 {
        assert_eq!(all_read(&world, &tag.to_string(), tag), Ok(()));
    }
}

#[test]
fn a_store_that_comes_takes_its_share() {
    let mut world = World::new(3, 24);
    for tag in 0..60 {
        world.put(&tag.to_string(), tag);
    }
    let new = world.join();
    world.pass(HOUR, 3);
    let share = world.nodes[new].disk.parts.len();
    assert!((30..=60).contains(&share), "{share} of 60 parts");
    let copies: usize = world.nodes.iter().map(|node| node.disk.parts.len()).sum();
    assert_eq!((copies, world.verdict()), (180, Ok(())));
}

#[test]
fn a_store_that_is_gone_is_replaced_after_a_while() {
    let mut world = World::new(6, 25);
    world.put("cat", 7);
    world.pass(HOUR, 3);
    let id = world.find("cat").file.unwrap().id;
    let held = |world: &World| {
        let holders = world.part(id).unwrap().holders;
        let is_up = |holder: &&u64| {
            world
                .nodes
                .iter()
                .any(|node| node.up && node.disk.mark == **holder)
        };
        holders.iter().filter(is_up).count()
    };
    let holds: Vec<usize> = (0..6)
        .filter(|at| world.nodes[*at].disk.parts.contains_key(&id))
        .collect();
    world.crash(holds[0]);
    world.pass(MINUTE, 9);
    assert_eq!(held(&world), 2, "it may come back");
    world.pass(MINUTE, 5);
    assert_eq!(held(&world), 3);
    world.start(holds[0]);
    world.pass(HOUR, 3);
    // Now two at once: that is a switch rather than two disks.
    let holds: Vec<usize> = (0..6)
        .filter(|at| world.nodes[*at].disk.parts.contains_key(&id))
        .collect();
    world.crash(holds[0]);
    world.crash(holds[1]);
    world.pass(MINUTE, 55);
    assert_eq!(held(&world), 1, "they may come back");
    world.pass(MINUTE, 15);
    assert_eq!((held(&world), world.verdict()), (3, Ok(())));
}

#[test]
fn parts_that_a_client_does_not_want_go() {
    let mut world = World::new(3, 26);
    let (of, mut complete) = upload(&mut world, "film", 1);
    for number in 1..5 {
        let ticket = world.ticket();
        let holders: Vec<_> = (0..3)
            .filter_map(|at| world.write(at, ticket, number))
            .collect();
        let Order::PutPart(mut put) = part_of(of.clone(), number, holders) else {
            unreachable!()
        };
        put.part.number = number;
        put.part.size = 5 << 20;
        put.checksums = vec![number; 5];
        assert_matches!(world.order(ticket, Order::PutPart(put)), Reply::Named(_));
    }
    let wanted = [1_u32, 3, 4].map(|number| UploadPart {
        number,
        etag: number.to_string(),
        ..UploadPart::default()
    });
    complete.parts = wanted.iter().rev().cloned().collect();
    let ticket = world.ticket();
    let reply = world.order(ticket, Order::Complete(complete.clone()));
    assert_eq!(why(&reply), Some(Why::InvalidPartOrder));
    complete.parts = wanted.to_vec();
    let ticket = world.ticket();
    world.order(ticket, Order::Complete(complete));
    world.pass(HOUR, 3);
    let found = world.find("film");
    assert_eq!(found.manifest.unwrap().sizes, [5 << 20; 3]);
    assert!(world.nodes.iter().all(|node| node.disk.parts.len() == 3));
    world.delete("film");
    world.pass(HOUR, 4);
    assert!(world.nodes.iter().all(|node| node.disk.parts.is_empty()));
}

#[test]
fn the_only_copy_is_copied_as_soon_as_it_is_back() {
    let mut world = World::new(4, 1);
    world.put("cat", 7);
    (0..3).for_each(|at| world.crash(at));
    world.pass(HOUR, 3);
    assert!(world.nodes[3].disk.parts.is_empty());
    world.start(0);
    world.pass(MINUTE, 2);
    world.crash(0);
    all_read(&world, "cat", 7).unwrap();
}

/// Twenty files on so many stores. Then the first store dies, and the fourth fails to make copies.
fn with_a_store_that_cannot_copy(stores: usize) -> World {
    let mut world = World::new(stores, 30);
    (0..20).for_each(|tag| drop(world.put(&tag.to_string(), tag)));
    world.pass(HOUR, 3);
    world.crash(0);
    world.nodes[0].disk.parts.clear();
    world.nodes[3].cannot_copy = true;
    world
}

/// How many of the twenty files have three good copies.
fn whole_files(world: &World) -> usize {
    let id = |tag: u32| world.find(&tag.to_string()).file.unwrap().id;
    (0..20).filter(|tag| world.good(id(*tag)) == 3).count()
}

#[test]
fn a_repair_that_has_failed_is_soon_tried_again() {
    let mut world = with_a_store_that_cannot_copy(4);
    world.pass(MINUTE, 15);
    assert!(whole_files(&world) < 20);
    world.nodes[3].cannot_copy = false;
    world.pass(MINUTE, 3);
    assert_eq!((whole_files(&world), world.verdict()), (20, Ok(())));
}

#[test]
fn another_store_repairs_what_the_preferred_one_does_not() {
    let mut world = with_a_store_that_cannot_copy(6);
    world.pass(MINUTE, 12);
    assert!(whole_files(&world) < 20, "the preferred one comes first");
    world.pass(MINUTE, 25);
    assert_eq!((whole_files(&world), world.verdict()), (20, Ok(())));
}

#[test]
fn a_store_can_leave_while_another_cannot_copy() {
    let mut world = World::new(6, 30);
    (0..20).for_each(|tag| drop(world.put(&tag.to_string(), tag)));
    world.pass(HOUR, 3);
    world.nodes[3].cannot_copy = true;
    let (store, going) = (world.nodes[0].disk.mark, Going::Leaves.into());
    world.order(0, Order::StoreGoes(StoreGoes { store, going }));
    world.pass(MINUTE, 2);
    let is_empty = |world: &World| world.nodes[0].disk.parts.is_empty();
    assert!(!is_empty(&world), "the preferred one comes first");
    world.pass(MINUTE, 25);
    assert!(is_empty(&world));
    assert_eq!((whole_files(&world), world.verdict()), (20, Ok(())));
}

#[test]
fn a_restored_log_finds_the_parts_that_have_moved_since() {
    let mut world = World::new(3, 31);
    world.put("monday", 1);
    let state = world.state.clone();
    // All three machines are replaced.
    for old in 0..3 {
        world.join();
        world.crash(old);
        world.pass(HOUR, 3);
    }
    (world.state, world.cluster) = (state, b"second");
    (3..6).for_each(|at| world.start(at));
    world.pass(HOUR, 3);
    assert_eq!(all_read(&world, "monday", 1), Ok(()));
}

#[test]
fn a_part_of_another_cluster_is_not_taken_for_one_with_its_id() {
    let mut lost = World::new(3, 32);
    (0..5).for_each(|tag| drop(lost.put(&tag.to_string(), tag)));
    // The new cluster gives the same ids. One is an open ticket, and another is a file on new machines.
    let mut world = World::new(0, 33);
    world.cluster = b"second";
    world.join();
    world.join();
    world.nodes.push(Node::default());
    world.nodes[2].disk = lost.nodes[0].disk.clone();
    world.start(2);
    world.make_bucket("photos");
    let open = world.ticket();
    world.put("new", 9);
    let named = world.find("new").file.unwrap().id;
    let old = &world.nodes[2].disk.parts;
    assert!(old.contains_key(&open) && old[&named].tag != 9);
    world.pass(MINUTE, 2);
    world.pass(HOUR, 3);
    assert_eq!(world.nodes[2].disk.aside.len(), 5);
    assert_eq!((world.good(named), world.verdict()), (3, Ok(())));
}

#[test]
fn a_store_that_has_missed_an_upload_copies_it_within_minutes() {
    for stores in [3, 5] {
        let mut world = World::new(stores, 34);
        world.pass(MINUTE, 2);
        // The third store was cut off for a moment, or has started again while the bytes came.
        let id = world.ticket();
        let holders = (0..2).filter_map(|at| world.write(at, id, 7)).collect();
        world.order(id, put_file(world.path("cat"), "", 7, holders));
        assert_eq!(world.good(id), 2);
        world.pass(MINUTE, 2);
        assert_eq!((world.good(id), world.verdict()), (3, Ok(())));
    }
}

/// The new store may not know yet that the third one is lost. Then it replaces a holder that runs, after that one has ended its walk.
#[test]
fn a_store_that_joins_does_not_delay_a_repair() {
    for seed in 0..60 {
        let mut world = World::new(3, seed);
        for tag in 0..20 {
            world.put(&tag.to_string(), tag);
        }
        world.pass(MINUTE, 3);
        world.crash(2);
        world.pass(MINUTE, seed as usize % 3 * 8);
        let new = world.join();
        (0..seed / 3 % 10 * 2).for_each(|_| world.step(new));
        if seed < 30 {
            let (store, going) = (world.nodes[2].disk.mark, Going::Leaves.into());
            world.order(0, Order::StoreGoes(StoreGoes { store, going }));
        }
        world.pass(MINUTE, 15);
        let held = crate::index_of(&world.state).held;
        assert_eq!(held.get(&world.nodes[2].disk.mark), None, "seed {seed}");
        assert_eq!(world.verdict(), Ok(()), "seed {seed}");
    }
}
