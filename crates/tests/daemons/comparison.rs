//! A state machine that does not go the way of the others is found, and not listened to any more (rule:
//! deviating state).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use raft_core::ClusterId;
use state_machine_sdk::{Entry, Outcome, StateMachine};
use wire::raft::ErrorKind;

use crate::cluster::{Cluster, Process};
use crate::snapshots::{Machine, SOON, leader_of};

/// Longer than a comparison takes, and the way back after it.
const COMPARED: Duration = Duration::from_secs(60);

/// A difference has an alarm within this time.
const ALARMED: Duration = Duration::from_secs(5);

/// Counts bytes, and for each command so many more.
struct Drifting {
    total: usize,
    drifts: Arc<AtomicUsize>,
}

/// Does the same, and answers nothing. It has snapshots. Another version calculates the hash of the state in another way.
struct Silent {
    state: Drifting,
    version: &'static str,
}

impl Silent {
    fn new(state: Drifting) -> Silent {
        Silent {
            state,
            version: "1",
        }
    }
}

impl StateMachine for Silent {
    fn name(&self) -> &str {
        "silent"
    }
    fn version(&self) -> &str {
        self.version
    }
    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Outcome {
        self.state.execute(entry, command);
        Outcome::ok("done")
    }
    fn query(&self, query: &[u8]) -> Outcome {
        self.state.query(query)
    }
    fn state_hash(&self) -> Option<u64> {
        let hash = self.state.total * 10 + self.version.len();
        Some(hash as u64)
    }
    fn snapshot_formats(&self) -> &'static [&'static str] {
        &["total-1"]
    }
    fn snapshot(&self) -> Vec<u8> {
        self.state.total.to_string().into_bytes()
    }
    fn restore(&self, _: &str, bytes: &[u8]) -> Result<Silent, String> {
        let total = String::from_utf8_lossy(bytes).parse();
        let state = Drifting {
            total: total.map_err(|_| "no number".to_owned())?,
            drifts: self.state.drifts.clone(),
        };
        Ok(Silent {
            state,
            version: self.version,
        })
    }
}

impl StateMachine for Drifting {
    fn name(&self) -> &str {
        "drifting"
    }
    fn execute(&mut self, _: &Entry, command: &[u8]) -> Outcome {
        self.total += command.len() + self.drifts.load(Ordering::Acquire);
        Outcome::ok(self.total.to_string())
    }
    fn query(&self, _: &[u8]) -> Outcome {
        Outcome::ok(self.total.to_string())
    }
}

/// Does the same, answers nothing, and wants to be called after so many hours.
struct Sleeping(Drifting);

impl StateMachine for Sleeping {
    fn name(&self) -> &str {
        "sleeping"
    }
    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Outcome {
        self.0.execute(entry, command);
        Outcome::ok("done")
    }
    fn query(&self, query: &[u8]) -> Outcome {
        self.0.query(query)
    }
    fn timer(&self) -> Option<Duration> {
        Some(Duration::from_secs(self.0.total as u64 * 3600))
    }
}

struct Three {
    cluster: Cluster,
    drifts: Vec<Arc<AtomicUsize>>,
    machines: Vec<Machine>,
}

impl Three {
    fn start() -> Three {
        Three::of(|machine| machine)
    }

    fn of<M: StateMachine>(program: fn(Drifting) -> M) -> Three {
        let mut cluster = Cluster::new(3);
        let drifts: Vec<Arc<AtomicUsize>> = (0..3).map(|_| Arc::default()).collect();
        let mut machines = Vec::new();
        for (number, drifts) in cluster.numbers().zip(&drifts) {
            let drifts = drifts.clone();
            machines.push(Machine::start(&cluster, number, move || {
                program(Drifting {
                    total: 0,
                    drifts: drifts.clone(),
                })
            }));
        }
        for number in cluster.numbers() {
            cluster.start_process(number, Process::Member);
            cluster.start_process(number, Process::Raft);
        }
        cluster.wait_for_voters(3, SOON);
        Three {
            cluster,
            drifts,
            machines,
        }
    }

    fn drift(&self, number: usize, by: usize) {
        self.drifts[number - 1].store(by, Ordering::Release);
    }

    /// Restarts the programs of these nodes, which then drift by so much.
    fn replay(&self, numbers: &[usize], drift: usize) {
        for &number in numbers {
            self.drift(number, drift);
            self.machines[number - 1].end_life();
        }
    }

    fn alarm(&self, number: usize, words: &str) -> String {
        self.cluster
            .eventually("an alarm is raised", COMPARED, |cluster| {
                let alarms = cluster.status(number)?.alarms;
                alarms.into_iter().find(|alarm| alarm.contains(words))
            })
    }

    /// Lets a node go astray, and waits until it has written that down.
    fn quarantine(&self, astray: usize, leader: usize) {
        self.drift(astray, 1);
        self.cluster.put(leader, "abc").unwrap();
        let mark = self.cluster.node(astray).data.join("raft/astray");
        self.cluster
            .eventually("it is written down", COMPARED, |_| {
                mark.exists().then_some(())
            });
    }

    fn others(&self, number: usize) -> Vec<usize> {
        self.cluster.numbers().filter(|n| *n != number).collect()
    }
}

const ASTRAY: &str = "does not go the way of the others";

#[test]
fn a_follower_that_went_astray_answers_no_more_and_goes_on_voting() {
    let three = Three::start();
    let cluster = &three.cluster;
    let leader = leader_of(cluster);
    let astray = three.others(leader)[0];
    let before = cluster.put(leader, "abc").unwrap().index;
    cluster.wait_for_applied(&[astray], before, SOON);
    three.drift(astray, 1);
    let first = cluster.put(leader, "secret").unwrap().index;
    let alarm = three.alarm(astray, ASTRAY);
    assert!(alarm.contains(&format!("from entry {first} on")), "{alarm}");
    // What clients write and read is beside the data, and in no log.
    let details = std::fs::read_to_string(cluster.node(astray).data.join("deviation.txt")).unwrap();
    for part in ["\"secret\"", "here: ok \"10\"", "others: ok \"9\""] {
        assert!(details.contains(part), "{details}");
    }
    let log = cluster.log(astray, Process::Raft);
    assert!(log.contains(ASTRAY) && !log.contains("secret"));
    let refused = cluster.query(astray, "total", true).unwrap_err();
    let kind = wire::status::detail_of(&refused).unwrap().kind();
    assert_eq!(kind, ErrorKind::StateMachineDown, "{refused}");
    // Its vote and its log count: with the third one down it is the majority.
    let third = three.others(leader)[1];
    cluster.signal(third, rustix::process::Signal::STOP);
    cluster.put(leader, "abc").unwrap();
    assert_eq!(cluster.query(leader, "total", false).unwrap().data, "12");
    cluster.signal(third, rustix::process::Signal::CONT);
    let alarms = cluster.status(leader).unwrap().alarms;
    assert!(alarms.is_empty(), "{alarms:?}");
}

/// The first program differs in its outcomes, and the second only in its state.
#[test]
fn a_replay_that_goes_wrong_is_found_though_nobody_writes() {
    for start in [Three::start, || Three::of(Silent::new)] {
        let three = start();
        let leader = leader_of(&three.cluster);
        let astray = three.others(leader)[0];
        let index = three.cluster.put(leader, "abc").unwrap().index;
        three.cluster.wait_for_applied(&[astray], index, SOON);
        // The nodes compare the first run meanwhile. Nothing shows that from outside.
        std::thread::sleep(ALARMED);
        three.drift(astray, 1);
        three.machines[astray - 1].end_life();
        three.alarm(astray, ASTRAY);
    }
}

const REPLAYED: &str = "other results than the first time";
const REPLAY_MARK: &str = "raft/replay-differs";

#[test]
fn two_wrong_replays_do_not_outvote_the_right_node() {
    two_wrong_replays(|_, _| ());
}

#[test]
fn two_wrong_replays_do_not_outvote_the_right_node_after_a_restart() {
    two_wrong_replays(|cluster, number| {
        cluster.kill_process(number, Process::Raft);
        cluster.start_process(number, Process::Raft);
    });
}

fn two_wrong_replays(after_alarm: fn(&mut Cluster, usize)) {
    let mut three = Three::start();
    let right = leader_of(&three.cluster);
    let index = three.cluster.put(right, "abc").unwrap().index;
    three.cluster.wait_for_applied(&[1, 2, 3], index, SOON);
    let wrong = three.others(right);
    // Without this node, no majority can put the first of the two into quarantine.
    three.cluster.signal(right, rustix::process::Signal::STOP);
    three.replay(&wrong, 1);
    for &number in &wrong {
        three.alarm(number, REPLAYED);
        after_alarm(&mut three.cluster, number);
        three.alarm(number, REPLAYED);
    }
    let cluster = &three.cluster;
    cluster.signal(right, rustix::process::Signal::CONT);
    // A new entry makes it compare again. Nothing shows from outside when it has.
    cluster.eventually("it takes an entry", SOON, |it| it.put(right, "d").ok());
    std::thread::sleep(ALARMED);
    assert!(!cluster.log(right, Process::Raft).contains(ASTRAY));
    cluster.eventually("a wrong node gives no backup", SOON, |it| {
        let request = wire::raft::SaveSnapshotRequest::default();
        let refused = it
            .block_on(it.client(wrong[0]).save_snapshot(request))
            .err()?;
        refused.message().find("state may be wrong")
    });

    three.replay(&wrong, 0);
    let total = |number| Some(cluster.query(number, "total", false).ok()?.data);
    for number in wrong {
        cluster.eventually("it is right again", COMPARED, |it| {
            let is_calm = it.status(number)?.alarms.is_empty();
            (is_calm && total(number)? == total(right)?).then_some(())
        });
        assert!(!cluster.data(number).join(REPLAY_MARK).exists());
    }
}

#[test]
fn a_mark_that_cannot_be_written_is_written_later() {
    for mark in ["raft/astray", REPLAY_MARK] {
        let three = Three::start();
        let cluster = &three.cluster;
        let leader = leader_of(cluster);
        let [astray, other] = three.others(leader)[..] else {
            panic!("three nodes")
        };
        let index = cluster.put(leader, "abc").unwrap().index;
        cluster.wait_for_applied(&[astray], index, SOON);
        // The file is first written under this name.
        let obstacle = cluster.data(astray).join(format!("{mark}.tmp"));
        std::fs::create_dir(&obstacle).unwrap();
        if mark == REPLAY_MARK {
            // Without this node, no majority can turn the doubt into a quarantine.
            cluster.signal(other, rustix::process::Signal::STOP);
        }
        three.replay(&[astray], 1);
        if mark != REPLAY_MARK {
            cluster.put(leader, "abc").unwrap();
        }
        three.alarm(astray, "cannot write down");
        std::fs::remove_dir(obstacle).unwrap();
        cluster.eventually("it is written down, and that alarm ends", SOON, |it| {
            let alarms = it.status(astray)?.alarms;
            let is_over = alarms.iter().all(|it| !it.contains("cannot write down"));
            (is_over && it.data(astray).join(mark).exists()).then_some(())
        });
    }
}

#[test]
fn an_operator_accepts_the_new_results_of_all_nodes() {
    let mut three = Three::start();
    let written = three.cluster.put(leader_of(&three.cluster), "abc").unwrap();
    three
        .cluster
        .wait_for_applied(&[1, 2, 3], written.index, SOON);
    // The first node to replay must not find a majority against it.
    three.cluster.signal(3, rustix::process::Signal::STOP);
    three.replay(&[1, 2, 3], 1);
    three.alarm(1, REPLAYED);
    three.alarm(2, REPLAYED);
    three.cluster.signal(3, rustix::process::Signal::CONT);
    three.alarm(3, REPLAYED);

    let cluster = &mut three.cluster;
    cluster.kill(1);
    let data = cluster.data(1);
    let output = cluster.raft_client(&[
        "--endpoints",
        &cluster.endpoints(),
        "recover",
        "--data",
        data.to_str().unwrap(),
    ]);
    let table = String::from_utf8(output.stderr).unwrap();
    assert_eq!(table.matches("Beware: its state").count(), 3, "{table}");

    std::fs::remove_file(data.join(REPLAY_MARK)).unwrap();
    cluster.start_process(1, Process::Member);
    cluster.start_process(1, Process::Raft);
    for number in [1, 2, 3] {
        cluster.eventually("it has the new results, and no alarm", COMPARED, |it| {
            let is_calm = it.status(number)?.alarms.is_empty();
            (is_calm && it.query(number, "total", false).ok()?.data == "4").then_some(())
        });
    }
}

#[test]
fn a_timer_that_differs_is_found() {
    let three = Three::of(Sleeping);
    let leader = leader_of(&three.cluster);
    let astray = three.others(leader)[0];
    let before = three.cluster.put(leader, "abc").unwrap().index;
    three.cluster.wait_for_applied(&[astray], before, SOON);
    three.drift(astray, 1);
    let first = three.cluster.put(leader, "a").unwrap().index;
    let alarm = three.alarm(astray, ASTRAY);
    let timers = "the timers are not: log time 18000000 ms here, log time 14400000 ms there";
    assert!(alarm.contains(timers), "{alarm}");
    assert!(alarm.contains(&format!("from entry {first} on")), "{alarm}");
}

#[test]
fn a_leader_that_went_astray_hands_over() {
    let three = Three::start();
    let cluster = &three.cluster;
    let astray = leader_of(cluster);
    cluster.put(astray, "abc").unwrap();
    three.drift(astray, 1);
    cluster.put(astray, "abc").unwrap();
    three.alarm(astray, ASTRAY);
    let successor = cluster.wait_for_leader(&three.others(astray), Some(astray), SOON);
    cluster.put(successor, "abc").unwrap();
    assert_eq!(cluster.query(successor, "total", false).unwrap().data, "9");
}

#[test]
fn without_a_majority_there_is_an_alarm_and_nobody_is_silenced() {
    let three = Three::start();
    let cluster = &three.cluster;
    let leader = leader_of(cluster);
    let [one, two] = three.others(leader)[..] else {
        panic!("three nodes")
    };
    three.drift(one, 1);
    three.drift(two, 2);
    cluster.put(leader, "abc").unwrap();
    three.alarm(leader, "nobody can say which state is right");
    for (number, total) in [(leader, "3"), (one, "4"), (two, "5")] {
        let reply = cluster.query(number, "total", true).unwrap();
        assert_eq!(reply.data, total);
    }
}

/// Two nodes differ while the third is away, so nobody knows which one is right.
#[test]
fn a_node_that_comes_back_decides_though_nobody_writes() {
    let three = Three::start();
    let cluster = &three.cluster;
    let leader = leader_of(cluster);
    let [astray, third] = three.others(leader)[..] else {
        panic!("three nodes")
    };
    let first = cluster.put(leader, "abc").unwrap().index;
    cluster.wait_for_applied(&[astray, third], first, SOON);
    cluster.signal(third, rustix::process::Signal::STOP);
    three.drift(astray, 1);
    cluster.put(leader, "abc").unwrap();
    three.alarm(leader, "nobody can say which state is right");
    cluster.signal(third, rustix::process::Signal::CONT);
    three.alarm(astray, ASTRAY);
    cluster.eventually("the leader knows that it is right", COMPARED, |cluster| {
        cluster.status(leader)?.alarms.is_empty().then_some(())
    });
}

/// The outcomes are the same, and the states are not. Each time the node gets the state of another one, also if nobody
/// writes, and the next difference is noticed, too.
#[test]
fn a_state_that_went_astray_comes_back_with_that_of_another_node() {
    let three = Three::of(Silent::new);
    let cluster = &three.cluster;
    let leader = leader_of(cluster);
    let [astray, other] = three.others(leader)[..] else {
        panic!("three nodes")
    };
    let mut before = cluster.put(leader, "abc").unwrap().index;
    for (round, keeps_coming) in [false, true].into_iter().enumerate() {
        cluster.wait_for_applied(&[astray], before, SOON);
        three.drift(astray, 1);
        let first = cluster.put(leader, "a").unwrap().index;
        let begun = Instant::now();
        let alarm = cluster.eventually("an alarm is raised", COMPARED, |cluster| {
            if keeps_coming {
                // If the node that went astray leads just now, it cannot say what became of the entry.
                let _ = cluster.put(leader, "a");
            }
            let mut alarms = cluster.status(astray)?.alarms.into_iter();
            alarms.find(|alarm| alarm.contains(ASTRAY))
        });
        println!(
            "round {round}: after {} ms: {alarm}",
            begun.elapsed().as_millis()
        );
        assert!(alarm.contains(&format!("from entry {first} on")), "{alarm}");
        three.drift(astray, 0);
        if round > 0 {
            three.alarm(astray, "2 times in a row, so it is put right after a pause");
        }
        let read = cluster.eventually("it answers again", COMPARED, |cluster| {
            cluster.query(astray, "total", false).ok()
        });
        let right = cluster.query(other, "total", false).unwrap();
        assert_eq!(read.data, right.data, "round {round}");
        cluster.eventually("all alarms are over", COMPARED, |cluster| {
            cluster.status(astray)?.alarms.is_empty().then_some(())
        });
        before = cluster.put(leader, "a").unwrap().index;
    }
}

#[test]
fn a_state_that_went_astray_answers_nobody_after_a_restart() {
    restart_in_quarantine(|_| ());
}

#[test]
fn a_damaged_mark_does_not_end_a_quarantine() {
    restart_in_quarantine(|mark| std::fs::write(mark, [0; 40]).unwrap());
}

fn restart_in_quarantine(change_mark: fn(&std::path::Path)) {
    let mut three = Three::of(Silent::new);
    let leader = leader_of(&three.cluster);
    let astray = three.others(leader)[0];
    three.cluster.put(leader, "abc").unwrap();
    three.drift(astray, 1);
    three.cluster.put(leader, "a").unwrap();
    three.alarm(astray, ASTRAY);
    three.drift(astray, 0);
    // Until it has written that down, a node that dies is in the same place as one that has not noticed yet.
    let mark = three.cluster.node(astray).data.join("raft/astray");
    three
        .cluster
        .eventually("it is written down", SOON, |_| mark.exists().then_some(()));
    three.cluster.kill_process(astray, Process::Raft);
    change_mark(&mark);
    three.cluster.start_process(astray, Process::Raft);
    let first = three
        .cluster
        .eventually("it answers again", COMPARED, |cluster| {
            cluster.query(astray, "total", true).ok()
        });
    assert_eq!(first.data, "4", "its own state has 5");
}

#[test]
fn no_recovery_begins_with_a_wrong_state_unnoticed() {
    let mut three = Three::start();
    let leader = leader_of(&three.cluster);
    let [astray, other] = three.others(leader)[..] else {
        panic!("three nodes")
    };
    three.quarantine(astray, leader);
    let cluster = &mut three.cluster;
    cluster.kill(leader);
    cluster.kill(other);
    let endpoint = cluster.address(astray).to_string();
    let recover = |cluster: &Cluster, more: &[&str]| {
        let output = cluster.raft_client(&[&["--endpoints", &endpoint, "recover"], more].concat());
        String::from_utf8(output.stderr).unwrap()
    };
    // The second time, the node starts with its promise.
    for _ in 0..2 {
        cluster.kill_process(astray, Process::Raft);
        cluster.start_process(astray, Process::Raft);
        cluster.eventually("it warns, and refuses", SOON, |cluster| {
            let said = recover(cluster, &["--yes"]);
            (said.contains("Beware: its state") && said.contains("no cluster was begun"))
                .then_some(())
        });
    }
    cluster.kill(astray);
    let said = recover(
        cluster,
        &["--data", cluster.node(astray).data.to_str().unwrap()],
    );
    assert!(said.contains("Beware: its state"), "{said}");
}

#[test]
fn a_recovery_with_a_program_without_snapshots_leaves_no_promise() {
    let mut three = Three::start();
    let cluster = &mut three.cluster;
    let last = cluster.put(1, "abc").unwrap().index;
    cluster.wait_for_applied(&[1], last, SOON);
    cluster.kill(2);
    cluster.kill(3);
    let endpoint = cluster.address(1).to_string();
    cluster.eventually("it refuses", SOON, |cluster| {
        let output = cluster.raft_client(&["--endpoints", &endpoint, "recover", "--yes"]);
        let said = String::from_utf8(output.stderr).unwrap();
        said.contains("cannot write snapshots").then_some(())
    });
    assert!(!cluster.status(1).unwrap().takes_no_part);
    cluster.kill(1);
    let output = cluster.raft_client(&["recover", "--data", cluster.data(1).to_str().unwrap()]);
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("change the program first"), "{said}");
}

/// Lets one node go astray. Then the two others stop, so it becomes the only voter. Returns that node.
fn leave_a_wrong_state_alone(three: &mut Three) -> usize {
    let leader = leader_of(&three.cluster);
    let [astray, other] = three.others(leader)[..] else {
        panic!("three nodes")
    };
    three.quarantine(astray, leader);
    for number in [other, leader] {
        three.cluster.terminate(number, Process::Raft, SOON);
    }
    astray
}

/// If it served its state, the others would take that for the right one when they return.
#[test]
fn an_only_voter_remembers_that_its_state_went_astray() {
    let mut three = Three::start();
    let astray = leave_a_wrong_state_alone(&mut three);
    // The first time, it runs the log again, and goes astray again.
    for _ in 0..2 {
        three.cluster.kill_process(astray, Process::Raft);
        three.machines[astray - 1].end_life();
        three.cluster.start_process(astray, Process::Raft);
        three.cluster.wait_for_leader(&[astray], None, SOON);
        three.alarm(astray, "before this node started again");
        // It compares its state meanwhile.
        let begun = Instant::now();
        while begun.elapsed() < ALARMED {
            three.cluster.query(astray, "total", false).unwrap_err();
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    for number in three.others(astray) {
        three.cluster.start_process(number, Process::Raft);
    }
    three.alarm(astray, "it differs from a majority");
}

/// Leaves two nodes: the only voter, which goes astray a second time, and a learner with the right state. Returns them in this order.
fn tie_with_the_only_learner(three: &mut Three) -> (usize, usize) {
    let astray = leave_a_wrong_state_alone(three);
    let [gone, right] = three.others(astray)[..] else {
        panic!("three nodes")
    };
    three.machines[astray - 1].end_life();
    let endpoint = three.cluster.address(astray).to_string();
    three
        .cluster
        .says(&["--endpoints", &endpoint, "leave", &format!("n{gone}")]);
    three.cluster.start_process(right, Process::Raft);
    three.alarm(astray, &format!("differs from n{right} "));
    three.cluster.query(astray, "total", false).unwrap_err();
    (astray, right)
}

#[test]
fn a_corrected_program_ends_the_tie_of_the_only_voter() {
    let mut three = Three::start();
    let (astray, _) = tie_with_the_only_learner(&mut three);
    three.drift(astray, 0);
    three.machines[astray - 1].end_life();
    let read = three.cluster.eventually("it serves", COMPARED, |cluster| {
        cluster.query(astray, "total", false).ok()
    });
    assert_eq!(read.data, "3");
}

#[test]
fn a_tie_with_the_only_learner_does_not_end_the_quarantine_of_the_only_voter() {
    let mut three = Three::start();
    let (astray, right) = tie_with_the_only_learner(&mut three);
    three.alarm(astray, "raft-client leave");
    let endpoint = three.cluster.address(astray).to_string();
    three
        .cluster
        .says(&["--endpoints", &endpoint, "leave", &format!("n{astray}")]);
    let read = three
        .cluster
        .eventually("the right state serves", COMPARED, |cluster| {
            cluster.query(right, "total", false).ok()
        });
    assert_eq!(read.data, "3");
}

#[test]
fn an_only_voter_gets_the_state_of_a_learner_though_nobody_writes() {
    let mut cluster = Cluster::new(2);
    let _machines = [1, 2].map(|number| {
        let drifts = Arc::<AtomicUsize>::default();
        Machine::start(&cluster, number, move || {
            let drifts = drifts.clone();
            Silent::new(Drifting { total: 0, drifts })
        })
    });
    for number in cluster.numbers() {
        cluster.start_process(number, Process::Member);
        cluster.start_process(number, Process::Raft);
    }
    let voter = cluster.wait_for_voters(1, SOON);
    let last = cluster.put(voter, "abc").unwrap().index;
    cluster.wait_for_applied(&[1, 2], last, SOON);
    let status = cluster.status(voter).unwrap();
    cluster.kill_process(voter, Process::Raft);
    // The mark also covers the entry that the node appends when it leads again.
    let id = ClusterId(wire::id_from_bytes("cluster_id", &status.cluster_id).unwrap());
    let mark = format!("{id} {}", status.last_index + 1);
    std::fs::write(cluster.data(voter).join("raft/astray"), mark).unwrap();
    cluster.start_process(voter, Process::Raft);
    let read = cluster.eventually("it serves", COMPARED, |cluster| {
        cluster.query(voter, "total", false).ok()
    });
    assert_eq!(read.data, "3");
}

/// One node has a newer program, which has the same answers and another hash of the state.
#[test]
fn the_states_of_different_programs_are_not_compared() {
    let mut three = Three::of(Silent::new);
    let leader = leader_of(&three.cluster);
    let newer = three.others(leader)[0];
    three.cluster.put(leader, "abc").unwrap();
    drop(three.machines.remove(newer - 1));
    let new = || Silent {
        version: "1.1",
        ..Silent::new(Drifting {
            total: 0,
            drifts: Arc::default(),
        })
    };
    let machine = Machine::start(&three.cluster, newer, new);
    three.machines.insert(newer - 1, machine);
    let cluster = &three.cluster;
    cluster.eventually("the newer program answers", SOON, |cluster| {
        let read = cluster.query(newer, "total", false).ok()?;
        (read.data == "3").then_some(())
    });
    let begun = Instant::now();
    while begun.elapsed() < ALARMED {
        cluster.put(leader, "a").unwrap();
        cluster.query(newer, "total", false).unwrap();
    }
    for node in cluster.numbers() {
        let alarms = cluster.status(node).unwrap().alarms;
        assert!(alarms.is_empty(), "{alarms:?}");
    }
}
