//! The report, for people and for programs.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;

use super::load::Phase;
use super::plan::{Calls, Operation, Plan};
use super::processes::{Server, Usage, Used};
use super::stages::Stage;
use super::tally::{ALL, GETS, Latency, PUTS};
use crate::error::ClientError;
use crate::failure::Leader;

/// What a benchmark has found out besides the counts of its calls.
#[derive(Default)]
pub(super) struct Findings {
    /// Where the calls are sent, in words.
    pub(super) route: String,
    /// The leader, which measures the stages of a PUT.
    pub(super) leader: Option<Leader>,
    /// All nodes whose processes are measured.
    pub(super) nodes: Vec<SocketAddr>,
    pub(super) used: Used,
    pub(super) stages: Vec<Stage>,
    pub(super) notes: Vec<String>,
}

/// The results of a measurement.
#[derive(Debug, Serialize)]
pub struct Report {
    /// What was measured.
    #[serde(flatten)]
    pub plan: Plan,
    /// The duration of the measurement.
    pub seconds: f64,
    /// Operations that succeeded.
    pub operations: u64,
    /// Successful operations whose key does not exist.
    pub not_found: u64,
    /// With a rate: calls that began late, because all callers were busy.
    pub late: u64,
    /// Successful operations per second.
    pub operations_per_second: f64,
    /// Failed operations, by kind of failure.
    pub errors: BTreeMap<String, u64>,
    /// Latencies of the successful operations; `None` when no operation succeeded.
    pub latency_us: Option<Latency>,
    /// Those of the GETs alone.
    pub get_latency_us: Option<Latency>,
    /// Those of the PUTs alone.
    pub put_latency_us: Option<Latency>,
    /// Where the time of a PUT went, as the leader measured it. Empty when that is not known.
    pub stages: Vec<Stage>,
    /// What this process used; `None` when that cannot be measured.
    pub client: Option<Usage>,
    /// The processes of the nodes on this machine.
    pub servers: Vec<Server>,
    /// Remarks for the reader.
    pub notes: Vec<String>,
    /// Where the calls were sent, in words.
    #[serde(skip)]
    route: String,
    /// The error, when no operation succeeded.
    #[serde(skip)]
    pub failure: Option<ClientError>,
}

impl Report {
    /// Makes the report of a benchmark from the counts of its measured `phase`, which took the time `elapsed`, and from its other
    /// `findings`. Adds a note where the figures could mislead.
    pub(super) fn new(plan: &Plan, findings: Findings, phase: &Phase, elapsed: Duration) -> Self {
        let (mut notes, used) = (findings.notes, findings.used);
        let seconds = elapsed.as_secs_f64();
        // `Some` if not a single call has succeeded.
        let failure = phase.failure();
        let tally = phase.tally();
        notes.extend(used.notes);
        if tally.operations > 0 && tally.not_found == tally.operations {
            notes.push("no key was there: --fill puts them before it is measured".to_owned());
        }
        if tally.late > 0 {
            notes.push(format!(
                "{} calls began late, because all callers were busy (--callers {}). Their latencies include this waiting",
                tally.late, plan.callers
            ));
        }
        Self {
            plan: plan.clone(),
            seconds,
            operations: tally.operations,
            not_found: tally.not_found,
            late: tally.late,
            // The `max` prevents a division by zero.
            operations_per_second: tally.operations as f64 / seconds.max(f64::MIN_POSITIVE),
            errors: tally.errors.clone(),
            latency_us: tally.latency(ALL),
            get_latency_us: tally.latency(GETS),
            put_latency_us: tally.latency(PUTS),
            stages: findings.stages,
            client: used.client,
            servers: used.servers,
            notes,
            route: findings.route,
            failure,
        }
    }

    /// Formats the report of a benchmark as text in two columns: a heading on the left, and a figure or a note on the right. A
    /// line with an empty heading continues the line above. Every line ends with a line feed.
    pub fn text(&self) -> String {
        let mut lines = vec![("what", self.load_in_words())];
        let rate = self.operations_per_second;
        let seconds = self.seconds;
        let mut operations = format!("{} in {seconds:.1} s: {rate:.0}/s", self.operations);
        if let missing @ 1.. = self.not_found {
            operations += &format!("; {missing} of them for a key that is not there");
        }
        lines.push(("operations", operations));
        lines.push(("errors", self.errors_in_words()));
        let latencies = match self.plan.operation {
            Operation::Mixed => vec![
                ("of GETs", &self.get_latency_us),
                ("of PUTs", &self.put_latency_us),
            ],
            Operation::Get | Operation::Put => vec![("latency", &self.latency_us)],
        };
        for (heading, latency) in latencies {
            lines.extend(latency.as_ref().map(|latency| (heading, latency.text())));
        }
        // How long each stage of a PUT (append, sync, ...) took on the leader.
        for (number, stage) in self.stages.iter().enumerate() {
            let heading = if number == 0 { "leader" } else { "" };
            lines.push((heading, stage.text()));
        }
        // CPU time and memory: of this client, of all server processes together, and then of each server process.
        if let Some(client) = &self.client {
            lines.push(("client", client.text(seconds)));
        }
        if !self.servers.is_empty() {
            let sum =
                |of: fn(&Usage) -> u64| -> u64 { self.servers.iter().map(|s| of(&s.usage)).sum() };
            let all = Usage {
                cpu_seconds: self.servers.iter().map(|s| s.usage.cpu_seconds).sum(),
                resident_bytes: sum(|usage| usage.resident_bytes),
                anonymous_bytes: sum(|usage| usage.anonymous_bytes),
            };
            lines.push(("servers", all.text(seconds)));
        }
        for server in &self.servers {
            let who = format!("{} {}", server.process, server.pid);
            let used = server.usage.text(seconds);
            lines.push(("", format!("{used}  {who} at {}", server.address)));
        }
        lines.extend(self.notes.iter().map(|note| ("note", note.clone())));
        let mut text = String::new();
        for (heading, line) in lines {
            let _ = writeln!(text, "{}", format!("{heading:<11} {line}").trim_end());
        }
        text
    }

    /// The first line of the report of a benchmark, such as `put by 64 callers, over 8 connections to 3 endpoints; 256 bytes; 1000 keys`.
    fn load_in_words(&self) -> String {
        let plan = &self.plan;
        let mut what = format!(
            "{} by {}{}, over {} to {}",
            plan.operation.name(),
            counted(plan.callers.into(), "caller"),
            match plan.calls {
                Calls::Unary => "",
                Calls::Library => " of the library",
                Calls::Etcd => " of etcd",
            },
            counted(plan.connections.unwrap_or(1).into(), "connection"),
            self.route
        );
        if plan.operation == Operation::Mixed {
            let _ = write!(what, "; {} % GETs", plan.reads_percent());
        }
        if let Some(rate) = plan.rate {
            let _ = write!(what, "; {} a second", counted(rate.into(), "call"));
        }
        if plan.operation != Operation::Get {
            let _ = write!(what, "; {} bytes", plan.value_bytes);
        }
        let _ = write!(what, "; {}", counted(plan.keys, "key"));
        if plan.session {
            what.push_str("; within sessions");
        }
        if plan.stale {
            what.push_str("; stale");
        }
        what
    }

    fn errors_in_words(&self) -> String {
        let kinds = self.errors.iter();
        let kinds: Vec<_> = kinds.map(|(kind, n)| format!("{n} {kind}")).collect();
        match self.errors.values().sum::<u64>() {
            0 => "none".to_owned(),
            all => format!("{all}: {}", kinds.join(", ")),
        }
    }
}

impl Latency {
    fn text(&self) -> String {
        let named = [
            ("mean", self.mean),
            ("p50", self.p50),
            ("p90", self.p90),
            ("p99", self.p99),
            ("p99.9", self.p99_9),
            ("max", self.max),
        ];
        let parts = named.map(|(name, us)| format!("{name} {}", time(us)));
        parts.join("  ")
    }
}

impl Stage {
    fn text(&self) -> String {
        let (stage, meaning) = (self.stage, self.meaning);
        let (p50, p99) = (time(self.p50_us), time(self.p99_us));
        format!("{stage:<9} p50 {p50:<8} p99 {p99:<8} {meaning}")
    }
}

impl Usage {
    fn text(&self, seconds: f64) -> String {
        let cpu = self.cpu_seconds;
        let cores = cpu / seconds.max(f64::MIN_POSITIVE);
        let mib = self.resident_bytes as f64 / f64::from(1 << 20);
        format!("{cpu:.2} s of CPU ({cores:.2} cores), {mib:.0} MiB")
    }
}

fn counted(number: u64, thing: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {thing}{plural}")
}

/// A time in a suitable unit, with three digits.
fn time(us: u64) -> String {
    let (number, unit) = match us {
        0..1000 => return format!("{us} us"),
        1000..1_000_000 => (us as f64 / 1e3, "ms"),
        _ => (us as f64 / 1e6, "s"),
    };
    let decimals = match number {
        0.0..10.0 => 2,
        10.0..100.0 => 1,
        _ => 0,
    };
    format!("{number:.decimals$} {unit}")
}

#[cfg(test)]
mod tests {
    use super::super::plan::tests::plan;
    use super::*;

    fn report(words: &str) -> Report {
        let usage = |cpu_seconds, mib: u64| Usage {
            cpu_seconds,
            resident_bytes: mib << 20,
            anonymous_bytes: mib << 19,
        };
        let server = |process: &str, pid, cpu, mib| Server {
            process: process.to_owned(),
            pid,
            address: "127.77.0.1:6004".to_owned(),
            usage: usage(cpu, mib),
        };
        let latency = Latency {
            mean: 5123,
            p50: 950,
            p90: 12_345,
            p99: 123_456,
            p99_9: 999_999,
            max: 1_234_567,
        };
        Report {
            plan: plan(words),
            seconds: 10.0,
            operations: 123_456,
            not_found: 0,
            late: 0,
            operations_per_second: 12_345.6,
            errors: [("no-leader", 2), ("overloaded", 1)]
                .map(|(kind, count)| (kind.to_owned(), count))
                .into(),
            latency_us: Some(latency.clone()),
            get_latency_us: Some(latency.clone()),
            put_latency_us: Some(latency),
            stages: vec![
                Stage {
                    stage: "append",
                    p50_us: 50,
                    p99_us: 1500,
                    meaning: "until it is there",
                },
                Stage {
                    stage: "sync",
                    p50_us: 900,
                    p99_us: 12_345,
                    meaning: "until it stays there",
                },
            ],
            client: Some(usage(2.5, 12)),
            servers: vec![server("raft", 7, 5.0, 40), server("member", 8, 0.25, 9)],
            notes: vec!["the machine is small".to_owned()],
            route: "the leader, node-1 at 127.77.0.1:6004".to_owned(),
            failure: None,
        }
    }

    #[test]
    fn the_report_in_words() {
        let expected = "\
what        put by 64 callers, over 1 connection to the leader, node-1 at 127.77.0.1:6004; 256 bytes; 1000 keys
operations  123456 in 10.0 s: 12346/s
errors      3: 2 no-leader, 1 overloaded
latency     mean 5.12 ms  p50 950 us  p90 12.3 ms  p99 123 ms  p99.9 1000 ms  max 1.23 s
leader      append    p50 50 us    p99 1.50 ms  until it is there
            sync      p50 900 us   p99 12.3 ms  until it stays there
client      2.50 s of CPU (0.25 cores), 12 MiB
servers     5.25 s of CPU (0.53 cores), 49 MiB
            5.00 s of CPU (0.50 cores), 40 MiB  raft 7 at 127.77.0.1:6004
            0.25 s of CPU (0.03 cores), 9 MiB  member 8 at 127.77.0.1:6004
note        the machine is small
";
        assert_eq!(report("put").text(), expected);
        let text = report("mixed --reads 90% --rate 500").text();
        let lines: Vec<&str> = text.lines().collect();
        let what = "6004; 90 % GETs; 500 calls a second; 256 bytes; 1000 keys";
        assert!(lines[0].ends_with(what), "{text}");
        let mean = " mean 5.12 ms ";
        assert!(lines[3].starts_with("of GETs    ") && lines[3].contains(mean));
        assert!(lines[4].starts_with("of PUTs    ") && lines[4].contains(mean));
    }

    /// If no operation has succeeded, the text of a benchmark report has only three lines, and none about latencies or processes.
    #[test]
    fn a_report_without_successes_is_short() {
        let report = Report {
            operations: 0,
            operations_per_second: 0.0,
            errors: BTreeMap::new(),
            latency_us: None,
            stages: Vec::new(),
            client: None,
            servers: Vec::new(),
            notes: Vec::new(),
            // The other fields come from a sample report for these flags of `raft-client bench`.
            ..report("get --stale")
        };
        let expected = "\
what        get by 64 callers, over 1 connection to the leader, node-1 at 127.77.0.1:6004; 1000 keys; stale
operations  0 in 10.0 s: 0/s
errors      none
";
        assert_eq!(report.text(), expected);
    }
}
