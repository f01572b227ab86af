//! What other stores have for each bucket and each file, and what is the same for all here: policies, tags, versions and more.

use axum::body::HttpBody as _;
use axum::http::{Method, StatusCode};
use defish_core::model::{Found, Path};
use s3s::{Body, S3Error, S3ErrorCode, S3Response, s3_error};

use super::request::{Request, Response};
use super::xml::Xml;
use crate::node::Node;

/// Each with its answer. Terraform asks for nearly all of it. An answer that does not begin with `<` is the code with which S3 says that
/// there is none.
const FIXED_ANSWERS: [(&str, &str); 21] = [
    ("accelerate", "<AccelerateConfiguration/>"),
    (
        "acl",
        "<AccessControlPolicy><Owner><ID>defish</ID><DisplayName>defish</DisplayName></Owner><AccessControlList><Grant>\
         <Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\"><ID>defish</ID>\
         <DisplayName>defish</DisplayName></Grantee><Permission>FULL_CONTROL</Permission></Grant></AccessControlList>\
         </AccessControlPolicy>",
    ),
    ("cors", "NoSuchCORSConfiguration"),
    (
        "encryption",
        "ServerSideEncryptionConfigurationNotFoundError",
    ),
    ("legal-hold", "NoSuchObjectLockConfiguration"),
    ("lifecycle", "NoSuchLifecycleConfiguration"),
    ("location", "<LocationConstraint/>"),
    ("logging", "<BucketLoggingStatus/>"),
    ("notification", "<NotificationConfiguration/>"),
    ("object-lock", "ObjectLockConfigurationNotFoundError"),
    ("ownershipControls", "OwnershipControlsNotFoundError"),
    ("policy", "NoSuchBucketPolicy"),
    ("policyStatus", "NoSuchBucketPolicy"),
    ("publicAccessBlock", "NoSuchPublicAccessBlockConfiguration"),
    ("replication", "ReplicationConfigurationNotFoundError"),
    (
        "requestPayment",
        "<RequestPaymentConfiguration><Payer>BucketOwner</Payer></RequestPaymentConfiguration>",
    ),
    ("retention", "NoSuchObjectLockConfiguration"),
    ("tagging", "NoSuchTagSet"),
    ("torrent", "NoSuchKey"),
    ("versioning", "<VersioningConfiguration/>"),
    ("website", "NoSuchWebsiteConfiguration"),
];

/// The row of [`FIXED_ANSWERS`] that a request asks for, if any. A HEAD always asks about the bucket or the file itself.
pub fn asked_for(request: &Request) -> Option<(&'static str, &'static str)> {
    let setting = FIXED_ANSWERS.into_iter().find(|it| request.has(it.0));
    setting.filter(|_| request.http.method == Method::GET)
}

/// Answers a request for a setting of a bucket, or of the file that was looked for.
pub fn answer((name, answer): (&str, &str), of_file: Option<Found>) -> Response {
    let answer = match of_file {
        Some(Found { file: None, .. }) => {
            return Err(s3_error!(NoSuchKey, "there is no such file"));
        }
        // Without tags, S3 gives an empty set for a file, but an error for a bucket. The table has the answer for a bucket.
        Some(_) if name == "tagging" => "<Tagging><TagSet/></Tagging>",
        _ => answer,
    };
    // The table has either XML, or the code of the error that says that there is no such setting.
    if answer.starts_with('<') {
        return Xml(answer.to_owned()).into_response();
    }
    let code = S3ErrorCode::from_bytes(answer.as_bytes()).unwrap_or(S3ErrorCode::NoSuchKey);
    let mut error = S3Error::with_message(code, "there is none, and there can be none here");
    error.set_status_code(StatusCode::NOT_FOUND);
    Err(error)
}

impl Node {
    /// Answers a request to make a bucket or a file private. All of them are private, so nothing changes. The caller has checked the
    /// value of `x-amz-acl`.
    pub async fn put_acl(&self, request: &Request, mut path: Path) -> Response {
        let has_body = request.http.input.size_hint().exact() != Some(0);
        if has_body || request.header("x-amz-acl").is_none() {
            let sentence = "this store cannot PUT ?acl, and nothing was changed: it takes only the header x-amz-acl: private";
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        if self.find(&mut path).await?.file.is_none() && !path.key.is_empty() {
            return Err(s3_error!(NoSuchKey, "there is no such file"));
        }
        Ok(S3Response::new(Body::empty()))
    }
}
