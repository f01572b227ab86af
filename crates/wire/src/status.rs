//! Errors on the wire: a gRPC status whose details say which error it is.
//!
//! The sentence is for people and may change at any time; the [`ErrorKind`] is for programs. A
//! daemon makes every error with [`kind_status`], a client reads it with [`detail_of`].
//!
//! Our programs read an [`ErrorDetail`] in the header `grpc-status-details-bin`. The ordinary libraries of gRPC expect
//! a `google.rpc.Status` there. So every port answers each caller in the form that the caller reads: see `Reader`.

use std::collections::HashMap;
use std::time::Duration;

use prost::Message;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::USER_AGENT;
use tonic::{Code, Status};
use tonic_types::{ErrorInfo, RetryInfo, StatusExt as _};

use crate::raft::{ErrorDetail, ErrorKind};

/// The `domain` of every `google.rpc.ErrorInfo`: the package in which `ErrorKind` lists the reasons.
const DOMAIN: &str = "leeky.raft.v1";

/// The beginning of the details for the ordinary libraries: field 2, `message`, with one control character. The true
/// message follows, and replaces it. In an [`ErrorDetail`], field 2 is a message, which this character cannot begin. So
/// whoever takes these details for an `ErrorDetail` gets an error, and not another kind of error.
const NO_ERROR_DETAIL: [u8; 3] = [0x12, 1, 7];

/// For each kind of error: its gRPC code, and whether it guarantees that the client's entry was not written to the log.
///
/// Proxies and generic clients see only the code, not our [`ErrorDetail`], and may retry by themselves after `Unavailable` and
/// `ResourceExhausted`. A retry must not write an entry twice, so `OutcomeUnknown` has neither code.
fn meaning_of(kind: ErrorKind) -> (Code, bool) {
    use ErrorKind::*;
    const UNWRITTEN: bool = true;
    const UNKNOWN: bool = false;
    match kind {
        NoLeader | NoCluster | NoSnapshot | Founding | WatchEnded => (Code::Unavailable, UNWRITTEN),
        NotLeader | SessionWindow => (Code::FailedPrecondition, UNWRITTEN),
        NoRecovery | OtherCluster => (Code::FailedPrecondition, UNWRITTEN),
        TooLarge | Invalid => (Code::InvalidArgument, UNWRITTEN),
        Denied => (Code::Unauthenticated, UNWRITTEN),
        Overloaded | LogFull => (Code::ResourceExhausted, UNWRITTEN),
        WatchCompacted => (Code::OutOfRange, UNWRITTEN),
        Unsupported => (Code::Unimplemented, UNWRITTEN),
        // These two come from calls that append nothing, such as reads and watches. They make no promise about an entry.
        NoQuorum | StateMachineDown => (Code::Unavailable, UNKNOWN),
        // This attempt was not applied, but an earlier attempt of the same entry may have been.
        SessionExpired | StaleSequence => (Code::FailedPrecondition, UNKNOWN),
        OutcomeUnknown | Unspecified => (Code::Unknown, UNKNOWN),
    }
}

/// The gRPC code that goes with a kind of error.
fn code_of(kind: ErrorKind) -> Code {
    meaning_of(kind).0
}

/// Whether an error of this kind promises that the entry was not written, and never will be (rule: tools that repeat).
///
/// `SessionExpired` and `StaleSequence` promise that for one attempt only. An earlier one, with the same session and
/// sequence, may have been applied.
pub fn is_surely_unwritten(kind: ErrorKind) -> bool {
    meaning_of(kind).1
}

/// How a node ends its sentence about an entry whose outcome is unknown.
pub const ASK_AGAIN: &str = ". Within a session, ask again with the same sequence";

/// The name of a kind, such as `NO_LEADER`.
pub fn name_of(kind: ErrorKind) -> &'static str {
    let name = kind.as_str_name();
    name.trim_prefix("ERROR_KIND_")
}

/// An error status: the gRPC code that goes with the detail's kind, a sentence for people, and the detail for programs.
pub fn kind_status(sentence: &str, detail: ErrorDetail) -> Status {
    let code = code_of(detail.kind());
    Status::with_details(code, sentence, detail.encode_to_vec().into())
}

/// The detail that a daemon put into a status.
///
/// `None` when there is none, when it does not decode, or when its kind is unspecified or newer
/// than this program: the status was then made by something else (a proxy, tonic itself), and
/// only its code can be relied on.
pub fn detail_of(status: &Status) -> Option<ErrorDetail> {
    // No bytes decode as a detail whose kind is unspecified.
    let detail = ErrorDetail::decode(status.details()).ok()?;
    (detail.kind() != ErrorKind::Unspecified).then_some(detail)
}

/// In which form a caller reads the details of an error. Callers do not say that, so the name of their library decides
/// (`User-Agent`). One form for all is impossible: both messages begin with a number in field 1, and `grpcio-status`
/// refuses every number there but the code of the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// Our programs of every version, which are built with tonic: an [`ErrorDetail`].
    Ours,
    /// The ordinary libraries: a `google.rpc.Status`.
    Common,
    /// `grpcio`, for Python: first a `google.rpc.Status`, which `grpcio-status` reads, and then an [`ErrorDetail`], which
    /// our package reads. (Libraries for Go read no details if there are two.)
    Python,
}

impl Reader {
    /// Finds out who has sent a request with these headers.
    pub(crate) fn of(headers: &HeaderMap) -> Reader {
        let agent = headers.get(USER_AGENT).and_then(|it| it.to_str().ok());
        match agent.unwrap_or_default() {
            ours if ours.contains("tonic/") => Reader::Ours,
            // Other libraries for Python have similar names, and not the core of `grpcio`.
            python if python.contains("grpc-python") && python.contains(" grpc-c/") => {
                Reader::Python
            }
            _ => Reader::Common,
        }
    }

    /// Rewrites the details of a gRPC error into the form that this caller's library reads. `headers` are those that end a call. Our
    /// handlers always put an [`ErrorDetail`] there; ordinary libraries get a `google.rpc.Status` instead. Headers without an
    /// `ErrorDetail` stay as they are.
    pub(crate) fn translate(self, headers: &mut HeaderMap) {
        if self != Reader::Ours
            && let Some(ours) = headers.get(Status::GRPC_STATUS_DETAILS).cloned()
            && let Some(status) = Status::from_header_map(headers)
            && let Some(detail) = detail_of(&status)
        {
            let details = common_details(&status, &detail).into();
            let common = Status::with_details(status.code(), status.message(), details);
            // This replaces our details. It cannot fail, because Base64 can always be a header. Python gets both forms.
            if common.add_header(headers).is_ok() && self == Reader::Python {
                headers.append(Status::GRPC_STATUS_DETAILS, ours);
            }
        }
    }
}

/// Encodes one of our errors as the standard `google.rpc.Status`, which the ordinary libraries of gRPC can read. Its `ErrorInfo` has the
/// kind of the error, whether the client's entry was `written`, and the log index if the error has one. A `RetryInfo` says when to try
/// again.
fn common_details(status: &Status, detail: &ErrorDetail) -> Vec<u8> {
    let written = match is_surely_unwritten(detail.kind()) {
        true => "no",
        false => "unknown",
    };
    let mut metadata = HashMap::from([("written".to_owned(), written.to_owned())]);
    if detail.index > 0 {
        metadata.insert("index".to_owned(), detail.index.to_string());
    }
    let mut details = vec![ErrorInfo::new(name_of(detail.kind()), DOMAIN, metadata).into()];
    if detail.retry_after_ms > 0 {
        let delay = Duration::from_millis(detail.retry_after_ms);
        details.push(RetryInfo::new(Some(delay)).into());
    }
    let common = Status::with_error_details_vec(status.code(), status.message(), details);
    // The prefix is a protobuf field that the real message overwrites, so standard libraries ignore it. But it makes decoding these
    // bytes as our own `ErrorDetail` fail, instead of giving a wrong kind of error.
    [&NO_ERROR_DETAIL[..], common.details()].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::raft::NodeReference;

    #[test]
    fn a_detail_survives_the_journey_inside_a_status() {
        let detail = ErrorDetail {
            kind: ErrorKind::NotLeader.into(),
            leader: Some(NodeReference {
                node_id: vec![7; 16].into(),
                name: "raft-3".into(),
                address: "127.0.0.3:6004".into(),
            }),
            retry_after_ms: 25,
            cluster_id: vec![9; 16].into(),
            index: 7,
        };
        let status = kind_status("raft-1 does not lead: ask raft-3", detail.clone());
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(status.message(), "raft-1 does not lead: ask raft-3");
        assert_eq!(detail_of(&status).unwrap(), detail);
    }

    #[test]
    fn a_status_of_something_else_has_no_detail() {
        assert_eq!(detail_of(&Status::unavailable("proxy")), None);
        let junk = Status::with_details(Code::Unavailable, "junk", vec![0xff, 0x01].into());
        assert_eq!(detail_of(&junk), None);
        let newer = ErrorDetail {
            kind: 999,
            ..Default::default()
        };
        assert_eq!(detail_of(&kind_status("from the future", newer)), None);
    }

    fn headers_for(agent: &'static str, status: &Status) -> HeaderMap {
        let request = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).unwrap();
        Reader::of(&request).translate(&mut headers);
        headers
    }

    #[test]
    fn each_caller_gets_the_details_in_the_form_that_it_reads() {
        let detail = ErrorDetail {
            kind: ErrorKind::Overloaded.into(),
            retry_after_ms: 50,
            index: 7,
            ..ErrorDetail::default()
        };
        let status = kind_status("too much waits: \u{fc}", detail.clone());
        for agent in ["tonic/0.14.9", "mine/1 tonic/0.12.0"] {
            let headers = headers_for(agent, &status);
            let read = Status::from_header_map(&headers).unwrap();
            assert_eq!(detail_of(&read).unwrap(), detail);
        }
        for (agent, forms) in [
            ("grpc-go/1.80.0", 1),
            ("", 1),
            ("grpc-python-grpclib/0.4.8 (linux; cpython/3.12.3)", 1),
            ("grpc-python/1.76.0 grpc-c/51.0.0 (linux; chttp2)", 2),
            (
                "grpc-python-asyncio/1.76.0 grpc-c/51.0.0 (linux; chttp2)",
                2,
            ),
        ] {
            let headers = headers_for(agent, &status);
            assert_eq!(
                headers.get_all(Status::GRPC_STATUS_DETAILS).iter().count(),
                forms
            );
            let read = Status::from_header_map(&headers).unwrap();
            assert_eq!(detail_of(&read), None, "it is no ErrorDetail");
            let common = tonic_types::Status::decode(read.details()).unwrap();
            assert_eq!(common.code, i32::from(status.code()));
            assert_eq!(common.message, status.message());
            let details = read.get_error_details();
            let info = details.error_info().unwrap();
            assert_eq!(
                (
                    &*info.reason,
                    &*info.metadata["written"],
                    &*info.metadata["index"]
                ),
                ("OVERLOADED", "no", "7")
            );
            let retry = details.retry_info().unwrap();
            assert_eq!(retry.retry_delay, Some(Duration::from_millis(50)));
        }
    }

    #[test]
    fn whether_an_entry_was_written_fits_the_code() {
        for number in 0..64 {
            let Ok(kind) = ErrorKind::try_from(number) else {
                continue;
            };
            let is_repeated = matches!(code_of(kind), Code::Unavailable | Code::ResourceExhausted);
            // These two are never said of an entry.
            let of_reads = matches!(kind, ErrorKind::NoQuorum | ErrorKind::StateMachineDown);
            assert!(
                !is_repeated || of_reads || is_surely_unwritten(kind),
                "{kind:?}"
            );
        }
    }
}
