//! The store in a local folder.
//!
//! ```text
//! .NAME.PID-N.tmp --write, fsync, link or rename--> NAME --fsync folder--> durable
//! ```

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Seek as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::durable::{self, or_current};
use crate::error::Error;
use crate::store::{Children, Object, Store, check_name};

/// A counter that makes this process's temporary file names unique.
static NEXT_TEMPORARY: AtomicU64 = AtomicU64::new(0);

/// A local folder, which is created by the first write.
#[derive(Clone, Debug)]
pub struct Folder(PathBuf);

impl Folder {
    /// Returns the store in `path`.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self(or_current(path).to_owned())
    }

    /// Like [`Store::put`] for a top-level name, but never replaces a file. Returns `false` if the
    /// name is taken.
    ///
    /// # Errors
    /// Returns an error if a file system operation fails.
    pub fn put_new(&self, name: &str, parts: &[&[u8]]) -> Result<bool, Error> {
        let folder = &self.0;
        let path = self.path(name)?;
        create_durably(folder)?;
        let (temporary, file) = create_temporary(folder, name)?;
        let link_result = write_durably(file, parts)
            .map_err(Error::at("write", &temporary))
            .and_then(|()| link_new(&temporary, &path));
        let remove_result = remove(&temporary);
        let is_new = link_result?;
        remove_result?;
        // The directory entry must survive a power loss too, not only the content.
        sync_folder(folder)?;
        Ok(is_new)
    }

    /// Durably and atomically replaces the file at `path`, whose folder must exist.
    ///
    /// # Errors
    /// Returns an error if a file system operation fails. An existing file is left unchanged.
    pub fn replace(path: &Path, parts: &[&[u8]]) -> Result<(), Error> {
        let folder = path.parent().unwrap_or(Path::new(""));
        let write_error = Error::at("write", path);
        let (temporary, file) =
            create_temporary(folder, "muster").map_err(|error| write_error(error.cause))?;
        if let Err(error) = write_durably(file, parts).and_then(|()| fs::rename(&temporary, path)) {
            let _ = fs::remove_file(&temporary);
            return Err(write_error(error));
        }
        sync_folder(folder)
    }

    fn path(&self, name: &str) -> Result<PathBuf, Error> {
        let path = self.0.join(name);
        check_name(name).map_err(Error::at("use", &path))?;
        Ok(path)
    }

    /// Returns the names of the folder's entries. A name that is not UTF-8 is not an object's.
    fn names(&self) -> Result<Vec<String>, Error> {
        let list_error = Error::at("list", &self.0);
        let entries = unless_missing(fs::read_dir(&self.0)).map_err(&list_error)?;
        let mut names = Vec::new();
        for entry in entries.into_iter().flatten() {
            names.extend(entry.map_err(&list_error)?.file_name().into_string().ok());
        }
        Ok(names)
    }
}

impl Store for Folder {
    fn put(&self, name: &str, parts: &[&[u8]]) -> Result<(), Error> {
        let path = self.path(name)?;
        path.parent().map_or(Ok(()), create_durably)?;
        Self::replace(&path, parts)
    }

    fn get(&self, name: &str, into: &mut File) -> Result<u64, Error> {
        let path = self.path(name)?;
        let mut file = File::open(&path).map_err(Error::at("read", &path))?;
        let mut copy = || -> io::Result<u64> {
            into.set_len(0)?;
            into.rewind()?;
            let bytes = io::copy(&mut file, into)?;
            into.rewind().map(|()| bytes)
        };
        copy().map_err(Error::at("copy", &path))
    }

    fn read_range(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<(), Error> {
        let path = self.path(name)?;
        let read = File::open(&path).and_then(|file| file.read_exact_at(into, offset));
        read.map_err(Error::at("read", &path))
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        let path = self.path(name)?;
        fs::read(&path).map_err(Error::at("read", &path))
    }

    fn head(&self, name: &str) -> Result<Option<Object>, Error> {
        let path = self.path(name)?;
        let metadata = unless_missing(fs::metadata(&path)).map_err(Error::at("read", &path))?;
        let metadata = metadata.filter(Metadata::is_file);
        Ok(metadata.map(|metadata| object(name.to_owned(), &metadata)))
    }

    fn list(&self) -> Result<Vec<Object>, Error> {
        let mut all = self.children()?;
        for name in std::mem::take(&mut all.folders) {
            let folder = Self(self.0.join(&name));
            // A link may lead back to an ancestor.
            if !folder.0.is_symlink() {
                all.objects
                    .extend(folder.list()?.into_iter().map(|object| Object {
                        name: format!("{name}/{}", object.name),
                        ..object
                    }));
            }
        }
        Ok(all.sorted().objects)
    }

    fn children(&self) -> Result<Children, Error> {
        let mut children = Children::default();
        for name in self.names()? {
            let path = self.0.join(&name);
            match unless_missing(fs::metadata(&path)) {
                Ok(Some(metadata)) if metadata.is_dir() => children.folders.push(name),
                Ok(Some(metadata)) if metadata.is_file() && target_name(&name).is_none() => {
                    children.objects.push(object(name, &metadata));
                }
                Err(error) if !path.is_symlink() => return Err(Error::at("read", &path)(error)),
                // Devices, pipes, temporary files and broken links are not objects.
                _ => {}
            }
        }
        Ok(children.sorted())
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        remove(&self.path(name)?)
    }

    fn remove_unfinished(
        &self,
        is_abandoned: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Vec<String>, Error> {
        let mut names = self.names()?;
        names.retain(|name| target_name(name).is_some_and(is_abandoned));
        names.iter().try_for_each(|name| self.delete(name))?;
        Ok(names)
    }

    /// Checks the folder, or its nearest existing ancestor.
    fn check_writable(&self) -> Result<(), Error> {
        let mut existing = self.0.as_path();
        while !existing.as_os_str().is_empty()
            && matches!(unless_missing(fs::symlink_metadata(existing)), Ok(None))
            && let Some(parent) = existing.parent()
        {
            existing = parent;
        }
        let probe = create_temporary(or_current(existing), "muster-probe");
        probe
            .and_then(|(probe, _file)| remove(&probe))
            .map_err(|error| Error::at("write into", &self.0)(error.cause))
    }
}

fn object(name: String, metadata: &Metadata) -> Object {
    let seconds = metadata.mtime();
    let nanoseconds = metadata.mtime_nsec();
    let bytes = metadata.len();
    Object {
        name,
        bytes,
        version: format!("{}-{bytes}-{seconds}.{nanoseconds:09}", metadata.ino()),
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn remove(path: &Path) -> Result<(), Error> {
    let removed = unless_missing(fs::remove_file(path));
    removed.map(drop).map_err(Error::at("remove", path))
}

fn create_durably(folder: &Path) -> Result<(), Error> {
    durable::create_folder(folder, 0o777).map_err(Error::at("create folder", folder))
}

fn sync_folder(folder: &Path) -> Result<(), Error> {
    durable::sync_folder(folder).map_err(Error::at("sync folder", or_current(folder)))
}

/// Creates a temporary file for `name`. A killed process with the same process id may have left a
/// file with the same name. Another name is then used, and that file is kept: in a shared folder,
/// another machine may be writing it.
fn create_temporary(folder: &Path, name: &str) -> Result<(PathBuf, File), Error> {
    loop {
        let number = NEXT_TEMPORARY.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!(".{name}.{}-{number}.tmp", std::process::id()));
        match OpenOptions::new().write(true).create_new(true).open(&path) {
            Ok(file) => return Ok((path, file)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(Error::at("create", &path)(error)),
        }
    }
}

/// Returns the name that a temporary file was created for, or `None` for any other file.
pub(crate) fn target_name(temporary: &str) -> Option<&str> {
    let rest = temporary.strip_prefix('.')?.strip_suffix(".tmp")?;
    rest.rsplit_once('.').map(|(name, _process)| name)
}

fn write_durably(mut file: File, parts: &[&[u8]]) -> io::Result<()> {
    parts.iter().try_for_each(|part| file.write_all(part))?;
    file.sync_all()
}

/// Hard-links `from` to `to`, or renames it on a file system without hard links (FAT, many FUSE
/// mounts). Returns `false` if `to` already exists.
fn link_new(from: &Path, to: &Path) -> Result<bool, Error> {
    let is_new = |result: io::Result<()>| match result {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    };
    is_new(fs::hard_link(from, to))
        // File systems without hard links return many different errors, so fall back on any error.
        .or_else(|_| is_new(rename_new(from, to)))
        .map_err(Error::at("publish", to))
}

/// Renames a file, failing if the destination exists.
fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    use rustix::io::Errno;
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // This file system does not support `RENAME_NOREPLACE` either. The race between the two
        // calls is harmless for a name that includes a hash: any other writer has the same bytes.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
            if to.try_exists()? {
                Err(io::ErrorKind::AlreadyExists.into())
            } else {
                fs::rename(from, to)
            }
        }
        renamed => Ok(renamed?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// File systems without hard links publish a file by renaming it.
    #[test]
    fn rename_never_replaces_an_existing_file() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path_of = |name: &str| folder.path().join(name);
        fs::write(path_of("one"), "1").expect("writable");
        rename_new(&path_of("one"), &path_of("name")).expect("the name is free");
        fs::write(path_of("two"), "2").expect("writable");
        let error = rename_new(&path_of("two"), &path_of("name")).expect_err("the name is taken");
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(path_of("name")).expect("readable"), b"1");
        assert!(!path_of("one").exists() && path_of("two").exists());
    }
}
