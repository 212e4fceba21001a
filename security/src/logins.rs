//! The user's stored logins: one file per cluster, in `muster/logins` in the XDG configuration
//! folder. `MUSTER_LOGIN` names a file to use instead.

use std::cmp::Reverse;
use std::env;
use std::path::PathBuf;

use crate::error::Error;
use crate::login::Login;

/// The variable that names a login file.
pub const LOGIN_ENV_VAR: &str = "MUSTER_LOGIN";

/// Returns the folder of the user's logins.
///
/// # Errors
/// Returns an error if neither `XDG_CONFIG_HOME` nor `HOME` is an absolute path.
pub fn folder() -> Result<PathBuf, Error> {
    let variable = |name| {
        let path = env::var_os(name).map(PathBuf::from);
        path.filter(|path| path.is_absolute())
    };
    let base = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    let missing = "there is no folder for logins: set HOME, XDG_CONFIG_HOME or MUSTER_LOGIN";
    let base = base.ok_or_else(|| Error::Invalid(missing.to_owned()))?;
    Ok(base.join("muster/logins"))
}

fn selected_path() -> Option<PathBuf> {
    let path = env::var_os(LOGIN_ENV_VAR).filter(|path| !path.is_empty());
    path.map(PathBuf::from)
}

/// Returns the user's logins, newest first. An unusable file in the folder is skipped with a
/// warning, because it may belong to another cluster.
///
/// # Errors
/// Returns an error if `MUSTER_LOGIN` names a file that cannot be used.
pub fn all() -> Result<Vec<Login>, Error> {
    if let Some(path) = selected_path() {
        let login = Login::load(&path)?.ok_or_else(|| Error::BadFile {
            path,
            reason: format!("{LOGIN_ENV_VAR} names a file that does not exist; run `muster login`"),
        })?;
        return Ok(vec![login]);
    }
    let files = folder().ok().and_then(|folder| folder.read_dir().ok());
    let paths = files
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.path());
    let mut logins = Vec::new();
    for path in paths.filter(|path| path.extension().is_some_and(|name| name == "pem")) {
        match Login::load(&path) {
            Ok(login) => logins.extend(login),
            Err(error) => tracing::warn!("ignoring a login: {error}"),
        }
    }
    logins.sort_by_key(|login| Reverse(login.created_ms));
    Ok(logins)
}

/// Returns the login for the coordinators at `addresses`, if there is one.
///
/// # Errors
/// Returns an error in the same case as [`all`].
pub fn find(addresses: &[String]) -> Result<Option<Login>, Error> {
    let is_selected = selected_path().is_some();
    let mut logins = all()?.into_iter();
    Ok(logins.find(|login| is_selected || has_any(login, addresses)))
}

/// Whether a login knows a coordinator at one of `addresses`.
#[must_use]
pub fn has_any(login: &Login, addresses: &[String]) -> bool {
    let known = login.coordinators();
    addresses.iter().any(|address| known.contains(address))
}

/// Returns the file for a new login at `address`, and creates its folder. Call this before joining,
/// so that no token is spent on a login that cannot be stored.
///
/// # Errors
/// Returns an error if the folder is not writable.
pub fn prepare_path(address: &str) -> Result<PathBuf, Error> {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-.".contains(c);
    let name = address.replace(|c| !is_safe(c), "_");
    let path = match selected_path() {
        Some(path) => std::path::absolute(&path).map_err(Error::io(&path))?,
        None => folder()?.join(format!("{name}.pem")),
    };
    let folder = path.parent().unwrap_or(&path);
    crate::files::create_private_folder(folder)?;
    tempfile::tempfile_in(folder).map_err(Error::io(folder))?;
    Ok(path)
}
