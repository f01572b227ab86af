//! Presigned addresses, whose signature is in the query string. Libraries also write headers there, so that whoever gets the address
//! need not know them.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::HeaderMap;
use s3s::{S3Result, s3_error};

use super::headers::{set, set_from_client};
use super::request::Request;

/// How long a presigned address is good, as S3 has it.
const SIGNED_SECONDS_MAX: u32 = 7 * 24 * 3600;

/// Headers are restored from at most so many parameters. This limits the work before the signature is verified.
const PARAMS_MAX: usize = 1024;

/// Adds the headers `x-amz-...` that a presigned request has only as parameters, although they were signed as headers. This must
/// happen before the library verifies the signature, which then covers each added header.
pub fn restore_signed_headers(query: &str, headers: &mut HeaderMap) {
    let params = BTreeMap::from_iter(form_urlencoded::parse(query.as_bytes()).take(PARAMS_MAX));
    // Version 2 signs all headers `x-amz-...`. Version 4 lists those that it signs.
    let is_version_2 = params.contains_key("Signature");
    if !is_version_2 && !params.contains_key("X-Amz-Signature") {
        return;
    }
    let listed = params.get("X-Amz-SignedHeaders").map_or("", |it| it);
    let listed = BTreeSet::from_iter(listed.split(';'));
    for (name, value) in &params {
        let name = name.to_ascii_lowercase();
        let is_signed = is_version_2 || listed.contains(&*name);
        if is_signed && name.starts_with("x-amz-") && !headers.contains_key(&name) {
            set(headers, &name, value.as_bytes());
        }
    }
}

/// Checks a presigned address of version 4, whose signature the library has verified. Other requests pass.
///
/// Some clients sign headers `x-amz-...`, or `Content-MD5`, as parameters of the address. These become headers here. The request may
/// repeat them as headers, as Rails does.
pub fn check_presigned(request: &mut Request) -> S3Result<()> {
    // The signature of an address is also valid in the header `Authorization`. There it would escape these checks.
    if !request.has("X-Amz-Signature") && !request.has("X-Amz-Algorithm") {
        return Ok(());
    }
    // The library would have verified the other signature, which covers less.
    if request.has("Signature") || request.http.headers.contains_key("authorization") {
        let sentence = "the request has two signatures: send only one";
        return Err(s3_error!(InvalidArgument, "{sentence}"));
    }
    if request.number_or("X-Amz-Expires", 0)? > SIGNED_SECONDS_MAX {
        let sentence = "an address is good for a week at most";
        return Err(s3_error!(AccessDenied, "{sentence}"));
    }
    for (name, value) in &request.params {
        let name = name.to_ascii_lowercase();
        // By default the SDK for JavaScript signs the checksum of an empty body, whatever is sent later.
        let is_placeholder = name == "x-amz-checksum-crc32" && value == "AAAAAA==";
        if (name.starts_with("x-amz-") || name == "content-md5") && !is_placeholder {
            set_from_client(&mut request.http.headers, &name, value)?;
        }
    }
    Ok(())
}
