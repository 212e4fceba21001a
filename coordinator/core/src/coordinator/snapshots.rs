//! When a snapshot of the state is taken, how one that came from another member becomes the state,
//! and which members are sent one. Its bytes are made in `snapshot`, and the shell keeps its file.

use muster_consensus::{Mark, ReplicaId};

use super::{Coordinator, Output, Thresholds};
use crate::snapshot::{Snapshot, Taken};

/// At least so many bytes of a snapshot are read in the time that it takes to apply one entry: so
/// at most half of a start is spent on entries, however large the state is.
const BYTES_PER_ENTRY: u64 = 4096;

impl Coordinator {
    /// Sets how long the log may grow, in place of [`Thresholds::default`].
    #[must_use]
    pub fn with_thresholds(mut self, thresholds: Thresholds) -> Self {
        self.snapshots.thresholds = thresholds;
        self
    }

    /// Sends a member the snapshot that it needs, or notes that it needs a newer one. A snapshot
    /// from before the member belonged to the group is of no use: raft-rs refuses one whose
    /// membership lacks the receiver.
    pub(super) fn send_snapshot(
        &mut self,
        to: ReplicaId,
        index: u64,
        bytes: Vec<u8>,
        outputs: &mut Vec<Output>,
    ) {
        let newest = &self.snapshots.mark;
        if newest.index == index && newest.membership.has(to) {
            outputs.push(Output::SendSnapshot { to, index, bytes });
        } else {
            self.snapshots.wanted_by.insert(to);
        }
    }

    /// Has a snapshot taken when the log has grown enough, or a member needs one.
    pub(super) fn take_snapshot(&mut self, outputs: &mut Vec<Output>) {
        let wanted_by = std::mem::take(&mut self.snapshots.wanted_by);
        let is_wanted = !wanted_by.is_empty();
        for to in wanted_by {
            // As if it had been lost on the way: consensus asks for it again a little later.
            let is_there = false;
            let sent = muster_consensus::Input::SnapshotSent { to, is_there };
            self.step_replica(sent, outputs);
        }
        let mark = self.replica.mark();
        let snapshots = &mut self.snapshots;
        let num_entries = mark.index.saturating_sub(snapshots.mark.index);
        let thresholds = snapshots.thresholds;
        let max_entries = snapshots.num_bytes / BYTES_PER_ENTRY;
        let is_due = snapshots.log_bytes >= thresholds.min_log_bytes.max(snapshots.num_bytes)
            || num_entries >= thresholds.max_log_entries.max(max_entries)
            || is_wanted && num_entries > 0;
        if !is_due || snapshots.is_under_way {
            return;
        }
        snapshots.is_under_way = true;
        snapshots.log_bytes = 0;
        outputs.push(Output::Snapshot(Box::new(self.taken())));
    }

    /// The state as applied so far, with the last entry that led to it.
    #[must_use]
    pub fn taken(&self) -> Taken {
        let (mark, snapshot) = (self.replica.mark().clone(), self.snapshot());
        Taken { mark, snapshot }
    }

    /// The state as applied so far.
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

    pub(super) fn snapshotted(&mut self, mark: Mark, num_bytes: u64, outputs: &mut Vec<Output>) {
        self.snapshots.is_under_way = false;
        // A snapshot that was received meanwhile may cover more entries.
        if mark.index > self.snapshots.mark.index {
            (self.snapshots.mark, self.snapshots.num_bytes) = (mark.clone(), num_bytes);
            let snapshotted = muster_consensus::Input::Snapshotted {
                mark,
                num_kept: self.snapshots.thresholds.num_kept,
            };
            self.step_replica(snapshotted, outputs);
        }
    }

    pub(super) fn restore(&mut self, mark: Mark, outputs: &mut Vec<Output>) {
        let Some(snapshot) = self.snapshots.received.take() else {
            let reason = format!("the snapshot of entry {} did not come", mark.index);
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
        (self.state, self.archive) = (state, archive);
        (self.progress, self.members) = (progress, members);
        (self.snapshots.mark, self.snapshots.num_bytes) = (mark.clone(), num_bytes);
        self.snapshots.log_bytes = 0;
        outputs.push(Output::Restored { mark });
        self.output_members(outputs);
    }
}
