//! `raft-client recover`

use std::io::{self, Write};
use std::path::PathBuf;

use clap::Args;
use raft_disk::stopped::Stopped;

use super::{data_directory::give_files_to_node, output::Output};
use crate::Client;
use crate::ClientError;

/// The last resort when most machines are lost for good: begins a new cluster with the remaining nodes
#[derive(Debug, Args)]
#[command(after_help = "\
A cluster serves as long as a majority of its voters lives. If the others are gone for good, with their \
disks, `recover` begins a new cluster with the log of one that is left: that of the only endpoint, or the \
best log of several endpoints. It asks every node that can be reached what it has, and refuses if a \
majority is among them, for then the cluster helps itself, or if another node has a better log.

What only the missing nodes had is lost. It is for you to say that they are switched off: one that still \
runs, and that nobody here can reach, would go on as the old cluster. All sessions expire. The new cluster \
has another cluster_id, and its indices begin far above all old ones. The other nodes join it with empty \
data directories. Whenever you empty a data directory, keep the folder `files` of the file store.

If no raft runs any more that has the data, name the data directory of a node that is stopped: --data. It \
may also be one whose node has given up its id; its log is then in a folder raft-retired-... The nodes at \
the endpoints, and those that the directory knows, are asked as well. The new cluster begins when the node \
of that directory is started.

Every node that can be reached takes part in nothing but this one recovery from then on. Until the new \
cluster begins, --withdraw takes that back; with --yes also if the node that was to begin it is not seen. \
It reaches only the nodes that run. A recovery with --data cannot be withdrawn from that directory.

Examples:
  raft-client recover
  raft-client --endpoints 127.77.0.1 recover --yes
  raft-client recover --data /data
  raft-client --endpoints 127.77.0.1 recover --withdraw")]
pub struct Recover {
    /// Do not ask: the missing nodes are switched off, and the writes that only they had are given up
    #[arg(long)]
    yes: bool,

    /// Begin with what a stopped node has left in its data directory
    #[arg(long, value_name = "DIR", conflicts_with = "withdraw")]
    data: Option<PathBuf>,

    /// Cancel a recovery that has not begun: the nodes return to their old cluster
    #[arg(long)]
    withdraw: bool,
}

impl Recover {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let result = self.recover(client).await;
        if let Some(data) = &self.data {
            give_files_to_node(data);
        }
        result
    }

    /// Runs `raft-client recover`, the disaster recovery for a cluster that has permanently lost the majority of its voters.
    /// Shows the surviving nodes and what may be lost, asks for a confirmation, freezes the logs of the survivors (`promise`),
    /// and starts a new cluster from the most up-to-date log. With `--withdraw` it only cancels an earlier attempt, and unfreezes
    /// the nodes.
    async fn recover(&self, client: &mut Client) -> Result<Output, ClientError> {
        // `--data` names the directory of a node that does not run, whose log is to be used.
        let stopped = self.data.as_deref().map(Stopped::open).transpose();
        let stopped = stopped.map_err(|error| ClientError::NoRecovery(error.to_string()))?;
        let mut survivors = client.survivors(stopped).await?;
        if self.withdraw {
            let remarks = survivors.remarks();
            if !remarks.is_empty() {
                print_to_stderr(
                    "A recovery cannot be withdrawn in these places (the result for the other nodes follows):",
                );
                print_to_stderr(remarks.trim_end());
            }
            // Here `--yes` confirms that the missing nodes are switched off permanently.
            let names = survivors.withdraw(self.yes).await?;
            let sentence = match names.is_empty() {
                true => "No node had promised itself to a recovery".to_owned(),
                false => format!("In their cluster again: {}", names.join(", ")),
            };
            return Ok(Output::line(sentence.as_bytes()));
        }
        // The table comes before the safety check, so that the operator also sees it if the recovery is refused.
        print_to_stderr(&survivors.table());
        survivors.check()?;
        // A node that runs checks this itself.
        if let Some(data) = &self.data {
            wire::tls::check_may_begin_cluster(data).map_err(ClientError::NoRecovery)?;
        }
        print_to_stderr(&survivors.loss());
        if !self.yes {
            confirm()?;
            survivors = survivors.look_again(client).await?;
        }
        survivors.promise().await?;
        let began = survivors.begin(client.deadline()).await?;
        Ok(Output::line(began.as_bytes()))
    }
}

fn print_to_stderr(text: &str) {
    // With --yes the recovery continues even if the text cannot be printed; without --yes the person is asked next.
    let _ = writeln!(io::stderr(), "{text}");
}

fn confirm() -> Result<(), ClientError> {
    let _ = write!(io::stderr(), "Begin the new cluster? Write yes: ");
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    read.map_err(|error| ClientError::Io(format!("standard input cannot be read: {error}")))?;
    match answer.trim() {
        "yes" => Ok(()),
        _ => Err(ClientError::NoRecovery(
            "nobody said yes. Nothing was changed".to_owned(),
        )),
    }
}
