//! The default checkpoint directory of a secure cluster, whose jobs run under different accounts.
//! As in `/tmp`, every user can create a folder there, and no one can replace another's.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use muster_cluster::job::is_url;
use rustix::fs::{Mode, OFlags};

const STICKY: u32 = 0o1000;

/// Opens the directory to all users: `configured`, or else the one in `data`. A configured
/// directory that exists keeps its mode, and so does one that is already sticky.
pub(super) fn prepare(data: &Path, configured: Option<&Path>) {
    let folder = configured.map_or_else(|| data.join("checkpoints"), Path::to_owned);
    if configured.is_some_and(|folder| folder.exists() || is_url(&folder.to_string_lossy())) {
        return;
    }
    if let Err(error) = share(&folder) {
        tracing::warn!(
            "cannot let all users write checkpoints to {}: {error}; give it mode 1777, and its \
             entries mode 0700",
            folder.display()
        );
    } else if configured.is_none()
        && let Err(error) = muster_coordinator::allow_traversal(data)
    {
        tracing::warn!(
            "cannot let all users reach {}: {error}; make the other files in {} private and run \
             `chmod 711` on it, or pass --checkpoints",
            folder.display(),
            data.display()
        );
    }
}

fn share(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let metadata = folder.symlink_metadata()?;
    if !metadata.is_dir() || metadata.permissions().mode() & STICKY != 0 {
        return Ok(());
    }
    // The checkpoints of an open cluster follow the umask.
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() || kind.is_file() {
            make_private(&entry.path())?;
        }
    }
    fs::set_permissions(folder, Permissions::from_mode(STICKY | 0o777))
}

/// Removes the permissions of other users. Fails if the entry has been replaced with a link.
fn make_private(path: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let mode = file.metadata()?.permissions().mode();
    file.set_permissions(Permissions::from_mode(mode & 0o700))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_checkpoints_become_private_but_link_targets_do_not() {
        let data = tempfile::tempdir().unwrap();
        let path = |name: &str| data.path().join(name);
        for name in ["checkpoints/job", "target"] {
            fs::create_dir_all(path(name)).unwrap();
            fs::set_permissions(path(name), Permissions::from_mode(0o755)).unwrap();
        }
        std::os::unix::fs::symlink(path("target"), path("checkpoints/link")).unwrap();
        share(&path("checkpoints")).unwrap();
        let mode = |name: &str| fs::metadata(path(name)).unwrap().permissions().mode() & 0o1777;
        let modes = ["checkpoints", "checkpoints/job", "target"].map(mode);
        assert_eq!(modes, [0o1777, 0o700, 0o755]);
    }
}
