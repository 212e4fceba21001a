//! Keeps a coordinator running on a full disk (ADR 53).
//!
//! The coordinator holds a reserve: an allocated file without a name. A write to the log, the
//! events or a snapshot that finds the disk full shrinks the reserve and is repeated. As the reserve
//! shrinks, the coordinator accepts less work ([`Pressure`]).

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::system::free_bytes;

/// The interval between checks of the free space.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time for which a burst of submissions shares one measurement that found enough space.
const MEASUREMENT_LIFETIME: Duration = Duration::from_millis(10);

/// The first amount released for a write. It is small, because another process may take the rest.
const MIN_RELEASE_BYTES: u64 = 32 << 10;

/// The step by which the reserve grows. As much is left free for writes that are not repeated, such
/// as those of rank logs and curves.
const STEP_BYTES: u64 = 1 << 20;

/// The degree of a shortage of disk space. Each level includes the restrictions before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    None,
    /// Less than the size of the reserve is free. Submissions are refused.
    Low,
    /// A quarter of the reserve is used. Only the steps of stopping jobs are recorded.
    Full,
    /// An eighth of the reserve is left, for commands. No steps are recorded.
    Critical,
}

/// The disk of the data directory. The default has no reserve, so that a full disk is an error.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk(Option<Arc<Reserve>>);

#[derive(Debug)]
struct Reserve {
    data: PathBuf,
    file: Mutex<File>,
    target_bytes: u64,
    /// The size of the file. It changes only while the file is locked.
    held_bytes: AtomicU64,
    /// The free space at the last check.
    free_bytes: AtomicU64,
    checked_at: Mutex<Instant>,
    shutdown: CancellationToken,
}

impl Disk {
    /// Reserves up to `target_bytes` in a data directory whose log store is open. With 0, there is
    /// never any [`Pressure`], but writes still wait for space.
    pub(crate) fn open(
        data: &Path,
        target_bytes: u64,
        shutdown: CancellationToken,
    ) -> io::Result<Self> {
        // Without a name, the file is freed at exit, which leaves room for the next start.
        let path = data.join("snapshots").join("reserve.tmp");
        let file = muster_security::files::private_options().open(&path)?;
        fs::remove_file(path)?;
        let disk = Self(Some(Arc::new(Reserve {
            data: data.to_owned(),
            file: Mutex::new(file),
            target_bytes,
            held_bytes: AtomicU64::new(0),
            free_bytes: AtomicU64::new(0),
            checked_at: Mutex::new(Instant::now()),
            shutdown,
        })));
        disk.refresh();
        Ok(disk)
    }

    /// Returns the current level, without blocking.
    pub(crate) fn pressure(&self) -> Pressure {
        let Some(reserve) = &self.0 else {
            return Pressure::None;
        };
        let held = reserve.held();
        let target = reserve.target_bytes;
        if target == 0 {
            Pressure::None
        } else if held <= target / 8 {
            Pressure::Critical
        } else if held <= target - target / 4 {
            Pressure::Full
        } else if held < target || reserve.free_bytes.load(Ordering::Relaxed) < target {
            Pressure::Low
        } else {
            Pressure::None
        }
    }

    /// Measures the free space, and grows or shrinks the reserve accordingly.
    fn refresh(&self) {
        let Some(reserve) = &self.0 else { return };
        let free = || free_bytes(&reserve.data).unwrap_or(u64::MAX);
        while free() >= 3 * STEP_BYTES && reserve.grow() {}
        if free() < STEP_BYTES && self.pressure() < Pressure::Full {
            reserve.release(STEP_BYTES);
        }
        reserve.free_bytes.store(free(), Ordering::Relaxed);
    }

    /// Checks the disk now, and returns an error if it has no room for new jobs.
    pub(crate) async fn check(&self) -> Result<(), Status> {
        let Some(reserve) = &self.0 else {
            return Ok(());
        };
        if self.pressure() == Pressure::None && !reserve.start_check() {
            return Ok(());
        }
        let disk = self.clone();
        // The task fails only while the runtime shuts down.
        let _ = crate::task::spawn_blocking(move || disk.refresh()).await;
        let consequence = match self.pressure() {
            Pressure::None => return Ok(()),
            Pressure::Low => "accepts no new jobs",
            Pressure::Full | Pressure::Critical => "accepts no new jobs and records no steps",
        };
        Err(Status::resource_exhausted(format!(
            "the coordinator is short of disk space in {}, so it {consequence}; free up {} MiB \
             there, for example with `muster du` and `muster rm`",
            reserve.data.display(),
            reserve.target_bytes.div_ceil(1 << 20) * 2
        )))
    }

    /// Repeats an idempotent write while the disk is full. Once the reserve is used up, this waits
    /// for free space or for shutdown.
    pub(crate) fn retry<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let Some(reserve) = &self.0 else {
            return write();
        };
        let mut num_bytes = MIN_RELEASE_BYTES;
        let mut is_reported = false;
        loop {
            let error = match write() {
                Err(error) if is_full(&error) => error,
                result => return result,
            };
            if reserve.release(num_bytes) {
                num_bytes = num_bytes.saturating_mul(2);
                continue;
            }
            if reserve.shutdown.is_cancelled() {
                return Err(error);
            }
            if !std::mem::replace(&mut is_reported, true) {
                let data = reserve.data.display();
                tracing::error!(
                    "{data}: the disk is full and the reserve is used up; free up space to continue"
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Reserve {
    fn held(&self) -> u64 {
        self.held_bytes.load(Ordering::Relaxed)
    }

    /// Returns false if another check has just started.
    fn start_check(&self) -> bool {
        let mut checked_at = self
            .checked_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_due = checked_at.elapsed() >= MEASUREMENT_LIFETIME;
        if is_due {
            *checked_at = Instant::now();
        }
        is_due
    }

    /// Allocates one more step. Returns false if the reserve is complete or cannot grow.
    fn grow(&self) -> bool {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let held = self.held();
        let step = (self.target_bytes - held).min(STEP_BYTES);
        // Some file systems cannot allocate without writing.
        let has_grown = step > 0
            && (fallocate(&*file, FallocateFlags::empty(), held, step).is_ok()
                || file.write_all_at(&vec![1; step as usize], held).is_ok());
        if has_grown {
            self.held_bytes.store(held + step, Ordering::Relaxed);
        }
        has_grown
    }

    /// Frees up to `num_bytes`. Returns false if nothing was freed.
    fn release(&self, num_bytes: u64) -> bool {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let remaining = self.held().saturating_sub(num_bytes);
        file.set_len(remaining).is_ok() && self.held_bytes.swap(remaining, Ordering::Relaxed) > 0
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}
