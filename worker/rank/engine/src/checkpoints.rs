//! The files of checkpoints, which are written beside training: one snapshot at a time, the next one waits.
//! The last one of a run is tried until it is written: it is all that the run leaves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::error_chain;
use muster_proto::v1;
use muster_trainer::checkpoint::{self, CheckpointError, Content};
use muster_trainer::{DeviceError, Snapshot};
use v1::rank_report::Report;

use crate::control::Control;
use crate::process::task::{Purpose, Writing};
use crate::process::{Place, Process, Task, wait_for};
use crate::trouble::{Trouble, failed};
use crate::work::Work;

/// How long to wait before the last checkpoint is tried again: at first, each time twice as long, and at
/// most.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// How long the last checkpoint of a run that was told to stop is tried. The person or batch system that
/// stopped the run waits for this very checkpoint, and a batch system mostly kills after twice as long.
const WHEN_STOPPED: Duration = Duration::from_secs(15);

/// Since when a last checkpoint cannot be written.
#[derive(Clone, Copy, Debug)]
struct Failing {
    since: Duration,
    /// The run was told to stop before this began, and not by a person who did not want to wait for it any
    /// longer.
    was_stopped: bool,
}

impl Failing {
    /// When patience with a stopped run ends, where that is still to come.
    fn next_change(self, now: Duration) -> Option<Duration> {
        let end = self.since + WHEN_STOPPED;
        (self.was_stopped && now < end).then_some(end)
    }

    fn for_too_long(self, is_stopped: bool, now: Duration) -> bool {
        let is_patient = self.was_stopped && now.saturating_sub(self.since) < WHEN_STOPPED;
        is_stopped && !is_patient
    }
}

/// What becomes of the last checkpoint of a run.
enum Last {
    Written,
    /// The world is closed, and the next one writes it.
    NotHere,
    /// Somebody stopped the job, which cannot write it.
    GivenUp(String),
}

impl<P: Process> Work<P> {
    /// Has these files of a snapshot written. It is taken when the one before is written: two at a time would
    /// be memory for nothing.
    ///
    /// # Errors
    /// When the world is closed meanwhile, however long a disk may take; when the device that has the state
    /// cannot be read.
    pub(crate) async fn write(
        &self,
        snapshot: impl FnOnce() -> Result<Snapshot, DeviceError>,
        files: Vec<Content>,
        purpose: Purpose,
    ) -> Result<(), Trouble> {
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
                    "the last checkpoint, of step {step}, cannot be written: {reason}; mend that and run the job \
                     again: it goes on from the checkpoint before"
                );
                process.tell(|control| control.fail(Trouble::Failed(what)));
            }
        } else if let Err(error) = self.write(process).await {
            let reason = error_chain(&error);
            tracing::warn!(
                step,
                reason,
                "a checkpoint cannot be written and is left out"
            );
            tell_unwritten(process, step, reason, &error);
            if self.purpose == Purpose::Alone {
                let again_at = process.now() + FIRST_PAUSE;
                process.wait_until(again_at, |_| None::<()>).await;
                process.tell(|control| control.machine().not_saved());
            }
        }
        drop(self);
        process.tell(Control::has_written);
    }

    /// Writes the last checkpoint, however often it takes: the state is whole, and there is no other copy.
    async fn write_last<P: Process>(&self, process: &P) -> Last {
        let step = self.step();
        let (mut told, mut pause, mut first) = (None, FIRST_PAUSE, None);
        loop {
            let Err(error) = self.write(process).await else {
                return Last::Written;
            };
            let reason = error_chain(&error);
            let failing = *first.get_or_insert_with(|| Failing {
                since: process.now(),
                // A rank may hear it from the others first.
                was_stopped: process
                    .tell(|control| control.is_stopped() || control.machine().is_stopping()),
            });
            let is_over = || {
                failing.for_too_long(process.tell(|control| control.is_stopped()), process.now())
            };
            if told.as_ref() != Some(&reason) && !is_over() {
                tracing::warn!(step, reason, "the last checkpoint cannot be written yet");
                let how_long = match failing.was_stopped {
                    true => format!("for {} s", WHEN_STOPPED.as_secs()),
                    false => "until that is mended or the job is stopped".to_owned(),
                };
                let what = format!(
                    "{reason}; it is the last one of the run, which keeps its state and tries again {how_long}"
                );
                tell_unwritten(process, step, what, &error);
                told = Some(reason.clone());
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
                    if failing.for_too_long(control.is_stopped(), now) {
                        return Some(Last::GivenUp(reason.clone()));
                    }
                    control.check().is_err().then_some(Last::NotHere)
                });
                if let Some(last) = ends.await {
                    return last;
                }
            }
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Writes the files of the snapshot, and reports each.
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
            process.tell(|control| control.machine().part_written(part));
        }
        Ok(())
    }
}

fn tell_unwritten<P: Process>(process: &P, step: u64, reason: String, error: &CheckpointError) {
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
    process.tell(|control| control.mention(Report::CheckpointUnwritten(unwritten)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_run_tries_its_last_checkpoint_for_a_while_and_a_finished_one_until_it_is_stopped()
    {
        let since = Duration::from_secs(100);
        let is_over = |was_stopped, is_stopped, seconds| {
            let failing = Failing { since, was_stopped };
            failing.for_too_long(is_stopped, since + Duration::from_secs(seconds))
        };
        assert!(!is_over(true, true, 14) && is_over(true, true, 15));
        assert!(!is_over(false, false, 1_000_000));
        assert!(is_over(false, true, 1), "somebody has enough of it");
    }
}
