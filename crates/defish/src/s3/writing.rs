//! Answers a PUT, which makes a bucket or brings a file.

use defish_core::limits::PARTS;
use defish_core::model::{Found, Order, Path, Question, Reply, Role, Why};
use s3s::s3_error;

use super::checks::{Checks, checksum_headers};
use super::headers::{headers_to_keep, set, with_header};
use super::request::{Request, Response, upload_id};
use super::storing::Put;
use crate::node::Node;

/// The condition of a larger PUT is checked before its bytes come. For a smaller one, that query would cost more than the bytes.
const EARLY_CONDITION_BYTES: u64 = 1 << 20;

impl Node {
    /// Answers S3's CreateBucket: commits a Raft command that makes the bucket. It is no error if the bucket exists already.
    pub async fn make_bucket(&self, request: &mut Request, path: Path) -> Response {
        // The body may name a region, which is not used. Any other body, or a copy, is a file that would be lost.
        let body = request.body().await?;
        let body = String::from_utf8_lossy(&body);
        let is_file = !body.trim().is_empty() && !body.contains("CreateBucketConfiguration");
        if is_file || request.header("x-amz-copy-source").is_some() {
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
        let mut bucket = path.clone();
        bucket.key.clear(); // The old file is not needed, and may have 10,000 parts.
        let source = request.header("x-amz-copy-source");
        let known = match source {
            // This node's state is enough to find the bucket, and saves a call: the command checks the bucket and the key again.
            None => self.index.query_stale(Question::Find(bucket)).await,
            // A copy looks into the bucket before it sends its command.
            Some(_) => self.index.query(Question::Find(bucket)).await,
        };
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
        if let Some(source) = source {
            return self.copy(&request, source, put).await;
        }
        // With the encoding `aws-chunked`, this header has the size of the data without the framing of the chunks.
        let decoded_length = request.parse_header("x-amz-decoded-content-length")?;
        let size = decoded_length.or(request.parse_header("content-length")?);
        let missing = || s3_error!(MissingContentLength, "say how many bytes come");
        put.file.size = size.ok_or_else(missing)?;
        let (is_part, mut kind_of_upload) = (put.upload != 0, String::new());
        if is_part {
            // This also refuses a part for an upload that has ended, before its bytes come.
            kind_of_upload = self.checksum_of_upload(&put).await?;
        } else if put.file.size > EARLY_CONDITION_BYTES {
            self.check_condition_early(&request, put.path.clone())
                .await?;
        }
        request.wait_for_turn(put.file.size).await?;
        let mut checks = Checks::new(request.http.headers, request.http.trailing_headers);
        // As in S3, such a part gets the kind of checksum that its upload has. Otherwise that of the whole file could not be verified.
        if is_part && !checks.has_checksum() {
            checks.also_compute(&kind_of_upload);
        }
        let (named, checksum) = self.store(put, request.http.input, checks).await?;
        let mut response = with_header("etag", format!("\"{}\"", named.etag));
        for (name, sum) in checksum_headers(&checksum, is_part) {
            set(&mut response.headers, &name, sum);
        }
        Ok(response)
    }
}
