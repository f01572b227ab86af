//! Decides which failed requests of the command line are sent again, and when.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use super::transfer::show_progress;

/// The pause before each further attempt.
const PAUSE_SECONDS: [u64; 4] = [1, 2, 4, 8];

/// A failure that may be over soon. All other errors are final.
#[derive(Debug, thiserror::Error)]
pub enum Temporary {
    /// The node has refused the request for now, and has changed nothing.
    #[error("{0}")]
    Unavailable(String),
    /// The node or the connection to it has failed. The request may have been carried out.
    #[error("{0}")]
    InDoubt(String),
}

/// Repeats a request while the node says that it has changed nothing. After any other failure, a second PUT or DELETE could
/// replace or remove the file that somebody else has written meanwhile.
pub async fn retry<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    retry_while(|it| matches!(it, Temporary::Unavailable(_)), attempt).await
}

/// Repeats a request that does no harm if it is carried out twice.
pub async fn retry_idempotent<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    retry_while(|_| true, attempt).await
}

async fn retry_while<T>(
    may_repeat: impl Fn(&Temporary) -> bool,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    for seconds in PAUSE_SECONDS {
        match attempt().await {
            Err(error) if error.downcast_ref().is_some_and(&may_repeat) => {
                show_progress("");
                output::complain(format_args!("trying again in {seconds} s: {error:#}"));
                sleep(Duration::from_secs(seconds)).await;
            }
            result => return result,
        }
    }
    attempt().await
}
