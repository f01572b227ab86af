//! `defish delete`

use anyhow::Result;
use axum::http::{Method, StatusCode};

use super::remote::{Remote, expect, split_name};
use super::retry::retry;
use crate::s3::WAS_MISSING;

/// Removes a file. As in S3, a missing one is no error. But this function warns, because the caller may have meant a folder.
pub async fn run(s3: &Remote, remote: &str) -> Result<()> {
    let (bucket, key) = split_name(remote)?;
    let path = format!("{bucket}/{key}");
    let ask = || s3.ask(Method::DELETE, &path, "");
    let answer = retry(async || expect(StatusCode::NO_CONTENT, ask().await?).await).await?;
    // Some clients mark a folder with an empty file whose name ends with a slash.
    let warning = match answer.headers().contains_key(WAS_MISSING) {
        true => "is no file, so nothing was deleted",
        false if key.ends_with('/') => {
            "is a folder, and the files in it stay: only its marker was deleted"
        }
        false => return Ok(()),
    };
    let advice = "For a folder or a pattern, use `aws s3 rm --recursive`";
    output::complain(format_args!("{remote:?} {warning}. {advice}"));
    Ok(())
}
