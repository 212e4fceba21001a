//! The sandbox's Python files. They do not depend on the version of the program's `muster` package.

use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

/// With this name, the `muster` package does not take these modules for the user's code.
const MODULES_DIR: &str = "site-packages";

macro_rules! embed {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("python/", $name)))),*] };
}

static FILES: &[(&str, &str)] = embed! {
    "sitecustomize.py" "_muster_sandbox/__init__.py" "_muster_sandbox/files.py"
    "_muster_sandbox/patches.py" "_muster_sandbox/services.py" "_muster_sandbox/view.py"
};

/// Writes the files into a sandbox's folder.
pub(super) fn write(sandbox: &Path) -> io::Result<()> {
    let modules = sandbox.join(MODULES_DIR);
    fs::create_dir_all(modules.join("_muster_sandbox"))?;
    (FILES.iter()).try_for_each(|(name, text)| fs::write(modules.join(name), text))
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
