//! Watches a pull: prints its progress, notices when it has stalled, and tells the leader about it.

use std::io::{self, Write as _};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::partition::format_bytes;
use muster_proto::v1;
use muster_storage::cache::used_bytes;
use v1::rank_report::Report;

use crate::shared::Shared;

/// The time between two measurements.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);

/// The time after which a pull whose files have not changed in size is given up.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_mins(5);

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The last change in the size of a pull's folder.
pub(super) struct Progress {
    total_bytes: u64,
    changed: Instant,
}

impl Progress {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            total_bytes: 0,
            changed: now,
        }
    }

    /// Measures the folders of a pull, and prints a line. Returns whether the pull should continue.
    pub(super) fn measure(&mut self, folder: &Path, layers: &Path) -> bool {
        // A measurement fails if a file is renamed meanwhile.
        let Ok(total) = used_bytes(folder) else {
            return true;
        };
        let downloaded = used_bytes(layers).unwrap_or_default();
        let _ = writeln!(
            io::stderr(),
            "pulling: {} downloaded, {} unpacked",
            format_bytes(downloaded),
            format_bytes(total.saturating_sub(downloaded))
        );
        self.record(total, Instant::now())
    }

    fn record(&mut self, total_bytes: u64, now: Instant) -> bool {
        if total_bytes != self.total_bytes {
            self.total_bytes = total_bytes;
            self.changed = now;
        }
        now.duration_since(self.changed) < STALL_TIMEOUT
    }
}

/// Runs `work`, and has the job shown as `pulling` if that takes a while.
pub(super) fn while_pulling<T>(shared: Option<&Shared>, work: impl FnOnce() -> T) -> T {
    let Some(shared) = shared else {
        return work();
    };
    let start = Instant::now();
    let (working, ended) = channel::<()>();
    let report = move || {
        while ended.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let busy = v1::Busy {
                activity: "has been pulling its image".to_owned(),
                duration_ms: u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX),
                is_pulling: true,
                is_skipping: false,
                ..v1::Busy::default()
            };
            shared.update(|control| control.report_best_effort(Report::Busy(busy)));
        }
    };
    thread::scope(|scope| {
        // Without the thread, the pull is only in the log.
        let _ = thread::Builder::new()
            .name("pulling".to_owned())
            .spawn_scoped(scope, report);
        let result = work();
        drop(working);
        result
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_pull_continues_and_a_stalled_one_ends() {
        let start = Instant::now();
        let mut progress = Progress::new(start);
        assert!(progress.record(1, start + STALL_TIMEOUT));
        assert!(progress.record(2, start + 2 * STALL_TIMEOUT));
        assert!(progress.record(2, start + 2 * STALL_TIMEOUT + INTERVAL));
        assert!(!progress.record(2, start + 3 * STALL_TIMEOUT));
    }
}
