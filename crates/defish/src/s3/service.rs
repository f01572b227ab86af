//! S3 as a service behind a port: whose requests count, how large they are, and what clients need of HTTP.

use std::fmt::Display;
use std::sync::Arc;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::Request;
use axum::http::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, EXPECT, HeaderValue,
};
use axum::http::{HeaderMap, Method, StatusCode, request::Parts};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use defish_core::limits::BUCKET_NAMES;
use futures_util::TryStreamExt as _;
use percent_encoding::percent_decode_str;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::path::{ParseS3PathError, parse_path_style};
use s3s::service::S3ServiceBuilder;
use s3s::{S3ErrorCode, S3Result, s3_error};

use super::headers::{begins_with, set};
use super::request::{BUFFER_TURNS, split_path, wait_in};
use super::{REGION, conditions::only_condition, spelling::spell_as_amazon};
use super::{chunks::cut_chunks, storing::body_broke_off, version_2, xml::replace_forbidden};
use super::{form_fields, forms, presigned::restore_signed_headers};
use crate::{locked, node::Node, page::ABOUT};

/// The largest file in the form of a browser, or in a request without a length. See [`read_whole`].
const BUFFERED_BYTES_MAX: u64 = 8 << 20;

/// Room for the other fields of a form.
const FORM_FIELDS_BYTES_MAX: u64 = 1 << 20;

/// A longer error is cut off: its message may repeat what the client has sent.
const ERROR_BYTES_MAX: usize = 16 << 10;

/// Answers all requests of S3, and [`ABOUT`].
pub struct Service(pub Node);

impl Service {
    /// Answers with the S3 library. It adds a request id to error responses, keeps browsers from running stored files, and works
    /// around a bug of boto3, the S3 client for Python.
    pub async fn answer(&self, request: Request) -> Response {
        let headers = request.headers();
        // With `Expect`, boto3 waits for "100 Continue". The server sends that when it begins to read a body, so never for an empty file.
        // boto3 then misreads the next response on the same connection. Closing the connection prevents that.
        let is_empty = headers.get(CONTENT_LENGTH).is_some_and(|it| it == "0");
        let must_close = is_empty && headers.contains_key(EXPECT);
        let condition = only_condition(headers);
        let mut response = self.pass_on(request).await.unwrap_or_else(|error| {
            let response = replace_forbidden(error).to_http_response();
            let response = response.map(|it| it.map(Body::new));
            response.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
        });
        if response.status().is_client_error() || response.status().is_server_error() {
            response = rewrite_error(response, condition).await;
        }
        // Stored files have the same origin as the page, which holds a visitor's key. In a sandbox, a file of HTML or SVG is shown
        // without its scripts, and as if it came from another origin. Chromium plays films and sound only if they keep their origin.
        // Scripts stay forbidden for them too, so a file gains nothing by a false type.
        let kind = response.headers().get(CONTENT_TYPE);
        let policy = match kind.and_then(|it| it.as_bytes().get(..6)) {
            Some(b"video/" | b"audio/") => "sandbox allow-same-origin",
            _ => "sandbox",
        };
        // A 304 has no type, and its headers replace those that the browser has kept.
        if response.status() != StatusCode::NOT_MODIFIED {
            set(response.headers_mut(), "content-security-policy", policy);
        }
        set(response.headers_mut(), "x-content-type-options", "nosniff");
        if must_close {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        spell_as_amazon(&mut response);
        response
    }

    /// Passes a request on to the S3 library, with its body in pieces that the library can handle.
    async fn pass_on(&self, request: Request) -> S3Result<Response> {
        let (mut head, mut body) = request.into_parts();
        let is_about = head.uri.path() == ABOUT;
        // For a route of ours, the library would take the signature of a form without looking at what the form allows.
        if is_about && !matches!(head.method, Method::GET | Method::HEAD) {
            return Ok((StatusCode::METHOD_NOT_ALLOWED, [("allow", "GET,HEAD")]).into_response());
        }
        if is_form(&head.method, &head.headers) {
            return self.pass_on_form(head, body).await;
        }
        if !is_about {
            check_names(head.uri.path())?;
        }
        if let Some(query) = head.uri.query() {
            restore_signed_headers(query, &mut head.headers);
        }
        version_2::verify(&mut head, &self.0).await?;
        if begins_with(&head.headers, "x-amz-content-sha256", "STREAMING-") {
            let announced = head.headers.get("x-amz-decoded-content-length");
            let announced = announced.and_then(|it| it.to_str().ok()?.parse().ok());
            body = cut_chunks(body, announced.unwrap_or(0));
        } else if body.size_hint().exact().is_none() && has_signed_body(&head.headers) {
            // Some proxies drop `Content-Length`, and the stores must know the size before the first byte.
            let sentence = "a body of more than 8 MiB needs Content-Length. Nothing was stored";
            let whole = read_whole(&head, body, BUFFERED_BYTES_MAX).await?;
            let whole = whole.ok_or_else(|| s3_error!(MissingContentLength, "{sentence}"))?;
            head.headers.insert(CONTENT_LENGTH, whole.len().into());
            body = whole.into();
        }
        Ok(self.call_library(Request::from_parts(head, body)).await)
    }

    /// Reads the form of a browser, and passes it on to the S3 library.
    async fn pass_on_form(&self, mut head: Parts, form: Body) -> S3Result<Response> {
        let form = read_whole(&head, form, BUFFERED_BYTES_MAX + FORM_FIELDS_BYTES_MAX).await?;
        let sentence = "the file of a form has at most 8 MiB. Nothing was stored";
        let form = form.ok_or_else(|| s3_error!(EntityTooLarge, "{sentence}"))?;
        let boundary = format!("{:x}", rand::random::<u128>());
        let form = form_fields::rewrite(&form, &split_path(head.uri.path()).0, &boundary)?;
        let kind = format!("multipart/form-data; boundary={boundary}");
        set(&mut head.headers, "content-type", kind);
        // The form has another length now. Without one, the library counts the bytes of the file.
        head.headers.remove(CONTENT_LENGTH);
        let outcome = forms::FormOutcome::default();
        head.extensions.insert(outcome.clone());
        let request = Request::from_parts(head, form.into());
        let response = self.call_library(request).await;
        // Of the library's answers to a stored form, only a redirect is right. The others lack the address of the file, or are an
        // error about an empty or invalid redirect, which S3 ignores.
        match locked(&outcome).take() {
            Some(stored) if !response.status().is_redirection() => Ok(stored),
            _ => Ok(response),
        }
    }

    /// Lets the S3 library verify the signature, and call the operation. It is set up for each request, because its settings name the
    /// request's headers.
    async fn call_library(&self, request: Request) -> Response {
        let mut service = S3ServiceBuilder::new(self.0.clone());
        service.set_route(self.0.clone());
        service.set_auth(self.0.clone());
        let config = Arc::new(library_config(request.headers()));
        service.set_config(Arc::new(StaticConfigProvider::new(config)));
        let service = service.build();
        let answer = Box::pin(service.call(request.map(s3s::Body::http_body_unsync))).await;
        let unanswered = |error| {
            tracing::warn!("a request of S3 was not answered: {error:?}");
            StatusCode::INTERNAL_SERVER_ERROR
        };
        answer.map_err(unanswered).into_response()
    }
}

/// The settings of the S3 library for a request with these headers.
fn library_config(headers: &HeaderMap) -> S3Config {
    let mut config = S3Config::default();
    // For forms. `version_2` verifies all other such signatures.
    config.enable_sig_v2 = true;
    config.post_object_max_file_size = BUFFERED_BYTES_MAX;
    // Each operation has its own limit for a body.
    config.custom_route_max_body_size = None;
    // Switch off the library's checks of an address's lifetime and of unsigned headers. `Request::new` makes both, and says what is
    // wrong. Unlike the library, it allows an unsigned header that repeats a signed parameter.
    config.presigned_url_max_expires_secs = u32::MAX;
    let names = headers.keys().map(|it| it.as_str());
    let names = names.filter(|it| it.starts_with("x-amz-"));
    config.unsigned_amz_header_allowlist = names.map(String::from).collect();
    config
}

/// Refuses a path whose bucket or key cannot exist. The library checks that only for forms.
fn check_names(path: &str) -> S3Result<()> {
    let path = percent_decode_str(path).decode_utf8();
    match parse_path_style(&path.map_err(|_| s3_error!(InvalidURI))?) {
        Ok(_) => Ok(()),
        Err(ParseS3PathError::InvalidPath) => Err(s3_error!(InvalidURI)),
        Err(ParseS3PathError::InvalidBucketName) => Err(s3_error!(InvalidBucketName)),
        Err(ParseS3PathError::KeyTooLong) => Err(s3_error!(KeyTooLongError)),
    }
}

/// Waits for a turn, and reads a body into memory before anybody knows who sends it. `None`: it has more than `most` bytes.
async fn read_whole(head: &Parts, body: Body, most: u64) -> S3Result<Option<Bytes>> {
    if body.size_hint().lower() > most {
        return Ok(None);
    }
    wait_in(&BUFFER_TURNS, &head.extensions).await?;
    // Each piece is copied. If they were kept, a body that comes byte by byte would need many times its size.
    let (mut pieces, mut whole) = (body.into_data_stream(), Vec::new());
    while let Some(piece) = pieces.try_next().await.map_err(body_broke_off)? {
        if (whole.len() + piece.len()) as u64 > most {
            return Ok(None);
        }
        whole.extend_from_slice(&piece);
    }
    Ok(Some(whole.into()))
}

/// Whether a browser sends a form, with the file in one of its fields.
pub fn is_form(method: &Method, headers: &HeaderMap) -> bool {
    // The S3 library takes it for a form in any case of letters.
    method == Method::POST && begins_with(headers, "content-type", "multipart/form-data")
}

/// Whether the signature covers the SHA-256 of the body. Without that and without a length, a body that was cut off would seem whole.
fn has_signed_body(headers: &HeaderMap) -> bool {
    let hash = headers.get("x-amz-content-sha256");
    begins_with(headers, "authorization", "AWS4-") && hash.is_some_and(|it| it.len() == 64)
}

/// Rewrites an S3 error response: adds a random request id, which clients display, and corrects some errors that the S3 library
/// reports differently from Amazon S3. Those errors can be recognized only by their text. `condition` is the header that a status 412
/// is about.
async fn rewrite_error(response: Response, condition: Option<&str>) -> Response {
    let (mut head, body) = response.into_parts();
    let id = rand::random::<u64>();
    head.headers.insert("x-amz-request-id", id.into());
    let text = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let mut text = String::from_utf8_lossy(&text).into_owned();
    if text.len() > ERROR_BYTES_MAX {
        let kept = &text[..text.floor_char_boundary(ERROR_BYTES_MAX / 2)];
        // Do not end inside an escape such as `&amp;`.
        let kept = kept.rsplit_once('&').map_or(kept, |it| it.0);
        text = format!("{kept}...</Message></Error>");
    }
    // Only the beginning counts, since the rest of a message may be a name that the client has chosen.
    let says = |words: &str| text.contains(&format!("<Message>{words}"));
    // Amazon answers 403, not 400, to a form upload that breaks its policy, and to a presigned URL without a valid time.
    if says("Policy condition") || says("Bucket in form field") || says("The authorization query") {
        head.status = StatusCode::FORBIDDEN;
    }
    // The SDK for Go finds the region of a bucket by a request without a signature.
    if head.status == StatusCode::FORBIDDEN {
        set(&mut head.headers, "x-amz-bucket-region", REGION);
    }
    // The client s3cmd first signs for the region "US", and retries with the region that an error with this code names.
    if says("invalid credential region") {
        text = text.replace("InvalidRequest", "AuthorizationHeaderMalformed");
        text = with_element(&text, "Region", REGION);
    }
    // Without the node's time, people would blame their own clock.
    if text.contains("<Code>RequestTimeTooSkewed</Code>") {
        let now = wire::date(wire::unix_ms());
        let advice = format!(". The clock of this node shows {now}: set the wrong one right");
        text = text.replace("</Message>", &format!("{advice}</Message>"));
    }
    // Clients learn the size from a range that is refused. Without this element, smart_open takes the file for an empty one.
    let range = head.headers.get(CONTENT_RANGE);
    if let Some(size) = range.and_then(|it| it.to_str().ok()?.strip_prefix("bytes */")) {
        text = with_element(&text, "ActualObjectSize", size);
    }
    // By this element s3fs knows that a file exists already.
    if let Some(header) = condition.filter(|_| head.status == StatusCode::PRECONDITION_FAILED) {
        text = with_element(&text, "Condition", header);
    }
    for (code, advice) in ADVICE {
        let general = code.default_message().unwrap_or_default();
        text = text.replace(
            &format!(">{general}</Message>"),
            &format!(">{advice}</Message>"),
        );
    }
    Response::from_parts(head, with_element(&text, "RequestId", id).into())
}

/// These replace the general messages that the S3 library gives errors which have only a code.
const ADVICE: [(S3ErrorCode, &str); 4] = [
    (S3ErrorCode::InvalidBucketName, BUCKET_NAMES),
    (
        S3ErrorCode::KeyTooLongError,
        "a name has at most 1,024 bytes",
    ),
    (
        S3ErrorCode::InvalidPolicyDocument,
        "the policy of the form cannot be read. Perhaps a number is in quotes",
    ),
    (
        S3ErrorCode::SignatureDoesNotMatch,
        "the signature is wrong. Check the secret key, and that no proxy changes the path or the header Host. Some clients can sign only metadata that is ASCII",
    ),
];

/// The XML of an error with one more element, whose text must need no escapes.
fn with_element(error: &str, name: &str, text: impl Display) -> String {
    error.replace("</Error>", &format!("<{name}>{text}</{name}></Error>"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_with_another_time_hears_that_of_the_node() -> anyhow::Result<()> {
        let error = s3_error!(RequestTimeTooSkewed, "too far").to_http_response()?;
        let body = rewrite_error(error.map(Body::new), None).await.into_body();
        let text = String::from_utf8(to_bytes(body, ERROR_BYTES_MAX).await?.into())?;
        assert!(text.contains("too far. The clock of this node"), "{text}");
        Ok(())
    }

    #[tokio::test]
    async fn an_error_that_repeats_a_long_input_keeps_its_code() -> anyhow::Result<()> {
        let error = s3_error!(InvalidArgument, "{}", "é&".repeat(9000)).to_http_response()?;
        let body = rewrite_error(error.map(Body::new), None).await.into_body();
        let text = String::from_utf8(to_bytes(body, ERROR_BYTES_MAX).await?.into())?;
        assert!(text.contains("InvalidArgument</Code><Message>é&amp;"));
        assert!(text.contains("é...</Message><RequestId>"));
        Ok(())
    }

    #[tokio::test]
    async fn advice_replaces_a_general_message() -> anyhow::Result<()> {
        for (code, advice) in ADVICE {
            let error = s3s::S3Error::new(code).to_http_response()?;
            let body = rewrite_error(error.map(Body::new), None).await.into_body();
            let text = String::from_utf8(to_bytes(body, ERROR_BYTES_MAX).await?.into())?;
            assert!(text.contains(advice), "{text}");
        }
        Ok(())
    }

    #[test]
    fn a_form_is_known_in_any_case_of_letters() {
        for (kind, expected) in [
            ("Multipart/Form-Data; boundary=a", true),
            ("multipart/mixed; boundary=a", false),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(kind))]);
            assert_eq!(is_form(&Method::POST, &headers), expected, "{kind}");
        }
    }
}
