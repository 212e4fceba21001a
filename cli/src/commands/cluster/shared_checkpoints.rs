//! The default checkpoint directory of a secure cluster, whose jobs run under different accounts.
//! As in `/tmp`, every user can create a folder there, and no one can replace another's.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const STICKY: u32 = 0o1000;

/// Opens the directory to all users: `configured`, or else the one in `data`. A configured
/// directory that exists keeps its mode, and so does one that is already sticky.
pub(super) fn prepare(data: &Path, configured: Option<&Path>) {
    let folder = configured.map_or_else(|| data.join("checkpoints"), Path::to_owned);
    if configured.is_some_and(Path::exists) {
        return;
    }
    let shared = share(&folder).and_then(|()| match configured {
        Some(_) => Ok(()),
        None => allow_traversal(data),
    });
    if let Err(error) = shared {
        tracing::warn!(
            "cannot let all users write checkpoints to {}: {error}; create it with mode 1777",
            folder.display()
        );
    }
}

fn share(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let metadata = folder.symlink_metadata()?;
    if !metadata.is_dir() || metadata.permissions().mode() & STICKY != 0 {
        return Ok(());
    }
    fs::set_permissions(folder, Permissions::from_mode(STICKY | 0o777))
}

/// Lets all users pass through the data directory. Its other entries have private modes.
fn allow_traversal(data: &Path) -> io::Result<()> {
    let mode = fs::metadata(data)?.permissions().mode();
    fs::set_permissions(data, Permissions::from_mode(mode | 0o011))
}
