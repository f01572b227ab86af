//! The code of a state machine's author may panic, and this crate must go on.

use std::panic::{AssertUnwindSafe, catch_unwind};

pub(crate) use wire::task::locked;

/// Runs `work`. If it panics, the error is the message of the panic.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| message_of(&*panic))
}

fn message_of(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().copied();
    let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    message.unwrap_or("without a message").to_owned()
}
