//! The current user's name, and the directory for state that persists between commands.

use std::path::PathBuf;
use std::{env, io};

use nix::unistd::{User, geteuid};

/// Returns the name of the user's account, falling back to `USER` and then to an empty string.
#[must_use]
pub fn user_name() -> String {
    match User::from_uid(geteuid()) {
        Ok(Some(user)) => user.name,
        _ => env::var("USER").unwrap_or_default(),
    }
}

/// Returns the user's state directory: `MUSTER_STATE` if set, otherwise `muster` in the XDG state
/// directory. Returns `None` if neither XDG_STATE_HOME nor HOME is an absolute path.
///
/// # Errors
/// Returns an error if `MUSTER_STATE` is empty, or if it is relative and there is no current
/// directory.
pub fn state_folder() -> io::Result<Option<PathBuf>> {
    if let Some(state) = env::var_os("MUSTER_STATE") {
        return std::path::absolute(state).map(Some);
    }
    let variable = |name: &str| {
        env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let base = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    Ok(base.map(|base| base.join("muster")))
}
