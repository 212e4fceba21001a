//! Starts a container with Apptainer. Its only process is a shell that waits for the rank to exit.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{env, fs};

use muster_program::container::{Container, Namespaces, RUNTIME};
use muster_program::failure::log_length;
use muster_program::jobs::Mount;
use muster_storage::cache::Cache;

use crate::setup_tool::output_since;

/// Prints the shell's pid, and waits for the end of its input. A batch system sends its stop signals
/// to every process of a job.
const SHELL_SCRIPT: &str = r#"trap '' HUP INT TERM USR1 USR2; echo "$0 $$"; read line"#;

/// The shell's name, by which `muster stacks` leaves it out.
const SHELL_NAME: &str = "muster-container";

const CONFIG_ENV_VAR: &str = "APPTAINER_CONFIGDIR";

/// The variables that Apptainer inherits. Its own settings could add mounts or namespaces.
const INHERITED: [&str; 5] = ["PATH", "LD_LIBRARY_PATH", "HOME", "TMPDIR", CONFIG_ENV_VAR];

/// A container, which ends when this process does.
pub(super) struct RunningContainer {
    pub(super) container: Container,
    _namespaces: Namespaces,
    _runtime: Child,
}

impl RunningContainer {
    /// Starts the image that is unpacked in `root`.
    pub(super) fn start(root: &Path, mounts: &[Mount], cache: &Cache) -> io::Result<Self> {
        let log_start = log_length();
        let mut runtime = command(root, mounts, cache).spawn().map_err(|error| {
            io::Error::other(format!("cannot run {RUNTIME}: {error}; put it on the PATH"))
        })?;
        let output = runtime.stdout.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        let pid = lines.find_map(|line| line.strip_prefix(SHELL_NAME)?.trim().parse().ok());
        let Some(pid) = pid else {
            runtime.wait()?;
            return Err(io::Error::other(format!(
                "{}; check the mounts, that the image has /bin/sh, and that the machine allows user \
                 namespaces",
                output_since(log_start)
            )));
        };
        let namespaces = Namespaces::of_process(pid)?;
        let mut variables = variables_of(pid)?;
        let home = env::home_dir().unwrap_or_default();
        if mounts.iter().any(|mount| home.starts_with(&mount.target)) {
            // The packages of `pip install --user` would take precedence over the image's.
            variables.insert("PYTHONNOUSERSITE".to_owned(), "1".to_owned());
        }
        Ok(Self {
            container: Container {
                namespaces: namespaces.paths(),
                variables,
            },
            _namespaces: namespaces,
            _runtime: runtime,
        })
    }
}

/// Starts a container that consists of the machine's own system folders, and waits for its end.
///
/// # Errors
/// Returns the runtime's message if it cannot do so, for example without user namespaces.
pub fn try_container() -> io::Result<()> {
    let root = muster_storage::TemporaryFolder::new("muster-container-")?;
    let mut mounts = Vec::new();
    for name in ["bin", "lib", "lib64", "nix", "usr"] {
        let path = Path::new("/").join(name);
        if path.exists() {
            fs::create_dir(root.path().join(name))?;
            mounts.push(Mount {
                source: path.clone(),
                target: path,
                is_read_only: true,
            });
        }
    }
    let mut command = command(root.path(), &mounts, &Cache::for_user()?);
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .output()?;
    if String::from_utf8_lossy(&output.stdout).contains(SHELL_NAME) {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(
        Vec::from_iter(message.lines().map(str::trim)).join(" | "),
    ))
}

/// Returns a folder for Apptainer's settings, unless the account has one. It may have no home.
pub(super) fn config_variable(cache: &Cache) -> Option<(String, String)> {
    let has_default = env::home_dir().is_some_and(|home| home.join(".apptainer").is_dir());
    if has_default || env::var_os(CONFIG_ENV_VAR).is_some() {
        return None;
    }
    let folder = cache.folder().join(".apptainer");
    Some((CONFIG_ENV_VAR.to_owned(), folder.display().to_string()))
}

fn command(root: &Path, mounts: &[Mount], cache: &Cache) -> Command {
    let mut command = Command::new(RUNTIME);
    command.env_clear().envs(config_variable(cache));
    command.envs(env::vars_os().filter(|(name, _)| INHERITED.iter().any(|it| name == it)));
    command.args([
        "--silent",
        "--nocolor",
        "exec",
        "--cleanenv",
        "--no-eval",
        "--pwd=/",
    ]);
    command.arg("--no-mount=home,cwd,tmp,hostfs,bind-paths");
    if rustix::process::geteuid().is_root() {
        // Apptainer would ask for all capabilities, which root may lack.
        command.arg("--no-privs");
    } else {
        // An ordinary process cannot join the container of a setuid installation.
        command.arg("--userns");
    }
    if Path::new("/dev/nvidiactl").exists() {
        command.arg("--nv");
    }
    command.args(mounts.iter().map(mount_option));
    command
        .arg(root)
        .args(["/bin/sh", "-c", SHELL_SCRIPT, SHELL_NAME]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.current_dir("/").process_group(0);
    command
}

/// Returns the option for a mount. Its value is a line of CSV.
fn mount_option(mount: &Mount) -> String {
    let escape = |path: &Path| path.to_string_lossy().replace('"', "\"\"");
    let source = escape(&mount.source);
    let target = escape(&mount.target);
    let mode = if mount.is_read_only { ",ro" } else { "" };
    format!("--mount=type=bind,\"src={source}\",\"dst={target}\"{mode}")
}

fn variables_of(pid: u32) -> io::Result<BTreeMap<String, String>> {
    let bytes = fs::read(format!("/proc/{pid}/environ"))?;
    let text = String::from_utf8_lossy(&bytes);
    let pairs = text.split('\0').filter_map(|it| it.split_once('='));
    let pairs = pairs.filter(|(name, _)| !["", "PWD"].contains(name));
    Ok(pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}
