//! Tries whether a state-machine program keeps the contract of `proto/CONTRACT.md`.
//!
//! This module starts the program and talks to it as the `raft` daemon would, and as a daemon would after a crash.
//! [`CHECKS`] lists what is tried. No check knows what the commands of the program mean. Instead all of them use one
//! log: the first answer to an entry, and to a query as of an index, is remembered, and every later answer must be
//! the same, in whatever process and after whatever accident.

mod checks;
mod machine;
mod trial;

use std::rc::Rc;

use bytes::Bytes;
use tempfile::TempDir;

use crate::error::ClientError;
use trial::{Daemon, Log, Trial};

pub use checks::{CHECKS, Check};
pub use trial::{End, Fault, Program};

/// The most commands that a check takes.
pub const COMMANDS_MAX: usize = 10_000;

/// The program, and what to try it with.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The program.
    pub program: Program,
    /// The program as it was before a change.
    pub before: Option<Program>,
    /// Commands that the program understands, in an order that makes sense.
    pub commands: Vec<Bytes>,
    /// Queries whose answers show the state.
    pub queries: Vec<Bytes>,
}

/// What became of one check.
pub struct Found {
    /// The name of the check.
    pub name: &'static str,
    /// What the author should look at if it failed.
    pub look: &'static str,
    /// `Ok`: the program passed.
    pub result: Result<(), End>,
}

/// Tests whether a state-machine program keeps the contract: runs all [`CHECKS`] on it in order, and calls `tell` with the result of
/// each as soon as it has ended. If a basic check fails, on which all later ones build, the rest is not run.
///
/// # Errors
/// When the check itself cannot be done. What the program does wrong is no error.
pub async fn run(plan: Plan, mut tell: impl FnMut(&Found)) -> Result<(), ClientError> {
    let folder = TempDir::new()
        .map_err(|error| ClientError::Io(format!("cannot make a folder: {error}")))?;
    let mut trial = Trial {
        program: plan.program,
        before: plan.before,
        log: Log::new(plan.commands, plan.queries),
        daemon: Rc::new(Daemon {
            cluster_id: rand::random(),
            node_id: rand::random(),
            epoch: 0.into(),
        }),
        folder,
        data_directories: 0,
    };
    for check in CHECKS {
        let result = (check.run)(&mut trial).await;
        let is_last = check.is_base && matches!(result, Err(End::Fault(_)));
        tell(&Found {
            name: check.name,
            look: check.look,
            result,
        });
        if is_last {
            break;
        }
    }
    Ok(())
}
