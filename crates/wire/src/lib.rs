//! The gRPC messages of Leeky Raft's processes, generated from `proto/`.
//!
//! The daemons and the command line use these types; the cores do not. Each daemon has a module `convert` that turns
//! messages into core types and refuses invalid values. More modules are shared: [`connect`] opens connections to servers of
//! gRPC, [`gather`] joins small writes on a connection, [`listen`] decides which connections a port accepts, and for how long,
//! [`calls`] lets many callers share a stream to a node, [`web_pages`] refuses what a browser sends for a page, and [`tls`]
//! proves who speaks in a secure cluster.

/// The service of the `member` daemon: which nodes exist, their addresses, and their health.
#[allow(missing_docs, unused_qualifications, clippy::all)]
pub mod member {
    tonic::include_proto!("leeky.member.v1");
}

/// The services of the `raft` daemon, for clients and for the other nodes.
#[allow(missing_docs, unused_qualifications, clippy::all)]
pub mod raft {
    tonic::include_proto!("leeky.raft.v1");
    pub use crate::many_requests::ManyRequests;
}

/// The contract with a state machine in any language.
#[allow(missing_docs, unused_qualifications, clippy::all)]
pub mod state_machine {
    tonic::include_proto!("leeky.state_machine.v1");
}

mod dates;
pub use dates::{date, unix_ms};

mod ids;
pub use ids::{BadId, hex, id_bytes, id_from_bytes, optional_id_from_bytes};

mod local;
pub use local::{await_address, cannot_listen, has_address, is_local, own_places};

mod many_requests;

mod patience;
pub use patience::{patience, patience_ms, with_timeout};

mod process_group;
pub use process_group::{ProcessGroup, explain_start};

mod signals;
pub use signals::ignores_signal;

mod source;
pub use source::{route_source, stable_source};

mod unary;

pub mod calls;
pub mod causes;
pub mod connect;
pub mod gather;
pub mod introducers;
pub mod listen;
pub mod names;
pub mod status;
/// For the programs of this project: nobody else may rely on it.
#[doc(hidden)]
pub mod task;
pub mod tls;
pub mod web_pages;
