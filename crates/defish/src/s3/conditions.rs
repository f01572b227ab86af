//! The conditions of HTTP, such as `If-Match`. As in RFC 9110, a date counts only without the corresponding condition on the ETag.

use defish_core::model::{Condition, File};
use httpdate::parse_http_date;
use s3s::{S3Error, S3Result, s3_error};

use super::headers::{describe, whole_seconds};
use super::request::Request;
use crate::node::Node;

/// The request goes on only if the file has one of these ETags, or is unchanged since this date.
const MUST_MATCH: [&str; 2] = ["if-match", "if-unmodified-since"];

/// The client has the file already if it has one of these ETags, or is unchanged since this date.
const MUST_DIFFER: [&str; 2] = ["if-none-match", "if-modified-since"];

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
        return Err(precondition_failed());
    }
    if client_has_file {
        let mut not_modified = s3_error!(NotModified);
        not_modified.set_headers(describe(file));
        return Err(not_modified);
    }
    Ok(())
}

/// Evaluates the conditions of a request that replaces or deletes `file`, and returns whether it has any.
///
/// # Errors
/// 412 if one fails.
pub fn check_write_conditions(request: &Request, file: &File) -> S3Result<bool> {
    let Condition { is_not, .. } = etags(request)?;
    let must_match = matches(request, "", MUST_MATCH, file);
    // If-Modified-Since is only for reads.
    if must_match == Some(false) || !is_not.is_empty() && is_among(&is_not, file) {
        return Err(precondition_failed());
    }
    Ok(must_match.is_some() || !is_not.is_empty())
}

impl Node {
    /// The condition of a request that writes a file, as the log judges it.
    ///
    /// The log compares single ETags. A date or a list is judged here, by the file that is there now. Then the log makes sure that
    /// the file still has the same ETag.
    pub async fn write_condition(&self, request: &Request) -> S3Result<Condition> {
        let mut condition = etags(request)?;
        let has_list = condition.is.contains(',') || condition.is_not.contains(',');
        if has_list || request.header(MUST_MATCH[1]).is_some() {
            match self.index.find(&request.bucket, &request.key).await?.file {
                Some(file) => {
                    check_write_conditions(request, &file)?;
                    (condition.is, condition.is_not) = (file.etag, String::new());
                }
                None => condition.is_not = "*".to_owned(),
            }
        }
        Ok(condition)
    }
}

/// If-Match and If-None-Match of a request that changes a file.
///
/// # Errors
/// One of them is empty, as when a script has not set its variable. It must not be taken for no condition.
fn etags(request: &Request) -> S3Result<Condition> {
    let etag = |name: &str| match bare_etag(&request.header(name).unwrap_or_default()) {
        "" if request.http.headers.contains_key(name) => Err(s3_error!(
            InvalidArgument,
            "{name} is empty, and nothing was changed"
        )),
        etag => Ok(etag.to_owned()),
    };
    let (is, is_not) = (etag(MUST_MATCH[0])?, etag(MUST_DIFFER[0])?);
    Ok(Condition { is, is_not })
}

/// Whether the file has one of the ETags in the first header, or else is unchanged since the date in the second. `None`: the request
/// has neither.
fn matches(request: &Request, prefix: &str, headers: [&str; 2], file: &File) -> Option<bool> {
    match headers.map(|name| request.header(&format!("{prefix}{name}"))) {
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
fn bare_etag(text: &str) -> &str {
    text.trim().trim_start_matches("W/").trim_matches('"')
}

fn precondition_failed() -> S3Error {
    let sentence = "the file is not the one that the condition names, and nothing was changed";
    s3_error!(PreconditionFailed, "{sentence}")
}
