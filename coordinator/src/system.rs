//! Operating system queries: the wall clock and free disk space.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the milliseconds since the Unix epoch, according to this machine's clock.
pub(crate) fn wall_ms() -> u64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// Returns the free space on the file system that contains `folder`, or `None` if it cannot be
/// determined.
pub(crate) fn free_bytes(folder: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}
