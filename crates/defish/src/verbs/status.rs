//! `defish status`

use std::io::{Write as _, stdout};

use super::printable;
use crate::{health::Health, index::IndexClient};

/// The exit code when a person should look.
const LOOK: i32 = 22;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The same as one JSON object
    #[arg(long)]
    json: bool,
    /// Exit with 22 if a person should look
    #[arg(long)]
    exit_code: bool,
}

/// Prints how the file store is.
pub async fn run(index: &IndexClient, options: Options) -> anyhow::Result<()> {
    let health = Health::query(index).await?;
    let printed = match options.json {
        true => writeln!(stdout(), "{}", serde_json::to_string_pretty(&health)?),
        false => print_for_people(&health),
    };
    // The exit code comes before an error of the output, so that `defish status --exit-code | head` keeps it.
    if options.exit_code && !health.look.is_empty() {
        output::exit(LOOK);
    }
    Ok(printed?)
}

/// Prints the text of `defish status`: a line for each *store* (a node's folder of file copies), the totals, the number of missing
/// copies (`copies_short`), and then the warnings for the operator (`look`), or OK if there are none.
fn print_for_people(health: &Health) -> std::io::Result<()> {
    let mut out = stdout();
    let mut stores = Vec::from_iter(&health.stores);
    // Shorter names come first, so that node-2 comes before node-10.
    stores.sort_by_key(|it| (it.node.len(), &it.node));
    for store in stores {
        // `is_away`: unreachable. `is_leaving`: being drained. `has_left`: drained completely.
        let state = match store.is_away {
            true if store.has_left() => ", has left: defish leave takes it off this list",
            true if store.is_leaving => ", does not answer, and leaves",
            true => ", does not answer",
            false if health.can_be_stopped(store) => ", has left: it can be stopped",
            false if store.has_left() => ", leaves: keep it until defish leave succeeds",
            false if store.is_leaving => ", leaves",
            false => "",
        };
        let (node, percent, copies) = (&store.node, store.disk_percent, copies(store.copies));
        let zone = match &*store.zone {
            "" => String::new(),
            zone => format!(", zone {}", printable(zone)),
        };
        writeln!(out, "{node}: disk {percent} % full, {copies}{zone}{state}")?;
        if store.has_aside {
            writeln!(
                out,
                "  may have files that the log does not know, in files/aside or waiting to be moved there: `defish rescue` saves them"
            )?;
        }
    }
    writeln!(
        out,
        "{}, {} bytes",
        files_counted(health.files),
        health.bytes
    )?;
    if health.copies_short > 0 {
        let short = copies(health.copies_short);
        writeln!(out, "{short} short, {}", outlook(health))?;
    }
    for advice in &health.look {
        writeln!(out, "LOOK: {advice}")?;
    }
    if health.look.is_empty() {
        writeln!(
            out,
            "OK. Whether all nodes of the log run: raft-client status"
        )?;
    }
    Ok(())
}

/// What becomes of the copies that are short.
fn outlook(health: &Health) -> String {
    match (health.repair_begins_s, health.whole_in_s.map(time)) {
        (0, None) => "and they may stay so until a person helps".to_owned(),
        (begins, None) => format!(
            "and they may stay so until a person helps; repair begins in {}",
            time(begins)
        ),
        (0, Some(whole)) => format!("and being made: whole in about {whole}"),
        (begins, Some(whole)) => {
            format!("repair begins in {}: whole in about {whole}", time(begins))
        }
    }
}

/// So many seconds, for people.
fn time(seconds: u64) -> String {
    match seconds {
        ..60 => format!("{seconds} s"),
        60..7200 => format!("{} min", seconds / 60),
        _ => format!("{} hours", seconds / 3600),
    }
}

/// So many copies, for people.
pub fn copies(count: u64) -> String {
    match count {
        1 => "1 copy".to_owned(),
        _ => format!("{count} copies"),
    }
}

/// So many files, for people.
pub fn files_counted(count: u64) -> String {
    format!("{count} file{}", if count == 1 { "" } else { "s" })
}
