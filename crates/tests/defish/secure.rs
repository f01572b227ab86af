//! The file store of a secure cluster.

use defish_core::model::Question;
use wire::tls::{AUTHORITY_FILE, Authority, SECURED_FILE};

use crate::clients::{installed, use_by};
use crate::cluster::Process;
use crate::cluster_more::{machines::Wire, namespace};
use crate::files::{AUTHORITY, Files, SOON, ask};

#[test]
fn a_stranger_reaches_no_byte() {
    let mut files = Files::new(3);
    // Without a certificate, the stores could write nothing into the log.
    files.cluster.set("LEEKY_LOCAL_ROLE", "reader");
    let text = Authority::make().unwrap();
    for number in files.cluster.numbers() {
        let file = files.cluster.node(number).data.join(AUTHORITY_FILE);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, &text).unwrap();
    }
    files.start();
    let authority = files.cluster.node(1).data.join(AUTHORITY);
    let authority = authority.to_str().unwrap().to_owned();
    files.key.push(("AWS_CA_BUNDLE".to_owned(), authority));
    let path = installed();
    use_by(&files, &path, "secure.py", &[files.s3(1)]);

    // A node that cannot write that file anew, as on a read-only disk, serves all the same.
    files.cluster.kill(2);
    std::fs::create_dir(files.cluster.data(2).join(AUTHORITY).with_extension("new")).unwrap();
    files.cluster.start(2);
    files.await_stores(2, 3);
    let back = files.file("back");
    files.says(2, &["get", "one/large", &back]);
    assert_eq!(std::fs::metadata(back).unwrap().len(), 3 << 20);
}

/// Prepares a secure cluster of two nodes. The second one gets no vote, and so no key of the authority.
fn secure_with_one_vote(files: &mut Files) {
    files.cluster.set_for(1, "LEEKY_FOUND_ALONE", "true");
    let data = files.cluster.data(1).display().to_string();
    let said = files.cluster.says(&["secure", "init", "--data", &data]);
    let (name, token) = said.lines().last().unwrap().split_once('=').unwrap();
    files.cluster.set_for(2, name, token);
}

#[test]
fn a_node_without_a_vote_gets_a_certificate_for_its_new_address() {
    let mut files = Files::new(2);
    secure_with_one_vote(&mut files);
    files.start();
    assert!(!files.cluster.data(2).join(AUTHORITY_FILE).exists());
    files.cluster.kill(2);
    files.cluster.move_to(2, 22);
    files.cluster.start(2);
    files.await_stores(2, 2);
}

/// Only the node at the first introducer's address founds a cluster. The other one has no vote, and must ask for its certificate.
#[test]
fn nodes_use_their_stable_ipv6_addresses_and_not_the_temporary_ones() {
    if !namespace::is_inside() {
        return namespace::run_inside(
            "secure::nodes_use_their_stable_ipv6_addresses_and_not_the_temporary_ones",
        );
    }
    let (mut wire, mut files) = (Wire::new(), Files::new(2));
    files.cluster.set("LEEKY_BIND_IP", "::");
    files.cluster.set("LEEKY_INTRODUCERS", "fd00:99::1");
    let _machines = [1, 2].map(|number| {
        let (machine, address) = (wire.machine(&[]), format!("fd00:99::{number}"));
        machine.add_with_temporary(&address);
        let ip = address.parse().unwrap();
        files.cluster.place(number, machine.namespace(), ip);
        machine
    });
    secure_with_one_vote(&mut files);
    files.cluster.start_all();
    let key = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
    files.key = key.map(|it| (it.to_owned(), "unknown".to_owned())).into();
    files.cluster.eventually("an answer over TLS", SOON, |_| {
        let refused = files.run(2, &["get", "photos/cat.jpg", "/dev/null"]).stderr;
        let is_from_store = String::from_utf8_lossy(&refused).contains("InvalidAccessKeyId");
        (is_from_store && files.s3(2).starts_with("https")).then_some(())
    });
    assert!(!files.cluster.data(2).join(AUTHORITY_FILE).exists());
}

/// `raft` writes its first certificate, syncs it, and only then notes that plain text still counts. This test writes both in its place.
#[test]
fn a_first_certificate_alone_does_not_end_plain_text() {
    let mut files = Files::started(1);
    let (here, data) = (files.file("here"), files.cluster.data(1));
    std::fs::write(&here, [7; 5000]).unwrap();
    let (folder, name) = AUTHORITY_FILE.split_once('/').unwrap();
    let new = data.join("new");
    std::fs::create_dir(&new).unwrap();
    std::fs::write(new.join(name), Authority::make().unwrap()).unwrap();
    std::fs::rename(new, data.join(folder)).unwrap();
    files.cluster.eventually("clients may use TLS", SOON, |_| {
        data.join(AUTHORITY).exists().then_some(())?;
        let put = files.run(1, &["put", &here, "photos/cat.jpg"]);
        put.status.success().then_some(())
    });
    std::fs::write(data.join(SECURED_FILE), "").unwrap();
    files.cluster.exited(1, Process::StateMachine, SOON);
}

#[test]
fn files_stay_when_a_cluster_becomes_secure() {
    let mut files = Files::started(3);
    let (here, back) = (files.file("here"), files.file("back"));
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/before"]);
    let data = files.cluster.node(1).data.display().to_string();
    let init = ["secure", "init", "--data", &data];
    assert!(files.cluster.raft_client(&init).status.success());
    files
        .cluster
        .eventually("clients may use TLS", SOON, |cluster| {
            let mut all = cluster
                .numbers()
                .map(|it| cluster.node(it).data.join(AUTHORITY));
            all.all(|it| it.exists()).then_some(())
        });
    files.says(2, &["put", &here, "photos/between"]);

    // A crash can empty this file. A file store that starts then hears only TLS, so `raft` must write it again.
    let secured = files.cluster.data(3).join(SECURED_FILE);
    let is_written = |_: &_| (std::fs::metadata(&secured).ok()?.len() > 0).then_some(());
    files.cluster.eventually("it is written", SOON, is_written);
    files.cluster.kill_process(3, Process::StateMachine);
    // Keep `raft` from writing it for now: a folder takes the name of its temporary file.
    std::fs::create_dir(secured.with_extension("new")).unwrap();
    std::fs::write(&secured, "").unwrap();
    files.cluster.start_process(3, Process::StateMachine);
    files.await_stores(3, 3);
    std::fs::remove_dir(secured.with_extension("new")).unwrap();
    files.cluster.exited(3, Process::StateMachine, SOON);
    files.cluster.start_process(3, Process::StateMachine);
    files.await_stores(3, 3);

    files.cluster.eventually("plain text ends", SOON, |it| {
        let closed = it.raft_client(&["secure", "close", "--yes", "--credentials", &data]);
        closed.status.success().then_some(())
    });
    for node in files.cluster.numbers() {
        let ended = files.cluster.exited(node, Process::StateMachine, SOON);
        assert!(!ended.success(), "somebody must start it again");
        files.cluster.start_process(node, Process::StateMachine);
    }
    for node in files.cluster.numbers() {
        files.await_stores(node, 3);
    }
    files.says(3, &["put", &here, "photos/after"]);
    for name in ["before", "between", "after"] {
        files.says(1, &["get", &format!("photos/{name}"), &back]);
    }
}

#[test]
fn a_reader_of_the_log_learns_no_secret_of_a_key() {
    let files = Files::started(1);
    let [(_, id), (_, secret)] = &files.key[..] else {
        panic!("{:?}", files.key)
    };
    for id in ["", id] {
        let answer = ask(&files.cluster, &Question::Keys(id.into())).unwrap();
        assert!(!format!("{answer:?}").contains(secret), "{answer:?}");
    }
}
