//! Raft log compaction: the thresholds that trigger a snapshot, and the bookkeeping for the latest
//! snapshot.

use std::collections::BTreeSet;

use muster_consensus::{ReplicaId, SnapshotMeta};

use crate::snapshot::Snapshot;

/// A conservative estimate of the cost of replaying one log entry, expressed as bytes of snapshot
/// read in the same time. It keeps log replay to at most half of the startup time, however large
/// the state is.
const BYTES_PER_ENTRY: u64 = 4096;

/// The mean write rate of the snapshots that follow the removal of jobs. It spaces out the
/// snapshots of a large cluster, where some job expires all the time.
const REMOVAL_BYTES_PER_MS: u64 = 256;

/// Limits on how large the log may grow before a snapshot replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// The log growth in bytes that triggers a snapshot. The growth must also reach the size of the
    /// previous snapshot. As a result, snapshots write no more bytes than log entries do, unless
    /// `max_log_entries` triggers first.
    pub min_log_bytes: u64,
    /// The number of new entries that triggers a snapshot. It bounds the log replay after a
    /// restart. If the previous snapshot is large, the limit rises to one entry per 4096 bytes of
    /// that snapshot.
    pub max_log_entries: u64,
    /// The number of entries to keep after a snapshot has covered them, so that a member that lags
    /// slightly can catch up from the log. Fewer are kept if, at their mean size, they would exceed
    /// the growth that triggers a snapshot.
    pub num_kept: u64,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            min_log_bytes: 2 << 20,
            max_log_entries: 20_000,
            num_kept: 5_000,
        }
    }
}

/// The snapshot bookkeeping of one coordinator.
#[derive(Debug)]
pub(super) struct Snapshots {
    pub(super) thresholds: Thresholds,
    /// The last entry covered by the latest snapshot.
    pub(super) snapshot_meta: SnapshotMeta,
    /// The file size of the latest snapshot.
    pub(super) num_bytes: u64,
    /// The total size of the entries applied since the latest snapshot.
    pub(super) log_bytes: u64,
    /// The number of entries to keep once the snapshot that is being written is durable.
    pub(super) num_kept: u64,
    /// Whether jobs have been removed since the latest snapshot. Their files stay until the next.
    pub(super) has_removals: bool,
    /// The monotonic time at which the latest snapshot was taken.
    pub(super) taken_ms: u64,
    /// Whether the IO layer is writing a snapshot.
    pub(super) is_writing: bool,
    /// The members that need a newer snapshot than the latest one.
    pub(super) requested_by: BTreeSet<ReplicaId>,
    /// A snapshot received from another member that has not been restored yet.
    pub(super) received: Option<Box<Snapshot>>,
}

impl Snapshots {
    pub(super) fn new(snapshot_meta: SnapshotMeta, num_bytes: u64) -> Self {
        Self {
            thresholds: Thresholds::default(),
            snapshot_meta,
            num_bytes,
            log_bytes: 0,
            num_kept: 0,
            has_removals: false,
            taken_ms: 0,
            is_writing: false,
            requested_by: BTreeSet::new(),
            received: None,
        }
    }

    pub(super) fn record_applied(&mut self, num_bytes: usize) {
        self.log_bytes += num_bytes as u64;
    }

    /// Starts a snapshot at `index` if the log has grown enough, jobs were removed, or a member
    /// needs one. Returns whether it did.
    pub(super) fn start_if_due(&mut self, index: u64, is_requested: bool, now_ms: u64) -> bool {
        let num_entries = index.saturating_sub(self.snapshot_meta.index);
        let thresholds = self.thresholds;
        let max_entries = self.num_bytes / BYTES_PER_ENTRY;
        let elapsed_ms = now_ms.saturating_sub(self.taken_ms);
        let frees_files = self.has_removals && elapsed_ms >= self.num_bytes / REMOVAL_BYTES_PER_MS;
        let max_bytes = thresholds.min_log_bytes.max(self.num_bytes);
        let is_due = self.log_bytes >= max_bytes
            || num_entries >= thresholds.max_log_entries.max(max_entries)
            || (is_requested || frees_files) && num_entries > 0;
        if !is_due || self.is_writing {
            return false;
        }
        self.is_writing = true;
        let num_fitting = max_bytes.saturating_mul(num_entries) / self.log_bytes.max(1);
        self.num_kept = thresholds.num_kept.min(num_fitting);
        self.log_bytes = 0;
        self.has_removals = false;
        self.taken_ms = now_ms;
        true
    }

    /// Records that a received snapshot has replaced the log.
    pub(super) fn record_restored(&mut self, snapshot_meta: SnapshotMeta, num_bytes: u64) {
        self.snapshot_meta = snapshot_meta;
        self.num_bytes = num_bytes;
        self.log_bytes = 0;
        self.has_removals = false;
    }

    /// Drops a received snapshot that the consensus replica did not accept.
    pub(super) fn discard_received(&mut self) {
        self.received = None;
    }

    pub(super) fn set_received(&mut self, snapshot: Box<Snapshot>) {
        self.received = Some(snapshot);
    }
}
