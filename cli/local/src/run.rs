//! Drives one local run: starts the cluster, submits the job, reports its events and forwards stop
//! requests. The supervisor restarts any child process that exits.

mod cluster;
mod finished;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use muster_client::local_clusters::announce_for;
use muster_client::{Client, Error};
use muster_program::input::SharedInput;
use muster_program::node::Node;
use muster_program::snapshot::ARCHIVE_INPUT;
use muster_proto::event::{Event, EventKind};
use muster_proto::{JobState, v1};
use muster_runs::failure::{Failure, INTERRUPTED, Outcome, exit_code_for_state};
use muster_runs::notice::WarningKind;
use muster_runs::outputs::{download_from_hosts, report_location_on_hosts};
use muster_runs::request::{JobRequest, inputs};
use muster_runs::review::Action;
use muster_runs::settings::record_settings;
use muster_runs::sources::Sources;
use muster_runs::stored_run::StoredRun;
use muster_runs::{last_command, notice};
use tokio::task::JoinHandle;

use crate::disk_reporter::DiskReporter;
use crate::followed_job::FollowedJob;
use crate::gpu_faults::wait_for_gpu_shortage;
use crate::gpu_pool::GpusByTask;
use crate::output::{JobFailure, Output};
use crate::previous_run::{OwnProgress, PreviousRun};
use crate::queue_reporter::spawn_queue_reporter;
use crate::reporter::Reporter;
use crate::rescued_state;
use crate::revision::Revision;
use crate::signals::{Signals, StopRequest};
use crate::supervisor::Supervisor;
use crate::tasks::{Rendezvous, ServedCheckpoints};
use crate::unsaved_steps::UnsavedSteps;

/// The file in the job's directory that a program creates if it displays its own progress. It
/// has the word `validation` if the program displays those metrics too.
const PROGRESS_FILE: &str = "own-progress";

/// The state of one local run of a job.
pub(crate) struct Run<'a> {
    pub(crate) request: &'a JobRequest,
    pub(crate) folder: &'a Path,
    /// The directory for checkpoints, if Muster writes them.
    pub(crate) checkpoints: Option<&'a Path>,
    /// The server that gives the other machines access to the checkpoint directory, once started.
    pub(crate) served_checkpoints: Option<ServedCheckpoints>,
    /// The settings that `muster run` passes to this machine's ranks.
    pub(crate) node: Option<&'a Node>,
    /// This command's standard input, if the first rank may read it.
    pub(crate) input: Option<SharedInput>,
    pub(crate) workers: u32,
    /// The GPU of each worker, or empty if the ranks run on the CPU.
    pub(crate) gpus: &'a [u32],
    /// The GPUs of the other tasks of a multi-machine run. If empty, they offer all of theirs.
    pub(crate) task_gpus: &'a GpusByTask,
    /// Whether several workers share one GPU.
    pub(crate) shares_gpus: bool,
    /// The heartbeat timeout after which the other ranks continue without an unresponsive rank.
    pub(crate) detect_ms: u64,
    pub(crate) coordinators: u32,
    /// The connection to the other machines of a multi-machine run, which also run workers.
    pub(crate) rendezvous: Option<&'a Rendezvous>,
    /// The number of compute threads per rank.
    pub(crate) threads: usize,
    pub(crate) reporter: Box<dyn Reporter>,
    /// The output of a program's ranks, if it is shown.
    pub(crate) output: Option<Output>,
    /// The job's final event, held back until the program's last line of output is printed.
    pub(crate) final_event: Option<(Event, String)>,
    /// Set once the job has failed.
    pub(crate) failure: Option<JobFailure>,
    /// The backup of the previous run. It is kept until `own_progress` can replace it.
    pub(crate) previous: Option<PreviousRun>,
    pub(crate) own_progress: OwnProgress,
    /// The task that deletes the previous run.
    pub(crate) cleanup_task: Option<JoinHandle<()>>,
    /// The program's files, until they are part of `revision`.
    pub(crate) sources: Option<Sources>,
    pub(crate) revision: Revision,
    /// The job, if it has ended without a step in this run.
    pub(crate) untrained: Option<v1::JobView>,
    pub(crate) has_completed_step: bool,
    /// Whether this run received a second stop request.
    pub(crate) is_force_stopped: bool,
}

impl Run<'_> {
    /// Starts the children, submits the job, and reports its events until the job finishes.
    pub(crate) async fn run_to_completion(
        &mut self,
        supervisor: &mut Supervisor,
        signals: &mut Signals,
    ) -> Outcome {
        let _ = std::fs::remove_file(self.folder.join(PROGRESS_FILE));
        let mut rescued = tokio::select! {
            found = rescued_state::recover(self.request, self.folder, self.checkpoints) => found?,
            _ = signals.next() => return Ok(self.report_early_interrupt()),
        };
        let (join, client, mut workers) = tokio::select! {
            started = self.start_coordinators(supervisor) => started?,
            _ = signals.next() => return Ok(self.report_early_interrupt()),
        };
        let description = format!("train {}", self.request.job.spec.name);
        let _announcement = announce_for(&description, &join, &client);
        let job = self.request.job.spec.name.to_string();
        if let Some((rendezvous, folder)) = self.rendezvous.zip(self.checkpoints) {
            self.served_checkpoints =
                Some(ServedCheckpoints::new(rendezvous.host().await?, folder)?);
        }
        let _queue_reporter = self.rendezvous.map(|_| spawn_queue_reporter(&client, &job));
        let revision = Revision::prepare(self.request, self.sources.take(), &client, self.folder);
        self.revision = tokio::select! {
            prepared = Box::pin(revision) => prepared?,
            _ = signals.next() => return Ok(self.report_early_interrupt()),
        };
        if let Action::Skip { loop_end_s } = self.revision.changes.action {
            return Box::pin(self.repeat_results(&client, &job, loop_end_s)).await;
        }
        let inputs = tokio::select! {
            uploaded = inputs::upload(&client, self.request) => uploaded?,
            _ = signals.next() => return Ok(self.report_early_interrupt()),
        };
        let mut has_workers = false;
        loop {
            let mut submit = v1::Submit {
                // `alone` guarantees that no process of the job is running. That is true until this
                // run starts its workers, because this run holds the directory lock.
                alone: !has_workers,
                inputs: inputs.clone(),
                source: self.revision.source.clone(),
                ..self.request.to_proto()?
            };
            submit.found = rescued.take().or(submit.found);
            let branch = self.request.branch.as_ref().filter(|_| !has_workers);
            let reply = match branch {
                // A signal waits, so that the user learns whether the job has changed.
                Some(branch) => Box::pin(branch.submit(&client, submit, [].into())).await?,
                None => tokio::select! {
                    reply = client.submit(submit) => reply?,
                    Some(failure) = supervisor.failure_rx.recv() => return Err(failure),
                    _ = signals.next() => return Ok(self.report_early_interrupt()),
                },
            };
            if branch.is_some_and(|branch| branch.is_held) {
                return Ok(ExitCode::SUCCESS);
            }
            self.request.report_kept_skips(&client, &reply).await;
            if reply.step > 0 && !has_workers {
                self.revision
                    .review_imported(&job, &client, self.folder)
                    .await;
            }
            let mut unsaved = UnsavedSteps::start_at(reply.step);
            let first_event = match reply.status() {
                v1::SubmitStatus::AlreadyFinished => {
                    self.revision.changes.warn_unused(&job);
                    if inputs.contains_key(ARCHIVE_INPUT) {
                        report_location_on_hosts(&job);
                    }
                    return self
                        .report_already_finished(&client, &job, reply.first_event)
                        .await;
                }
                v1::SubmitStatus::AlreadyRunning => {
                    // An earlier run of this command was killed. Skip the events that it already
                    // reported.
                    self.reporter.message(&format!(
                        "job {job} was still running when the last run exited"
                    ));
                    let running = client.job(&job).await?;
                    // The leader ends the job at once if that run had asked it to stop.
                    let state = JobState::parse(&client.job(&job).await?.state);
                    if state.is_some_and(JobState::has_ended) {
                        continue;
                    }
                    let last_saved = running.last_checkpoint.map_or(0, |last| last.step);
                    unsaved = UnsavedSteps::start_at(last_saved);
                    running.num_events
                }
                _ => reply.first_event,
            };
            if let Some(output) = &mut self.output {
                output.follow(&client, &job).await;
            }
            if !has_workers {
                if let Some(rendezvous) = self.rendezvous {
                    rendezvous.send_worker_settings(self.worker_settings(&join), &client);
                }
                for worker in workers.drain(..) {
                    supervisor.start_worker(worker)?;
                }
                has_workers = true;
                if self.output.is_some() && self.checkpoints.is_some() {
                    self.reporter.activity(&format!("starting job {job}"));
                }
            }
            let followed = FollowedJob {
                job: &job,
                events: client.events(&job, first_event, true),
                client: &client,
                stop_requested: false,
                unsaved,
            };
            let outcome = self.follow(followed, supervisor, signals).await?;
            let Some((state, stop_requested)) = outcome else {
                return Ok(ExitCode::from(INTERRUPTED));
            };
            // The stop request came from an earlier run, which was killed before the job stopped.
            // Resubmit the job, because the current run should continue. A job with a time limit
            // is always queued again, so its interruption belongs to this run.
            let has_time_limit = self.request.job.spec.queue.time_limit_ms.is_some();
            if state == JobState::Interrupted && !stop_requested && !has_time_limit {
                continue;
            }
            if !self.has_completed_step {
                self.revision.discard_unless_trained(&job, &client).await;
                self.untrained = client.job(&job).await.ok();
            }
            if inputs.contains_key(ARCHIVE_INPUT) {
                // The hosts' workers exit with this run.
                download_unless_interrupted(&client, &job, signals).await;
            }
            if self.checkpoints.is_none() {
                Box::pin(record_settings(&StoredRun::new(&job, self.folder), &client)).await;
            }
            return Ok(self.exit_code(&state));
        }
    }

    /// Reports events until the job finishes. Returns its final state and whether this run
    /// requested the stop, or `None` after a second stop request.
    async fn follow(
        &mut self,
        mut followed: FollowedJob<'_>,
        supervisor: &mut Supervisor,
        signals: &mut Signals,
    ) -> Result<Option<(String, bool)>, Failure> {
        let min = self.request.job.spec.workers.min;
        let mut gpu_shortage = std::pin::pin!(wait_for_gpu_shortage(followed.client.clone(), min));
        let mut shortage_message = None;
        let disk = DiskReporter::spawn(self.folder);
        loop {
            tokio::select! {
                record = followed.events.next() => {
                    if matches!(record, Err(Error::NoAnswer { .. })) && disk.was_full() {
                        // The coordinator is waiting for space.
                        continue;
                    }
                    let Some(record) = record? else { continue };
                    let event: Event = serde_json::from_str(&record.json)
                        .map_err(|error| Failure::failed(format!("invalid event: {error}")))?;
                    if matches!(event.what, EventKind::Step { .. }) && !self.has_completed_step {
                        self.on_first_step();
                    }
                    followed.unsaved.record(&event.what);
                    let is_last = self.output.is_some() && matches!(event.what, EventKind::Finished { .. });
                    if is_last {
                        self.final_event = Some((event.clone(), record.json));
                    } else {
                        self.reporter.event(&event, &record.json);
                    }
                    if let Some(path) = self.own_progress.record(&event.what) {
                        self.remove_previous(path);
                    }
                    match event.what {
                        EventKind::Unwritten { out_of_space: true, .. } => self.report_disk_space_hint(),
                        EventKind::Finished { state, failed_rank, exit_code, reason, .. } => {
                            let failure = JobFailure { reason: reason.clone(), rank: failed_rank, exit_code };
                            self.failure = (state == JobState::Failed || exit_code.is_some()).then_some(failure);
                            if let Some((rendezvous, _)) = self.rendezvous.zip(self.failure.as_ref()) {
                                rendezvous.send_error(&reason);
                            }
                            if let Some(message) = shortage_message.filter(|_| state != JobState::Completed) {
                                return Err(Failure::failed(message));
                            }
                            return Ok(Some((state, followed.stop_requested)));
                        }
                        _ => {}
                    }
                }
                Some(failure) = supervisor.failure_rx.recv() => return Err(failure),
                message = &mut gpu_shortage, if !self.gpus.is_empty() && shortage_message.is_none() => {
                    if self.checkpoints.is_none() {
                        return Err(Failure::failed(message));
                    }
                    // The remaining ranks, if any, save a checkpoint first.
                    shortage_message = Some(message);
                    followed.request_stop(v1::StopReason::Interrupted);
                }
                request = signals.next() => {
                    if request == StopRequest::Immediate {
                        self.is_force_stopped = true;
                        if self.checkpoints.is_some() {
                            self.reporter.message(&followed.unsaved.stopped_message());
                        }
                        return Ok(None);
                    }
                    self.reporter.message(&match self.checkpoints {
                        Some(_) => followed.unsaved.stopping_message(),
                        None => "stopping the program; press Ctrl-C again to stop immediately".to_owned(),
                    });
                    followed.request_stop(signals.stop_reason());
                }
            }
        }
    }

    fn on_first_step(&mut self) {
        self.has_completed_step = true;
        if let Some(node) = self.node {
            last_command::record_devices(self.folder, node.hides_gpus);
        }
        if let Ok(text) = std::fs::read_to_string(self.folder.join(PROGRESS_FILE)) {
            self.reporter.hide_progress(text.contains("validation"));
        }
    }

    /// Deletes the previous run, if any. `path` is the current run's checkpoint directory.
    fn remove_previous(&mut self, path: PathBuf) {
        if let Some(previous) = self.previous.take() {
            // Deleting many gigabytes must not delay event reporting.
            let remove = move || previous.remove(&path);
            self.cleanup_task = Some(tokio::task::spawn_blocking(remove));
        }
    }

    /// Reports how to free disk space after a checkpoint failed on a full disk. The previous run
    /// takes up space and is deleted only after a checkpoint succeeds.
    fn report_disk_space_hint(&self) {
        let previous = self.previous.as_ref().filter(|_| self.has_completed_step);
        if let Some(text) = previous.and_then(PreviousRun::disk_space_hint) {
            self.reporter.message(&text);
        }
    }

    fn report_early_interrupt(&self) -> ExitCode {
        self.reporter
            .message("stopped before the first step; nothing was lost");
        ExitCode::from(INTERRUPTED)
    }

    /// Returns the exit code of the program that failed, or else the code for the job's state.
    fn exit_code(&self, state: &str) -> ExitCode {
        let program_code = self.failure.as_ref().and_then(|failure| failure.exit_code);
        // Do not pass on exit code 130. A batch script would mistake it for an interruption and
        // requeue the run.
        let program_code = program_code.filter(|code| *code != INTERRUPTED);
        program_code.map_or_else(|| exit_code_for_state(state), ExitCode::from)
    }
}

/// Downloads the job's outputs from the hosts. If a signal arrives first, reports where they are.
async fn download_unless_interrupted(client: &Client, job: &str, signals: &mut Signals) {
    tokio::select! {
        () = download_from_hosts(client, job) => {}
        _ = signals.next() => {
            let text = "the download of the hosts' outputs was interrupted";
            notice::warn(WarningKind::Service, text);
            report_location_on_hosts(job);
        }
    }
}
