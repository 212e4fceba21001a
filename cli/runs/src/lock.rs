//! The lock on a job's directory, which prevents concurrent runs of one job. The kernel releases
//! the lock when the holding process exits for any reason. The process id in the file is only
//! informational.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use muster_security::files;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::failure::Failure;

/// Creates a job or cluster directory, makes it private to its owner, and locks it until the
/// returned file is closed. `extra_hint` is appended to the "in use" error as an additional remedy.
///
/// # Errors
/// Returns an error if the directory cannot be created, or another command uses it.
pub fn lock(folder: &Path, extra_hint: &str) -> Result<File, Failure> {
    let to_failure = |error: std::io::Error| {
        Failure::bad_input(format!(
            "{}: {error}; specify a state directory with --state",
            folder.display()
        ))
    };
    std::fs::create_dir_all(folder).map_err(to_failure)?;
    // Some file systems have no modes. That must not prevent a run.
    let _ = files::restrict(folder, 0o700);
    // Do not truncate: the file may hold the process id of the current lock holder.
    let mut options = files::private_options();
    options.read(true);
    let mut file = options.open(folder.join("lock")).map_err(to_failure)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => {
            return Err(Failure::bad_input(format!(
                "{}: in use by another command{}; wait for it, or give this command another \
                 directory with --state{extra_hint}",
                folder.display(),
                describe_holder(&file)
            )));
        }
        Err(error) => return Err(to_failure(error.into())),
    }
    file.set_len(0).map_err(to_failure)?;
    writeln!(file, "{}", std::process::id()).map_err(to_failure)?;
    Ok(file)
}

/// Waits until the directory of a held lock has been deleted or moved, and returns the error for it.
pub async fn wait_for_removal(folder: &Path, lock: &File) -> Failure {
    const POLL_INTERVAL: Duration = Duration::from_millis(500);
    let is_removed = || match std::fs::metadata(folder.join("lock")) {
        // Another command may have created the directory again.
        Ok(current) => lock.metadata().is_ok_and(|own| own.ino() != current.ino()),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    while !is_removed() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Failure::failed(format!(
        "{} was deleted or moved while the run was using it, so the run cannot continue; keep the \
         state out of folders that are cleaned up, with --state or MUSTER_STATE",
        folder.display()
    ))
}

/// Whether another run currently holds the lock on this directory.
#[must_use]
pub fn is_in_use(folder: &Path) -> bool {
    let file = File::open(folder.join("lock"));
    // The probe lock is released immediately, when the file is closed.
    file.is_ok_and(|file| {
        flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK)
    })
}

/// Describes the lock holder, or returns an empty string if the file has no process id.
fn describe_holder(file: &File) -> String {
    // 20 bytes are enough for any process id.
    let mut text = String::new();
    let read = file.take(20).read_to_string(&mut text);
    let pid = read.ok().and_then(|_| text.trim().parse::<u32>().ok());
    pid.map_or_else(String::new, |pid| format!(" (pid {pid})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lock_is_rejected_and_names_the_holder() {
        let folder = tempfile::tempdir().unwrap();
        let first = lock(folder.path(), "").unwrap();
        // Try twice: a rejected attempt must not erase the process id.
        for _ in 0..2 {
            let error = lock(folder.path(), "").unwrap_err().text;
            let pid = format!("(pid {})", std::process::id());
            assert!(
                error.contains("in use by another") && error.contains(&pid),
                "{error}"
            );
            assert!(is_in_use(folder.path()));
        }
        drop(first);
        assert!(!is_in_use(folder.path()));
        assert!(lock(folder.path(), "").is_ok(), "free again");
    }

    #[test]
    fn lock_holds_even_if_the_file_is_garbage() {
        let folder = tempfile::tempdir().unwrap();
        let first = lock(folder.path(), "").unwrap();
        std::fs::write(folder.path().join("lock"), "\u{1F980} no number").unwrap();
        let error = lock(folder.path(), "").unwrap_err().text;
        assert!(error.contains("by another command; wait"), "{error}");
        drop(first);
    }

    #[test]
    fn unusable_directory_error_suggests_state_option() {
        let folder = tempfile::tempdir().unwrap();
        let taken = folder.path().join("taken");
        std::fs::write(&taken, "a file").unwrap();
        let error = lock(&taken.join("job"), "").unwrap_err().text;
        assert!(
            error.contains("taken") && error.contains("--state"),
            "{error}"
        );
    }
}
