//! The client library and `raft-client`, mostly with fake nodes ([`fake`]). One program, because each test program would
//! compile gRPC anew.
#![allow(clippy::unwrap_used)]

mod bench;
mod calls;
mod check;
mod command_line;
mod fake;
mod lock;
mod readme;
mod saving;
mod shell_files;
mod strangers;
mod watches;
