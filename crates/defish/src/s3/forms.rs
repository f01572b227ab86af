//! Uploads from the forms of browsers.

use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::{IntoResponse as _, Response as Answer};
use defish_core::model::Role;
use s3s::dto::{ETag, PostObjectInput, PostObjectOutput};
use s3s::{Body, S3, S3Request, S3Result, s3_error};

use super::headers::{headers_to_keep, set_from_client, with_header};
use super::request::{Response, location};
use super::xml::{DECLARATION, Xml};
use super::{checks::Checks, storing::Put};
use super::{form_fields::refuse_names, unsupported::check_headers};
use crate::checksum::{CHECKSUM_PREFIX, checksum_fields};
use crate::{locked, node::Node};

/// Refuses a list such as `image/png,text/html`. The form's policy judges only its beginning, and browsers use its end.
fn check_content_type(form: &PostObjectInput) -> S3Result<()> {
    let after_comma = form.content_type.as_ref().and_then(|it| it.split_once(','));
    if after_comma.is_some_and(|(_, rest)| rest.contains('/')) {
        let sentence = "the content type of the form is a list of types. Nothing was stored";
        return Err(s3_error!(AccessDenied, "{sentence}"));
    }
    Ok(())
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
        for (name, sum) in checksum_fields!(form) {
            if let Some(sum) = sum {
                set_from_client(&mut headers, &format!("{CHECKSUM_PREFIX}{name}"), sum)?;
            }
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
