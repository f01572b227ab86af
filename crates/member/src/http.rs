//! HTTP for people and monitoring: `/livez`, `/metrics`, `/log-level`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, DefaultBodyLimit, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use member_core::Counters;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tokio::time::timeout;
use wire::is_local;
use wire::listen::Port;
use wire::web_pages::CalledNames;

use crate::handle::{DriverHandle, Published, Request};

/// The loop counts as alive if it answers within this time.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest filter for `/log-level`.
const MAX_FILTER_BYTES: usize = 4096;

/// The state of the HTTP handlers.
#[derive(Clone)]
pub(crate) struct Http {
    pub(crate) driver: DriverHandle,
    pub(crate) log_level: output::Level,
    pub(crate) names: CalledNames,
    pub(crate) ports: [Arc<Port>; 2],
}

impl Http {
    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/livez", get(livez))
            .route("/metrics", get(metrics))
            .route("/log-level", put(log_level))
            .layer(DefaultBodyLimit::max(MAX_FILTER_BYTES))
            .with_state(self)
    }

    async fn inspect(&self) -> Option<(Published, Counters)> {
        let ask = self.driver.ask(Request::Inspect);
        timeout(LIVENESS_TIMEOUT, ask).await.ok().flatten()
    }
}

async fn livez(State(http): State<Http>) -> impl IntoResponse {
    let silence = "the gossip loop does not answer\n";
    match http.inspect().await {
        Some(_) => (StatusCode::OK, "ok\n"),
        None => (StatusCode::SERVICE_UNAVAILABLE, silence),
    }
}

/// Handles `PUT /log-level`: replaces the log filter by the request's body while the daemon runs. Only callers on this machine
/// may do that.
async fn log_level(
    State(http): State<Http>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
    request: Parts,
    filter: String,
) -> (StatusCode, String) {
    // This node's own address, as the gossip loop has published it.
    let own = http.driver.published.borrow().view.me.metadata.address;
    if !is_local(caller.ip(), own.ip()) {
        return (StatusCode::FORBIDDEN, "only from this node\n".to_owned());
    }
    // A web page in a local browser is a local caller, too. Refuse it by its `Origin` and `Host` headers.
    if let Some(sentence) = http.names.refusal(&request) {
        return (StatusCode::FORBIDDEN, format!("{sentence}\n"));
    }
    match http.log_level.set(filter.trim()) {
        Ok(()) => {
            tracing::info!("[MEMBER] log level is now {}", filter.trim());
            (StatusCode::OK, "ok\n".to_owned())
        }
        Err(reason) => (StatusCode::BAD_REQUEST, format!("{reason}\n")),
    }
}

/// Answers with the metrics, in the OpenMetrics format, or with 503 if the gossip loop does not answer.
async fn metrics(State(http): State<Http>) -> Response {
    let Some((published, counters)) = http.inspect().await else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    // The text has three parts: the build version, the connection counters of the gRPC and HTTP ports, and the gossip metrics.
    let [rpc, web] = &http.ports;
    let mut text = config::build_info("leeky_member");
    text += &wire::listen::exposition("leeky_member", &[&**rpc, &**web]);
    let mut registry = Registry::with_prefix("leeky_member");
    register_members(&mut registry, &published);
    register_refused(&mut registry, &counters);
    register_counters(&mut registry, &counters);
    // Writing into a String cannot fail.
    let _ = encode(&mut text, &registry);
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

/// Adds the gauges for Prometheus: how many members are in each state, and three facts about this member.
fn register_members(registry: &mut Registry, published: &Published) {
    let view = &published.view;
    let members = Family::<[(&'static str, &'static str); 1], Gauge>::default();
    for (state, name) in [
        (member_core::Liveness::Alive, "alive"),
        (member_core::Liveness::Suspect, "suspect"),
        (member_core::Liveness::Dead, "dead"),
        (member_core::Liveness::Left, "left"),
    ] {
        let count = view.members.iter().filter(|m| m.record.state == state);
        let gauge = members.get_or_create(&[("state", name)]);
        gauge.set(count.count() as i64);
    }
    let help = "Members shown, this one included, by state";
    registry.register("members", help, members);
    let mut gauge = |name: &str, help: &str, value: i64| {
        registry.register(name, help, ConstGauge::new(value));
    };
    let help = "Another member has answered since the start";
    gauge("joined", help, view.joined.into());
    let help = "Another process runs under this node id";
    gauge("superseded", help, view.superseded.into());
    let help = "Starts on this data directory";
    gauge("boot_epoch", help, view.me.incarnation.boot_epoch().into());
}

/// The packets that were refused, by reason.
fn register_refused(registry: &mut Registry, counters: &Counters) {
    let refused = Family::<[(&'static str, &'static str); 1], Counter>::default();
    for (reason, count) in [
        ("malformed", counters.refused_malformed),
        ("unknown_type", counters.refused_unknown_type),
        ("unsealed", counters.refused_unsealed),
        ("other_cluster", counters.refused_other_cluster),
        ("other_target", counters.refused_other_target),
        ("stale_boot", counters.refused_stale_boot),
    ] {
        refused.get_or_create(&[("reason", reason)]).inc_by(count);
    }
    registry.register("packets_refused", "Datagrams refused, by reason", refused);
}

/// Registers the gossip protocol's counters for Prometheus. In the help texts, *news* is a record about a member in a received
/// packet, a *boot epoch* is the count of a node's starts, and a *digest* is a summary of the member list that nodes compare.
/// The counters of wholly refused packets are added by [`register_refused`].
fn register_counters(registry: &mut Registry, all: &Counters) {
    let mut count = |name: &str, value: u64, help: &str| {
        registry.register(name, help, ConstCounter::new(value));
    };
    let help = "Datagrams received";
    count("packets_received", all.packets_received, help);
    let help = "Bytes of datagrams received";
    count("packet_bytes_received", all.bytes_received, help);
    count("packets_sent", all.packets_sent, "Datagrams sent");
    let help = "Bytes of datagrams sent";
    count("packet_bytes_sent", all.bytes_sent, help);
    let help = "News refused: of another cluster";
    let foreign = all.refused_foreign_records;
    count("records_of_other_clusters", foreign, help);
    let help = "News refused: a boot epoch too far above the known one";
    count("leaps_refused", all.refused_leaps, help);
    let help = "News refused: too many members";
    count("records_without_room", all.refused_full, help);
    let help = "Suspicions raised or confirmed here";
    count("accusations", all.accusations, help);
    let help = "Members that turned dead in this view";
    count("failures", all.failures, help);
    let help = "Accusations of this member that it answered";
    count("refutations", all.refutations, help);
    let help = "Digests that differing views caused";
    count("digests_sent", all.digests_sent, help);
    count("pauses", all.pauses, "Pauses of this process");
    let help = "Signs of a second process under this node id";
    count("collisions", all.collisions, help);
}
