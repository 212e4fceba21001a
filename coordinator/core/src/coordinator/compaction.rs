//! Raft log compaction: the thresholds that trigger a snapshot, and the bookkeeping for the latest
//! snapshot. The `snapshots` module uses both to decide when to take one.

use std::collections::BTreeSet;

use muster_consensus::{ReplicaId, SnapshotMeta};

use crate::snapshot::Snapshot;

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

    /// Drops a received snapshot that the consensus replica did not accept.
    pub(super) fn discard_received(&mut self) {
        self.received = None;
    }

    pub(super) fn set_received(&mut self, snapshot: Box<Snapshot>) {
        self.received = Some(snapshot);
    }
}
