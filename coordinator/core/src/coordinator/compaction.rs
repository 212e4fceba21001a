//! Log compaction state: the thresholds that trigger a snapshot, and the bookkeeping for the latest
//! one. `snapshots` acts on this state.

use std::collections::BTreeSet;

use muster_consensus::{ReplicaId, SnapshotMeta};

use crate::snapshot::Snapshot;

/// Limits on how large the log may grow before a snapshot replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// A snapshot is taken once the entries since the previous one reach both this size and the
    /// size of that snapshot. Snapshots therefore cause no more writes than entries do, unless
    /// `max_log_entries` triggers first.
    pub min_log_bytes: u64,
    /// A snapshot is also taken after this many entries, because each entry must be replayed after
    /// a restart. The limit is raised to one entry per 4096 bytes of the previous snapshot if that
    /// is higher.
    pub max_log_entries: u64,
    /// The number of entries kept before a snapshot, for members that lag slightly.
    pub num_kept: u64,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            min_log_bytes: 16 << 20,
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
    pub(super) mark: SnapshotMeta,
    /// The file size of the latest snapshot.
    pub(super) num_bytes: u64,
    /// The total size of the entries applied since the latest snapshot.
    pub(super) log_bytes: u64,
    /// Whether the IO layer is writing a snapshot.
    pub(super) is_writing: bool,
    /// The members for which the latest snapshot is too old.
    pub(super) requested_by: BTreeSet<ReplicaId>,
    /// A snapshot received from another member that has not been restored yet.
    pub(super) received: Option<Box<Snapshot>>,
}

impl Snapshots {
    pub(super) fn new(mark: SnapshotMeta, num_bytes: u64) -> Self {
        Self {
            thresholds: Thresholds::default(),
            mark,
            num_bytes,
            log_bytes: 0,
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
