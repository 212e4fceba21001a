//! Writes checkpoint files concurrently with training, one snapshot at a time. The final checkpoint
//! of a run is retried until it succeeds, because it is the run's only output.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::job::spec::CheckpointInterval;
use muster_cluster::segments::NUM_SEGMENTS;
use muster_cluster::{Step, error_chain};
use muster_proto::v1;
use muster_trainer::checkpoint::{self, CheckpointError, File, FileKind};
use muster_trainer::{DeviceError, Error, Program, Snapshot, log_warning};
use v1::rank_report::Report;

use crate::control::Control;
use crate::error::{RankError, fatal, rank_error};
use crate::machine::RankMachine;
use crate::process::task::{CheckpointWrite, Contents, Purpose, SnapshotFiles};
use crate::process::{LifecyclePoint, Process, Task, wait_for};
use crate::training_loop::TrainingLoop;

/// The initial and maximum delay before the final checkpoint is retried. The delay doubles after
/// each attempt.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// The time limit for retrying the final checkpoint of a stopped run. A user or a batch scheduler
/// is waiting for the run to exit, and schedulers typically kill it after 30 s.
const STOPPED_RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// The time that a failing rank waits for the coordinator to commit the checkpoint it has written.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The first failed attempt to write the final checkpoint.
#[derive(Clone, Copy, Debug)]
struct WriteFailure {
    since: Duration,
    /// Whether the stop request came before the first failure. A stop request after the failure
    /// means that the user does not want to wait any longer.
    was_stopped: bool,
}

impl WriteFailure {
    /// Returns the time at which a stopped run gives up, if that is in the future.
    fn deadline(self, now: Duration) -> Option<Duration> {
        let deadline = self.since + STOPPED_RETRY_TIMEOUT;
        (self.was_stopped && now < deadline).then_some(deadline)
    }

    fn should_abandon(self, stop: Option<v1::StopReason>, now: Duration) -> bool {
        // The queue stops a job without knowing that a write has failed.
        let may_retry = self.was_stopped || stop == Some(v1::StopReason::Evicted);
        let is_within_limit = may_retry && now.saturating_sub(self.since) < STOPPED_RETRY_TIMEOUT;
        stop.is_some() && !is_within_limit
    }
}

/// The outcome of writing the final checkpoint of a run.
enum FinalWriteOutcome {
    Written,
    /// The process group was closed; the next one will write the checkpoint.
    WorldClosed,
    /// The job was stopped while the checkpoint could not be written.
    Abandoned(String),
}

impl<P: Process> TrainingLoop<P> {
    /// Starts writing `files` in the background. The snapshot is taken only after the previous one
    /// has been written, because holding two would waste memory.
    ///
    /// # Errors
    /// Returns an error if the process group is closed while waiting for the disk, or if the state
    /// cannot be read from its device.
    pub(crate) async fn write(
        &self,
        snapshot: impl FnOnce() -> Result<Snapshot, DeviceError>,
        files: Vec<FileKind>,
        purpose: Purpose,
    ) -> Result<(), RankError> {
        self.process.reach(LifecyclePoint::Snapshot).await;
        wait_for(&self.process, Control::begin_writing).await?;
        let snapshot = snapshot().map_err(|error| fatal(&error))?;
        self.start_write(snapshot, files, purpose)
    }

    fn start_write(
        &self,
        snapshot: Snapshot,
        files: Vec<FileKind>,
        purpose: Purpose,
    ) -> Result<(), RankError> {
        let contents = Contents::Snapshot(SnapshotFiles {
            snapshot,
            files,
            destination: Arc::clone(&self.checkpoints),
        });
        self.process
            .start(Task::Write(CheckpointWrite { contents, purpose }))
    }

    /// Like [`Self::write`], for the files of `segments` in a program's sliced checkpoint.
    pub(crate) async fn write_slices(
        &mut self,
        segments: &[u32],
        has_head: bool,
    ) -> Result<(), RankError> {
        let mut files = Vec::from_iter(has_head.then_some(FileKind::Head));
        files.extend(segments.iter().copied().map(FileKind::Partitioned));
        if files.is_empty() {
            return Ok(());
        }
        self.process.reach(LifecyclePoint::Snapshot).await;
        wait_for(&self.process, Control::begin_writing).await?;
        let program = self.trainer.as_program_mut();
        let program = program.expect("only programs slice their checkpoints");
        let snapshot = match program.sliced_snapshot(segments) {
            Ok(snapshot) => snapshot,
            Err(error) => {
                self.process.update(Control::finish_writing);
                // Only a failed allocation leaves the program running.
                let Error::Device(DeviceError(reason)) = error else {
                    return Err(rank_error(&error));
                };
                let step = self.trainer.step().0;
                let report = Report::CheckpointWriteFailed(v1::CheckpointWriteFailed {
                    step,
                    reason,
                    out_of_space: false,
                });
                self.process
                    .update(|control| control.report_best_effort(report));
                return Ok(());
            }
        };
        self.start_write(snapshot, files, Purpose::Periodic)
    }

    /// Returns the time between checkpoints, unless the interval is a number of steps.
    pub(crate) fn checkpoint_period(&self) -> Option<Duration> {
        match self.spec.checkpoint.interval() {
            CheckpointInterval::Milliseconds(ms) => Some(Duration::from_millis(ms)),
            CheckpointInterval::Steps(_) => None,
        }
    }

    /// Writes a whole checkpoint if `error` is a failure of the user's program that ends the job,
    /// so that the next run repeats no step. The write is attempted only once, so that reporting
    /// the error is not delayed.
    pub(crate) async fn save_before_failing(&self, error: &RankError) {
        let ends_job = matches!(
            error,
            RankError::Program {
                was_killed: false,
                ..
            }
        );
        let is_saved = self.machine(|machine| machine.is_state_committed());
        let program = self.trainer.as_program();
        if !ends_job || is_saved || !program.is_some_and(Program::is_state_intact) {
            return;
        }
        self.machine(RankMachine::begin_save);
        let snapshot = || self.trainer.snapshot();
        let files = FileKind::all(false);
        if self
            .write(snapshot, files, Purpose::BeforeExit)
            .await
            .is_err()
        {
            return;
        }
        self.process
            .wait(|control| control.poll_save_written())
            .await;
        let deadline = self.process.now() + COMMIT_TIMEOUT;
        self.process
            .wait_until(deadline, |control| control.poll_save_finished())
            .await;
    }
}

impl CheckpointWrite {
    fn step(&self) -> u64 {
        match &self.contents {
            Contents::Snapshot(files) => files.snapshot.step().0,
            Contents::Encoded { part, .. } => part.step,
        }
    }

    pub(crate) async fn run<P: Process>(self, process: &P) {
        let step = self.step();
        let purpose = self.purpose;
        if purpose == Purpose::Final {
            if let FinalWriteOutcome::Abandoned(reason) = self.write_final(process).await {
                let message = format!(
                    "cannot write the final checkpoint, of step {step}: {reason}; fix this \
                     and run the job again to resume from the previous checkpoint"
                );
                process.update(|control| control.fail(RankError::Failed(message)));
            }
            drop(self);
        } else if let Err(error) = self.write_once(process).await {
            let reason = error_chain(&error);
            log_warning!(
                Service,
                step,
                reason,
                "skipped a checkpoint that cannot be written"
            );
            if purpose != Purpose::Rescue {
                report_unwritten(process, step, reason, &error);
            }
            if purpose == Purpose::BeforeExit {
                let retry_at = process.now() + INITIAL_BACKOFF;
                process.wait_until(retry_at, |_| None::<()>).await;
                process.update(|control| control.machine().on_save_failed());
            }
        }
        process.update(Control::finish_writing);
    }

    /// Writes the final checkpoint, retrying as needed: the state is intact and has no other copy.
    async fn write_final<P: Process>(&self, process: &P) -> FinalWriteOutcome {
        let step = self.step();
        let mut reported_cause = None;
        let mut backoff = INITIAL_BACKOFF;
        let mut first_failure = None;
        loop {
            let Err(error) = self.write(process).await else {
                return FinalWriteOutcome::Written;
            };
            let reason = error_chain(&error);
            let failure = *first_failure.get_or_insert_with(|| WriteFailure {
                since: process.now(),
                // The stop request may reach this rank through its peers first.
                was_stopped: process
                    .update(|control| control.is_stopped() || control.machine().is_stopping()),
            });
            let may_abandon = !(is_out_of_space(&error) && process.waits_for_disk_space());
            let is_abandoned = || {
                may_abandon
                    && failure.should_abandon(
                        process.update(|control| control.stop_reason()),
                        process.now(),
                    )
            };
            // The whole reason names a temporary file, which differs in each attempt.
            let cause =
                std::error::Error::source(&error).map_or(reason.clone(), ToString::to_string);
            if reported_cause.as_ref() != Some(&cause) && !is_abandoned() {
                log_warning!(
                    Service,
                    step,
                    reason,
                    "cannot write the final checkpoint yet"
                );
                let retry_period = if !may_abandon {
                    "until there is space".to_owned()
                } else if failure.was_stopped {
                    format!("for {} s", STOPPED_RETRY_TIMEOUT.as_secs())
                } else {
                    "until this is fixed or the job is stopped".to_owned()
                };
                let message = format!(
                    "{reason}; this is the final checkpoint, so the run keeps its state and \
                     tries again {retry_period}"
                );
                report_unwritten(process, step, message, &error);
                reported_cause = Some(cause);
            }
            let retry_at = process.now() + backoff;
            loop {
                let now = process.now();
                if now >= retry_at {
                    break;
                }
                let until = failure
                    .deadline(now)
                    .map_or(retry_at, |deadline| deadline.min(retry_at));
                let wait = process.wait_until(until, |control| {
                    if may_abandon && failure.should_abandon(control.stop_reason(), now) {
                        return Some(FinalWriteOutcome::Abandoned(reason.clone()));
                    }
                    control
                        .check()
                        .is_err()
                        .then_some(FinalWriteOutcome::WorldClosed)
                });
                if let Some(outcome) = wait.await {
                    return outcome;
                }
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Makes one attempt, and drops the snapshot as early as possible.
    async fn write_once<P: Process>(mut self, process: &P) -> Result<(), CheckpointError> {
        if let (Purpose::Staged, Contents::Snapshot(files)) = (self.purpose, &self.contents)
            && let Some(staged) = files.stage(process)
        {
            self.contents = staged;
            process.update(Control::on_staged);
        }
        self.write(process).await
    }

    /// Writes the files and reports each one.
    async fn write<P: Process>(&self, process: &P) -> Result<(), CheckpointError> {
        match &self.contents {
            Contents::Snapshot(snapshot) => {
                let part = snapshot.part();
                for content in &snapshot.files {
                    write_file(
                        process,
                        self.purpose,
                        &part,
                        *content,
                        &snapshot.encode(*content),
                    )
                    .await?;
                }
            }
            Contents::Encoded { part, files } => {
                for (content, bytes) in files {
                    write_file(process, self.purpose, part, *content, &bytes[..].into()).await?;
                }
            }
        }
        Ok(())
    }
}

impl SnapshotFiles {
    fn encode(&self, content: FileKind) -> File<'_> {
        checkpoint::encode(&self.snapshot, content, &self.destination.meta)
    }

    /// Copies the files to the local disk, if that is possible.
    fn stage<P: Process>(&self, process: &P) -> Option<Contents> {
        let stage = |content: &FileKind| Some((*content, process.stage(&self.encode(*content))?));
        let files = self.files.iter().map(stage).collect::<Option<_>>()?;
        let part = self.part();
        Some(Contents::Encoded { part, files })
    }

    /// Returns the fields that the reports of all files share.
    fn part(&self) -> v1::CheckpointPart {
        let snapshot = &self.snapshot;
        let destination = &self.destination;
        let optimizer = snapshot.optimizer();
        let digest = |segment: &u32| Some((*segment, optimizer.digest(*segment)?.to_vec()));
        let segment_digests: BTreeMap<u32, Vec<u8>> =
            optimizer.segments.keys().filter_map(digest).collect();
        v1::CheckpointPart {
            step: snapshot.step().0,
            file: None,
            num_files: if snapshot.is_sliced() {
                1 + NUM_SEGMENTS
            } else {
                destination.num_files
            },
            folder: destination.folder.clone(),
            arena_hash: snapshot.parameter_hash().unwrap_or_default(),
            segment_digests,
            trace: snapshot.sample_hash(),
            is_before_exit: false,
        }
    }
}

/// Writes one file, and reports it once it is durable.
async fn write_file<P: Process>(
    process: &P,
    purpose: Purpose,
    part: &v1::CheckpointPart,
    content: FileKind,
    file: &File<'_>,
) -> Result<(), CheckpointError> {
    let step = Step(part.step);
    process.reach(LifecyclePoint::Write(step, content)).await;
    let written = process.publish(step, content, file).await?;
    process.reach(LifecyclePoint::Written(step, content)).await;
    let part = v1::CheckpointPart {
        file: Some((&written).into()),
        is_before_exit: part.is_before_exit || purpose == Purpose::BeforeExit,
        ..part.clone()
    };
    process.update(|control| {
        control.on_written(part.clone());
        if purpose != Purpose::Rescue {
            control.machine().on_part_written(part);
        }
    });
    Ok(())
}

fn is_out_of_space(error: &CheckpointError) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(
        error,
        CheckpointError::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded)
    )
}

fn report_unwritten<P: Process>(process: &P, step: u64, reason: String, error: &CheckpointError) {
    let unwritten = v1::CheckpointWriteFailed {
        step,
        reason,
        out_of_space: is_out_of_space(error),
    };
    process.update(|control| control.report_best_effort(Report::CheckpointWriteFailed(unwritten)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn final_checkpoint_is_retried_briefly_if_stopped_and_otherwise_until_a_stop() {
        let since = Duration::from_secs(100);
        let is_abandoned = |was_stopped, is_stopped: bool, seconds| {
            let failure = WriteFailure { since, was_stopped };
            let stop = is_stopped.then_some(v1::StopReason::Cancelled);
            failure.should_abandon(stop, since + Duration::from_secs(seconds))
        };
        assert!(!is_abandoned(true, true, 14) && is_abandoned(true, true, 15));
        assert!(!is_abandoned(false, false, 1_000_000));
        assert!(
            is_abandoned(false, true, 1),
            "a later stop request ends the retries"
        );
    }
}
