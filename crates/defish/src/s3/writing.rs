//! What makes buckets and brings files: PUT, and forms of browsers.

use axum::http::{HeaderMap, HeaderName};
use defish_core::limits::PARTS;
use defish_core::model::{Found, Order, Path, Question, Reply, Role, Why};
use s3s::dto::{ETag, PostObjectInput, PostObjectOutput, TimestampFormat};
use s3s::{Body, S3, S3Request, s3_error};

use super::checks::{Checks, as_header};
use super::headers::{headers_to_keep, set, with_header};
use super::request::{Request, Response, upload_id};
use super::{storing::Put, unsupported::check_headers};
use crate::node::Node;

#[async_trait::async_trait]
impl S3 for Node {
    /// Answers S3's POST Object, the upload of a file from an HTML form. A form has fields where a PUT has headers, so the fields are
    /// converted to headers, and then the file is stored like that of a PUT.
    async fn post_object(&self, request: S3Request<PostObjectInput>) -> Response<PostObjectOutput> {
        let (mut put, bucket, key) = (Put::default(), &request.input.bucket, &request.input.key);
        put.path = self.authorize(&request, Role::Writer, bucket, key).await?;
        self.find(&mut put.path).await?;
        let is_condition = |name: &HeaderName| name.as_str().starts_with("if-");
        let has_condition = request.headers.keys().any(is_condition);
        let (form, mut headers) = (request.input, HeaderMap::new());
        // The library does not tell the name of the browser's file. All such uploads would overwrite one file.
        if form.key.contains("${filename}") {
            let sentence = "the field key must have the whole name, and no ${filename}";
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        let has_condition = has_condition || form.if_match.or(form.if_none_match).is_some();
        let has_lock =
            form.object_lock_mode.is_some() || form.object_lock_legal_hold_status.is_some();
        let has_encryption =
            form.server_side_encryption.is_some() || form.sse_customer_algorithm.is_some();
        if has_condition || has_lock || has_encryption || form.write_offset_bytes.is_some() {
            let sentence = "a form cannot have a condition, a lock, encryption or an offset. Nothing was stored";
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        // The library has parsed this date. If the field is missing, the header is empty, and is not kept.
        let mut expires = Vec::new();
        let _ = (form.expires).map(|it| it.format(TimestampFormat::HttpDate, &mut expires));
        set(&mut headers, "expires", expires);
        for (name, value) in [
            ("cache-control", form.cache_control),
            ("content-disposition", form.content_disposition),
            ("content-encoding", form.content_encoding),
            ("content-language", form.content_language),
            ("content-md5", form.content_md5),
            ("content-type", form.content_type),
            ("x-amz-acl", form.acl.map(|it| it.as_str().into())),
            ("x-amz-checksum-crc32", form.checksum_crc32),
            ("x-amz-checksum-crc32c", form.checksum_crc32c),
            ("x-amz-checksum-crc64nvme", form.checksum_crc64nvme),
            ("x-amz-checksum-sha1", form.checksum_sha1),
            ("x-amz-checksum-sha256", form.checksum_sha256),
            ("x-amz-tagging", form.tagging),
        ] {
            value.iter().for_each(|it| set(&mut headers, name, it));
        }
        for (name, value) in form.metadata.into_iter().flatten() {
            set(&mut headers, &format!("x-amz-meta-{name}"), value);
        }
        check_headers(&headers)?;
        // The library gives an empty file no length.
        put.file.size = form.content_length.map_or(0, i64::unsigned_abs);
        put.file.headers = headers_to_keep(&headers);
        let body = form.body.map(Body::from).unwrap_or_default();
        // `Checks` verifies the checksums in the headers. `None`: a form has no HTTP trailers.
        let (named, _) = self.store(put, body, Checks::new(headers, None)).await?;
        let mut response = with_header::<PostObjectOutput>("etag", format!("\"{}\"", named.etag));
        response.output.e_tag = Some(ETag::Strong(named.etag));
        Ok(response)
    }
}

impl Node {
    /// Answers S3's CreateBucket: commits a Raft command that makes the bucket. It is no error if the bucket exists already.
    pub async fn make_bucket(&self, request: &mut Request, path: Path) -> Response {
        // The body may name a region, which is not used. Any other body is a file that would be lost.
        let body = request.body().await?;
        let body = String::from_utf8_lossy(&body);
        if !body.trim().is_empty() && !body.contains("CreateBucketConfiguration") {
            let sentence = "the address names no file, and nothing was stored: write /BUCKET/NAME, or let the client use path style";
            return Err(s3_error!(MalformedXML, "{sentence}"));
        }
        let (name, index) = (&request.bucket, &self.index);
        let order = Order::MakeBucket(path.bucket);
        let made = match self.current_key(&path.signer).await?.role() {
            Role::Admin => index.append_once::<Reply>(order).await.map(drop),
            // rclone sends this request before it uploads a single file. So a writer succeeds if there is nothing to do.
            _ => index.find(name, "").await.map(drop),
        };
        match made {
            Err(error) if error.is(Why::NoSuchBucket) => {
                let advice = "only a key with the role admin may make it";
                return Err(s3_error!(AccessDenied, "{error}, and {advice}"));
            }
            // In us-east-1, Amazon S3 reports success if the caller owns the bucket already. Here, whoever may make buckets owns all.
            Err(error) if error.is(Why::BucketExists) => {}
            made => made?,
        }
        Ok(with_header("location", format!("/{name}")))
    }

    /// Answers an S3 PUT, which writes a file, or with `uploadId` a part of a multipart upload. The bytes come from the request's
    /// body, or, with `x-amz-copy-source`, from an existing file.
    pub async fn put(&self, request: Request, path: Path) -> Response {
        let mut put = Put::default();
        // This node's state is enough to find the bucket, and saves a call: the command checks the bucket and the key again.
        let known = self.index.query_stale(Question::Find(path.clone())).await;
        put.path = path;
        match known {
            Ok(Found { created, .. }) => put.path.created = created,
            Err(_) => drop(self.find(&mut put.path).await?),
        }
        if request.has("uploadId") || request.has("partNumber") {
            put.upload = upload_id(request.param("uploadId"))?;
            put.number = request.number_or("partNumber", 0)?;
            if !(1..=PARTS).contains(&put.number) {
                return Err(s3_error!(InvalidArgument, "partNumber is 1 to {PARTS}"));
            }
        } else {
            put.condition = self.write_condition(&request).await?;
            put.file.headers = headers_to_keep(&request.http.headers);
        }
        if let Some(source) = request.header("x-amz-copy-source") {
            return self.copy(&request, source, put).await;
        }
        // With the encoding `aws-chunked`, this header has the size of the data without the framing of the chunks.
        let decoded_length = request.parse_header("x-amz-decoded-content-length")?;
        let size = decoded_length.or(request.parse_header("content-length")?);
        let missing = || s3_error!(MissingContentLength, "say how many bytes come");
        put.file.size = size.ok_or_else(missing)?;
        request.wait_for_turn(put.file.size).await?;
        let checks = Checks::new(request.http.headers, request.http.trailing_headers);
        let (named, checksum) = self.store(put, request.http.input, checks).await?;
        let mut response = with_header("etag", format!("\"{}\"", named.etag));
        if let Some((name, sum)) = as_header(&checksum) {
            set(&mut response.headers, &name, sum);
        }
        Ok(response)
    }
}
