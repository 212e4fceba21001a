//! Files that only their owner can read.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_storage::durable;

use crate::error::Error;

static ACCEPTS_EXPOSED_KEYS: AtomicBool = AtomicBool::new(false);

/// Lets this process use keys that other users can read, for a run whose state directory
/// [ignores modes](ignores_modes).
pub fn accept_exposed_keys() {
    ACCEPTS_EXPOSED_KEYS.store(true, Ordering::Relaxed);
}

/// Whether this process has called [`accept_exposed_keys`].
#[must_use]
pub fn accepts_exposed_keys() -> bool {
    ACCEPTS_EXPOSED_KEYS.load(Ordering::Relaxed)
}

/// Creates a folder and its missing parents with mode 0700.
///
/// # Errors
/// Returns an error if a folder cannot be created.
pub fn create_private_folder(folder: &Path) -> Result<(), Error> {
    durable::create_folder(folder, 0o700).map_err(Error::io(folder))
}

/// Removes all permissions but `allowed` from a file or folder. A symbolic link is left unchanged,
/// because its target may be shared.
///
/// # Errors
/// Returns an error if the path does not exist, or if its mode cannot be changed.
pub fn restrict(path: &Path, allowed: u32) -> std::io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let mode = metadata.permissions().mode() & 0o7777;
    let excess = 0o777 & !allowed;
    if metadata.is_symlink() || mode & excess == 0 {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode & !excess))
}

/// Returns options that open a file for writing, and create it with mode 0600 if it is missing.
#[must_use]
pub fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options
}

/// Replaces a file atomically and durably. The file has mode 0600 from its creation.
///
/// # Errors
/// Returns an error if the file cannot be written.
pub fn write_private(path: &Path, text: &str) -> Result<(), Error> {
    let folder = path.parent().filter(|parent| *parent != Path::new(""));
    let folder = folder.unwrap_or(Path::new("."));
    create_private_folder(folder)?;
    durable::write(path, text.as_bytes()).map_err(Error::io(path))
}

/// Reads a file that holds a key. Returns `None` if it does not exist.
///
/// # Errors
/// Returns an error if the file cannot be read, or if other users have access to it.
pub fn read_private(path: &Path) -> Result<Option<String>, Error> {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        metadata => metadata.map_err(Error::io(path))?,
    };
    let mode = metadata.permissions().mode() & 0o777;
    if metadata.is_file() && mode & 0o077 != 0 && !accepts_exposed_keys() {
        return Err(Error::BadFile {
            path: path.to_owned(),
            reason: format!(
                "other users have access to this key (mode {mode:o}); run `chmod 600` on it"
            ),
        });
    }
    fs::read_to_string(path).map(Some).map_err(Error::io(path))
}

/// Whether a regular file belongs to this process's user alone.
#[must_use]
#[expect(clippy::verbose_bit_mask, reason = "a file mode is written in octal")]
pub fn is_private(file: &fs::Metadata) -> bool {
    file.is_file() && file.uid() == rustix::process::geteuid().as_raw() && file.mode() & 0o077 == 0
}

/// Whether a folder is writable, and its file system enforces owners and modes.
#[must_use]
pub fn can_hold_key(folder: &Path) -> bool {
    is_new_file_private(folder) == Some(true)
}

/// Whether a folder is writable, but its file system has no owners or modes, as is usual for CIFS.
#[must_use]
pub fn ignores_modes(folder: &Path) -> bool {
    is_new_file_private(folder) == Some(false)
}

fn is_new_file_private(folder: &Path) -> Option<bool> {
    let probe = tempfile::NamedTempFile::new_in(folder);
    let metadata = probe.and_then(|probe| probe.as_file().metadata());
    metadata.ok().map(|metadata| is_private(&metadata))
}
