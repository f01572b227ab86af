//! S3 as a service behind a port: whose requests count, how large they are, and what clients need of HTTP.

use std::sync::Arc;

use axum::Router;
use axum::body::to_bytes;
use axum::error_handling::HandleError;
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderValue};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use s3s::HttpError;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::S3ServiceBuilder;
use tokio::sync::Semaphore;

use crate::node::Node;

/// The largest file in the form of a browser. It is in memory as a whole, before anybody knows who sends it.
const FORM_BYTES_MAX: u64 = 8 << 20;

/// The longest error.
const ERROR_BYTES_MAX: usize = 16 << 10;

/// So many forms are read at the same time. The others wait.
static FORMS: Semaphore = Semaphore::const_new(16);

/// Answers all requests of S3.
pub fn service(node: Node) -> Router {
    let mut s3 = S3ServiceBuilder::new(node.clone());
    s3.set_route(node.clone());
    s3.set_auth(node);
    let mut limits = S3Config::default();
    limits.post_object_max_file_size = FORM_BYTES_MAX;
    s3.set_config(Arc::new(StaticConfigProvider::new(Arc::new(limits))));
    let s3 = HandleError::new(s3.build(), |error: HttpError| async move {
        tracing::warn!("a request of S3 was not answered: {error:?}");
        StatusCode::INTERNAL_SERVER_ERROR
    });
    Router::new().fallback_service(s3).layer(from_fn(adapt))
}

/// Whether a browser sends a form, with the file in one of its fields.
pub fn is_form(method: &Method, headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    method == Method::POST && kind.is_some_and(|it| it.as_bytes().starts_with(b"multipart/"))
}

/// Stands around the library for S3: it limits how many forms of browsers are read at once, completes errors, and works around a fault
/// of boto3.
async fn adapt(request: Request, next: Next) -> Response {
    let headers = request.headers();
    // Before it sends a body, boto3 waits for "100 Continue". The server says that when it begins to read one, so it never does for
    // an empty file. Then boto3 would take the next answer on this connection for a part of this one, so the connection is closed.
    let is_empty = headers.get(CONTENT_LENGTH).is_some_and(|it| it == "0");
    let must_close = is_empty && headers.contains_key(EXPECT);
    let _permit = match is_form(request.method(), headers) {
        true => FORMS.acquire().await.ok(),
        false => None,
    };
    let mut response = next.run(request).await;
    if response.status().is_client_error() || response.status().is_server_error() {
        response = complete_error(response).await;
    }
    if must_close {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    response
}

/// Gives an error of S3 a random request id, which clients show. It also corrects errors of the library that clients expect in another
/// form; these can only be told by their text.
async fn complete_error(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let id = rand::random::<u64>();
    head.headers.insert("x-amz-request-id", id.into());
    let text = to_bytes(body, ERROR_BYTES_MAX).await.unwrap_or_default();
    let mut text = String::from_utf8_lossy(&text).into_owned();
    // S3 answers 403, and not 400, to a form that its policy does not allow, and to a presigned address without a valid time.
    if text.contains("Policy condition") || text.contains("missing presigned url") {
        head.status = StatusCode::FORBIDDEN;
    }
    // s3cmd begins with the region "US", and takes the right one from this error.
    if text.contains("invalid credential region") {
        text = text.replace("InvalidRequest", "AuthorizationHeaderMalformed");
        text = text.replace("</Error>", "<Region>us-east-1</Region></Error>");
    }
    text = text.replace("</Error>", &format!("<RequestId>{id}</RequestId></Error>"));
    Response::from_parts(head, text.into())
}
