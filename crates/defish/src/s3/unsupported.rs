//! Refuses what S3 has and this store has not. If that were ignored, a client would believe that it has the feature, or its request
//! would be taken for a plain PUT or DELETE.

use axum::http::{HeaderMap, HeaderValue, Method};
use s3s::{S3Result, s3_error};

use super::conditions::{DELETE_IF_DATE, DELETE_IF_SIZE, bare_etag, is_condition_or_source};
use super::headers::{STORED_HEADERS, parse_date};
use super::request::Request;
use crate::checksum::{CHECKSUM_PREFIX, is_checksum_name};

/// How the headers of such features begin.
const HEADER_PREFIXES: [&str; 6] = [
    "x-amz-copy-source-server-side-encryption",
    "x-amz-grant-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
    "x-amz-website-redirect-location",
    "x-amz-write-offset-bytes",
];

/// Of the [`HEADER_PREFIXES`], a form may have these. They are ignored, as its field `acl` is: the file stays private.
const IGNORED_IN_FORM: [&str; 2] = ["x-amz-grant-", "x-amz-website-redirect-location"];

/// What every file is, so that it may be asked for.
const PRIVATE_ACLS: [&str; 3] = ["private", "bucket-owner-full-control", "bucket-owner-read"];

/// What cannot be read. Other unknown parameters do no harm in a GET.
const UNREADABLE: &str = "abac analytics annotation intelligent-tiering inventory metadataConfiguration metadataInventoryTable \
                          metadataJournalTable metadataTable metrics part session";

/// The parameters that any change may have, besides headers: those of a presigned address of version 2.
const OF_SIGNATURES: &str = "AWSAccessKeyId Expires Signature";

/// Checks the parameters and the headers of a request.
///
/// S3 names most of its operations by a parameter, such as `DELETE /photos/cat.jpg?tagging`, and gets new ones every year. So a
/// request that changes something may have only the parameters that are known here.
pub fn check_request(request: &Request) -> S3Result<()> {
    let method = &request.http.method;
    let known = match (request.key.is_empty(), method) {
        (true, &Method::POST) => "delete",
        (true, &Method::PUT) => "acl",
        (true, _) => "",
        (false, &Method::PUT) => "acl partNumber uploadId versionId",
        (false, &Method::POST) => "uploadId uploads",
        (false, _) => "uploadId versionId",
    };
    for (name, value) in &request.params {
        let is_among = |names: &str| names.split(' ').any(|it| it == name);
        let is_supported = match method.is_safe() {
            true => !is_among(UNREADABLE),
            false => {
                is_among(known)
                    || is_among(OF_SIGNATURES)
                    || stands_for_header(request, name, value)
            }
        };
        if !is_supported {
            let sentence = format!("this store cannot {method} ?{name}, and nothing was changed");
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        // The only version that a file has is called so.
        if name == "versionId" && value != "null" {
            return Err(s3_error!(NoSuchVersion, "files have no versions here"));
        }
    }
    // curl uses this header to resume an upload. Only the last bytes would be stored.
    let is_partial = !request.header("content-range").is_none_or(is_whole_file);
    if method == Method::PUT && is_partial && !request.has("uploadId") {
        let sentence = "a PUT must bring the whole file, and this Content-Range names a part of it. Nothing was changed";
        return Err(s3_error!(InvalidRequest, "{sentence}"));
    }
    for (name, value) in &request.http.headers {
        if !method.is_safe() && is_condition_or_source(name.as_str()) {
            let text = String::from_utf8_lossy(value.as_bytes());
            check_header_of_change(request, name.as_str(), &text)?;
        }
    }
    check_headers(&request.http.headers)
}

/// Whether a parameter is a header that a library has copied into a presigned address, and so names no operation. A condition, a
/// source, a checksum or a feature must also come as a header, since only that is evaluated. The parameters `x-amz-...` of a presigned
/// address are headers by now.
fn stands_for_header(request: &Request, name: &str, value: &str) -> bool {
    let name = &*name.to_ascii_lowercase();
    // Bun puts `response-content-type` into the address of an upload. Accept it, although only a download uses it.
    let is_stored = STORED_HEADERS.contains(&name.trim_prefix("response-"));
    if is_condition_or_source(name) || begins_with_any(name, &HEADER_PREFIXES) {
        request.header(name) == Some(value)
    } else if name.starts_with("x-amz-") || name == "content-md5" {
        request.has("X-Amz-Signature") || request.http.headers.contains_key(name)
    } else {
        name.starts_with("x-") || is_stored
    }
}

/// Whether a `Content-Range` names all bytes, as `bytes 0-9/10` does.
fn is_whole_file(range: &str) -> bool {
    let size = range.rsplit('/').next().unwrap_or_default().parse::<i64>();
    size.is_ok_and(|size| range == format!("bytes 0-{}/{size}", size.saturating_sub(1)))
}

/// Refuses a change that would be made without the condition, or without the source, that its client has in mind.
fn check_header_of_change(request: &Request, name: &str, text: &str) -> S3Result<()> {
    let (has_source, is_upload) = (
        request.header("x-amz-copy-source").is_some(),
        request.has("uploadId"),
    );
    let deletes_file =
        request.http.method == Method::DELETE && !request.key.is_empty() && !is_upload;
    // `If-Modified-Since` counts only for reads.
    let is_date = name.ends_with("-since") && name != "if-modified-since" || name == DELETE_IF_DATE;
    let is_source_range = name == "x-amz-copy-source-range";
    let needs_source = is_source_range || name.starts_with("x-amz-copy-source-if-");
    // A header is empty when a script has not set its variable. A copy without a source would write an empty file.
    let problem = if text.split(',').all(|it| bare_etag(it).is_empty()) {
        "is empty"
    } else if name.ends_with("-match") && has_quoted_star(text) {
        // Some shells keep the apostrophes of `'*'`. No file has that ETag, so every caller would get a lock.
        "has other characters beside its *, perhaps quotes of a shell"
    } else if is_date && parse_date(text).is_none() {
        "is no date like Mon, 04 Jan 2027 05:00:00 GMT"
    } else if needs_source && !has_source {
        "needs x-amz-copy-source"
    } else if is_source_range && !is_upload {
        "needs an upload in parts"
    } else if name.starts_with("x-amz-if-")
        && !(deletes_file && [DELETE_IF_DATE, DELETE_IF_SIZE].contains(&name))
    {
        let sentence = format!("this request cannot have {name}, and nothing was changed");
        return Err(s3_error!(NotImplemented, "{sentence}"));
    } else {
        return Ok(());
    };
    let sentence = format!("{name} {problem}, and nothing was changed");
    Err(s3_error!(InvalidArgument, "{sentence}"))
}

fn has_quoted_star(etags: &str) -> bool {
    let mut etags = etags.split(',').map(bare_etag);
    etags.any(|it| it.contains('*') && it != "*")
}

/// Whether the name of a header, or of a form's field, is that of a condition, a source, an unknown checksum, or a feature such as
/// encryption. A form cannot have these.
pub fn is_refused_in_form(name: &str) -> bool {
    let is_known = |kind| is_checksum_name(kind) || ["algorithm", "type"].contains(&kind);
    let checksum = name.strip_prefix(CHECKSUM_PREFIX);
    let is_feature =
        begins_with_any(name, &HEADER_PREFIXES) && !begins_with_any(name, &IGNORED_IN_FORM);
    is_condition_or_source(name) || !checksum.is_none_or(is_known) || is_feature
}

fn begins_with_any(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|it| name.starts_with(it))
}

/// Checks the headers of a request, or the fields of a form.
pub fn check_headers(headers: &HeaderMap) -> S3Result<()> {
    for (name, value) in headers {
        if !is_supported(name.as_str(), value) {
            let sentence = format!("this store does not know {name}: {value:?}");
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
    }
    Ok(())
}

fn is_supported(header: &str, value: &HeaderValue) -> bool {
    if !header.starts_with("x-amz-") {
        return true;
    }
    let value = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
    let is_checksum_header = |it: &str| {
        it.strip_prefix(CHECKSUM_PREFIX)
            .is_some_and(is_checksum_name)
    };
    match header {
        "x-amz-acl" => value.is_empty() || PRIVATE_ACLS.contains(&&*value),
        "x-amz-metadata-directive" => ["", "copy", "replace"].contains(&&*value),
        "x-amz-tagging" => value.is_empty(),
        "x-amz-bucket-object-lock-enabled" => value == "false",
        "x-amz-checksum-algorithm" => is_checksum_name(&value),
        "x-amz-trailer" => is_checksum_header(&value),
        "x-amz-checksum-type" => ["", "composite", "full_object"].contains(&&*value),
        "x-amz-checksum-mode" => true,
        _ if header.starts_with(CHECKSUM_PREFIX) => is_checksum_header(header),
        _ => !begins_with_any(header, &HEADER_PREFIXES),
    }
}
