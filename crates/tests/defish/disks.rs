//! Disks that fail or are too small, and what the operator hears of them.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;

use crate::clients::new_key;
use crate::cluster::Process;
use crate::disk::NodeDisk;
use crate::files::{Files, SOON, defish, have_copies};
use crate::s3::{Client, Request};

fn is_called_full(files: &Files, node: &str) -> bool {
    let warning = format!("LOOK: the disk of {node}");
    files.says(1, &["status"]).contains(&warning)
}

/// Lets a node run with the functions of a file of C in the place of those of the system.
pub fn preload(files: &mut Files, node: usize, name: &str) {
    let library = tests::compile_for_preload(&format!("defish/{name}.c"), &files.cluster.folder());
    files
        .cluster
        .set_for(node, "LD_PRELOAD", library.to_str().unwrap());
}

/// Starts three nodes, and the third with [`preload`]. Also returns the path in its `variable`: the fault begins when that file exists.
fn with_bad_third_disk(name: &str, variable: &str) -> (Files, String) {
    let mut files = Files::new(3);
    let switch = files.file("bad-disk");
    preload(&mut files, 3, name);
    files.cluster.set_for(3, variable, &switch);
    files.start();
    (files, switch)
}

#[test]
fn copies_whose_dates_cannot_be_set_are_judged_by_their_bytes() {
    let mut files = Files::new(1);
    preload(&mut files, 1, "failing_dates");
    files.start();
    let here = files.file("here");
    for name in ["good", "bad"] {
        std::fs::write(&here, name.repeat(1000)).unwrap();
        files.says(1, &["put", &here, &format!("photos/{name}")]);
    }
    let copy_of = |name: &[u8]| {
        let parts = files.cluster.data(1).join("files/parts").read_dir();
        let mut parts = parts.unwrap().map(|it| it.unwrap().path());
        let path = parts.find(|it| std::fs::read(it).unwrap().starts_with(name));
        File::options().write(true).open(path.unwrap()).unwrap()
    };
    // The good copy is due for its check. The bad one is checked only because a reader finds the damage.
    copy_of(b"good").set_modified(UNIX_EPOCH).unwrap();
    copy_of(b"bad").write_all(b"rot").unwrap();
    assert!(!files.run(1, &["get", "photos/bad", &here]).status.success());
    let damaged = files.cluster.eventually("both are checked", 2 * SOON, |_| {
        Some(files.says(1, &["ls", "--damaged"])).filter(|it| !it.is_empty())
    });
    assert_eq!(damaged, "photos/bad\n");
    files.cluster.eventually("its log says why", SOON, |it| {
        let log = it.log(1, Process::StateMachine);
        log.contains("cannot set the date").then_some(())
    });
}

#[test]
fn a_bad_sector_among_the_bytes_of_a_copy_does_not_hide_its_name() {
    let files = Files::started(1);
    let (here, saved, data) = (
        files.file("here"),
        files.file("saved"),
        files.cluster.data(1),
    );
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat"]);
    let library = tests::compile_for_preload("defish/bad_sector.c", &files.cluster.folder());
    let mut rescue = files.command(
        1,
        &[
            "rescue",
            "--copies-of",
            "photos/cat",
            data.to_str().unwrap(),
            &saved,
        ],
    );
    let said =
        String::from_utf8(rescue.env("LD_PRELOAD", library).output().unwrap().stdout).unwrap();
    assert!(said.contains("1 copy with such a name"), "{said}");
}

#[test]
fn status_warns_of_a_repair_that_always_fails_until_the_cause_is_removed() {
    let mut files = Files::new(3);
    preload(&mut files, 3, "failing_dates");
    let hurried = format!("{} --replace-after 1", defish().display());
    files
        .cluster
        .set_for(3, "LEEKY_STATE_MACHINE_COMMAND", &hurried);
    files.start();
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    for copy in files
        .cluster
        .data(3)
        .join("files/parts")
        .read_dir()
        .unwrap()
    {
        std::fs::write(copy.unwrap().path(), "rot").unwrap();
    }
    files.says(3, &["get", "photos/cat.jpg", &here]);
    let warns = |files: &Files| files.says(1, &["status"]).contains("LOOK: n3 fails");
    files
        .cluster
        .eventually("status warns", 2 * SOON, |_| warns(&files).then_some(()));

    files.cluster.kill(3);
    files.cluster.set_for(3, "LD_PRELOAD", "");
    files.cluster.start(3);
    files
        .cluster
        .eventually("it is repaired", SOON, |it| have_copies(it, 3).ok());
    assert!(!warns(&files));
}

#[test]
fn a_copy_with_a_bad_sector_at_its_end_is_repaired() {
    let mut files = Files::new(3);
    preload(&mut files, 3, "bad_last_page");
    files.start();
    let here = files.file("here");
    std::fs::write(&here, vec![7; (1 << 20) + 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let parts = files.cluster.data(3).join("files/parts");
    let copy = parts.read_dir().unwrap().next().unwrap().unwrap().path();
    let good = std::fs::read(&copy).unwrap();
    let file = File::options().write(true).open(&copy).unwrap();
    file.write_all_at(b"rot", (1 << 20) + 4500).unwrap();
    files.says(3, &["get", "photos/cat.jpg", &here]);
    let is_repaired = |_: &_| (std::fs::read(&copy).unwrap() == good).then_some(());
    files.cluster.eventually("the repair", SOON, is_repaired);
}

#[test]
fn a_download_leaves_a_slow_disk_for_another_holder() {
    const BLOCKS: usize = 16;
    let (files, slow_disk) = with_bad_third_disk("slow_disk", "SLOW_DISK");
    let here = files.file("here");
    std::fs::write(&here, vec![7; BLOCKS << 20]).unwrap();
    files.says(1, &["put", &here, "photos/film"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    std::fs::write(&slow_disk, "").unwrap();
    files.says(3, &["get", "photos/film", &here]);
    let count = std::fs::read(slow_disk).unwrap().len();
    assert!((1..BLOCKS).contains(&count), "{count}");
}

#[test]
fn a_client_that_gives_up_on_a_slow_disk_gets_another_holder_next_time() {
    let (files, slow_disk) = with_bad_third_disk("slow_disk", "SLOW_DISK");
    let here = files.file("here");
    std::fs::write(&here, vec![7; 1 << 20]).unwrap();
    files.says(1, &["put", &here, "photos/film"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let (at, key) = ((files.cluster.node(3).ip, 6006).into(), new_key(&files, 3));
    std::fs::write(&slow_disk, "").unwrap();
    // The disk needs two seconds.
    let mut client = Client::new(at, key, Duration::from_millis(1500));
    files.cluster.eventually("it gets the file", SOON, |it| {
        let get = Request {
            method: "GET",
            path: "/photos/film",
            ..Request::default()
        };
        let answer = it.block_on(client.ask(get));
        answer.ok().filter(|it| it.status == 200)
    });
}

#[test]
fn a_client_that_gives_up_on_two_disks_that_hang_gets_other_stores_next_time() {
    let mut files = Files::new(5);
    let (slow_disk, here) = (files.file("bad-disk"), files.file("here"));
    for node in [4, 5] {
        preload(&mut files, node, "slow_disk");
        files.cluster.set_for(node, "SLOW_DISK", &slow_disk);
        files.cluster.set_for(node, "SLOW_DISK_SECONDS", "120");
    }
    files.start();
    std::fs::write(&here, "").unwrap();
    files.says(1, &["put", &here, "photos/first"]);
    let (at, key) = ((files.cluster.node(1).ip, 6006).into(), new_key(&files, 1));
    let put = async |_| {
        let put = Request {
            method: "PUT",
            path: "/photos/cat.jpg",
            body: &[7; 5000],
            ..Request::default()
        };
        // The node itself waits for 60 s.
        let mut client = Client::new(at, key.clone(), Duration::from_secs(15));
        client.ask(put).await.map(|it| it.status).ok()
    };
    // Three of ten files have two of their copies on these disks.
    let put_many = || files.cluster.block_on(join_all((0..64).map(put)));
    std::fs::write(&slow_disk, "").unwrap();
    assert!(put_many().contains(&None));
    // Clients pause before they try again. No answer shows when the node has noticed the closed connections.
    let try_again = |_| {
        std::thread::sleep(Duration::from_secs(1));
        put_many() == [Some(200); 64]
    };
    assert!((0..2).any(try_again));
}

/// On FUSE, a sync of the whole file system or of a folder may do nothing. tmpfs stands in for it here.
#[test]
fn on_an_unknown_file_system_each_part_is_synced_before_and_after_it_gets_its_name() {
    let (mut files, memory) = (Files::new(1), tempfile::tempdir_in("/dev/shm").unwrap());
    let (notes, here) = (files.file("syncs"), files.file("here"));
    let (data, folder) = (files.cluster.data(1), memory.path().join("files"));
    std::fs::create_dir_all(&data).unwrap();
    std::fs::create_dir(&folder).unwrap();
    std::os::unix::fs::symlink(folder, data.join("files")).unwrap();
    preload(&mut files, 1, "failing_sync");
    files.cluster.set("SYNCS_FAIL_WHILE", &files.file("never"));
    files.cluster.set("SYNCS_NOTED_IN", &notes);
    files.start();
    std::fs::write(&here, "").unwrap();
    files.says(1, &["put", &here, "photos/first"]);
    let (at, key) = ((files.cluster.node(1).ip, 6006).into(), new_key(&files, 1));
    let put = async |_| {
        let put = Request {
            method: "PUT",
            path: "/photos/cat.jpg",
            body: &[7; 5000],
            ..Request::default()
        };
        let answer = Client::new(at, key.clone(), SOON).ask(put).await;
        answer.unwrap().status
    };
    let statuses = files.cluster.block_on(join_all((0..64).map(put)));
    assert_eq!(statuses, [200; 64]);
    let notes = std::fs::read_to_string(notes).unwrap();
    let syncs = ["1", "2"].map(|names| notes.matches(names).count());
    assert_eq!(syncs, [64, 64]);
}

/// Makes both syncs fail. A warning then shows that the program has tried the sync.
#[test]
fn the_addresses_of_nodes_and_the_name_of_a_download_are_synced() {
    let mut files = Files::new(1);
    let (here, folder) = (files.file("here"), files.cluster.folder());
    std::fs::write(&here, "meow").unwrap();
    let addresses = files.cluster.data(1).join("raft/addresses.next");
    preload(&mut files, 1, "failing_sync");
    files.cluster.set("SYNCS_FAIL_WHILE", "/");
    files
        .cluster
        .set("SYNCS_FAIL_OF", addresses.to_str().unwrap());
    files.start();
    // The syncs of parts fail, too. But such a small file is kept in the log.
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let mut get = files.command(1, &["get", "photos/cat.jpg", "back"]);
    let library = tests::compile_for_preload("defish/failing_sync.c", &folder);
    get.current_dir(&folder).env("LD_PRELOAD", library);
    get.env("SYNCS_FAIL_WHILE", "/");
    let got = get.env("SYNCS_FAIL_OF", &folder).output().unwrap();
    let warns = String::from_utf8_lossy(&got.stderr).contains("a power cut can undo that");
    assert!(got.status.success() && warns, "{got:?}");
    files.cluster.eventually("raft warns", SOON, |cluster| {
        let log = cluster.log(1, Process::Raft);
        log.find("could not be saved: Input/output error")
    });
}

#[test]
fn a_rescue_syncs_each_file_system_that_gets_a_file() {
    let (files, other_disk) = (Files::started(1), tempfile::tempdir_in("/dev/shm").unwrap());
    let (here, folder) = (files.file("here"), files.cluster.folder());
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    std::fs::create_dir(folder.join("out")).unwrap();
    std::os::unix::fs::symlink(other_disk.path(), folder.join("out/photos")).unwrap();
    let data = files.cluster.data(1);
    let mut rescue = files.command(1, &["rescue", data.to_str().unwrap(), "out"]);
    let library = tests::compile_for_preload("defish/failing_sync.c", &folder);
    rescue.current_dir(&folder).env("LD_PRELOAD", library);
    rescue.env("SYNCS_FAIL_WHILE", "/");
    rescue.env("SYNCS_FAIL_OF", other_disk.path());
    let ran = rescue.output().unwrap();
    let warns = String::from_utf8_lossy(&ran.stderr).contains("keep the old disks");
    assert!(!ran.status.success() && warns, "{ran:?}");
}

#[test]
fn the_metrics_name_the_store_for_which_uploads_wait() {
    let mut files = Files::new(3);
    let (slow_disk, here) = (files.file("bad-disk"), files.file("here"));
    preload(&mut files, 3, "slow_disk");
    files.cluster.set_for(3, "SLOW_DISK", &slow_disk);
    // An upload waits only when the buffers of its connection are full. They hold up to 40 MiB, and a busy machine fills them slowly.
    // So the disk hangs until the upload gives up its store.
    files.cluster.set_for(3, "SLOW_DISK_SECONDS", "60");
    files.start();
    std::fs::write(&slow_disk, "").unwrap();
    std::fs::write(&here, vec![7; 64 << 20]).unwrap();
    let slow = files.s3(3).replace("http://", "");
    files.cluster.eventually("it stands out", 2 * SOON, |_| {
        files.says(1, &["put", &here, "photos/film"]);
        let metrics = files.metrics(1);
        let seconds = |store: &str| -> f64 {
            let name = format!("defish_upload_wait_seconds_total{{store=\"{store}");
            let lines = metrics.lines().filter(|it| it.starts_with(&name));
            lines
                .filter_map(|it| it.split_once(' ')?.1.parse::<f64>().ok())
                .sum()
        };
        (seconds(&slow) > 1.0 + seconds("") / 2.0).then_some(())
    });
}

#[test]
fn a_failed_sync_ends_the_store_and_then_its_disk_counts_as_full() {
    let (mut files, failing) = with_bad_third_disk("failing_sync", "SYNCS_FAIL_WHILE");
    let here = files.file("here");
    std::fs::write(&failing, "").unwrap();
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let ended = files.cluster.exited(3, Process::StateMachine, SOON);
    assert_eq!(ended.code(), Some(1));
    let parts = files.cluster.data(3).join("files/parts");
    assert_eq!(parts.read_dir().unwrap().count(), 0);

    // In a real node, the process that watches the others does this.
    files.cluster.start_process(3, Process::StateMachine);
    files.cluster.eventually("status warns", SOON, |_| {
        files.says(1, &["put", &here, "photos/cat.jpg"]);
        is_called_full(&files, "n3").then_some(())
    });
    assert!(files.cluster.runs(3, Process::StateMachine));
    files.cluster.eventually("its log says why", SOON, |it| {
        let log = it.log(3, Process::StateMachine);
        log.contains("a sync has failed").then_some(())
    });
}

/// After an error, ext4 refuses every sync until it is mounted again. Its files can still be read.
#[test]
fn a_store_starts_and_serves_its_copies_on_a_disk_that_refuses_every_sync() {
    let mut files = Files::new(1);
    let (failing, here) = (files.file("bad-disk"), files.file("here"));
    let folder = files.cluster.data(1).join("files");
    preload(&mut files, 1, "failing_sync");
    files.cluster.set("SYNCS_FAIL_WHILE", &failing);
    files.cluster.set("SYNCS_FAIL_IN", folder.to_str().unwrap());
    files.start();
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    std::fs::write(&failing, "").unwrap();
    std::fs::write(folder.join("aside/ffff"), "unknown to the log").unwrap();
    files.cluster.terminate(1, Process::StateMachine, SOON);
    files.cluster.start_process(1, Process::StateMachine);
    let bytes = files.cluster.eventually("it serves again", SOON, |_| {
        let got = files.run(1, &["get", "photos/cat.jpg", "-"]);
        got.status.success().then_some(got.stdout)
    });
    assert_eq!(bytes, [7; 5000]);
    assert!(is_called_full(&files, "n1"));
}

/// Stops the third store, and leaves it with a copy that the log does not know, as if it had ended after a failed sync. Returns the
/// path of that copy.
fn leave_unknown_copy(files: &mut Files) -> PathBuf {
    files.cluster.kill_process(3, Process::StateMachine);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let [from, to] = [1, 3].map(|node| files.cluster.data(node).join("files/parts"));
    let good = from.read_dir().unwrap().next().unwrap().unwrap();
    let copy = to.join(good.file_name());
    std::fs::copy(good.path(), &copy).unwrap();
    copy
}

/// Starts the third store while each sync of `unsynced` fails, and checks that it does not offer its `copy`.
fn assert_not_offered(files: &mut Files, copy: &Path, unsynced: &Path) {
    let failing = files.file("bad-disk");
    std::fs::write(&failing, "").unwrap();
    preload(files, 3, "failing_sync");
    let cluster = &mut files.cluster;
    cluster.set_for(3, "SYNCS_FAIL_WHILE", &failing);
    cluster.set_for(3, "SYNCS_FAIL_OF", unsynced.to_str().unwrap());
    let last_check = || copy.metadata().unwrap().modified().unwrap();
    let before = last_check();
    cluster.start_process(3, Process::StateMachine);
    cluster.eventually("its log says why", SOON, |it| {
        let log = it.log(3, Process::StateMachine);
        log.contains("cannot sync the copy").then_some(())
    });
    assert!(!files.says(1, &["ls", "photos/cat.jpg"]).contains("n3"));
    assert_eq!(last_check(), before, "the failing disk was read in vain");
}

#[test]
fn a_copy_whose_name_cannot_be_synced_does_not_count() {
    let mut files = Files::started(3);
    let copy = leave_unknown_copy(&mut files);
    assert_not_offered(&mut files, &copy, copy.parent().unwrap());
}

#[test]
fn a_copy_that_cannot_be_synced_does_not_count_after_a_restore() {
    let mut files = Files::started(3);
    let copy = leave_unknown_copy(&mut files);
    // After a restore, the mark has the id of the store, and that of another cluster.
    let mark = files.cluster.data(3).join("files/mark");
    let ids = std::fs::read_to_string(&mark).unwrap();
    std::fs::write(&mark, format!("{} abcd", &ids[..16])).unwrap();
    std::fs::write(mark.with_file_name("incoming/sync-failed"), "").unwrap();
    assert_not_offered(&mut files, &copy, &copy);
}

#[test]
fn a_short_lack_of_file_descriptors_is_not_blamed_on_the_disk() {
    let mut files = Files::started(3);
    leave_unknown_copy(&mut files);
    preload(&mut files, 3, "no_descriptors");
    files.cluster.start_process(3, Process::StateMachine);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let log = files.cluster.log(3, Process::StateMachine);
    assert!(!log.contains("check this disk"), "{log}");
}

#[test]
fn an_empty_part_whose_file_is_gone_is_copied_anew() {
    let mut files = Files::new(3);
    let hurried = format!("{} --replace-after 1", defish().display());
    files
        .cluster
        .set_for(3, "LEEKY_STATE_MACHINE_COMMAND", &hurried);
    files.start();
    // This `put` only creates the bucket. The empty part comes from a multipart upload.
    files.says(1, &["put", "/dev/null", "photos/empty"]);
    let (at, key) = ((files.cluster.node(1).ip, 6006).into(), new_key(&files, 1));
    let mut client = Client::new(at, key, SOON);
    let mut ask = |method, query: &str| {
        let request = Request {
            method,
            path: "/photos/film",
            query,
            ..Request::default()
        };
        files.cluster.block_on(client.ask(request)).unwrap()
    };
    let upload = ask("POST", "uploads=").between("UploadId").unwrap();
    let stored = ask("PUT", &format!("partNumber=1&uploadId={upload}"));
    assert_eq!(stored.status, 200);
    let cluster = &files.cluster;
    cluster.eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let mut copies = cluster.data(3).join("files/parts").read_dir().unwrap();
    std::fs::remove_file(copies.next().unwrap().unwrap().path()).unwrap();
    cluster.eventually("it is back", SOON, |it| have_copies(it, 3).ok());
}

#[test]
fn a_rescue_onto_a_small_disk_leaves_its_room_to_the_files_that_fit() {
    let files = Files::started(1);
    let Some(disk) = NodeDisk::new(&files.cluster.folder().join("small"), 16) else {
        return tests::skipped("mount");
    };
    let here = files.file("here");
    for (name, size) in [("photos/film", 17 << 20), ("photos/poster", 2 << 20)] {
        std::fs::write(&here, vec![7; size]).unwrap();
        files.says(1, &["put", &here, name]);
    }
    let (data, out) = (files.cluster.data(1), disk.path());
    let rescued = files.run(
        1,
        &["rescue", data.to_str().unwrap(), out.to_str().unwrap()],
    );
    assert_eq!(rescued.status.code(), Some(1), "{rescued:?}");
    let found = out.join("photos").read_dir().unwrap();
    assert_eq!(
        Vec::from_iter(found.map(|it| it.unwrap().file_name())),
        ["poster"]
    );
}

#[test]
fn status_and_leave_warn_of_a_copy_that_fits_on_no_disk() {
    let mut files = Files::started(3);
    let Some(disk) = NodeDisk::new(&files.cluster.folder().join("small"), 16) else {
        return tests::skipped("mount");
    };
    let here = files.file("here");
    std::fs::write(&here, vec![7; 15 << 20]).unwrap();
    files.says(1, &["put", &here, "photos/film"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let small = files.cluster.add();
    std::os::unix::fs::symlink(disk.path(), files.cluster.data(small).join("files")).unwrap();
    files.cluster.start(small);
    files.await_stores(small, 4);
    files.await_no_store_missed();
    assert!(!is_called_full(&files, "n4"), "no copy is missing");

    let mut leave = files.command(1, &["leave", "n3"]);
    let mut leave = leave.stderr(Stdio::piped()).spawn().unwrap();
    let warnings = BufReader::new(leave.stderr.take().unwrap()).lines();
    let warning = std::thread::spawn(|| warnings.map(Result::unwrap).next());
    files.cluster.eventually("both warn", SOON, |_| {
        (is_called_full(&files, "n4") && warning.is_finished()).then_some(())
    });
    let warning = warning.join().unwrap().unwrap();
    assert!(warning.contains("fewer than 3 other nodes"), "{warning}");

    files.says(1, &["delete", "photos/film"]);
    let ended = files
        .cluster
        .eventually("it has left", SOON, |_| leave.try_wait().unwrap());
    assert!(ended.success());
    files.cluster.eventually("the warning ends", 3 * SOON, |_| {
        (!is_called_full(&files, "n4")).then_some(())
    });
}
