//! The progress of programs that read a stream again to reach their position, which may take hours.
//! That is no hang while it advances. The threads that enforce timeouts learn of it here.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::input::was_at_prompt;

static REPORTS: Mutex<Reports> = Mutex::new(Reports {
    own: None,
    last_in_job: None,
});

/// A program's report, in steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Skipping {
    /// The number that it has skipped.
    pub num_skipped: u64,
    /// The number that it has to skip in all.
    pub num_to_skip: u64,
}

struct Reports {
    own: Option<(Skipping, Instant)>,
    last_in_job: Option<Instant>,
}

/// Returns the report of this process's program, if it has sent one within the last `duration`.
#[must_use]
pub fn own_report(duration: Duration) -> Option<Skipping> {
    let (skipping, time) = reports().own?;
    (time.elapsed() < duration).then_some(skipping)
}

/// Records that some program of the job has just made progress in skipping.
pub fn record_in_job() {
    reports().last_in_job = Some(Instant::now());
}

/// Whether a program of the job has been skipping, or at a prompt, within the last `duration`. A
/// timeout of that length then starts again.
#[must_use]
pub fn is_wait_excused(duration: Duration) -> bool {
    let last = reports().last_in_job;
    last.is_some_and(|time| time.elapsed() < duration) || was_at_prompt(duration)
}

pub(crate) fn record_own(skipping: Skipping) {
    reports().own = Some((skipping, Instant::now()));
    record_in_job();
}

fn reports() -> MutexGuard<'static, Reports> {
    REPORTS.lock().unwrap_or_else(PoisonError::into_inner)
}
