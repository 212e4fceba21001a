//! Keeps a job's checkpoint folder private where several users share its parent. The rank does this
//! under the job's account, because root must not touch a path that a user chooses.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::Path;

/// The variable that a worker sets if its cluster has several users.
const PRIVATE_ENV_VAR: &str = "MUSTER_RANK_PRIVATE";

const GROUP_WRITABLE: u32 = 0o020;
const WORLD_WRITABLE: u32 = 0o002;
/// Lets users remove and rename only their own entries.
const STICKY: u32 = 0o1000;

/// Creates the job's checkpoint folder with mode 0700, if the worker asks for that.
///
/// # Errors
/// Returns the problem and its remedy if another user has created or removed the folder.
pub(super) fn claim(folder: &Path) -> Result<(), String> {
    if std::env::var_os(PRIVATE_ENV_VAR).is_none() {
        return Ok(());
    }
    let missing = folder.ancestors().take_while(|path| !path.exists());
    let parents: Vec<&Path> = missing.filter_map(Path::parent).collect();
    let created = folder.parent().map_or(Ok(()), create_shared_parent);
    let created =
        created.and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(folder));
    for parent in parents {
        // The new folders must survive a power loss, like the checkpoints in them.
        let _ = File::open(parent).and_then(|parent| parent.sync_all());
    }
    let Ok(owner) = folder.symlink_metadata().map(|metadata| metadata.uid()) else {
        return match created {
            // If the folder cannot be created, the first checkpoint reports that.
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Ok(()),
            // Another user may have removed the entry, and could put it back after this check.
            _ => Err(format!(
                "the checkpoint folder {} disappeared while its owner was being checked; give \
                 the job another name or checkpoint.folder",
                folder.display()
            )),
        };
    };
    // Some network file systems show root as the owner of all files.
    if owner == 0 || owner == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    Err(format!(
        "the checkpoint folder {} belongs to another user (uid {owner}); give the job another \
         name or checkpoint.folder",
        folder.display()
    ))
}

/// Creates the missing parents of a job's folder. Where several users could have created one, they
/// can all add their jobs to it. Elsewhere it is private.
fn create_shared_parent(folder: &Path) -> io::Result<()> {
    let Some(parent) = folder.parent().filter(|_| !folder.exists()) else {
        return Ok(());
    };
    create_shared_parent(parent)?;
    let inherited = parent.metadata()?.mode() & 0o7777;
    match DirBuilder::new().mode(0o700).create(folder) {
        Ok(()) if inherited & (GROUP_WRITABLE | WORLD_WRITABLE) != 0 => {
            // Another user may have replaced the folder with a link in the meantime.
            let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
            let opened = File::options()
                .read(true)
                .custom_flags(flags)
                .open(folder)?;
            // Some network file systems have no modes.
            let _ = opened.set_permissions(Permissions::from_mode(inherited | STICKY));
            Ok(())
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_parents_are_shared_only_inside_a_shared_folder() {
        for (outer, expected) in [(0o755, 0o700), (0o1777, 0o1777), (0o2770, 0o3770)] {
            let root = tempfile::tempdir().unwrap();
            std::fs::set_permissions(root.path(), Permissions::from_mode(outer)).unwrap();
            create_shared_parent(&root.path().join("team/runs")).unwrap();
            for name in ["team", "team/runs"] {
                let mode = root.path().join(name).metadata().unwrap().mode();
                assert_eq!(mode & 0o7777, expected, "{name} in {outer:o}");
            }
        }
    }
}
