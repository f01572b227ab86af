//! Who may do what.
//!
//! Signatures and roles are checked with the keys that this node knows, which costs no call to other nodes. But the node may not have
//! heard yet that a key was revoked. So each [`Path`] names the key, and the index checks it again in the linearizable query, or in the
//! command, that the request needs anyway.

use std::collections::BTreeSet;

use defish_core::model::{Key, Keys, Path, Question, Role};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Request, S3Result, s3_error};

use super::conditions::is_condition_or_source;
use super::request::Request;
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
        match self.index.local_key(id) {
            Some(key) => Ok(key),
            None => self.current_key(id).await,
        }
    }

    /// The key with this id, by a linearizable query: for requests that show no [`Path`] to the index.
    pub async fn current_key(&self, id: &str) -> S3Result<Key> {
        let Keys { keys } = self.index.query(Question::Keys(id.to_owned())).await?;
        if id.is_empty() || keys.is_empty() {
            let sentence = format!("there is no key {id:?}, or it was revoked");
            return Err(s3_error!(InvalidAccessKeyId, "{sentence}"));
        }
        let sentence = "this node does not know the key yet. Nothing was changed: try again";
        let key = self.index.local_key(id);
        key.ok_or_else(|| s3_error!(ServiceUnavailable, "{sentence}"))
    }

    /// Authorizes an S3 request, and returns the path of the file `name` in `bucket`, with the access key as its signer. The key must
    /// have at least the role `needed`, and be valid for `bucket`; an empty `bucket` checks only the role. The signature is
    /// verified already.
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
        let key = self.key(&credentials.access_key).await?;
        let is_wrong_bucket = !bucket.is_empty() && !is_for(&key, bucket);
        if key.role() < needed || is_wrong_bucket {
            let sentence = format!(
                "the key of {:?} does not allow this in {bucket:?}",
                key.name
            );
            return Err(s3_error!(AccessDenied, "{sentence}"));
        }
        let mut path = Path::new(bucket, 0, name);
        path.signer = key.id;
        Ok(path)
    }
}

/// Whether a key is for this bucket, too.
pub fn is_for(key: &Key, bucket: &str) -> bool {
    key.bucket.is_empty() || key.bucket == bucket
}

/// These need no signature of their own. A signature in a header covers the first two anyway, and CloudFront adds the last.
const MAY_BE_UNSIGNED: [&str; 3] = ["x-amz-content-sha256", "x-amz-date", "x-amz-cf-id"];

/// In the header `Authorization`, the names of the signed headers follow this text.
const SIGNED_HEADERS: &str = "SignedHeaders=";

/// Whether the request's signature of version 4 covers the header `name`. `None`: it has no such signature.
pub fn is_signed(request: &Request, name: &str) -> Option<bool> {
    let names = match request.has("X-Amz-Signature") {
        true => request.param("X-Amz-SignedHeaders"),
        false => request
            .header("authorization")?
            .split_once(SIGNED_HEADERS)?
            .1
            .split(',')
            .next()?,
    };
    Some(names.split(';').any(|it| it.eq_ignore_ascii_case(name)))
}

/// Refuses a header `x-amz-...` that a signature of version 4 does not cover, as S3 does. Version 2 covers them all.
///
/// Whoever gets a presigned address, or signed headers, may add headers. With `x-amz-copy-source`, for example, the right to one
/// upload would copy any file that the key can read.
pub fn check_headers_signed(request: &Request) -> S3Result<()> {
    // Another list must not hide the one that the library has verified.
    let authorization = request.header("authorization").unwrap_or_default();
    if authorization.matches(SIGNED_HEADERS).count() > 1 {
        return Err(s3_error!(AccessDenied, "SignedHeaders is there twice"));
    }
    for (name, value) in &request.http.headers {
        let name = name.as_str();
        let must_be_signed = name.starts_with("x-amz-") && !MAY_BE_UNSIGNED.contains(&name);
        // The signature covers all parameters of the address.
        let is_same = |it: &(String, String)| it.0.eq_ignore_ascii_case(name) && *value == it.1;
        if must_be_signed
            && is_signed(request, name) == Some(false)
            && !request.params.iter().any(is_same)
        {
            return Err(s3_error!(AccessDenied, "the header {name} is not signed"));
        }
    }
    Ok(())
}

/// Whether the header `name` decides which bytes a request reads or writes.
fn is_deciding(name: &str) -> bool {
    is_condition_or_source(name) || ["range", "x-amz-metadata-directive"].contains(&name)
}

/// Refuses what the library does not notice when it verifies a signature: a parameter or a content type that is there twice, headers
/// that are no text, and [deciding](is_deciding) headers in another spelling. Whoever has a presigned address or a form could send them.
pub fn check_unambiguous(request: &Request) -> S3Result<()> {
    let (headers, params) = (&request.http.headers, &request.params);
    let names = BTreeSet::from_iter(params.iter().map(|it| &it.0));
    if names.len() < params.len() || headers.get_all("content-type").iter().count() > 1 {
        let sentence = "a parameter or the content type is there twice";
        return Err(s3_error!(InvalidArgument, "{sentence}"));
    }
    for (name, value) in headers {
        let Ok(text) = str::from_utf8(value.as_bytes()) else {
            return Err(s3_error!(InvalidArgument, "{name} must be UTF-8"));
        };
        // The library joins repeated headers with a comma, and trims all spaces of Unicode. This program does neither.
        let is_rare_space = |it: char| it.is_whitespace() && !it.is_ascii();
        if is_deciding(name.as_str())
            && (headers.get_all(name).iter().count() > 1 || text.contains(is_rare_space))
        {
            let sentence = format!("{name} is there twice, or has a space that is not ASCII");
            return Err(s3_error!(InvalidArgument, "{sentence}"));
        }
    }
    Ok(())
}
