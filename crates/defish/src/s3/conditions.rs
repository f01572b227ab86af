//! The conditions of HTTP, such as `If-Match`. As in RFC 9110, a date counts only without the corresponding condition on the ETag.

use axum::http::HeaderMap;
use defish_core::model::{Condition, File, Path};
use s3s::{S3Error, S3Result, s3_error};

use super::headers::{describe, parse_date, whole_seconds};
use super::request::Request;
use crate::node::Node;

/// The message for a failed condition. It is about one file: a request that deletes many may have deleted others.
const CONDITION_FAILED: &str =
    "the file is not the one that the condition names, and was not changed";

/// Amazon's own conditions, on the date and the size of a file. Only a DELETE takes them.
pub const DELETE_IF_DATE: &str = "x-amz-if-match-last-modified-time";
pub const DELETE_IF_SIZE: &str = "x-amz-if-match-size";

/// Whether the header `name` is a condition, or says something about the source of a copy.
pub fn is_condition_or_source(name: &str) -> bool {
    let prefixes = ["if-", "x-amz-if-", "x-amz-copy-source"];
    prefixes.iter().any(|it| name.starts_with(it))
}

/// The headers in which a request has its conditions on one file.
pub struct Conditions<'a> {
    if_match: Option<&'a str>,
    if_none_match: Option<&'a str>,
    if_unmodified_since: Option<&'a str>,
    /// Only for reads.
    if_modified_since: Option<&'a str>,
    /// The file is the source of a server-side copy.
    is_source: bool,
    /// The query's parameters. They also override the headers of a 304, because a cache stores those in the place of its own.
    params: &'a [(String, String)],
}

impl<'a> Conditions<'a> {
    /// The conditions on the file in the request's path.
    pub fn of(request: &'a Request) -> Self {
        Self::read(request, |name| request.header(name), false)
    }

    /// The conditions on the source of a server-side copy.
    pub fn of_source(request: &'a Request) -> Self {
        let header = |name: &str| request.header(&format!("x-amz-copy-source-{name}"));
        Self::read(request, header, true)
    }

    fn read(
        request: &'a Request,
        header: impl Fn(&str) -> Option<&'a str>,
        is_source: bool,
    ) -> Self {
        Conditions {
            if_match: header("if-match"),
            if_none_match: header("if-none-match"),
            if_unmodified_since: header("if-unmodified-since"),
            if_modified_since: header("if-modified-since"),
            is_source,
            params: &request.params,
        }
    }

    /// Whether any of them applies to a request that replaces or deletes the file.
    pub fn restrict_write(&self) -> bool {
        self.if_match.is_some() || self.if_none_match.is_some() || self.date_counts()
    }

    /// Whether there is `If-Unmodified-Since`, and no `If-Match`, which would take its place.
    pub fn date_counts(&self) -> bool {
        self.if_unmodified_since.is_some() && self.if_match.is_none()
    }

    /// Evaluates the conditions of a read of `file`.
    ///
    /// # Errors
    /// 412 if If-Match or If-Unmodified-Since fails; 304 if If-None-Match or If-Modified-Since shows that the client has the file.
    pub fn check_read(&self, file: &File) -> S3Result<()> {
        // A download ignores a date that is not valid, as RFC 9110 says. A copy with such a date was refused by `check_request`.
        let since = self
            .if_unmodified_since
            .filter(|it| parse_date(it).is_some());
        let has_changed = matches(file, self.if_match, since) == Some(false);
        let client_has_it = matches(file, self.if_none_match, self.if_modified_since) == Some(true);
        // For a server-side copy, S3 answers 412 in the place of 304.
        if has_changed || client_has_it && self.is_source {
            // By the word "pre-conditions", which S3 uses, s3fs knows that a file was replaced while it was being read.
            let sentence = format!("{CONDITION_FAILED}: one of the pre-conditions does not hold");
            return Err(s3_error!(PreconditionFailed, "{sentence}"));
        }
        if client_has_it {
            let mut not_modified = s3_error!(NotModified);
            not_modified.set_headers(describe(file, self.params));
            return Err(not_modified);
        }
        Ok(())
    }

    /// Evaluates the conditions of a request that replaces or deletes `file`.
    ///
    /// # Errors
    /// 412 if one fails.
    pub fn check_write(&self, file: &File) -> S3Result<()> {
        let has_changed = matches(file, self.if_match, self.if_unmodified_since) == Some(false);
        if has_changed || self.if_none_match.is_some_and(|it| is_among(it, file)) {
            return Err(precondition_failed());
        }
        Ok(())
    }
}

/// The name of the request's condition as S3 writes it, if that is its only one.
pub fn only_condition(headers: &HeaderMap) -> Option<&'static str> {
    let names = ["If-Match", "If-None-Match", "If-Unmodified-Since"];
    let name = names.into_iter().find(|it| headers.contains_key(*it))?;
    let is_condition = |name: &str| name.contains("if-") && !name.starts_with("x-amz-meta-");
    let conditions = headers.keys().filter(|it| is_condition(it.as_str()));
    (conditions.count() == 1).then_some(name)
}

impl Node {
    /// The condition of a request that writes a file, as the log judges it.
    ///
    /// The log compares single ETags. A date or a list is judged here, by the file that is there now. Then the log makes sure that
    /// the file still has the same ETag, and the same date if that was judged.
    pub async fn write_condition(&self, request: &Request) -> S3Result<Condition> {
        let asked = Conditions::of(request);
        let mut condition = Condition {
            is: asked.if_match.map_or("", bare_etag).to_owned(),
            is_not: asked.if_none_match.map_or("", bare_etag).to_owned(),
            date: 0,
        };
        let has_list = condition.is.contains(',') || condition.is_not.contains(',');
        if has_list || asked.date_counts() {
            match self.index.find(&request.bucket, &request.key).await?.file {
                Some(file) => {
                    asked.check_write(&file)?;
                    (condition.is, condition.is_not) = (file.etag, String::new());
                    condition.date = if asked.date_counts() { file.date } else { 0 };
                }
                None => condition.is_not = "*".to_owned(),
            }
        }
        Ok(condition)
    }

    /// Answers 412 before the body is sent, if the client waits for "100 Continue" and the file at `path` fails the condition. A client
    /// that is sending already might see only a broken connection, and could not tell whether it has got its lock.
    pub async fn check_condition_early(&self, request: &Request, mut path: Path) -> S3Result<()> {
        let asked = Conditions::of(request);
        if asked.restrict_write()
            && request.header("expect").is_some()
            && let Some(file) = self.find(&mut path).await?.file
        {
            asked.check_write(&file)?;
        }
        Ok(())
    }
}

/// Whether the file has one of these `etags`, or, without them, is unchanged since this `date`. `None`: there is neither.
fn matches(file: &File, etags: Option<&str>, date: Option<&str>) -> Option<bool> {
    Some(match etags {
        Some(etags) => is_among(etags, file),
        None => parse_date(date?).is_some_and(|it| whole_seconds(file.date) <= it),
    })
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
