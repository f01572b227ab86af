//! What other stores have for each bucket and each file, and what is the same for all here: policies, tags, versions and more.

use axum::http::{Method, StatusCode};
use s3s::{Body, S3Error, S3ErrorCode, S3Response, S3Result, s3_error};

use super::request::Request;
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

/// What cannot even be asked for.
const UNSUPPORTED_SETTINGS: &str =
    "analytics intelligent-tiering inventory metadataTable metrics session";

impl Node {
    /// Answers an S3 request for a setting of a bucket or a file, such as `?policy` or `?tagging`. Settings cannot be changed: the
    /// table [`FIXED_ANSWERS`] has a fixed answer for each, and `UNSUPPORTED_SETTINGS` lists those that cannot even be read. Returns
    /// `None` if the request is not about a setting.
    pub async fn answer_setting(&self, request: &Request) -> S3Result<Option<S3Response<Body>>> {
        let setting = FIXED_ANSWERS.iter().find(|(name, _)| request.has(name));
        let is_change = setting.is_some() && request.http.method != Method::GET;
        if is_change
            || UNSUPPORTED_SETTINGS
                .split(' ')
                .any(|name| request.has(name))
        {
            let sentence = "the file store has no such setting, and nothing was changed";
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        let Some(&(name, mut answer)) = setting else {
            return Ok(None);
        };
        // These lookups fail if the bucket or the file does not exist.
        if request.key.is_empty() {
            self.path(&request.bucket, "").await?;
        } else {
            self.file_of(request).await?;
            // Without tags, S3 gives an empty set for a file, but an error for a bucket. The table has the answer for a bucket.
            if name == "tagging" {
                answer = "<Tagging><TagSet/></Tagging>";
            }
        }
        // The table has either XML, or the code of the error that says that there is no such setting.
        if answer.starts_with('<') {
            return Xml(answer.to_owned()).into_response().map(Some);
        }
        let code = S3ErrorCode::from_bytes(answer.as_bytes()).unwrap_or(S3ErrorCode::NoSuchKey);
        let mut error = S3Error::with_message(code, "there is none, and there can be none here");
        error.set_status_code(StatusCode::NOT_FOUND);
        Err(error)
    }
}
