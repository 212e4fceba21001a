//! Gives a command the variables, the directory and the container of a rank's program.

use std::ffi::{CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use anyhow::{Context as _, ensure};
use muster_program::container::Container;
use muster_program::keeper::PublishedLaunch;
use rustix::process::Pid;

/// The variables that connect a program to its rank and its peers. With them, a command would join
/// the job's process group, and would load the submitted code instead of edited files. A trailing
/// `*` matches any suffix.
const WITHHELD: &[&str] = &[
    "MUSTER_PROGRAM*",
    "MUSTER_NODE",
    // These would apply to the ranks of a local run that the command starts.
    "MUSTER_RANK_CHECKPOINT_SERVER",
    "MUSTER_RANK_CUDA",
    "MUSTER_RANK_PRIVATE",
    "MUSTER_TREE*",
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_*",
    "JAX_COORDINATOR_ADDRESS",
    "OMPI_MCA_orte_hnp_uri",
    "OMPI_COMM_WORLD_*",
    "TF_CONFIG",
    "PMI_*",
    "DMLC_*",
];

/// Returns the command for `words`, or for a shell if there are none. Its streams are pipes.
pub(super) fn prepare(
    words: &[String],
    rank: Pid,
    published: Option<PublishedLaunch>,
) -> anyhow::Result<Command> {
    let proc = PathBuf::from(format!("/proc/{}", rank.as_raw_pid()));
    let inherited = fs::read(proc.join("environ")).context("cannot read the rank's environment")?;
    let inherited = inherited.split(|byte| *byte == 0).filter_map(|variable| {
        let mut parts = variable
            .splitn(2, |byte| *byte == b'=')
            .map(OsStr::from_bytes);
        Some((parts.next()?.to_owned(), parts.next()?.to_owned()))
    });
    let mut variables: Vec<(OsString, OsString)> = inherited.collect();
    let mut folder = proc.join("cwd");
    let container = published.as_ref().and_then(|it| it.container.clone());
    if let Some(container) = &container {
        variables = Vec::from_iter(container.environment(variables));
    }
    if let Some(PublishedLaunch { launch, .. }) = published {
        variables.extend(
            launch
                .environment()
                .map(|(name, value)| (name.into(), value.into())),
        );
        folder = launch.folder;
    }
    ensure!(
        folder.is_dir(),
        "the job's directory {} no longer exists",
        folder.display()
    );
    variables.retain(|(name, _)| !name.to_str().is_some_and(is_withheld));
    let exists = |file: &Path| match &container {
        Some(container) => container.has_file(file),
        None => file.is_file(),
    };
    let shell = variables.iter().rfind(|(name, _)| name == "SHELL");
    // A service account's shell often only refuses logins.
    let shell = shell.map(|(_, path)| Path::new(path));
    let shell = shell.filter(|it| exists(it) && !it.ends_with("nologin") && !it.ends_with("false"));
    let mut command = match (words.first(), shell) {
        (Some(program), _) => Command::new(program),
        (None, Some(shell)) => Command::new(shell),
        (None, None) if exists(Path::new("/bin/bash")) => Command::new("/bin/bash"),
        (None, None) => Command::new("/bin/sh"),
    };
    if let Some(container) = &container {
        run_in(container, &folder, &mut command).context("cannot open the job's container")?;
    }
    command.args(words.iter().skip(1)).current_dir(folder);
    command.env_clear().envs(variables).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(command)
}

fn is_withheld(name: &str) -> bool {
    WITHHELD
        .iter()
        .any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        })
}

/// Makes a command run in `folder` of a container.
#[allow(unsafe_code, reason = "runs between fork and exec")]
fn run_in(container: &Container, folder: &Path, command: &mut Command) -> io::Result<()> {
    let namespaces = container.namespaces.open()?;
    let folder = CString::new(folder.as_os_str().as_bytes())?;
    let join = move || -> io::Result<()> {
        namespaces.join()?;
        Ok(rustix::process::chdir(folder.as_c_str())?)
    };
    // SAFETY: the closure only makes system calls. It does not allocate.
    unsafe { command.pre_exec(join) };
    Ok(())
}
