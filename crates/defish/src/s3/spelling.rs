//! Writes the names of headers as Amazon does. HTTP ignores their case, but some clients do not: the AWS SDK for Java 1 cannot copy a
//! file whose length came as `content-length`, and libs3 sees no `etag`.
//!
//! Capitals for all names would be wrong, too: boto3 would read `X-Amz-Meta-Colour` as the metadata `Colour`.

use std::convert::Infallible;
use std::sync::{LazyLock, OnceLock};

use axum::body::Body;
use axum::http::{Extensions, Request, Response};
use futures_util::FutureExt as _;
use hyper::{server::conn::http1::Builder, service::service_fn};
use hyper_util::rt::TokioIo;

/// A request with each header that has capitals. Their values do not matter, but must be valid.
const EXAMPLE: &str = "GET / HTTP/1.1\r\nAccept-Ranges:\r\nCache-Control:\r\nConnection:\r\nContent-Disposition:\r\n\
    Content-Encoding:\r\nContent-Language:\r\nContent-Length: 0\r\nContent-Range:\r\nContent-Type:\r\nDate:\r\nETag:\r\nExpires:\r\n\
    Last-Modified:\r\nLocation:\r\n\r\n";

/// The HTTP library takes the spelling for a response only from a request that it has read: that feature is meant for proxies. So it
/// reads [`EXAMPLE`] once, from memory.
static SPELLING: LazyLock<Extensions> = LazyLock::new(|| {
    let spelling = OnceLock::new();
    let keep = service_fn(|request: Request<_>| {
        spelling.get_or_init(|| request.into_parts().0.extensions);
        async { Ok::<_, Infallible>(Response::new(Body::empty())) }
    });
    let socket = TokioIo::new(tokio::io::join(EXAMPLE.as_bytes(), Vec::new()));
    let mut server = Builder::new();
    server.preserve_header_case(true);
    // One poll is enough, because the request is in memory. `unconstrained` keeps Tokio from pausing the task in that poll.
    tokio::task::unconstrained(server.serve_connection(socket, keep)).now_or_never();
    spelling.into_inner().unwrap_or_default()
});

/// Lets the response go out with Amazon's spelling.
pub fn spell_as_amazon(response: &mut Response<Body>) {
    response.extensions_mut().extend(SPELLING.clone());
}
