//! Ends a thread that works beside a test.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets its flag when it is dropped. Without it, a test that fails in `thread::scope` would wait for its thread for ever.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
