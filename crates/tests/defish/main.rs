//! The file store on real clusters, through its own command line.

#![allow(clippy::unwrap_used)]

mod busy;
mod checksums;
mod clients;
#[path = "../daemons/cluster/mod.rs"]
mod cluster;
#[allow(dead_code)]
#[path = "../daemons/cluster_more"]
mod cluster_more {
    pub mod machines;
    pub mod namespace;
}

#[allow(dead_code)]
#[path = "../nemesis/disk.rs"]
mod disk;
mod disks;
mod files;
mod large;
mod no_majority;
mod repair;
mod retries;
#[allow(dead_code)]
mod s3;
mod secure;

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{Seek as _, Write as _};
use std::os::unix::{ffi::OsStrExt as _, fs::PermissionsExt as _};

use cluster::Process;
use files::{Files, SOON, have_copies};
use wire::raft::NodeStatus;

/// If the store failed later, `status` would say OK while no node serves S3.
#[test]
fn a_store_that_cannot_serve_ends_before_it_opens_its_state() {
    let mut cluster = Files::new(2).cluster;
    let _taken = std::net::TcpListener::bind((cluster.node(1).ip, 6006)).unwrap();
    cluster.set_for(2, "LEEKY_MAX_ENTRY_BYTES", "1048576");
    for (node, reason) in [(1, "cannot listen on"), (2, "MaxEntryBytes is 1048576")] {
        cluster.start_process(node, Process::StateMachine);
        assert!(!cluster.exited(node, Process::StateMachine, SOON).success());
        let log = cluster.log(node, Process::StateMachine);
        assert!(log.contains(reason), "{log}");
        assert!(!cluster.data(node).join("state-machine").exists());
    }
}

#[test]
fn a_file_is_read_from_every_node_and_outlives_one() {
    let mut files = Files::started(3);
    let (here, back) = (files.file("here"), files.file("back"));
    let large: Vec<u8> = (0..5_000_003u32).map(|n| (n * 7 / 3) as u8).collect();
    for (name, bytes) in [
        ("small", &large[..100]),
        ("largest collected", &large[..32 << 10]),
        ("smallest streamed", &large[..=32 << 10]),
        ("large", &large[..]),
        ("empty", &[]),
    ] {
        std::fs::write(&here, bytes).unwrap();
        files.says(1, &["put", &here, &format!("photos/{name}")]);
        for node in 1..=3 {
            files.says(node, &["get", &format!("photos/{name}"), &back]);
            assert!(
                std::fs::read(&back).unwrap() == bytes,
                "{name} from node {node}"
            );
        }
    }
    // The third copy may be recorded later than the others.
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let holders = files.says(2, &["ls", "photos/large"]);
    assert!(holders.matches('n').count() >= 2, "{holders}");
    assert!(files.says(2, &["store", "n1"]).contains("photos/large"));

    files.cluster.kill(3);
    files.says(1, &["get", "photos/large", &back]);
    assert!(std::fs::read(&back).unwrap() == large, "with a dead node");
    std::fs::write(&here, &large[1..]).unwrap();
    files.says(2, &["put", &here, "photos/large"]);
    files.says(1, &["get", "photos/large", &back]);
    assert!(
        std::fs::read(&back).unwrap() == large[1..],
        "written with a dead node"
    );
    files.says(1, &["delete", "photos/large"]);
    let gone = files.run(2, &["get", "photos/large", &back]);
    assert!(
        String::from_utf8_lossy(&gone.stderr).contains("NoSuchKey"),
        "{gone:?}"
    );
}

#[test]
fn put_says_when_it_makes_a_bucket() {
    let files = Files::started(1);
    let says_so = |name| {
        let put = files.run(1, &["put", "/dev/null", name]);
        assert!(put.status.success() && put.stdout.is_empty(), "{put:?}");
        String::from_utf8_lossy(&put.stderr).contains("new bucket \"home\"")
    };
    assert_eq!(["/home/me/one", "/home/me/two"].map(says_so), [true, false]);
}

#[test]
fn files_outlive_a_power_cut_of_all_nodes() {
    let mut files = Files::started(3);
    let (here, back) = (files.file("here"), files.file("back"));
    let bytes: Vec<u8> = (0..300_000u32).map(|n| (n / 11) as u8).collect();
    std::fs::write(&here, &bytes).unwrap();
    files.says(3, &["put", &here, "photos/cat.jpg"]);
    files.cluster.kill_all();
    files.cluster.start_all();
    for node in 1..=3 {
        files.await_stores(node, 3);
    }
    for node in 1..=3 {
        files.says(node, &["get", "photos/cat.jpg", &back]);
        assert!(std::fs::read(&back).unwrap() == bytes, "from node {node}");
    }
}

#[test]
fn an_emptied_disk_is_filled_again() {
    let mut files = Files::started(3);
    let (here, back) = (files.file("here"), files.file("back"));
    let bytes: Vec<u8> = (0..2_000_000u32).map(|n| (n / 7) as u8).collect();
    std::fs::write(&here, &bytes).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files.cluster.kill(3);
    let folder = files.cluster.node(3).data.join("files");
    std::fs::remove_dir_all(&folder).unwrap();
    files.cluster.start(3);
    files
        .cluster
        .eventually("the part is there again", SOON, |_| {
            let parts = std::fs::read_dir(folder.join("parts")).ok()?;
            (parts.count() > 0).then_some(())
        });
    // Only the new copy is left.
    files.cluster.kill(1);
    files.cluster.kill(2);
    let rescued = files.file("rescued");
    let data = files.cluster.node(3).data.to_str().unwrap();
    let saved = files.file("saved");
    let (right, misspelt) = ("--copies-of=photos/", "--copies-of=fotos/");
    let said = files.says(3, &["rescue", right, misspelt, data, &saved]);
    assert!(said.starts_with("fotos/: no copy"), "{said}");
    assert!(!said.contains("photos/: no copy"), "{said}");
    files.says(3, &["rescue", &saved, &rescued]);
    for folder in [&saved, &rescued] {
        let mode = std::fs::metadata(folder).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "others may read {folder}");
    }
    std::fs::copy(format!("{rescued}/photos/cat.jpg"), &back).unwrap();
    assert!(std::fs::read(&back).unwrap() == bytes);
}

#[test]
fn a_rescue_says_which_name_it_has_changed() {
    let files = Files::started(1);
    let (here, rescued) = (files.file("here"), files.file("rescued"));
    std::fs::write(&here, [7; 5000]).unwrap();
    for name in ["photos/a//b", "photos/c"] {
        files.says(1, &["put", &here, name]);
    }
    let data = files.cluster.data(1);
    let said = files.says(1, &["rescue", data.to_str().unwrap(), &rescued]);
    let changed = format!("a version of photos/a//b is {rescued}/photos/a/%2F/b\nrescued to");
    assert!(said.starts_with(&changed), "{said}");
}

#[test]
fn a_single_node_says_which_file_it_has_lost() {
    let mut files = Files::started(1);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files.cluster.kill(1);
    std::fs::remove_dir_all(files.cluster.data(1).join("files/parts")).unwrap();
    files.cluster.start(1);
    files.cluster.eventually("its log says so", SOON, |it| {
        let log = it.log(1, Process::StateMachine);
        log.contains("check this disk").then_some(())
    });
    files.cluster.eventually("its status says so", SOON, |_| {
        let status = files.says(1, &["status"]);
        status.contains("no good copy").then_some(())
    });
    files.says(1, &["put", &here, "photos/dog.jpg"]);
    assert_eq!(files.says(1, &["ls", "--damaged"]), "photos/cat.jpg\n");
    let warns = |name| {
        String::from_utf8_lossy(&files.run(1, &["ls", name]).stderr).contains("no good copy")
    };
    assert!(warns("photos/cat.jpg") && !warns("photos/dog.jpg"));
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    assert_eq!(files.says(1, &["ls", "--damaged"]), "");
    assert!(!files.says(1, &["status"]).contains("no good copy"));

    // No store reports what was on a disk that has been replaced.
    files.cluster.kill(1);
    std::fs::remove_dir_all(files.cluster.data(1).join("files")).unwrap();
    files.cluster.start(1);
    files.cluster.eventually("all files are named", SOON, |_| {
        let named = files.run(1, &["ls", "--damaged"]).stdout;
        (named == b"photos/cat.jpg\nphotos/dog.jpg\n").then_some(())
    });
}

#[test]
fn the_log_names_a_file_that_cannot_be_read() {
    let files = Files::started(1);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    for part in std::fs::read_dir(files.cluster.data(1).join("files/parts")).unwrap() {
        std::fs::remove_file(part.unwrap().path()).unwrap();
    }
    files.run(1, &["get", "photos/cat.jpg", &here]);
    files.cluster.eventually("its log says so", SOON, |it| {
        let log = it.log(1, Process::StateMachine);
        log.contains("photos/cat.jpg").then_some(())
    });
}

#[test]
fn the_node_is_not_blamed_for_a_local_file_that_ends_early() {
    let files = Files::started(1);
    // Its size is that of a page, and it has one short line.
    let refused = files.run(1, &["put", "/sys/devices/system/cpu/online", "photos/"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("the local file cannot be read"), "{said}");
    assert_eq!(files.says(1, &["ls", "photos"]), "");
}

#[test]
fn a_node_leaves_when_others_have_its_files() {
    let mut files = Files::started(4);
    let (here, back) = (files.file("here"), files.file("back"));
    std::fs::write(&here, [7; 5000]).unwrap();
    let names: Vec<String> = (0..8).map(|it| format!("photos/{it}")).collect();
    for name in &names {
        files.says(1, &["put", &here, name]);
    }
    let left = files.says(1, &["leave", "n4"]);
    assert!(left.contains("n4 holds nothing any more"), "{left}");
    assert_eq!(files.says(1, &["store", "n4"]), "");
    // `raft-client` knows the name of a node, and not the id of its store.
    let status = files.says(1, &["status", "--json"]);
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let mut stores = status["stores"].as_array().unwrap().iter();
    let id = stores.find(|it| it["node"] == "n4").unwrap()["store"].to_string();
    let left = files.says(1, &["leave", &id]);
    assert!(left.contains("`raft-client leave n4`"), "{left}");
    files.cluster.kill(4);
    for name in &names {
        files.says(1, &["get", name, &back]);
    }
    files
        .cluster
        .eventually("its absence is no news", SOON, |_| {
            let status = files.says(1, &["status", "--exit-code"]);
            status.contains("n4: disk").then_some(())?;
            status
                .contains("has left: defish leave takes")
                .then_some(())
        });
    files.says(1, &["leave", "n4"]);
    assert!(!files.says(1, &["status", "--exit-code"]).contains("n4"));

    // Three are left, and one dies. Until then another one votes in the place of the one that left, or no majority is there.
    files
        .cluster
        .eventually("those who are left vote", SOON, |cluster| {
            let nodes = cluster.status(1)?.nodes;
            let mut voters = nodes.iter().filter(|node| node.standing == "voter");
            let lives = |node: &NodeStatus| cluster.number_of(&node.node.as_ref()?.node_id);
            voters.all(|node| lives(node).is_some()).then_some(())
        });
    files.cluster.kill(3);
    let status = files.cluster.eventually("somebody should look", SOON, |_| {
        let status = files.run(1, &["status", "--exit-code", "--json"]);
        (status.status.code() == Some(22)).then(|| String::from_utf8(status.stdout).unwrap())
    });
    assert!(status.contains("\"copies_short\": 8"), "{status}");
    assert!(status.contains("\"whole_in_s\": null"), "{status}");
    assert!(status.contains("n3 does not answer"), "{status}");
    assert!(status.contains("add a node, then defish leave"), "{status}");
    let refused = files.run(1, &["leave", "n3"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("add a node first"), "{said}");
}

#[test]
fn three_nodes_stay_when_all_are_told_to_leave_at_once() {
    let files = Files::started(4);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    // A node without copies may always leave.
    for name in 0..20 {
        files.says(1, &["put", &here, &format!("photos/{name}")]);
    }
    let leave = |node| {
        files
            .command(1, &["leave", node])
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap()
    };
    let mut leaves = ["n1", "n2", "n3", "n4"].map(leave);
    files.cluster.eventually("all commands end", SOON, |_| {
        let mut codes = leaves.iter_mut().map(|it| it.try_wait().unwrap());
        codes.all(|it| it.is_some()).then_some(())
    });
    for ended in leaves.map(|it| it.wait_with_output().unwrap()) {
        let is_refused = String::from_utf8_lossy(&ended.stderr).contains("add a node first");
        assert!(ended.status.success() || is_refused, "{ended:?}");
    }
    let stores = files::stores(&files.cluster).unwrap();
    assert!(stores.iter().filter(|it| !it.leaving).count() >= 3);
}

#[test]
fn folders_are_listed_and_stand_for_the_name_of_a_file() {
    let files = Files::started(1);
    let here = files.file("it's a cat");
    std::fs::write(&here, "meow").unwrap();
    for remote in ["photos/", "photos/猫/.", "photos/two\nlines"] {
        files.says(1, &["put", &here, remote]);
    }
    assert_eq!(files.says(1, &["ls"]), "photos/\n");
    let top = "photos/it's a cat\nphotos/two\\nlines\nphotos/猫/\n";
    assert_eq!(files.says(1, &["ls", "photos"]), top);
    assert_eq!(
        files.says(1, &["ls", "photos/猫/"]),
        "photos/猫/it's a cat\n"
    );

    std::fs::remove_file(&here).unwrap();
    files.says(1, &["get", "photos/猫/it's a cat", &files.file("")]);
    assert_eq!(std::fs::read(&here).unwrap(), b"meow");
    let refused = files.run(1, &["get", "photos/it's a cat", &files.file("missing/")]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("make it first"));
    let refused = files.run(1, &["put", &files.file(""), "photos/all"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--recursive"));
    // As /dev/stdout, which must not be replaced.
    let link = files.file("stdout");
    std::os::unix::fs::symlink("/proc/self/fd/1", &link).unwrap();
    assert_eq!(files.says(1, &["get", "photos/it's a cat", &link]), "meow");

    // As `aws` writes names.
    files.says(1, &["put", &here, "s3://photos/aws/"]);
    let name = "s3://photos/aws/it's a cat";
    assert_eq!(files.says(1, &["get", name, "-"]), "meow");
    files.says(1, &["rm", name]);
    assert_eq!(files.says(1, &["ls", "s3://photos"]), top);
    assert_eq!(files.says(1, &["ls", "/photos"]), top);

    // The variable with the bucket is not set.
    let name = "s3:///photos/it's a cat";
    for words in [
        &["put", &here, name][..],
        &["get", name, "-"],
        &["ls", name],
        &["delete", name],
    ] {
        assert!(!files.run(1, words).status.success(), "{words:?}");
    }
    // Different files would get the same name.
    let latin_1 = files.cluster.folder().join(OsStr::from_bytes(b"M\xfcller"));
    std::fs::write(&latin_1, "meow").unwrap();
    for local in [latin_1, "/dev/stdin".into(), "/dev/fd/0".into()] {
        let mut put = files.command(1, &["put"]);
        let refused = put.arg(&local).arg("photos/").output().unwrap();
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(said.contains("write a name after"), "{local:?}: {said}");
    }

    let refused = files.run(1, &["put", &here, "My_Photos/"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("3 to 63 small letters"), "{said}");
}

#[test]
fn delete_says_when_the_files_of_a_folder_stay() {
    let files = Files::started(1);
    files.says(1, &["put", "/dev/null", "photos/2026/cat.jpg"]);
    let warning = |name| {
        let deleted = files.run(1, &["delete", name]);
        assert!(deleted.status.success(), "{deleted:?}");
        String::from_utf8(deleted.stderr).unwrap()
    };
    for name in ["photos/2026", "photos/2026/", "photos/*"] {
        assert!(warning(name).contains("nothing was deleted"), "{name}");
    }
    // Some clients mark a folder with an empty file.
    let mark = clients::send(
        &files,
        1,
        &clients::new_key(&files, 1),
        "PUT /photos/2026/",
        b"",
    );
    assert_eq!(clients::answer_to(&files, mark).status, 200);
    assert!(warning("photos/2026/").contains("the files in it stay"));
    assert_eq!(warning("photos/2026/cat.jpg"), "");
    assert_eq!(files.says(1, &["ls", "photos/"]), "");
}

#[test]
fn commands_say_that_a_cluster_runs_another_program() {
    let mut cluster = cluster::Cluster::new(1);
    cluster.set("LEEKY_FOUND_ALONE", "true");
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let key = Vec::new();
    let files = Files { cluster, key };
    for verb in ["status", "ls"] {
        let refused = files.run(1, &[verb]);
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(said.contains("does not run the file store"), "{said}");
        assert_eq!(refused.status.code(), Some(1));
    }
}

#[test]
fn a_revoked_key_opens_nothing() {
    let files = Files::started(1);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let key = files.key[0].1.clone();
    files.says(1, &["keys", "revoke", &key]);
    let refused = files.run(1, &["get", "photos/cat.jpg", &here]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("InvalidAccessKeyId"),
        "{refused:?}"
    );
}

#[test]
fn an_option_of_the_server_does_not_let_a_verb_run() {
    let files = Files::started(1);
    let mut put = files.command(1, &["put", "/dev/null", "photos/cat"]);
    assert!(put.env("CONFIG", "other.json").status().unwrap().success());
    let refused = files.run(1, &["--check-config", "delete", "photos/cat"]);
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert_eq!(files.says(1, &["ls", "photos/"]), "photos/cat\n");
}

#[test]
fn no_key_is_made_for_a_bucket_without_a_name() {
    let files = Files::started(1);
    for bucket in ["", "s3://photos"] {
        let refused = files.run(1, &["keys", "create", "anna", "--bucket", bucket]);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    }
    assert!(!files.says(1, &["keys", "list"]).contains("anna"));
    // A name that may be misspelt gets only a warning.
    let warns = || {
        let made = files.run(1, &["keys", "create", "anna", "--bucket", "photos"]);
        assert!(made.status.success(), "{made:?}");
        made.stderr.starts_with(b"There is no bucket photos")
    };
    assert!(warns());
    files.says(1, &["put", "/dev/null", "photos/empty"]);
    assert!(!warns());
}

#[test]
fn a_key_that_cannot_be_printed_is_named_in_an_error() {
    let files = Files::started(1);
    let (_, unread) = std::io::pipe().unwrap();
    let mut create = files.command(1, &["keys", "create", "anna"]);
    let failed = create.stdout(unread).output().unwrap();
    assert_eq!(failed.status.code(), Some(1), "{failed:?}");
    let said = String::from_utf8_lossy(&failed.stderr);
    let (_, id) = said.split_once("defish keys revoke ").unwrap();
    files.says(1, &["keys", "revoke", id.trim()]);
    assert!(!files.says(1, &["keys", "list"]).contains("anna"));
}

#[test]
fn standard_input_and_output_go_on_where_the_shell_has_left_them() {
    let files = Files::started(1);
    let (here, all) = (files.file("here"), files.file("all"));
    std::fs::write(&here, "head body").unwrap();
    let mut input = File::open(&here).unwrap();
    input.seek_relative(5).unwrap();
    let mut put = files.command(1, &["put", "/dev/stdin", "photos/body"]);
    assert!(put.stdin(input).status().unwrap().success());
    let mut output = File::create(&all).unwrap();
    for name in ["/dev/stdout", "/dev/fd/1", "-"] {
        let mut get = files.command(1, &["get", "photos/body", name]);
        let get = get.stdout(output.try_clone().unwrap());
        assert!(get.current_dir(files.file("")).status().unwrap().success());
        output.write_all(b", ").unwrap();
    }
    let mut get = files.command(1, &["get", "photos/body", "/proc/self/fd/2"]);
    assert!(get.stderr(output).status().unwrap().success());
    assert_eq!(std::fs::read(all).unwrap(), b"body, body, body, body");
}

#[test]
fn a_download_replaces_only_its_file_and_keeps_it_private() {
    let files = Files::started(1);
    let (here, beside) = (files.file("here"), files.file("here.unfinished"));
    std::fs::write(&here, "secret").unwrap();
    std::fs::write(&beside, "of another download").unwrap();
    files.says(1, &["put", &here, "photos/secret"]);
    std::fs::write(&here, "older").unwrap();
    std::fs::set_permissions(&here, Permissions::from_mode(0o4600)).unwrap();
    files.says(1, &["get", "photos/secret", &here]);
    assert_eq!(std::fs::read(&here).unwrap(), b"secret");
    let mode = std::fs::metadata(&here).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o600);
    assert_eq!(std::fs::read(beside).unwrap(), b"of another download");
    std::fs::set_permissions(&here, Permissions::from_mode(0o660)).unwrap();
    files.says(1, &["get", "photos/secret", &here]);
    let mode = std::fs::metadata(&here).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o660, "the same group keeps its permissions");
}

#[test]
fn a_download_keeps_an_access_list_and_takes_no_folder() {
    use rustix::fs::{XattrFlags, getxattr, setxattr};
    let files = Files::started(1);
    let (here, folder) = (files.file("here"), files.file(""));
    std::fs::write(&here, "meow").unwrap();
    files.says(1, &["put", &here, "photos/cat"]);
    let refused = files.run(1, &["get", "photos/here/", &folder]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("is a folder, and nothing"), "{said}");
    // The name of this file gives no name in the folder.
    let refused = files.run(1, &["get", "photos/..", &folder]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("give the name of a file"), "{said}");

    // Kind, permissions and id: the owner writes, user 1234 reads, the group nothing, the limit is to read, and others nothing.
    let entries = [
        (1u16, 6u16, !0u32),
        (2, 4, 1234),
        (4, 0, !0),
        (16, 4, !0),
        (32, 0, !0),
    ];
    let (name, mut list) = ("system.posix_acl_access", vec![2, 0, 0, 0]);
    for (kind, permissions, id) in entries {
        list.extend([kind.to_le_bytes(), permissions.to_le_bytes()].concat());
        list.extend(id.to_le_bytes());
    }
    if setxattr(&here, name, &list, XattrFlags::empty()).is_err() {
        return tests::skipped("access control lists");
    }
    files.says(1, &["get", "photos/cat", &here]);
    let mut kept = vec![0; list.len()];
    getxattr(&here, name, &mut kept).unwrap();
    assert_eq!(kept, list);
}

#[test]
fn a_download_keeps_a_link_that_leads_nowhere() {
    let files = Files::started(1);
    let (here, link) = (files.file("here"), files.file("link"));
    std::fs::write(&here, "meow").unwrap();
    files.says(1, &["put", &here, "photos/cat"]);
    std::os::unix::fs::symlink("not mounted/cat", &link).unwrap();
    let refused = files.run(1, &["get", "photos/cat", &link]);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert!(std::fs::read_link(link).is_ok());
}

#[test]
fn a_wrong_port_is_not_taken_for_a_missing_file() {
    let files = Files::started(1);
    let raft = format!("http://{}", files.cluster.address(1));
    let refused = files.run(1, &["get", "--endpoint", &raft, "photos/cat", "-"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("check AWS_ENDPOINT_URL"), "{said}");
    let with_path = files.s3(1) + "/photos";
    let s3_port = files.s3(1).replace("http://", "");
    for (words, advice) in [
        (
            &["put", "--endpoint", &with_path, "/dev/null", "new/cat"][..],
            "must end with its host or port",
        ),
        (&["status", "--endpoints", &s3_port], "name port 6004"),
    ] {
        let said = String::from_utf8(files.run(1, words).stderr).unwrap();
        assert!(said.contains(advice), "{said}");
    }
}

#[test]
fn a_request_that_was_not_sent_leaves_no_doubt() {
    let mut files = Files::started(1);
    let secure = files.s3(1).replace("http:", "https:");
    let tls = ["--endpoint", &secure, "--authority", "/dev/null"];
    let without_tls = files.run(1, &[&["delete", "photos/cat"][..], &tls].concat());
    files.cluster.kill(1);
    for failed in [without_tls, files.run(1, &["delete", "photos/cat"])] {
        let said = String::from_utf8_lossy(&failed.stderr);
        assert!(said.contains("was not sent"), "{said}");
    }
}

#[test]
fn variables_may_have_the_line_ends_of_windows() {
    let files = Files::started(1);
    let mut put = files.command(1, &["put", "/dev/null", "photos/cat"]);
    put.envs(files.key.iter().map(|(name, it)| (name, format!("{it}\r"))));
    put.env("AWS_ENDPOINT_URL", files.s3(1) + "\r");
    assert!(put.status().unwrap().success());
}

#[test]
fn a_reader_that_has_gone_changes_no_work_and_no_exit_code() {
    let mut files = Files::started(3);
    let unread = |files: &Files, words: &[&str]| {
        let (_, output) = std::io::pipe().unwrap();
        let status = files.command(1, words).stdout(output).status();
        status.unwrap().code()
    };
    let (here, rescued) = (files.file("here"), files.file("rescued"));
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    files.cluster.kill(3);
    let data = files.cluster.data(3);
    std::fs::write(data.join("files/parts/1"), "no label").unwrap();
    let rescue = ["rescue", data.to_str().unwrap(), &rescued];
    assert_eq!(unread(&files, &rescue), Some(1));
    let cat = std::fs::read(format!("{rescued}/photos/cat.jpg"));
    assert_eq!(cat.unwrap(), [7; 5000]);
    files.cluster.eventually("somebody should look", SOON, |_| {
        (unread(&files, &["status", "--exit-code"]) == Some(22)).then_some(())
    });
}

#[test]
fn stores_are_found_when_their_addresses_change_while_they_run() {
    use cluster_more::{machines::Wire, namespace};
    if !namespace::is_inside() {
        return namespace::run_inside(
            "stores_are_found_when_their_addresses_change_while_they_run",
        );
    }
    let (mut wire, mut files) = (Wire::new(), Files::new(3));
    files.cluster.set("LEEKY_BIND_IP", "0.0.0.0");
    files.cluster.set("LEEKY_INSECURE", "true");
    files.cluster.set("LEEKY_INTRODUCERS", "10.99.0.1");
    let machines = [1, 2, 3].map(|number| {
        let address = format!("10.99.0.{number}");
        let machine = wire.machine(&[&address]);
        files
            .cluster
            .place(number, machine.namespace(), address.parse().unwrap());
        machine
    });
    files.start();
    for (number, machine) in (1..).zip(&machines).skip(1) {
        let address = format!("10.99.0.2{number}");
        machine.remove(&format!("10.99.0.{number}"));
        machine.add(&address);
        files
            .cluster
            .place(number, machine.namespace(), address.parse().unwrap());
    }
    // In a real node, the process that watches the others does this.
    for node in [2, 3] {
        files.cluster.exited(node, Process::StateMachine, SOON);
        files.cluster.start_process(node, Process::StateMachine);
    }
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.cluster.eventually("a file is stored", SOON, |_| {
        let put = files.run(1, &["put", &here, "photos/cat.jpg"]);
        put.status.success().then_some(())
    });
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
}

/// Containers often have IPv6 sockets, and no `::1`.
#[test]
fn stores_work_on_ipv6_with_only_one_of_the_two_loopback_addresses() {
    use cluster_more::{machines::Wire, namespace};
    if !namespace::is_inside() {
        return namespace::run_inside(
            "stores_work_on_ipv6_with_only_one_of_the_two_loopback_addresses",
        );
    }
    let (mut wire, mut files) = (Wire::new(), Files::new(3));
    files.cluster.set("LEEKY_BIND_IP", "::");
    files.cluster.set("LEEKY_INSECURE", "true");
    files.cluster.set("LEEKY_INTRODUCERS", "fd00:99::1");
    let machines = [1, 2, 3].map(|number| {
        let address = format!("fd00:99::{number}");
        let (machine, ip) = (wire.machine(&[&address]), address.parse().unwrap());
        files.cluster.place(number, machine.namespace(), ip);
        machine
    });
    machines[1].ip("addr del ::1/128 dev lo");
    machines[2].ip("addr del 127.0.0.1/8 dev lo");
    files.start();
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(2, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
}
