//! `sim explore`: tries every order of events in a small cluster, within limits.

use anyhow::{anyhow, bail};
use clap::Args;
use sim::explore::{Bounds, explore};

/// The arguments of `sim explore`.
#[derive(Args)]
pub struct Arguments {
    /// Stop each exploration after this many different states.
    #[arg(long, default_value_t = 1_000_000)]
    states: usize,
    /// Changes a bound, as in `--set campaigns=3`.
    #[arg(long, value_name = "BOUND=NUMBER")]
    set: Vec<String>,
    /// The names of the bounds to explore; all of them if none is given.
    names: Vec<String>,
}

/// The command `sim explore`: runs the model checker, which tries every order of events in a small cluster. `Bounds` are a named
/// set of limits for one such search, such as the number of nodes and of crashes. Runs the sets that the command line names, or
/// all sets if it names none. `--set` changes single limits. Prints a report for each, and fails if any finds a violated safety
/// property.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let all = Bounds::all();
    let known: Vec<_> = all.iter().map(|bounds| bounds.name).collect();
    if let Some(name) = arguments
        .names
        .iter()
        .find(|name| !known.contains(&name.as_str()))
    {
        bail!("there are no bounds {name}; there are {}", known.join(", "));
    }
    let wanted = |bounds: &&Bounds| {
        let names = &arguments.names;
        names.is_empty() || names.iter().any(|name| name == bounds.name)
    };
    let mut broken = Vec::new();
    for bounds in all.iter().filter(wanted) {
        let mut bounds = bounds.clone().with_states(arguments.states);
        for change in &arguments.set {
            let (name, value) = change
                .split_once('=')
                .ok_or_else(|| anyhow!("{change}: a bound is changed as in campaigns=3"))?;
            bounds = bounds.with(name, value).map_err(|error| anyhow!(error))?;
        }
        let report = explore(&bounds);
        println!("{report}");
        if report.violation.is_some() {
            broken.push(bounds.name);
        }
    }
    if !broken.is_empty() {
        bail!("properties are broken within {}", broken.join(", "));
    }
    Ok(())
}
