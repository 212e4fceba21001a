//! Tells the user that the disk of a local run is full. No event can, because events are stored
//! there before they are shown.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use muster_runs::notice::{self, Notice, WarningKind};
use muster_storage::is_out_of_space;
use tokio_util::task::AbortOnDropHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The time with free space after which a full disk is news again.
const QUIET_PERIOD: Duration = Duration::from_secs(600);

/// The task that watches the disk.
pub(crate) struct DiskReporter {
    was_full: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

impl DiskReporter {
    pub(crate) fn spawn(folder: &Path) -> Self {
        let was_full = Arc::default();
        let task = tokio::spawn(report(folder.to_owned(), Arc::clone(&was_full)));
        Self {
            was_full,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Whether the disk was full within the last [`QUIET_PERIOD`].
    pub(crate) fn was_full(&self) -> bool {
        self.was_full.load(Ordering::Relaxed)
    }
}

async fn report(folder: PathBuf, was_full: Arc<AtomicBool>) {
    let message = format!(
        "the disk of {} is full; the run keeps its state and waits for space, but its \
         output may be lost meanwhile",
        folder.display()
    );
    let mut last_full = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let folder = folder.clone();
        let probe = tokio::task::spawn_blocking(move || is_full(&folder));
        if probe.await.unwrap_or_default() {
            if !was_full.swap(true, Ordering::Relaxed) {
                notice::send(Notice::RunWarning(WarningKind::Service, &message));
            }
            last_full = Instant::now();
        } else if last_full.elapsed() > QUIET_PERIOD {
            was_full.store(false, Ordering::Relaxed);
        }
    }
}

/// Writes one block, because the free space does not reflect quotas.
fn is_full(folder: &Path) -> bool {
    let written = tempfile::tempfile_in(folder).and_then(|mut file| file.write_all(&[1; 4096]));
    written.is_err_and(|error| is_out_of_space(&error))
}
