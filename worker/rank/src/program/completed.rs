//! Remembers the submissions whose script has completed on this machine. A script has no checkpoints,
//! so nothing else shows a rolled-back coordinator that it is repeating a finished job.
//!
//! The file is a hash table of fixed size in the user's cache. A submission's trace id is its key,
//! and overwrites whichever one had its slot.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use muster_storage::cache::Cache;
use muster_trainer::log_warning;

const FILE_NAME: &str = "completed-scripts";

type TraceId = [u8; 16];

/// Warns if the script of this submission has already completed here.
pub(super) fn warn_if_completed(trace: &[u8]) {
    if Cache::for_user().is_ok_and(|cache| contains(cache.folder(), trace)) {
        log_warning!(
            Unknowable,
            "this job's script has already completed on this machine, and runs again: the \
             coordinators have lost their record of that, or another rank had not completed"
        );
    }
}

/// Records that the script of this submission has completed.
pub(super) fn record(trace: &[u8]) {
    if let Err(error) = Cache::for_user().and_then(|cache| insert(cache.folder(), trace)) {
        tracing::debug!(%error, "cannot record that the script has completed");
    }
}

fn offset(trace: &[u8]) -> Option<u64> {
    let [low, high, ..] = TraceId::try_from(trace).ok()?;
    let slot = u16::from_le_bytes([low, high]);
    Some(u64::from(slot) * size_of::<TraceId>() as u64)
}

fn contains(folder: &Path, trace: &[u8]) -> bool {
    let (Ok(file), Some(offset)) = (File::open(folder.join(FILE_NAME)), offset(trace)) else {
        return false;
    };
    let mut stored = TraceId::default();
    file.read_exact_at(&mut stored, offset).is_ok() && stored == trace
}

fn insert(folder: &Path, trace: &[u8]) -> io::Result<()> {
    let offset = offset(trace).ok_or(io::ErrorKind::InvalidInput)?;
    let mut options = File::options();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(folder.join(FILE_NAME))?;
    file.write_all_at(trace, offset)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recorded_submissions_count_as_completed() {
        let folder = tempfile::tempdir().unwrap();
        let first = [1; 16];
        let second = [2; 16];
        let mut same_slot = [1; 16];
        same_slot[15] = 0;
        assert!(!contains(folder.path(), &first));
        insert(folder.path(), &second).unwrap();
        insert(folder.path(), &first).unwrap();
        let found = [first, second, same_slot, [3; 16]].map(|it| contains(folder.path(), &it));
        assert_eq!(found, [true, true, false, false]);
    }
}
