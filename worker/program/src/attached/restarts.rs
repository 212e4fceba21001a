//! The time of the last restart of this rank's program. A restart blocks the rank's main thread in
//! the middle of another activity, so the thread that reports stalls learns of it here.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Whether a restart is running, and the time at which that last changed.
static LAST_CHANGE: Mutex<Option<(bool, Instant)>> = Mutex::new(None);

/// The state of a program's last restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastRestart {
    /// The program has been restarting for this long.
    Running(Duration),
    /// The restart ended this long ago.
    Ended(Duration),
}

/// Returns the last restart of this process's program, if there was one.
#[must_use]
pub fn last_restart() -> Option<LastRestart> {
    let (is_running, since) = (*LAST_CHANGE.lock().unwrap_or_else(PoisonError::into_inner))?;
    Some(if is_running {
        LastRestart::Running(since.elapsed())
    } else {
        LastRestart::Ended(since.elapsed())
    })
}

/// Marks a restart as running, until it is dropped.
pub(super) struct RestartGuard(());

impl RestartGuard {
    pub(super) fn begin() -> Self {
        record(true);
        Self(())
    }
}

impl Drop for RestartGuard {
    fn drop(&mut self) {
        record(false);
    }
}

fn record(is_running: bool) {
    let change = Some((is_running, Instant::now()));
    *LAST_CHANGE.lock().unwrap_or_else(PoisonError::into_inner) = change;
}
