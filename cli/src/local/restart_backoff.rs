//! The restart policy for child processes: exponential backoff, and when to give up.

use std::time::Duration;

/// A child that exits sooner than this after starting counts as a fast failure.
const FAST: Duration = Duration::from_secs(2);

/// The number of consecutive fast failures after which a child is not restarted.
const MAX_FAST_FAILURES: u32 = 5;

/// The initial delay. Each further fast failure doubles it.
const MIN_WAIT: Duration = Duration::from_millis(100);

/// Explains why a child is not restarted. Follows the description of its last exit.
pub(super) fn why_given_up() -> String {
    format!(
        "it exited within {} s of starting {MAX_FAST_FAILURES} times in a row and will not \
         be restarted",
        FAST.as_secs()
    )
}

/// The restart backoff state of one child.
#[derive(Debug, Default)]
pub(super) struct RestartBackoff {
    /// The number of consecutive fast failures.
    num_fast: u32,
}

impl RestartBackoff {
    /// Returns the delay before restarting a child that ran for `ran`, or `None` after too many
    /// fast failures.
    pub(super) fn wait_after(&mut self, ran: Duration) -> Option<Duration> {
        self.num_fast = if ran < FAST { self.num_fast + 1 } else { 0 };
        (self.num_fast < MAX_FAST_FAILURES)
            .then(|| MIN_WAIT * 2u32.pow(self.num_fast.saturating_sub(1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gives_up_after_five_fast_failures() {
        let mut backoff = RestartBackoff::default();
        let waits: Vec<_> = (0..5).map(|_| backoff.wait_after(Duration::ZERO)).collect();
        let ms = |ms| Some(Duration::from_millis(ms));
        assert_eq!(waits, [ms(100), ms(200), ms(400), ms(800), None]);
    }

    #[test]
    fn long_running_child_is_always_restarted() {
        let mut backoff = RestartBackoff::default();
        for _ in 0..100 {
            assert_eq!(backoff.wait_after(FAST), Some(MIN_WAIT));
        }
    }

    #[test]
    fn long_run_resets_the_backoff() {
        let mut backoff = RestartBackoff::default();
        for _ in 0..4 {
            assert!(backoff.wait_after(Duration::ZERO).is_some());
        }
        assert_eq!(backoff.wait_after(FAST), Some(MIN_WAIT));
        assert_eq!(backoff.wait_after(Duration::ZERO), Some(MIN_WAIT));
    }
}
