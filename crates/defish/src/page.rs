//! The page for browsers: its files, and the one question that it cannot ask by S3. For all else it is a client of S3 like any other.
//!
//! Its addresses begin with `/_page/`. No bucket can have that name.

use std::collections::BTreeSet;

use axum::{extract::Request, response::Response};
use defish_core::model::Role;
use s3s::{Body, S3Response, S3Result, s3_error};
use wire::web_pages::{STYLE, page_file};

use crate::{health::Health, index::part_ids, node::Node, s3};

/// The path of [`about`]. It is no parameter of a file, because signatures of version 2 do not cover unknown parameters: whoever has a
/// shared address could add one.
pub const ABOUT: &str = "/_page/about";

/// The file of the page that `request` asks for, if any. For a client of S3, `/` stays the list of buckets: it signs in a header or in
/// the query string, or it does not ask for HTML.
pub fn file_for(request: &Request) -> Option<Response> {
    let (headers, uri) = (request.headers(), request.uri());
    let accepted = headers.get("accept").and_then(|it| it.to_str().ok());
    let is_unsigned = !headers.contains_key("authorization") && uri.query().is_none();
    let is_visit = is_unsigned && accepted.is_some_and(|it| it.contains("text/html"));
    Some(match (request.method().as_str(), uri.path()) {
        ("GET", "/") if is_visit => page_file("html", include_str!("page/index.html")),
        ("GET", "/_page/shared.css") => page_file("css", STYLE),
        ("GET", "/_page/files.css") => page_file("css", include_str!("page/files.css")),
        ("GET", "/_page/files.js") => page_file("javascript", include_str!("page/files.js")),
        ("GET", "/_page/s3.js") => page_file("javascript", include_str!("page/s3.js")),
        ("GET", "/_page/sha256.js") => page_file("javascript", include_str!("page/sha256.js")),
        _ => return None,
    })
}

/// Answers [`ABOUT`] in JSON: tells the page about the visitor's key, the health of the store, and the holders of a file.
///
/// Every key hears how many copies are short. Only an admin of all buckets gets all of `defish status`. With the parameters `bucket`
/// and `key`, the answer has the size, the date and the holders of that file, if the caller may read it.
pub async fn about(node: &Node, request: &s3::Request) -> S3Result<S3Response<Body>> {
    let (bucket, file) = (request.param("bucket"), request.param("key"));
    let allowed = node.authorize(&request.http, Role::Reader, bucket, file);
    let mut path = allowed.await?;
    let key = node.current_key(&path.signer).await?;
    let (health, mut holders) = (Health::query(&node.index).await?, BTreeSet::new());
    let mut size_and_date = None;
    if !bucket.is_empty() {
        let found = node.find(&mut path).await?;
        size_and_date = found.file.as_ref().map(|it| (it.size, it.date));
        let ids = part_ids(found).ok_or_else(|| s3_error!(NoSuchKey))?;
        let parts = node.index.parts(ids).await?;
        holders.extend(parts.into_values().flat_map(|it| it.holders));
    }
    let stores = health.stores.iter();
    let holding = stores.filter(|it| holders.contains(&it.store));
    let answer = serde_json::json!({
        "name": key.name, "role": format!("{:?}", key.role()).to_lowercase(), "bucket": key.bucket,
        "holders": Vec::from_iter(holding.map(|it| (&it.node, it.is_away))),
        "size_and_date": size_and_date, "copies_short": health.copies_short,
        "health": (key.role() == Role::Admin && key.bucket.is_empty()).then_some(&health),
    });
    Ok(S3Response::new(answer.to_string().into()))
}
