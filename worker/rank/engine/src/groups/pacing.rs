//! Chooses how much of a copy a rank sends before it waits for an acknowledgement.
//!
//! A copy that is sent beside training shares its link with the group's own collectives. With only a
//! few milliseconds of it in flight, it fills an idle link, but hardly delays those.

use std::time::Duration;

/// The largest window. It bounds the queue of a slow receiver.
const MAX_WINDOW_BYTES: u64 = 4 << 20;
const MIN_WINDOW_BYTES: u64 = 16 << 10;

/// The time that the link takes for a window beside training, if its latency is negligible.
const WINDOW_TIME: Duration = Duration::from_millis(2);

/// That time grows by this many round trips, during each of which the link is idle.
const ROUND_TRIPS_PER_WINDOW: u32 = 4;

/// The shortest transfer that shows the speed of a link.
const MIN_MEASURED_BYTES: u64 = 1 << 20;

/// Whether the programs compute during a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    BesideTraining,
    TrainingWaits,
}

/// A rank's measurements of its link.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The speed of the last transfer for which training has waited.
    bytes_per_s: Option<f64>,
    /// The shortest time that a smallest window has taken.
    latency: Option<Duration>,
}

impl Pacing {
    /// Returns the bytes of a copy that may be in flight. The first window measures the latency.
    pub(super) fn window_bytes(&self, urgency: Urgency, is_first: bool) -> u64 {
        let (Urgency::BesideTraining, Some(bytes_per_s)) = (urgency, self.bytes_per_s) else {
            return MAX_WINDOW_BYTES;
        };
        let Some(latency) = self.latency.filter(|_| !is_first) else {
            return MIN_WINDOW_BYTES;
        };
        let time = WINDOW_TIME + ROUND_TRIPS_PER_WINDOW * latency;
        let num_bytes = (bytes_per_s * time.as_secs_f64()) as u64;
        num_bytes.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES)
    }

    /// Records the time from sending a window to its acknowledgement.
    pub(super) fn record_window(&mut self, window_bytes: u64, time: Duration) {
        if window_bytes == MIN_WINDOW_BYTES {
            self.latency = Some(self.latency.map_or(time, |known| known.min(time)));
        }
    }

    /// Records a complete transfer.
    pub(super) fn record_transfer(&mut self, urgency: Urgency, num_bytes: u64, time: Duration) {
        if urgency == Urgency::TrainingWaits && num_bytes >= MIN_MEASURED_BYTES && !time.is_zero() {
            self.bytes_per_s = Some(num_bytes as f64 / time.as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the window after a transfer at this speed, and first windows that took these times.
    fn window(urgency: Urgency, bytes_per_s: u64, probes_ms: &[u64]) -> u64 {
        let mut pacing = Pacing::default();
        pacing.record_transfer(Urgency::TrainingWaits, bytes_per_s, Duration::from_secs(1));
        for milliseconds in probes_ms {
            let probe = pacing.window_bytes(urgency, true);
            pacing.record_window(probe, Duration::from_millis(*milliseconds));
        }
        pacing.window_bytes(urgency, false)
    }

    #[test]
    fn only_a_copy_beside_training_on_a_slow_link_gets_a_smaller_window() {
        let beside = Urgency::BesideTraining;
        assert_eq!(window(beside, 100_000_000, &[0]), 200_000);
        assert_eq!(window(beside, 3_000_000_000, &[0]), MAX_WINDOW_BYTES);
        assert_eq!(window(beside, 0, &[0]), MAX_WINDOW_BYTES);
        let waiting = window(Urgency::TrainingWaits, 100_000_000, &[0]);
        assert_eq!(waiting, MAX_WINDOW_BYTES);
    }

    #[test]
    fn window_grows_with_the_latency_but_not_with_a_queue() {
        let found = window(Urgency::BesideTraining, 100_000_000, &[30, 2, 50]);
        assert_eq!(found, 1_000_000);
    }
}
