//! The index of a replicated file store that speaks S3, and the decisions of its stores. All of it is values: there are no files,
//! sockets, clocks, threads or random numbers here.
//!
//! The log decides which files exist and who holds their bytes ([`Defish`], on the state that the [`state_machine_sdk`] stores). The bytes are on the disks of *stores*, one on each node. Consistent hashing says who should hold them
//! ([`placing`]), and a [`keeper`] in each store sees to it. *Gateways* speak S3 with clients, and are clients of the log.
//!
//! `RULES.md` has the rules that keep files safe, each with what happens without it. Begin with [`model`], which has everything that is
//! said and stored.

/// Whether a test has taken out the rule with this name; always false in what is shipped.
macro_rules! test_removes_rule {
    ($rule:ident) => {{
        #[cfg(test)]
        let is_out = crate::tests::rules::is_out(crate::tests::rules::Rule::$rule);
        #[cfg(not(test))]
        let is_out = false;
        is_out
    }};
}

/// Refuses a command or a query: the reason for programs, and the sentence for people.
macro_rules! refuse {
    ($why:ident, $($sentence:tt)+) => {
        Err(crate::model::NotDone::Refused(
            crate::model::Refusal::new(crate::model::Why::$why, format_args!($($sentence)+))
        ))
    };
}

mod execute;
mod expiry;
mod files;
pub mod keeper;
pub mod limits;
pub mod model;
pub mod placing;
mod query;
mod records;
mod stores;
#[cfg(test)]
mod tests;

use std::ops::{Bound, RangeInclusive};

use prost::Message as _;
use state_machine_sdk::stored::{Changes, Keys, Program};
use state_machine_sdk::{Entry, Outcome, StorageError};

use execute::encode_answer;
use model::{Command, Query};
pub use query::answer;
use records::Transaction;

/// The version of what commands do. Other programs have much lower ones. So if a person starts one by mistake on the state of a file
/// store, `raft` does not use it, and says so.
const VERSION: u32 = 1012;

/// The answer to what is no command of this version. All replicas must say the same, so it never changes.
const UNKNOWN: &str = "this is no command that the file store knows, and nothing was changed. If a program of a later version has sent \
                       it, bring all nodes to that version";

/// Whether this is the state of a file store, or a new one.
pub fn is_own(state: &dyn Keys) -> bool {
    !index_of(state).cluster.is_empty() || state.next(Bound::Unbounded).is_none()
}

/// The record about the whole index, with the secret of the stores, which no query tells. The default: no store has started yet.
pub fn index_of(state: &dyn Keys) -> model::Index {
    let index = records::get(state, records::INDEX);
    index.unwrap_or_default().unwrap_or_default()
}

/// The access key with this id, with its secret, which no query tells. `None`: there is none, or it cannot be read.
pub fn key_of(state: &dyn Keys, id: &str) -> Option<model::Key> {
    records::get(state, &records::named(records::KEY, id)).ok()?
}

/// The index as a program for the storage of the SDK: `Stored::open(folder, Defish)`. What it refuses has an answer, too;
/// [`Outcome::Rejected`] is only for what it does not know.
#[derive(Debug, Clone, Copy)]
pub struct Defish;

impl Program for Defish {
    fn name(&self) -> &str {
        "defish"
    }

    /// Nearly all commands are quick, and a switch of threads would slow every write. The exception is a large deletion on a slow disk:
    /// see "Slow disks" in `crates/defish/OPERATIONS.md`.
    fn is_quick(&self) -> bool {
        true
    }

    fn version(&self) -> &str {
        env!("CARGO_PKG_VERSION")
    }

    fn versions(&self) -> RangeInclusive<u32> {
        1..=VERSION
    }

    fn snapshot_format(&self) -> &'static str {
        "defish-1"
    }

    /// Executes one entry of the log, which is a [`Command`], and returns the encoded answer.
    fn execute(
        &self,
        state: &mut dyn Changes,
        entry: &Entry,
        command: &[u8],
    ) -> Result<Outcome, StorageError> {
        let command = Command::decode(command).unwrap_or_default();
        let Some(order) = command.order else {
            return Ok(Outcome::rejected(UNKNOWN));
        };
        let mut transaction = Transaction::begin(state, entry)?;
        let answer = transaction.execute(command.ticket, order)?;
        transaction.finish()?;
        Ok(Outcome::Ok(answer))
    }

    fn query(&self, state: &dyn Keys, query: &[u8]) -> Result<Outcome, StorageError> {
        let Ok(Query { ask: Some(ask) }) = Query::decode(query) else {
            let sentence = "this is no question that the file store knows";
            return Ok(Outcome::rejected(sentence));
        };
        encode_answer(answer(state, ask)).map(Outcome::Ok)
    }

    fn wake(&self, state: &mut dyn Changes, entry: &Entry) -> Result<(), StorageError> {
        let mut transaction = Transaction::begin(state, entry)?;
        transaction.expire_due()?;
        transaction.finish()
    }
}
