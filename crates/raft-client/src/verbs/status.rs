//! `raft-client status`

use std::collections::BTreeMap;
use std::fmt::Write;

use clap::Args;
use serde::Serialize;

use super::output::Output;
use crate::Client;
use crate::ClientError;
use crate::{NodeRow, Survey};

/// Shows every node, each in its own words, and in its last line how the cluster is
#[derive(Debug, Args)]
#[command(after_help = "\
Works without a leader. The last line says how many voters live, how many more of them may be lost, what \
is wrong, and what to do. It begins with OK, with LOOK (requests are served, and a person should look) or \
with DOWN (they are not served). With --exit-code these are 0, 22 and 23; without it the exit code only \
says whether a node answered.

Examples:
  raft-client status
  raft-client status --json
  raft-client status --exit-code || call-somebody")]
pub struct Status {
    /// The same as one JSON object
    #[arg(long)]
    json: bool,

    /// Exit with 22 if a person should look, and with 23 if requests are not served
    #[arg(long)]
    exit_code: bool,
}

impl Status {
    /// Asks all nodes for their state, and returns it as a table or as JSON. With `--exit-code` the exit code says
    /// how the cluster is.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let (survey, zones) = client.status_and_zones().await?;
        let report = Report { survey, zones };
        let mut output = match self.json {
            true => Output::json(&report)?,
            false => Output::text(table(&report)),
        };
        if self.exit_code {
            output.code = report.survey.verdict.exit_code();
        }
        Ok(output)
    }
}

/// All that `status` shows.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    survey: Survey,
    /// The zone of each node that has answered and has one, by its id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    zones: BTreeMap<String, String>,
}

impl Report {
    /// A line for each zone, with those of its nodes that have answered. Nothing if no node has a zone.
    fn zone_lines(&self) -> String {
        let mut by_zone = BTreeMap::<String, Vec<&NodeRow>>::new();
        let rows = self.survey.nodes.iter();
        for row in rows.filter(|it| it.answered && !self.zones.is_empty()) {
            let zone = self.zones.get(&row.node_id);
            let title = zone.map_or("No zone".to_owned(), |it| format!("Zone {it}"));
            by_zone.entry(title).or_default().push(row);
        }
        let line = |(title, rows): (String, Vec<&NodeRow>)| {
            let votes = rows.iter().filter(|it| it.standing == "voter").count();
            let names = Vec::from_iter(rows.iter().map(|it| it.node.as_str())).join(", ");
            let voters = self.survey.verdict.voters;
            format!("{title}: {names} ({votes} of {voters} votes)\n")
        };
        by_zone.into_iter().map(line).collect()
    }
}

const HEADINGS: [&str; 9] = [
    "NODE", "ADDRESS", "ROLE", "TERM", "LEADER", "COMMIT", "APPLIED", "STANDING", "HEALTH",
];

/// What `raft-client status` prints: a table of all nodes, remarks and alarms below it, and in the last line the health of the cluster.
fn table(report: &Report) -> String {
    let survey = &report.survey;
    let rows = survey.nodes.iter().map(cells);
    // `usize::MAX`: no limit for the width of a line.
    let lines = aligned(HEADINGS, rows, usize::MAX);
    let mut text = lines.join("\n") + "\n" + &report.zone_lines();
    // The note of a disaster recovery, such as "recovered from cluster ...".
    if !survey.recovered.is_empty() {
        let _ = writeln!(text, "This cluster was {}", survey.recovered);
    }
    if survey.is_open {
        text.push_str(
            "This cluster is open: whoever reaches its nodes over the network may do everything.\n",
        );
    }
    // Of the nodes that have not answered, only those that have denied access have a role.
    let has_refused = |row: &NodeRow| !row.answered && !row.role.is_empty();
    if survey.nodes.iter().any(has_refused) {
        text.push_str(
            "Some nodes refuse this client, so their alarms are not shown and their rows are estimates: see --credentials. If your \
             credential is right, their certificates may be wrong: read their logs.\n",
        );
    }
    for alarm in &survey.alarms {
        let _ = writeln!(text, "[ALARM] {alarm}");
    }
    // Learners that do not answer, or store nothing. They are no alarm, because no majority needs them.
    for remark in &survey.verdict.remains {
        let _ = writeln!(text, "{remark}.");
    }
    let _ = writeln!(text, "{}", survey.verdict);
    text
}

/// The cells of one node in the table of `raft-client status`, in the order of [`HEADINGS`].
/// `text_cell` and `number_cell` show a placeholder for a value that is not known. `standing` says whether the node is a voter or
/// a learner.
fn cells(row: &NodeRow) -> [String; 9] {
    // A node that has answered without a leader knows none. For a node that has not answered, the leader is just not known.
    let leader = match row.leader.as_str() {
        "" if row.answered => "nobody",
        leader => leader,
    };
    [
        text_cell(row, &row.node),
        text_cell(row, &row.address),
        text_cell(row, &row.role),
        number_cell(row, row.term),
        text_cell(row, leader),
        number_cell(row, row.commit),
        number_cell(row, row.applied),
        text_cell(row, &row.standing),
        text_cell(row, &row.health),
    ]
}

/// A text about a node, as a cell of a table. An empty one is `unknown` if the node runs, and `-` if not. Only a node that runs has a role.
pub(super) fn text_cell(row: &NodeRow, text: &str) -> String {
    match (text, row.role.as_str()) {
        ("", "") => "-",
        ("", _) => "unknown",
        (text, _) => text,
    }
    .to_owned()
}

/// A number of a survey, for a table. Others may know it if the node did not answer.
pub(super) fn number_cell(row: &NodeRow, number: u64) -> String {
    match row.answered || (number > 0 && !row.role.is_empty()) {
        true => number.to_string(),
        false => text_cell(row, ""),
    }
}

/// Lays out a table: returns its lines, with each column as wide as its widest cell, and two spaces between columns. Columns on the right
/// are left out if a line would be longer than `line_width`; the first one always stays.
pub(super) fn aligned<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
    line_width: usize,
) -> Vec<String> {
    let headings = headings.map(str::to_owned);
    let rows: Vec<[String; N]> = std::iter::once(headings).chain(rows).collect();
    let width = |column: usize| {
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.max().unwrap_or_default()
    };
    let widths: [usize; N] = std::array::from_fn(width);
    const GAP: &str = "  ";
    let width_of_first =
        |count: usize| widths[..count].iter().sum::<usize>() + (count - 1) * GAP.len();
    let shown = (1..=N).rfind(|count| width_of_first(*count) <= line_width);
    let shown = shown.unwrap_or(1);
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).take(shown);
        let cells = cells.map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join(GAP).trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}
