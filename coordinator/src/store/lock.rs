//! An exclusive file lock that prevents a store from being opened twice.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

/// Holds the lock on a directory until dropped or until the process exits.
#[derive(Debug)]
pub(super) struct Lock(#[expect(dead_code, reason = "held only to keep the lock")] File);

impl Lock {
    /// Acquires the lock. Returns `None` if it is already held.
    pub(super) fn try_acquire(folder: &Path) -> io::Result<Option<Self>> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(folder.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}
