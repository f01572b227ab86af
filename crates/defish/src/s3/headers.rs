//! The headers that are kept with a file, those that describe it, and those that are conditions.

use std::time::{Duration, SystemTime};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use defish_core::model::{Condition, File, Headers};
use httpdate::{fmt_http_date, parse_http_date};
use s3s::{S3Result, s3_error};

use super::checks::{CHECKSUM_PREFIX, CHECKSUM_TYPE};
use super::request::Request;

/// The headers of a writer that readers get back, besides `x-amz-meta-...`.
pub const STORED_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];

/// Sets a header. What HTTP does not allow as one is left out.
pub fn set(headers: &mut HeaderMap, name: &str, value: impl AsRef<[u8]>) {
    let value = HeaderValue::from_bytes(value.as_ref());
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), value) {
        headers.insert(name, value);
    }
}

/// Selects the headers of an upload that are stored with the file and returned with its downloads: the user's metadata, and the
/// standard headers in [`STORED_HEADERS`], such as `content-type`.
pub fn headers_to_keep(headers: &HeaderMap) -> Headers {
    let mut kept = Headers::new();
    for (name, value) in headers {
        let (name, value) = (name.as_str(), value.as_bytes());
        if name.starts_with("x-amz-meta-") || STORED_HEADERS.contains(&name) && !value.is_empty() {
            kept.insert(name.to_owned(), value.to_vec());
        }
    }
    // `aws-chunked` describes only the transfer of this request, not the stored bytes, so remove it from the encodings.
    if let Some(list) = kept.remove("content-encoding") {
        let list = String::from_utf8_lossy(&list);
        let encodings = list.split(',').map(str::trim);
        let encodings: Vec<&str> = encodings.filter(|it| *it != "aws-chunked").collect();
        if !encodings.is_empty() {
            kept.insert("content-encoding".to_owned(), encodings.join(", ").into());
        }
    }
    kept
}

/// The headers that describe a file to its readers. Its checksums are not among them: readers must ask for those.
pub fn describe(file: &File) -> HeaderMap {
    let (mut headers, modified) = (HeaderMap::new(), fmt_http_date(whole_seconds(file.date)));
    set(&mut headers, "accept-ranges", "bytes");
    set(&mut headers, "content-type", "binary/octet-stream");
    set(&mut headers, "etag", format!("\"{}\"", file.etag));
    set(&mut headers, "last-modified", modified);
    for (name, value) in &file.headers {
        if !name.starts_with(CHECKSUM_PREFIX) {
            set(&mut headers, name, value);
        }
    }
    headers
}

/// The checksums of a file, as headers.
pub fn checksums(file: &File) -> Headers {
    let mut sums = file.headers.clone();
    sums.retain(|name, _| name.starts_with(CHECKSUM_PREFIX));
    if !sums.is_empty() && !sums.contains_key(CHECKSUM_TYPE) {
        sums.insert(CHECKSUM_TYPE.to_owned(), b"FULL_OBJECT".to_vec());
    }
    sums
}

/// A date of the log, which is in milliseconds. In headers it has no fractions of a second, so it has none anywhere.
pub fn whole_seconds(date: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(date / 1000)
}

/// ETags are in the log without quotation marks.
fn bare_etag(text: &str) -> &str {
    text.trim().trim_start_matches("W/").trim_matches('"')
}

/// The condition of a request that writes, as the log judges it.
pub fn write_condition(request: &Request) -> Condition {
    let etag = |name: &str| bare_etag(&request.header(name).unwrap_or_default()).to_owned();
    let (is, is_not) = (etag("if-match"), etag("if-none-match"));
    Condition { is, is_not }
}

/// Evaluates the conditional headers of a read of `file`. As in RFC 9110, a date condition counts only without the corresponding ETag
/// condition. `prefix` is `x-amz-copy-source-` if the file is the source of a server-side copy, and otherwise empty.
///
/// # Errors
/// 412 if If-Match or If-Unmodified-Since fails; 304 if If-None-Match or If-Modified-Since shows that the client has the file.
pub fn check_read_conditions(request: &Request, prefix: &str, file: &File) -> S3Result<()> {
    let header = |name: &str| request.header(&format!("{prefix}{name}"));
    let is_its_etag = |etag: &str| ["*", &file.etag].contains(&bare_etag(etag));
    let is_unchanged_since =
        |date: &str| parse_http_date(date).is_ok_and(|it| whole_seconds(file.date) <= it);
    // Whether the file has one of the ETags, or else is unchanged since the date. `None`: the request has neither header.
    let matches_either = |etag_header, date_header| match header(etag_header) {
        Some(etags) => Some(etags.split(',').any(is_its_etag)),
        None => header(date_header).map(|date| is_unchanged_since(&date)),
    };
    let precondition_holds = matches_either("if-match", "if-unmodified-since").unwrap_or(true);
    let client_has_file = matches_either("if-none-match", "if-modified-since").unwrap_or(false);
    let is_copy = !prefix.is_empty();
    // For a server-side copy, S3 answers 412 in the place of 304.
    if !precondition_holds || client_has_file && is_copy {
        let sentence = "the file is not the one that the condition names";
        return Err(s3_error!(PreconditionFailed, "{sentence}"));
    }
    if client_has_file {
        let mut not_modified = s3_error!(NotModified);
        not_modified.set_headers(describe(file));
        return Err(not_modified);
    }
    Ok(())
}
