//! Waits for a bucket that is unavailable, instead of failing the job. The rank reports the cause,
//! which `muster ps` shows.

use std::io::ErrorKind;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use muster_proto::v1;
use muster_trainer::log_warning;
use v1::rank_report::Report;

use crate::shared::Shared;

/// The bounds of the delay between two attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// The interval of the reports, which expire on the leader.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a bucket's error may go away by itself. A missing object, rejected credentials and the
/// errors of the local disk do not.
pub(crate) fn is_outage(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Other | ErrorKind::TimedOut)
}

/// Repeats `attempt` for as long as `outage` returns a cause for its error. The wait has no time
/// limit, because it ends with the process when the job is stopped.
pub(crate) fn wait_out<T, E>(
    shared: &Shared,
    first_step: u64,
    mut attempt: impl FnMut() -> Result<T, E>,
    outage: impl Fn(&E) -> Option<String>,
) -> Result<T, E> {
    let start = Instant::now();
    let mut result = attempt();
    let Some(first_cause) = result.as_ref().err().and_then(&outage) else {
        return result;
    };
    log_warning!(Speed, "waiting for the bucket: {first_cause}");
    let cause = Mutex::new(first_cause);
    let cause = || cause.lock().unwrap_or_else(PoisonError::into_inner);
    let (done, is_done) = channel::<()>();
    // One attempt can take longer than a report lasts.
    let report = move || loop {
        let busy = v1::Busy {
            activity: format!("has been waiting for the bucket ({})", *cause()),
            step: first_step,
            duration_ms: u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX),
            ..v1::Busy::default()
        };
        shared.update(|control| control.report_best_effort(Report::Busy(busy)));
        if is_done.recv_timeout(REPORT_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    };
    thread::scope(|scope| {
        // Without the thread, the cause is only in the log.
        let _ = thread::Builder::new()
            .name("outage".to_owned())
            .spawn_scoped(scope, report);
        let mut backoff = MIN_BACKOFF;
        while let Some(latest) = result.as_ref().err().and_then(&outage) {
            *cause() = latest;
            thread::sleep(backoff);
            backoff = (backoff * 2).min(MAX_BACKOFF);
            result = attempt();
        }
        drop(done);
    });
    result
}
