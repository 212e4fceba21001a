//! The pauses of a wait that polls a shared file system or another machine. Each poll is a request
//! to a server, and all ranks of a job may wait at once. `_host/polling.py` has the same rule.

use std::time::Duration;

const MAX_PAUSE: Duration = Duration::from_millis(500);

/// A pause prolongs a wait by at most the wait divided by this, or by the shortest pause.
const WAIT_PER_PAUSE: u32 = 20;

/// Returns the pause before the next poll of a wait that has lasted for `waited`.
#[must_use]
pub fn next_pause(shortest: Duration, waited: Duration) -> Duration {
    (waited / WAIT_PER_PAUSE).min(MAX_PAUSE).max(shortest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORTEST: Duration = Duration::from_millis(50);

    fn num_polls(length: Duration) -> u32 {
        let mut waited = Duration::ZERO;
        let mut count = 0;
        while waited < length {
            waited += next_pause(SHORTEST, waited);
            count += 1;
        }
        count
    }

    #[test]
    fn short_wait_keeps_its_pause_and_long_wait_polls_twice_per_second() {
        assert_eq!(num_polls(Duration::from_secs(1)), 20);
        let after_a_minute = num_polls(Duration::from_secs(60));
        assert_eq!(num_polls(Duration::from_secs(120)) - after_a_minute, 120);
    }
}
