//! The one port of a node: for clients of S3, other stores, and Prometheus.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header::AUTHORIZATION};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use wire::listen::{self, Call, Port, Protocol, exposition};
use wire::tls::Speaker;

use crate::node::{Node, watching_clients};
use crate::s3::{PIECE_BYTES, service};
use crate::{health::Health, index::IndexClient, peers, secure::Security};

/// Connections to the port. Each download has up to three blocks of 1 MiB in memory, and each upload up to 3 MiB of pieces for
/// each store, so this limits both.
const CONNECTIONS: usize = 256;

/// A client may stop in the middle of a file for so long.
const BODY_PAUSE: Duration = Duration::from_secs(60);

/// Builds the HTTP server of the file store, without starting it: the [`Port`], which limits connections and does TLS, and the routes
/// for other nodes and for S3 clients. The middleware `screen` sees each request first: it refuses plain text if TLS is required, and
/// answers `/metrics`.
pub fn open_port(node: &Node, security: &Security) -> (Arc<Port>, axum::Router) {
    let limits = listen::Limits {
        connections: CONNECTIONS,
        // No limit on buffered bytes: the bodies of uploads are streamed.
        held_bytes: usize::MAX,
        // How long a client may pause in the middle of a body.
        body: BODY_PAUSE,
        ..Default::default()
    };
    let port = Port::secured("S3", Protocol::Web, limits, security.identity().cloned());
    port.set_buffer_bytes(PIECE_BYTES);
    let screening = Screening {
        index: node.index.clone(),
        port: port.clone(),
        is_tls_only: security.is_tls_only,
    };
    let router = peers::router(node.own.clone()).merge(watching_clients(service(node.clone())));
    let screen = from_fn_with_state(Arc::new(screening), screen);
    (port, router.layer(screen))
}

/// What [`screen`] needs.
struct Screening {
    index: Arc<IndexClient>,
    port: Arc<Port>,
    is_tls_only: bool,
}

/// The answer to who speaks plain text in a secure cluster, as clients of S3 show it.
const PLAIN_TEXT: &str = "<Error><Code>InvalidRequest</Code><Message>this cluster is secure: call https:// instead of http://, and \
                          let AWS_CA_BUNDLE name the file authority.crt of a node</Message></Error>";

/// Middleware that sees each request to the S3 port first. It refuses plain text if TLS is required, answers `/metrics` for
/// Prometheus, and passes all other requests on.
async fn screen(State(screening): State<Arc<Screening>>, request: Request, next: Next) -> Response {
    // The `speaker` is the peer of the connection. A peer without TLS is `Local` (this machine) or `Stranger` (any other).
    let call = request.extensions().get::<Arc<Call>>();
    let speaker = call.and_then(|call| call.connection().speaker());
    let is_plain_text = matches!(speaker, None | Some(Speaker::Local | Speaker::Stranger));
    if screening.is_tls_only && is_plain_text {
        return (StatusCode::FORBIDDEN, PLAIN_TEXT).into_response();
    }
    // A signed request for `/metrics` is an S3 request for a bucket of that name.
    if request.uri() != "/metrics" || request.headers().contains_key(AUTHORIZATION) {
        return next.run(request).await;
    }
    let health = match Health::query_stale(&screening.index).await {
        Ok(health) => health.metrics(),
        Err(error) => return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
    };
    let connections = exposition("defish", &[&screening.port]);
    (health + &config::build_info("defish") + &connections).into_response()
}
