//! The headers that are kept with a file, and those that describe it.

use std::time::{Duration, SystemTime};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use defish_core::model::{File, Headers};
use httpdate::{fmt_http_date, parse_http_date};
use s3s::{S3Response, S3Result, s3_error};
use time::{OffsetDateTime, UtcDateTime, format_description::well_known::Rfc2822};

use super::checks::{CHECKSUM_TYPE, FULL_OBJECT};
use crate::checksum::CHECKSUM_PREFIX;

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

/// Sets a header from a parameter or from the field of a form, which can hold any text. Metadata that a header cannot hold, such as
/// two lines, is encoded as RFC 2047 says. Any other such value is refused. A name that HTTP does not allow is left out.
pub fn set_from_client(headers: &mut HeaderMap, name: &str, text: &str) -> S3Result<()> {
    // Some encoders of Base64 add a line break.
    let is_checksum = name == "content-md5" || name.starts_with(CHECKSUM_PREFIX);
    let text = if is_checksum { text.trim() } else { text };
    // `from_str` would refuse text that is not ASCII.
    let mut value = HeaderValue::from_bytes(text.as_bytes());
    if value.is_err() && name.starts_with("x-amz-meta-") {
        value = encoded_word(text).try_into();
    }
    let sentence = "has a control character. Nothing was changed";
    let value = value.map_err(|_| s3_error!(InvalidArgument, "{name:?} {sentence}"))?;
    set(headers, name, value);
    Ok(())
}

/// Any text in ASCII, as RFC 2047 says.
fn encoded_word(text: impl AsRef<[u8]>) -> String {
    format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(text))
}

/// Converts metadata beyond ASCII for the clients that read headers as Latin-1. Others get the UTF-8 that was sent.
pub fn encode_metadata(headers: &mut HeaderMap, user_agent: &str) {
    for (name, value) in headers {
        if name.as_str().starts_with("x-amz-meta-")
            && !value.as_bytes().is_ascii()
            && let Some(bytes) = encode_for(user_agent, &String::from_utf8_lossy(value.as_bytes()))
            && let Ok(encoded) = HeaderValue::try_from(bytes)
        {
            *value = encoded;
        }
    }
}

/// Encodes one value of metadata for the client with this `User-Agent`. `None`: that client reads UTF-8.
fn encode_for(user_agent: &str, text: &str) -> Option<Vec<u8>> {
    let names = |word| user_agent.contains(word);
    let is_amazons = user_agent.starts_with("Boto") || user_agent.starts_with("aws-cli/");
    // botocore writes headers as UTF-8. The library aiobotocore names itself much like it, and fails on a header that is not UTF-8.
    if is_amazons && names(" lang/python") && !names("aio") {
        let latin_1: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
        return Some(latin_1.unwrap_or_else(|_| encoded_word(text).into()));
    }
    // The libraries for JavaScript and Java can send back only ASCII: they sign a header as UTF-8, and often send it as Latin-1.
    (names("aws-sdk-js/") || names("aws-sdk-java/")).then(|| encoded_word(text).into())
}

/// An answer with one header and no body.
pub fn with_header<T: Default>(name: &str, value: impl AsRef<[u8]>) -> S3Response<T> {
    let mut response = S3Response::new(T::default());
    set(&mut response.headers, name, value);
    response
}

/// Selects the headers of an upload that are stored with the file and returned with its downloads: the user's metadata, and the
/// standard headers in [`STORED_HEADERS`], such as `content-type`.
pub fn headers_to_keep(headers: &HeaderMap) -> Headers {
    let mut kept = Headers::new();
    for (name, value) in headers {
        let (name, value) = (name.as_str(), value.as_bytes());
        if name.starts_with("x-amz-meta-") || STORED_HEADERS.contains(&name) && !value.is_empty() {
            // Several lines of one header are one list.
            let list = kept.entry(name.to_owned()).and_modify(|it| it.push(b','));
            list.or_default().extend(value);
        }
    }
    // `aws-chunked` describes only the transfer of this request, not the stored bytes, so remove it from the encodings.
    if let Some(list) = kept.remove("content-encoding") {
        let list = String::from_utf8_lossy(&list);
        let encodings = list.split(',').filter(|it| it.trim() != "aws-chunked");
        let list = Vec::from_iter(encodings).join(",");
        if !list.is_empty() {
            kept.insert("content-encoding".to_owned(), list.trim().into());
        }
    }
    kept
}

/// The headers that describe a file to its readers. Its checksums are not among them: readers must ask for those.
///
/// Of the request's `params`, one such as `response-content-type=text/plain` overrides a standard header.
pub fn describe(file: &File, params: &[(String, String)]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    set(&mut headers, "accept-ranges", "bytes");
    set(&mut headers, "content-type", "binary/octet-stream");
    set(&mut headers, "etag", format!("\"{}\"", file.etag));
    set(&mut headers, "last-modified", last_modified(file));
    for (name, value) in &file.headers {
        if !name.starts_with(CHECKSUM_PREFIX) {
            set(&mut headers, name, value);
        }
    }
    for (name, value) in params {
        let name = name.strip_prefix("response-").unwrap_or_default();
        if STORED_HEADERS.contains(&name) {
            set(&mut headers, name, value);
        }
    }
    headers
}

/// The date of a file, as the value of a header.
pub fn last_modified(file: &File) -> String {
    fmt_http_date(whole_seconds(file.date))
}

/// The checksums of a file, as headers.
pub fn checksums(file: &File) -> Headers {
    let mut sums = file.headers.clone();
    sums.retain(|name, _| name.starts_with(CHECKSUM_PREFIX));
    // An upload gets its type when it begins. If a part has no checksum, the file has only that type.
    let kind = sums.remove(CHECKSUM_TYPE).unwrap_or(FULL_OBJECT.into());
    if !sums.is_empty() {
        sums.insert(CHECKSUM_TYPE.to_owned(), kind);
    }
    sums
}

/// A date of the log, which is in milliseconds. In headers it has no fractions of a second, so it has none anywhere.
pub fn whole_seconds(date: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(date / 1000)
}

/// Reads a date of HTTP, or one of e-mail: s3cmd writes the time zone as a number, rclone as UTC, and Java a day with one digit.
pub fn parse_date(text: &str) -> Option<SystemTime> {
    parse_http_date(text).ok().or_else(|| {
        let date = OffsetDateTime::parse(&text.replace(" UTC", " GMT"), &Rfc2822).ok()?;
        // With its time zone, a date may lie beyond the year 9999, and later conversions would panic.
        let date = date.checked_to_utc().unwrap_or(UtcDateTime::MAX);
        (date.unix_timestamp() >= 0).then(|| date.into())
    })
}

/// Whether a header begins with this text, in any case of letters.
pub fn begins_with(headers: &HeaderMap, name: &str, text: &str) -> bool {
    let beginning = headers
        .get(name)
        .and_then(|it| it.as_bytes().get(..text.len()));
    beginning.is_some_and(|it| it.eq_ignore_ascii_case(text.as_bytes()))
}
