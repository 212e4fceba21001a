//! Adds events to their jobs' curves as they arrive, so that a request for curves has few left to
//! read, however long the job has run.

use std::time::Duration;

use crate::disk::{Disk, Pressure};
use crate::event_files::{EventFiles, file_path};
use crate::lazy_metrics_store::LazyMetricsStore;

/// The pause between two passes. It limits how often the newest chunks of a curve are rewritten.
const INTERVAL: Duration = Duration::from_secs(1);

/// Builds curves until the future is dropped.
pub(crate) async fn run(event_files: EventFiles, metrics_store: LazyMetricsStore, disk: Disk) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        // A write to a full disk would disable the store.
        let has_room = disk.pressure() < Pressure::Full;
        let Some(store) = metrics_store.get().ok().filter(|_| has_room) else {
            continue;
        };
        for (job, length) in event_files.take_grown() {
            let path = file_path(event_files.folder(), &job);
            let store = store.clone();
            let ingest = move || store.ingest(&job, &path, length);
            // The job may have been removed. A request for its curves reports any other cause.
            if let Ok(Err(error)) = crate::task::spawn_blocking(ingest).await {
                tracing::debug!("cannot build the curves of a job: {error}");
            }
        }
    }
}
