//! Setup and teardown of a validated job on this machine. Setup locks the job's directory and
//! handles any previous run. Teardown stops the child processes. [`super::run`] drives the job in
//! between.

use std::path::{Path, PathBuf};

use clap::Args;
use muster_cluster::Timeouts;
use muster_cluster::job::JobKind;
use muster_data::{DataSpec, Objective};
use muster_program::input::SharedInput;
use muster_program::node::Node;
use muster_proto::event::EventKind;

use super::gpu_pool::GpusByTask;
use super::lock::wait_for_removal;
use super::output::{Output, RankFilter};
use super::past_runs;
use super::pinned_code::PinnedCode;
use super::previous_run::PreviousRun;
use super::revision::{self, Revision};
use super::run::Run;
use crate::arguments::state_folder;
use crate::failure::{Failure, Outcome};
use crate::jobfile::JobRequest;
use crate::jobfile::snapshot::SnapshotOptions;
use crate::local::tasks::{DEFAULT_JOIN_TIMEOUT, Rendezvous, TaskOptions};
use crate::local::{
    OUTPUT_TIMEOUT, SHUTDOWN_TIMEOUT, Signals, Supervisor, lock, previous_group_size,
};
use crate::project::claim::Claim;
use crate::render::output::{eprint_line, shell_quote};
use crate::render::report::{EventFormatter, OutputFormat, Reporter};
use crate::review::warn_if_untrained;

pub(crate) const MAX_DETECT_MS: u64 = 20_000;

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
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Further environment variables to pass to the --hosts. Those of Python, PyTorch, NCCL,
    /// Hugging Face, OpenTelemetry and Muster are always passed
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "hosts")]
    export: Vec<String>,
    #[command(flatten)]
    snapshot: SnapshotOptions,
    /// Print only events, one JSON object per line
    #[arg(long)]
    json: bool,
    /// Exit when standard input is closed (for runs started by another command)
    #[arg(long, hide = true)]
    tree: bool,
}

impl LocalOptions {
    /// Returns the options of a run without other hosts.
    pub(crate) fn for_this_machine(
        state: Option<PathBuf>,
        detect_ms: Option<u64>,
        snapshot: SnapshotOptions,
        json: bool,
    ) -> Self {
        Self {
            detect_ms,
            state,
            hosts: Vec::new(),
            export: Vec::new(),
            snapshot,
            json,
            tree: false,
        }
    }

    /// Returns the directory given by `--state` or the environment.
    pub(crate) fn state(&self) -> Option<&Path> {
        self.state.as_deref()
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Returns the heartbeat timeout for a run with `num_ranks` ranks on this machine. With a fixed
    /// default, the heartbeats of hundreds of ranks would leave a few CPUs no time for training.
    fn detect_ms(&self, num_ranks: u32) -> u64 {
        let num_cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let factor = u64::from(num_ranks).div_ceil(16 * num_cpus as u64).max(1);
        let default = MAX_DETECT_MS.min(factor * Timeouts::default().detect_ms);
        self.detect_ms.unwrap_or(default)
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
        }
    }

    /// Returns the parent of all job state directories. Programs that manage their own checkpoints
    /// (`has_managed_state` is false) use a separate parent. Their state directories are cleared on every
    /// run, and this must not delete the saved state of a training job with the same name.
    pub(crate) fn runs_dir(&self, has_managed_state: bool) -> Result<PathBuf, Failure> {
        let folder = state_folder(self.state.as_deref())?;
        Ok(folder.join(if has_managed_state { "train" } else { "run" }))
    }
}

/// A job and its local resource allocation.
pub(crate) struct LocalJob<'a> {
    pub(crate) request: JobRequest,
    pub(crate) options: LocalOptions,
    /// The option that renames the job, for use in messages.
    pub(crate) name_option: &'static str,
    /// The number of local processes, including spares. Each has its own worker.
    pub(crate) workers: u32,
    /// The GPU of each worker, or empty if the ranks run on the CPU.
    pub(crate) gpus: Vec<u32>,
    /// The GPUs of the other tasks of a multi-machine run. If empty, they offer all of theirs.
    pub(crate) task_gpus: GpusByTask,
    pub(crate) shares_gpus: bool,
    /// The number of compute threads per rank.
    pub(crate) threads: usize,
    /// The number of coordinators. `None` means as many as in the last run, or 1 for a first run.
    pub(crate) coordinators: Option<u32>,
    /// The ranks whose program output is shown.
    pub(crate) filter: RankFilter,
    /// The settings that `muster run` passes to this machine's ranks.
    pub(crate) node: Option<Node>,
    /// Warnings for the user, one line each.
    pub(crate) warnings: Vec<String>,
    /// The connection to the other machines of a multi-machine run.
    pub(crate) rendezvous: Option<&'a Rendezvous>,
}

impl LocalJob<'_> {
    /// Runs the job until it finishes, then stops all child processes.
    pub(crate) async fn run(mut self) -> Outcome {
        if self.options.tree {
            muster_rank::exit_with_tree_root()?;
        }
        self.request.snapshot = (!self.options.hosts.is_empty()).then_some(self.options.snapshot);
        let request = &self.request;
        let num_machines = self.rendezvous.map_or(1, |it| it.num_tasks);
        super::requests::check(request.job.spec.resources(), self.workers, num_machines)
            .map_err(Failure::bad_input)?;
        let has_managed_state = !request.job.spec.is_script();
        let folder = self.options.runs_dir(has_managed_state)?;
        let folder = folder.join(request.job.spec.name.to_string());
        let checkpoints = request.job.spec.checkpoint.folder.clone();
        let checkpoints = checkpoints.unwrap_or_else(|| folder.join("checkpoints"));
        muster_job::check_checkpoint_folder(&checkpoints)?;
        let extra_hint = format!(", or another name with {}", self.name_option);
        let lock = lock(&folder, &extra_hint)?;
        if has_managed_state {
            // A killed `--fresh` may have left the project's record with the previous run.
            PreviousRun::load_backup(&folder)?;
            revision::check_project(request, &folder, self.name_option)?;
        }

        let mut signals = Signals::new()?;
        for warning in &self.warnings {
            eprint_line(&format!("warning: {warning}"));
        }
        let reporter = self.reporter();
        let (num_coordinators, previous) = self.load_previous_run(&folder)?;
        // An existing run changes its project only once the command has passed its review.
        if Claim::read(&folder).is_none() {
            revision::claim(request, &folder);
        }
        if request.is_fresh && previous.is_some() {
            reporter.print_message(
                "starting over; the previous run is kept until this one has a checkpoint",
            );
        }
        let mut supervisor = Supervisor::new(if self.shows_output() {
            OUTPUT_TIMEOUT
        } else {
            SHUTDOWN_TIMEOUT
        })?;
        let state = state_folder(self.options.state())?;
        let sources = has_managed_state.then(|| request.read_sources(Some(&state)));
        let sources = sources.flatten();
        // With --hosts, the job's own snapshot has this effect.
        let is_pinned = sources.is_some() && request.snapshot.is_none();
        let pinned = is_pinned.then(|| PinnedCode::create(&folder)).transpose()?;
        let node = match &pinned {
            Some(pinned) => pinned.add_to(self.node.clone(), &request.job.spec),
            None => self.node.clone(),
        };
        let mut run = Run {
            request,
            folder: &folder,
            checkpoints: has_managed_state.then_some(&checkpoints),
            served_checkpoints: None,
            node: node.as_ref(),
            input: self.shared_input()?,
            workers: self.workers,
            gpus: &self.gpus,
            task_gpus: &self.task_gpus,
            shares_gpus: self.shares_gpus,
            detect_ms: self.options.detect_ms(self.workers),
            coordinators: self.coordinators.unwrap_or(num_coordinators),
            rendezvous: self.rendezvous,
            threads: self.threads,
            output: self.output(&reporter),
            reporter,
            final_event: None,
            failure: None,
            previous,
            cleanup_task: None,
            sources,
            pinned: pinned.as_ref(),
            revision: Revision::default(),
            untrained: None,
            has_completed_step: false,
            is_force_stopped: false,
        };
        let bar = run.reporter.bar().clone();
        let finished = async {
            let outcome = run.run_to_completion(&mut supervisor, &mut signals).await;
            bar.hide_until(f64::INFINITY);
            tear_down(supervisor, run, &mut signals, outcome).await
        };
        tokio::select! {
            outcome = Box::pin(finished) => outcome,
            // The children cannot shut down without their files, and are killed instead.
            failure = wait_for_removal(&folder, &lock) => Err(failure),
        }
    }

    fn shows_output(&self) -> bool {
        self.request.job.is_program() && !self.options.json
    }

    fn output(&self, reporter: &Reporter) -> Option<Output> {
        // With one launcher per node, each prints the output of its own ranks.
        let prefix = self.rendezvous.map(|rendezvous| &rendezvous.worker_prefix);
        let filter = RankFilter {
            node: prefix.cloned().flatten(),
            ..self.filter.clone()
        };
        let has_many_ranks = self.request.job.spec.workers.max > 1;
        self.shows_output()
            .then(|| Output::new(has_many_ranks, filter, reporter.bar().clone()))
    }

    /// Shares standard input with a program, unless its first rank may be on another machine.
    fn shared_input(&self) -> std::io::Result<Option<SharedInput>> {
        if self.request.job.is_program() && self.rendezvous.is_none() && !self.options.tree {
            SharedInput::new()
        } else {
            Ok(None)
        }
    }

    fn reporter(&self) -> Reporter {
        let format = if self.options.json {
            OutputFormat::Json
        } else if self.request.job.is_program() {
            OutputFormat::beside_stdout()
        } else {
            OutputFormat::for_stderr()
        };
        let data = DataSpec::from_table(self.request.job.spec.table()).ok();
        let data = data.filter(|data| data.objective == Objective::Classification);
        let mut formatter = match self.request.job.spec.kind() {
            JobKind::Script => EventFormatter::for_program(),
            JobKind::Run | JobKind::Groups => EventFormatter::for_attached_program(),
            JobKind::BuiltIn => {
                EventFormatter::with_classes(data.map_or(0, |data| data.num_classes))
            }
        };
        formatter.resume_advice = self.request.branch.as_ref().map(|it| it.resume_advice());
        let default_state = std::env::var_os("MUSTER_STATE").map(PathBuf::from);
        if let Some(state) = self
            .options
            .state()
            .filter(|it| Some(*it) != default_state.as_deref())
        {
            formatter.locator_options =
                format!(" --state {}", shell_quote(&state.to_string_lossy()));
        }
        let has_key = |key| self.request.job.spec.table().get(key).is_some();
        Reporter::new(
            format,
            formatter.throttled(has_key("train.best") || has_key("train.patience")),
        )
    }

    /// Returns the number of coordinators in the last run, and the backup of the previous run, if
    /// any.
    fn load_previous_run(&self, folder: &Path) -> Result<(u32, Option<PreviousRun>), Failure> {
        if self.request.job.spec.is_script() {
            let num_coordinators = previous_group_size(folder);
            // The program manages its own checkpoints, so the previous run is not needed.
            PreviousRun::discard(folder)?;
            return Ok((num_coordinators, None));
        }
        if self.request.is_fresh {
            return Ok((previous_group_size(folder), PreviousRun::back_up(folder)?));
        }
        // Restore first: the restored run may have had a different number of coordinators.
        let previous = PreviousRun::load_backup(folder)?;
        Ok((previous_group_size(folder), previous))
    }
}

/// Deletes the run in a directory if it has never made a step, and restores one that it replaced.
pub(crate) fn discard_if_untrained(folder: &Path) {
    if let Ok(_lock) = lock(folder, "")
        && matches!(PreviousRun::load_backup(folder), Ok(None))
        && past_runs::has_never_trained(folder)
        && let Err(failure) = PreviousRun::discard(folder)
    {
        tracing::warn!("{}", failure.text);
    }
}

/// Stops the children of a run that ended with `outcome`. A second stop request cuts this short.
async fn tear_down(
    mut supervisor: Supervisor,
    mut run: Run<'_>,
    signals: &mut Signals,
    outcome: Outcome,
) -> Outcome {
    if run.is_force_stopped {
        // After a second stop request, do not wait. The children are killed when this process
        // exits.
        return outcome;
    }
    if let Some(rendezvous) = run.rendezvous {
        // Stop remote workers before the coordinators, so that their final reports are recorded.
        tokio::select! {
            () = rendezvous.finish(&outcome) => {}
            () = signals.wait_for_immediate() => return outcome,
        }
    }
    if let Some(output) = run.output.take() {
        // Once all workers have exited, the coordinator has every line of rank output.
        let shown_error = tokio::select! {
            () = supervisor.shutdown_workers() => output.finish(run.failure.clone()).await,
            () = signals.wait_for_immediate() => return outcome,
        };
        if let Some((mut event, json)) = run.final_event.take() {
            // The summary of a torchrun script goes to another stream, and so keeps the error.
            if let Some(error) = shown_error.filter(|_| run.checkpoints.is_some())
                && let EventKind::Finished { reason, .. } = &mut event.what
            {
                *reason = reason.replacen(&format!(": {error}"), "", 1);
            }
            run.reporter.event(&event, &json);
        }
    }
    if let Some(view) = &run.untrained {
        warn_if_untrained(view);
    }
    tokio::select! {
        () = supervisor.shutdown() => {}
        () = signals.wait_for_immediate() => return outcome,
    }
    if let Some(task) = run.cleanup_task.take() {
        // The task logs its own errors, and the next run removes any leftovers.
        tokio::select! {
            _ = task => {}
            () = signals.wait_for_immediate() => {}
        }
    }
    if let Some(previous) = run
        .previous
        .take_if(|_| run.request.is_fresh && !run.has_completed_step)
    {
        previous.restore()?;
        run.reporter
            .print_message("no step was completed; restored the previous run");
    }
    outcome
}
