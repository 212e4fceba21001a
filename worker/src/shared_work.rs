//! Prepares the folder `MUSTER_WORK`, in which several accounts create their working directories.
//! If the first job created it, the folder would belong to that job's account alone.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use crate::isolation::Isolation;

const WORK_ENV_VAR: &str = "MUSTER_WORK";

/// The mode of `/tmp`: all users can add entries, and none can remove another's.
const SHARED_MODE: u32 = 0o1777;
const PARENT_MODE: u32 = 0o755;

/// Prepares the folder, if the worker has one. A failure is only logged, because programs that run
/// in a shared folder do not need it.
pub(crate) fn prepare(isolation: &Isolation) {
    let Some(folder) = std::env::var_os(WORK_ENV_VAR).map(PathBuf::from) else {
        return;
    };
    let has_many_accounts = matches!(isolation, Isolation::PerOwner { .. });
    if folder.is_absolute()
        && let Err(error) = share(&folder, has_many_accounts)
    {
        tracing::warn!(
            "cannot prepare {WORK_ENV_VAR}={0}: {error}; create it with `install -d -m 1777 {0}`",
            folder.display()
        );
    }
}

/// Creates the missing parts of `folder` for all users, if the worker runs jobs under many accounts
/// or the folder is in a public place, where other users' workers may have the same setting.
fn share(folder: &Path, has_many_accounts: bool) -> io::Result<()> {
    let paths: Vec<&Path> = folder.ancestors().collect();
    // Whether any user can have created the next part of the path.
    let mut is_public = false;
    for (depth, path) in paths.iter().enumerate().rev() {
        let child = depth.checked_sub(1).map(|below| paths[below]);
        let mode = child.map_or(SHARED_MODE, |_| PARENT_MODE);
        let metadata = match path.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if !is_public && !has_many_accounts {
                    return Ok(());
                }
                match fs::create_dir(path) {
                    // Another worker is doing the same.
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                    created => created?,
                }
                set_mode(&open(path)?, mode)?;
                muster_storage::durable::sync_folder(path.parent().unwrap_or(path))?;
                continue;
            }
            metadata => metadata?,
        };
        if is_public && has_many_accounts && !path.is_symlink() && reclaim(path, child, mode)? {
            continue;
        }
        is_public = metadata.mode() & 0o002 != 0;
    }
    Ok(())
}

/// Gives a folder to root if a job under an older release has created it: it is private to a user,
/// and holds nothing but `child` or that user's working directories. Returns whether it did.
fn reclaim(path: &Path, child: Option<&Path>, mode: u32) -> io::Result<bool> {
    // The owner can replace the path at any time, so only the descriptor is used.
    let folder = open(path)?;
    let metadata = folder.metadata()?;
    if metadata.uid() == 0 || metadata.mode() & 0o777 != 0o700 {
        return Ok(false);
    }
    let own = PathBuf::from(format!("work-{}", metadata.uid()));
    let entries = fs::read_dir(format!("/proc/self/fd/{}", folder.as_raw_fd()))?;
    let names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    if names != [child.unwrap_or(&own).file_name().unwrap_or_default()] {
        return Ok(false);
    }
    fchown(&folder, Some(0), Some(0))?;
    set_mode(&folder, mode)?;
    tracing::warn!(
        "{} was private to the first user whose job ran here; all users can now use it",
        path.display()
    );
    Ok(true)
}

fn open(folder: &Path) -> io::Result<File> {
    let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
    File::options().read(true).custom_flags(flags).open(folder)
}

fn set_mode(folder: &File, mode: u32) -> io::Result<()> {
    folder.set_permissions(Permissions::from_mode(mode))?;
    folder.sync_all().or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner_and_mode(path: &Path) -> (u32, u32) {
        let metadata = path.metadata().unwrap();
        (metadata.uid(), metadata.mode() & 0o7777)
    }

    fn create(path: &Path, mode: u32) {
        fs::create_dir_all(path).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn missing_folder_is_shared_only_if_other_accounts_may_need_it() {
        let root = tempfile::tempdir().unwrap();
        let scratch = root.path().join("scratch");
        let home = root.path().join("home");
        create(&scratch, 0o1777);
        create(&home, 0o755);
        share(&scratch.join("a/work"), false).unwrap();
        assert_eq!(owner_and_mode(&scratch.join("a")).1, 0o755);
        assert_eq!(owner_and_mode(&scratch.join("a/work")).1, 0o1777);
        share(&home.join("work"), false).unwrap();
        assert!(!home.join("work").exists());
        share(&home.join("work"), true).unwrap();
        assert_eq!(owner_and_mode(&home.join("work")).1, 0o1777);
        share(&home, true).unwrap();
        assert_eq!(owner_and_mode(&home).1, 0o755);
    }

    #[test]
    fn only_a_folder_that_a_job_has_locked_is_reclaimed() {
        const USER: u32 = 42_001;
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        create(root.path(), 0o1777);
        for name in ["a", "a/work", "a/work/work-42001", "own", "own/notes"] {
            create(&path(name), 0o700);
            if std::os::unix::fs::chown(path(name), Some(USER), None).is_err() {
                eprintln!("SKIPPED: this test needs root");
                return;
            }
        }
        share(&path("a/work"), true).unwrap();
        share(&path("own"), true).unwrap();
        let found = ["a", "a/work", "a/work/work-42001", "own"];
        let expected = [(0, 0o755), (0, 0o1777), (USER, 0o700), (USER, 0o700)];
        assert_eq!(found.map(|name| owner_and_mode(&path(name))), expected);
    }
}
