//! Log compaction state: the thresholds that trigger a snapshot, and the bookkeeping for the latest
//! one. `snapshots` acts on this state.

use std::collections::BTreeSet;

use muster_consensus::{Mark, ReplicaId};

use crate::snapshot::Snapshot;

/// How long the log may grow before a snapshot replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// A snapshot is taken when the entries since the last one have so many bytes, and at least as
    /// many as the last one has: so no more is written for snapshots than for entries, but for the
    /// limit on entries below.
    pub min_log_bytes: u64,
    /// Or when there are so many entries, or, where that is more, one for every 4096 bytes of the
    /// last snapshot: each entry takes time to apply again after a restart.
    pub max_log_entries: u64,
    /// How many entries before a snapshot are kept, for members that are a little behind.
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

/// The snapshots of one coordinator.
#[derive(Debug)]
pub(super) struct Snapshots {
    pub(super) thresholds: Thresholds,
    /// The last entry that the newest snapshot covers.
    pub(super) mark: Mark,
    /// The size of its file.
    pub(super) num_bytes: u64,
    /// The bytes of the entries that were applied since.
    pub(super) log_bytes: u64,
    /// Whether the shell is writing a snapshot.
    pub(super) is_under_way: bool,
    /// The members that need a newer snapshot than the newest one.
    pub(super) wanted_by: BTreeSet<ReplicaId>,
    /// A snapshot that came from another member, and is to become the state.
    pub(super) received: Option<Box<Snapshot>>,
}

impl Snapshots {
    pub(super) fn behind(mark: Mark, num_bytes: u64) -> Self {
        Self {
            thresholds: Thresholds::default(),
            mark,
            num_bytes,
            log_bytes: 0,
            is_under_way: false,
            wanted_by: BTreeSet::new(),
            received: None,
        }
    }

    pub(super) fn applied(&mut self, num_bytes: usize) {
        self.log_bytes += num_bytes as u64;
    }

    /// Drops the snapshot that was received, since consensus does not restore it.
    pub(super) fn forget_received(&mut self) {
        self.received = None;
    }

    pub(super) fn receive(&mut self, snapshot: Box<Snapshot>) {
        self.received = Some(snapshot);
    }
}
