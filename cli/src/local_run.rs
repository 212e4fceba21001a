//! The options of a run on this machine, and the display of its progress. `muster-local` runs it.

use std::path::{Path, PathBuf};

use clap::Args;
use muster_cluster::job::JobKind;
use muster_data::{DataSpec, Objective};
use muster_job::keys;
use muster_local::local_job::{LocalJob, MAX_DETECT_MS, RunOptions};
use muster_local::tasks::{DEFAULT_JOIN_TIMEOUT, TaskOptions};
use muster_runs::state::runs_dir;

use crate::arguments::{INSECURE_ENV_VAR, heading, parse_switch};
use crate::failure::{Failure, Outcome};
use crate::jobfile::SnapshotArguments;
use crate::render::notices::AboveBar;
use crate::render::output::shell_quote;
use crate::render::report::{EventFormatter, OutputFormat, Reporter};

/// The options shared by all commands that run a job on this machine.
#[derive(Clone, Debug, Args)]
pub(crate) struct LocalOptions {
    /// Heartbeat timeout after which the other ranks continue without a silent rank; raise it on
    /// machines where processes stall for long periods [default: 1000, or that much for every 16
    /// ranks per CPU]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(200..=MAX_DETECT_MS))]
    detect_ms: Option<u64>,
    /// Directory for job state and, by default, checkpoints [default: muster in the XDG state
    /// directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    /// Additional machines to run ranks on, as ssh host names. All machines must have muster at
    /// the same path. A program's folder or a built-in model's data is sent to them
    #[arg(long, value_name = "HOST", value_delimiter = ',', help_heading = heading::MACHINES)]
    hosts: Vec<String>,
    /// Further environment variables to pass to the --hosts. Those of Python, PyTorch, NCCL,
    /// Hugging Face, OpenTelemetry and Muster are always passed
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "hosts", help_heading = heading::MACHINES)]
    export: Vec<String>,
    /// On several machines: admit nodes that have no key, and accept a state directory without Unix
    /// permissions
    #[arg(long, env = INSECURE_ENV_VAR, value_parser = parse_switch, help_heading = heading::MACHINES)]
    insecure: bool,
    #[command(flatten)]
    snapshot: SnapshotArguments,
    /// Print only events, one JSON object per line
    #[arg(long)]
    json: bool,
    /// Exit when standard input is closed (for runs started by another command)
    #[arg(long, hide = true)]
    tree: bool,
}

impl LocalOptions {
    pub(crate) fn run_options(&self) -> RunOptions {
        RunOptions {
            detect_ms: self.detect_ms,
            state: self.state.clone(),
            snapshot: (!self.hosts.is_empty()).then(|| self.snapshot.options.for_hosts()),
            is_json: self.json,
            is_child: self.tree,
        }
    }

    /// Returns the directory given by `--state` or the environment.
    pub(crate) fn state(&self) -> Option<&Path> {
        self.state.as_deref()
    }

    pub(crate) fn is_insecure(&self) -> bool {
        self.insecure
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Forwards these options to a child run.
    pub(crate) fn forward_to(&self, command: &mut std::process::Command) {
        command.args(self.detect_ms.map(|ms| format!("--detect-ms={ms}")));
        if let Some(state) = &self.state {
            command.arg("--state").arg(state);
        }
    }

    /// Whether another command started this run.
    pub(crate) fn is_child(&self) -> bool {
        self.tree
    }

    pub(crate) fn task_options(&self) -> TaskOptions {
        TaskOptions {
            state: self.state.clone(),
            hosts: self.hosts.clone(),
            exports: self.export.clone(),
            join_timeout: DEFAULT_JOIN_TIMEOUT,
            requeues: false,
            is_insecure: self.insecure,
        }
    }

    /// Returns the parent of the directories of runs with checkpoints, or of those without.
    pub(crate) fn runs_dir(&self, has_managed_state: bool) -> Result<PathBuf, Failure> {
        runs_dir(self.state(), has_managed_state)
    }
}

/// Runs a job until it finishes, and prints its progress.
pub(crate) async fn run(job: LocalJob<'_>) -> Outcome {
    let reporter = reporter(&job);
    let _above_bar = AboveBar::new(reporter.bar().clone());
    Box::pin(job.run(Box::new(reporter))).await
}

fn reporter(job: &LocalJob<'_>) -> Reporter {
    let format = if job.options.is_json {
        OutputFormat::Json
    } else if job.request.job.is_program() {
        OutputFormat::beside_stdout()
    } else {
        OutputFormat::for_stderr()
    };
    let data = DataSpec::from_table(job.request.job.spec.table()).ok();
    let data = data.filter(|data| data.objective == Objective::Classification);
    let mut formatter = match job.request.job.spec.kind() {
        JobKind::Script => EventFormatter::for_program(),
        JobKind::Run | JobKind::Groups => EventFormatter::for_attached_program(),
        JobKind::BuiltIn => EventFormatter::with_classes(data.map_or(0, |data| data.num_classes)),
    };
    let command = job.request.job.spec.table().strings(keys::program::COMMAND);
    formatter.is_help_request = command.is_ok_and(|words| words.iter().any(|it| it == "--help"));
    formatter.resume_advice = job.request.branch.as_ref().map(|it| it.resume_advice());
    let default_state = std::env::var_os("MUSTER_STATE").map(PathBuf::from);
    if let Some(state) = job
        .options
        .state
        .as_deref()
        .filter(|it| Some(*it) != default_state.as_deref())
    {
        formatter.locator_options = format!(" --state {}", shell_quote(&state.to_string_lossy()));
    }
    let has_key = |key| job.request.job.spec.table().get(key).is_some();
    Reporter::new(
        format,
        formatter
            .throttled(has_key(keys::train::BEST.path()) || has_key(keys::train::PATIENCE.path())),
    )
}
