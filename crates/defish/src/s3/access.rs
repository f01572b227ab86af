//! Who may do what.
//!
//! Signatures and roles are checked with the keys that this node knows, which costs no call to other nodes. But the node may not have
//! heard yet that a key was revoked. So each [`Path`] names the key, and the index checks it again in the linearizable query, or in the
//! command, that the request needs anyway.

use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use defish_core::model::{Key, Keys, Path, Question, Role};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Request, S3Result, s3_error};

use super::request::params;
use crate::node::Node;

#[async_trait::async_trait]
impl S3Auth for Node {
    async fn get_secret_key(&self, id: &str) -> S3Result<SecretKey> {
        Ok(self.key(id).await?.secret.into())
    }
}

impl Node {
    /// The key with this id. One that this node does not know may have been made a moment ago, so the log is asked then.
    async fn key(&self, id: &str) -> S3Result<Key> {
        let known = self.index.query_stale(Question::Keys(id.to_owned()));
        match key_among(known.await?, id) {
            Err(_) => self.current_key(id).await,
            found => found,
        }
    }

    /// The key with this id, by a linearizable query: for requests that show no [`Path`] to the index.
    pub async fn current_key(&self, id: &str) -> S3Result<Key> {
        key_among(self.index.query(Question::Keys(id.to_owned())).await?, id)
    }

    /// Authorizes an S3 request, and returns the path of the file `name` in `bucket`, with the access key as its signer. The key must
    /// have at least the role `needed`, and be valid for `bucket`; an empty `bucket` checks only the role. The S3 library has verified
    /// the signature already.
    pub async fn authorize<T>(
        &self,
        request: &S3Request<T>,
        needed: Role,
        bucket: &str,
        name: &str,
    ) -> S3Result<Path> {
        let Some(credentials) = &request.credentials else {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        };
        // Refuses an old signature of version 2, against replay. The library checks the age of version 4.
        check_age(&request.headers)?;
        let key = self.key(&credentials.access_key).await?;
        let is_wrong_bucket = !bucket.is_empty() && !is_for(&key, bucket);
        if key.role() < needed || is_wrong_bucket {
            let sentence = format!(
                "the key of {:?} does not allow this in {bucket:?}",
                key.name
            );
            return Err(s3_error!(AccessDenied, "{sentence}"));
        }
        // These two refuse what is not supported, such as encryption, object versions, or a URL that is presigned for too long.
        check_headers(&request.headers)?;
        check_params(&request.uri)?;
        let mut path = Path::new(bucket, 0, name);
        path.signer = key.id;
        Ok(path)
    }
}

fn key_among(Keys { keys }: Keys, id: &str) -> S3Result<Key> {
    let sentence = || format!("there is no key {id:?}, or it was revoked");
    let key = keys.into_iter().find(|it| it.id == id);
    key.ok_or_else(|| s3_error!(InvalidAccessKeyId, "{}", sentence()))
}

/// Whether a key is for this bucket, too.
pub fn is_for(key: &Key, bucket: &str) -> bool {
    key.bucket.is_empty() || key.bucket == bucket
}

/// Headers that ask for what is not here. If they were ignored, the client would believe that it has it.
const UNSUPPORTED_HEADER_PREFIXES: [&str; 5] = [
    "x-amz-grant-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
    "x-amz-website-redirect-location",
    "x-amz-write-offset-bytes",
];

/// How old a signature may be.
const AGE_MAX: Duration = Duration::from_secs(15 * 60);

/// How long a presigned address is good, as S3 has it.
const SIGNED_SECONDS_MAX: u64 = 7 * 24 * 3600;

/// What every file is, so that it may be asked for.
const PRIVATE_ACLS: [&str; 3] = ["private", "bucket-owner-full-control", "bucket-owner-read"];

/// Refuses a request with a signature of version 2, which begins with `AWS `, if its date is far from this clock, so that nobody can
/// repeat it later. The library checks only the dates of version 4.
fn check_age(headers: &HeaderMap) -> S3Result<()> {
    let text = |name: &str| headers.get(name).and_then(|it| it.to_str().ok());
    if !text("authorization").is_some_and(|it| it.starts_with("AWS ")) {
        return Ok(());
    }
    let date = httpdate::parse_http_date(text("x-amz-date").or(text("date")).unwrap_or_default());
    let date = date.map_err(|_| s3_error!(AccessDenied, "the request has no date"))?;
    // For a date in the future, the error says how far away it is.
    if date.elapsed().unwrap_or_else(|early| early.duration()) > AGE_MAX {
        let sentence = "compare your clock with that of the server";
        return Err(s3_error!(RequestTimeTooSkewed, "{sentence}"));
    }
    Ok(())
}

/// Refuses a request whose headers ask for an S3 feature that is not supported, such as encryption, tags or an ACL that is not
/// private. If such a header were ignored, the client would believe that it has the feature.
fn check_headers(headers: &HeaderMap) -> S3Result<()> {
    for (name, value) in headers {
        let is_unsupported = UNSUPPORTED_HEADER_PREFIXES
            .iter()
            .any(|it| name.as_str().starts_with(it))
            || name == "x-amz-tagging"
            || name == "x-amz-acl" && !PRIVATE_ACLS.iter().any(|it| value == it);
        if is_unsupported {
            let sentence = format!("this store does not know {name}: {value:?}");
            return Err(s3_error!(NotImplemented, "{sentence}"));
        }
        // A condition such as If-Match that is given twice is ambiguous.
        if name.as_str().starts_with("if-") && headers.get_all(name).iter().count() > 1 {
            return Err(s3_error!(InvalidRequest, "{name} is there twice"));
        }
    }
    Ok(())
}

/// Refuses an address that names a version of a file, or that is presigned for too long.
fn check_params(address: &Uri) -> S3Result<()> {
    for (name, value) in params(address) {
        // The only version that a file has is called so.
        if name == "versionId" && value != "null" {
            return Err(s3_error!(NoSuchVersion, "files have no versions here"));
        }
        if name == "X-Amz-Expires" && value.parse().is_ok_and(|it: u64| it > SIGNED_SECONDS_MAX) {
            let sentence = "an address is good for a week at most";
            return Err(s3_error!(AccessDenied, "{sentence}"));
        }
    }
    Ok(())
}
