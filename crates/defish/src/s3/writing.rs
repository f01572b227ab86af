//! What changes buckets and files: PUT, copies, forms of browsers, and DELETE.

use std::collections::BTreeMap;
use std::mem;
use std::time::SystemTime;

use axum::http::HeaderMap;
use defish_core::limits::{PARTS, RECORDS};
use defish_core::model::{
    Delete, Deleted, Deletion, File, Found, Named, Order, Path, Question, ReplaceHeaders, Role, Why,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use httpdate::HttpDate;
use s3s::dto::{self, ETag, ObjectIdentifier, PostObjectInput, PostObjectOutput, TimestampFormat};
use s3s::{Body, S3, S3Error, S3ErrorCode, S3Request, S3Result, s3_error};

use super::checks::{CHECKSUM_PREFIX, CHECKSUM_TYPE, Checks, as_header};
use super::conditions::{
    check_write_conditions, has_date_condition, has_write_conditions, precondition_failed,
};
use super::finding::{download, outside_of_file};
use super::headers::{checksums, headers_to_keep, set, whole_seconds, with_header};
use super::request::{Request, Response, split_path, upload_id};
use super::storing::Put;
use super::unsupported::check_headers;
use super::uploads::upload_of;
use super::xml::Xml;
use crate::{index::expect_kind, node::Node};

/// How many files of one request are looked for at the same time.
const PARALLEL_LOOKUPS: usize = 32;

#[async_trait::async_trait]
impl S3 for Node {
    /// Answers S3's POST Object, the upload of a file from an HTML form. A form has fields where a PUT has headers, so the fields are
    /// converted to headers, and then the file is stored like that of a PUT.
    async fn post_object(&self, request: S3Request<PostObjectInput>) -> Response<PostObjectOutput> {
        let (mut put, bucket, key) = (Put::default(), &request.input.bucket, &request.input.key);
        put.path = self.authorize(&request, Role::Writer, bucket, key).await?;
        self.find(&mut put.path).await?;
        let (form, mut headers) = (request.input, HeaderMap::new());
        // The library does not tell the name of the browser's file. All such uploads would overwrite one file.
        if form.key.contains("${filename}") {
            let sentence = "the field key must have the whole name, and no ${filename}";
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        let has_condition = form.if_match.or(form.if_none_match).is_some();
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
        let made = match self.current_key(&path.signer).await?.role() {
            Role::Admin => index
                .append_once(Order::MakeBucket(path.bucket))
                .await
                .map(drop),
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
            return self.copy(&request, &source, put).await;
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

    /// Answers S3's CopyObject and UploadPartCopy: reads the file `source`, and stores its bytes again at the destination `put`. There
    /// are three cases. A part of a multipart upload (`put.upload` is not 0) may take a range of the source. A copy of a file onto
    /// itself only replaces its headers, unless the client asks for a new checksum. Any other copy gets the source's headers, unless
    /// the client gives new ones.
    async fn copy(&self, request: &Request, source: &str, mut put: Put) -> Response {
        let (from, "null") = source.split_once("?versionId=").unwrap_or((source, "null")) else {
            return Err(s3_error!(NoSuchVersion, "files have no versions here"));
        };
        // As in S3, a plus sign stands for a space here.
        let (bucket, key) = split_path(&from.replace('+', " "));
        let allowed = self.authorize(&request.http, Role::Reader, &bucket, &key);
        let mut from = allowed.await?;
        let found = self.find(&mut from).await?;
        let mut source = self.begin_reading(request, "x-amz-copy-source-", &from, found)?;
        let (is_part, source_checksums) = (put.upload != 0, checksums(&source.file));
        let has_new_headers = request
            .header("x-amz-metadata-directive")
            .is_some_and(|it| it.eq_ignore_ascii_case("REPLACE"));
        let mut algorithm = request
            .header("x-amz-checksum-algorithm")
            .map(|it| it.to_lowercase());
        // The source's kind of checksum is the end of the name of its header.
        let source_header = source_checksums.keys().find(|it| *it != CHECKSUM_TYPE);
        let source_algorithm = source_header.map(|it| it.replace(CHECKSUM_PREFIX, ""));
        let is_in_place = !is_part && from == put.path;
        let keeps_checksum =
            algorithm.is_none() || has_new_headers && algorithm == source_algorithm;
        let takes_any_etag = ["", "*"].contains(&&*put.condition.is);
        let has_condition = !takes_any_etag || !put.condition.is_not.is_empty();
        let explain = |error| copy_failed(error, has_condition);
        if is_part {
            if let Some(range) = request.header("x-amz-copy-source-range") {
                source.range = copied_range(&range, source.file.size)?;
            }
        } else if is_in_place && keeps_checksum {
            if !has_new_headers {
                let sentence = "a file can be copied to itself only with other metadata, or for a new checksum";
                return Err(s3_error!(InvalidRequest, "{sentence}"));
            }
            // The bytes stay the same, so their checksums stay too.
            put.file.headers.extend(source_checksums);
            let command = ReplaceHeaders {
                path: put.path,
                condition: put.condition,
                id: source.file.id,
                headers: put.file.headers,
            };
            let named = self.index.append_once(Order::ReplaceHeaders(command));
            let named = named.await.map_err(|it| explain(it.into()))?;
            return copy_response(is_part, &expect_kind(named)?, "");
        } else if !has_new_headers {
            // Take the source's headers without its checksums, which are computed again below.
            put.file.headers = mem::take(&mut source.file.headers);
            put.file
                .headers
                .retain(|it, _| !it.starts_with(CHECKSUM_PREFIX));
        }
        put.file.size = source.range.end - source.range.start;
        // The old bytes and headers must not replace what somebody writes meanwhile.
        if is_in_place && takes_any_etag {
            put.condition.is.clone_from(&source.file.etag);
        }
        if is_in_place {
            put.condition.date = source.file.date;
        }
        if is_part && algorithm.is_none() {
            let upload = upload_of(request, put.path.clone())?;
            algorithm = self.checksum_of_upload(upload).await?;
        }
        let checks = Checks::computing(&algorithm.or(source_algorithm).unwrap_or_default());
        request.wait_for_turn(source.file.size).await?;
        let stored = self.store(put, download(source).await?, checks).await;
        let (named, checksum) = stored.map_err(explain)?;
        copy_response(is_part, &named, &checksum)
    }

    /// Removes the file that was found at a path.
    pub async fn delete_one(&self, request: &Request, path: Path, found: Found) -> S3Result<()> {
        if let Some(file) = &found.file {
            check_write_conditions(request, file)?;
        }
        // With a condition, the request also fails if the file is replaced before the command runs.
        let judged = found
            .file
            .as_ref()
            .filter(|_| has_write_conditions(request));
        let date: Option<HttpDate> = request.parse_header("x-amz-if-match-last-modified-time")?;
        let judged_date = judged
            .filter(|_| has_date_condition(request))
            .map(|it| whole_seconds(it.date));
        let wanted = ObjectIdentifier {
            key: request.key.clone(),
            e_tag: judged.map(|file| ETag::Strong(file.etag.clone())),
            last_modified_time: date.map(SystemTime::from).or(judged_date).map(Into::into),
            size: request.parse_header("x-amz-if-match-size")?,
            version_id: None,
        };
        let mut failed = self.delete(path, &[wanted], &[found]).await?;
        failed.remove(&0).map_or(Ok(()), Err)
    }

    /// Answers S3's DeleteObjects: removes the files that the request's body lists. The response says for each file that it is
    /// deleted, or why it stays. With `quiet`, the response has only the failures.
    pub async fn delete_many(&self, request: &mut Request, bucket: Path) -> Response {
        // A name that was damaged on its way may be that of another file.
        let http = &request.http;
        let mut checks = Checks::new(http.headers.clone(), http.trailing_headers.clone());
        checks.add(&request.body().await?);
        checks.finish()?;
        let wanted: dto::Delete = request.xml().await?;
        if wanted.objects.len() > RECORDS {
            let sentence = format!("one request deletes at most {RECORDS} files");
            return Err(s3_error!(MalformedXML, "{sentence}"));
        }
        let names = wanted.objects.iter().map(|it| &it.key);
        let lookups = Vec::from_iter(names.map(|it| self.index.find(&bucket.bucket, it)));
        let lookups = stream::iter(lookups).buffered(PARALLEL_LOOKUPS);
        let found: Vec<Found> = lookups.try_collect().await?;
        let failed = self.delete(bucket, &wanted.objects, &found).await?;
        Xml::response("DeleteResult", |xml| {
            for (position, file) in wanted.objects.iter().enumerate() {
                let element = match failed.contains_key(&position) {
                    true => "Error",
                    false if wanted.quiet == Some(true) => continue,
                    false => "Deleted",
                };
                xml.group(element, |xml| {
                    xml.add("Key", &file.key);
                    xml.add_if_any("VersionId", file.version_id.as_deref().unwrap_or_default());
                    if let Some(error) = failed.get(&position) {
                        xml.add("Code", error.code().as_str());
                        xml.add("Message", error.message().unwrap_or_default());
                    }
                });
            }
        })
    }

    /// Deletes the files `wanted` of a bucket; each may have a condition on its ETag, date or size. `found` has the lookup of each. One
    /// Raft command names the ids that were found, so that a file which is written in between is not deleted. Returns the errors of
    /// the files that stay, by their positions in `wanted`.
    async fn delete(
        &self,
        mut bucket: Path,
        wanted: &[ObjectIdentifier],
        found: &[Found],
    ) -> S3Result<BTreeMap<usize, S3Error>> {
        // If none of the files exists, there is nothing to commit.
        if found.iter().all(|it| it.file.is_none()) {
            return Ok(BTreeMap::new());
        }
        bucket.key.clear();
        let mut files = Vec::new();
        for (wanted, Found { file, .. }) in wanted.iter().zip(found) {
            let file = file.as_ref().filter(|file| meets_condition(wanted, file));
            // No file has the id 0, so the command removes nothing for it, and reports its position as not removed.
            let (id, origin) = file.map_or((0, 0), |file| (file.id, file.origin()));
            let dated = file.filter(|_| wanted.last_modified_time.is_some());
            let (key, date) = (wanted.key.clone(), dated.map_or(0, |file| file.date));
            files.push(Deletion {
                key,
                id,
                origin,
                date,
            });
        }
        // The ticket lets this node repeat the command. If the client repeated its request instead, it might delete a newer file.
        let order = Order::Delete(Delete { bucket, files });
        let deleted: Deleted = expect_kind(self.index.append_once(order).await?)?;
        // Clients do not repeat a request after this error, so a person or a program can look at the newer file first.
        let conflict = "a write that needed the file has replaced it just now, and it was not deleted: try again if you still want to delete it";
        let conflicts = deleted
            .conflicts
            .into_iter()
            .map(|it| (it as usize, s3_error!(OperationAborted, "{conflict}")));
        // A file that is missing, or that was replaced otherwise and has no condition, counts as deleted.
        let has_failed = |it: &usize| found[*it].file.is_some() && has_condition(&wanted[*it]);
        let positions = deleted.not_removed.into_iter().map(|it| it as usize);
        let failed = positions
            .filter(has_failed)
            .map(|it| (it, precondition_failed()));
        // If a file has both errors, the later one counts.
        Ok(conflicts.chain(failed).collect())
    }
}

/// If a copy fails and the client is not to blame, gives the error a code after which clients try again. `has_condition`: the client
/// has named a condition that an existing destination can fail.
fn copy_failed(mut error: S3Error, has_condition: bool) -> S3Error {
    match error.code() {
        // The source has broken off, and not the request.
        S3ErrorCode::IncompleteBody => error.set_code(S3ErrorCode::InternalError),
        S3ErrorCode::PreconditionFailed if !has_condition => {
            let sentence =
                "the file was replaced or deleted during the copy. Nothing was changed: try again";
            return s3_error!(ServiceUnavailable, "{sentence}");
        }
        _ => {}
    }
    error
}

/// What a client hears about a copy.
fn copy_response(is_part: bool, Named { date, etag, .. }: &Named, checksum: &str) -> Response {
    let element = match is_part {
        true => "CopyPartResult",
        false => "CopyObjectResult",
    };
    Xml::response(element, |xml| {
        xml.add_date_and_etag(*date, etag);
        xml.add_checksums(as_header(checksum));
    })
}

/// The bytes that a copy takes out of a file of this size.
fn copied_range(range: &str, size: u64) -> S3Result<std::ops::Range<u64>> {
    let Ok(dto::Range::Int {
        first,
        last: Some(last),
    }) = dto::Range::parse(range)
    else {
        return Err(s3_error!(
            InvalidArgument,
            "the range is written bytes=FIRST-LAST"
        ));
    };
    let outside = || outside_of_file(size);
    (last < size).then(|| first..last + 1).ok_or_else(outside)
}

fn has_condition(wanted: &ObjectIdentifier) -> bool {
    let (etag, date) = (&wanted.e_tag, &wanted.last_modified_time);
    etag.is_some() || date.is_some() || wanted.size.is_some() || names_other_version(wanted)
}

/// The only version that a file has is called `null`.
fn names_other_version(wanted: &ObjectIdentifier) -> bool {
    !matches!(wanted.version_id.as_deref(), None | Some("" | "null"))
}

/// Whether this is the file that a client wants to remove.
fn meets_condition(wanted: &ObjectIdentifier, file: &File) -> bool {
    let (etag, date) = (wanted.e_tag.as_ref(), wanted.last_modified_time.as_ref());
    let size = wanted.size.map(u64::try_from);
    etag.is_none_or(|it| ["*", &file.etag].contains(&it.value()))
        && date.is_none_or(|it| *it == dto::Timestamp::from(whole_seconds(file.date)))
        && size.is_none_or(|it| it == Ok(file.size))
        && !names_other_version(wanted)
}
