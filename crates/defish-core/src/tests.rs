//! Each rule has its schedule, which fails without the rule; and random worlds look for what nobody thought of.
#![allow(clippy::unwrap_used)]

mod bytes;
mod clients;
mod dice;
mod index;
mod placing;
mod random;
mod repairs;
pub mod rules;
mod schedules;
mod world;
