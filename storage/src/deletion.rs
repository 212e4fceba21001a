//! The one function that deletes folders, on disks and in buckets. The caller knows its records,
//! and says what to keep. This module makes sure that nothing outside the folder is deleted, and
//! that no failure goes unnoticed.
//!
//! A disk is walked through open directories, never by path. A process that replaces a directory
//! with a link or a mount meanwhile therefore cannot redirect the deletion.

#[cfg(test)]
mod tests;

use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::durable::or_current;
use crate::error::invalid;
use crate::file_system::{mount_id, open_folder};
use crate::folder::target_name;
use crate::location::Location;

/// A file, link, object or folder that is about to be deleted.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The path or URL. It is the root, or starts with it.
    pub path: &'a Path,
    /// Whether it is a folder. A link to a folder is not.
    pub is_folder: bool,
}

impl Entry<'_> {
    /// Returns the last part of the path, or an empty text if that is not UTF-8. The remains of an
    /// interrupted write have the name that was being written.
    #[must_use]
    pub fn name(&self) -> &str {
        let name = self.path.file_name().and_then(OsStr::to_str);
        let name = name.unwrap_or_default();
        target_name(name).unwrap_or(name)
    }
}

/// Deletes a path or URL with everything in it, except for the entries that `is_kept` selects and
/// the folders that lead to them. Returns the kept entries. A missing root is not an error.
///
/// Links are deleted, not followed. Read-only directories are made writable.
///
/// # Errors
/// Returns an error that names the first entry that could not be deleted. A mount point is such an
/// entry, and nothing in it is touched. On a disk, the other entries are deleted nevertheless.
pub fn delete(root: &Path, is_kept: impl Fn(Entry<'_>) -> bool + Sync) -> io::Result<Vec<PathBuf>> {
    match root.to_str().map(|text| (text, Location::parse(text))) {
        Some((url, Ok(Location::Bucket(_)))) => delete_objects(url, &is_kept),
        _ => delete_files(root, &is_kept),
    }
}

/// Like [`delete`], for a root of which nothing is to be kept.
///
/// # Errors
/// Returns the same errors as [`delete`].
pub fn delete_all(root: &Path) -> io::Result<()> {
    delete(root, |_| false).map(drop)
}

/// Like [`delete_all`], for leftovers that do no harm. Logs a failure as a warning.
pub fn delete_or_warn(root: &Path) {
    if let Err(error) = delete_all(root) {
        tracing::warn!("{error}");
    }
}

type IsKept<'a> = &'a (dyn Fn(Entry<'_>) -> bool + Sync);

fn delete_objects(url: &str, is_kept: IsKept<'_>) -> io::Result<Vec<PathBuf>> {
    let root = Path::new(url);
    let keeps = |path: &Path, is_folder: bool| is_kept(Entry { path, is_folder });
    if keeps(root, true) {
        return Ok(vec![root.to_owned()]);
    }
    let store = crate::open(url)?;
    let children = store.children()?;
    let mut kept = Vec::new();
    for object in &children.objects {
        let path = root.join(&object.name);
        if keeps(&path, false) {
            kept.push(path);
        } else {
            store.delete(&object.name)?;
        }
    }
    for name in &children.folders {
        let inner = format!("{}/{name}", url.trim_end_matches('/'));
        kept.extend(delete_objects(&inner, is_kept)?);
    }
    store.remove_unfinished(&|name: &str| !keeps(&root.join(name), false))?;
    Ok(kept)
}

/// A directory that is being emptied.
struct Level {
    folder: OwnedFd,
    path: PathBuf,
    /// The entries that have not been visited.
    pending: Vec<OsString>,
    /// The result of [`Walk::num_left`] before its first entry.
    num_left_before: usize,
}

/// The state of a deletion on a disk.
struct Walk<'a> {
    is_kept: IsKept<'a>,
    /// The mount of the root's parent.
    mount_id: u64,
    kept: Vec<PathBuf>,
    first_failure: Option<(PathBuf, io::Error)>,
    num_failures: usize,
}

fn delete_files(root: &Path, is_kept: IsKept<'_>) -> io::Result<Vec<PathBuf>> {
    let Some((parent, name)) = root.parent().zip(root.file_name()) else {
        return Err(failure(root, &invalid("the path has no name"), 0));
    };
    let parent = match open_folder(or_current(parent)) {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            return Ok(Vec::new());
        }
        opened => opened.map_err(|error| failure(root, &error, 0))?,
    };
    let mut walk = Walk {
        is_kept,
        mount_id: mount_id(parent.as_fd()).map_err(|error| failure(root, &error, 0))?,
        kept: Vec::new(),
        first_failure: None,
        num_failures: 0,
    };
    // A job decides how deep its directories are, so this does not recurse.
    let mut levels = Vec::from_iter(walk.visit(parent.as_fd(), name, root));
    while let Some(mut level) = levels.pop() {
        if let Some(name) = level.pending.pop() {
            let inner = walk.visit(level.folder.as_fd(), &name, &level.path.join(&name));
            levels.push(level);
            levels.extend(inner);
        } else {
            walk.leave(levels.last().map_or(&parent, |it| &it.folder), level);
        }
    }
    match walk.first_failure {
        Some((path, cause)) => Err(failure(&path, &cause, walk.num_failures - 1)),
        None => Ok(walk.kept),
    }
}

impl Walk<'_> {
    /// Keeps or deletes one entry of `parent`. Returns a directory that must be emptied first.
    fn visit(&mut self, parent: BorrowedFd<'_>, name: &OsStr, path: &Path) -> Option<Level> {
        self.try_visit(parent, name, path).unwrap_or_else(|error| {
            self.record_failure(path, error);
            None
        })
    }

    fn try_visit(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &OsStr,
        path: &Path,
    ) -> io::Result<Option<Level>> {
        let status = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_folder = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
        if (self.is_kept)(Entry { path, is_folder }) {
            self.kept.push(path.to_owned());
            return Ok(None);
        }
        if !is_folder {
            return match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
                Err(Errno::BUSY) => Err(busy("it is a mounted file, or in use")),
                unlinked => Ok(unlinked.map(|()| None)?),
            };
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let folder = rustix::fs::openat(parent, name, flags, Mode::empty())?;
        if mount_id(folder.as_fd())? != self.mount_id {
            return Err(busy(
                "it is a mount point, whose files are kept; unmount it",
            ));
        }
        if status.st_mode & 0o700 != 0o700 {
            // `fchmod` refuses this kind of descriptor. If this fails, so does the deletion.
            let link = format!("/proc/self/fd/{}", folder.as_raw_fd());
            let _ = fs::set_permissions(link, Permissions::from_mode(status.st_mode | 0o700));
        }
        Ok(Some(Level {
            pending: list(&folder)?,
            folder,
            path: path.to_owned(),
            num_left_before: self.num_left(),
        }))
    }

    /// Removes a directory whose entries have all been visited, unless one of them is left.
    fn leave(&mut self, parent: &OwnedFd, level: Level) {
        drop(level.folder);
        let name = level.path.file_name().unwrap_or_default();
        if self.num_left() == level.num_left_before
            && let Err(error) = rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)
        {
            self.record_failure(&level.path, error.into());
        }
    }

    /// Returns the number of entries that were kept or could not be deleted so far.
    fn num_left(&self) -> usize {
        self.kept.len() + self.num_failures
    }

    fn record_failure(&mut self, path: &Path, error: io::Error) {
        // Several machines may be emptying one shared folder.
        if error.kind() != ErrorKind::NotFound {
            self.first_failure.get_or_insert((path.to_owned(), error));
            self.num_failures += 1;
        }
    }
}

fn list(folder: &OwnedFd) -> io::Result<Vec<OsString>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut names = Vec::new();
    for entry in Dir::new(rustix::fs::openat(folder, ".", flags, Mode::empty())?)? {
        let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
        if name != "." && name != ".." {
            names.push(name);
        }
    }
    Ok(names)
}

fn busy(message: &str) -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, message)
}

fn failure(path: &Path, cause: &io::Error, num_others: usize) -> io::Error {
    let subject = match num_others {
        0 => format!("{path:?}"),
        _ => format!("{} entries, such as {path:?}", num_others + 1),
    };
    io::Error::new(cause.kind(), format!("cannot delete {subject}: {cause}"))
}
