//! Signatures of version 2 in the header `Authorization`, where they begin with `AWS `.
//!
//! The S3 library cannot verify them: it refuses the dates that their clients write, such as `x-amz-date: Mon, 04 Jan 2027 05:00:00 +0000`.

use std::time::Duration;

use axum::http::header::{AUTHORIZATION, HeaderValue};
use axum::http::{HeaderMap, request::Parts};
use s3s::auth::{Credentials, S3Auth};
use s3s::{Body, S3Request, S3Result, s3_error};
use s3s_sigv2::{AuthorizationV2, Mode, calculate_signature, create_string_to_sign};
use subtle::ConstantTimeEq as _;

use super::headers::parse_date;

/// How old a signature may be.
const AGE_MAX: Duration = Duration::from_secs(15 * 60);

/// An extension of a request: its header `Authorization`, and the key that has signed it.
#[derive(Clone)]
struct Verified(HeaderValue, Credentials);

/// Verifies such a signature, and hides it from the library until [`restore`] is called. Other requests stay as they are.
pub async fn verify(head: &mut Parts, keys: &impl S3Auth) -> S3Result<()> {
    let Some(header) = head.headers.get(AUTHORIZATION) else {
        return Ok(());
    };
    let Ok(signed) = AuthorizationV2::parse(header.to_str().unwrap_or_default()) else {
        return Ok(());
    };
    check_age(&head.headers)?;
    let secret_key = keys.get_secret_key(signed.access_key).await?;
    let expected = calculate_signature(secret_key.expose(), &text_to_sign(head));
    if !bool::from(expected.as_bytes().ct_eq(signed.signature.as_bytes())) {
        return Err(s3_error!(SignatureDoesNotMatch));
    }
    let credentials = Credentials {
        access_key: signed.access_key.to_owned(),
        secret_key,
    };
    let verified = Verified(header.clone(), credentials);
    head.extensions.insert(verified);
    head.headers.remove(AUTHORIZATION);
    Ok(())
}

/// Gives a request the header and the key that [`verify`] has hidden. A signature in the address, which the library has verified, wins.
pub fn restore(request: &mut S3Request<Body>) {
    if let Some(Verified(header, credentials)) = request.extensions.remove() {
        request.headers.insert(AUTHORIZATION, header);
        request.credentials.get_or_insert(credentials);
    }
}

fn text_to_sign(head: &Parts) -> String {
    let query = head.uri.query().unwrap_or_default().as_bytes();
    let mut params = Vec::from_iter(form_urlencoded::parse(query).into_owned());
    params.sort();
    // A header that is not UTF-8, or a parameter that is there twice, is left out here. `Request::new` refuses both.
    let headers = head.headers.iter();
    let headers =
        Vec::from_iter(headers.filter_map(|(name, value)| {
            Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?))
        }));
    let (method, path) = (head.method.as_str(), head.uri.path());
    create_string_to_sign(
        Mode::HeaderAuth,
        method,
        path,
        Some(&params),
        &headers,
        None,
    )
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
