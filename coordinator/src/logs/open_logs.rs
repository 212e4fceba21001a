//! Tracks the processes whose output is still on its way. A job usually ends before its last lines
//! arrive, so its end does not show that its log is complete.
//!
//! A worker opens a process's log on its control stream, which orders that before the job's end. It
//! closes the log on the stream that carries the lines, so the two can arrive in either order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The time for which a log that was closed first waits for the message that opens it.
const EARLY_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The key of a job, and the id of one of its processes.
pub(super) type LogId = (String, u64);

/// The logs that workers have opened with this coordinator.
#[derive(Debug, Default)]
pub(crate) struct OpenLogs {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The worker of each open log.
    open: BTreeMap<LogId, String>,
    closed_early: BTreeMap<LogId, Instant>,
}

impl OpenLogs {
    /// Replaces the logs of a worker that has connected again.
    pub(super) fn reset(&self, worker: &str, logs: Vec<LogId>) {
        let mut state = self.lock();
        state.open.retain(|_, other| other != worker);
        for log in logs {
            state.open(worker, log);
        }
        self.changed.notify_waiters();
    }

    pub(super) fn open(&self, worker: &str, log: LogId) {
        self.lock().open(worker, log);
    }

    pub(super) fn close(&self, log: LogId) {
        let mut state = self.lock();
        if state.open.remove(&log).is_none() {
            (state.closed_early).retain(|_, since| since.elapsed() < EARLY_CLOSE_TIMEOUT);
            state.closed_early.insert(log, Instant::now());
        }
        self.changed.notify_waiters();
    }

    pub(super) fn forget(&self, is_removed: impl Fn(&str) -> bool) {
        self.lock().open.retain(|(job, _), _| !is_removed(job));
    }

    /// Returns the workers that have yet to send output of the job with this key.
    pub(crate) fn workers_of(&self, job: &str) -> BTreeSet<String> {
        let processes = (job.to_owned(), 0)..=(job.to_owned(), u64::MAX);
        let state = self.lock();
        let workers = state.open.range(processes).map(|(_, worker)| worker);
        workers.cloned().collect()
    }

    /// Completes when a log is closed after this call.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn open(&mut self, worker: &str, log: LogId) {
        if self.closed_early.remove(&log).is_none() {
            self.open.insert(log, worker.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_open_until_both_messages_have_arrived_or_its_worker_omits_it() {
        let logs = OpenLogs::default();
        let log = |process| ("digits".to_owned(), process);
        let workers = || Vec::from_iter(logs.workers_of("digits"));
        logs.open("a", log(1));
        logs.open("b", log(2));
        logs.close(log(3));
        logs.open("c", log(3));
        logs.open("d", ("digits-2".to_owned(), 1));
        assert_eq!(workers(), ["a", "b"]);
        logs.close(log(1));
        assert_eq!(workers(), ["b"]);
        logs.reset("b", Vec::new());
        assert_eq!(workers(), [""; 0]);
    }
}
