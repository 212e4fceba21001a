//! The thread that owns the log store and lets queued batches share one sync (group commit).
//!
//! The caller decides what goes into a batch and whom to notify once it is durable.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Instant;
use std::{io, thread};

use muster_coordinator_core::consensus::{Entry, HardState, SnapshotMeta};

use super::{Store, StoreError};

/// Maximum number of queued batches. When the queue is full, [`StoreThread::write`] blocks so that
/// consensus cannot run further ahead of the disk. Queued batches have not been acknowledged.
const MAX_QUEUED_BATCHES: usize = 1024;

/// Changes that must become durable together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The batch number, which is echoed in its report.
    pub batch: u64,
    /// Entries to append, without gaps; see [`Store::append`].
    pub entries: Vec<Entry>,
    /// The new hard state, or `None` to keep the current one.
    pub hard_state: Option<HardState>,
    /// The position of a received snapshot that replaces the log, if any.
    pub restore: Option<SnapshotMeta>,
}

/// A request to the thread. Requests are processed in order.
#[derive(Debug)]
enum StoreRequest {
    Append(Batch),
    /// Set the log's base snapshot to the one at this position.
    SetSnapshot(SnapshotMeta),
    /// Remove the entries up to this index.
    Discard(u64),
}

/// A report from the store thread.
#[derive(Debug)]
pub enum StoreReport {
    /// This batch and all earlier batches are durable.
    Durable {
        /// The batch number.
        batch: u64,
    },
    /// The log's new base snapshot is durably recorded.
    SnapshotSet {
        /// The snapshot's log position.
        snapshot_meta: SnapshotMeta,
    },
    /// The store failed and the thread has exited. This is reported once. Only batches that were
    /// reported as durable can be relied on.
    Failed(StoreError),
}

/// The error returned once the thread has exited after reporting a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store has failed and accepts no more batches")]
pub struct Stopped;

/// A handle to the store thread. Dropping it writes the queued batches, stops the thread and closes
/// the store.
#[derive(Debug)]
pub struct StoreThread {
    /// `None` once shutdown has been requested.
    requests: Option<SyncSender<StoreRequest>>,
    thread: Option<JoinHandle<()>>,
    syncs: Arc<SyncStats>,
}

/// The number and total duration of a store's syncs.
#[derive(Debug, Default)]
pub struct SyncStats {
    count: AtomicU64,
    total_us: AtomicU64,
}

impl SyncStats {
    /// Returns the number of syncs since the store was opened.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns the mean duration of a sync, including its preceding writes, in microseconds.
    #[must_use]
    pub fn mean_us(&self) -> u64 {
        let total_us = self.total_us.load(Ordering::Relaxed);
        total_us.checked_div(self.count()).unwrap_or_default()
    }
}

impl StoreThread {
    /// Moves a store to a dedicated thread. `report` is called on that thread in batch order. To
    /// avoid a deadlock, `report` must not wait for a caller of [`StoreThread::write`].
    ///
    /// # Errors
    /// Returns an error if the thread cannot be spawned.
    pub fn spawn(
        store: Store,
        report: impl FnMut(StoreReport) + Send + 'static,
    ) -> io::Result<Self> {
        let syncs = Arc::new(SyncStats::default());
        syncs.count.store(store.num_syncs(), Ordering::Relaxed);
        let thread_syncs = Arc::clone(&syncs);
        let (sender, receiver) = sync_channel(MAX_QUEUED_BATCHES);
        let thread = thread::Builder::new()
            .name("store".to_owned())
            .spawn(move || run(store, receiver, report, &thread_syncs))?;
        Ok(Self {
            requests: Some(sender),
            thread: Some(thread),
            syncs,
        })
    }

    /// Queues a batch. Blocks while 1024 batches are already queued.
    ///
    /// # Errors
    /// Returns an error if the thread has exited.
    pub fn write(&self, batch: Batch) -> Result<(), Stopped> {
        self.request(StoreRequest::Append(batch))
    }

    /// Queues a change of the log's base snapshot, which must be durable; see
    /// [`Store::set_snapshot`].
    ///
    /// # Errors
    /// Returns an error if the thread has exited.
    pub fn set_snapshot(&self, snapshot_meta: SnapshotMeta) -> Result<(), Stopped> {
        self.request(StoreRequest::SetSnapshot(snapshot_meta))
    }

    /// Queues the removal of entries covered by the snapshot; see [`Store::discard`].
    ///
    /// # Errors
    /// Returns an error if the thread has exited.
    pub fn discard(&self, through: u64) -> Result<(), Stopped> {
        self.request(StoreRequest::Discard(through))
    }

    fn request(&self, request: StoreRequest) -> Result<(), Stopped> {
        let requests = self.requests.as_ref().ok_or(Stopped)?;
        requests.send(request).map_err(|_| Stopped)
    }

    /// Returns the store's sync statistics.
    #[must_use]
    pub fn syncs(&self) -> Arc<SyncStats> {
        Arc::clone(&self.syncs)
    }

    /// Writes the queued batches, stops the thread and closes the store so that it can be reopened.
    pub fn shutdown(self) {
        drop(self);
    }
}

impl Drop for StoreThread {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // The thread panics only if `report` does, and that panic has already been printed.
            let _ = thread.join();
        }
    }
}

fn run(
    mut store: Store,
    requests: Receiver<StoreRequest>,
    mut report: impl FnMut(StoreReport),
    syncs: &SyncStats,
) {
    while let Ok(first) = requests.recv() {
        let start = Instant::now();
        // Limit the number of requests per sync so that reports are still sent under a steady
        // stream of requests.
        let rest = requests.try_iter().take(MAX_QUEUED_BATCHES);
        let result = write_all(&mut store, std::iter::once(first).chain(rest));
        let elapsed_us = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
        syncs.count.store(store.num_syncs(), Ordering::Relaxed);
        syncs.total_us.fetch_add(elapsed_us, Ordering::Relaxed);
        match result {
            Ok(reports) => reports.into_iter().for_each(&mut report),
            Err(error) => {
                // Close the store and its queue before anyone can act on the report. Catch a panic
                // in the engine's shutdown so that the report is still sent.
                let _ = catch_unwind(AssertUnwindSafe(|| drop(store)));
                drop(requests);
                report(StoreReport::Failed(error));
                return;
            }
        }
    }
}

/// Processes all requests, syncs once if any of them needs a report, and returns the reports.
fn write_all(
    store: &mut Store,
    requests: impl Iterator<Item = StoreRequest>,
) -> Result<Vec<StoreReport>, StoreError> {
    let mut reports = Vec::new();
    for request in requests {
        match request {
            StoreRequest::Append(Batch {
                batch,
                entries,
                hard_state,
                restore,
            }) => {
                store.append(&entries, hard_state, restore.as_ref())?;
                reports.push(StoreReport::Durable { batch });
            }
            StoreRequest::SetSnapshot(snapshot_meta) => {
                store.set_snapshot(&snapshot_meta);
                reports.push(StoreReport::SnapshotSet { snapshot_meta });
            }
            StoreRequest::Discard(through) => store.discard(through),
        }
    }
    if !reports.is_empty() {
        store.sync()?;
    }
    Ok(reports)
}
