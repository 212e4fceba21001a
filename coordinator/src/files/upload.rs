//! Copies a file from a worker to the coordinators, which take the files that no worker can.

use std::time::{Duration, Instant};

use muster_proto::v1;

use super::directory::{Directory, UploadFailure};
use super::mirror::Mirror;

/// The time for which a machine that failed to fetch a file gets no other.
pub(super) const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// Makes one attempt, and records its result in `directory`.
pub(super) async fn upload(
    directory: Directory,
    mirror: Mirror,
    worker: String,
    key: v1::FileKey,
    bytes: u64,
) {
    let copied = async {
        let content = directory.request_file(&worker, &key).await?;
        mirror.receive(&key, bytes, content).await?;
        if mirror.discard_if_removed(&key).await? {
            return Ok(());
        }
        mirror.replicate(&key).await
    };
    let result = copied.await;
    let previous = directory.lock().upload_failure.take();
    if let Err(status) = result {
        let reason = status.message();
        tracing::warn!("cannot copy {} from {worker}: {reason}", key.name);
        directory.lock().upload_failure = Some(UploadFailure {
            reason: reason.to_owned(),
            at: Instant::now(),
            is_repeated: previous.is_some_and(|it| it.is_recent()),
        });
        tokio::time::sleep(FAILURE_BACKOFF).await;
    }
    directory.changed.notify_one();
}
