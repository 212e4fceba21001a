//! The file store of a coordinator or worker: the inputs of jobs, and copies of checkpoint files.
//! A file's name contains its hash, so every machine can verify a file by itself.
//!
//! 1. [`names`]: the names of folders and files.
//! 2. [`FileStore`]: the files on one machine's disk. [`space`]: the room that they leave.
//! 3. [`chunks`]: files as gRPC streams.
//! 4. [`peer`]: the identity and credentials of a worker's file server.
//!
//! Guarantees:
//!
//! - A stored file is durable, and matched its name when it was stored.
//! - A file that no longer matches its name is removed instead of being read.
//! - No key names a path outside the store.

pub mod chunks;
pub mod names;
pub mod peer;
pub mod space;
mod store;

pub use store::{FileStore, Incoming, StoredFile};

/// Runs blocking IO on a thread of its own. Unlike `spawn_blocking`, a transfer that is still
/// running does not delay the exit of the process.
///
/// # Errors
/// Returns the error of `work`, or an error if the thread cannot be started.
pub async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("files".to_owned());
    thread.spawn(move || drop(sender.send(work())))?;
    receiver.await.map_err(std::io::Error::other)?
}
