//! Writes checkpoint files durably, verifies them on read, and removes obsolete ones.
//!
//! ```text
//! publish:  .NAME.PID-N.tmp --write, fsync, link or rename--> NAME --fsync folder--> durable
//! ```
//! An existing file is never replaced. The rename is the fallback for file systems without hard
//! links (FAT, many FUSE mounts).
//!
//! `NAME` is `step-<step>-<logical>-<first 16 hex digits of BLAKE3>.safetensors`. Files are
//! therefore content-addressed: equal content has the same name, and a name is never reused for
//! different content.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use muster_cluster::Step;

use super::description::{self, Description};
use super::{Bytes, CheckpointError, FileKind, FileRef};

const SUFFIX: &str = ".safetensors";
const HEX_DIGITS: usize = 16;

/// A counter that makes this process's temporary file names unique.
static NEXT_TEMPORARY: AtomicU64 = AtomicU64::new(0);

/// Durably writes a file under its content-addressed name, creating the folder if needed.
/// Idempotent.
///
/// # Errors
/// Returns an error if a file system operation fails, or if a file with this name exists with
/// different content. Existing files are never replaced.
pub fn publish(
    folder: &Path,
    step: Step,
    content: FileKind,
    file: &File<'_>,
) -> Result<FileRef, CheckpointError> {
    publish_as(folder, &file_ref(step, content, file), file)
}

/// The bytes of a file, as a list of borrowed or owned parts.
#[derive(Clone, Debug)]
pub struct File<'a>(Vec<Cow<'a, [u8]>>);

impl<'a> File<'a> {
    pub(super) fn new(parts: impl Iterator<Item = Cow<'a, [u8]>>) -> Self {
        Self(parts.collect())
    }

    /// Returns the parts, in order.
    #[must_use]
    pub fn parts(&self) -> Vec<&[u8]> {
        self.0.iter().map(AsRef::as_ref).collect()
    }

    /// Concatenates the parts.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        self.0.concat()
    }
}

impl<'a> From<&'a [u8]> for File<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self(vec![Cow::Borrowed(bytes)])
    }
}

/// Computes the name, size and hash of a file.
#[must_use]
pub fn file_ref(step: Step, content: FileKind, file: &File<'_>) -> FileRef {
    named_file_ref(step, &content.to_string(), SUFFIX, file)
}

/// Like [`file_ref`], for any logical name and suffix.
pub(super) fn named_file_ref(step: Step, logical: &str, suffix: &str, file: &File<'_>) -> FileRef {
    let mut hasher = blake3::Hasher::new();
    for part in &file.0 {
        hasher.update(part);
    }
    let hash = hasher.finalize().to_hex().to_string();
    let name = format!("step-{:08}-{logical}-{}{suffix}", step.0, short_hash(&hash));
    FileRef {
        name,
        bytes: hasher.count(),
        hash,
        holders: Vec::new(),
    }
}

/// Like [`publish`], for any file name.
pub(super) fn publish_as(
    folder: &Path,
    file: &FileRef,
    content: &File<'_>,
) -> Result<FileRef, CheckpointError> {
    create_durably(folder)?;
    let path = folder.join(&file.name);
    let (temporary, handle) = create_temporary(folder, &file.name)?;
    let link_result = write_durably(handle, content)
        .map_err(io_error("write", &temporary))
        .and_then(|()| link_new(&temporary, &path));
    let remove_result = fs::remove_file(&temporary);
    if !link_result? {
        read_checked(folder, file, map_file)?;
    }
    if let Err(error) = remove_result
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(io_error("remove", &temporary)(error));
    }
    // The directory entry must survive a power loss too, not only the content.
    sync_folder(folder)?;
    Ok(file.clone())
}

/// Durably and atomically replaces the file at `path`: readers see either the old file or the new
/// one.
pub(super) fn replace(path: &Path, content: &File<'_>) -> Result<(), CheckpointError> {
    let folder = path.parent().unwrap_or(Path::new(""));
    let (temporary, handle) = create_temporary(folder, "model").map_err(|error| match error {
        CheckpointError::Io { source, .. } => io_error("write", path)(source),
        other => other,
    })?;
    if let Err(error) = write_durably(handle, content).and_then(|()| fs::rename(&temporary, path)) {
        let _ = fs::remove_file(&temporary);
        return Err(io_error("write", path)(error));
    }
    sync_folder(folder)
}

/// Creates a folder and its missing ancestors, and syncs them so that they survive a power loss.
fn create_durably(folder: &Path) -> Result<(), CheckpointError> {
    let missing: Vec<&Path> = folder
        .ancestors()
        .take_while(|path| !path.exists())
        .collect();
    fs::create_dir_all(folder).map_err(io_error("create folder", folder))?;
    missing
        .into_iter()
        .filter_map(Path::parent)
        .try_for_each(sync_folder)
}

/// Syncs a folder's directory entries to disk.
fn sync_folder(folder: &Path) -> Result<(), CheckpointError> {
    // The parent of a bare file name is the empty path.
    let folder = if folder.as_os_str().is_empty() {
        Path::new(".")
    } else {
        folder
    };
    match fs::File::open(folder).and_then(|folder| folder.sync_all()) {
        // File systems that do not support syncing a directory return `InvalidInput`.
        Err(error) if error.kind() != io::ErrorKind::InvalidInput => {
            Err(io_error("sync folder", folder)(error))
        }
        _ => Ok(()),
    }
}

/// Creates a temporary file for `name`. A killed process with the same process id may have left a
/// file with the same name. Another name is then used, and that file is kept: in a
/// shared folder, another machine may be writing it.
fn create_temporary(folder: &Path, name: &str) -> Result<(PathBuf, fs::File), CheckpointError> {
    loop {
        let path = folder.join(temporary_name(name));
        match OpenOptions::new().write(true).create_new(true).open(&path) {
            Ok(file) => return Ok((path, file)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(io_error("create", &path)(error)),
        }
    }
}

fn write_durably(mut file: fs::File, content: &File<'_>) -> io::Result<()> {
    content.0.iter().try_for_each(|part| file.write_all(part))?;
    file.sync_all()
}

/// Hard-links `from` to `to`, or renames it as a fallback. Returns `false` if `to` already exists.
fn link_new(from: &Path, to: &Path) -> Result<bool, CheckpointError> {
    let is_new = |result: io::Result<()>| match result {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    };
    is_new(fs::hard_link(from, to))
        // File systems without hard links return many different errors, so fall back on any error.
        .or_else(|_| is_new(rename_new(from, to)))
        .map_err(io_error("publish", to))
}

/// Renames a file, failing if the destination exists.
pub(super) fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    use rustix::io::Errno;
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // This file system does not support `RENAME_NOREPLACE` either. The race between the two
        // calls is harmless: the name includes the hash, so any other writer has the same bytes.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => match to.try_exists()? {
            true => Err(io::ErrorKind::AlreadyExists.into()),
            false => fs::rename(from, to),
        },
        renamed => Ok(renamed?),
    }
}

/// Memory-maps one checkpoint file and verifies it like [`read_verified`]. Mapping lets a rank read
/// its part of a file that is larger than its memory. `checkpoint_files` lists the checkpoint's
/// files.
///
/// # Errors
/// Returns the same errors as [`read_verified`], except that a missing file is
/// [`CheckpointError::Deleted`] if other files in `checkpoint_files` exist. Their presence shows
/// that the file was deleted, whereas a missing folder may just be unreachable.
pub fn map_verified(
    folder: &Path,
    file: &FileRef,
    checkpoint_files: &[FileRef],
) -> Result<Bytes, CheckpointError> {
    let is_present =
        |other: &FileRef| parse_step(&other.name).is_some() && folder.join(&other.name).is_file();
    match check_name(file).and_then(|()| read_checked(folder, file, map_file)) {
        Err(CheckpointError::Io { path, source, .. })
            if source.kind() == io::ErrorKind::NotFound
                && checkpoint_files.iter().any(is_present) =>
        {
            Err(CheckpointError::Deleted { path })
        }
        read => read,
    }
}

/// Memory-maps a downloaded copy of `file` that no one else can modify, and verifies it.
///
/// # Errors
/// Returns an error if the copy cannot be read, or differs from `file`.
pub fn map_download(copy: fs::File, file: &FileRef) -> io::Result<Bytes> {
    let bytes = map_file(copy, file.bytes)?;
    if blake3::hash(&bytes).to_hex().as_str() != file.hash {
        let message = format!("{} does not match its recorded hash", file.name);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(bytes)
}

/// Reads a file and verifies its recorded size and hash.
///
/// # Errors
/// Returns an error if the name is not a valid checkpoint file name, the file cannot be read, or
/// its size or hash differs from the recorded one.
pub fn read_verified(folder: &Path, file: &FileRef) -> Result<Vec<u8>, CheckpointError> {
    check_name(file)?;
    read_checked(folder, file, read_to_memory).map(Vec::from)
}

/// Validates a file name before it is used in a path, since the name was received over the network.
fn check_name(file: &FileRef) -> Result<(), CheckpointError> {
    if parse_step(&file.name).is_none() {
        return Err(CheckpointError::BadName {
            name: file.name.clone(),
        });
    }
    Ok(())
}

/// Reads a file with the expected length `len`, plus one byte to detect a file that has grown.
fn read_to_memory(file: fs::File, len: u64) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    file.take(len.saturating_add(1)).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// Memory-maps a file, falling back to [`read_to_memory`] if the file system does not support
/// mapping.
#[expect(
    unsafe_code,
    reason = "the compiler cannot check who else accesses a memory-mapped file"
)]
pub(super) fn map_file(file: fs::File, len: u64) -> io::Result<Bytes> {
    // SAFETY: checkpoint and model files are never modified once published, only unlinked or
    // replaced.
    let map = unsafe { memmap2::Mmap::map(&file) };
    map.map(Bytes::from_owner)
        .or_else(|_| read_to_memory(file, len))
}

/// Loads a file and verifies its size and hash against `file`. The name must already be validated.
fn read_checked(
    folder: &Path,
    file: &FileRef,
    load: fn(fs::File, u64) -> io::Result<Bytes>,
) -> Result<Bytes, CheckpointError> {
    let path = folder.join(&file.name);
    let read = io_error("read checkpoint file", &path);
    let metadata = fs::metadata(&path).map_err(&read)?;
    let wrong_size = |found| CheckpointError::WrongSize {
        path: path.clone(),
        expected: file.bytes,
        found,
    };
    if !metadata.is_file() {
        return Err(read(io::Error::other("not a regular file")));
    }
    if metadata.len() != file.bytes {
        return Err(wrong_size(metadata.len()));
    }
    let handle = fs::File::open(&path).map_err(&read)?;
    let bytes = load(handle, file.bytes).map_err(&read)?;
    if bytes.len() as u64 != file.bytes {
        return Err(wrong_size(bytes.len() as u64));
    }
    let found = blake3::hash(&bytes).to_hex().to_string();
    if found != file.hash {
        return Err(CheckpointError::WrongHash {
            path,
            expected: file.hash.clone(),
            found,
        });
    }
    Ok(bytes)
}

/// Checks that `folder`, or its nearest existing ancestor, is writable. Leaves no files in it.
///
/// # Errors
/// Returns an error with the folder and the cause if it is not writable.
pub fn check_writable(folder: &Path) -> Result<(), CheckpointError> {
    let mut existing = folder;
    while !existing.as_os_str().is_empty()
        && fs::symlink_metadata(existing)
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        && let Some(parent) = existing.parent()
    {
        existing = parent;
    }
    let existing = if existing.as_os_str().is_empty() {
        Path::new(".")
    } else {
        existing
    };
    let write_error = io_error("write checkpoints into", folder);
    let (probe, _file) =
        create_temporary(existing, "muster-probe").map_err(|error| match error {
            CheckpointError::Io { source, .. } => write_error(source),
            other => other,
        })?;
    fs::remove_file(&probe).map_err(write_error)
}

/// Removes obsolete checkpoint files. A file is obsolete if it is not in `referenced` and its step
/// is at most the newest step in `referenced`.
///
/// Files of later steps may belong to a checkpoint in progress. They are kept unless they were
/// written in an earlier history, that is, before a rollback or resubmission. Temporary files from
/// interrupted writes are removed once their step is below the newest.
///
/// Returns the removed names in order, with each description before its data files.
///
/// # Errors
/// Returns an error if the folder cannot be read or a file cannot be removed.
pub fn remove_retired(
    folder: &Path,
    referenced: &[String],
) -> Result<Vec<String>, CheckpointError> {
    let Some(newest) = referenced.iter().filter_map(|name| parse_step(name)).max() else {
        return Ok(Vec::new());
    };
    let is_referenced = |name: &str| referenced.iter().any(|other| other == name);
    let mut stale = stale_descriptions(folder, newest, is_referenced);
    for entry in fs::read_dir(folder).map_err(io_error("list", folder))? {
        let name = entry.map_err(io_error("list", folder))?.file_name();
        // Checkpoint file names are always valid UTF-8.
        let Some(name) = name.to_str() else { continue };
        let is_file = parse_step(name).is_some_and(|step| step <= newest) && !is_referenced(name);
        let is_leftover = parse_temporary_step(name).is_some_and(|step| step < newest);
        if is_file || is_leftover {
            stale.insert(name.to_owned());
        }
    }
    for name in &stale {
        let path = folder.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("remove retired checkpoint file", &path)(error));
            }
            // Another rank may have removed it first.
            _ => {}
        }
    }
    Ok(stale.into_iter().collect())
}

/// Returns the names of obsolete description files, and of the data files that were written in an
/// earlier history.
fn stale_descriptions(
    folder: &Path,
    newest: u64,
    is_referenced: impl Fn(&str) -> bool,
) -> BTreeSet<String> {
    let descriptions = description::read_all(folder);
    let is_current = |description: &Description| {
        let mut files = description.manifest.files.iter();
        files.all(|file| is_referenced(&file.name))
    };
    let all = || descriptions.iter();
    let current = all().filter(|(_, description)| is_current(description));
    let histories = current.map(|(_, description)| description.manifest.history);
    let current_history = histories.max();
    let mut stale = BTreeSet::new();
    for (name, description) in all().filter(|(_, description)| !is_current(description)) {
        let manifest = &description.manifest;
        let is_superseded =
            current_history.is_some_and(|current_history| manifest.history < current_history);
        if is_superseded || manifest.step.0 <= newest {
            stale.insert(name.clone());
        }
        if is_superseded {
            let files = manifest.files.iter().map(|file| &file.name);
            let files = files.filter(|name| parse_step(name).is_some() && !is_referenced(name));
            stale.extend(files.cloned());
        }
    }
    stale
}

impl FileKind {
    /// Parses the kind of a published file from its name.
    #[must_use]
    pub fn from_file_name(name: &str) -> Option<Self> {
        parse(name).map(|(_, content)| content)
    }
}

fn parse_step(name: &str) -> Option<u64> {
    parse(name).map(|(step, _)| step)
}

/// Parses the step and file kind from a name produced by [`publish`].
pub(super) fn parse(name: &str) -> Option<(u64, FileKind)> {
    let (step, logical) = split_name(name, SUFFIX)?;
    Some((step, FileKind::from_logical_name(logical)?))
}

/// Parses the step and logical name from a name used with [`publish_as`].
pub(super) fn split_name<'a>(name: &'a str, suffix: &str) -> Option<(u64, &'a str)> {
    let rest = name.strip_prefix("step-")?.strip_suffix(suffix)?;
    let mut parts = rest.split('-');
    let (step, logical, hash) = (parts.next()?, parts.next()?, parts.next()?);
    let is_valid = parts.next().is_none()
        && step.len() >= 8
        && step.bytes().all(|byte| byte.is_ascii_digit())
        && hash.len() == HEX_DIGITS
        && hash
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let step = step.parse().ok().filter(|_| is_valid)?;
    Some((step, logical))
}

/// Returns the prefix of a hex hash that is used in file names.
pub(super) fn short_hash(hash: &str) -> &str {
    &hash[..HEX_DIGITS]
}

/// Parses the step from a name produced by [`temporary_name`].
fn parse_temporary_step(name: &str) -> Option<u64> {
    let (name, _process) = name
        .strip_prefix('.')?
        .strip_suffix(".tmp")?
        .rsplit_once('.')?;
    parse_step(name).or_else(|| description::parse_step(name))
}

fn temporary_name(name: &str) -> String {
    let number = NEXT_TEMPORARY.fetch_add(1, Ordering::Relaxed);
    format!(".{name}.{}-{number}.tmp", std::process::id())
}

fn io_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> CheckpointError + use<> {
    let path: PathBuf = path.to_owned();
    move |source| CheckpointError::Io {
        action,
        path: path.clone(),
        source,
    }
}
