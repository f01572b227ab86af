//! The key-value store: the state machine that comes with Leeky Raft.
//!
//! [`key_value`] is the logic. It is a program on [`state_machine_sdk::stored`], which keeps the keys and their values, and
//! [`storage`] opens it.
//!
//! # Watches
//!
//! Each change of a key is an event ([`key_value::put_event`], [`key_value::delete_event`]), and a WATCH gets the
//! events of one prefix. The SDK keeps recent events in memory, from the start of the process on, within its limits.
//!
//! # Keys that end
//!
//! An end is a timer of the storage, so a key without one costs nothing more. Only so many may wait
//! ([`key_value::MAX_ENDING_KEYS`]).

/// Whether a test has switched off the rule that the mutant names; always false without the feature `mutants`.
macro_rules! test_injects_bug {
    ($name:ident) => {{
        #[cfg(feature = "mutants")]
        let is_out = raft_core::test_injects_bug!($name);
        #[cfg(not(feature = "mutants"))]
        let is_out = false;
        is_out
    }};
}

#[cfg(all(test, feature = "mutants"))]
#[path = "../../raft-core/tests/a_mutant/mod.rs"]
mod a_mutant;
pub mod directory;
pub mod key_value;
pub mod storage;
