//! Short runs of a program under `muster run` in a sandbox, for `muster check` and `muster bench`.
//! The package `muster._probe` receives a plan, and writes records in return.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};
use std::{fs, io};

use muster_local::signals::Signals;
use muster_proto::JobState;
use muster_runs::sandbox::{self, Sandbox, WriteGuard};
use muster_storage::{TemporaryFolder, deletion};
use serde::de::DeserializeOwned;

use super::run::program::{Environment, ProgramKind, resolve_command};
use crate::child_run::ChildRun;
use crate::commands::sandbox::SandboxOptions;
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::jobfile::image::ImageOptions;
use crate::render::output::eprint_line;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time that a stopped run has to end its processes before it is abandoned, which kills them.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The explanation for a run that succeeded without writing records.
pub(super) const NO_TRAINING: &str = "it exited without training with muster.Run or an adapter \
    such as muster.transformers, or its muster package is older than this command; for a \
    framework's own trainer, pass --adapt";

/// The reason that a command ends without a result.
#[derive(Debug)]
pub(super) enum Abort {
    Interrupted,
    /// The program recorded nothing for this long.
    Stalled(Duration),
    Failed(String),
}

impl Abort {
    /// Ends the command. `task` is "check" or "benchmark".
    pub(super) fn into_outcome(self, task: &str) -> Outcome {
        match self {
            Self::Failed(reason) => Err(Failure::bad_input(format!(
                "cannot {task} the program: {reason}"
            ))),
            Self::Stalled(timeout) => Self::Failed(format!(
                "it made no step of a muster.Run for {} s; if it is only slow, raise --timeout",
                timeout.as_secs()
            ))
            .into_outcome(task),
            Self::Interrupted => {
                eprint_line(&format!("interrupted; the {task} is incomplete"));
                Ok(ExitCode::from(INTERRUPTED))
            }
        }
    }
}

impl From<io::Error> for Abort {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<Failure> for Abort {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure.text)
    }
}

/// The result of one run.
pub(super) struct Trial<R> {
    /// The records of each process.
    pub(super) records: Vec<Vec<R>>,
    /// The reason, if the job failed. It also fails when the plan ends the program.
    pub(super) error: Option<String>,
}

/// Starts runs one at a time, because they share a sandbox.
pub(super) struct Trials {
    /// The subcommand, which names the job.
    name: &'static str,
    plan_variable: &'static str,
    program: Vec<String>,
    image_arguments: Vec<String>,
    timeout: Duration,
    folder: TemporaryFolder,
    sandbox: Sandbox,
    signals: Signals,
}

impl Trials {
    pub(super) fn new(
        name: &'static str,
        plan_variable: &'static str,
        program: Vec<String>,
        timeout: Duration,
        options: &SandboxOptions,
        image: &ImageOptions,
    ) -> Result<Self, Failure> {
        let program_folder = std::env::current_dir()?;
        let environment = if image.is_set() {
            Environment::Image
        } else {
            Environment::Machine
        };
        resolve_command(&program, ProgramKind::Detect, &program_folder, environment)?;
        let mut writable = options.writable_folders()?;
        let folder = TemporaryFolder::new(&format!("muster-{name}-")).map_err(|error| {
            Failure::bad_input(format!(
                "cannot create a temporary directory: {error}; set TMPDIR"
            ))
        })?;
        writable.push(folder.path().to_owned());
        // Landlock would keep the container runtime from mounting anything.
        let guard = if image.is_set() {
            WriteGuard::Container
        } else {
            WriteGuard::Landlock
        };
        let words = Vec::from_iter(program.iter().cloned().chain(image.mounted_paths()));
        Ok(Self {
            sandbox: Sandbox::new(&program_folder, &words, &writable, guard)?,
            name,
            plan_variable,
            program,
            image_arguments: image.to_arguments(),
            timeout,
            folder,
            signals: Signals::new()?,
        })
    }

    /// Makes the next run start from the beginning, and from the real files.
    pub(super) fn discard_state(&self) -> io::Result<()> {
        self.sandbox.discard_changes()?;
        deletion::delete_all(&self.state_folder())
    }

    /// Returns a new folder in which a run can leave files for later ones.
    pub(super) fn create_shared_folder(&self) -> io::Result<TemporaryFolder> {
        TemporaryFolder::new_in(self.folder.path(), "shared-")
    }

    /// Returns a `muster run` command, to which the caller adds options.
    pub(super) fn command(&self) -> Result<Command, Failure> {
        let mut command = ChildRun::command("run")?;
        command
            .env("MUSTER_STATE", self.state_folder())
            .arg(format!("--name=muster-{}", self.name))
            .args(["--standalone", "--max-restarts=0"])
            .args(&self.image_arguments)
            // A busy machine must not add failures that were not planned.
            .arg("--detect-ms=20000");
        Ok(command)
    }

    /// Runs the program. `on_event` receives the job's events as JSON.
    pub(super) async fn run<R: DeserializeOwned>(
        &mut self,
        mut command: Command,
        mut plan: serde_json::Value,
        mut on_event: impl FnMut(&str),
    ) -> Result<Trial<R>, Abort> {
        let records = TemporaryFolder::new_in(self.folder.path(), "records-")?;
        plan["folder"] = records.path().to_string_lossy().into();
        command
            .env(self.plan_variable, plan.to_string())
            .arg("--")
            .args(&self.program);
        let child = ChildRun::start(self.sandbox.wrap(&command))?;
        let stop = tokio::sync::Notify::new();
        let stepped = tokio::sync::Notify::new();
        let on_event = |line: &str| {
            if line.contains(r#""event":"step""#) {
                stepped.notify_one();
            }
            on_event(line);
        };
        // A package that ignores the plan would train to the end.
        let ignores_plan = async {
            stepped.notified().await;
            fs::read_dir(records.path()).is_ok_and(|mut files| files.next().is_none())
        };
        let mut summary = Box::pin(child.follow(stop.notified(), on_event));
        let ended = tokio::select! {
            summary = &mut summary => Ok(summary),
            _ = self.signals.next() => Err(Abort::Interrupted),
            true = ignores_plan => Err(Abort::Failed(
                "its muster package is older than this command; install the same version of both"
                    .to_owned()
            )),
            () = wait_for_stall(records.path(), self.timeout) => Err(Abort::Stalled(self.timeout)),
        };
        if ended.is_err() {
            stop.notify_one();
            let _ = tokio::time::timeout(STOP_TIMEOUT, summary).await;
        }
        let summary = ended?;
        let files = fs::read_dir(records.path())?.map(|file| Ok(file?.path()));
        let mut files = files.collect::<io::Result<Vec<_>>>()?;
        files.sort();
        let processes = files.iter().map(|file| read_records(file));
        let error = summary.reason.clone() + sandbox::advice(&summary.reason);
        Ok(Trial {
            records: processes.collect::<io::Result<_>>()?,
            error: (summary.state != JobState::Completed).then_some(error),
        })
    }

    fn state_folder(&self) -> PathBuf {
        self.folder.path().join("state")
    }
}

fn read_records<R: DeserializeOwned>(file: &Path) -> io::Result<Vec<R>> {
    let text = fs::read_to_string(file)?;
    // A process that was killed may have written a part of its last line.
    let lines = text
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'));
    let records: Result<Vec<R>, _> = lines.map(serde_json::from_str).collect();
    records.map_err(|error| {
        io::Error::other(format!(
            "invalid record ({error}); install the same version of the muster command and the \
             Python package"
        ))
    })
}

/// Waits until the files in `folder` have not grown for `timeout`.
async fn wait_for_stall(folder: &Path, timeout: Duration) {
    let mut last_size = 0;
    let mut last_change = Instant::now();
    while last_change.elapsed() < timeout {
        tokio::time::sleep(POLL_INTERVAL).await;
        let files = fs::read_dir(folder).into_iter().flatten().flatten();
        let size: u64 = files
            .filter_map(|file| Some(file.metadata().ok()?.len()))
            .sum();
        if size != last_size {
            last_size = size;
            last_change = Instant::now();
        }
    }
}
