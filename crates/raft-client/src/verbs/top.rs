//! `raft-client top`

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use rustix::termios::tcgetwinsize;
use tokio::time::{Instant, sleep};

use super::output::{Output, interruption};
use super::status::{aligned, number_cell, text_cell};
use crate::Client;
use crate::ClientError;
use crate::{NodeRow, Survey};
use client_library::basics::duration;

/// Switches to the terminal's second screen, to keep the first one unchanged, and hides the cursor.
const BEGIN: &str = "\x1b[?1049h\x1b[?25l";
const END: &str = "\x1b[?25h\x1b[?1049l";

/// Columns and lines of a terminal that does not say how large it is.
const SIZE_USUAL: (usize, usize) = (80, 24);

/// Shows the state of all nodes on the screen, until Ctrl-C
#[derive(Debug, Args)]
#[command(after_help = "\
First how the cluster is, as in the last line of `raft-client status`; then who leads and for how long, the \
entries that are committed in a second, and of each node: whether it votes, how far its log, its commits and \
its state machine are, and what its log takes of MaxLogBytes. In a narrow window the last columns are left out. \
Where standard output is no terminal, it is printed once.

Example:
  raft-client top")]
pub struct Top {
    /// The time between two updates
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration)]
    interval: Duration,
}

/// The second screen. Dropping this value returns to the first one, however the command ends.
struct Screen;

impl Screen {
    fn open() -> io::Result<Screen> {
        io::stdout().write_all(BEGIN.as_bytes())?;
        Ok(Screen)
    }

    fn show(&self, lines: &[String]) -> io::Result<()> {
        // Overwrites the old text instead of clearing the screen, which would flicker.
        let text = format!("\x1b[H{}\x1b[K\x1b[J", lines.join("\x1b[K\r\n"));
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors: the terminal may be closed.
        let _ = io::stdout().write_all(END.as_bytes());
        let _ = io::stdout().flush();
    }
}

impl Top {
    /// Runs `raft-client top`: shows the state of the cluster on the whole screen, and refreshes it until the user presses
    /// Ctrl-C. If the output is no terminal, or one without cursor control, prints the state once.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let is_dumb_terminal =
            std::env::var_os("TERM").is_none_or(|term| term.is_empty() || term == "dumb");
        if !io::stdout().is_terminal() || is_dumb_terminal {
            let survey = client.status().await?;
            // `None`: one sample gives no commit rate. There is no limit for columns and rows.
            let lines = lines(&survey, None, (usize::MAX, usize::MAX));
            return Ok(Output::line(lines.join("\n").as_bytes()));
        }
        let failed = |error: io::Error| ClientError::Io(format!("the terminal: {error}"));
        let interrupted = interruption()?;
        let screen = Screen::open().map_err(failed)?;
        tokio::select! {
            () = interrupted => {}
            // If the terminal can no longer be written to, the command simply ends.
            _ = self.refresh_forever(client, &screen) => {}
        }
        // Restores the terminal.
        drop(screen);
        Ok(Output::default())
    }

    /// The loop of `raft-client top`: asks the cluster for its status once in each interval, and draws it on the screen. The rate of
    /// entries comes from the growth of the commit index since the previous round. Returns only when the terminal cannot be written.
    async fn refresh_forever(&self, client: &mut Client, screen: &Screen) -> io::Result<()> {
        let mut previous: Option<(Instant, u64)> = None;
        loop {
            let begun = Instant::now();
            let (columns, rows) = terminal_size();
            let shown = match client.status().await {
                Ok(survey) => {
                    let commit = survey.nodes.iter().map(|row| row.commit).max().unwrap_or(0);
                    let rate = previous.map(|(previous_time, previous_commit)| {
                        let seconds = begun.duration_since(previous_time).as_secs_f64();
                        // The `max` prevents a division by zero.
                        commit.saturating_sub(previous_commit) as f64 / seconds.max(0.001)
                    });
                    previous = Some((begun, commit));
                    lines(&survey, rate, (columns, rows))
                }
                // Shows the error, wrapped to the width of the terminal, and continues: the nodes may come back.
                Err(error) => wrapped(&error.to_string(), columns),
            };
            screen.show(&shown)?;
            sleep(self.interval.saturating_sub(begun.elapsed())).await;
        }
    }
}

fn terminal_size() -> (usize, usize) {
    match tcgetwinsize(io::stdout()) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
            (usize::from(size.ws_col), usize::from(size.ws_row))
        }
        _ => SIZE_USUAL,
    }
}

/// The screen of `raft-client top`, cut to a terminal of so many `columns` and `rows`: the health of the cluster, who leads, the table of
/// the nodes, and the alarms. `rate` is the number of entries committed in a second, if that is known yet.
fn lines(survey: &Survey, rate: Option<f64>, (columns, rows): (usize, usize)) -> Vec<String> {
    let mut lines = wrapped(&survey.verdict.to_string(), columns);
    let leadership = match survey.leader.as_str() {
        "" => "nobody leads".to_owned(),
        leader => format!(
            "{leader} leads for {}, in term {}",
            time(survey.leader_for_ms),
            survey.term
        ),
    };
    let rate = rate.map_or(String::new(), |rate| {
        format!("; {rate:.0} entries a second")
    });
    lines.push(format!("{leadership}{rate}"));
    lines.push(String::new());
    let alarms = survey.alarms.iter().map(|it| format!("[ALARM] {it}"));
    let alarms: Vec<String> = alarms.flat_map(|it| wrapped(&it, columns)).collect();
    // If not everything fits, the alarms get up to half of the free rows, and the table gets the rest.
    let free = rows.saturating_sub(lines.len());
    let table_rows = free - alarms.len().min(free / 2);
    let nodes = survey.nodes.iter().map(cells);
    let mut table = aligned(HEADINGS, nodes, columns);
    if table.len() > table_rows {
        // The last row says how many nodes are left out.
        let hidden = table.split_off(table_rows.saturating_sub(1)).len();
        table.push(format!("and {hidden} more nodes"));
    }
    lines.extend(table);
    lines.extend(alarms);
    lines.iter().take(rows).map(|it| cut(it, columns)).collect()
}

/// The columns, the most important first, because a narrow window cuts off the last ones.
const HEADINGS: [&str; 8] = [
    "NODE", "ROLE", "VOTES", "APPLIED", "COMMIT", "LOG", "HEALTH", "SIZE",
];

/// The cells of one node in the table of `raft-client top`, in the order of [`HEADINGS`]. A value that is not known is empty or 0 in `row`.
/// `text_cell` and `number_cell` show a placeholder for such a value.
fn cells(row: &NodeRow) -> [String; HEADINGS.len()] {
    let name = match row.node.as_str() {
        "" => &row.address,
        name => name,
    };
    let votes = match row.standing.as_str() {
        "voter" => "yes",
        "" => "",
        _ => "no",
    };
    let last = match row.last {
        0 => String::new(),
        last => last.to_string(),
    };
    let size = match row.max_log_bytes {
        0 => String::new(),
        limit => format!("{} of {}", bytes(row.log_bytes), bytes(limit)),
    };
    [
        name.to_owned(),
        text_cell(row, &row.role),
        text_cell(row, votes),
        number_cell(row, row.applied),
        number_cell(row, row.commit),
        // Also for a node that did not answer: the leader knows how far its log is.
        text_cell(row, &last),
        row.health.clone(),
        text_cell(row, &size),
    ]
}

fn time(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    let (mut value, mut unit) = (bytes as f64 / 1024.0, 0);
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        (value, unit) = (value / 1024.0, unit + 1);
    }
    let digits = usize::from(value < 10.0 && value > 0.0);
    format!("{value:.digits$} {}", UNITS[unit])
}

fn cut(line: &str, columns: usize) -> String {
    line.chars().take(columns).collect()
}

/// Breaks a text into lines of at most `columns` characters, at spaces. A longer word is cut off.
fn wrapped(text: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.is_empty() => line.push_str(word),
            Some(line) if line.chars().count() + " ".len() + word.chars().count() <= columns => {
                *line += &format!(" {word}");
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines.iter().map(|line| cut(line, columns)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::{State, Trouble, Verdict};

    fn survey(nodes: usize) -> Survey {
        let row = |number: usize| NodeRow {
            node: format!("node-{number}"),
            node_id: "ab".repeat(16),
            address: format!("10.0.0.{number}:6004"),
            // Half of them are dead.
            answered: number % 2 == 1,
            role: if number == 1 { "leader" } else { "" }.to_owned(),
            term: 3,
            leader: "node-1".to_owned(),
            last: 1_000_000,
            commit: 999_990,
            applied: 999_980,
            log_bytes: 64 << 20,
            max_log_bytes: 10 << 30,
            standing: "voter".to_owned(),
            health: "alive".to_owned(),
        };
        let trouble = Trouble {
            what: "node-2 does not answer".to_owned(),
            advice: "start it again, and look what its log says".to_owned(),
        };
        Survey {
            cluster_id: "cd".repeat(16),
            leader: "node-1".to_owned(),
            log_format: 1,
            machine_version: 1,
            term: 3,
            leader_for_ms: 7_260_000,
            recovered: String::new(),
            is_open: false,
            nodes: (1..=nodes).map(row).collect(),
            alarms: vec![trouble.to_string()],
            verdict: Verdict {
                state: State::Look,
                voters: 3,
                living: 2,
                may_be_lost: 0,
                troubles: vec![trouble],
                remains: Vec::new(),
            },
        }
    }

    #[test]
    fn it_shows_who_leads_who_votes_and_how_far_everybody_is() {
        let text = lines(&survey(3), Some(1234.4), (120, 40)).join("\n");
        for part in [
            "LOOK: 2 of 3 voters live",
            "node-1 leads for 2 h, in term 3; 1234 entries a second",
            "node-1  leader  yes    999980   999990  1000000  alive   64 MiB of 10 GiB",
            "node-2  -       yes    -        -       1000000",
            "[ALARM] node-2 does not answer",
        ] {
            assert!(text.contains(part), "{part}\n{text}");
        }
    }

    #[test]
    fn it_fits_into_any_window() {
        for columns in [1, 7, 20, 40, 80, 300] {
            for rows in [1, 2, 5, 24, 100] {
                let shown = lines(&survey(50), None, (columns, rows));
                assert!(shown.len() <= rows, "{columns} x {rows}: {}", shown.len());
                for line in &shown {
                    assert!(
                        line.chars().count() <= columns,
                        "{columns} x {rows}: {line}"
                    );
                }
            }
        }
        let narrow = lines(&survey(3), None, (30, 24)).join(" ");
        assert!(
            narrow.contains("start it again"),
            "the advice is wrapped: {narrow}"
        );
        let narrow = lines(&survey(3), None, (60, 24)).join("\n");
        assert!(
            narrow.contains("LOG  ") && !narrow.contains("SIZ"),
            "whole columns: {narrow}"
        );
        let low = lines(&survey(50), None, (80, 20)).join("\n");
        assert!(low.contains("more nodes"), "{low}");
        assert!(low.contains("[ALARM]"), "{low}");
    }

    #[test]
    fn sizes_and_times_as_people_read_them() {
        assert_eq!(
            [bytes(0), bytes(1536), bytes(64 << 20)],
            ["0 KiB", "1.5 KiB", "64 MiB"]
        );
        assert_eq!(
            [time(90_000), time(600_000), time(86_400_000 * 3)],
            ["90 s", "10 min", "3 days"]
        );
    }
}
