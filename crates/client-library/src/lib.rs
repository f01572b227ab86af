//! What makes the calls of a client, and judges a cluster by its answers. Programs use it through the crate `raft-client`, which has
//! the guide and the command line.
//!
//! It is a crate of its own because it must be fast. The command line need not be, and is compiled without optimisations, in a
//! quarter of the time. What is hidden from these pages is for that command line: nobody else may rely on it.

mod around;
#[doc(hidden)]
pub mod basics;
pub mod bench;
mod client;
#[doc(hidden)]
pub mod connection;
#[doc(hidden)]
pub mod credentials;
mod endpoints;
mod error;
pub mod exit_codes;
mod failure;
mod first_contact;
#[doc(hidden)]
pub mod names;
mod notice;
mod recovering;
mod request;
mod retry;
mod saving;
mod sessions;
mod survey;
pub mod verdict;
mod watch;

pub use client::{Client, Options};
pub use credentials::Credentials;
pub use endpoints::{Endpoint, RAFT_PORT, parse_endpoints};
pub use error::ClientError;
pub use notice::Notice;
pub use recovering::Survivors;
pub use request::{MESSAGE_BYTES_MAX, Reply, Request, SavedParts};
pub use survey::{NodeRow, Survey};
pub use watch::{Changes, Watch};
