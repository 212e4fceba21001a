//! Deletes the events, logs and curves of removed jobs, on every coordinator.
//!
//! The files to delete follow from the log's base snapshot alone. A restart replays the log from
//! that snapshot, so it never needs a deleted file. A coordinator that crashed before deleting, or
//! that skipped a removal by installing a snapshot, deletes the same files as the others.

use std::io;
use std::sync::Arc;

use muster_coordinator_core::{RemovedJobs, Snapshot};
use tokio::sync::watch;

use crate::event_files::EventFiles;
use crate::lazy_metrics_store::LazyMetricsStore;
use crate::logs::Logs;

/// The driver's handle to the cleanup task.
#[derive(Debug, Default)]
pub(crate) struct Cleanup {
    /// The jobs that the log's base snapshot no longer has.
    durable: watch::Sender<Arc<RemovedJobs>>,
    /// The same for the snapshot that is being written, with its log index.
    writing: Option<(u64, RemovedJobs)>,
}

impl Cleanup {
    /// Records a snapshot that is not durable yet.
    pub(crate) fn on_snapshot_taken(&mut self, index: u64, snapshot: &Snapshot) {
        self.writing = Some((index, snapshot.removed_jobs()));
    }

    /// Starts a cleanup, because the snapshot at `index` has become the log's base.
    pub(crate) fn on_snapshot_durable(&mut self, index: u64) {
        if let Some((_, removed)) = self.writing.take_if(|(taken, _)| *taken == index) {
            self.start(removed);
        }
    }

    /// Starts a cleanup. `removed` must come from the log's base snapshot.
    pub(crate) fn start(&self, removed: RemovedJobs) {
        if removed.removal_round > self.durable.borrow().removal_round {
            self.durable.send_replace(Arc::new(removed));
        }
    }

    /// Returns the task, which runs until it or this handle is dropped.
    pub(crate) fn task(
        &self,
        event_files: EventFiles,
        logs: Logs,
        metrics_store: LazyMetricsStore,
    ) -> impl Future<Output = ()> + use<> {
        let mut durable = self.durable.subscribe();
        durable.mark_changed();
        async move {
            while durable.changed().await.is_ok() {
                let removed = Arc::clone(&durable.borrow_and_update());
                if removed.removal_round == 0 {
                    continue;
                }
                event_files.wait_unpinned().await;
                for result in [
                    event_files.delete(Arc::clone(&removed)).await,
                    logs.delete(Arc::clone(&removed)).await,
                    delete_curves(&metrics_store, removed).await,
                ] {
                    if let Err(error) = result {
                        tracing::warn!("cannot delete the files of removed jobs: {error}");
                    }
                }
            }
        }
    }
}

async fn delete_curves(store: &LazyMetricsStore, removed: Arc<RemovedJobs>) -> io::Result<()> {
    let Some(store) = store.wait().await else {
        return Ok(());
    };
    let delete = move || store.delete_jobs(|key| removed.contains(key));
    (crate::task::spawn_blocking(delete).await?).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;
    use std::time::Duration;

    use muster_coordinator_core::JobKey;

    use super::*;

    fn list(folder: &Path) -> String {
        let files = fs::read_dir(folder).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        Vec::from_iter(names.collect::<BTreeSet<_>>()).join(" ")
    }

    #[tokio::test]
    async fn only_files_of_removed_jobs_are_deleted_and_only_once_no_backup_reads_them() {
        let data = tempfile::tempdir().unwrap();
        let events = data.path().join("events");
        let log_folder = data.path().join("logs");
        let on_failure = |error| panic!("{error}");
        let event_files =
            EventFiles::open(&events, 1, [].into(), Default::default(), on_failure).unwrap();
        let logs = Logs::open(&log_folder).unwrap();
        for key in ["a", "a+1", "b", "c", "c.1"] {
            event_files.append(key.to_owned(), "event\n".to_owned());
            for suffix in ["", "~1"] {
                fs::write(log_folder.join(format!("{key}{suffix}.jsonl")), "").unwrap();
            }
        }
        event_files.wait_written().await;
        let (_, mut follower) = event_files.stream("a");
        let cleanup = Cleanup::default();
        cleanup.start(RemovedJobs {
            removal_round: 1,
            kept: ["b", "c.1"].map(|key| JobKey::parse(key).unwrap()).into(),
        });
        let pin = event_files.pin();
        let store = LazyMetricsStore::open(data.path().join("history"));
        let mut task = Box::pin(cleanup.task(event_files.clone(), logs, store));
        drop(cleanup);
        let blocked = tokio::time::timeout(Duration::from_millis(50), &mut task).await;
        assert!(blocked.is_err() && events.join("a.jsonl").exists());

        drop(pin);
        task.await;
        assert_eq!(list(&events), "a+1.jsonl b.jsonl c.1.jsonl");
        assert_eq!(
            list(&log_folder),
            "a+1.jsonl a+1~1.jsonl b.jsonl b~1.jsonl c.1.jsonl c.1~1.jsonl"
        );
        assert!(follower.changed().await.is_err(), "the stream has ended");
        assert!(event_files.sync());
        assert_eq!(event_files.lengths().len(), 3);
    }
}
