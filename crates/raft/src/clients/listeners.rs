//! The ports on which the daemon listens, whether its core runs or not.

use std::sync::Arc;

use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic_health::server::HealthReporter;
use wire::listen::Routers;
use wire::raft::reports_server::ReportsServer;
use wire::task::JoinHandle;

use crate::clients::{access, web};
use crate::logging::LevelHandle;
use crate::reports::service::Reporter;
use crate::shared::DaemonState;

/// The two ports of the daemon, which it has taken at its start.
pub struct Listeners {
    /// For clients and peers.
    pub rpc: std::net::TcpListener,
    /// For health checks and metrics.
    pub web: std::net::TcpListener,
    /// The page `/log-level` on that port changes this.
    pub level: LevelHandle,
}

/// Starts a task that serves the port for clients and peers until `closing` resolves: the gRPC `routes`, the HTTP API of `raft`, and
/// the page for browsers. In a secure cluster, each caller is first checked for what it may ask.
///
/// `health` feeds the standard gRPC health service.
pub fn serve_rpc(
    shared: &Arc<DaemonState>,
    listener: TcpListener,
    routes: Routes,
    raft: Arc<web::Service>,
    health: HealthReporter,
    closing: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let reporter = Arc::new(Reporter::new(shared.clone(), raft.clone()));
    let routes = routes.add_service(ReportsServer::from_arc(reporter.clone()));
    let routers = Routers {
        grpc: routes.prepare().into_axum_router(),
        web: web::router(raft, reporter, &shared.config),
    };
    let (port, routers) = (shared.ports.rpc.clone(), access::guard(shared, routers));
    wire::task::spawn(async move {
        // Dropping the reporter would end the streams of those who watch the health.
        let _health = health;
        port.serve(listener, routers, closing).await;
    })
}
