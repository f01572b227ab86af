//! `defish delete`

use anyhow::Result;
use axum::http::{Method, StatusCode};

use super::remote::{Remote, expect, split_name};
use super::retry::retry;

/// Removes a file.
pub async fn run(s3: &Remote, remote: &str) -> Result<()> {
    let (bucket, key) = split_name(remote)?;
    let path = format!("{bucket}/{key}");
    let ask = || s3.ask(Method::DELETE, &path, "");
    retry(async || expect(StatusCode::NO_CONTENT, ask().await?).await.map(drop)).await
}
