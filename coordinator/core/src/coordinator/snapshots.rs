//! Taking snapshots, sending them to other members, and restoring received ones. The `snapshot`
//! module defines the encoding, and the IO layer stores the files.

use muster_consensus::{ReplicaId, SnapshotMeta};

use super::Coordinator;
use super::compaction::Thresholds;
use crate::io::Output;
use crate::snapshot::SnapshotWithMeta;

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
        let index = self.replica.snapshot_meta().index;
        if (self.snapshots).start_if_due(index, is_requested, self.now.monotonic_ms) {
            outputs.push(Output::Snapshot(Box::new(self.snapshot_with_meta())));
        }
    }

    /// Returns a snapshot of the state applied so far, with the last entry that it covers.
    #[must_use]
    pub fn snapshot_with_meta(&self) -> SnapshotWithMeta {
        let snapshot_meta = self.replica.snapshot_meta().clone();
        let snapshot = self.replicated.snapshot();
        SnapshotWithMeta {
            snapshot_meta,
            snapshot,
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
        (self.snapshots).record_restored(snapshot_meta.clone(), snapshot.num_bytes);
        self.replicated.restore(*snapshot);
        self.leader.demands.take();
        outputs.push(Output::Restored {
            snapshot_meta,
            snapshot: Box::new(self.replicated.snapshot()),
        });
        self.output_members(outputs);
    }
}
