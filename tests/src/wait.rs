//! Polls for conditions in other processes when there is no event to wait for.

use std::time::{Duration, Instant};

/// The minimum and maximum pause in a short wait. Within these bounds, a pause is [`PAUSE_FACTOR`]
/// times as long as the poll. Most polls start a process, and must leave CPU time for the processes
/// under test.
const PAUSE_BOUNDS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(100)];
const PAUSE_FACTOR: u32 = 3;

/// A long wait polls less often: the pause grows to the time waited so far, divided by this number,
/// up to [`MAX_BACKOFF`].
const BACKOFF_DIVISOR: u32 = 40;
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Calls `poll` until it returns `Some`.
///
/// # Panics
/// Panics if the timeout expires. The message includes `description`.
#[track_caller]
pub fn eventually<T>(
    timeout: Duration,
    description: &str,
    mut poll: impl FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    loop {
        let poll_start = Instant::now();
        if let Some(found) = poll() {
            return found;
        }
        let pause = (poll_start.elapsed() * PAUSE_FACTOR).clamp(PAUSE_BOUNDS[0], PAUSE_BOUNDS[1]);
        assert!(
            start.elapsed() < timeout,
            "timed out after {timeout:?} waiting for {description}"
        );
        let backoff = (start.elapsed() / BACKOFF_DIVISOR).min(MAX_BACKOFF);
        std::thread::sleep(pause.max(backoff));
    }
}
