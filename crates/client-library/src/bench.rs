//! A load generator: many callers, each of which has one call in progress.
//!
//! Without a rate, a caller begins its next call when the last one is answered (a closed loop). So the result shows how the
//! cluster serves this number of callers. It does not show how long requests would wait if they came from outside: while the
//! cluster does not answer, no caller sends.
//!
//! With a rate, calls should begin at fixed times, whether or not earlier ones are answered (an open loop). The latency of a
//! call counts from that time on, even if all callers were busy then.
//!
//! There are several ways to call ([`Calls`]). Unary calls do not use [`Client::put_entry`]: a failed call is counted and not
//! repeated, and the callers share a few connections. Through the library, each caller has a clone of the [`Client`].

mod etcd;
mod load;
mod plan;
mod processes;
mod report;
mod stages;
mod tally;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::Client;
use crate::connection::{CONNECT_DEADLINE, ConnectError};
use crate::endpoints::resolve;
use crate::error::ClientError;
use crate::failure::Leader;
use crate::notice::Notice;
use crate::retry::no_node_answered;

use load::{Caller, LibraryCaller, Phase, Settings};
use processes::ProcessMeter;
use report::Findings;
use stages::StageMeter;

pub use crate::notice::Progress;
pub use plan::{Calls, Operation, Plan, Through};
pub use processes::{Server, Usage};
pub use report::Report;
pub use stages::Stage;
pub use tally::Latency;

/// The interval of progress notices.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

type Running<'a> = Pin<Box<dyn Future<Output = Result<Report, ClientError>> + Send + 'a>>;

impl Client {
    /// Runs the load test of `raft-client bench`, and returns its report. It chooses the nodes to send to, creates the *callers*
    /// (concurrent workers that each send one request after another), and measures them. The client's timeout applies to each
    /// call.
    ///
    /// # Errors
    /// Any error of a query that is sent before the load begins. Later failures are counted; if no operation
    /// succeeds, [`Report::failure`] is the error.
    pub async fn bench(&mut self, plan: &Plan) -> Result<Report, ClientError> {
        self.optimised_bench(plan).await
    }

    /// An `async fn` is compiled in the crate that awaits it, and the command line is not optimised. This box has it compiled here.
    #[inline(never)]
    fn optimised_bench<'a>(&'a mut self, plan: &'a Plan) -> Running<'a> {
        Box::pin(self.run_bench(plan))
    }

    async fn run_bench(&mut self, plan: &Plan) -> Result<Report, ClientError> {
        plan.check()?;
        // `findings` collects facts and notes for the report.
        let (mut plan, mut findings) = (plan.clone(), Findings::default());
        if plan.calls == Calls::Etcd {
            // The target is an etcd cluster, for comparison. We do not ask etcd for its leader, so all endpoints get calls.
            plan.through = Through::Any;
        } else {
            // Checks that the cluster answers. The client also learns the cluster id from the answer.
            self.query("GET bench-0".into(), plan.stale).await?;
            // If the leader cannot be reached from here, this changes the plan to send to all endpoints.
            self.find_leader(&mut plan, &mut findings).await?;
        }
        let resolved = resolve(&self.options.endpoints, self.options.timeout).await;
        let endpoints = resolved.addresses;
        if endpoints.is_empty() {
            return Err(no_node_answered(
                // No connection was tried, so there are no failures to list.
                [],
                resolved.unresolved,
                &self.options.endpoints,
            ));
        }
        let targets = choose_targets(&plan, &endpoints, &mut findings);
        // The default number of connections depends on the number of target nodes.
        plan.fill_in_defaults(targets.len());
        let settings = Arc::new(Settings {
            value: load::value_of(&plan),
            plan,
            timeout: self.options.timeout,
            cluster_id: self.cluster_id(),
            endpoints,
        });
        let plan = &settings.plan;
        match plan.calls {
            Calls::Etcd => {
                let callers = etcd::callers(&settings).await?;
                self.measure(plan, findings, callers).await
            }
            // The callers use this client library, with its sessions and retries.
            Calls::Library => {
                let caller = |_| LibraryCaller {
                    client: self.clone(),
                    settings: settings.clone(),
                };
                let callers = (0..plan.callers).map(caller).collect();
                self.measure(plan, findings, callers).await
            }
            // The callers make plain gRPC calls, without retries.
            Calls::Unary => {
                let credentials = &self.options.credentials;
                let callers = load::unary_callers(&settings, credentials, &targets).await;
                self.measure(plan, findings, callers).await
            }
        }
    }

    /// Before a benchmark: finds the leader, and stores it in `findings`. The benchmark needs the leader for two reasons: to send
    /// calls to it (`Through::Leader`), and to read from its metrics how long the steps of a PUT take.
    ///
    /// If the plan is to send to the leader, but this client cannot connect to the leader, the plan is changed to send to all
    /// endpoints (`Through::Any`), and the report gets a note. That works because followers forward requests to the leader.
    async fn find_leader(
        &mut self,
        plan: &mut Plan,
        findings: &mut Findings,
    ) -> Result<(), ClientError> {
        let leader = match plan.through {
            Through::Leader => Some(self.leader().await?),
            // The leader is not the target, and its metrics about PUTs are of no use for reads.
            Through::Any if plan.operation == Operation::Get => None,
            // The leader is needed only for its metrics, so a failure is no error.
            Through::Any => self.leader().await.ok(),
        };
        findings.leader = Leader::from_reference(leader.as_ref());
        // Returns early if the plan can stay. Otherwise the note says why it must change.
        let note = match &findings.leader {
            _ if plan.through == Through::Any => return Ok(()),
            None => "the leader has no usable address: the endpoints forward".to_owned(),
            Some(Leader { name, address }) => {
                let connected = self.shared.connections.get(*address, CONNECT_DEADLINE);
                let Err(ConnectError { reason, .. }) = connected.await else {
                    // The leader can be reached.
                    return Ok(());
                };
                format!(
                    "the leader {name} at {address} cannot be reached from here ({reason}): the endpoints forward"
                )
            }
        };
        findings.notes.push(note);
        plan.through = Through::Any;
        Ok(())
    }

    /// Runs the phases of a benchmark with these `callers` (concurrent workers), and makes the report. The phases are: fill
    /// (optional: write every key once), warm-up (optional), and the measured phase. During the measured phase it also records
    /// the CPU time and memory of the nodes' processes, and how long each stage of a PUT (append, sync, ...) takes on the leader.
    async fn measure<C: Caller>(
        &mut self,
        plan: &Plan,
        mut findings: Findings,
        mut callers: Vec<C>,
    ) -> Result<Report, ClientError> {
        let time_limit = self.options.timeout;
        if plan.fill {
            let phase = Arc::new(Phase::fill(plan, time_limit));
            self.run_phase(&phase, &mut callers).await;
            // `failure` is `Some` only if not a single call has succeeded.
            if let Some(failure) = phase.failure() {
                return Err(failure);
            }
        }
        if !plan.warm_up.is_zero() {
            let phase = Arc::new(Phase::warm_up(plan, time_limit));
            let elapsed = self.run_phase(&phase, &mut callers).await;
            if phase.failure().is_some() {
                // Every operation failed, so a measurement would show nothing new.
                let note = "nothing succeeded in the warm-up, so nothing was measured";
                findings.notes.push(note.to_owned());
                return Ok(Report::new(plan, findings, &phase, elapsed));
            }
        }
        // The stage times come from the leader's metrics, and exist only for writes.
        let stage_meter = match &findings.leader {
            Some(leader) if plan.operation != Operation::Get => {
                Some(StageMeter::begin(leader.address.ip()).await)
            }
            _ => None,
        };
        let process_meter = ProcessMeter::begin(&findings.nodes);
        let phase = Arc::new(Phase::new(plan, time_limit));
        let elapsed = self.run_phase(&phase, &mut callers).await;
        findings.used = process_meter.end();
        if let Some(stage_meter) = stage_meter {
            match stage_meter.end().await {
                Ok(stages) => findings.stages = stages,
                Err(note) => findings.notes.push(note),
            }
        }
        Ok(Report::new(plan, findings, &phase, elapsed))
    }

    /// Runs one phase of a benchmark, such as the warm-up, and returns how long it lasted. Each caller (a worker that sends one
    /// request after another) runs in its own task, and is put back into `callers` afterwards, for the next phase. If the plan
    /// asks for progress, the user gets a notice with the current rate every second.
    async fn run_phase<C: Caller>(&mut self, phase: &Arc<Phase>, callers: &mut Vec<C>) -> Duration {
        let work = |caller| load::work(caller, phase.clone());
        let mut working: JoinSet<C> = callers.drain(..).map(work).collect();
        let (mut notified_at, mut notified_operations) = (phase.begun, 0);
        let first_tick = phase.begun + PROGRESS_INTERVAL;
        let mut tick = tokio::time::interval_at(first_tick, PROGRESS_INTERVAL);
        loop {
            tokio::select! {
                finished = working.join_next() => match finished {
                    // All callers have finished.
                    None => return phase.elapsed(Instant::now()),
                    // If one caller panics, the others continue.
                    Some(caller) => callers.extend(caller.ok()),
                },
                _ = tick.tick(), if phase.plan.progress => {
                    let now = Instant::now();
                    let (operations, errors) = {
                        let tally = phase.tally();
                        (tally.operations, tally.errors.values().sum())
                    };
                    // The `max` prevents a division by zero.
                    let seconds = (now - notified_at).as_secs_f64().max(f64::MIN_POSITIVE);
                    let rate = (operations - notified_operations) as f64 / seconds;
                    (notified_at, notified_operations) = (now, operations);
                    self.notify(Notice::Progress(Progress {
                        phase: phase.name,
                        elapsed: now - phase.begun,
                        operations_per_second: rate as u64,
                        errors,
                    }));
                }
            }
        }
    }
}

/// Returns the nodes that a benchmark sends its first calls to: the leader if the plan says so, or else all endpoints. Also fills
/// in two fields of `findings`: `route` describes this choice for the report, and `nodes` lists the nodes whose CPU time and
/// memory are measured.
fn choose_targets(
    plan: &Plan,
    endpoints: &[SocketAddr],
    findings: &mut Findings,
) -> Vec<SocketAddr> {
    findings.nodes = endpoints.to_vec();
    if let (Through::Leader, Some(Leader { name, address })) = (plan.through, &findings.leader) {
        findings.route = format!("the leader, at first {name} at {address}");
        if !endpoints.contains(address) {
            findings.nodes.push(*address);
        }
        return vec![*address];
    }
    findings.route = match endpoints.len() {
        1 => "one endpoint".to_owned(),
        count => format!("{count} endpoints"),
    };
    endpoints.to_vec()
}
