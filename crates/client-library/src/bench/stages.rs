//! Where the time of a PUT went: the leader measures it, and tells it on its page `/metrics`.
//!
//! The page counts from the start of the leader on. So it is read before and after the measurement, and the difference counts.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The port of the page, unless the configuration of the node has another `HTTPPort`.
const HTTP_PORT: u16 = 6003;

/// How long the page may take, and how long it may be.
const PAGE_DEADLINE: Duration = Duration::from_secs(1);
const PAGE_BYTES_MAX: u64 = 4 << 20;

/// The stages, in their order, and what a PUT waits for in each of them. The last one is the whole.
const STAGES: [(&str, &str); 7] = [
    ("append", "until the log takes the next batch"),
    ("sync", "until the batch is on the leader's disk"),
    ("majority", "until a majority has it, too"),
    ("queue", "until the state machine is free"),
    ("execute", "until the state machine has run it"),
    ("answer", "until the request gets its result"),
    ("all", "from the arrival of the request to its result"),
];

/// How long one stage took.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Stage {
    /// Its name, as on the page.
    pub stage: &'static str,
    /// The median in microseconds.
    pub p50_us: u64,
    /// The 99th percentile in microseconds.
    pub p99_us: u64,
    /// What a PUT waits for.
    #[serde(skip)]
    pub meaning: &'static str,
}

/// Reads the page of the leader.
pub(super) struct StageMeter {
    page: SocketAddr,
    before: Result<String, String>,
}

impl StageMeter {
    /// Begins to measure. `leader` is the address of the leader.
    pub(super) async fn begin(leader: IpAddr) -> Self {
        let page = SocketAddr::new(leader, HTTP_PORT);
        let before = read(page).await;
        Self { page, before }
    }

    /// Ends the measurement.
    ///
    /// # Errors
    /// A sentence that says why the stages are not known.
    pub(super) async fn end(self) -> Result<Vec<Stage>, String> {
        let page = self.page;
        let stages = async { difference(&self.before?, &read(page).await?) }.await;
        stages.map_err(|reason| {
            format!("where the time of a PUT went is not known: http://{page}/metrics {reason}")
        })
    }
}

async fn read(page: SocketAddr) -> Result<String, String> {
    let reading = async {
        let mut stream = TcpStream::connect(page).await?;
        let request = format!("GET /metrics HTTP/1.1\r\nHost: {page}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        let mut stream = stream.take(PAGE_BYTES_MAX);
        stream.read_to_string(&mut answer).await?;
        std::io::Result::Ok(answer)
    };
    let answer = timeout(PAGE_DEADLINE, reading).await;
    let answer = answer.map_err(|_| "does not answer in time".to_owned())?;
    answer.map_err(|error| format!("cannot be read: {error}"))
}

/// Computes how long each stage of a PUT (append, sync, ...) took on the leader during a benchmark: the median and the 99th
/// percentile. `before` and `after` are the leader's Prometheus page `/metrics` before and after the benchmark. Its histograms
/// count from the start of the process, so the earlier counts are subtracted. The error is the end of a sentence; the caller puts
/// the page's URL in front.
fn difference(before: &str, after: &str) -> Result<Vec<Stage>, String> {
    // If the node leads now and its term is unchanged, it has led during the whole benchmark.
    let leads = after.lines().any(|line| line == "leeky_raft_is_leader 1");
    let is_term = |line: &&str| line.starts_with("leeky_raft_term ");
    if !leads || before.lines().find(is_term) != after.lines().find(is_term) {
        return Err("is that of a node that did not lead all the time".to_owned());
    }
    let mut stages = Vec::with_capacity(STAGES.len());
    for (stage, meaning) in STAGES {
        // Each bucket is a pair: its upper end in seconds, and its count.
        let (old_buckets, mut new_buckets) = (buckets(before, stage), buckets(after, stage));
        for ((_, count), (_, old_count)) in new_buckets.iter_mut().zip(old_buckets) {
            *count = count.saturating_sub(old_count);
        }
        let percentile_us = |share| Some((quantile(&new_buckets, share)? * 1e6).round() as u64);
        let (Some(p50_us), Some(p99_us)) = (percentile_us(0.5), percentile_us(0.99)) else {
            return Err(format!("has no times of the stage \"{stage}\""));
        };
        stages.push(Stage {
            stage,
            p50_us,
            p99_us,
            meaning,
        });
    }
    Ok(stages)
}

/// Reads the Prometheus histogram of one `stage` of a PUT from the page `/metrics`. Returns for each bucket its upper end in seconds,
/// and how many PUTs took no longer than that. The stage `all` is the whole PUT, which has a metric of its own.
fn buckets(page: &str, stage: &str) -> Vec<(f64, u64)> {
    let (name, label) = match stage {
        "all" => ("leeky_raft_put_seconds_bucket{", String::new()),
        stage => (
            "leeky_raft_put_stage_seconds_bucket{",
            format!("stage=\"{stage}\""),
        ),
    };
    // A line looks like this: NAME{le="0.003",stage="sync"} 17
    let bucket = |line: &str| {
        let (labels, count) = line.strip_prefix(name)?.split_once("} ")?;
        let (_, end) = labels.split_once("le=\"")?;
        let (end, _) = end.split_once('"')?;
        let is_of_stage = labels.contains(&label);
        is_of_stage.then_some((end.parse().ok()?, count.parse().ok()?))
    };
    page.lines().filter_map(bucket).collect()
}

/// Estimates the time that this `share` of all times does not exceed, such as 0.5 for the median. Each bucket of the histogram has
/// its upper end, and how many times are no longer than that. Within a bucket the times are taken as evenly spread. `None`: there
/// are no times.
fn quantile(buckets: &[(f64, u64)], share: f64) -> Option<f64> {
    let (_, total) = *buckets.last().filter(|(_, total)| *total > 0)?;
    let rank = share * total as f64;
    let (mut begin, mut count_before) = (0.0, 0);
    for &(end, count) in buckets {
        if count as f64 >= rank && count > count_before {
            let part = (rank - count_before as f64) / (count - count_before) as f64;
            // The last bucket has no end.
            let width = if end.is_finite() { end - begin } else { 0.0 };
            return Some(begin + width * part);
        }
        (begin, count_before) = (end, count);
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A page on which each stage has these counts in its buckets.
    fn page(term: u64, counts: [u64; 3]) -> String {
        let mut page =
            format!("HTTP/1.1 200 OK\r\n\r\nleeky_raft_term {term}\nleeky_raft_is_leader 1\n");
        for (stage, _) in STAGES {
            for (end, count) in ["0.001", "0.003", "+Inf"].iter().zip(counts) {
                page += &match stage {
                    "all" => format!("leeky_raft_put_seconds_bucket{{le=\"{end}\"}} {count}\n"),
                    stage => format!(
                        "leeky_raft_put_stage_seconds_bucket{{le=\"{end}\",stage=\"{stage}\"}} {count}\n"
                    ),
                };
            }
        }
        page
    }

    #[test]
    fn the_difference_of_two_pages_is_what_happened_between_them() {
        let stages = difference(&page(3, [1000; 3]), &page(3, [1010, 1100, 1100])).unwrap();
        assert_eq!(stages.len(), STAGES.len());
        for stage in stages {
            // The 50th of 100 times is the 40th of 90 in the second bucket.
            assert_eq!((stage.p50_us, stage.p99_us), (1889, 2978), "{stage:?}");
        }
        let other_term = difference(&page(3, [1; 3]), &page(4, [2; 3])).unwrap_err();
        assert!(other_term.contains("did not lead"), "{other_term}");
        let nothing = difference(&page(3, [1; 3]), &page(3, [1; 3])).unwrap_err();
        assert!(nothing.contains("no times of"), "{nothing}");
        assert!(difference("", "").is_err());
    }

    #[test]
    fn times_beyond_the_buckets_are_at_least_as_long_as_the_last_of_them() {
        assert_eq!(quantile(&[(1.0, 0), (f64::INFINITY, 5)], 0.5), Some(1.0));
        assert_eq!(quantile(&[(1.0, 0)], 0.5), None);
        assert_eq!(quantile(&[], 0.5), None);
    }
}
