//! The operations of S3, for clients that know nothing of this cluster. Whatever is not here answers `NotImplemented`.
//!
//! The library verifies signatures (those of version 2 only in forms), and takes bodies out of their chunks. Then [`Node::answer`]
//! says which function answers.

mod access;
mod checks;
mod chunks;
mod conditions;
mod copying;
mod deleting;
mod finding;
mod form_fields;
mod forms;
mod headers;
mod lists;
mod presigned;
mod replication;
mod request;
mod service;
mod settings;
mod spelling;
mod storing;
mod unsupported;
mod uploads;
mod version_2;
mod writing;
mod xml;

use axum::http::{Extensions, HeaderMap, Method, StatusCode, Uri};
use defish_core::model::{Order, Role, Why};
use s3s::route::S3Route;
use s3s::{Body, S3Error, S3ErrorCode as Code, S3Request, S3Response, S3Result, s3_error};

pub use self::{lists::UNRESERVED, request::Request, service::Service};
pub use self::{storing::PIECE_BYTES, xml::iso_date};
use crate::{index::IndexError, node::Node, page};
use conditions::Conditions;
use headers::{set, with_header};
use request::Response;
use uploads::upload_of;

/// The region that clients are told. They may sign for any other name of small letters, digits and hyphens.
pub const REGION: &str = "us-east-1";

/// The answer to a DELETE has this header if there was no such file. S3 itself does not tell that.
pub const WAS_MISSING: &str = "x-defish-was-missing";

/// What a client hears if the log does not count enough of the nodes that have taken its bytes.
const TOO_FEW_HOLDERS: &str = "too few running nodes have the bytes, probably because nodes have just joined or restarted, or are \
    leaving. Nothing was stored: try again. If this lasts, `defish status` says what to do";

#[async_trait::async_trait]
impl S3Route for Node {
    /// Forms are left to the library.
    fn is_match(&self, method: &Method, _: &Uri, headers: &HeaderMap, _: &mut Extensions) -> bool {
        !service::is_form(method, headers)
    }

    /// [`Node::answer`] does that: it knows what is asked. The library would refuse signatures of version 2, which it does not see.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, request: S3Request<Body>) -> Response {
        self.answer(request).await.map_err(xml::replace_forbidden)
    }
}

impl Node {
    /// Routes an S3 request to its operation, after it has checked that the caller's access key allows it. The signature is
    /// verified already. The operation depends on the method, on whether the URL names a file (an object) or only a bucket, and
    /// on the query parameters. `index.append` commits a command to the file index through Raft.
    async fn answer(&self, request: S3Request<Body>) -> Response {
        let mut request = Request::new(request)?;
        if request.http.uri.path() == page::ABOUT {
            return page::about(self, &request).await;
        }
        let (method, is_file) = (request.http.method.clone(), !request.key.is_empty());
        // The answer to an operation that is not supported.
        let not_implemented = || Err(s3_error!(NotImplemented, "there is nothing like that here"));
        if request.bucket.is_empty() {
            return match method {
                Method::GET => request.list_in_turn(|| self.list_buckets(&request)).await,
                _ => not_implemented(),
            };
        }
        let (needed, bucket) = (needed_role(&method, is_file), &request.bucket);
        let allowed = self.authorize(&request.http, needed, bucket, &request.key);
        let mut path = allowed.await?;
        unsupported::check_request(&request)?;
        match (method.as_str(), is_file) {
            ("PUT", _) if request.has("acl") => return self.put_acl(&request, path).await,
            ("PUT", false) => return self.make_bucket(&mut request, path).await,
            ("PUT", true) => return self.put(request, path).await,
            _ => {}
        }
        // All other operations begin with this query. It fails if the key was revoked, or if the bucket does not exist.
        let found = self.find(&mut path).await?;
        let mut no_content = S3Response::with_status(Body::empty(), StatusCode::NO_CONTENT);
        // Such as `?policy` or `?tagging`.
        if let Some(setting) = settings::asked_for(&request) {
            return settings::answer(setting, is_file.then_some(found));
        }
        match (method.as_str(), is_file) {
            ("GET", false) => request.list_in_turn(|| self.list_names(&request)).await,
            ("HEAD", false) => Ok(with_header("x-amz-bucket-region", REGION)),
            ("DELETE", false) => {
                self.index.append(Order::RemoveBucket(path)).await?;
                Ok(no_content)
            }
            ("POST", false) if request.has("delete") => self.delete_many(&mut request, path).await,
            ("GET", true) if request.has("uploadId") => self.list_parts(&request, path).await,
            ("GET" | "HEAD", true) if request.has("attributes") => {
                let reading = self.begin_reading(&path, found, Conditions::of(&request))?;
                self.get_attributes(&request, reading).await
            }
            ("GET" | "HEAD", true) => self.get_file(&request, &path, found).await,
            ("POST", true) if request.has("uploads") => self.begin_upload(&request, path).await,
            ("POST", true) if request.has("uploadId") => self.complete(&mut request, path).await,
            ("DELETE", true) if request.has("uploadId") => {
                let upload = upload_of(&request, path)?;
                self.index.append(Order::Abort(upload)).await?;
                Ok(no_content)
            }
            ("DELETE", true) => {
                if found.file.is_none() {
                    set(&mut no_content.headers, WAS_MISSING, "true");
                }
                self.delete_one(&request, path, found.file).await?;
                Ok(no_content)
            }
            _ => not_implemented(),
        }
    }
}

/// The least role with which a key may use this method on a file, or on a bucket. A POST to a bucket deletes files. For a PUT
/// to a bucket, [`Node::make_bucket`] has a check of its own.
fn needed_role(method: &Method, is_file: bool) -> Role {
    match (method.as_str(), is_file) {
        ("GET" | "HEAD", _) => Role::Reader,
        ("POST" | "PUT", _) | (_, true) => Role::Writer,
        _ => Role::Admin,
    }
}

impl From<IndexError> for S3Error {
    /// Converts an error of the file index, which is replicated by Raft, to the S3 error code that clients expect. Clients retry after
    /// `ServiceUnavailable`.
    fn from(error: IndexError) -> S3Error {
        let code = match &error {
            // Nothing was changed.
            IndexError::NoAnswer(_) => Code::ServiceUnavailable,
            // The command may or may not have been executed.
            IndexError::Unknown(_) => Code::InternalError,
            IndexError::Refused(refusal) => match refusal.why() {
                Why::NoSuchBucket => Code::NoSuchBucket,
                Why::BucketExists => Code::BucketAlreadyOwnedByYou,
                Why::BucketNotEmpty => Code::BucketNotEmpty,
                Why::NoSuchFile => Code::NoSuchKey,
                Why::Precondition => Code::PreconditionFailed,
                Why::NoSuchUpload => Code::NoSuchUpload,
                Why::InvalidPart => Code::InvalidPart,
                Why::InvalidPartOrder => Code::InvalidPartOrder,
                Why::PartTooSmall => Code::EntityTooSmall,
                // The log's own sentence advises to start more stores, which seldom helps. It must stay: nodes compare their answers.
                Why::TooFewHolders => return s3_error!(ServiceUnavailable, "{TOO_FEW_HOLDERS}"),
                // A retry can succeed: the idempotency key has expired, a node has restarted, or the bucket was created anew meanwhile.
                Why::TicketEnded | Why::Outdated => Code::ServiceUnavailable,
                // Nodes store their refusals, so this one cannot get a reason of its own.
                Why::TooLarge if refusal.sentence.contains("metadata") => Code::MetadataTooLarge,
                Why::TooLarge => Code::EntityTooLarge,
                Why::InvalidBucketName => Code::InvalidBucketName,
                Why::Revoked => Code::InvalidAccessKeyId,
                Why::InvalidName | Why::Other => Code::InvalidArgument,
            },
        };
        S3Error::with_message(code, error.to_string())
    }
}
