//! The timeouts for failure detection and scheduling, and the intervals derived from them.

/// The leader's timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The time without a heartbeat after which a worker is considered lost, if a peer has also
    /// lost contact with the worker's rank.
    pub detect_ms: u64,
    /// The time that a job waits for `workers.max` ranks once `workers.min` are available.
    pub gather_ms: u64,
    /// The time without a heartbeat after which a worker and its ranks are considered lost, even if
    /// no peer reports a lost connection.
    pub fallback_after_ms: u64,
}

impl Timeouts {
    /// Returns a worker's heartbeat interval, which gives several heartbeats per `detect_ms`.
    #[must_use]
    pub fn heartbeat_ms(self) -> u64 {
        (self.detect_ms / 4).max(1)
    }

    /// Returns how long a collective waits for a connected peer that sends no data, for example
    /// because the peer is still computing. `step_us` is the duration of a step. Disconnected or
    /// failed peers are detected by other means.
    #[must_use]
    pub fn collective_timeout_ms(self, step_us: u32) -> u64 {
        let steps_ms = u64::from(step_us) / 1000 * 20;
        self.detect_ms.saturating_mul(600).max(steps_ms)
    }

    /// Returns how long a rank on a connected worker may take to report its state after training is
    /// interrupted. The rank first finishes any update in progress, which takes `updating_us`.
    #[must_use]
    pub fn report_timeout_ms(self, updating_us: u32) -> u64 {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collective_waits_for_20_steps_and_at_least_600_detection_periods() {
        const SECOND_US: u32 = 1_000_000;
        let default = Timeouts::default();
        assert_eq!(default.collective_timeout_ms(SECOND_US), 600_000);
        assert_eq!(default.collective_timeout_ms(60 * SECOND_US), 1_200_000);
        let quick = Timeouts {
            detect_ms: 100,
            ..default
        };
        assert_eq!(quick.collective_timeout_ms(SECOND_US), 60_000);
    }
}
