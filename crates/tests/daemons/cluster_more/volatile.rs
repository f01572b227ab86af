//! State machines in memory, each a process of its own that can be killed. They understand the verbs of
//! the key-value store, and begin with nothing whenever they are started.
//!
//! The program is this test program itself, told to run nothing but [`a_process_of_its_own`]: so it is
//! never older than the tests that start it.

use std::collections::BTreeMap;
use std::fs::File;
use std::process::{Child, Command, Stdio};

use state_machine::key_value;
use state_machine_sdk::stored::{Changes, InMemory};
use state_machine_sdk::{Entry, Listen, Outcome, StateMachine, Volatile};

use crate::cluster::{Cluster, Process};

/// Set for the processes that are state machines.
const MARK: &str = "LEEKY_TEST_VOLATILE";

/// The name of its snapshots.
const FORMAT: &str = "pairs-1";

/// Keys and values, and nothing on any disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory(InMemory);

impl StateMachine for Memory {
    fn name(&self) -> &str {
        "memory"
    }

    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Outcome {
        let outcome = key_value::execute(&mut self.0, entry, command).unwrap();
        // Nobody watches.
        self.0.take_events();
        outcome
    }

    fn query(&self, query: &[u8]) -> Outcome {
        key_value::query(&self.0, query).unwrap()
    }

    fn snapshot_formats(&self) -> &'static [&'static str] {
        &[FORMAT]
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.0.export(FORMAT, &mut bytes).unwrap();
        bytes
    }

    fn restore(&self, _: &str, mut bytes: &[u8]) -> Result<Memory, String> {
        let state = InMemory::import(FORMAT, &mut bytes);
        state.map(Memory).map_err(|error| error.to_string())
    }
}

#[test]
#[ignore = "no test: the state machine that tests start as a process"]
fn a_process_of_its_own() {
    if std::env::var_os(MARK).is_none() {
        return;
    }
    let listen = Listen::from_environment().unwrap();
    state_machine_sdk::run(Volatile::new(Memory::default()), listen).unwrap();
}

#[test]
fn what_is_written_down_is_read_back() {
    let mut memory = Memory::default();
    for (key, value) in [("a", "1"), ("b", ""), ("c", "three words \u{fc}")] {
        memory.0.put(key.as_bytes(), value.as_bytes()).unwrap();
    }
    let again = Memory::default().restore(FORMAT, &memory.snapshot());
    assert_eq!(again, Ok(memory));
}

/// One beside each node, as far as they run. Dropping it kills them.
#[derive(Default)]
pub struct Machines {
    children: BTreeMap<usize, Child>,
}

impl Machines {
    /// Starts the one of a node, empty.
    pub fn start(&mut self, cluster: &Cluster, node: usize) {
        let file = cluster.folder().join(format!("n{node}.memory.log"));
        let log = || File::options().create(true).append(true).open(&file);
        // The environment of the node's own state machine, but another program.
        let usual = cluster.command(node, Process::StateMachine);
        let mut command = Command::new(std::env::current_exe().unwrap());
        for (name, value) in usual.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let this = concat!(module_path!(), "::a_process_of_its_own");
        let this = this.split_once("::").unwrap().1;
        let child = command
            .env(MARK, "1")
            .args(["--exact", this, "--ignored", "--nocapture"])
            .stdin(Stdio::null())
            .stdout(log().unwrap())
            .stderr(log().unwrap())
            .spawn()
            .unwrap();
        let before = self.children.insert(node, child);
        assert!(before.is_none(), "node {node} has a state machine already");
    }

    /// `kill -9`.
    pub fn kill(&mut self, node: usize) {
        if let Some(mut child) = self.children.remove(&node) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Whether it runs.
    pub fn runs(&mut self, node: usize) -> bool {
        let child = self.children.get_mut(&node);
        child.is_some_and(|child| child.try_wait().unwrap().is_none())
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        let nodes: Vec<usize> = self.children.keys().copied().collect();
        for node in nodes {
            self.kill(node);
        }
    }
}
