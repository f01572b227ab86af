//! Starts tasks as `tokio::task` does, with less work for the compiler.
//!
//! For each type of future, tokio's own functions make a new copy of all the code that runs a task. Here every task has the same type,
//! so there is one copy. That costs one or two allocations for each task.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::JoinError;

type AnyResult = Box<dyn Any + Send>;

/// Waits for the result of a task. If this is dropped, the task goes on.
#[derive(Debug)]
pub struct JoinHandle<T>(tokio::task::JoinHandle<AnyResult>, PhantomData<fn() -> T>);

/// Locks `mutex`, also if a task has panicked while it held the lock. So no holder may leave the value half changed.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a future beside its caller.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task = Box::pin(task.map(|result| Box::new(result) as AnyResult));
    JoinHandle(spawn_any(task), PhantomData)
}

/// Runs a function on a thread where it may block.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work = Box::new(|| Box::new(work()) as AnyResult);
    JoinHandle(spawn_any_blocking(work), PhantomData)
}

fn spawn_any(task: BoxFuture<'static, AnyResult>) -> tokio::task::JoinHandle<AnyResult> {
    tokio::spawn(task)
}

fn spawn_any_blocking(
    work: Box<dyn FnOnce() -> AnyResult + Send>,
) -> tokio::task::JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

impl<T> JoinHandle<T> {
    /// Ends the task at its next `await`.
    pub fn abort(&self) {
        self.0.abort();
    }

    /// Whether the task has ended.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T: 'static> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let ended = self.0.poll_unpin(context);
        ended.map_ok(|result| {
            *result
                .downcast()
                .expect("the task was started with this type")
        })
    }
}
