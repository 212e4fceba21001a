//! Polling for conditions in other processes that no event announces.

use std::time::{Duration, Instant};

/// The minimum and maximum pause between polls. Within these bounds, a pause is [`PAUSE_FACTOR`]
/// times as long as the poll, because most polls start a process and the processes under test need
/// the CPU.
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(100)];
const PAUSE_FACTOR: u32 = 3;

/// Calls `poll` until it returns `Some`.
///
/// # Panics
/// Panics if the deadline passes. The message includes `what`.
#[track_caller]
pub fn eventually<T>(deadline: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        let called = Instant::now();
        if let Some(found) = poll() {
            return found;
        }
        let pause = (called.elapsed() * PAUSE_FACTOR).clamp(PAUSES[0], PAUSES[1]);
        assert!(
            start.elapsed() < deadline,
            "timed out after {deadline:?} waiting for {what}"
        );
        std::thread::sleep(pause);
    }
}
