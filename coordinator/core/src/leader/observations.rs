//! The observations that the leader has queued for the log, where they become job events.
//!
//! They go through the log, so that every replica publishes the same events at the same positions.
//! Only one batch is in flight at a time. This preserves their order even if a batch is dropped and
//! proposed again. Observations that arrive in the meantime join the next batch.

use std::collections::{BTreeSet, VecDeque};

use muster_proto::v1;
use v1::observation::Kind as ObservationKind;

use crate::io::Now;

/// The maximum number of observations in one log entry.
const MAX_BATCH_LEN: usize = 1024;
/// The maximum size of the observations in one entry, well below the consensus proposal limit.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The cause of a rank's end.
pub(crate) enum Loss {
    /// The rank has left in good order, because its worker was shut down.
    Shutdown,
    Failure(String),
}

impl Loss {
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Shutdown => "its worker was shut down",
            Self::Failure(reason) => reason,
        }
    }
}

/// Observations that are not in the log yet.
#[derive(Debug, Default)]
pub(crate) struct PendingObservations {
    pub(crate) queue: VecDeque<v1::Observation>,
    /// The ID and the observations of the proposal in flight.
    pub(crate) proposed: Option<(u64, Vec<v1::Observation>)>,
}

impl PendingObservations {
    /// Requeues the observations of a dropped proposal.
    pub(crate) fn requeue(&mut self, proposal: u64) {
        let has_id = |(id, _): &mut (u64, _)| *id == proposal;
        if let Some((_, batch)) = self.proposed.take_if(has_id) {
            for observation in batch.into_iter().rev() {
                self.queue.push_front(observation);
            }
        }
    }

    pub(crate) fn mark_applied(&mut self, proposal: u64) {
        self.proposed.take_if(|(id, _)| *id == proposal);
    }

    /// Returns the jobs that have pending observations. Step and evaluation records count only if
    /// `with_steps` is set.
    pub(crate) fn jobs(&self, with_steps: bool) -> BTreeSet<&str> {
        let proposed = self.proposed.iter().flat_map(|(_, batch)| batch);
        let observations = self.queue.iter().chain(proposed);
        observations
            .filter_map(|observation| match observation.kind.as_ref()? {
                ObservationKind::Record(record) if with_steps => job_name(record.key.as_ref()),
                ObservationKind::Record(_) | ObservationKind::Output(_) => None,
                ObservationKind::Running(running) => job_name(running.key.as_ref()),
                ObservationKind::Lost(lost) => job_name(lost.key.as_ref()),
                ObservationKind::Arrangement(arrangement) => job_name(arrangement.key.as_ref()),
                ObservationKind::Stalled(stalled) => job_name(stalled.key.as_ref()),
                ObservationKind::WriteFailure(write_failure) => {
                    job_name(write_failure.key.as_ref())
                }
            })
            .collect()
    }

    /// Dequeues as many observations as fit in one entry.
    pub(crate) fn take_batch(&mut self) -> Vec<v1::Observation> {
        let mut num_bytes = 0;
        let sizes = self.queue.iter().map(v1::Observation::num_bytes);
        let fitting_sizes = sizes.take(MAX_BATCH_LEN).take_while(|size| {
            num_bytes += size;
            num_bytes <= MAX_BATCH_BYTES
        });
        let count = fitting_sizes.count();
        self.queue.drain(..count).collect()
    }

    pub(crate) fn push(&mut self, payload: ObservationKind) {
        let observation = v1::Observation {
            kind: Some(payload),
        };
        // The log cannot accept a record this large, and a well-behaved rank never sends one.
        if observation.num_bytes() <= MAX_BATCH_BYTES {
            self.queue.push_back(observation);
        }
    }

    /// Records that a process has become a rank.
    pub(crate) fn queue_rank_event(
        &mut self,
        now: Now,
        key: v1::RankKey,
        worker: String,
        pid: u32,
    ) {
        let running = v1::RankRunning {
            time: now.wall_s(),
            key: Some(key),
            worker,
            pid,
        };
        self.push(ObservationKind::Running(running));
    }

    pub(crate) fn queue_loss_event(
        &mut self,
        now: Now,
        key: v1::RankKey,
        worker: String,
        loss: &Loss,
    ) {
        let lost = v1::RankLost {
            time: now.wall_s(),
            key: Some(key),
            worker,
            reason: loss.reason().to_owned(),
            is_planned: matches!(loss, Loss::Shutdown),
        };
        self.push(ObservationKind::Lost(lost));
    }

    /// Records the parallel layout that the ranks of a partitioned model chose.
    pub(crate) fn queue_arrangement_event(
        &mut self,
        now: Now,
        key: v1::RankKey,
        arrangement: v1::Arrangement,
    ) {
        self.push(ObservationKind::Arrangement(v1::ArrangementChosen {
            time: now.wall_s(),
            key: Some(key),
            arrangement: Some(arrangement),
        }));
    }

    pub(crate) fn queue_write_failure_event(
        &mut self,
        now: Now,
        key: v1::RankKey,
        worker: String,
        write_failure: v1::CheckpointWriteFailed,
    ) {
        let write_failure = v1::CheckpointWriteFailure {
            time: now.wall_s(),
            key: Some(key),
            worker,
            step: write_failure.step,
            reason: write_failure.reason,
            out_of_space: write_failure.out_of_space,
        };
        self.push(ObservationKind::WriteFailure(write_failure));
    }
}

fn job_name(key: Option<&v1::RankKey>) -> Option<&str> {
    key.map(|key| key.job.as_str())
}
