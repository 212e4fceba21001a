//! Tells the submitter's folder from a copy of it at the same path.
//!
//! Device numbers differ between the clients of a network file system, and inode numbers and owners
//! may differ too. A file's status change time is the same on all of them, and no copy preserves it.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::FileKind;

/// The number of files whose times are recorded. One unedited file is enough.
const MAX_FILES: usize = 64;

/// The highest inode number that file systems commonly give to their root, on every machine.
const MAX_ROOT_INODE: u64 = 256;

/// The identity of a program's folder at submission. It is uploaded apart from the snapshot, whose
/// hash depends only on the contents.
#[derive(Debug, Serialize, Deserialize)]
pub struct Origin {
    owner: u32,
    inode: u64,
    created: Option<Duration>,
    files: Vec<FileTimes>,
}

#[derive(Debug, Serialize, Deserialize)]
struct FileTimes {
    name: PathBuf,
    /// The status change time, in seconds and nanoseconds.
    changed: (i64, i64),
    /// The modification time, in the same units.
    modified: (i64, i64),
}

impl Origin {
    /// Records the identity of `folder`, in which `names` are the submitted files.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be read.
    pub fn of<'a>(folder: &Path, names: impl IntoIterator<Item = &'a Path>) -> io::Result<Self> {
        let metadata = folder.metadata()?;
        let mut names: Vec<&Path> = names.into_iter().collect();
        // The job itself may change the files that are not code.
        names.sort_by_cached_key(|name| !FileKind::of(&name.to_string_lossy()).is_code());
        let files = names.into_iter().filter_map(|name| {
            let file = folder.join(name).metadata().ok()?;
            Some(FileTimes {
                name: name.to_owned(),
                changed: (file.ctime(), file.ctime_nsec()),
                modified: (file.mtime(), file.mtime_nsec()),
            })
        });
        Ok(Self {
            owner: metadata.uid(),
            inode: metadata.ino(),
            created: created(&metadata),
            files: files.take(MAX_FILES).collect(),
        })
    }

    /// Returns an identity that is short enough for the cluster's log.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        self.files.truncate(3);
        self
    }

    /// Whether `folder` is the submitted folder itself. `is_on_network` tells whether this machine
    /// reaches it through a network file system.
    #[must_use]
    pub fn is(&self, folder: &Path, is_on_network: bool) -> bool {
        let Ok(metadata) = folder.metadata() else {
            return false;
        };
        let has_same_inode = metadata.ino() == self.inode
            && match self.created.zip(created(&metadata)) {
                Some((submitted, found)) => submitted == found,
                None => metadata.uid() == self.owner && self.inode > MAX_ROOT_INODE,
            };
        // Some network file systems report only modification times, which anyone can set.
        let trusts_mtime = is_on_network && is_trusted(folder, Some(self));
        let is_same_file = |file: &FileTimes| {
            folder.join(&file.name).metadata().is_ok_and(|found| {
                (found.ctime(), found.ctime_nsec()) == file.changed
                    || trusts_mtime && found.mtime() == file.modified.0
 // Some have no fractions of a second.
 && [0, file.modified.1].contains(&found.mtime_nsec())
            })
        };
        has_same_inode || self.files.iter().any(is_same_file)
    }
}

/// Whether a copy of the submitted folder may be run, because no other user can have prepared it.
#[must_use]
pub fn is_trusted(folder: &Path, origin: Option<&Origin>) -> bool {
    let user = rustix::process::geteuid().as_raw();
    folder.metadata().is_ok_and(|found| {
        found.uid() == user
            || found.uid() == 0 && found.mode() & 0o002 == 0
            // A rank that is root does not run under the submitter's account.
            || user == 0 && origin.is_some_and(|origin| origin.owner == found.uid())
    })
}

fn created(metadata: &Metadata) -> Option<Duration> {
    let time = metadata.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    (!time.is_zero()).then_some(time)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn folder_is_recognized_by_its_inode_or_by_an_unedited_file() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        fs::write(folder.join("a.py"), "").unwrap();
        let origin = || Origin::of(folder, [Path::new("a.py")]).unwrap();
        let mut edited = origin();
        let mut remounted = origin();
        edited.files[0].changed.0 -= 1;
        assert!(edited.is(folder, false));
        remounted.inode += 1;
        remounted.owner += 1;
        assert!(remounted.is(folder, false));

        // A copy that preserves the modification times.
        let mut copied = edited;
        copied.inode += 1;
        assert!(!copied.is(folder, false));
        assert!(copied.is(folder, true));
    }
}
