//! The restart policy for child processes: exponential backoff, and when to give up.

use std::time::Duration;

/// A child that exits sooner than this after starting counts as a fast failure.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_secs(2);

/// The number of consecutive fast failures after which a child is not restarted.
const MAX_FAST_FAILURES: u32 = 5;

/// The initial delay. Each further fast failure doubles it.
const INITIAL_DELAY: Duration = Duration::from_millis(100);

/// Returns a message that explains why a child is not restarted. Callers append it to the
/// description of the child's last exit.
pub(crate) fn restart_limit_message() -> String {
    format!(
        "it exited within {} s of starting {MAX_FAST_FAILURES} times in a row and will not \
         be restarted",
        FAST_FAILURE_THRESHOLD.as_secs()
    )
}

/// The restart backoff state of one child.
#[derive(Debug, Default)]
pub(crate) struct RestartBackoff {
    /// The number of consecutive fast failures.
    num_fast_failures: u32,
}

impl RestartBackoff {
    /// Returns the delay before restarting a child that ran for `uptime`, or `None` after too many
    /// fast failures.
    pub(crate) fn next_delay(&mut self, uptime: Duration) -> Option<Duration> {
        self.num_fast_failures = if uptime < FAST_FAILURE_THRESHOLD {
            self.num_fast_failures + 1
        } else {
            0
        };
        (self.num_fast_failures < MAX_FAST_FAILURES)
            .then(|| INITIAL_DELAY * 2u32.pow(self.num_fast_failures.saturating_sub(1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gives_up_after_five_fast_failures() {
        let mut backoff = RestartBackoff::default();
        let delays: Vec<_> = (0..5).map(|_| backoff.next_delay(Duration::ZERO)).collect();
        let ms = |ms| Some(Duration::from_millis(ms));
        assert_eq!(delays, [ms(100), ms(200), ms(400), ms(800), None]);
    }

    #[test]
    fn long_running_child_is_always_restarted() {
        let mut backoff = RestartBackoff::default();
        for _ in 0..100 {
            assert_eq!(
                backoff.next_delay(FAST_FAILURE_THRESHOLD),
                Some(INITIAL_DELAY)
            );
        }
    }

    #[test]
    fn long_run_resets_the_backoff() {
        let mut backoff = RestartBackoff::default();
        for _ in 0..4 {
            assert!(backoff.next_delay(Duration::ZERO).is_some());
        }
        assert_eq!(
            backoff.next_delay(FAST_FAILURE_THRESHOLD),
            Some(INITIAL_DELAY)
        );
        assert_eq!(backoff.next_delay(Duration::ZERO), Some(INITIAL_DELAY));
    }
}
