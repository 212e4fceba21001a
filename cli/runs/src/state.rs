//! The state directory, which has a folder for each local run.

use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// Returns the user's persistent state directory: `--state` or `MUSTER_STATE`, or else `muster` in
/// the XDG state directory.
///
/// # Errors
/// Returns an error if neither an option nor a variable names a directory.
pub fn state_folder(explicit: Option<&Path>) -> Result<PathBuf, Failure> {
    if let Some(explicit) = explicit {
        return Ok(std::path::absolute(explicit)?);
    }
    muster_client::state_folder()?.ok_or_else(|| {
        Failure::bad_input(
            "neither XDG_STATE_HOME nor HOME is set; specify a state directory with --state",
        )
    })
}

/// Returns the parent of all job state directories. Programs that manage their own checkpoints
/// (`has_managed_state` is false) use a separate parent. Their state directories are cleared on every
/// run, and this must not delete the saved state of a training job with the same name.
///
/// # Errors
/// Returns an error if neither an option nor a variable names a state directory.
pub fn runs_dir(state: Option<&Path>, has_managed_state: bool) -> Result<PathBuf, Failure> {
    Ok(state_folder(state)?.join(if has_managed_state { "train" } else { "run" }))
}
