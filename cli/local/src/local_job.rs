//! Setup and teardown of a validated job on this machine. Setup locks the job's directory and
//! handles any previous run. Teardown stops the child processes. `run` drives the job in
//! between.

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_cluster::Timeouts;
use muster_program::input::SharedInput;
use muster_program::node::Node;
use muster_proto::event::EventKind;
use muster_runs::failure::{Failure, Outcome};
use muster_runs::lock::{lock, wait_for_removal};
use muster_runs::notice::WarningKind;
use muster_runs::project::claim::Claim;
use muster_runs::request::JobRequest;
use muster_runs::request::snapshot::SnapshotOptions;
use muster_runs::review::warn_if_untrained;
use muster_runs::state::{runs_dir, state_folder};
use muster_runs::{last_command, notice, past_runs};

use crate::coordinator_group::previous_group_size;
use crate::gpu_pool::GpusByTask;
use crate::output::{Output, RankFilter};
use crate::previous_run::{OwnProgress, PreviousRun};
use crate::reporter::Reporter;
use crate::revision::{self, Revision};
use crate::run::Run;
use crate::signals::Signals;
use crate::supervisor::{OUTPUT_TIMEOUT, SHUTDOWN_TIMEOUT, Supervisor};
use crate::tasks::Rendezvous;

pub const MAX_DETECT_MS: u64 = 20_000;

/// The user's options for a run on this machine.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The heartbeat timeout, if the user has chosen one.
    pub detect_ms: Option<u64>,
    /// The state directory, if the user has chosen one.
    pub state: Option<PathBuf>,
    /// Set if the job's code and data are sent to other hosts.
    pub snapshot: Option<SnapshotOptions>,
    /// Whether only events are shown, without the program's output.
    pub is_json: bool,
    /// Whether another command started this run, which then exits when its standard input closes.
    pub is_child: bool,
}

impl RunOptions {
    /// Returns the heartbeat timeout for a run with `num_ranks` ranks on this machine. With a fixed
    /// default, the heartbeats of hundreds of ranks would leave a few CPUs no time for training.
    fn detect_ms(&self, num_ranks: u32) -> u64 {
        let factor = u64::from(timeout_factor(num_ranks));
        let default = MAX_DETECT_MS.min(factor * Timeouts::default().detect_ms);
        self.detect_ms.unwrap_or(default)
    }
}

/// Returns the factor by which timeouts grow if there are more than 16 ranks per CPU.
fn timeout_factor(num_ranks: u32) -> u32 {
    let num_cpus = std::thread::available_parallelism().map_or(1, usize::from);
    num_ranks.div_ceil(16 * num_cpus as u32).max(1)
}

/// A job and its local resource allocation.
#[derive(Debug)]
pub struct LocalJob<'a> {
    pub request: JobRequest,
    pub options: RunOptions,
    /// The option that renames the job, for use in messages.
    pub name_option: &'static str,
    /// The number of local processes, including spares. Each has its own worker, except in a run of
    /// hundreds.
    pub workers: u32,
    /// The GPU of each worker, or empty if the ranks run on the CPU.
    pub gpus: Vec<u32>,
    /// The GPUs of the other tasks of a multi-machine run. If empty, they offer all of theirs.
    pub task_gpus: GpusByTask,
    pub shares_gpus: bool,
    /// The number of compute threads per rank.
    pub threads: usize,
    /// The number of coordinators. `None` means as many as in the last run, or 1 for a first run.
    pub coordinators: Option<u32>,
    /// The ranks whose program output is shown.
    pub filter: RankFilter,
    /// The settings that `muster run` passes to this machine's ranks.
    pub node: Option<Node>,
    /// Warnings that the job gets fewer ranks or slower devices than it could use, one line each.
    pub warnings: Vec<String>,
    /// The connection to the other machines of a multi-machine run.
    pub rendezvous: Option<&'a Rendezvous>,
}

impl LocalJob<'_> {
    /// Runs the job until it finishes, then stops all child processes.
    ///
    /// # Errors
    /// Returns an error if the job cannot be started or followed. A job that fails only has a
    /// nonzero exit code.
    pub async fn run(mut self, reporter: Box<dyn Reporter>) -> Outcome {
        if self.options.is_child {
            muster_rank::exit_with_tree_root()?;
        }
        self.request.snapshot = self.options.snapshot;
        let request = &self.request;
        let num_machines = self.rendezvous.map_or(1, |it| it.num_tasks);
        crate::requests::check(request.job.spec.resources(), self.workers, num_machines)
            .map_err(Failure::bad_input)?;
        let has_managed_state = !request.job.spec.is_script();
        let folder = runs_dir(self.options.state.as_deref(), has_managed_state)?;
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
        crate::suspension::explain_ctrl_z()?;
        for warning in &self.warnings {
            notice::warn(WarningKind::Speed, warning);
        }
        let (num_coordinators, previous) = self.load_previous_run(&folder)?;
        if let Some(node) = self.node.as_ref().filter(|_| has_managed_state) {
            last_command::record_program(&folder, &node.command);
        }
        // An existing run changes its project only once the command has passed its review.
        if Claim::read(&folder).is_none() {
            revision::claim(request, &folder);
        }
        if request.is_fresh && previous.is_some() {
            reporter
                .message("starting over; the previous run is kept until this one completes or has a periodic checkpoint");
        }
        let mut supervisor = Supervisor::new(self.shutdown_timeout())?;
        let state = state_folder(self.options.state.as_deref())?;
        let sources = has_managed_state.then(|| request.read_sources(Some(&state)));
        let sources = sources.flatten();
        let mut run = Run {
            request,
            folder: &folder,
            checkpoints: has_managed_state.then_some(&checkpoints),
            served_checkpoints: None,
            node: self.node.as_ref(),
            input: self.shared_input()?,
            workers: self.workers,
            gpus: &self.gpus,
            task_gpus: &self.task_gpus,
            shares_gpus: self.shares_gpus,
            detect_ms: self.options.detect_ms(self.workers),
            coordinators: self.coordinators.unwrap_or(num_coordinators),
            rendezvous: self.rendezvous,
            threads: self.threads,
            output: self.output(),
            reporter,
            final_event: None,
            failure: None,
            previous,
            own_progress: OwnProgress::default(),
            cleanup_task: None,
            sources,
            revision: Revision::default(),
            untrained: None,
            has_completed_step: false,
            is_force_stopped: false,
        };
        let finished = async {
            let outcome = run.run_to_completion(&mut supervisor, &mut signals).await;
            run.reporter.end_progress();
            tear_down(supervisor, run, &mut signals, outcome).await
        };
        tokio::select! {
            outcome = Box::pin(finished) => outcome,
            // The children cannot shut down without their files, and are killed instead.
            failure = wait_for_removal(&folder, &lock) => Err(failure),
        }
    }

    fn shutdown_timeout(&self) -> Duration {
        let timeout = SHUTDOWN_TIMEOUT * timeout_factor(self.workers);
        if self.request.job.is_program() {
            timeout.max(OUTPUT_TIMEOUT)
        } else {
            timeout
        }
    }

    fn shows_output(&self) -> bool {
        self.request.job.is_program() && !self.options.is_json
    }

    fn output(&self) -> Option<Output> {
        // With one launcher per node, each prints the output of its own ranks.
        let prefix = self.rendezvous.map(|rendezvous| &rendezvous.worker_prefix);
        let filter = RankFilter {
            node: prefix.cloned().flatten(),
            ..self.filter.clone()
        };
        let has_many_ranks = self.request.job.spec.workers.max > 1;
        self.shows_output()
            .then(|| Output::new(has_many_ranks, filter))
    }

    /// Shares standard input with a program, unless its first rank may be on another machine.
    fn shared_input(&self) -> std::io::Result<Option<SharedInput>> {
        if self.request.job.is_program() && self.rendezvous.is_none() && !self.options.is_child {
            SharedInput::new()
        } else {
            Ok(None)
        }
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

/// Restores the run in a directory, if a `--fresh` was killed before its first step.
pub fn undo_aborted_restart(folder: &Path) {
    if PreviousRun::is_set_aside(folder)
        && let Ok(_lock) = lock(folder, "")
    {
        // The run repeats this, and reports any error.
        let _ = PreviousRun::load_backup(folder);
    }
}

/// Deletes the run in a directory if it has never made a step, and restores one that it replaced.
pub fn discard_if_untrained(folder: &Path) {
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
    if let Some(view) = run
        .untrained
        .as_ref()
        .filter(|_| !run.revision.changes.has_warned)
    {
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
            .message("no step was completed; restored the previous run");
    }
    if let Some(folder) = run
        .previous
        .as_ref()
        .and_then(PreviousRun::kept_checkpoints)
    {
        let folder = folder.display();
        let text = format!("the checkpoints from before --fresh are kept in {folder}");
        run.reporter.message(&text);
    }
    outcome
}
