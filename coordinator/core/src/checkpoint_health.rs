//! Tracks whether a job's checkpoints are failing, and when the latest ones were committed. Both are
//! derived from the job's events, so they are the same on every replica and after a restart.

use muster_cluster::ids::Generation;
use muster_cluster::quantity::format_duration_ms;
use muster_cluster::state::{Job, Manifest};
use muster_proto::event::{Event, EventKind};
use muster_proto::v1;

/// The number of commit times kept. Earlier ones matter only after later checkpoints are rejected.
const MAX_COMMIT_TIMES: usize = 4;

/// The state of a job's checkpointing.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckpointHealth {
    /// The latest commits, oldest first.
    pub(crate) commit_times: Vec<v1::CommitTime>,
    pub(crate) failure: Option<v1::CheckpointFailure>,
}

impl CheckpointHealth {
    /// Updates the state with an event from the job's stream. A commit and a failure can be
    /// published in either order, so the one with the later step decides.
    pub(crate) fn record(&mut self, event: &Event) {
        let history = event.history;
        let time_ms = (event.time * 1000.0).round() as u64;
        match &event.what {
            EventKind::Submitted { .. } => self.failure = None,
            &EventKind::Checkpoint { step, .. } => {
                self.failure
                    .take_if(|failure| failure.history != history || failure.step <= step);
                if self.commit_times.len() >= MAX_COMMIT_TIMES {
                    self.commit_times.remove(0);
                }
                self.commit_times.push(v1::CommitTime {
                    history,
                    step,
                    time_ms,
                });
            }
            EventKind::Unwritten {
                step,
                worker,
                reason,
                ..
            } => {
                let is_later = |last: &v1::CommitTime| last.history == history && last.step > *step;
                if self.commit_times.last().is_some_and(is_later) {
                    return;
                }
                let first = self.failure.as_ref();
                self.failure = Some(v1::CheckpointFailure {
                    first_step: first.map_or(*step, |first| first.first_step),
                    since_ms: first.map_or(time_ms, |first| first.since_ms),
                    history,
                    step: *step,
                    worker: worker.clone(),
                    reason: reason.clone(),
                });
            }
            _ => {}
        }
    }

    pub(crate) fn last_checkpoint(&self, job: &Job) -> Option<v1::LastCheckpoint> {
        let manifest = job.latest_manifest()?;
        Some(v1::LastCheckpoint {
            step: manifest.step.0,
            committed_ms: self.committed_ms(manifest),
        })
    }

    fn committed_ms(&self, manifest: &Manifest) -> Option<u64> {
        // The event of an imported checkpoint has the time of the import.
        if manifest.generation == Generation(0) {
            return None;
        }
        let key = (manifest.history.0, manifest.step.0);
        let mut commits = self.commit_times.iter();
        let commit = commits.rfind(|commit| (commit.history, commit.step) == key)?;
        Some(commit.time_ms)
    }

    /// Describes the failure of a job's checkpoints, unless they work or the job has ended.
    pub(crate) fn failure_view(&self, job: &Job, now_ms: u64) -> Option<v1::CheckpointFailureView> {
        let failure = self.failure.as_ref().filter(|_| !job.has_ended())?;
        let last = self.last_checkpoint(job);
        let committed_ms = last.and_then(|last| last.committed_ms);
        let age_ms = committed_ms.map(|committed_ms| now_ms.saturating_sub(committed_ms));
        let last_good = match (last.map(|last| last.step), age_ms) {
            (None, _) => "the job has no good one".to_owned(),
            (Some(step), None) => format!("the last good one is of step {step}"),
            (Some(step), Some(age_ms)) => {
                let unit_ms = if age_ms < 60_000 { 1_000 } else { 60_000 };
                let age = format_duration_ms(age_ms - age_ms % unit_ms);
                format!("the last good one (step {step}) is {age} old")
            }
        };
        Some(v1::CheckpointFailureView {
            message: format!(
                "checkpoints have failed since step {}, and {last_good}; on worker {}: {}",
                failure.first_step, failure.worker, failure.reason
            ),
            failure: Some(failure.clone()),
            last_checkpoint_age_ms: age_ms,
        })
    }
}
