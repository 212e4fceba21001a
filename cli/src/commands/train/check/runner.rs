//! Runs the program under `muster run`, with a plan that tells its probe what to do.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use muster_proto::JobState;
use serde::Serialize;
use tempfile::TempDir;

use super::recording::{Program, Recording};
use crate::commands::train::run::DEFAULT_SHARDS_ENV_VAR;
use crate::commands::train::run::program::{ProgramKind, resolve_command};
use crate::failure::Failure;
use crate::local::child_run::ChildRun;
use crate::local::signals::Signals;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time that a stopped run has to end its processes before it is abandoned, which kills them.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason that a check ends without a result.
pub(super) enum Abort {
    Interrupted,
    Failed(Failure),
}

impl Abort {
    pub(super) fn cannot_check(reason: &str) -> Self {
        Self::Failed(Failure::bad_input(format!(
            "cannot check the program: {reason}"
        )))
    }
}

impl From<io::Error> for Abort {
    fn from(error: io::Error) -> Self {
        Self::cannot_check(&error.to_string())
    }
}

/// The conditions of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Plan {
    /// The step after which the program exits, and its rank saves a checkpoint.
    pub(super) last_step: u64,
    /// The steps in which the program is killed.
    pub(super) kills: Vec<u64>,
    /// Whether to record gradients for a comparison between numbers of shards.
    pub(super) measures_split: bool,
    /// The number of ranks, or `None` for one.
    #[serde(skip)]
    pub(super) num_ranks: Option<u32>,
    /// A number of shards that overrides the user's or the program's.
    #[serde(skip)]
    pub(super) num_shards: Option<u32>,
    /// Whether the run continues the previous one.
    #[serde(skip)]
    pub(super) resumes: bool,
}

/// Starts runs one at a time, because they write the same output files.
pub(super) struct Runner {
    command: Vec<String>,
    /// The value of `--shards`.
    requested_shards: Option<u32>,
    /// The program's settings in the first run. Passing them saves each later run a relaunch.
    program: Option<Program>,
    timeout: Duration,
    folder: TempDir,
    signals: Signals,
}

impl Runner {
    pub(super) fn new(
        command: Vec<String>,
        requested_shards: Option<u32>,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        resolve_command(
            &command,
            ProgramKind::Detect,
            &std::env::current_dir()?,
            false,
        )?;
        let folder = TempDir::with_prefix("muster-check-").map_err(|error| {
            Failure::bad_input(format!(
                "cannot create a temporary directory: {error}; set TMPDIR"
            ))
        })?;
        Ok(Self {
            command,
            requested_shards,
            program: None,
            timeout,
            folder,
            signals: Signals::new()?,
        })
    }

    /// Runs the program, and returns what it recorded.
    pub(super) async fn run(&mut self, plan: &Plan) -> Result<Recording, Abort> {
        if !plan.resumes && self.state_folder().exists() {
            fs::remove_dir_all(self.state_folder())?;
        }
        let records = TempDir::new_in(&self.folder)?;
        let child = self.start(plan, records.path()).map_err(Abort::Failed)?;
        let stop = tokio::sync::Notify::new();
        let mut summary = Box::pin(child.wait(stop.notified()));
        let ended = tokio::select! {
            summary = &mut summary => Ok(summary),
            _ = self.signals.next() => Err(Abort::Interrupted),
            () = wait_for_stall(records.path(), self.timeout) => Err(Abort::cannot_check(&format!(
                "it made no step of a muster.Run for {} s; if it is only slow, raise --timeout",
                self.timeout.as_secs()
            ))),
        };
        if ended.is_err() {
            stop.notify_one();
            let _ = tokio::time::timeout(STOP_TIMEOUT, summary).await;
        }
        let summary = ended?;
        let mut recording = Recording::read(records.path())?;
        if summary.state != JobState::Completed && !recording.is_stopped {
            recording.error = Some(summary.reason);
        }
        self.program = self.program.or(recording.program);
        Ok(recording)
    }

    fn state_folder(&self) -> PathBuf {
        self.folder.path().join("state")
    }

    fn start(&self, plan: &Plan, records: &Path) -> Result<ChildRun, Failure> {
        let mut json = serde_json::json!(plan);
        json["folder"] = records.to_string_lossy().into();
        let shards = plan.num_shards.or(self.requested_shards);
        let is_default = shards.is_none()
            && self
                .program
                .is_some_and(|program| program.has_default_shards);
        let shards = shards.or(self.program.map(|program| program.num_shards));
        let mut command = ChildRun::command("run")?;
        command
            .env("MUSTER_CHECK", json.to_string())
            .env("MUSTER_STATE", self.state_folder())
            .args(["--standalone", "--name=muster-check", "--max-restarts=0"])
            // A busy machine must not add failures that were not planned.
            .arg("--detect-ms=20000")
            .arg(format!("--nproc={}", plan.num_ranks.unwrap_or(1)))
            .args(shards.map(|shards| format!("--shards={shards}")))
            .envs(is_default.then_some((DEFAULT_SHARDS_ENV_VAR, "1")))
            .arg("--")
            .args(&self.command);
        ChildRun::start(command)
    }
}

/// Waits until the files in `folder` have not grown for `timeout`.
async fn wait_for_stall(folder: &Path, timeout: Duration) {
    let (mut last_size, mut last_change) = (0, Instant::now());
    while last_change.elapsed() < timeout {
        tokio::time::sleep(POLL_INTERVAL).await;
        let files = fs::read_dir(folder).into_iter().flatten().flatten();
        let size: u64 = files
            .filter_map(|file| Some(file.metadata().ok()?.len()))
            .sum();
        if size != last_size {
            (last_size, last_change) = (size, Instant::now());
        }
    }
}
