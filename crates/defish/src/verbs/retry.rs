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
    /// No connection was made, so nothing was changed. More often than not, the address is wrong.
    #[error("{0}")]
    NotSent(String),
    /// The node or the connection to it has failed. The request may have been carried out.
    #[error("{0}")]
    InDoubt(String),
}

/// Repeats a request while the node says that it has changed nothing. After any other failure, a second PUT or DELETE could
/// replace or remove the file that somebody else has written meanwhile.
pub async fn retry<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    retry_while(
        PAUSE_SECONDS,
        |it| matches!(it, Temporary::Unavailable(_)),
        attempt,
    )
    .await
}

/// Repeats a request that does no harm if it is carried out twice.
pub async fn retry_idempotent<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    retry_while(PAUSE_SECONDS, |_| true, attempt).await
}

async fn retry_while<T>(
    pause_seconds: [u64; 4],
    may_repeat: impl Fn(&Temporary) -> bool,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    // The error of an attempt that may have succeeded. That of a later attempt could say that nothing was changed.
    let (mut pauses, mut doubt) = (pause_seconds.into_iter(), None);
    loop {
        let error = match attempt().await {
            Err(error) if error.downcast_ref().is_some_and(&may_repeat) => error,
            result => return result,
        };
        let Some(seconds) = pauses.next() else {
            return Err(doubt.unwrap_or(error));
        };
        show_progress("");
        output::complain(format_args!("trying again in {seconds} s: {error:#}"));
        if let Some(Temporary::InDoubt(_)) = error.downcast_ref() {
            doubt.get_or_insert(error);
        }
        sleep(Duration::from_secs(seconds)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn other_failures_do_not_hide_that_an_attempt_may_have_succeeded() {
        let attempts = Cell::new(0);
        let failed = retry_while(
            [0; 4],
            |_| true,
            async || -> Result<()> {
                match attempts.replace(attempts.get() + 1) {
                    0 => Err(Temporary::NotSent("not sent".into()).into()),
                    1 => Err(Temporary::InDoubt("not known".into()).into()),
                    _ => Err(Temporary::Unavailable("nothing changed".into()).into()),
                }
            },
        );
        let error = failed.await.map_err(|it| it.to_string());
        assert_eq!((error, attempts.get()), (Err("not known".into()), 5));
    }
}
