//! A pause that doubles with each failure.

use muster_cluster::quantity::format_duration_ms;

const MAX_DOUBLINGS: u32 = 5;

#[derive(Debug, Default)]
pub(crate) struct Backoff {
    num_failures: u32,
    until_ms: u64,
    reason: String,
}

impl Backoff {
    /// Starts a pause. Failures during a pause count as one, because machines launch in batches.
    pub(crate) fn fail(&mut self, cause: &str, first_pause_ms: u64, now_ms: u64) {
        if now_ms < self.until_ms {
            return;
        }
        let pause_ms = first_pause_ms << self.num_failures.min(MAX_DOUBLINGS);
        self.num_failures += 1;
        self.until_ms = now_ms + pause_ms;
        self.reason = format!(
            "pausing for {} because {cause}",
            format_duration_ms(pause_ms)
        );
    }

    /// Makes the next pause a short one.
    pub(crate) fn succeed(&mut self) {
        self.num_failures = 0;
    }

    /// Returns the reason for the current pause, if there is one.
    pub(crate) fn pause(&self, now_ms: u64) -> Option<&str> {
        (now_ms < self.until_ms).then_some(&self.reason)
    }
}
