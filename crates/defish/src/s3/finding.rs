//! Finds the bucket or the file that a request names, and answers GET and HEAD.

use axum::http::{HeaderMap, Method, StatusCode};
use defish_core::model::{Found, Path, Question};
use s3s::{Body, S3Error, S3Response, S3Result, dto, s3_error};

use super::access::is_signed;
use super::checks::{CHECKSUM_TYPE, as_header};
use super::conditions::Conditions;
use super::headers::{checksums, describe, encode_metadata, set};
use super::request::{Request, Response};
use crate::{index::IndexError, node::Node, reading::Reading};

impl Node {
    /// Looks up a path by a linearizable query, and notes in it the creation of the bucket. So what the request changes later is refused
    /// if the bucket was made anew since.
    pub async fn find(&self, path: &mut Path) -> S3Result<Found> {
        let found: Found = self.index.query(Question::Find(path.clone())).await?;
        path.created = found.created;
        Ok(found)
    }

    /// The file that was found at a path, if it meets the conditions that the client has `asked` for.
    pub fn begin_reading(&self, path: &Path, found: Found, asked: Conditions) -> S3Result<Reading> {
        let (key, bucket) = (&path.key, &path.bucket);
        let missing = || s3_error!(NoSuchKey, "there is no file {key:?} in {bucket:?}");
        let reading = Reading::new(self, format!("{bucket}/{key}"), found).ok_or_else(missing)?;
        asked.check_read(&reading.file)?;
        Ok(reading)
    }

    /// Answers a GET or a HEAD of a file, or of some of its bytes. Both have the same headers, and a GET also has the bytes.
    pub async fn get_file(&self, request: &Request, path: &Path, found: Found) -> Response {
        let mut reading = self.begin_reading(path, found, Conditions::of(request))?;
        // The file's metadata: ETag, date, content type and so on.
        let mut headers = describe(&reading.file, &request.params);
        encode_metadata(&mut headers, request.header("user-agent").unwrap_or(""));
        // Narrows `reading.range` if the request has a `Range` header or a `partNumber`.
        let is_partial = self
            .select_bytes(request, &mut reading, &mut headers)
            .await?;
        let (start, end, size) = (reading.range.start, reading.range.end, reading.file.size);
        set(&mut headers, "content-length", (end - start).to_string());
        if is_partial {
            // The end of an HTTP range is inclusive.
            let range = format!("bytes {start}-{}/{size}", end.saturating_sub(1));
            set(&mut headers, "content-range", range);
        }
        let mut response = S3Response::with_headers(Body::empty(), headers);
        response.status = is_partial.then_some(StatusCode::PARTIAL_CONTENT);
        if request.http.method == Method::GET {
            request.wait_for_turn(size).await?;
            response.output = download(reading).await?;
        }
        Ok(response)
    }

    /// For an S3 GET or HEAD: narrows `reading.range`, at first the whole file, to one part of a multipart upload (`partNumber`) or to
    /// the `Range` header. If the client asks for checksums, adds those of the selected bytes to the response's `headers`. Returns
    /// whether the response is partial (206). As in S3, a header with several ranges, or a malformed one, selects the whole file.
    async fn select_bytes(
        &self,
        request: &Request,
        reading: &mut Reading,
        headers: &mut HeaderMap,
    ) -> S3Result<bool> {
        let (size, parts_count) = (reading.file.size, reading.file.parts);
        let (mut checksum_headers, mut is_partial) = (checksums(&reading.file), false);
        // A client that resumes a download sends the ETag or the date that it saw first. If the file has changed, it gets all of it.
        let is_same_file = (request.http.headers.get("if-range"))
            .is_none_or(|it| it == headers["etag"] || it == headers["last-modified"]);
        let signed = |name| is_signed(request, name) == Some(true);
        if !is_same_file && signed("range") && !signed("if-range") {
            let sentence =
                "the file is not the one in If-Range, and the signature allows only a range of it";
            return Err(s3_error!(AccessDenied, "{sentence}"));
        }
        // The library would take the malformed `bytes=-` for the last 0 bytes.
        let range = request.header("range");
        let range = range.filter(|it| is_same_file && *it != "bytes=-");
        if request.has("partNumber") && range.is_some() {
            let sentence = "name a part or a range, not both";
            return Err(s3_error!(InvalidRequest, "{sentence}"));
        } else if request.has("partNumber") {
            let number = request.number_or("partNumber", 0)? as usize;
            // Clients count parts from 1 on.
            let part = number.checked_sub(1).and_then(|it| reading.parts.get(it));
            let missing = || s3_error!(InvalidPart, "the file has no part {number}");
            let (id, range) = part.ok_or_else(missing)?.clone();
            // The last part may be empty, and `Content-Range` cannot name an empty range.
            (is_partial, reading.range) = (!range.is_empty(), range);
            // `parts_count` is 0 for a file from a single PUT, whose part 1 is the whole file.
            if parts_count > 0 {
                set(headers, "x-amz-mp-parts-count", parts_count.to_string());
                // The checksum of the part replaces that of the whole file.
                let record = self.index.parts(vec![id]).await?.remove(&id);
                checksum_headers.retain(|name, _| name == CHECKSUM_TYPE);
                checksum_headers.extend(record.and_then(|it| as_header(&it.checksum)));
            }
        } else if let Ok(range) = dto::Range::parse(range.unwrap_or_default()) {
            let outside = |_| outside_of_file(size);
            // The last bytes of an empty file are the whole file: `Content-Range` cannot name an empty range.
            (reading.range, is_partial) = (range.check(size).map_err(outside)?, size > 0);
            // No checksum is stored for an arbitrary range.
            checksum_headers.clear();
        }
        if request.http.headers.contains_key("x-amz-checksum-mode") {
            checksum_headers
                .iter()
                .for_each(|(name, sum)| set(headers, name, sum));
        }
        Ok(is_partial)
    }
}

/// The answer 416 to a range that a file of this size does not have.
pub fn outside_of_file(size: u64) -> S3Error {
    let mut error = s3_error!(InvalidRange, "the file has {size} bytes");
    // These replace the headers that the library gives an error.
    let mut headers = HeaderMap::new();
    set(&mut headers, "content-type", "application/xml");
    set(&mut headers, "content-range", format!("bytes */{size}"));
    error.set_headers(headers);
    error
}

/// The bytes of a file. If no store gives them, the error is never "no such key": a client that hears that might write the file anew.
pub async fn download(reading: Reading) -> S3Result<Body> {
    let body = reading.into_body().await;
    match body.map_err(|it| it.downcast::<IndexError>()) {
        Ok(body) => Ok(Body::http_body_unsync(body)),
        Err(Ok(of_index)) => Err(of_index.into()),
        Err(Err(error)) => {
            tracing::error!("a download was refused: {error:#}");
            let comfort = "A store that does not answer may still have a good copy: see `defish status`. \
                If all answer, see \"Damaged files\" in crates/defish/RESCUE.md";
            Err(s3_error!(InternalError, "{error:#}. {comfort}"))
        }
    }
}
