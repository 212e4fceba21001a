//! Spawns Tokio tasks as trait objects. Otherwise Tokio's task code would be compiled again for each
//! call, instead of once for each result type.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Erases the type of a future, for example for `JoinSet::spawn`.
pub(crate) fn boxed<T>(
    future: impl Future<Output = T> + Send + 'static,
) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(future)
}

/// Like [`tokio::spawn`].
pub(crate) fn spawn<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// Like [`tokio::task::spawn_blocking`].
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    tokio::task::spawn_blocking::<Box<dyn FnOnce() -> T + Send>, T>(Box::new(work))
}
