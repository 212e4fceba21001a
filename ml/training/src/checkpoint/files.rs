//! Writes checkpoint files durably, and verifies them on read. A folder is a
//! local path or the URL of a prefix in a bucket.
//!
//! A file's name is `step-<step>-<logical>-<first 16 hex digits of BLAKE3>.safetensors`. Files are
//! therefore content-addressed: equal content has the same name, and a name is never reused for
//! different content.

use std::borrow::Cow;
use std::fs;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_cluster::Step;
use muster_cluster::job::is_url;
use muster_storage::cache::Cache;
use muster_storage::{Folder, Store};

use super::{Bytes, CheckpointError, FileKind, FileRef, parallel};

const SUFFIX: &str = ".safetensors";
const HEX_DIGITS: usize = 16;
const READ: &str = "read checkpoint file";

/// Durably writes a file under its content-addressed name, creating the folder if needed.
/// Idempotent.
///
/// # Errors
/// Returns an error if the store fails, or if a local file with this name exists with different
/// content. Local files are never replaced.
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

    /// Copies the file to the cache's disk and maps the copy, which no longer borrows the state.
    ///
    /// # Errors
    /// Returns an error if the copy cannot be written.
    pub fn stage(&self) -> io::Result<Bytes> {
        let mut copy = Cache::for_user()?.temporary_file()?;
        self.0.iter().try_for_each(|part| copy.write_all(part))?;
        copy.rewind()?;
        map_file(copy, self.0.iter().map(|part| part.len() as u64).sum())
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
    if is_bucket(folder) {
        open(folder)?.put(&file.name, &content.parts())?;
    } else if !Folder::new(folder).put_new(&file.name, &content.parts())? {
        read_checked(folder, file, map_file)?;
    }
    Ok(file.clone())
}

/// Durably and atomically replaces the file at `path`: readers see either the old file or the new
/// one.
///
/// # Errors
/// Returns an error if a file system operation fails.
pub fn replace(path: &Path, content: &File<'_>) -> Result<(), CheckpointError> {
    Ok(Folder::replace(path, &content.parts())?)
}

/// Whether a checkpoint folder is a URL.
#[must_use]
pub fn is_bucket(folder: &Path) -> bool {
    folder.to_str().is_some_and(is_url)
}

/// Opens a checkpoint folder. Unlike a URL, a path need not be UTF-8.
pub(super) fn open(folder: &Path) -> Result<Arc<dyn Store>, CheckpointError> {
    match folder.to_str() {
        Some(location) => Ok(muster_storage::open(location)?),
        None => Ok(Arc::new(Folder::new(folder))),
    }
}

/// Memory-maps one checkpoint file and verifies it like [`read_verified`]. Mapping lets a rank read
/// its part of a file that is larger than its memory. An object is first downloaded to the cache's
/// disk. `checkpoint_files` lists the checkpoint's files.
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
    let is_present = |other: &FileRef| {
        parse_step(&other.name).is_some()
            && open(folder).is_ok_and(|store| matches!(store.head(&other.name), Ok(Some(_))))
    };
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
    if parallel::hash(&bytes).to_hex().as_str() != file.hash {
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

/// Memory-maps a file, or reads it into memory if the file system does not support
/// mapping.
///
/// # Errors
/// Returns an error if the file can be neither mapped nor read.
#[expect(
    unsafe_code,
    reason = "the compiler cannot check who else accesses a memory-mapped file"
)]
pub fn map_file(file: fs::File, len: u64) -> io::Result<Bytes> {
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
    let read = io_error(READ, &path);
    if is_bucket(folder) {
        let download = || {
            let copy = Cache::for_user().and_then(|cache| cache.temporary_file());
            let mut copy = copy.map_err(io_error("create a local copy of", &path))?;
            let downloaded = open(folder)?.get(&file.name, &mut copy);
            downloaded.map_err(|error| read(error.cause))?;
            load_checked(copy, &path, file, load)
        };
        // A fault in transit must not condemn an intact checkpoint.
        return download().or_else(|error| {
            if error.is_corruption() {
                download()
            } else {
                Err(error)
            }
        });
    }
    if !fs::metadata(&path).map_err(&read)?.is_file() {
        return Err(read(io::Error::other("not a regular file")));
    }
    load_checked(fs::File::open(&path).map_err(&read)?, &path, file, load)
}

/// Like [`read_checked`], for an open file. `path` names it in errors.
fn load_checked(
    handle: fs::File,
    path: &Path,
    file: &FileRef,
    load: fn(fs::File, u64) -> io::Result<Bytes>,
) -> Result<Bytes, CheckpointError> {
    let read = io_error(READ, path);
    let wrong_size = |found| CheckpointError::WrongSize {
        path: path.to_owned(),
        expected: file.bytes,
        found,
    };
    let len = handle.metadata().map_err(&read)?.len();
    if len != file.bytes {
        return Err(wrong_size(len));
    }
    let bytes = load(handle, file.bytes).map_err(&read)?;
    if bytes.len() as u64 != file.bytes {
        return Err(wrong_size(bytes.len() as u64));
    }
    check_hash(path, file, parallel::hash(&bytes))?;
    Ok(bytes)
}

pub(super) fn check_hash(
    path: &Path,
    file: &FileRef,
    found: blake3::Hash,
) -> Result<(), CheckpointError> {
    let found = found.to_hex().to_string();
    if found != file.hash {
        return Err(CheckpointError::WrongHash {
            path: path.to_owned(),
            expected: file.hash.clone(),
            found,
        });
    }
    Ok(())
}

/// Checks that `folder`, or its nearest existing ancestor, is writable. Leaves no files in it.
///
/// # Errors
/// Returns an error with the folder and the cause if it is not writable.
pub fn check_writable(folder: &Path) -> Result<(), CheckpointError> {
    let checked = open(folder)?.check_writable();
    checked.map_err(|error| io_error("write checkpoints into", folder)(error.cause))
}

impl FileKind {
    /// Parses the kind of a published file from its name.
    #[must_use]
    pub fn from_file_name(name: &str) -> Option<Self> {
        parse(name).map(|(_, content)| content)
    }
}

pub(super) fn parse_step(name: &str) -> Option<u64> {
    parse(name).map(|(step, _)| step)
}

/// Parses the step and file kind from a name produced by [`publish`].
#[must_use]
pub fn parse(name: &str) -> Option<(u64, FileKind)> {
    let (step, logical) = split_name(name, SUFFIX)?;
    Some((step, FileKind::from_logical_name(logical)?))
}

/// Parses the step and logical name from a name used with [`publish_as`].
pub(super) fn split_name<'a>(name: &'a str, suffix: &str) -> Option<(u64, &'a str)> {
    let rest = name.strip_prefix("step-")?.strip_suffix(suffix)?;
    let mut parts = rest.split('-');
    let step = parts.next()?;
    let logical = parts.next()?;
    let hash = parts.next()?;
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

pub(super) fn io_error(
    action: &'static str,
    path: &Path,
) -> impl Fn(io::Error) -> CheckpointError + use<> {
    let path: PathBuf = path.to_owned();
    move |source| CheckpointError::Io {
        action,
        path: path.clone(),
        source,
    }
}
