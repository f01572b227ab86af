//! # The raft daemon
//!
//! One of a node's three processes. It owns the node's copy of the log: it elects, replicates,
//! commits, and hands what is committed to the state machine beside it. Consensus itself is
//! [`raft_core`], a value; this crate gives it a clock, a disk, peers, clients and a state machine.
//!
//! ## The layers
//!
//! Imports go one way: each of these uses those below it, and none above it. A test holds them to that.
//!
//! 1. [`server`] starts everything, and stops it in the right order.
//! 2. [`out_of_service`]: a node whose core does not run, because its log is damaged or missing, or because a person took
//!    the node out of the cluster. It answers `status`, and nothing else.
//! 3. [`clients`]: what clients ask. Any node answers; what only the leader can do is forwarded.
//! 4. [`reports`]: what people see. Status, health, metrics, the story of an entry, and why requests are not served.
//! 5. [`cluster`]: how the cluster begins, grows, ends, and is recovered; what `member` knows of it.
//! 6. [`peers`]: what other nodes ask of this one, and what this one asks of them.
//! 7. [`state_machine`]: hands it what is committed, takes its snapshots and gives them back.
//! 8. [`node`]: the driver, which owns the core, with the disk and the streams to the other nodes.
//! 9. [`shared`]: what all of these see of each other, with the driver's inbox and the queues between the tasks.
//!
//! Below them lie [`convert`] (between the wire's types and the core's), [`net`], [`limits`] and [`logging`].
//!
//! ## The path of one entry
//!
//! 1. [`clients::service`]: `put_entry` takes the request on any node, from a call, from a stream of many requests
//!    ([`clients::call_stream`]) or over HTTP ([`clients::web`]); a follower forwards it to the leader ([`clients::forward`]).
//!    The request waits for an answer with the outcome of its entry.
//! 2. [`node::driver`]: the one loop. All entries that wait become one batch (**digest_entries**), one step of the
//!    core. The core's effects leave at once: AppendEntries to every peer ([`node::links`]), one write to the disk's
//!    thread ([`node::disk`]). Neither waits for the other.
//! 3. At a follower: [`peers::service`] receives the AppendEntries, the driver hands them to the core, the disk
//!    reports the write, and then the acknowledgement leaves.
//! 4. The leader's core counts acknowledgements. What is committed, and durable here, goes to [`shared::committed`].
//! 5. [`state_machine::apply`], **digest_commits**: in order, in batches, through the session table, to `Execute`
//!    ([`state_machine::connection`]).
//! 6. [`shared::waiters`]: the outcome wakes the request that waits for this index and term, and the client is
//!    answered.
//!
//! ## Invariants
//!
//! - Nobody but the driver touches the core; the others see what the driver publishes ([`shared`]).
//! - The driver waits for nothing but its own input: it never awaits a peer, the disk, a client or the state
//!   machine.
//! - Every queue, wait and retry has a limit with a name ([`limits`], and the configuration). If a limit is
//!   reached, the caller gets an answer that says so.
//! - Nothing that arrives can end the daemon. It ends when it is told to, when its disk fails (rule: failed sync),
//!   when its identity has left the cluster (rule: removed for good), or when its disk has lost promises (rule:
//!   receipts).
//!
//! In a secure cluster ([`wire::tls`]), [`shared::connections`] and the port show certificates, and [`clients::access`]
//! refuses who may not ask.

#![allow(rustdoc::private_intra_doc_links)] // This page is for readers of the sources.

use std::fmt::Display;

use wire::task::{JoinHandle, locked};

pub use server::run;
pub use shared::Ending;

/// What clients ask.
mod clients {
    pub mod access;
    pub mod call_stream;
    pub mod certify;
    pub mod credentials;
    pub mod forward;
    pub mod gossip_key;
    pub mod listeners;
    pub mod page;
    pub mod reads;
    pub mod securing;
    pub mod securing_steps;
    pub mod service;
    pub mod tokens;
    pub mod watch;
    pub mod web;
}

/// How the cluster begins, grows, ends and is recovered.
mod cluster {
    pub mod certificates;
    pub mod firewalls;
    pub mod founding;
    pub mod membership;
    pub mod newcomers;
    pub mod other_clusters;
    pub mod recovery;
}

/// The driver, which owns the core, and what carries out its decisions.
mod node {
    pub mod agreement;
    pub mod directory;
    pub mod disk;
    pub mod disk_space;
    pub mod driver;
    pub mod events;
    pub mod links;
    pub mod news;
    pub mod probes;
}

/// What other nodes ask of this one, and what it asks of them.
mod peers {
    pub mod asked_back;
    pub mod discover;
    pub mod service;
    pub mod stopping;
}

/// What people see.
mod reports {
    pub mod http;
    pub mod readiness;
    pub mod service;
    pub mod status;
    pub mod story;
}

/// The state machine beside this node.
mod state_machine {
    pub mod apply;
    pub mod comparison;
    pub mod connection;
    pub mod marker;
    pub mod progress;
    pub mod quarantine;
    pub mod sessions;
    pub mod snapshots;
}

pub mod convert;
mod limits;
mod logging;
mod net;
mod out_of_service;
mod server;
mod shared;

/// Waits for work on another thread. Its error, or its panic, becomes a sentence.
async fn joined<T: 'static, E: Display + 'static>(
    work: JoinHandle<Result<T, E>>,
) -> Result<T, String> {
    let done = work.await.map_err(|error| error.to_string())?;
    done.map_err(|error| error.to_string())
}
