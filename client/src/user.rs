//! The current user's name, and the directory for state that persists between commands.

use std::path::PathBuf;
use std::{env, fs, io};

/// Returns the user's name from `/etc/passwd`, falling back to `USER` and then to an empty string.
#[must_use]
pub fn user_name() -> String {
    let uid = rustix::process::geteuid().as_raw();
    let passwd = fs::read("/etc/passwd").unwrap_or_default();
    let from_passwd = find_user_name(uid, &String::from_utf8_lossy(&passwd));
    let name = from_passwd.or_else(|| env::var("USER").ok());
    name.unwrap_or_default()
}

/// Returns the name of the user with this id. Lines have the form `NAME:PASSWORD:ID:...`; see
/// passwd(5).
fn find_user_name(uid: u32, passwd: &str) -> Option<String> {
    let uid = uid.to_string();
    let mut lines = passwd.lines();
    let line = lines.find(|line| line.split(':').nth(2) == Some(uid.as_str()))?;
    let name = line.split(':').next()?;
    (!name.is_empty()).then(|| name.to_owned())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_looked_up_by_uid_only() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nno line\n:x:7:7::/:\nada:x:1000:0:0:/home/ada:/bin/sh\n";
        assert_eq!(find_user_name(1000, passwd).as_deref(), Some("ada"));
        assert_eq!(find_user_name(0, passwd).as_deref(), Some("root"));
        for unknown in [7, 100] {
            assert_eq!(find_user_name(unknown, passwd), None);
        }
    }
}
