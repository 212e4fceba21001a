//! Heartbeat-based failure detection for peers that are connected but silent.
//!
//! A crashed process closes its connections, but a stalled machine or a network that drops all
//! packets just goes quiet. Every rank therefore sends something to each peer at least once per
//! [`heartbeat_interval`], and declares a peer lost after `detect_timeout` without traffic. Any
//! received bytes count as traffic, even those of an incomplete frame.

use std::time::{Duration, Instant};

/// Returns the heartbeat interval. Three heartbeats may be late or lost within `detect_timeout`.
pub(crate) fn heartbeat_interval(detect_timeout: Duration) -> Duration {
    detect_timeout / 4
}

/// Measures the time since a peer last sent anything. Check it at least once per
/// [`heartbeat_interval`].
#[derive(Debug)]
pub(super) struct SilenceTimer {
    detect_timeout: Duration,
    silent_for: Duration,
    last_check: Instant,
}

impl SilenceTimer {
    pub(super) fn new(detect_timeout: Duration, now: Instant) -> Self {
        Self {
            detect_timeout,
            silent_for: Duration::ZERO,
            last_check: now,
        }
    }

    /// Updates the timer, and returns the time left until the peer is declared lost.
    pub(super) fn check(&mut self, now: Instant, has_received: bool) -> Duration {
        // A late check means that this thread was stalled by a signal or a busy machine. The peer
        // may have been stalled too, so cap the elapsed time.
        let waited = (now - self.last_check).min(heartbeat_interval(self.detect_timeout));
        self.last_check = now;
        self.silent_for = if has_received {
            Duration::ZERO
        } else {
            self.silent_for + waited
        };
        self.detect_timeout.saturating_sub(self.silent_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_stall_does_not_count_against_the_peer() {
        let ms = Duration::from_millis;
        let mut now = Instant::now();
        let mut silence = SilenceTimer::new(ms(100), now);
        let checks = [
            (20, false, 80),
            (9000, false, 55),
            (1, true, 100),
            (25, false, 75),
            (26, false, 50),
            (25, false, 25),
            (25, false, 0),
        ];
        for (delay, has_received, remaining) in checks {
            now += ms(delay);
            assert_eq!(silence.check(now, has_received), ms(remaining));
        }
    }
}
