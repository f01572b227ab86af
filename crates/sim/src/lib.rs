//! # The simulator
//!
//! Runs real nodes in a simulated world, and checks that they are right. Nothing of this crate is shipped.
//!
//! - [`run`](fn@run): one run of a cluster that a random seed decides completely. The nodes use the real
//!   core, log, snapshots, sessions and key-value store. Clocks, networks, disks and processes fail at random,
//!   and checkers watch from outside.
//! - [`world`]: the simulated clocks, network and processes, for any kind of node.
//! - [`mod@explore`]: tries every order of events in a small cluster, within limits.
//! - [`history`]: what clients asked and what they were told, and whether one correct store could have
//!   answered so.

mod calm;
pub mod check;
pub mod client;
mod courses;
pub mod coverage;
pub mod explore;
pub mod faults;
pub mod history;
pub mod node;
pub mod party;
mod rng;
pub mod run;
pub mod settings;
pub mod world;

pub use coverage::Coverage;
pub use rng::Rng;
pub use run::{FailedRun, run, run_traced};
pub use settings::Settings;

/// With the allocator of the system, a seventh of a run's time goes to allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
