//! The conditions of HTTP, such as `If-Match`. As in RFC 9110, a date counts only without the corresponding condition on the ETag.

use axum::http::HeaderMap;
use defish_core::model::{Condition, File};
use httpdate::parse_http_date;
use s3s::{S3Error, S3Result, s3_error};

use super::headers::{describe, whole_seconds};
use super::request::Request;
use crate::node::Node;

/// The names of two headers. A file matches if it has one of these ETags, or, without that header, if it is unchanged since this date.
struct ConditionHeaders {
    etags: &'static str,
    date: &'static str,
}

/// The request goes on only if the file matches.
const MUST_MATCH: ConditionHeaders = ConditionHeaders {
    etags: "if-match",
    date: "if-unmodified-since",
};

/// The client has the file already if it matches.
const MUST_DIFFER: ConditionHeaders = ConditionHeaders {
    etags: "if-none-match",
    date: "if-modified-since",
};

/// The message for a failed condition. It is about one file: a request that deletes many may have deleted others.
const CONDITION_FAILED: &str =
    "the file is not the one that the condition names, and was not changed";

/// Evaluates the conditions of a read of `file`. `prefix` is `x-amz-copy-source-` if the file is the source of a server-side copy, and
/// otherwise empty.
///
/// # Errors
/// 412 if If-Match or If-Unmodified-Since fails; 304 if If-None-Match or If-Modified-Since shows that the client has the file.
pub fn check_read_conditions(request: &Request, prefix: &str, file: &File) -> S3Result<()> {
    let client_has_file = matches(request, prefix, MUST_DIFFER, file) == Some(true);
    // For a server-side copy, S3 answers 412 in the place of 304.
    let is_copy = !prefix.is_empty();
    if matches(request, prefix, MUST_MATCH, file) == Some(false) || client_has_file && is_copy {
        // By the word "pre-conditions", which S3 uses, s3fs knows that a file was replaced while it was being read.
        let sentence = format!("{CONDITION_FAILED}: one of the pre-conditions does not hold");
        return Err(s3_error!(PreconditionFailed, "{sentence}"));
    }
    if client_has_file {
        let mut not_modified = s3_error!(NotModified);
        not_modified.set_headers(describe(file));
        return Err(not_modified);
    }
    Ok(())
}

/// The name of the request's condition as S3 writes it, if that is its only one.
pub fn only_condition(headers: &HeaderMap) -> Option<&'static str> {
    let names = ["If-Match", "If-None-Match", "If-Unmodified-Since"];
    let name = names.into_iter().find(|it| headers.contains_key(*it))?;
    let is_condition = |name: &str| name.contains("if-") && !name.starts_with("x-amz-meta-");
    let conditions = headers.keys().filter(|it| is_condition(it.as_str()));
    (conditions.count() == 1).then_some(name)
}

/// Whether a request that replaces or deletes a file has a condition.
pub fn has_write_conditions(request: &Request) -> bool {
    let names = [MUST_MATCH.etags, MUST_MATCH.date, MUST_DIFFER.etags];
    names.iter().any(|name| request.header(name).is_some())
}

/// Whether a write or a deletion has `If-Unmodified-Since`, and no `If-Match`, which would take its place.
pub fn has_date_condition(request: &Request) -> bool {
    request.header(MUST_MATCH.date).is_some() && request.header(MUST_MATCH.etags).is_none()
}

/// Evaluates the conditions of a request that replaces or deletes `file`.
///
/// # Errors
/// 412 if one fails.
pub fn check_write_conditions(request: &Request, file: &File) -> S3Result<()> {
    let Condition { is_not, .. } = etags(request);
    let must_match = matches(request, "", MUST_MATCH, file);
    // If-Modified-Since is only for reads.
    if must_match == Some(false) || !is_not.is_empty() && is_among(&is_not, file) {
        return Err(precondition_failed());
    }
    Ok(())
}

impl Node {
    /// The condition of a request that writes a file, as the log judges it.
    ///
    /// The log compares single ETags. A date or a list is judged here, by the file that is there now. Then the log makes sure that
    /// the file still has the same ETag, and the same date if that was judged.
    pub async fn write_condition(&self, request: &Request) -> S3Result<Condition> {
        let mut condition = etags(request);
        let has_list = condition.is.contains(',') || condition.is_not.contains(',');
        if has_list || has_date_condition(request) {
            match self.index.find(&request.bucket, &request.key).await?.file {
                Some(file) => {
                    check_write_conditions(request, &file)?;
                    (condition.is, condition.is_not) = (file.etag, String::new());
                    condition.date = if has_date_condition(request) {
                        file.date
                    } else {
                        0
                    };
                }
                None => condition.is_not = "*".to_owned(),
            }
        }
        Ok(condition)
    }
}

/// If-Match and If-None-Match of a request that changes a file.
fn etags(request: &Request) -> Condition {
    let etag = |name: &str| bare_etag(&request.header(name).unwrap_or_default()).to_owned();
    let (is, is_not) = (etag(MUST_MATCH.etags), etag(MUST_DIFFER.etags));
    Condition {
        is,
        is_not,
        date: 0,
    }
}

/// Whether the file matches these headers. `None`: the request has neither.
fn matches(
    request: &Request,
    prefix: &str,
    headers: ConditionHeaders,
    file: &File,
) -> Option<bool> {
    match [headers.etags, headers.date].map(|name| request.header(&format!("{prefix}{name}"))) {
        [Some(etags), _] => Some(is_among(&etags, file)),
        [None, date] => {
            Some(parse_http_date(&date?).is_ok_and(|it| whole_seconds(file.date) <= it))
        }
    }
}

fn is_among(etags: &str, file: &File) -> bool {
    let mut etags = etags.split(',').map(bare_etag);
    etags.any(|it| it == "*" || it == file.etag)
}

/// ETags are in the log without quotation marks.
pub fn bare_etag(text: &str) -> &str {
    text.trim().trim_start_matches("W/").trim_matches('"')
}

/// The answer 412.
pub fn precondition_failed() -> S3Error {
    s3_error!(PreconditionFailed, "{CONDITION_FAILED}")
}
