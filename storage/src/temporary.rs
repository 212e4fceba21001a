//! A temporary folder that is safe to give to a user's program.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::deletion::delete_or_warn;

/// A folder that only this account can read, and that is [deleted](crate::deletion) when dropped.
/// Unlike `tempfile`'s, it spares whatever a program has mounted in it.
#[derive(Debug)]
pub struct TemporaryFolder(PathBuf);

impl TemporaryFolder {
    /// Creates a folder in the system's temporary directory. Its name starts with `prefix`.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be created.
    pub fn new(prefix: &str) -> io::Result<Self> {
        Self::new_in(&std::env::temp_dir(), prefix)
    }

    /// Like [`Self::new`], in `parent`.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be created.
    pub fn new_in(parent: &Path, prefix: &str) -> io::Result<Self> {
        let folder = tempfile::Builder::new()
            .prefix(prefix)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        Ok(Self(folder.keep()))
    }

    /// Returns the folder's absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        delete_or_warn(&self.0);
    }
}
