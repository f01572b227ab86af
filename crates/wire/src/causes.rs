//! Finds out why a connection or a call has failed. tonic and hyper wrap the cause in several errors of their own.

use std::error::Error;

use tonic::{ConnectError, Status};

/// An error, what caused it, and so on.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// The first error of the type `T` among `error` and its causes.
pub fn find_cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    causes(error).find_map(|error| error.downcast_ref())
}

/// The innermost error: "Connection refused", and not "transport error".
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// tonic reopens a closed connection at the next call. If that fails, the status of the call contains this error, and nothing of the
/// call was sent.
pub fn never_connected(status: &Status) -> Option<&ConnectError> {
    find_cause(status)
}
