//! Health and metrics over HTTP, and the level of the log.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::routing::{get, put};
use client_library::Survey;
use raft_core::RoleName;
use raft_disk::{Disk as _, RealDisk};
use wire::raft::raft_server::Raft;
use wire::raft::{StatusReply, StatusRequest};
use wire::web_pages::CalledNames;

use crate::logging::LevelHandle;
use crate::shared::DaemonState;

/// The only request with a body sets the log level.
const MAX_BODY_BYTES: usize = 4096;

#[derive(Clone)]
struct Pages {
    shared: Arc<DaemonState>,
    level: LevelHandle,
}

/// The pages on the daemon's HTTP port: `/livez`, `/readyz`, `/metrics` and `/log-level`. `raft` is the gRPC service, which knows the
/// status of this node. `not_ready` returns why requests are not served here, or None.
pub fn router<F>(
    shared: Arc<DaemonState>,
    raft: Arc<impl Raft>,
    not_ready: impl Fn() -> F + Clone + Send + Sync + 'static,
    level: LevelHandle,
) -> Router
where
    F: Future<Output = Option<String>> + Send + 'static,
{
    let for_metrics = shared.clone();
    let metrics_page = move || {
        let (shared, raft) = (for_metrics.clone(), raft.clone());
        async move {
            // `status` never fails.
            let status = raft.status(tonic::Request::new(StatusRequest {})).await;
            let status = status.map(tonic::Response::into_inner);
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            let text = metrics(&shared, &status.unwrap_or_default());
            ([("content-type", kind)], text)
        }
    };
    let ready_page = move || async move { readyz(not_ready().await) };
    Router::new()
        .route("/livez", get(async || "the daemon runs\n"))
        .route("/readyz", get(ready_page))
        .route("/metrics", get(metrics_page))
        .route("/log-level", put(log_level))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(Pages { shared, level })
}

/// Ready means that writes and reads are served here. Otherwise the body says why not.
fn readyz(not_ready: Option<String>) -> (StatusCode, String) {
    match not_ready {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
    }
}

/// `PUT /log-level`: sets the level of the log to the text in the body. Only callers on this machine may do that. Requests that a web page
/// in a browser has sent are refused, too.
async fn log_level(
    State(pages): State<Pages>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
    request: Parts,
    body: String,
) -> (StatusCode, String) {
    let config = &pages.shared.config;
    // A caller on this machine comes from a loopback address, or from this node's own IP address.
    let own = pages.shared.addresses.own_ip().unwrap_or(config.bind_ip);
    if !wire::is_local(caller.ip(), own) {
        return (StatusCode::FORBIDDEN, "only from this machine\n".to_owned());
    }
    if let Some(sentence) = CalledNames::new(config.called_names()).refusal(&request) {
        return (StatusCode::FORBIDDEN, format!("{sentence}\n"));
    }
    if let Err(sentence) = pages.level.set(body.trim()) {
        return (StatusCode::BAD_REQUEST, format!("{sentence}\n"));
    }
    let sentence = format!("the log level is {} now", body.trim());
    tracing::info!("{sentence}");
    (StatusCode::OK, sentence + "\n")
}

/// All counters, and the present values of the gauges, in Prometheus' text format.
fn metrics(shared: &DaemonState, status: &StatusReply) -> String {
    let core = shared.core();
    let machine = shared.machine.borrow().clone();
    let mut text = String::new();
    let mut gauge = |name: &str, help: &str, value: u64| {
        // Writing into a String cannot fail.
        let _ = write!(
            text,
            "# HELP leeky_raft_{name} {help}.\n# TYPE leeky_raft_{name} gauge\nleeky_raft_{name} {value}\n"
        );
    };
    let (leads, has_leader) = (core.role == RoleName::Leader, core.leader.is_some());
    let (voters, learners) = (core.latest.voters.len(), core.latest.learners.len());
    let machine_answers = machine.queries.is_some();
    // `Survey` is what `raft-client status` makes of the replies of nodes. Here it gets only this node's reply.
    let alarms = Survey::of_one(status.clone()).alarms.len();
    gauge("term", "Current term", core.term);
    gauge("is_leader", "1 while this node leads", leads.into());
    gauge("has_leader", "1 while a leader is known", has_leader.into());
    gauge("last_index", "Where the log ends", core.last);
    gauge("durable_index", "Where the durable log ends", core.durable);
    gauge("commit_index", "Commit index", core.commit);
    let help = "Applied by the state machine";
    gauge("applied_index", help, machine.applied);
    let help = "1 while the state machine answers";
    gauge("state_machine_open", help, machine_answers.into());
    let help = "Voters in the latest configuration";
    gauge("voters", help, voters as u64);
    gauge("learners", "Learners in it", learners as u64);
    let help = "What raft-client status would call an alarm, as far as this node knows";
    gauge("alarms", help, alarms as u64);
    let help = "What the log takes on the disk";
    gauge("log_bytes", help, status.log_bytes);
    let help = "MaxLogBytes: writes are refused when the log has reached it";
    gauge("max_log_bytes", help, status.max_log_bytes);
    if let Some((free, _)) = RealDisk::read_only(&shared.config.data_dir).room() {
        let help = "What is free on the disk of DataDir";
        gauge("disk_free_bytes", help, free);
    }
    gauge("boot", "Starts of raft on this data directory", shared.boot);
    text += &config::build_info("leeky_raft");
    text += &wire::listen::exposition("leeky_raft", &shared.ports.all());
    shared.metrics.write(&mut text);
    text
}
