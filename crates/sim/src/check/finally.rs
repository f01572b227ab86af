//! The checks that look at a whole run when it is over.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_core::{Index, Payload};

use super::model::Model;
use super::{Checker, Wrong, sessions, wrong};
use crate::client::{Client, StaleRead};
use crate::history::{self, Action, Answer, Operation, Outcome, Verdict};
use crate::node::Server;

/// How many partial orders of operations the check of linearizability may try for each key.
const CONFIGURATIONS: usize = 200_000;

/// Runs all checks of the whole run.
///
/// # Errors
/// The first check that fails.
pub fn at_end(checker: &Checker, servers: &[&Server], clients: &[&Client]) -> Result<(), Wrong> {
    once(checker)?;
    sessions::run_what_is_new(checker)?;
    let reads: Vec<&[StaleRead]> = clients.iter().map(|client| &client.stale[..]).collect();
    states(checker, servers, &reads)?;
    for client in clients {
        if let Some(sentence) = &client.bad_answer {
            return wrong("exactly-once", sentence.clone());
        }
    }
    let histories = clients.iter().flat_map(|client| &client.history);
    let mut operations: Vec<Operation> = histories.cloned().collect();
    operations.sort_by_key(|operation| operation.invoked);
    acknowledged(checker, &operations)?;
    linearizable(&operations)
}

/// Checks that no request of a session was run twice.
pub(super) fn once(checker: &Checker) -> Result<(), Wrong> {
    let mut ran = BTreeMap::new();
    for (index, applied) in &checker.ledger.applied {
        let entry = checker.ledger.entry(*index).map(|entry| &entry.payload);
        if let (Some(_), Some(Payload::Command(command))) = (&applied.command, entry)
            && command.session != 0
            && let Some(before) = ran.insert((command.session, command.sequence), *index)
        {
            let what = format!(
                "sequence {} of session {} ran at {before} and at {index}",
                command.sequence, command.session
            );
            return wrong("exactly-once", what);
        }
    }
    Ok(())
}

/// Runs all committed entries on an empty model of the store, and compares: every stale read must have seen
/// the value that the model has at the index of that read, and every node that has applied everything must
/// hold the same keys as the model.
pub(super) fn states(
    checker: &Checker,
    servers: &[&Server],
    clients: &[&[StaleRead]],
) -> Result<(), Wrong> {
    let mut reads: BTreeMap<Index, Vec<&StaleRead>> = BTreeMap::new();
    for of_one in clients {
        let mut seen: BTreeMap<u64, Index> = BTreeMap::new();
        for read in *of_one {
            let last = seen.entry(read.nonce).or_default();
            if read.index < *last {
                let what = format!("stale reads as of {last}, and then as of {}", read.index);
                return wrong("monotone", what);
            }
            *last = read.index;
            reads.entry(read.index).or_default().push(read);
        }
    }
    let mut state = Model::default();
    for index in checker.ledger.places() {
        if let Some(entry) = checker.ledger.entry(index) {
            state.pass(entry.log_time_ms);
            let applied = checker.ledger.applied.get(&index);
            if let Some(command) = applied.and_then(|applied| applied.command.as_ref()) {
                state.execute(entry, command);
            }
            if let Payload::Configuration(configuration) = &entry.payload {
                state.knows_ends = configuration.version() >= 2;
            }
        }
        for read in reads.remove(&index).unwrap_or_default() {
            let expected = match state.pairs.get(&read.key) {
                Some(value) => Answer::Value(value.clone()),
                None => Answer::NotFound,
            };
            if read.answer != expected {
                let what = format!("{read:?}, where the log makes {expected:?}");
                return wrong("state", what);
            }
        }
    }
    if let Some((index, _)) = reads.first_key_value() {
        let what = format!("a stale read as of {index}, which is not committed");
        return wrong("state", what);
    }
    for server in servers {
        let pairs = server.parts.machine.pairs();
        if server.recorded() == Some(checker.ledger.len()) && pairs != state.pairs {
            let (id, expected) = (server.parts.id, &state.pairs);
            let what = format!("{id} holds {pairs:?}, and the log makes {expected:?} of it");
            return wrong("state", what);
        }
    }
    Ok(())
}

/// Checks that every write that was reported to a client as done is in a committed entry.
pub(super) fn acknowledged(checker: &Checker, operations: &[Operation]) -> Result<(), Wrong> {
    let applied = checker.ledger.applied.values();
    let commands: BTreeSet<&Bytes> = applied
        .filter_map(|applied| applied.command.as_ref())
        .collect();
    for operation in operations {
        if let Outcome::Done {
            answer: Answer::Done,
            ..
        } = &operation.outcome
            && let Action::Put(value) = &operation.action
        {
            let command = Bytes::from([b"PUT ", &operation.key[..], b" ", &value[..]].concat());
            if !commands.contains(&command) {
                let what = format!("acknowledged, and in no committed entry: {operation}");
                return wrong("committed-is-durable", what);
            }
        }
    }
    Ok(())
}

fn linearizable(operations: &[Operation]) -> Result<(), Wrong> {
    match history::check_within(operations, CONFIGURATIONS) {
        Verdict::Linearizable => Ok(()),
        Verdict::Violated(violation) => wrong("linearizability", violation.to_string()),
        // If the search gives up at its limit, that is an error, too.
        Verdict::Undecided(keys) => wrong("linearizability", format!("undecided: {keys:?}")),
    }
}
