//! Taking snapshots, sending them to other members, and restoring received ones. The `snapshot`
//! module defines the encoding, and the IO layer stores the files.

use muster_consensus::{ReplicaId, SnapshotMeta};

use super::{Coordinator, Output, Thresholds};
use crate::snapshot::{Snapshot, SnapshotWithMeta};

/// A conservative estimate of the cost of replaying one log entry, expressed as bytes of snapshot
/// read in the same time. It keeps log replay to at most half of the startup time, however large
/// the state is.
const BYTES_PER_ENTRY: u64 = 4096;

/// The mean write rate of the snapshots that follow the removal of jobs. It spaces out the
/// snapshots of a large cluster, where some job expires all the time.
const REMOVAL_BYTES_PER_MS: u64 = 256;

impl Coordinator {
    /// Overrides the log size limits, which default to [`Thresholds::default`].
    #[must_use]
    pub fn with_thresholds(mut self, thresholds: Thresholds) -> Self {
        self.snapshots.thresholds = thresholds;
        self
    }

    /// Sends a member the latest snapshot, or records that it needs a newer one. A snapshot taken
    /// before the member joined is unusable, because raft-rs refuses a snapshot whose membership
    /// does not include the receiver.
    pub(super) fn send_snapshot(
        &mut self,
        to: ReplicaId,
        index: u64,
        bytes: Vec<u8>,
        outputs: &mut Vec<Output>,
    ) {
        let latest_meta = &self.snapshots.snapshot_meta;
        if latest_meta.index == index && latest_meta.membership.has(to) {
            outputs.push(Output::SendSnapshot { to, index, bytes });
        } else {
            self.snapshots.requested_by.insert(to);
        }
    }

    /// Requests a snapshot if the log has grown enough, jobs were removed, or a member needs one.
    pub(super) fn take_snapshot(&mut self, outputs: &mut Vec<Output>) {
        let requested_by = std::mem::take(&mut self.snapshots.requested_by);
        let is_requested = !requested_by.is_empty();
        for to in requested_by {
            // Report the snapshot as lost, so that the replica requests it again shortly.
            let delivered = false;
            let input = muster_consensus::Input::SnapshotSent { to, delivered };
            self.step_replica(input, outputs);
        }
        let snapshot_meta = self.replica.snapshot_meta();
        let snapshots = &mut self.snapshots;
        let num_entries = snapshot_meta
            .index
            .saturating_sub(snapshots.snapshot_meta.index);
        let thresholds = snapshots.thresholds;
        let max_entries = snapshots.num_bytes / BYTES_PER_ENTRY;
        let elapsed_ms = self.now.monotonic_ms.saturating_sub(snapshots.taken_ms);
        let frees_files =
            snapshots.has_removals && elapsed_ms >= snapshots.num_bytes / REMOVAL_BYTES_PER_MS;
        let max_bytes = thresholds.min_log_bytes.max(snapshots.num_bytes);
        let is_due = snapshots.log_bytes >= max_bytes
            || num_entries >= thresholds.max_log_entries.max(max_entries)
            || (is_requested || frees_files) && num_entries > 0;
        if !is_due || snapshots.is_writing {
            return;
        }
        snapshots.is_writing = true;
        let num_fitting = max_bytes.saturating_mul(num_entries) / snapshots.log_bytes.max(1);
        snapshots.num_kept = thresholds.num_kept.min(num_fitting);
        snapshots.log_bytes = 0;
        snapshots.has_removals = false;
        snapshots.taken_ms = self.now.monotonic_ms;
        outputs.push(Output::Snapshot(Box::new(self.snapshot_with_meta())));
    }

    /// Returns a snapshot of the state applied so far, with the last entry that it covers.
    #[must_use]
    pub fn snapshot_with_meta(&self) -> SnapshotWithMeta {
        let snapshot_meta = self.replica.snapshot_meta().clone();
        let snapshot = self.snapshot();
        SnapshotWithMeta {
            snapshot_meta,
            snapshot,
        }
    }

    /// Returns a snapshot of the state applied so far.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            cluster_id: self.options.cluster_id,
            members: self.members.clone(),
            state: self.state.clone(),
            archive: self.archive.clone(),
            progress: self.progress.clone(),
            num_bytes: 0,
        }
    }

    pub(super) fn on_snapshot_written(
        &mut self,
        snapshot_meta: SnapshotMeta,
        num_bytes: u64,
        outputs: &mut Vec<Output>,
    ) {
        self.snapshots.is_writing = false;
        // A snapshot received in the meantime may cover more entries.
        if snapshot_meta.index > self.snapshots.snapshot_meta.index {
            self.snapshots.snapshot_meta = snapshot_meta.clone();
            self.snapshots.num_bytes = num_bytes;
            let input = muster_consensus::Input::Snapshotted {
                snapshot_meta,
                num_kept: self.snapshots.num_kept,
            };
            self.step_replica(input, outputs);
        }
    }

    pub(super) fn restore(&mut self, snapshot_meta: SnapshotMeta, outputs: &mut Vec<Output>) {
        let Some(snapshot) = self.snapshots.received.take() else {
            let reason = format!(
                "the snapshot of entry {} was not received",
                snapshot_meta.index
            );
            outputs.push(Output::Broken { reason });
            return;
        };
        let Snapshot {
            cluster_id: _,
            members,
            state,
            archive,
            progress,
            num_bytes,
        } = *snapshot;
        self.state = state;
        self.demands.take();
        self.archive = archive;
        self.changes.record_all();
        self.progress = progress;
        self.members = members;
        self.snapshots.snapshot_meta = snapshot_meta.clone();
        self.snapshots.num_bytes = num_bytes;
        self.snapshots.log_bytes = 0;
        self.snapshots.has_removals = false;
        outputs.push(Output::Restored {
            snapshot_meta,
            snapshot: Box::new(self.snapshot()),
        });
        self.output_members(outputs);
    }
}
