//! The membership daemon: it knows which nodes exist, their addresses, and their health.
//!
//! [`member_core`] makes all decisions. This crate adds a UDP socket (6000), a clock, random numbers, the folder
//! `<data>/member` and name lookups. It shows the members to the node's `raft` by gRPC (6002), and to people and
//! monitoring by HTTP (6001).
//!
//! # Layout
//!
//! - [`Daemon`]: start, leave, stop. `main` parses, logs, starts and waits.
//! - `driver`: the one loop that owns the core. No lock; everything else asks it through `handle`. In a secure cluster it seals what it sends.
//! - `home`: identity, boot epoch, lock, members known last.
//! - `introducers`: names resolved again and again. `own_address`: the own address, which may change.
//! - `service`, `convert`: gRPC. `http`: metrics, liveness, log level. `events`: log lines.
//!
//! # Guarantees
//!
//! The boot epoch is on disk before the first packet is sent. No input from the network ends the process; only a
//! request of this node's own processes (`Leave`), a signal, or a bug does. SIGTERM without `LeaveOnTerminate` ends
//! it at once, without telling the other members.

mod convert;
mod daemon;
mod driver;
mod events;
mod handle;
mod home;
mod http;
mod introducers;
pub mod logging;
mod own_address;
mod service;

pub use daemon::Daemon;
