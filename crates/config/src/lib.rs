//! `config.json`, the environment and the flags: one typed, checked [`Config`] for all daemons.
//!
//! A value is looked for in four places, and the first that has it wins: a flag
//! (`--set ElectTimeoutMin=750`), the environment (`LEEKY_ELECT_TIMEOUT_MIN=750`), the file
//! (`{"ElectTimeoutMin": 750}`), the default. Every key is declared once, in [`settings`]: its
//! field, type, unit, bounds, default and meaning. The struct, the reader and the
//! table that README shows all come from that declaration, so they cannot disagree.
//!
//! A daemon does not start with a wrong configuration. It lists every problem at once, so that nobody has to start it
//! again for each mistake. An unknown key is a problem too: otherwise a misspelt `ElectTimeoutMin` would be noticed
//! only when an election goes wrong.
//!
//! `config.json` keeps the names of the original Leeky Raft where they still mean something.
//! [`original`] lists the others, and says of each what replaced it, or why it is gone.

mod arguments;
mod aside;
mod checks;
mod file_system;
mod markers;
mod nearest;
mod open;
pub mod original;
mod private;
mod problem;
mod relations;
mod remarks;
pub mod settings;
mod sources;
pub mod value;
mod version;

pub use arguments::Arguments;
pub use aside::{move_aside, remove_older_aside};
pub use file_system::{FUSE, warning_about_file_system};
pub use markers::may_exist;
pub use open::may_be_open;
pub use private::{create_only_private_files, keep_private, with_advice_on_owner};
pub use problem::{ConfigErrors, Problem};
pub use settings::{Config, KEYS, Key};
pub use sources::CONFIG_FILE_BYTES_MAX;
pub use value::{LogFormat, Words};
pub use version::{build_info, newest, version, version_of};
