//! Keeps a job's checkpoint folder private where several users share its parent. The rank does this
//! under the job's account, because root must not touch a path that a user chooses.

use std::fs::{DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

/// The variable that a worker sets if its cluster has several users.
const PRIVATE_ENV_VAR: &str = "MUSTER_RANK_PRIVATE";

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
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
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
