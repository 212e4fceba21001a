//! Straggler detection. Finds the rank whose slow sending or summing delays an operation after all
//! ranks have started.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_cluster::RankId;

use crate::frame::Body;
use crate::topology::Topology;

/// Tracks when all ranks had started an operation, and which peer's frame arrived last.
#[derive(Debug)]
pub(super) struct StragglerTracker {
    /// The peers to which a delay can be attributed, each with the size of its branch (the ranks
    /// whose sums it forwards). Such a branch is a single rank or runs on a single remote host.
    /// Frames from other peers are ignored, because their senders may have been waiting too. `None`
    /// if all ranks are linked directly, in which case all frames count.
    branches: Option<BTreeMap<RankId, usize>>,
    all_started_at: Option<Instant>,
    last_frame: Option<(RankId, Instant)>,
}

impl StragglerTracker {
    pub(super) fn new(topology: &Topology) -> Self {
        Self {
            branches: (!topology.is_flat()).then(|| topology.attributable_branches()),
            all_started_at: None,
            last_frame: None,
        }
    }

    /// Resets the tracker for a new operation.
    pub(super) fn begin(&mut self) {
        self.all_started_at = None;
        self.last_frame = None;
    }

    /// Records a frame of the operation that arrived from a peer.
    pub(super) fn record_frame(&mut self, from: RankId, body: &Body) {
        if self.branches.as_ref().is_none_or(|branches| {
            matches!(body, Body::PartialSum { .. }) && branches.contains_key(&from)
        }) {
            self.last_frame = Some((from, Instant::now()));
        }
    }

    pub(super) fn record_all_started(&mut self) {
        self.all_started_at.get_or_insert_with(Instant::now);
    }

    /// Returns the sender of the last frame, and the time from the last rank's start to that frame.
    /// Only one rank per group receives a branch's sums, so the time is multiplied by the number of
    /// ranks in the branch.
    pub(super) fn slowest(&self) -> Option<(RankId, Duration)> {
        let (sender, arrived_at) = self.last_frame?;
        let weight = self.branches.as_ref().map_or(1, |sizes| sizes[&sender]);
        let wait = arrived_at.saturating_duration_since(self.all_started_at?);
        Some((sender, wait * u32::try_from(weight).ok()?))
    }
}
