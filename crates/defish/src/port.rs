//! The one port of a node: for clients of S3, other stores, and Prometheus.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use axum::http::{StatusCode, header::AUTHORIZATION};
use axum::response::{IntoResponse as _, Response};
use axum::{Router, extract::Request, handler::HandlerWithoutStateExt as _};
use wire::listen::{self, Call, Port, Protocol, descriptors};

use crate::node::Node;
use crate::s3::{PIECE_BYTES, Service};
use crate::secure::{Security, is_plain_text};
use crate::{locked, metrics, page, peers};

/// Connections to the port, of clients and of other stores. Each has a buffer of up to [`PIECE_BYTES`].
const CONNECTIONS: usize = 2048;

/// A client may be silent for so long: in the middle of a file, or on a new connection. Libraries open connections that they use later.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A node counts as serving clients for so long after a request has begun, and until all its requests have ended.
const CLIENTS_REMEMBERED: Duration = Duration::from_secs(2);

/// Builds the HTTP server of the file store, without starting it: the [`Port`], which limits connections and does TLS, and a router
/// that gives each request to [`route`].
pub fn open_port(node: &Node, security: &Security) -> (Arc<Port>, Router) {
    let limits = listen::Limits {
        // No limit on buffered bytes: the bodies of uploads are streamed.
        held_bytes: usize::MAX,
        greeting: SILENCE_MAX,
        body: SILENCE_MAX,
        // The port may use half of the file descriptors. The store needs the rest to call other stores, and to open parts.
        ..listen::Limits::with_connections(CONNECTIONS, descriptors::for_connections() / 2)
    };
    let port = Port::secured("S3", Protocol::Web, limits, security.identity().cloned());
    port.set_buffer_bytes(PIECE_BYTES);
    let server = Arc::new(Server {
        node: node.clone(),
        s3: Service(node.clone()),
        clients: Mutex::default(),
        port: port.clone(),
        is_tls_only: security.is_tls_only,
    });
    // With `fallback`, axum would give an answer 304 the `Content-Length` of a body that is never sent.
    let service = (|request| route(server, request)).into_service();
    (port, Router::new().fallback_service(service))
}

/// What [`route`] needs.
struct Server {
    node: Node,
    s3: Service,
    clients: Mutex<Clients>,
    port: Arc<Port>,
    is_tls_only: bool,
}

/// The answer to who speaks plain text in a secure cluster, as clients of S3 show it.
const PLAIN_TEXT: &str = "<Error><Code>InvalidRequest</Code><Message>this cluster is secure: call https:// instead of http://, and \
                          let AWS_CA_BUNDLE name the file authority.crt of a node</Message></Error>";

/// Decides who answers a request. It refuses plain text if TLS is required.
///
/// This is one function and no stack of middleware, because each layer of axum allocates memory for each request.
async fn route(server: Arc<Server>, request: Request) -> Response {
    if server.is_tls_only && is_plain_text(request.extensions()) {
        return (StatusCode::FORBIDDEN, PLAIN_TEXT).into_response();
    }
    // A signed request or a form for `/metrics` is an S3 request for a bucket of that name.
    let asks_for_metrics = request.uri() == "/metrics" && request.method().is_safe();
    if asks_for_metrics && !request.headers().contains_key(AUTHORIZATION) {
        return Box::pin(metrics::answer(&server.node, &server.port)).await;
    }
    // The page does not go through `Service`, which forbids scripts in all its answers.
    if let Some(file) = page::file_for(&request) {
        return file;
    }
    match peers::parse_path(request.uri().path()) {
        // See `Node::serves_clients`.
        Some(("part", 0, 0, 0)) => match locked(&server.clients).are_served() {
            true => StatusCode::OK.into_response(),
            false => StatusCode::NOT_FOUND.into_response(),
        },
        Some(_) => peers::answer(&server.node, request).await,
        None => {
            locked(&server.clients).note(&request);
            server.s3.answer(request).await
        }
    }
}

/// The requests of clients to this node.
#[derive(Default)]
struct Clients {
    last: Option<Instant>,
    /// Each lives until the last byte of its answer is sent. So the port's limit of connections is also one for this list.
    calls: Vec<Weak<Call>>,
}

impl Clients {
    /// Remembers a request, if it is that of a client.
    fn note(&mut self, request: &Request) {
        // The probe of a load balancer is no client, nor is a page that is left open. Clients sign, in a header or in the query string.
        let (uri, headers) = (request.uri(), request.headers());
        let is_signed = headers.contains_key("authorization") || uri.query().is_some();
        if is_signed && !uri.path().starts_with("/_page/") {
            let call = request.extensions().get().map(Arc::downgrade);
            self.last = Some(Instant::now());
            self.calls.retain(|call| call.strong_count() > 0);
            self.calls.extend(call);
        }
    }

    /// The answer to [`Node::serves_clients`].
    fn are_served(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() < CLIENTS_REMEMBERED;
        self.last.is_some_and(is_recent) || self.calls.iter().any(|call| call.strong_count() > 0)
    }
}
