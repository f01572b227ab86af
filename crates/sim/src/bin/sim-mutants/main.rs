//! Checks the checkers: takes one safety rule out of the program at a time (such a program is a *mutant*),
//! and runs the simulator until a checker notices. A mutant that no checker notices shows a fault that the
//! simulator would miss.
//!
//! This is a program of its own, built with the feature `mutants`. The shipped programs, and `sim` itself,
//! contain no mutants.

mod survivors;
mod table;
mod trial;

use clap::Parser;
use raft_core::mutants::Mutant;

/// Takes out one rule after the other, and reports whether the simulator notices.
#[derive(Parser)]
enum Verb {
    /// Lists all mutants.
    List,
    /// Tries every mutant, and prints how many seeds it took to catch it, and which checker did.
    Table(table::Arguments),
    /// Tries one mutant, or none. The table starts this command in a process of its own for each row.
    Try(trial::Arguments),
}

/// A tool for mutation testing of the simulator. A mutant is the Raft code with one safety rule switched off, and the simulator
/// should notice that. `list` prints all mutants, `try` runs the simulator on one, and `table` does so for many and prints the
/// results.
fn main() -> anyhow::Result<()> {
    match Verb::parse() {
        Verb::List => {
            for mutant in Mutant::ALL {
                println!(
                    "{:<8} {:<28} {}",
                    mutant.rule(),
                    mutant.name(),
                    mutant.what()
                );
            }
            Ok(())
        }
        Verb::Table(arguments) => table::print(&arguments),
        Verb::Try(arguments) => trial::run(&arguments),
    }
}
