//! Copies a file, or some of its bytes, within the store.

use defish_core::model::{Headers, Named, Order, ReplaceHeaders, Role};
use s3s::{S3Error, S3ErrorCode, S3Result, dto, s3_error};

use super::checks::{CHECKSUM_TYPE, Checks, checksum_headers};
use super::conditions::Conditions;
use super::finding::{download, outside_of_file};
use super::request::{Request, Response, split_path};
use super::{headers::checksums, storing::Put, xml::Xml};
use crate::{checksum::CHECKSUM_PREFIX, node::Node};

impl Node {
    /// Answers S3's CopyObject and UploadPartCopy: reads the file `source`, and stores its bytes again at the destination `put`. There
    /// are three cases. A copy of a file onto itself only replaces its headers, unless the client asks for a new checksum. A part of a
    /// multipart upload (`put.upload` is not 0) may take a range of the source. Any other copy gets the source's headers, unless the
    /// client gives new ones.
    pub async fn copy(&self, request: &Request, source: &str, mut put: Put) -> Response {
        let (from, "null") = source.split_once("?versionId=").unwrap_or((source, "null")) else {
            return Err(s3_error!(NoSuchVersion, "files have no versions here"));
        };
        // As in S3, a plus sign stands for a space here.
        let (bucket, key) = split_path(&from.replace('+', " "));
        let allowed = self.authorize(&request.http, Role::Reader, &bucket, &key);
        let mut from = allowed.await?;
        let found = self.find(&mut from).await?;
        let mut source = self.begin_reading(&from, found, Conditions::of_source(request))?;

        let header = |name| request.header(name).map(|it| it.to_lowercase());
        let has_new_headers = header("x-amz-metadata-directive") == Some("replace".into());
        let mut algorithm = header("x-amz-checksum-algorithm");
        let (is_part, old_sums) = (put.upload != 0, checksums(&source.file));
        // The source's kind of checksum is the end of the name of its header.
        let old_algorithm = old_sums.keys().find(|it| *it != CHECKSUM_TYPE);
        let old_algorithm = old_algorithm.map(|it| it.replace(CHECKSUM_PREFIX, ""));
        let is_in_place = !is_part && from == put.path;
        let explain = |error| copy_failed(error, is_in_place);
        if is_in_place {
            // Only this check answers 412. If the file changes after it, the client gets 503, and its next attempt is checked here.
            Conditions::of(request).check_write(&source.file)?;
            if has_new_headers && (algorithm.is_none() || algorithm == old_algorithm) {
                // The bytes stay the same, so their checksums stay too.
                put.file.headers.extend(old_sums.clone());
                let replaced = self.replace_headers(source.file.id, put).await;
                return copy_response(false, &replaced.map_err(explain)?, old_sums);
            }
            if algorithm.is_none() {
                let sentence = "a file can be copied to itself only with other metadata, or for a new checksum";
                return Err(s3_error!(InvalidRequest, "{sentence}"));
            }
            // The old bytes and headers must not replace what somebody writes meanwhile.
            (put.condition.is, put.condition.date) = (source.file.etag.clone(), source.file.date);
        }
        if is_part {
            if let Some(range) = request.header("x-amz-copy-source-range") {
                source.range = copied_range(range, source.file.size)?;
            }
            if algorithm.is_none() {
                algorithm = Some(self.checksum_of_upload(&put).await?).filter(|it| !it.is_empty());
            }
        } else if !has_new_headers {
            // Take the source's headers without its checksums, which are computed again below.
            put.file.headers = std::mem::take(&mut source.file.headers);
            (put.file.headers).retain(|it, _| !it.starts_with(CHECKSUM_PREFIX));
        }
        put.file.size = source.range.end - source.range.start;
        let mut checks = Checks::default();
        checks.also_compute(&algorithm.or(old_algorithm).unwrap_or_default());
        request.wait_for_turn(source.file.size).await?;
        let stored = self.store(put, download(source).await?, checks).await;
        let (named, checksum) = stored.map_err(explain)?;
        copy_response(is_part, &named, checksum_headers(&checksum, is_part))
    }

    /// Gives the file with this `id` the headers of `put`, if it is still at that path.
    async fn replace_headers(&self, id: u64, put: Put) -> S3Result<Named> {
        let command = Order::ReplaceHeaders(ReplaceHeaders {
            path: put.path,
            condition: put.condition,
            id,
            headers: put.file.headers,
        });
        Ok(self.index.append_once(command).await?)
    }
}

/// If a copy fails and the client is not to blame, gives the error a code after which clients try again. `is_in_place`: it is a copy
/// of a file onto itself.
fn copy_failed(mut error: S3Error, is_in_place: bool) -> S3Error {
    match error.code() {
        // The source has broken off, and not the request.
        S3ErrorCode::IncompleteBody => error.set_code(S3ErrorCode::InternalError),
        S3ErrorCode::PreconditionFailed if is_in_place => {
            let sentence =
                "somebody has changed the file during the copy. Nothing was stored: try again";
            return s3_error!(ServiceUnavailable, "{sentence}");
        }
        _ => {}
    }
    error
}

/// What a client hears about a copy.
fn copy_response(is_part: bool, Named { date, etag, .. }: &Named, sums: Headers) -> Response {
    let element = match is_part {
        true => "CopyPartResult",
        false => "CopyObjectResult",
    };
    Xml::response(element, |xml| {
        xml.add_date_and_etag(*date, etag);
        xml.add_checksums(sums);
    })
}

/// The bytes that a copy takes out of a file of this size.
fn copied_range(range: &str, size: u64) -> S3Result<std::ops::Range<u64>> {
    let malformed = || s3_error!(InvalidArgument, "the range is written bytes=FIRST-LAST");
    let Ok(dto::Range::Int { first, last }) = dto::Range::parse(range) else {
        return Err(malformed());
    };
    let last = last.ok_or_else(malformed)?;
    let outside = || outside_of_file(size);
    (last < size).then(|| first..last + 1).ok_or_else(outside)
}
