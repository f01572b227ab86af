//! Signatures of version 2: in the header `Authorization`, where they begin with `AWS `, and in presigned addresses.
//!
//! The S3 library cannot verify them. It refuses dates that their clients write, such as `x-amz-date: Mon, 04 Jan 2027 05:00:00 +0000`,
//! or the last day of the year 9999 for an address that never ends.

use std::time::Duration;

use axum::http::header::{AUTHORIZATION, HeaderValue};
use axum::http::{HeaderMap, Uri, request::Parts};
use percent_encoding::percent_decode_str;
use s3s::auth::{Credentials, S3Auth};
use s3s::path::check_bucket_name;
use s3s::{Body, S3Request, S3Result, s3_error};
use s3s_sigv2::{AuthorizationV2, Mode, calculate_signature, create_string_to_sign};
use subtle::ConstantTimeEq as _;

use super::headers::parse_date;

/// How old a signature in a header may be.
const AGE_MAX: Duration = Duration::from_mins(15);

/// An extension of a request: the key that has signed it, and what is hidden from the library.
#[derive(Clone)]
struct Verified {
    credentials: Credentials,
    uri: Uri,
    authorization: Option<HeaderValue>,
}

/// Verifies such a signature, and hides all signatures from the library until [`restore`] is called. Other requests stay as they are.
pub async fn verify(head: &mut Parts, keys: &impl S3Auth) -> S3Result<()> {
    let query = head.uri.query().unwrap_or_default().as_bytes();
    let mut params = Vec::from_iter(form_urlencoded::parse(query).into_owned());
    let Some((mode, access_key, signature)) = find_signature(&head.headers, &params)? else {
        return Ok(());
    };
    let secret_key = keys.get_secret_key(&access_key).await?;
    // The text leaves out a header that is not UTF-8, and a parameter that is there twice. `Request::new` refuses both.
    let headers =
        Vec::from_iter(head.headers.iter().filter_map(|(name, value)| {
            Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?))
        }));
    params.sort();
    let (method, path) = (head.method.as_str(), head.uri.path());
    let is_signed_as = |path: &str| {
        let text = create_string_to_sign(mode, method, path, Some(&params), &headers, None);
        let expected = calculate_signature(secret_key.expose(), &text);
        bool::from(expected.as_bytes().ct_eq(&signature))
    };
    // boto3 sends `/BUCKET`, and signs `/BUCKET/`, which is the same bucket. After the name of a file, a slash would name another file.
    let is_bucket = path.strip_prefix('/').is_some_and(check_bucket_name);
    if !is_signed_as(path) && !(is_bucket && is_signed_as(&format!("{path}/"))) {
        return Err(s3_error!(SignatureDoesNotMatch));
    }
    head.extensions.insert(Verified {
        credentials: Credentials {
            access_key,
            secret_key,
        },
        uri: std::mem::take(&mut head.uri),
        authorization: head.headers.remove(AUTHORIZATION),
    });
    Ok(())
}

/// Gives a request its key, and what [`verify`] has hidden.
pub fn restore(request: &mut S3Request<Body>) {
    if let Some(verified) = request.extensions.remove::<Verified>() {
        (request.credentials, request.uri) = (Some(verified.credentials), verified.uri);
        let header = verified.authorization.map(|it| (AUTHORIZATION, it));
        request.headers.extend(header);
    }
}

/// Where the signature is, the id of its key, and the signature itself.
///
/// # Errors
/// Its time is over.
fn find_signature(
    headers: &HeaderMap,
    params: &[(String, String)],
) -> S3Result<Option<(Mode, String, Vec<u8>)>> {
    let param = |name: &str| params.iter().find(|it| it.0 == name).map(|it| &it.1);
    if let Some(signature) = param("Signature") {
        let expires = param("Expires").and_then(|it| it.parse::<i64>().ok());
        let sentence = "the address needs AWSAccessKeyId, and a number in Expires";
        let fields = param("AWSAccessKeyId").zip(expires);
        let (key, expires) = fields.ok_or_else(|| s3_error!(AccessDenied, "{sentence}"))?;
        if i128::from(expires) * 1000 < i128::from(wire::unix_ms()) {
            return Err(s3_error!(AccessDenied, "Request has expired"));
        }
        // Some programs encode an address a second time.
        let signature = percent_decode_str(signature).collect();
        return Ok(Some((Mode::PresignedUrl, key.clone(), signature)));
    }
    let header = headers.get(AUTHORIZATION).and_then(|it| it.to_str().ok());
    let Some(signed) = header.and_then(|it| AuthorizationV2::parse(it).ok()) else {
        return Ok(None);
    };
    check_age(headers)?;
    let (key, signature) = (signed.access_key.into(), signed.signature.into());
    Ok(Some((Mode::HeaderAuth, key, signature)))
}

/// Refuses a date that is far from this clock, so that nobody can repeat the request later.
fn check_age(headers: &HeaderMap) -> S3Result<()> {
    // With `x-amz-date`, the signature does not cover `Date`. So `Date` is ignored, even if `x-amz-date` cannot be read. Nor does the
    // signature cover a `Date` that is there twice.
    let name = match headers.contains_key("x-amz-date") {
        true => "x-amz-date",
        false => "date",
    };
    let date = match Vec::from_iter(headers.get_all(name))[..] {
        [date] => date.to_str().ok().and_then(parse_date),
        _ => None,
    };
    let date = date.ok_or_else(|| s3_error!(AccessDenied, "the request has no valid date"))?;
    if date.elapsed().unwrap_or_else(|ahead| ahead.duration()) > AGE_MAX {
        let sentence = "compare your clock with that of the server";
        return Err(s3_error!(RequestTimeTooSkewed, "{sentence}"));
    }
    Ok(())
}
