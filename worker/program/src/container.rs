//! A running container, as the processes that join it see it. Apptainer creates the container (see
//! `muster-rank`). The keeper and the commands of `muster exec` start outside and then join its
//! namespaces, so this binary never has to load the image's C library. See ADR 64.

mod namespaces;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Access, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::input;
pub use namespaces::{NamespacePaths, Namespaces};

/// The program that runs containers.
pub const RUNTIME: &str = "apptainer";

/// The label of the workers that have the runtime. Its value is [`RUNTIME`].
pub const RUNTIME_LABEL: &str = "muster/runtime";

/// The variable that passes a [`Container`] to a keeper, as JSON.
const CONTAINER_ENV_VAR: &str = "MUSTER_PROGRAM_CONTAINER";

/// The variables that describe a machine's installed software. A container has only the image's.
const INSTALLATION_VARIABLES: &[&str] = &[
    "PATH",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "LIBRARY_PATH",
    "CPATH",
    "CC",
    "CXX",
    "SHELL",
    "BASH_ENV",
    "PYTHONHOME",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "CONDA_DEFAULT_ENV",
    "CUDA_HOME",
    "CUDA_PATH",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
];

/// A container that a rank holds open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The paths through which other processes of the account open its namespaces.
    pub namespaces: NamespacePaths,
    /// The image's environment variables.
    pub variables: BTreeMap<String, String>,
}

/// Whether the runtime is on this process's `PATH`.
#[must_use]
pub fn has_runtime() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut files = std::env::split_paths(&path).map(|folder| folder.join(RUNTIME));
    files.any(|file| file.is_file() && rustix::fs::access(&file, Access::EXEC_OK).is_ok())
}

impl Container {
    /// Returns the environment of a process that joins with the variables `inherited`. These take
    /// precedence over the image's, because they include the job's GPUs and secrets.
    pub fn environment(
        &self,
        inherited: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> BTreeMap<OsString, OsString> {
        let own = self
            .variables
            .iter()
            .map(|(name, value)| (name.into(), value.into()));
        let inherited = inherited.into_iter();
        let kept =
            inherited.filter(|(name, _)| !INSTALLATION_VARIABLES.iter().any(|it| name == it));
        own.chain(kept).collect()
    }

    /// Whether a path exists in the container.
    #[must_use]
    pub fn has_file(&self, path: &Path) -> bool {
        let root = &self.namespaces.root;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let opened = rustix::fs::open(root, flags, Mode::empty()).and_then(|root| {
            rustix::fs::openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)
        });
        match opened {
            Ok(_) => true,
            Err(Errno::NOENT) => false,
            // Before Linux 5.6, absolute links cannot be followed within another root.
            Err(_) => path_below(root, path).symlink_metadata().is_ok(),
        }
    }
}

/// Returns the place of an absolute path in the file system whose root is the folder `root`.
#[must_use]
pub fn path_below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Makes the keeper that `command` starts join `container`.
pub(crate) fn pass_to_keeper(container: &Container, command: &mut Command) -> io::Result<()> {
    command.env(CONTAINER_ENV_VAR, serde_json::to_string(container)?);
    Ok(())
}

/// Moves a keeper into the container that its rank has passed, if any.
#[expect(unsafe_code, reason = "the environment is shared with C libraries")]
pub(crate) fn join_as_keeper() -> io::Result<()> {
    let Ok(text) = std::env::var(CONTAINER_ENV_VAR) else {
        return Ok(());
    };
    let container: Container = serde_json::from_str(&text)?;
    let mut variables = container.environment(std::env::vars_os());
    variables.remove(OsStr::new(CONTAINER_ENV_VAR));
    variables.extend(input::share_again());
    container.namespaces.open()?.join()?;
    for (name, _) in std::env::vars_os().filter(|(name, _)| !variables.contains_key(name)) {
        // SAFETY: the kernel lets only a process with a single thread join a mount namespace.
        unsafe { std::env::remove_var(name) };
    }
    for (name, value) in variables {
        // SAFETY: as above.
        unsafe { std::env::set_var(name, value) };
    }
    Ok(())
}
