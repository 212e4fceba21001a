//! Writes checkpoint files concurrently with training, one snapshot at a time. The final checkpoint
//! of a run is retried until it succeeds, because it is the run's only output.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::error_chain;
use muster_proto::v1;
use muster_trainer::checkpoint::{self, CheckpointError, Content};
use muster_trainer::{DeviceError, Snapshot};
use v1::rank_report::Report;

use crate::control::Control;
use crate::error::{RankError, failed};
use crate::process::task::{Purpose, Writing};
use crate::process::{Place, Process, Task, wait_for};
use crate::work::Work;

/// The initial and maximum delay before the final checkpoint is retried. The delay doubles after
/// each attempt.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// The time limit for retrying the final checkpoint of a stopped run. The user or batch scheduler
/// that stopped the run is waiting for it, and schedulers typically kill after twice this time.
const WHEN_STOPPED: Duration = Duration::from_secs(15);

/// The start of a period in which the final checkpoint cannot be written.
#[derive(Clone, Copy, Debug)]
struct Failing {
    since: Duration,
    /// Whether the stop request came before the first failure. A later one comes from a user who
    /// does not want to wait any longer.
    was_stopped: bool,
}

impl Failing {
    /// Returns the time at which a stopped run gives up, if that is in the future.
    fn next_change(self, now: Duration) -> Option<Duration> {
        let end = self.since + WHEN_STOPPED;
        (self.was_stopped && now < end).then_some(end)
    }

    fn should_give_up(self, is_stopped: bool, now: Duration) -> bool {
        let is_within_limit = self.was_stopped && now.saturating_sub(self.since) < WHEN_STOPPED;
        is_stopped && !is_within_limit
    }
}

/// The outcome of writing the final checkpoint of a run.
enum Last {
    Written,
    /// The world was closed; the next world will write the checkpoint.
    WorldClosed,
    /// The job was stopped while the checkpoint could not be written.
    GivenUp(String),
}

impl<P: Process> Work<P> {
    /// Starts writing `files` in the background. The snapshot is taken only after the previous one
    /// has been written, because holding two would waste memory.
    ///
    /// # Errors
    /// Returns an error if the world is closed while waiting for the disk, or if the device that
    /// holds the state cannot be read.
    pub(crate) async fn write(
        &self,
        snapshot: impl FnOnce() -> Result<Snapshot, DeviceError>,
        files: Vec<Content>,
        purpose: Purpose,
    ) -> Result<(), RankError> {
        self.process.at(Place::Snapshot).await;
        wait_for(&self.process, Control::begin_writing).await?;
        let snapshot = snapshot().map_err(|error| failed(&error))?;
        self.process.start(Task::Write(Writing {
            snapshot,
            files,
            purpose,
            to: Arc::clone(&self.checkpoints),
        }))
    }
}

impl Writing {
    fn step(&self) -> u64 {
        self.snapshot.step().0
    }

    pub(crate) async fn run<P: Process>(self, process: &P) {
        let step = self.step();
        if self.purpose == Purpose::Last {
            if let Last::GivenUp(reason) = self.write_last(process).await {
                let what = format!(
                    "cannot write the final checkpoint, of step {step}: {reason}; fix this \
                     and run the job again to resume from the previous checkpoint"
                );
                process.update(|control| control.fail(RankError::Failed(what)));
            }
        } else if let Err(error) = self.write(process).await {
            let reason = error_chain(&error);
            tracing::warn!(step, reason, "skipped a checkpoint that cannot be written");
            report_unwritten(process, step, reason, &error);
            if self.purpose == Purpose::Alone {
                let again_at = process.now() + FIRST_PAUSE;
                process.wait_until(again_at, |_| None::<()>).await;
                process.update(|control| control.machine().not_saved());
            }
        }
        drop(self);
        process.update(Control::has_written);
    }

    /// Writes the final checkpoint, retrying as needed: the state is intact and has no other copy.
    async fn write_last<P: Process>(&self, process: &P) -> Last {
        let step = self.step();
        let (mut reported, mut pause, mut first) = (None, FIRST_PAUSE, None);
        loop {
            let Err(error) = self.write(process).await else {
                return Last::Written;
            };
            let reason = error_chain(&error);
            let failing = *first.get_or_insert_with(|| Failing {
                since: process.now(),
                // The stop request may reach this rank through its peers first.
                was_stopped: process
                    .update(|control| control.is_stopped() || control.machine().is_stopping()),
            });
            let is_over = || {
                failing.should_give_up(
                    process.update(|control| control.is_stopped()),
                    process.now(),
                )
            };
            if reported.as_ref() != Some(&reason) && !is_over() {
                tracing::warn!(step, reason, "cannot write the final checkpoint yet");
                let how_long = match failing.was_stopped {
                    true => format!("for {} s", WHEN_STOPPED.as_secs()),
                    false => "until this is fixed or the job is stopped".to_owned(),
                };
                let what = format!(
                    "{reason}; this is the final checkpoint, so the run keeps its state and \
                     tries again {how_long}"
                );
                report_unwritten(process, step, what, &error);
                reported = Some(reason.clone());
            }
            let again_at = process.now() + pause;
            loop {
                let now = process.now();
                if now >= again_at {
                    break;
                }
                let until = failing
                    .next_change(now)
                    .map_or(again_at, |at| at.min(again_at));
                let ends = process.wait_until(until, |control| {
                    if failing.should_give_up(control.is_stopped(), now) {
                        return Some(Last::GivenUp(reason.clone()));
                    }
                    control.check().is_err().then_some(Last::WorldClosed)
                });
                if let Some(last) = ends.await {
                    return last;
                }
            }
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Writes the files of the snapshot and reports each one.
    async fn write<P: Process>(&self, process: &P) -> Result<(), CheckpointError> {
        let (snapshot, to) = (&self.snapshot, &self.to);
        let step = snapshot.step();
        let arena_hash = snapshot.arena_hash().unwrap_or_default();
        let optimizer = snapshot.optimizer();
        let digest = |segment: &u32| Some((*segment, optimizer.digest(*segment)?.to_vec()));
        let segment_digests: BTreeMap<u32, Vec<u8>> =
            optimizer.segments.keys().filter_map(digest).collect();
        for content in &self.files {
            process.at(Place::Write(step, *content)).await;
            let file = checkpoint::encode(snapshot, *content, &to.meta);
            let written = process.publish(&to.folder, step, *content, &file).await?;
            process.at(Place::Written(step, *content)).await;
            let part = v1::CheckpointPart {
                step: step.0,
                file: Some((&written).into()),
                num_files: to.num_files,
                folder: to.folder.clone(),
                arena_hash: arena_hash.clone(),
                segment_digests: segment_digests.clone(),
                trace: snapshot.trace(),
            };
            process.update(|control| control.machine().part_written(part));
        }
        Ok(())
    }
}

fn report_unwritten<P: Process>(process: &P, step: u64, reason: String, error: &CheckpointError) {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    let out_of_space = matches!(
        error,
        CheckpointError::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded)
    );
    let unwritten = v1::CheckpointUnwritten {
        step,
        reason,
        out_of_space,
    };
    process.update(|control| control.mention(Report::CheckpointUnwritten(unwritten)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn final_checkpoint_is_retried_briefly_if_stopped_and_otherwise_until_a_stop() {
        let since = Duration::from_secs(100);
        let is_over = |was_stopped, is_stopped, seconds| {
            let failing = Failing { since, was_stopped };
            failing.should_give_up(is_stopped, since + Duration::from_secs(seconds))
        };
        assert!(!is_over(true, true, 14) && is_over(true, true, 15));
        assert!(!is_over(false, false, 1_000_000));
        assert!(
            is_over(false, true, 1),
            "a later stop request ends the retries"
        );
    }
}
