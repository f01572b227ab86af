//! The client of Leeky Raft, as a library and as the command line `raft-client`.
//!
//! # One entry, from this side
//!
//! `raft-client PUT pizzatoppings peporoni` puts the entry `PUT pizzatoppings peporoni` into the log. Any node
//! accepts it; a follower forwards it to the leader. [`Client::put_entry`] first opens a session, then sends the
//! entry as number 1 of that session. When the connection breaks, the leader dies or no answer comes, the client
//! sends the entry again, perhaps to another node, with the same session and number. The cluster applies an entry
//! with the same session and number only once, so a retry is safe.
//!
//! # What is promised when it fails
//!
//! Either the entry was not written and never will be, and the [`ClientError`] says why. Or the entry may have been
//! written, and the error is [`ClientError::OutcomeUnknown`]. Once one attempt may have reached a log, a later "there
//! is no leader" does not change that.
//!
//! # Finding a node
//!
//! Endpoints are hosts and ports, and a host name may have many addresses. The client tries each address for a short
//! time, again and again until the timeout. It prefers the leader when it can reach the leader; otherwise (for
//! example outside of the containers' network) another node forwards the request. At the first call the client asks
//! all endpoints for their cluster. Endpoints of two clusters are an error; later, answers of another cluster are
//! refused.
//!
//! # A secure cluster
//!
//! With [`Credentials`] the client speaks TLS, and only with nodes of the cluster that has made them. A client without them
//! is served by a node on its own machine, which forwards everything to the leader.
//!
//! # Many calls at the same time
//!
//! A [`Client`] makes one call at a time, and its clones make calls at the same time. All clones share one stream to each
//! node, which costs a fraction of a call for each entry (`CallMany` in `proto/raft.proto`; a node that does not know it
//! gets single calls). The clones also share their sessions.
//!
//! # Watching
//!
//! [`Client::watch`] reports the changes of the state machine from any node, each change once and in the order of the
//! log. When the node dies, the client asks another node for the changes after the last index that it received.
//!
//! # Status
//!
//! [`Client::status`] asks every node for its own view, and [`verdict::judge`] sums up all answers in one line: how
//! many voters run, how many more may fail, what is wrong, and what to do.
//!
//! # Checking a state machine
//!
//! [`check::run`] starts a state-machine program, acts as its daemon, and tells what in the contract it breaks.
//!
//! # Saving
//!
//! [`Client::save_snapshot`] saves a snapshot from any node to a file. `raft-disk` defines the file, checks it, and
//! begins a new cluster with it; that needs no running node.
//!
//! Requests are values ([`Request`]), and one function sends them all.

pub mod check;
/// For the programs of this project: nobody else may rely on it.
#[doc(hidden)]
pub mod shell_files;
/// For the programs of this project: nobody else may rely on it.
#[doc(hidden)]
pub mod signals;
mod special_files;
pub mod verbs;

/// For the file store of this project: nobody else may rely on it.
#[doc(hidden)]
pub use client_library::connection::connect;
pub use client_library::{
    Changes, Client, ClientError, Credentials, Endpoint, MESSAGE_BYTES_MAX, NodeRow, Notice,
    Options, RAFT_PORT, Reply, Request, SavedParts, Survey, Survivors, Watch, bench, exit_codes,
    parse_endpoints, verdict,
};
/// For the file store of this project: nobody else may rely on it.
#[doc(hidden)]
pub use special_files::is_special_file;
