//! `raft-client --story VERB ...`: the life of the entry that the verb has written.

use std::time::Duration;

use tokio::time::timeout;
use tonic::{Code, Status};
use wire::raft::reports_client::ReportsClient;
use wire::raft::{StoryRequest, StoryStep};

use super::output::Output;
use crate::Client;
use client_library::basics::printable;
use client_library::connection::connect;

/// For the connection, and once more for the answer.
const STORY_DEADLINE: Duration = Duration::from_secs(3);

/// Puts the story before the `output` of a verb. If there is none, standard error says why. The exit code stays that of the verb: its
/// entry was written all the same.
pub(super) async fn add(client: &Client, output: &mut Output) {
    match story(client).await {
        Ok(lines) => output.stdout = [lines.as_bytes(), &output.stdout].concat(),
        Err(why) => output.stderr.extend(format!("No story: {why}.\n").bytes()),
    }
}

/// Asks the node that has answered the last entry, and returns a line for each step.
async fn story(client: &Client) -> Result<String, String> {
    let (address, index) = client.last_entry.ok_or("there was no entry")?;
    let silent = format!("{address} does not answer any more");
    let channel = connect(&client.options.credentials, address, STORY_DEADLINE).await;
    let mut reports = ReportsClient::new(channel.map_err(|_| &silent)?);
    let reply = timeout(STORY_DEADLINE, reports.story(StoryRequest { index })).await;
    let reason = |status: Status| match status.code() {
        Code::Unimplemented => format!("{address} has an older program"),
        _ => printable(status.message()),
    };
    let steps = reply.or(Err(silent))?.map_err(reason)?.into_inner().steps;
    let line = |it: &StoryStep| format!("{:>8} µs  {}\n", it.micros, printable(&it.sentence));
    Ok(steps.iter().map(line).collect())
}
