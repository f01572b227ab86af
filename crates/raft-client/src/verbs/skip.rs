//! `raft-client skip index`

use clap::Args;

use super::output::Output;
use crate::Client;
use crate::ClientError;

/// Orders every node to skip the entry at an index, because all state machines fail on it
#[derive(Debug, Args)]
#[command(after_help = "\
Every node gives every entry of the log to its state machine, in order. A poison entry is one on \
which the state machine fails on every node, as often as it is tried: it crashes, or it never \
answers. No node gets past it, so nothing that was written after it takes effect anywhere. An \
alarm in `raft-client status` names the index of such an entry.

Starting the state machine again does not help, and a node must not leave the entry out on its own, \
or the nodes would differ. `skip` puts an order into the log that all of them follow: the entry at \
that index is not run. Its effect never happens, on any node, and whoever wrote it is told that it \
was refused. If a state machine can be mended instead, the entry need not be lost.

Read the log of the program first. If a timer fails, or the change to a new version, `skip` loses \
a command and does not help. If a changed program fails at an old entry, start the old program \
again: to skip that entry would lose an acknowledged write. The leader asks all nodes, and \
refuses if one says that it has run the entry. So start all nodes first, and read their alarms.

Example:
  raft-client skip 4711")]
pub struct Skip {
    /// The index that the alarm names, from 1
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    index: u64,
}

impl Skip {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let skipped = self.index;
        let order = client.skip(skipped).await?.index;
        let sentence = format!("The order not to run entry {skipped} stands at index {order}");
        Ok(Output::line(sentence.as_bytes()))
    }
}
