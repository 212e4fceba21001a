//! The sandbox's Python files. They do not depend on the version of the program's `muster` package.

use std::ffi::OsString;
use std::io;
use std::path::Path;

/// With this name, the `muster` package does not take these modules for the user's code.
const MODULES_DIR: &str = "site-packages";

/// Writes the files into a sandbox's folder.
pub(super) fn write(sandbox: &Path) -> io::Result<()> {
    muster_embedded::SANDBOX_HOOK.write(&sandbox.join(MODULES_DIR))
}

/// Returns the variables that make Python load the files, given the program's own `PYTHONPATH`.
pub(super) fn variables(sandbox: &Path, own: Option<OsString>) -> [(&'static str, OsString); 2] {
    let mut path = sandbox.join(MODULES_DIR).into_os_string();
    if let Some(own) = own.filter(|own| !own.is_empty()) {
        path.push(":");
        path.push(own);
    }
    [("MUSTER_SANDBOX", sandbox.into()), ("PYTHONPATH", path)]
}
