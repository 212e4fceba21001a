//! The disk space that a file store leaves free, also while several files are arriving.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The free space below which a coordinator's disk raises an alert.
pub const COORDINATOR_ALERT_BYTES: u64 = 5_000_000_000;

/// The free percentage below which a worker's disk raises an alert.
pub const WORKER_ALERT_PERCENT: u64 = 5;

/// The space that any file leaves for a coordinator's log.
const LOG_BYTES: u64 = 256 << 20;

/// The space that a kind of file must leave free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Margin {
    /// Inputs and checkpoints on a coordinator.
    Log,
    /// Outputs on a coordinator.
    CoordinatorOutputs,
    /// Outputs that a worker keeps.
    WorkerOutputs,
    /// Outputs that a worker has only until they have reached another machine.
    Transit,
}

impl Margin {
    fn bytes(self, disk_bytes: u64) -> u64 {
        let clear_of_alert = COORDINATOR_ALERT_BYTES / 5 * 6;
        match self {
            Self::Log => LOG_BYTES,
            Self::CoordinatorOutputs if disk_bytes > clear_of_alert => clear_of_alert,
            // Such a small disk is always close to the alert.
            Self::CoordinatorOutputs => (disk_bytes / 2).max(LOG_BYTES),
            Self::WorkerOutputs => disk_bytes / 100 * (WORKER_ALERT_PERCENT + 1),
            Self::Transit => disk_bytes / 100,
        }
    }
}

/// The total size of the files that a store is receiving. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Space(Arc<AtomicU64>);

/// Counts a file as arriving until it is dropped.
#[derive(Debug)]
pub struct Reservation {
    space: Space,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.space.0.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

impl Space {
    /// Returns the size of the files that the disk of `root` can still take.
    pub(crate) fn room(&self, root: &Path, margin: Margin) -> u64 {
        let incoming = self.0.load(Ordering::SeqCst);
        usable_bytes(root, margin).saturating_sub(incoming)
    }

    pub(crate) fn reserve(
        &self,
        root: &Path,
        bytes: u64,
        margin: Margin,
    ) -> io::Result<Reservation> {
        // The disk is measured after the count is read, so a file that has arrived is in either.
        let add = |incoming: u64| {
            let total = incoming.checked_add(bytes);
            total.filter(|it| *it <= usable_bytes(root, margin))
        };
        if (self.0.try_update(Ordering::SeqCst, Ordering::SeqCst, add)).is_err() {
            let message = format!(
                "the file has {bytes} bytes, but there is room for only {} in {}; free up space \
                 there, or use a bucket",
                self.room(root, margin),
                root.display()
            );
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }
        let space = self.clone();
        Ok(Reservation { space, bytes })
    }
}

/// A disk that cannot be measured, or that reports no size, is not limited.
fn usable_bytes(root: &Path, margin: Margin) -> u64 {
    let disk = root.ancestors().find_map(|it| rustix::fs::statvfs(it).ok());
    disk.filter(|it| it.f_blocks > 0).map_or(u64::MAX, |disk| {
        let [free, total] =
            [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
        free.saturating_sub(margin.bytes(total))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_are_arriving_count_against_the_room() {
        let space = Space::default();
        let root = Path::new("/");
        let most = space.room(root, Margin::Transit) / 4 * 3;
        let first = space.reserve(root, most, Margin::Transit).unwrap();
        let error = space.reserve(root, most, Margin::Transit).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        drop(first);
        space.reserve(root, most, Margin::Transit).unwrap();
    }

    #[test]
    fn outputs_stay_clear_of_the_alerts() {
        let disk_bytes = 20_000_000_000;
        assert!(Margin::CoordinatorOutputs.bytes(disk_bytes) > COORDINATOR_ALERT_BYTES);
        assert!(Margin::WorkerOutputs.bytes(disk_bytes) * 100 > disk_bytes * WORKER_ALERT_PERCENT);
    }
}
