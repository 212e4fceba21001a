//! Finds the rank that an operation waits for once all ranks have begun it: one that sends or sums
//! slowly.

use std::time::{Duration, Instant};

use muster_cluster::RankId;

use crate::frame::Body;
use crate::membership::Membership;

/// Tracks which ranks have begun one operation, and which one sent the last frame.
#[derive(Debug)]
pub(super) struct StragglerTracker {
    /// By rank: whether its note is still to come. Sums may come ahead of it.
    missing: Vec<bool>,
    num_missing: usize,
    /// When the last peer began.
    all_begun: Option<Instant>,
    last: Option<RankId>,
}

impl StragglerTracker {
    pub(super) fn new(membership: &Membership) -> Self {
        let missing: Vec<bool> = membership
            .ranks()
            .map(|rank| rank != membership.rank)
            .collect();
        let num_missing = missing.iter().filter(|missing| **missing).count();
        Self {
            missing,
            num_missing,
            all_begun: (num_missing == 0).then(Instant::now),
            last: None,
        }
    }

    /// A frame of the operation has come from a peer.
    pub(super) fn received(&mut self, from: RankId, body: &Body) {
        self.last = Some(from);
        if matches!(body, Body::Note(_))
            && let Some(missing) = self.missing.get_mut(Membership::index(from))
            && std::mem::take(missing)
        {
            self.num_missing -= 1;
            if self.num_missing == 0 {
                self.all_begun = Some(Instant::now());
            }
        }
    }

    /// At the end of the operation: the rank that sent its last frame, and how long after all had begun.
    pub(super) fn slowest(&self) -> Option<(RankId, Duration)> {
        Some((self.last?, self.all_begun?.elapsed()))
    }
}
