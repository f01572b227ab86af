//! `raft-client bench put|get|mixed`

use std::io::IsTerminal;

use clap::Args;

use super::output::Output;
use crate::Client;
use crate::ClientError;
use crate::bench::Plan;

/// Measures the key-value store under load: operations per second, latencies, and what the servers use
///
/// Every caller sends its next call after the previous answer (a closed loop), so the load pauses while the cluster
/// does not answer. With --rate, calls begin at fixed times instead (an open loop), and waiting for a free caller counts. A
/// failed call is counted and not repeated. Only successful calls count for the latencies. The keys are bench-0, bench-1
/// and so on; they are not deleted afterwards.
#[derive(Debug, Args)]
#[command(after_help = "\
PUTs are sent without a session unless --session is given: no call is repeated here, and a PUT \
that is done twice has done what it would do once. With sessions each caller opens its own. \
--timeout is for each call. CPU and memory of the servers are told where their processes are on \
this machine, outside of containers, and this user's; CPU time is that of the measured part alone. \
For PUTs the report also shows how long they were in each stage on the leader. There, all entries \
that the log took together count once.

Examples:
  raft-client bench put
  raft-client bench get --fill --duration 30s
  raft-client bench get --stale --through any
  raft-client bench mixed --fill --reads 90% --rate 5000 --callers 1000
  raft-client bench put --calls library --callers 1000
  raft-client bench put --callers 256 --value-size 1024 --operations 100000 --json
  raft-client --endpoints 10.0.0.1:2379 bench put --calls etcd")]
pub struct Bench {
    #[command(flatten)]
    plan: Plan,

    /// Print the report as one JSON object
    #[arg(long)]
    json: bool,
}

impl Bench {
    /// Runs the benchmark and returns its report, for people or as JSON.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let mut plan = self.plan.clone();
        plan.progress |= std::io::stderr().is_terminal();
        let report = client.bench(&plan).await?;
        let mut output = match self.json {
            true => Output::json(&report)?,
            false => Output::text(report.text()),
        };
        if let Some(failure) = &report.failure {
            output.stderr = format!("{failure}\n").into_bytes();
            output.code = failure.exit_code();
        }
        Ok(output)
    }
}
