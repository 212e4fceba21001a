//! When a peer that is connected and silent counts as lost.
//!
//! A connection that ends reports a death by itself; one whose other machine has stopped, or whose
//! network drops everything, just goes quiet. So every rank sends something to each peer at least
//! once per [`alive_interval`], and takes a peer for lost from which nothing came for `detect`. Any
//! bytes count, even those of a frame that is not whole yet.

use std::time::{Duration, Instant};

/// How often a rank gives each peer a sign of life. Three of them may be late or lost within `detect`.
pub(crate) fn alive_interval(detect: Duration) -> Duration {
    detect / 4
}

/// For how long nothing has come from a peer. It is looked at once per [`alive_interval`], or more often.
#[derive(Debug)]
pub(super) struct Silence {
    detect: Duration,
    so_far: Duration,
    last_look: Instant,
}

impl Silence {
    pub(super) fn new(detect: Duration, now: Instant) -> Self {
        Self {
            detect,
            so_far: Duration::ZERO,
            last_look: now,
        }
    }

    /// The time until the peer is lost, unless something comes.
    pub(super) fn look(&mut self, now: Instant, has_heard: bool) -> Duration {
        // A look that is late was held up, by a signal or a busy machine, and so may the peer have been.
        let waited = (now - self.last_look).min(alive_interval(self.detect));
        self.last_look = now;
        self.so_far = if has_heard {
            Duration::ZERO
        } else {
            self.so_far + waited
        };
        self.detect.saturating_sub(self.so_far)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_was_held_up_itself_blames_nobody() {
        let (ms, mut now) = (Duration::from_millis, Instant::now());
        let mut silence = Silence::new(ms(100), now);
        let looks = [
            (20, false, 80),
            (9000, false, 55),
            (1, true, 100),
            (25, false, 75),
            (26, false, 50),
            (25, false, 25),
            (25, false, 0),
        ];
        for (after, has_heard, left) in looks {
            now += ms(after);
            assert_eq!(silence.look(now, has_heard), ms(left));
        }
    }
}
