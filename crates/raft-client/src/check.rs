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

use crate::ClientError;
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

/// Tests whether a user's state-machine program follows the gRPC protocol that the Raft daemon expects. Runs all [`CHECKS`] on it
/// in order, playing the role of the daemon, and calls `report` with the result of each. If a basic check fails, on which all later
/// ones build, the rest is not run.
///
/// # Errors
/// When the check itself cannot be done. What the program does wrong is no error.
pub async fn run(plan: Plan, mut report: impl FnMut(&Found)) -> Result<(), ClientError> {
    let folder = TempDir::new()
        .map_err(|error| ClientError::Io(format!("cannot make a folder: {error}")))?;
    // The state that all checks share.
    let mut trial = Trial {
        program: plan.program,
        // An older build of the program, for the upgrade check.
        before: plan.before,
        log: Log::new(plan.commands, plan.queries),
        daemon: Rc::new(Daemon {
            cluster_id: rand::random(),
            node_id: rand::random(),
            // A counter that each handshake with the program increases. That of a real daemon needs more than 32 bits, too.
            epoch: (1 << 32).into(),
        }),
        folder,
        // How many data directories were created in `folder` so far.
        data_directories: 0,
    };
    for check in CHECKS {
        let result = (check.run)(&mut trial).await;
        // `End::Fault`: the program has failed the check. A check that was only skipped stops nothing.
        let must_stop = check.is_prerequisite && matches!(result, Err(End::Fault(_)));
        report(&Found {
            name: check.name,
            // A hint for the author of the program, shown if the check fails.
            look: check.look,
            result,
        });
        if must_stop {
            break;
        }
    }
    Ok(())
}
