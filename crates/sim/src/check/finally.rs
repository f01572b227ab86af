//! The checks that look at a whole run when it is over.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_core::{Index, Payload};

use super::model::Model;
use super::{CheckResult, Checker, ensure, fail, sessions};
use crate::client::{Client, StaleRead};
use crate::history::{self, Action, Answer, Linearizability, Operation, Outcome};
use crate::node::Server;

/// How many partial orders of operations the check of linearizability may try for each key.
const CONFIGURATIONS: usize = 200_000;

/// Runs the checks that need the whole run of the simulator, when it is over: no request of a session ran twice,
/// and each new one ran; the state machines and the stale reads agree with the committed log; no client got an
/// impossible answer; no acknowledged write is lost; and the history of all clients is linearizable.
///
/// # Errors
/// The first check that fails.
pub fn at_end(checker: &Checker, servers: &[&Server], clients: &[&Client]) -> CheckResult {
    check_ran_once(checker)?;
    sessions::check_what_ran(checker)?;
    // A stale read is one that a node answers from its own, perhaps old, state.
    let reads: Vec<&[StaleRead]> = clients.iter().map(|client| &client.stale[..]).collect();
    check_states(checker, servers, &reads)?;
    for client in clients {
        // The client has noticed an impossible answer during the run. "exactly-once" names the checker in the report.
        if let Some(sentence) = &client.bad_answer {
            return fail("exactly-once", sentence.clone());
        }
    }
    let histories = clients.iter().flat_map(|client| &client.history);
    let mut operations: Vec<Operation> = histories.cloned().collect();
    operations.sort_by_key(|operation| operation.invoked);
    check_writes(checker, &operations)?;
    check_linearizable(&operations)
}

/// Checks, at the end of a run, that no request of a client session was run twice by the state machines. A retry
/// may be in the log again, but must not be run. `checker.ledger` records every committed entry, and for each
/// applied one the `command` that was run, if any. Session 0 means that the command has no session.
pub(super) fn check_ran_once(checker: &Checker) -> CheckResult {
    let mut first_run_at = BTreeMap::new();
    for (index, applied) in &checker.ledger.applied {
        let entry = checker.ledger.entry(*index).map(|entry| &entry.payload);
        if let (Some(_), Some(Payload::Command(command))) = (&applied.command, entry)
            && command.session != 0
            && let Some(first_index) =
                first_run_at.insert((command.session, command.sequence), *index)
        {
            let error = format!(
                "sequence {} of session {} ran at {first_index} and at {index}",
                command.sequence, command.session
            );
            return fail("exactly-once", error);
        }
    }
    Ok(())
}

/// Checks, at the end of a run, the real key-value stores against a simple model. Runs all committed entries on
/// the empty model, one by one. Every stale read (a read that a node answers from its own, perhaps old, state)
/// must have seen the value that the model has at the index of that read. Every node that has applied the whole
/// log must hold the same keys and values as the model at the end.
pub(super) fn check_states(
    checker: &Checker,
    servers: &[&Server],
    reads_by_client: &[&[StaleRead]],
) -> CheckResult {
    let mut reads_by_index: BTreeMap<Index, Vec<&StaleRead>> = BTreeMap::new();
    for client_reads in reads_by_client {
        // As long as the same state machine process answers a client, the indexes of its reads must not fall.
        never_go_back(client_reads)?;
        for read in *client_reads {
            reads_by_index.entry(read.index).or_default().push(read);
        }
    }
    // `ledger` is the simulator's record of what was committed and applied.
    let mut model = Model::default();
    for index in checker.ledger.indexes() {
        if let Some(entry) = checker.ledger.entry(index) {
            model.expire_keys(entry.log_time_ms);
            let applied = checker.ledger.applied.get(&index);
            // There is no command if the entry was not run, as for a retry.
            if let Some(command) = applied.and_then(|applied| applied.command.as_ref()) {
                model.execute(entry, command);
            }
            if let Payload::Configuration(configuration) = &entry.payload {
                // Keys can expire from version 2 of the store on.
                model.has_expiry = configuration.version() >= 2;
            }
        }
        for read in reads_by_index.remove(&index).unwrap_or_default() {
            let expected = match model.pairs.get(&read.key) {
                Some(value) => Answer::Value(value.clone()),
                None => Answer::NotFound,
            };
            if read.answer != expected {
                let error = format!("{read:?}, where the log makes {expected:?}");
                return fail("state", error);
            }
        }
    }
    // The loop has removed the reads at all committed indexes.
    if let Some((index, _)) = reads_by_index.first_key_value() {
        let error = format!("a stale read as of {index}, which is not committed");
        return fail("state", error);
    }
    for server in servers {
        let pairs = server.env.machine.pairs();
        // `recorded` is the index up to which this node has applied the log.
        if server.recorded() == Some(checker.ledger.len()) && pairs != model.pairs {
            let (id, expected) = (server.env.id, &model.pairs);
            let error = format!("{id} holds {pairs:?}, and the log makes {expected:?} of it");
            return fail("state", error);
        }
    }
    Ok(())
}

/// Checks that the stale reads of one client never see an older state than before, as long as the same instance of
/// a state machine answers.
fn never_go_back(reads: &[StaleRead]) -> CheckResult {
    let mut last_by_instance = BTreeMap::new();
    for read in reads {
        let last = last_by_instance.insert(read.nonce, read.index).unwrap_or(0);
        let error = format_args!("stale reads as of {last}, and then as of {}", read.index);
        ensure(last <= read.index, "monotone", error)?;
    }
    Ok(())
}

/// Checks, at the end of a run, that every PUT that was reported to a client as done is among the committed
/// entries that were run. Each PUT of the simulated clients has a value of its own, so the bytes of the command
/// identify it.
pub(super) fn check_writes(checker: &Checker, operations: &[Operation]) -> CheckResult {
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
                let error = format!("acknowledged, and in no committed entry: {operation}");
                return fail("committed-is-durable", error);
            }
        }
    }
    Ok(())
}

fn check_linearizable(operations: &[Operation]) -> CheckResult {
    match history::check_within(operations, CONFIGURATIONS) {
        Linearizability::Linearizable => Ok(()),
        Linearizability::Violated(violation) => fail("linearizability", violation.to_string()),
        // If the search gives up at its limit, that is an error, too.
        Linearizability::Undecided(keys) => fail("linearizability", format!("undecided: {keys:?}")),
    }
}
