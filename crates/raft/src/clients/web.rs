//! What clients ask over HTTP, on the port of gRPC: for `curl`, and for languages without a library for gRPC.
//! `proto/HTTP.md` describes it.
//!
//! Every request is answered by the function that answers the same call of gRPC, so all rules and limits are the same.
//! Only these two problems exist over HTTP alone:
//!
//! - **Tools repeat requests by themselves** after certain codes. [`code_of`] gives such a code only if a repetition does
//!   no harm (rule: tools that repeat).
//! - **Web pages send requests.** [`web_pages`](wire::web_pages) finds them, and they are refused.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::extract::rejection::PathRejection;
use axum::extract::{DefaultBodyLimit, FromRequest, Path, Request, State};
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use config::Config;
use futures_util::future::ready;
use futures_util::stream::once;
use futures_util::{Stream, StreamExt as _};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use serde_json::{Value, json};
use tonic::Status;
use wire::hex;
use wire::listen::Call;
use wire::raft::raft_server::Raft;
use wire::raft::reports_server::Reports as _;
use wire::raft::{self as pb, ErrorKind, ResultKind};
use wire::status::{detail_of, is_surely_unwritten, name_of};
use wire::web_pages::CalledNames;

use crate::clients::call_stream::ManyReplies;
use crate::clients::page;
use crate::clients::watch::Replies;
use crate::reports::service::Reporter;
use crate::reports::status::as_json;
use crate::state_machine::snapshots::SavedParts;

/// The cluster that has answered; in a request, the only one that may answer.
const CLUSTER_HEADER: &str = "leeky-cluster";

/// The index of the entry, or the one that a query was answered at.
const INDEX_HEADER: &str = "leeky-index";

/// The last event that the client of a watch has seen.
const LAST_EVENT_HEADER: &str = "last-event-id";

/// `EventSource` and similar libraries say that they accept this. They try again after an answer that ends, and give up for good after
/// every code but 200. So they get what is only for now as a watch that ends at once.
const EVENT_STREAM: &str = "text/event-stream";

/// They wait for so long before they try again.
const WATCH_RETRY: Duration = Duration::from_secs(1);

/// What a request does, and what happens if a tool repeats it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// It appends no entry of the client.
    Reads,
    /// It appends an entry. If it is repeated, there are two.
    Writes,
    /// It appends an entry in a session. If it is repeated, the first one's outcome is the answer.
    WritesOnce,
}

/// Whether the client's entry is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Written {
    No,
    Yes,
    Unknown,
}

/// An answer that is no success. Its body is this as JSON.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Refusal {
    #[serde(skip)]
    code: StatusCode,
    /// For programs: the name of an [`ErrorKind`] or of a [`ResultKind`].
    error: &'static str,
    written: Written,
    /// For people.
    message: String,
}

type Answer = Result<Response, Refusal>;

/// The gRPC service for clients, of a node in service or out of service.
pub type Service =
    dyn Raft<CallManyStream = ManyReplies, SaveSnapshotStream = SavedParts, WatchStream = Replies>;

struct Web {
    raft: Arc<Service>,
    max_entry_bytes: usize,
}

type WebState = State<Arc<Web>>;

/// By whom a request was sent.
type Caller = Extension<Arc<Call>>;

/// The call of gRPC that answers a request of this caller.
fn call<T>(Extension(caller): Caller, message: T) -> tonic::Request<T> {
    let mut call = tonic::Request::new(message);
    call.extensions_mut().insert(caller);
    call
}

/// The routes of the HTTP API. Each is answered by means of a gRPC service, `raft` or `reporter`. Requests that a browser has sent for a
/// page of somebody else are refused, and so are bodies over `MaxEntryBytes`.
pub fn router(raft: Arc<Service>, reporter: Arc<Reporter>, config: &Config) -> Router {
    let max_entry_bytes = config.max_entry_bytes;
    let for_own_page = CalledNames::new(config.http_hosts.iter());
    let names = (CalledNames::new(config.called_names()), for_own_page);
    Router::new()
        .route("/v1/entry", post(put_entry))
        .route("/v1/query", post(query))
        .route("/v1/sessions", post(open_session))
        .route(
            "/v1/sessions/{session}/entries/{sequence}",
            put(put_in_session),
        )
        .route("/v1/watch", get(watch))
        .route("/v1/status", get(status))
        .route("/v1/overview", get(overview).with_state(reporter.clone()))
        .route("/v1/story", get(story).with_state(reporter))
        .fallback(no_such_page)
        .method_not_allowed_fallback(wrong_method)
        .layer(DefaultBodyLimit::max(max_entry_bytes))
        .layer(middleware::from_fn_with_state(names, refuse_web_pages))
        .layer(middleware::map_response(forbid_caching))
        .with_state(Arc::new(Web {
            raft,
            max_entry_bytes,
        }))
        .merge(page::router().method_not_allowed_fallback(wrong_method))
}

// ---- requests ----

async fn put_entry(State(web): WebState, caller: Caller, request: Request) -> Answer {
    let cluster_id = pinned_cluster(request.headers())?;
    let request = pb::PutEntryRequest {
        entry: web.body(request).await?,
        cluster_id,
        ..pb::PutEntryRequest::default()
    };
    web.put(call(caller, request), Effect::Writes).await
}

/// `PUT /v1/sessions/{session}/entries/{sequence}`: appends the body as an entry. If the request is repeated, the entry is not applied
/// again. In the path, a session is its number, `-`, and the id of its cluster.
async fn put_in_session(
    State(web): WebState,
    caller: Caller,
    path: Result<Path<(String, String)>, PathRejection>,
    request: Request,
) -> Answer {
    let numbers = path.ok().and_then(|Path((session, sequence))| {
        let (session, cluster_id) = number_of_cluster(&session)?;
        // 0 would mean "no session", and then a repetition would be a second entry.
        (session > 0).then_some((session, cluster_id, sequence.parse().ok()?))
    });
    let Some((session, cluster_id, sequence)) = numbers else {
        return Err(invalid(
            "write PUT /v1/sessions/ID/entries/NUMBER, with an ID that POST /v1/sessions has answered, and a \
             number from 1 on",
        ));
    };
    check_pinned_cluster(request.headers(), &cluster_id)?;
    let request = pb::PutEntryRequest {
        entry: web.body(request).await?,
        session,
        sequence,
        cluster_id,
        ..pb::PutEntryRequest::default()
    };
    // `call` wraps the request for the gRPC service. `WritesOnce` says that a retry is safe, which decides the HTTP status of errors.
    web.put(call(caller, request), Effect::WritesOnce).await
}

async fn query(State(web): WebState, request: Request) -> Answer {
    let cluster_id = pinned_cluster(request.headers())?;
    let request = pb::QueryRequest {
        query: web.body(request).await?,
        cluster_id,
        ..pb::QueryRequest::default()
    };
    let reply = web.raft.query(tonic::Request::new(request)).await;
    let reply = reply.map_err(of_read)?.into_inner();
    let headers = log_headers(reply.applied_index, &reply.cluster_id);
    Ok(outcome(reply.kind(), reply.data, headers, Written::No))
}

async fn open_session(State(web): WebState, caller: Caller, headers: HeaderMap) -> Answer {
    let request = pb::RegisterSessionRequest {
        cluster_id: pinned_cluster(&headers)?,
        ..pb::RegisterSessionRequest::default()
    };
    let reply = web.raft.register_session(call(caller, request)).await;
    // If the answer is lost, the session stays unused, and does no harm.
    let reply = reply.map_err(of_read)?.into_inner();
    let session = format!("{}-{}", reply.session, hex(&reply.cluster_id));
    Ok((StatusCode::CREATED, session).into_response())
}

/// `GET /v1/watch?query=...`: sends the changes in the state machine as server-sent events. The id of each event is its index, `-`, and
/// the cluster. A client that connects again names the last id in `Last-Event-ID`, and the watch resumes after it.
async fn watch(State(web): WebState, caller: Caller, request: Request) -> Answer {
    let Some(query) = parameter(request.uri(), "query") else {
        return Err(invalid("say what is to be watched: /v1/watch?query=..."));
    };
    let (from_index, cluster_id) = match request.headers().get(LAST_EVENT_HEADER) {
        // Index 0 means "from now on". `pinned_cluster` is the cluster id that the client demands in a header, if any.
        None => (0, pinned_cluster(request.headers())?),
        Some(last) => {
            let last = last.to_str().ok().and_then(number_of_cluster);
            let (last, cluster_id) = last.ok_or_else(|| {
                invalid(
                    "Last-Event-ID must be the id of an event: its index, \"-\" and its cluster",
                )
            })?;
            check_pinned_cluster(request.headers(), &cluster_id)?;
            (last.saturating_add(1), cluster_id)
        }
    };
    let last_id = from_index
        .checked_sub(1)
        .map(|last| format!("{last}-{}", hex(&cluster_id)));
    let accepted = request.headers().get(ACCEPT);
    let accepted = accepted.and_then(|kinds| kinds.to_str().ok());
    let is_event_source = accepted.is_some_and(|kinds| kinds.contains(EVENT_STREAM));
    let request = pb::WatchRequest {
        query,
        from_index,
        cluster_id,
    };
    let replies = match web.raft.watch(call(caller, request)).await {
        Ok(replies) => replies,
        Err(status) => {
            // `of_read` converts the gRPC error of a read-only call into an HTTP error.
            let refusal = of_read(status);
            // A browser's `EventSource` never reconnects after an error status, but does after a stream that ends. So it gets a
            // temporary error as a stream with one last event.
            if !is_event_source || !refusal.is_temporary() {
                return Err(refusal);
            }
            // After an event without an id, some clients would connect without `Last-Event-ID`, and miss changes.
            let event = last_id.map_or_else(Event::default, |id| Event::default().id(id));
            let end = end_of_watch(event, &refusal);
            return Ok(event_stream(once(ready(end))));
        }
    };
    let mut cluster = String::new();
    let events = replies
        .into_inner()
        .map(move |reply| event_of(reply, &mut cluster));
    Ok(event_stream(events))
}

/// Turns one item of a watch into a server-sent event, whose id is its index, `-`, and the cluster. `cluster` keeps the cluster's id,
/// in hexadecimal, from one call to the next. An error becomes the last event.
fn event_of(reply: Result<pb::WatchReply, Status>, cluster: &mut String) -> Event {
    let reply = match reply {
        Ok(reply) => reply,
        Err(status) => return end_of_watch(Event::default(), &of_read(status)),
    };
    // Only the first reply names the cluster.
    if !reply.cluster_id.is_empty() {
        *cluster = hex(&reply.cluster_id);
    }
    let event = Event::default().id(format!("{}-{cluster}", reply.index));
    // A reply without changes only reports progress. Clients remember the id of an event without data, for resuming.
    match reply.events.is_empty() {
        true => event,
        false => event.data(reply.events.iter().map(text).collect::<Value>().to_string()),
    }
}

/// Lets `event` say why a watch has ended, or did not begin.
fn end_of_watch(event: Event, why: &Refusal) -> Event {
    event.event("end").retry(WATCH_RETRY).data(why.to_json())
}

/// Sends events as they come. Proxies on the way must neither gather nor change them: nginx would wait until some kilobytes are
/// there.
fn event_stream(events: impl Stream<Item = Event> + Send + 'static) -> Response {
    let events = events.map(Ok::<_, Infallible>);
    let for_proxies = [
        ("x-accel-buffering", "no"),
        ("cache-control", "no-cache, no-transform"),
    ];
    let events = Sse::new(events).keep_alive(KeepAlive::default());
    (for_proxies, events).into_response()
}

async fn status(State(web): WebState) -> Answer {
    let status = web.raft.status(tonic::Request::new(pb::StatusRequest {}));
    let status = status.await.map_err(of_read)?;
    Ok(json_answer(as_json(status.get_ref())))
}

async fn overview(State(reporter): State<Arc<Reporter>>) -> Response {
    json_answer(reporter.overview().await)
}

/// `GET /v1/story?index=N`: the steps of an entry that this node has just answered, as a JSON list.
async fn story(State(reporter): State<Arc<Reporter>>, uri: Uri) -> Answer {
    let index = parameter(&uri, "index").and_then(|it| str::from_utf8(&it).ok()?.parse().ok());
    let index = index.ok_or_else(|| invalid("name the entry: /v1/story?index=N"))?;
    let story = reporter.story(tonic::Request::new(pb::StoryRequest { index }));
    let not_found = |status: Status| invalid(status.message()).with_code(StatusCode::NOT_FOUND);
    let steps = story.await.map_err(not_found)?.into_inner().steps;
    let as_json = |step: &pb::StoryStep| {
        let node_id = hex(&step.node_id);
        json!({ "micros": step.micros, "kind": step.kind, "node_id": node_id, "sentence": step.sentence })
    };
    Ok(json_answer(steps.iter().map(as_json).collect::<Value>()))
}

fn json_answer(json: impl Display) -> Response {
    ([(CONTENT_TYPE, "application/json")], format!("{json:#}\n")).into_response()
}

async fn no_such_page(uri: Uri) -> Refusal {
    invalid(&format!("there is no {} here", uri.path())).with_code(StatusCode::NOT_FOUND)
}

async fn wrong_method(method: Method, uri: Uri) -> Refusal {
    let sentence = format!("{} does not take {method}", uri.path());
    invalid(&sentence).with_code(StatusCode::METHOD_NOT_ALLOWED)
}

impl Web {
    async fn put(&self, request: tonic::Request<pb::PutEntryRequest>, effect: Effect) -> Answer {
        let reply = self.raft.put_entry(request).await;
        let reply = reply.map_err(|status| refusal(&status, effect))?;
        let reply = reply.into_inner();
        let headers = log_headers(reply.index, &reply.cluster_id);
        Ok(outcome(reply.kind(), reply.data, headers, Written::Yes))
    }

    /// Reads the body of a request, up to `MaxEntryBytes`. If its announced length is larger, it is refused before the client sends it.
    async fn body(&self, request: Request) -> Result<Bytes, Refusal> {
        let too_large = || {
            let limit = self.max_entry_bytes;
            let sentence =
                format!("the body is larger than MaxEntryBytes, {limit}: nothing was done");
            // `Effect::Reads` makes the error say that nothing was written.
            refusal_of(ErrorKind::TooLarge, sentence, Effect::Reads)
        };
        if request.body().size_hint().lower() > self.max_entry_bytes as u64 {
            return Err(too_large());
        }
        // `BytesMut` copies each piece. With `Bytes`, a short piece would keep the whole receive buffer in memory.
        let read = BytesMut::from_request(request, &()).await;
        let read = read.map(BytesMut::freeze);
        read.map_err(|rejection| match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => too_large(),
            _ => invalid("the body did not arrive whole: nothing was done"),
        })
    }
}

/// Bytes as JSON: a text, or an object if they are none.
fn text(bytes: &Bytes) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

/// The value of a parameter behind the `?`.
fn parameter(uri: &Uri, name: &str) -> Option<Bytes> {
    let all = uri.query()?.split('&');
    let mut named = all.filter_map(|one| one.split_once('=').filter(|(key, _)| *key == name));
    let value = named.next()?.1.replace('+', " ");
    Some(percent_decode_str(&value).collect::<Vec<u8>>().into())
}

/// Reads a session or an index with the cluster that it belongs to (rule: numbers of one cluster): `57-` and 32
/// hexadecimal digits.
fn number_of_cluster(text: &str) -> Option<(u64, Bytes)> {
    let (number, cluster) = text.split_once('-')?;
    Some((number.parse().ok()?, cluster_from(cluster)?))
}

fn cluster_from(text: &str) -> Option<Bytes> {
    let is_id = text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = is_id.then(|| u128::from_str_radix(text, 16).ok())?;
    id.map(wire::id_bytes)
}

/// The cluster that the client means (rule: only the first introducer founds). Empty: any.
fn pinned_cluster(headers: &HeaderMap) -> Result<Bytes, Refusal> {
    let Some(cluster) = headers.get(CLUSTER_HEADER) else {
        return Ok(Bytes::new());
    };
    let cluster = cluster.to_str().ok().and_then(cluster_from);
    cluster
        .ok_or_else(|| invalid("Leeky-Cluster must be the id of a cluster: 32 hexadecimal digits"))
}

/// Refuses a session or an event of `cluster_id` if the client demands another cluster.
fn check_pinned_cluster(headers: &HeaderMap, cluster_id: &Bytes) -> Result<(), Refusal> {
    let pinned = pinned_cluster(headers)?;
    if pinned.is_empty() || pinned == cluster_id {
        return Ok(());
    }
    let sentence = "the session or event belongs to another cluster than Leeky-Cluster names";
    Err(refusal_of(
        ErrorKind::OtherCluster,
        sentence.to_owned(),
        Effect::Reads,
    ))
}

// ---- answers ----

/// What the headers of an answer say: where in which log it belongs.
type LogHeaders = [(&'static str, String); 2];

fn log_headers(index: u64, cluster_id: &[u8]) -> LogHeaders {
    [
        (INDEX_HEADER, index.to_string()),
        (CLUSTER_HEADER, hex(cluster_id)),
    ]
}

/// Turns the state machine's result into an HTTP response: its `data` as they are for a success, and otherwise an error as JSON.
/// `written` tells the client whether its entry is in the log.
fn outcome(kind: ResultKind, data: Bytes, headers: LogHeaders, written: Written) -> Response {
    let as_text = || String::from_utf8_lossy(&data).into_owned();
    let (code, error, message) = match kind {
        ResultKind::Ok => {
            let content_type = [(CONTENT_TYPE, "application/octet-stream")];
            return (headers, content_type, data).into_response();
        }
        ResultKind::Rejected => (StatusCode::UNPROCESSABLE_ENTITY, "REJECTED", as_text()),
        ResultKind::NotFound => (StatusCode::NOT_FOUND, "NOT_FOUND", as_text()),
        // `Unspecified` is protobuf's value for a missing or unknown kind. It shares this arm because the outcome is unknown, too.
        ResultKind::AlreadyApplied | ResultKind::Unspecified => {
            let sentence = "it was applied before, and its outcome is no longer known";
            (StatusCode::GONE, "ALREADY_APPLIED", sentence.to_owned())
        }
    };
    let refusal = Refusal {
        code,
        error,
        written,
        message,
    };
    (headers, refusal).into_response()
}

impl Refusal {
    /// Whether the same request may succeed soon, here or at another node.
    fn is_temporary(&self) -> bool {
        matches!(
            self.code,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        )
    }

    fn with_code(self, code: StatusCode) -> Refusal {
        Refusal { code, ..self }
    }

    fn to_json(&self) -> String {
        // Texts can always be written as JSON.
        serde_json::to_string(self).unwrap_or_default()
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let kind = [(CONTENT_TYPE, "application/json")];
        (self.code, kind, self.to_json() + "\n").into_response()
    }
}

/// The refusal of a caller who may not ask this (see [`crate::clients::access`]).
pub fn denied(sentence: String) -> impl IntoResponse {
    refusal_of(ErrorKind::Denied, sentence, Effect::Reads)
}

fn invalid(sentence: &str) -> Refusal {
    refusal_of(ErrorKind::Invalid, sentence.to_owned(), Effect::Reads)
}

/// The refusal of a call that appends nothing.
fn of_read(status: Status) -> Refusal {
    refusal(&status, Effect::Reads)
}

/// The refusal that an error of gRPC becomes.
fn refusal(status: &Status, effect: Effect) -> Refusal {
    let kind = detail_of(status).map_or(ErrorKind::OutcomeUnknown, |detail| detail.kind());
    refusal_of(kind, status.message().to_owned(), effect)
}

fn refusal_of(kind: ErrorKind, message: String, effect: Effect) -> Refusal {
    let written = match effect == Effect::Reads || is_surely_unwritten(kind) {
        true => Written::No,
        false => Written::Unknown,
    };
    Refusal {
        code: code_of(kind, effect),
        error: name_of(kind),
        written,
        message,
    }
}

/// The HTTP status for an error of this `kind`. Tools such as proxies and `curl --retry` repeat a request by themselves after 408, 429
/// and 5xx. So these codes are used only if nothing was appended to the log, or if a retry does no harm (rule: tools that repeat).
/// `effect` says what the request was: a read, a write in a session that detects retries (`WritesOnce`), or a write that a retry would
/// apply twice (`Writes`).
fn code_of(kind: ErrorKind, effect: Effect) -> StatusCode {
    match kind {
        ErrorKind::Invalid | ErrorKind::SessionWindow | ErrorKind::NoRecovery => {
            StatusCode::BAD_REQUEST
        }
        ErrorKind::Denied => StatusCode::FORBIDDEN,
        ErrorKind::OtherCluster => StatusCode::CONFLICT,
        ErrorKind::SessionExpired | ErrorKind::StaleSequence | ErrorKind::WatchCompacted => {
            StatusCode::GONE
        }
        ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ErrorKind::Overloaded => StatusCode::TOO_MANY_REQUESTS,
        ErrorKind::Unsupported => StatusCode::NOT_IMPLEMENTED,
        ErrorKind::LogFull => StatusCode::INSUFFICIENT_STORAGE,
        ErrorKind::NoLeader
        | ErrorKind::NotLeader
        | ErrorKind::NoCluster
        | ErrorKind::Founding
        | ErrorKind::WatchEnded
        | ErrorKind::NoSnapshot => StatusCode::SERVICE_UNAVAILABLE,
        // These do not promise that nothing was appended.
        ErrorKind::NoQuorum
        | ErrorKind::StateMachineDown
        | ErrorKind::OutcomeUnknown
        | ErrorKind::Unspecified => match effect {
            Effect::Reads => StatusCode::SERVICE_UNAVAILABLE,
            Effect::WritesOnce => StatusCode::GATEWAY_TIMEOUT,
            // No tool repeats a request after this code.
            Effect::Writes => StatusCode::FAILED_DEPENDENCY,
        },
    }
}

/// Without this header, a caching proxy would show an old status as the present one.
async fn forbid_caching(mut response: Response) -> Response {
    let header = response.headers_mut().entry("cache-control");
    header.or_insert(HeaderValue::from_static("no-store"));
    response
}

// ---- web pages ----

/// Refuses a request by which the web page of somebody else could write or read, or take the places of other clients. Our own page may
/// write, so no answer must ever be taken for a part of it.
async fn refuse_web_pages(
    State((names, for_own_page)): State<(CalledNames, CalledNames)>,
    request: Request,
    next: Next,
) -> Response {
    let (parts, body) = request.into_parts();
    let refusal = |sentence| invalid(sentence).with_code(StatusCode::FORBIDDEN);
    let response = match names.refusal(&parts) {
        Some(sentence) if !for_own_page.is_own_page(&parts) => refusal(sentence).into_response(),
        _ => next.run(Request::from_parts(parts, body)).await,
    };
    let policy = ("content-security-policy", "sandbox; default-src 'none'");
    ([policy, ("x-content-type-options", "nosniff")], response).into_response()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn no_tool_repeats_a_write_that_may_have_happened() {
        for number in 0..64 {
            let Ok(kind) = ErrorKind::try_from(number) else {
                continue;
            };
            let refusal = refusal_of(kind, String::new(), Effect::Writes);
            let code = refusal.code.as_u16();
            let is_repeated = matches!(code, 408 | 425 | 429 | 500..);
            assert!(
                !is_repeated || refusal.written == Written::No,
                "{refusal:?}"
            );
        }
        // With a session they may, and get the outcome.
        let once = refusal_of(ErrorKind::OutcomeUnknown, String::new(), Effect::WritesOnce);
        assert_eq!((once.code.as_u16(), once.written), (504, Written::Unknown));
    }

    #[test]
    fn what_is_watched_may_be_any_bytes() {
        let uri = |uri: &'static str| Uri::from_static(uri);
        let query = |it| parameter(&uri(it), "query");
        assert_eq!(
            query("/v1/watch?query=WATCH+a%20b%2B%ff").unwrap(),
            b"WATCH a b+\xff"[..]
        );
        assert_eq!(query("/v1/watch?a=1&query=").unwrap(), b""[..]);
        assert_eq!(query("/v1/watch?querys=x&query"), None);
    }
}
