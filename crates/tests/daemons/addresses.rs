//! Nodes on machines of their own, whose addresses change, come late, or are of IPv6.

use std::time::Duration;

use crate::cluster::{Cluster, Process};
use crate::cluster_more::machines::{Machine, Wire};
use crate::cluster_more::namespace;

const SOON: Duration = Duration::from_secs(20);

/// From a change of an address to the next acknowledged write that needs that node.
const FOUND_AGAIN: Duration = Duration::from_secs(20);

/// Three nodes that follow their machines to any address. Node 1 is the introducer, at `introducer`.
fn three(bind_ip: &str, introducer: &str) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_BIND_IP", bind_ip);
    cluster.set("LEEKY_INSECURE", "true");
    cluster.set("LEEKY_INTRODUCERS", introducer);
    cluster
}

fn put(cluster: &Cluster, number: usize, entry: &str) {
    cluster.eventually(entry, FOUND_AGAIN, |cluster| {
        cluster.put(number, entry).ok()
    });
}

/// Where `observer` says that the node of this name is.
fn place_of(cluster: &Cluster, observer: usize, name: &str) -> Option<String> {
    let nodes = cluster.status(observer)?.nodes.into_iter();
    let mut nodes = nodes.filter_map(|node| node.node);
    Some(nodes.find(|node| node.name == name)?.address)
}

fn moves(cluster: &mut Cluster, number: usize, machine: &Machine, from: &str, to: &str) {
    machine.remove(from);
    machine.add(to);
    cluster.place(number, machine.namespace(), to.parse().unwrap());
}

#[test]
fn two_of_three_get_other_addresses_while_they_run_and_the_introducer_is_away() {
    if !namespace::is_inside() {
        return namespace::run_inside(
            "addresses::two_of_three_get_other_addresses_while_they_run_and_the_introducer_is_away",
        );
    }
    let mut wire = Wire::new();
    let mut cluster = three("0.0.0.0", "10.99.0.1");
    let addresses = ["10.99.0.1", "10.99.0.2", "10.99.0.3"];
    let machines = addresses.map(|address| wire.machine(&[address]));
    for (number, (machine, address)) in machines.iter().zip(addresses).enumerate() {
        cluster.place(number + 1, machine.namespace(), address.parse().unwrap());
    }
    cluster.start_all();
    cluster.wait_for_voters(3, Duration::from_secs(30));
    cluster.kill(1);
    put(&cluster, 2, "PUT a two of three");
    // Without the node that moved there is no majority: each write shows that the two have found each other.
    moves(&mut cluster, 3, &machines[2], "10.99.0.3", "10.99.0.33");
    put(&cluster, 2, "PUT b the first has moved");
    moves(&mut cluster, 2, &machines[1], "10.99.0.2", "10.99.0.22");
    put(&cluster, 3, "PUT c both have moved");
    for (observer, name, place) in [(2, "n3", "10.99.0.33:6004"), (3, "n2", "10.99.0.22:6004")] {
        cluster.eventually("the new place is shown", SOON, |cluster| {
            (place_of(cluster, observer, name)? == place).then_some(())
        });
    }
    cluster.start(1);
    cluster.wait_for_voters(3, SOON);
    let index = cluster.put(1, "PUT d all are back").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], index, SOON);
}

#[test]
fn a_node_that_started_before_its_network_joins_when_there_is_one() {
    if !namespace::is_inside() {
        return namespace::run_inside(
            "addresses::a_node_that_started_before_its_network_joins_when_there_is_one",
        );
    }
    let mut wire = Wire::new();
    let mut cluster = three("0.0.0.0", "10.99.0.1");
    let addresses = ["10.99.0.1", "10.99.0.2", "10.99.0.3"];
    let machines = [
        wire.machine(&["10.99.0.1"]),
        wire.machine(&["10.99.0.2"]),
        wire.machine(&[]),
    ];
    for (number, (machine, address)) in machines.iter().zip(addresses).enumerate() {
        cluster.place(number + 1, machine.namespace(), address.parse().unwrap());
    }
    cluster.start_all();
    cluster.eventually("it says for whom it waits", SOON, |cluster| {
        let log = cluster.log(3, Process::Member);
        log.contains("no other node answers; asked: 10.99.0.1:6000")
            .then_some(())
    });
    machines[2].add("10.99.0.3");
    cluster.wait_for_voters(3, SOON);
    cluster.eventually("its place is known", SOON, |cluster| {
        (place_of(cluster, 1, "n3")? == "10.99.0.3:6004").then_some(())
    });
}

#[test]
fn a_cluster_on_ipv6_works_like_one_on_ipv4() {
    if !namespace::is_inside() {
        return namespace::run_inside("addresses::a_cluster_on_ipv6_works_like_one_on_ipv4");
    }
    let mut wire = Wire::new();
    let mut cluster = three("::", "[fd00:99::1]:6000");
    // One of them listens on its address alone, and one has IPv4 too.
    cluster.set_for(3, "LEEKY_BIND_IP", "fd00:99::3");
    let machines = [
        wire.machine(&["fd00:99::1"]),
        wire.machine(&["fd00:99::2", "10.99.0.2"]),
        wire.machine(&["fd00:99::3"]),
    ];
    for (number, machine) in (1..).zip(&machines) {
        let address = format!("fd00:99::{number}");
        cluster.place(number, machine.namespace(), address.parse().unwrap());
    }
    cluster.start_all();
    cluster.wait_for_voters(3, Duration::from_secs(30));
    assert_eq!(
        cluster.endpoints(),
        "[fd00:99::1]:6004,[fd00:99::2]:6004,[fd00:99::3]:6004"
    );
    cluster.says(&["PUT", "pizza", "six", "slices"]);
    assert_eq!(cluster.says(&["GET", "pizza"]).trim(), "six slices");
    // Whoever listens on all addresses is reached by IPv4 as well, and follows its machine as there.
    let endpoint = ["--endpoints", "10.99.0.2", "GET", "pizza"];
    assert_eq!(cluster.says(&endpoint).trim(), "six slices");
    moves(&mut cluster, 1, &machines[0], "fd00:99::1", "fd00:99::11");
    cluster.kill(3);
    put(&cluster, 2, "PUT b it has moved");
    assert_eq!(place_of(&cluster, 2, "n1").unwrap(), "[fd00:99::11]:6004");
    assert_eq!(cluster.status(1).unwrap().alarms, Vec::<String>::new());
}

#[test]
fn a_node_without_ipv4_says_that_it_cannot_reach_the_ipv4_address_of_another() {
    if !namespace::is_inside() {
        return namespace::run_inside(
            "addresses::a_node_without_ipv4_says_that_it_cannot_reach_the_ipv4_address_of_another",
        );
    }
    let mut wire = Wire::new();
    let mut cluster = three("::", "[fd00:99::1]:6000");
    cluster.set_for(1, "LEEKY_ADVERTISE_IP", "10.99.0.1");
    let both = wire.machine(&["fd00:99::1", "10.99.0.1"]);
    let only_six = wire.machine(&["fd00:99::2"]);
    for (number, machine) in [(1, &both), (2, &only_six)] {
        let address = format!("fd00:99::{number}");
        cluster.place(number, machine.namespace(), address.parse().unwrap());
        cluster.start(number);
    }
    cluster.eventually("the alarm", SOON, |cluster| {
        let says_it =
            |it: &String| it.contains("n1 is at 10.99.0.1:6000, and this machine has no route");
        cluster.status(2)?.alarms.iter().any(says_it).then_some(())
    });
}
