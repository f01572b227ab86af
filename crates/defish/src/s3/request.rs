//! A request of S3, as all operations read it.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::{body::HttpBody as _, http::Extensions};
use bytes::Bytes;
use defish_core::limits::{INLINE_BYTES, transfers_for};
use futures_util::FutureExt as _;
use http_body_util::LengthLimitError;
use percent_encoding::{percent_decode_str, utf8_percent_encode};
use s3s::xml::{Deserialize, Deserializer};
use s3s::{Body, S3Request, S3Response, S3Result, s3_error};
use wire::listen::{Call, Transfers, memory};

use super::access::{check_headers_signed, check_unambiguous};
use super::{UNRESERVED, presigned::check_presigned, version_2};
use super::{checks::Checks, storing::body_broke_off};
use crate::secure::is_plain_text;

/// The largest request in XML: 10,000 parts of an upload take less.
const XML_BYTES_MAX: usize = 4 << 20;

/// A larger request in XML counts as a transfer.
const SMALL_XML_BYTES: u64 = 256 << 10;

/// A larger answer to a list counts as a transfer. A full page with names of usual length is smaller.
const SMALL_LIST_BYTES: u64 = 512 << 10;

/// How long a transfer waits for its turn. Several libraries wait only 30 s for an answer. They must hear `SlowDown` before that, because
/// they do not repeat a conditional write whose outcome they do not know.
const TURN_WAIT: Duration = Duration::from_secs(20);

/// A transfer whose client has neither sent nor read for so long gives its turn to one that waits.
const STALL_MAX: Duration = Duration::from_secs(10);

static TURNS: LazyLock<Transfers> = LazyLock::new(|| {
    let count = transfers_for(memory::in_force());
    tracing::info!("this node has memory for {count} transfers at the same time");
    Transfers::new(count, TURN_WAIT, STALL_MAX)
});

/// Forms of browsers and bodies without a length have a shorter queue: each is in memory as a whole, before anybody knows who sends it.
pub static BUFFER_TURNS: Transfers = Transfers::new(16, TURN_WAIT, STALL_MAX);

/// The answer to a request, or the error that the client gets.
pub type Response<T = Body> = S3Result<S3Response<T>>;

/// A request: a path, the parameters of its query string, headers, and a body.
pub struct Request {
    /// As it came.
    pub http: S3Request<Body>,
    /// Empty: it is about all buckets.
    pub bucket: String,
    /// Empty: it is about the bucket.
    pub key: String,
    /// The names and values of the query string.
    pub params: Vec<(String, String)>,
}

impl Request {
    /// Reads and checks a request whose signature is verified. Signed parameters `x-amz-...` become headers.
    ///
    /// # Errors
    /// The request has something that its signature does not cover, or its presigned address is valid for more than a week.
    pub fn new(mut http: S3Request<Body>) -> S3Result<Request> {
        version_2::restore(&mut http);
        let (bucket, key) = split_path(http.uri.path());
        let query = http.uri.query().unwrap_or_default().as_bytes();
        let params = form_urlencoded::parse(query).into_owned().collect();
        let mut request = Request {
            http,
            bucket,
            key,
            params,
        };
        check_unambiguous(&request)?;
        check_headers_signed(&request)?;
        check_presigned(&mut request)?;
        Ok(request)
    }

    /// Whether the query string has this parameter.
    pub fn has(&self, name: &str) -> bool {
        self.params.iter().any(|it| it.0 == name)
    }

    /// The value of a parameter; empty if it is not there.
    pub fn param(&self, name: &str) -> &str {
        let param = self.params.iter().find(|it| it.0 == name);
        param.map_or("", |it| &it.1)
    }

    /// The value of a parameter that is a number.
    pub fn number_or(&self, name: &str, default: u32) -> S3Result<u32> {
        Ok(parse(name, self.param(name))?.unwrap_or(default))
    }

    /// The text of a header. An empty one counts as none. [`Request::new`] has made sure that all are UTF-8.
    pub fn header(&self, name: &str) -> Option<&str> {
        let value = self.http.headers.get(name).filter(|it| !it.is_empty())?;
        str::from_utf8(value.as_bytes()).ok()
    }

    /// The value of a header.
    pub fn parse_header<T: FromStr<Err: Display>>(&self, name: &str) -> S3Result<Option<T>> {
        parse(name, self.header(name).unwrap_or_default())
    }

    /// Waits until this request may transfer a file or a body of so many `bytes`. For a range, name the size of the file: a whole block
    /// is read. A file that is in the log never waits, so that locks work on a busy node.
    pub async fn wait_for_turn(&self, bytes: u64) -> S3Result<()> {
        match bytes > INLINE_BYTES as u64 {
            true => wait_in(&TURNS, &self.http.extensions).await,
            false => Ok(()),
        }
    }

    /// The answer of `list`. A large one stays in memory until the client has read it, so it counts as a transfer. If no turn is
    /// free, this function drops it, waits, and calls `list` again: otherwise all requests in the queue would hold their answers.
    pub async fn list_in_turn<F: Future<Output = Response>>(
        &self,
        list: impl Fn() -> F,
    ) -> Response {
        let answer = list().await?;
        let size = answer.output.size_hint().lower();
        if size <= SMALL_LIST_BYTES
            || matches!(self.wait_for_turn(size).now_or_never(), Some(Ok(())))
        {
            return Ok(answer);
        }
        drop(answer);
        self.wait_for_turn(size).await?;
        list().await
    }

    /// The whole body, for all requests but those that bring a file.
    pub async fn body(&mut self) -> S3Result<Bytes> {
        let size = self.http.input.size_hint().upper().unwrap_or(u64::MAX);
        if size > SMALL_XML_BYTES {
            self.wait_for_turn(size).await?;
        }
        let body = self.http.input.store_all_limited(XML_BYTES_MAX).await;
        body.map_err(|error| match error.is::<LengthLimitError>() {
            true => s3_error!(MaxMessageLengthExceeded, "XML has at most 4 MiB"),
            false => body_broke_off(error),
        })
    }

    /// What the body says in XML. It must pass the `checks`.
    pub async fn xml<T: for<'xml> Deserialize<'xml>>(&mut self, mut checks: Checks) -> S3Result<T> {
        let body = self.body().await?;
        checks.add(&body);
        checks.finish()?;
        let text = str::from_utf8(&body).map_err(|error| s3_error!(MalformedXML, "{error}"))?;
        // The S3 library skips CDATA, also inside a name. A request could then delete the wrong file.
        if text.contains("<![CDATA[") {
            let sentence = "write the XML without CDATA. Nothing was changed";
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        let text = resolve_high_references(text);
        let read = T::deserialize(&mut Deserializer::new(text.as_bytes()));
        read.map_err(|error| s3_error!(MalformedXML, "{error}"))
    }
}

/// Waits until the request with these `extensions` has one of the `turns`. It keeps that until its answer is sent.
pub async fn wait_in(turns: &'static Transfers, extensions: &Extensions) -> S3Result<()> {
    match extensions.get::<Arc<Call>>() {
        Some(call) if !turns.wait_for_turn(call).await => Err(s3_error!(
            SlowDown,
            "this node is busy with too many other transfers. Nothing was changed: try again, or try another node"
        )),
        _ => Ok(()),
    }
}

/// Replaces references to characters from U+10000 on, such as `&#128512;` for an emoji, by these characters. The S3 library refuses
/// such references, and resolves all others.
fn resolve_high_references(xml: &str) -> String {
    let resolve = |piece: &str| {
        let (number, rest) = piece.strip_prefix('#')?.split_once(';')?;
        let (digits, radix) = number.strip_prefix('x').map_or((number, 10), |it| (it, 16));
        let character = char::from_u32(u32::from_str_radix(digits, radix).ok()?)?;
        (character >= '\u{10000}').then(|| format!("{character}{rest}"))
    };
    let mut pieces = xml.split('&');
    let first = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(first, |all, it| {
        all + &resolve(it).unwrap_or_else(|| format!("&{it}"))
    })
}

fn parse<T: FromStr<Err: Display>>(name: &str, text: &str) -> S3Result<Option<T>> {
    let parsed = (!text.is_empty()).then(|| text.parse()).transpose();
    parsed.map_err(|error| s3_error!(InvalidArgument, "{name} cannot be {text:?}: {error}"))
}

/// The bucket and the name in a path, as addresses have them.
pub fn split_path(path: &str) -> (String, String) {
    let path = percent_decode_str(path).decode_utf8_lossy();
    let path = path.trim_prefix('/');
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    (bucket.to_owned(), key.to_owned())
}

/// The address at which the sender of `request` can read a file. Applications save it after an upload.
pub fn location<T>(request: &S3Request<T>, bucket: &str, key: &str) -> String {
    let header = |name| request.headers.get(name).and_then(|it| it.to_str().ok());
    // The client may speak TLS with a load balancer.
    let has_tls =
        !is_plain_text(&request.extensions) || header("x-forwarded-proto") == Some("https");
    let scheme = if has_tls { "https" } else { "http" };
    let origin = header("host").map_or(String::new(), |host| format!("{scheme}://{host}"));
    format!("{origin}/{bucket}/{}", utf8_percent_encode(key, UNRESERVED))
}

/// The id of an upload as clients write it.
pub fn upload_id(text: &str) -> S3Result<u64> {
    // 0 stands for none.
    let id = text.parse().ok().filter(|id| *id > 0);
    id.ok_or_else(|| s3_error!(NoSuchUpload, "there is no upload {text:?}"))
}
