//! A temporary directory for one test, and the processes that belong to it. Processes are
//! identified by their environment, not their parent, so orphaned daemons and ranks are included.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use tempfile::TempDir;

use crate::failpoints::{PausedRank, Point};
use crate::train::TrainCommand;
use crate::wait::eventually;

/// The environment variable that sets the state directory and marks a sandbox's processes.
const STATE_ENV_VAR: &str = "MUSTER_STATE";

/// A temporary directory with a state directory and copies of `examples/digits` and `tests/jobs`.
/// Dropping it kills its processes.
#[derive(Debug)]
pub struct Sandbox {
    dir: TempDir,
    binary: PathBuf,
    /// Extra environment variables for every command.
    pub environment: Vec<(String, String)>,
}

impl Sandbox {
    /// Creates a sandbox for this binary: `Sandbox::new(env!("CARGO_BIN_EXE_muster"))`.
    ///
    /// # Panics
    /// Panics if the directory cannot be created or the example cannot be copied.
    #[must_use]
    pub fn new(binary: impl Into<PathBuf>) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("muster-test-")
            .tempdir()
            .expect("create a temporary directory");
        let sandbox = Self {
            dir,
            binary: binary.into(),
            environment: Vec::new(),
        };
        std::fs::create_dir(sandbox.state_dir()).expect("create the state directory");
        for file in job_files() {
            let name = file.file_name().expect("the path has a file name");
            std::fs::copy(&file, sandbox.path().join(name)).expect("copy a job or its data");
        }
        sandbox
    }

    /// Returns the directory with the job files and their data. Tests may add files to it.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the state directory, which is initially empty.
    #[must_use]
    pub fn state_dir(&self) -> PathBuf {
        self.path().join("state")
    }

    /// Returns a command that runs the binary in this sandbox. The caller adds the arguments.
    #[must_use]
    pub fn muster(&self) -> Command {
        let mut command = Command::new(&self.binary);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("MUSTER_") {
                command.env_remove(name);
            }
        }
        command
            .env(STATE_ENV_VAR, self.state_dir())
            .env("XDG_CONFIG_HOME", self.path().join("config"))
            .envs(self.environment.clone())
            .current_dir(self.path());
        command
    }

    /// Returns a builder for `muster train <job> --json`. `job` is relative to the sandbox.
    #[must_use]
    pub fn train(&self, job: &str) -> TrainCommand<'_> {
        TrainCommand::new(self, job)
    }

    /// Sends a signal to a process of this sandbox.
    ///
    /// # Panics
    /// Panics if the process is not in this sandbox, so that a wrong pid never signals an unrelated
    /// process.
    #[track_caller]
    pub fn kill(&self, pid: u32, signal: Signal) {
        let processes = list_processes(self);
        assert!(
            processes.iter().any(|(live_pid, _)| *live_pid == pid),
            "process {pid} does not belong to the sandbox: {processes:?}"
        );
        // The process may have exited since the check.
        let _ = send_signal(pid, signal);
    }

    /// Kills a paused rank without resuming it first, and returns the point at which it was paused.
    ///
    /// # Panics
    /// Panics if the process is not in this sandbox.
    #[track_caller]
    pub fn kill_paused(&self, paused_rank: PausedRank) -> Point {
        self.kill(paused_rank.point.pid, Signal::KILL);
        let point = paused_rank.point.clone();
        drop(paused_rank);
        point
    }

    /// Sends a signal to a process unless it has exited, in which case its pid may have been
    /// reused.
    pub fn kill_if_alive(&self, pid: u32, signal: Signal) {
        if list_processes(self)
            .iter()
            .any(|(live_pid, _)| *live_pid == pid)
        {
            let _ = send_signal(pid, signal);
        }
    }

    /// Sends a signal to every process of this sandbox, as service managers and batch systems do.
    pub fn signal_all(&self, signal: Signal) {
        for (pid, _) in list_processes(self) {
            let _ = send_signal(pid, signal);
        }
    }

    /// Kills every process of this sandbox, and waits until they have released their ports and locks.
    ///
    /// # Panics
    /// Panics if a process survives SIGKILL for ten seconds.
    pub fn kill_all(&self) {
        let mut exiting = BTreeMap::new();
        // Repeat, because a process may spawn a child between the scan and the kill.
        eventually(
            Duration::from_secs(10),
            "all processes of the sandbox to exit",
            || {
                let remaining = list_processes(self);
                for (pid, _) in &remaining {
                    exiting.extend(open_pidfd(*pid).map(|pidfd| (*pid, pidfd)));
                    let _ = send_signal(*pid, Signal::KILL);
                }
                exiting.retain(|_, pidfd| !has_exited(pidfd));
                (remaining.is_empty() && exiting.is_empty()).then_some(())
            },
        );
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// Returns the job files and data that are copied into every sandbox.
pub(crate) fn job_files() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folders = ["../examples/digits", "jobs"].map(|folder| root.join(folder));
    let list = |folder: PathBuf| std::fs::read_dir(folder).expect("list a folder of jobs");
    let files = folders.into_iter().flat_map(list);
    let mut files: Vec<PathBuf> = files
        .map(|file| file.expect("list a folder of jobs").path())
        .collect();
    files.sort();
    files
}

pub(crate) fn send_signal(pid: u32, signal: Signal) -> Option<()> {
    let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
    kill_process(pid, signal).ok()
}

fn open_pidfd(pid: u32) -> Option<OwnedFd> {
    pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok()
}

/// Whether all threads of a process have exited.
fn has_exited(pidfd: &OwnedFd) -> bool {
    let mut pidfds = [PollFd::new(pidfd, PollFlags::IN)];
    poll(&mut pidfds, Some(&Timespec::default())) == Ok(1)
}

/// Returns the id and command line of each live process that was started with this sandbox's state
/// directory, sorted by id. A process is excluded once its main thread begins to exit, although it
/// may still hold ports and locks.
///
/// # Panics
/// Panics if `/proc` cannot be read.
#[must_use]
pub fn list_processes(sandbox: &Sandbox) -> Vec<(u32, String)> {
    use std::os::unix::ffi::OsStrExt;
    let mut marker = format!("{STATE_ENV_VAR}=").into_bytes();
    marker.extend_from_slice(sandbox.state_dir().as_os_str().as_bytes());
    let mut processes = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("list /proc") {
        // Skip processes that exit during the scan.
        let Ok(entry) = entry else { continue };
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let Ok(environ) = std::fs::read(entry.path().join("environ")) else {
            continue;
        };
        if !environ
            .split(|byte| *byte == 0)
            .any(|variable| variable == marker)
        {
            continue;
        }
        let Ok(command) = std::fs::read(entry.path().join("cmdline")) else {
            continue;
        };
        let words = command
            .split(|byte| *byte == 0)
            .map(String::from_utf8_lossy);
        processes.push((
            pid,
            words.collect::<Vec<_>>().join(" ").trim_end().to_owned(),
        ));
    }
    processes.sort_unstable();
    processes
}
