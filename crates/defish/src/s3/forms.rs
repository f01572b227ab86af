//! Uploads from the forms of browsers.

use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::{IntoResponse as _, Response as Answer};
use bytes::Bytes;
use defish_core::{limits::KEY_BYTES, model::Role};
use s3s::dto::{ETag, PostObjectInput, PostObjectOutput};
use s3s::{Body, S3, S3Request, S3Result, s3_error};

use super::headers::{headers_to_keep, set_from_client, with_header};
use super::request::{Response, location};
use super::unsupported::{check_headers, is_refused_in_form};
use super::xml::{DECLARATION, Xml};
use super::{checks::Checks, storing::Put};
use crate::{locked, node::Node};

/// In the fields of a form, this stands for the name that the file has in the browser.
const FILE_NAME: &str = "${filename}";

/// It is replaced at most so often, because this happens before anybody knows who sends the form.
const FILE_NAMES_MAX: usize = 16;

/// Splits a form into the text before its file, and the rest, which begins with the file's name. The text is empty if there is no file.
fn split_at_file(form: &[u8]) -> (&str, &[u8]) {
    let (fields, file) = form.split_at(find_file(form).unwrap_or(0));
    (str::from_utf8(fields).unwrap_or_default(), file)
}

/// The position after the name of the first field `file`.
fn find_file(form: &[u8]) -> Option<usize> {
    let marker = b"; name=\"file\"";
    let is_marker = |it: &[u8]| it.eq_ignore_ascii_case(marker);
    Some(form.windows(marker.len()).position(is_marker)? + marker.len())
}

/// Makes a form ready for the S3 library, which then judges it by its policy. `bucket` is the one in the address.
pub fn prepare(form: Bytes, bucket: &str) -> S3Result<Bytes> {
    // The library allows one empty line before the first boundary.
    let (fields, file) = split_at_file(form.trim_prefix(b"\r\n"));
    let (boundary, _) = fields.split_once("\r\n").ok_or_else(|| {
        let sentence =
            "the form needs fields in UTF-8, and then a field named file. Nothing was stored";
        s3_error!(MalformedPOSTRequest, "{sentence}")
    })?;
    // Replace `${filename}` before the checks, because it can also stand in the name of a field.
    let name = file_name(file).unwrap_or(FILE_NAME);
    let fields = fields.replacen(FILE_NAME, name, FILE_NAMES_MAX);
    let names = fields.to_ascii_lowercase();
    // The library would take any name, also an empty one. All such uploads would overwrite one file.
    let is_key = |it: &&str| it.to_ascii_lowercase().contains("; name=\"key\"");
    if fields
        .split(boundary)
        .filter(is_key)
        .any(|it| it.contains(FILE_NAME))
    {
        let sentence =
            "the file of the form has no usable name for ${filename}. Nothing was stored";
        return Err(s3_error!(InvalidArgument, "{sentence}"));
    }
    // The library would only say that strangers may not upload.
    if names.contains("; name=\"policy\"") && !names.contains("signature\"") {
        let sentence =
            "the form has a policy, but no signature before its file. Nothing was stored";
        return Err(s3_error!(InvalidArgument, "{sentence}"));
    }
    // The library would drop these fields, and a second file, without an error.
    let field_names = names.split("; name=\"").skip(1);
    refuse_names(field_names.filter_map(|it| it.split('"').next()))?;
    let (file, later_fields) = split_after_file(file, boundary);
    if has_file(later_fields) {
        let sentence = "a form can bring only one file. Nothing was stored";
        return Err(s3_error!(InvalidArgument, "{sentence}"));
    }
    // Add the field `bucket`. A policy must name every field, so it must then name the bucket, as in S3.
    let head = format!("{boundary}\r\nContent-Disposition: form-data; name=\"bucket\"\r\n\r\n");
    let fields = format!("{head}{bucket}\r\n{fields}");
    // S3 ignores the fields after the file, such as a button. The library would refuse them.
    let end = match later_fields {
        [] => String::new(),
        _ => format!("\r\n{boundary}--\r\n"),
    };
    Ok([fields.as_bytes(), file, end.as_bytes()].concat().into())
}

/// Refuses a form if one of these fields or headers is a condition, the source of a copy, or a checksum of an unknown kind.
fn refuse_names<'a>(mut names: impl Iterator<Item = &'a str>) -> S3Result<()> {
    match names.find(|it| is_refused_in_form(it)) {
        Some(name) => Err(s3_error!(
            NotImplemented,
            "a form cannot have {name}. Nothing was stored"
        )),
        None => Ok(()),
    }
}

/// Splits the second half of [`split_at_file`] where the next field begins, if there is one.
fn split_after_file<'a>(file: &'a [u8], boundary: &str) -> (&'a [u8], &'a [u8]) {
    let end = format!("\r\n{boundary}\r\n");
    let end = file.windows(end.len()).position(|it| it == end.as_bytes());
    file.split_at(end.unwrap_or(file.len()))
}

/// Whether one of these fields is named `file`, and has a file.
fn has_file(mut rest: &[u8]) -> bool {
    while let Some(at) = find_file(rest) {
        rest = &rest[at..];
        // A browser also sends an input for which no file was chosen.
        if !rest.starts_with(b"; filename=\"\"") {
            return true;
        }
    }
    false
}

/// Refuses a list such as `image/png,text/html`. The form's policy judges only its beginning, and browsers use its end.
fn check_content_type(form: &PostObjectInput) -> S3Result<()> {
    let after_comma = form.content_type.as_ref().and_then(|it| it.split_once(','));
    if after_comma.is_some_and(|(_, rest)| rest.contains('/')) {
        let sentence = "the content type of the form is a list of types. Nothing was stored";
        return Err(s3_error!(AccessDenied, "{sentence}"));
    }
    Ok(())
}

/// The name that the file has in the browser, if it is usable. `file` is the second half of [`split_at_file`].
fn file_name(file: &[u8]) -> Option<&str> {
    let rest = file.strip_prefix(b"; filename=\"")?;
    let path = str::from_utf8(rest.split(|byte| *byte == b'"').next()?).ok()?;
    // Some browsers send the whole path.
    let name = path.rsplit(['/', '\\']).next();
    name.filter(|it| (1..=KEY_BYTES).contains(&it.len()))
}

/// An extension of the request, in which `post_object` leaves its answer when it has stored the file.
pub type FormOutcome = Arc<Mutex<Option<Answer>>>;

/// The answer to a form that redirects nowhere. `etag` has its quotes, and `wanted` is the field `success_action_status`.
fn answer(location: &str, bucket: &str, key: &str, etag: &str, wanted: Option<i32>) -> Answer {
    let headers = [("location", location), ("etag", etag)];
    match wanted {
        Some(200) => (StatusCode::OK, headers).into_response(),
        Some(201) => {
            // S3 gives this answer no namespace.
            let mut xml = Xml(DECLARATION.to_owned());
            xml.group("PostResponse", |xml| {
                xml.add("Location", location);
                xml.add("Bucket", bucket);
                xml.add_key(key);
                xml.add("ETag", etag);
            });
            let kind = [("content-type", "application/xml")];
            (StatusCode::CREATED, headers, kind, xml.0).into_response()
        }
        _ => (StatusCode::NO_CONTENT, headers).into_response(),
    }
}

#[async_trait::async_trait]
impl S3 for Node {
    /// Answers S3's POST Object, the upload of a file from an HTML form. A form has fields where a PUT has headers, so the fields are
    /// converted to headers, and then the file is stored like that of a PUT.
    async fn post_object(&self, request: S3Request<PostObjectInput>) -> Response<PostObjectOutput> {
        let (mut put, bucket, key) = (Put::default(), &request.input.bucket, &request.input.key);
        put.path = self.authorize(&request, Role::Writer, bucket, key).await?;
        self.find(&mut put.path).await?;
        check_content_type(&request.input)?;
        let location = location(&request, bucket, key);
        refuse_names(request.headers.keys().map(HeaderName::as_str))?;
        let (form, mut headers) = (request.input, HeaderMap::new());
        // `prepare` looks only for the spelling that browsers use. These are the fields as the library has read them.
        let has_condition = form.if_match.or(form.if_none_match).is_some();
        let has_lock =
            form.object_lock_mode.is_some() || form.object_lock_legal_hold_status.is_some();
        let has_encryption =
            form.server_side_encryption.is_some() || form.sse_customer_algorithm.is_some();
        if has_condition || has_lock || has_encryption || form.write_offset_bytes.is_some() {
            let sentence = "a form cannot have a condition, a lock, encryption or an offset. Nothing was stored";
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        for (name, value) in [
            ("cache-control", form.cache_control),
            ("content-disposition", form.content_disposition),
            ("content-encoding", form.content_encoding),
            ("content-language", form.content_language),
            ("content-md5", form.content_md5),
            ("content-type", form.content_type),
            ("expires", form.expires),
            ("x-amz-acl", form.acl.map(|it| it.as_str().into())),
            ("x-amz-checksum-crc32", form.checksum_crc32),
            ("x-amz-checksum-crc32c", form.checksum_crc32c),
            ("x-amz-checksum-crc64nvme", form.checksum_crc64nvme),
            ("x-amz-checksum-sha1", form.checksum_sha1),
            ("x-amz-checksum-sha256", form.checksum_sha256),
            ("x-amz-tagging", form.tagging),
        ] {
            if let Some(value) = value {
                set_from_client(&mut headers, name, &value)?;
            }
        }
        for (name, value) in form.metadata.into_iter().flatten() {
            set_from_client(&mut headers, &format!("x-amz-meta-{name}"), &value)?;
        }
        check_headers(&headers)?;
        // The library gives an empty file no length.
        put.file.size = form.content_length.map_or(0, i64::unsigned_abs);
        put.file.headers = headers_to_keep(&headers);
        let body = form.body.map(Body::from).unwrap_or_default();
        // `Checks` verifies the checksums in the headers. `None`: a form has no HTTP trailers.
        let (named, _) = self.store(put, body, Checks::new(headers, None)).await?;
        let etag = format!("\"{}\"", named.etag);
        let mut response = with_header::<PostObjectOutput>("etag", &etag);
        // The library writes this into a redirect, and adds no quotes.
        response.output.e_tag = Some(ETag::Strong(etag.clone()));
        if let Some(outcome) = request.extensions.get::<FormOutcome>() {
            let wanted = form.success_action_status;
            *locked(outcome) = Some(answer(&location, &form.bucket, &form.key, &etag, wanted));
        }
        Ok(response)
    }
}
