//! Detects a program that a signal has stopped. The other members would wait for it until their
//! collectives time out.

use std::time::{Duration, Instant};

use rustix::process::Pid;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The most that one check counts. A longer gap means that the rank was suspended too.
const MAX_GAP: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct FreezeDetector {
    timeout: Duration,
    stopped_for: Duration,
    last_check: Instant,
}

impl FreezeDetector {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout: timeout.max(MAX_GAP),
            stopped_for: Duration::ZERO,
            last_check: Instant::now(),
        }
    }

    pub(super) fn reset(&mut self) {
        self.stopped_for = Duration::ZERO;
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.stopped_for > self.timeout
    }

    /// Returns true once, when the process has been stopped for longer than the timeout.
    pub(super) fn check(&mut self, pid: Pid) -> bool {
        let elapsed = self.last_check.elapsed();
        if elapsed < CHECK_INTERVAL || self.is_frozen() {
            return false;
        }
        self.last_check += elapsed;
        match muster_storage::ProcessStat::read(format!("/proc/{}", pid.as_raw_nonzero())) {
            // A debugger's stop is a lowercase t.
            Ok(stat) if stat.state == 'T' => self.stopped_for += elapsed.min(MAX_GAP),
            _ => self.reset(),
        }
        self.is_frozen()
    }
}
