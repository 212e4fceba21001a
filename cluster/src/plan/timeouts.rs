//! The timeouts for failure detection and scheduling, and the intervals derived from them.

/// The leader's timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// A worker that is silent for longer is considered lost if a peer has also lost its rank.
    pub detect_ms: u64,
    /// The time that a job waits for `workers.max` ranks once `workers.min` are available.
    pub gather_ms: u64,
    /// A worker that is silent for longer is considered lost with its ranks, even if no peer has
    /// lost them.
    pub fallback_after_ms: u64,
}

impl Timeouts {
    /// Returns a worker's heartbeat interval, which gives several heartbeats per `detect_ms`.
    #[must_use]
    pub fn heartbeat_ms(self) -> u64 {
        (self.detect_ms / 4).max(1)
    }

    /// Returns how long a rank waits in a collective for a peer that is connected but sends
    /// nothing, such as one that is still computing. `step_us` is the duration of a step. Silent or
    /// failed peers are detected by other means.
    #[must_use]
    pub fn collective_timeout_ms(self, step_us: u32) -> u64 {
        let steps_ms = u64::from(step_us) / 1000 * 20;
        self.detect_ms.saturating_mul(600).max(steps_ms)
    }

    /// Returns how long a rank on a connected worker may take to report its state after its world
    /// closes. The rank first finishes any update in progress, which takes `updating_us`.
    #[must_use]
    pub fn answer_ms(self, updating_us: u32) -> u64 {
        let updates_ms = u64::from(updating_us) / 1000 * 4;
        self.detect_ms.saturating_mul(2).saturating_add(updates_ms)
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            detect_ms: 1_000,
            gather_ms: 2_000,
            fallback_after_ms: 600_000,
        }
    }
}
