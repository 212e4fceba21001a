//! Job events for scripts: one JSON object per line (`docs/reference/events.md`). The format is
//! stable: fields are only ever added.

use std::collections::BTreeMap;

use muster_cluster::job::variables::mask_reason;
use serde::{Deserialize, Deserializer, Serialize};

use crate::v1;

/// A job event and its timestamp.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Seconds since the Unix epoch.
    pub time: f64,
    /// The name of the job.
    pub job: String,
    /// The job's history id, which increases at each rollback or resubmission.
    pub history: u64,
    /// The kind of event and its fields.
    #[serde(flatten)]
    pub what: EventKind,
}

/// The kinds of events, each with its fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum EventKind {
    /// A job was submitted or resubmitted.
    Submitted {
        /// The step from which the job starts or resumes.
        from_step: u64,
        /// The maximum number of ranks.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        workers: Option<u32>,
    },
    /// A job has a new world, because it started or its ranks changed.
    Generation {
        /// The generation number of the world.
        generation: u64,
        /// The number of ranks.
        world_size: u32,
        /// The step that the world starts from.
        from_step: u64,
        /// The reason that the world was created. Secrets that an earlier build stored in it are
        /// masked when the event is parsed.
        #[serde(deserialize_with = "masked_reason")]
        reason: String,
        /// The BLAKE3 hash of the job's ledger (its list of worlds) up to this world, in hex.
        #[serde(default)]
        ledger_hash: String,
    },
    /// A rank's process is running.
    Rank {
        /// The rank's index in its world.
        rank: u32,
        /// The worker that runs the process.
        worker: String,
        /// The process id on the worker's machine.
        pid: u32,
        /// The generation of the world.
        generation: u64,
    },
    /// The ranks of a partitioned model agreed on how to split the work.
    Partition {
        /// The generation of the world.
        generation: u64,
        /// For example, `2 pipelines of 4 stages`.
        name: String,
        /// The reason for choosing this partition.
        reason: String,
        /// The estimated step time.
        #[serde(deserialize_with = "number::nullable")]
        step_ms: f64,
        /// The estimated peak memory of each rank, indexed by rank.
        need_bytes: Vec<u64>,
    },
    /// A step was applied.
    Step {
        /// The number of steps applied so far.
        step: u64,
        /// The mean loss over the global batch, before the update. NaN if a program logs none.
        #[serde(deserialize_with = "number::nullable")]
        loss: f64,
        /// The other metrics of the batch.
        #[serde(deserialize_with = "number::nullable_map")]
        metrics: BTreeMap<String, f64>,
        /// The throughput of all ranks together.
        #[serde(deserialize_with = "number::nullable")]
        samples_per_s: f64,
        /// The learning rate of this step.
        #[serde(deserialize_with = "number::nullable")]
        learning_rate: f64,
        /// The gradient norm before clipping.
        #[serde(deserialize_with = "number::nullable")]
        grad_norm: f64,
        /// A short digest of the reduced gradient.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        grad_digest: Option<String>,
        /// A short digest of the step's samples.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        sample_digest: Option<String>,
        /// The generation of the world that applied the step.
        generation: u64,
        /// The total number of steps in the job.
        total_steps: u64,
        /// Milliseconds since the previous step, measured on rank 0.
        #[serde(deserialize_with = "number::nullable")]
        wall_ms: f64,
        /// The part of `wall_ms` spent computing gradients.
        #[serde(deserialize_with = "number::nullable")]
        contribute_ms: f64,
        /// The part of `wall_ms` spent in the all-reduce.
        #[serde(deserialize_with = "number::nullable")]
        reduce_ms: f64,
        /// The part of `wall_ms` spent in the optimizer update.
        #[serde(deserialize_with = "number::nullable")]
        update_ms: f64,
        /// The part of `contribute_ms` spent loading samples, averaged over the ranks.
        #[serde(deserialize_with = "number::nullable", default)]
        data_ms: f64,
        /// The longest time that any rank waited for a checkpoint snapshot before the step, in
        /// milliseconds.
        #[serde(deserialize_with = "number::nullable", default)]
        checkpoint_ms: f64,
        /// Milliseconds spent on evaluation before the step.
        #[serde(deserialize_with = "number::nullable", default)]
        evaluate_ms: f64,
        /// If the update was skipped, the reason in one sentence.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        skipped: Option<String>,
    },
    /// A shard's loss or gradient norm was far above those of recent steps.
    Spike {
        /// The step, whose own event precedes this one.
        step: u64,
        /// One sentence with the most extreme value, its shard and that shard's first samples.
        reason: String,
        /// Whether the step's update was skipped.
        skipped: bool,
        /// The number of outlying shards.
        num_shards: u32,
        /// The most extreme of those shards, in descending order.
        shards: Vec<SpikeShard>,
    },
    /// The model was evaluated on the validation set.
    Evaluated {
        /// The number of steps applied before the evaluation.
        step: u64,
        /// The metrics, averaged over the validation set.
        #[serde(deserialize_with = "number::nullable_map")]
        metrics: BTreeMap<String, f64>,
    },
    /// A checkpoint was committed.
    Checkpoint {
        /// The step of the checkpoint.
        step: u64,
        /// The checkpoint's folder.
        path: String,
        /// The total size of its files.
        bytes: u64,
        /// The BLAKE3 hash of its manifest, in hex.
        manifest_hash: String,
    },
    /// A committed checkpoint was found to be damaged and will not be used.
    Damaged {
        /// The step of the checkpoint.
        step: u64,
        /// The damaged file and the problem with it.
        reason: String,
    },
    /// A rank failed to write its checkpoint files, and the job continued without that checkpoint.
    Unwritten {
        /// The step of the checkpoint.
        step: u64,
        /// The rank's index in its world.
        rank: u32,
        /// The worker that the rank runs on.
        worker: String,
        /// The file and the OS error.
        reason: String,
        /// Whether the disk was full or a quota was exceeded.
        #[serde(skip_serializing_if = "std::ops::Not::not", default)]
        out_of_space: bool,
    },
    /// A step is taking much longer than usual. The job keeps waiting for it.
    Stalled {
        /// The step that is not finishing.
        step: u64,
        /// Seconds that a rank has spent on one part of the step.
        stalled_s: u64,
        /// One sentence that names the ranks that block the step and says what they are doing.
        reason: String,
    },
    /// A rank was lost.
    Lost {
        /// The rank's index in its world.
        rank: u32,
        /// The worker that ran it.
        worker: String,
        /// The evidence from which the leader concluded that the rank is lost.
        reason: String,
        /// Whether the rank has left because its worker was shut down, which is not a failure.
        #[serde(skip_serializing_if = "std::ops::Not::not", default)]
        planned: bool,
    },
    /// A worker produced incorrect results and was excluded from the job.
    Distrusted {
        /// The name of the worker.
        worker: String,
        /// The evidence that its results are incorrect.
        reason: String,
    },
    /// The job was preempted or held, and is queued again. It resumes by itself.
    Suspended {
        /// The step of the checkpoint from which the job will resume.
        step: u64,
        /// The reason, in one sentence.
        reason: String,
    },
    /// The job finished or was stopped. This is the last event of a submission.
    Finished {
        /// `completed`, `interrupted`, `cancelled` or `failed`.
        state: String,
        /// The number of steps applied to the final state.
        step: u64,
        /// The number of steps run since the submission, including repeated ones.
        steps_run: u64,
        /// The number of skipped updates among the steps that led to the final state.
        #[serde(default)]
        steps_skipped: u64,
        /// The BLAKE3 hash of the parameters, in hex.
        arena_hash: String,
        /// The BLAKE3 hash of the optimizer state, in hex.
        optimizer_hash: String,
        /// The running hash of the samples that were read, in hex.
        trace: String,
        /// The metrics of the last evaluation.
        #[serde(deserialize_with = "number::nullable_map")]
        metrics: BTreeMap<String, f64>,
        /// The peak resident memory of each rank in the final world, indexed by rank; 0 if unknown.
        #[serde(default)]
        peak_memory_bytes: Vec<u64>,
        /// The fraction of `rank_time` that was useful.
        #[serde(deserialize_with = "number::nullable")]
        goodput: f64,
        /// The breakdown of the ranks' time since the submission.
        #[serde(default)]
        rank_time: RankTime,
        /// Seconds since the submission.
        #[serde(deserialize_with = "number::nullable")]
        wall_s: f64,
        /// The reason, in one sentence. May be empty.
        reason: String,
        /// The path of the last checkpoint; empty if there is none.
        path: String,
        /// The rank whose program failed first, if that failure ended the job.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        failed_rank: Option<u32>,
        /// The exit code of that program, or 128 plus the number of the signal that terminated it.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        exit_code: Option<u8>,
        /// The step in which that program failed, counting from 1.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        failed_step: Option<u64>,
        /// The reason why some of the program's outputs are not stored on a second machine.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        outputs_problem: Option<String>,
    },
}

/// An outlying shard of a step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SpikeShard {
    /// The shard's number.
    pub shard: u32,
    /// The mean loss over its samples, if that is known.
    pub loss: Option<f64>,
    /// The norm of its gradient, if that is known.
    pub grad_norm: Option<f64>,
    /// The number of its samples that have an index.
    pub num_samples: u64,
    /// The first of those indices.
    pub samples: Vec<u64>,
}

/// A breakdown of a job's rank time, in rank-seconds: one rank for two seconds equals two ranks
/// for one second. The categories cover all of the time and do not overlap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RankTime {
    /// Steps that were not rolled back, and evaluations.
    pub useful_s: f64,
    /// Recovery from failures, excluding the wait for the next world.
    pub healing_s: f64,
    /// Time in which no world could run steps.
    pub waiting_for_world_s: f64,
    /// Waiting to take a checkpoint snapshot, or for the final checkpoint to be committed.
    pub waiting_for_checkpoint_s: f64,
    /// Loading samples.
    pub data_s: f64,
    /// Time before the first world was created, and time for which the job was suspended.
    pub queued_s: f64,
}

impl RankTime {
    /// Returns each category with its display name.
    #[must_use]
    pub fn parts(&self) -> [(&'static str, f64); 6] {
        [
            ("useful", self.useful_s),
            ("recovery", self.healing_s),
            ("waiting for ranks", self.waiting_for_world_s),
            ("waiting for a checkpoint", self.waiting_for_checkpoint_s),
            ("data", self.data_s),
            ("queued", self.queued_s),
        ]
    }

    /// Returns the sum of all categories.
    #[must_use]
    pub fn total_s(&self) -> f64 {
        self.parts().iter().map(|(_, seconds)| seconds).sum()
    }

    /// Returns the fraction of the time that was useful, or 0 if the total is 0.
    #[must_use]
    pub fn goodput(&self) -> f64 {
        let total_s = self.total_s();
        if total_s > 0.0 {
            self.useful_s / total_s
        } else {
            0.0
        }
    }
}

impl From<v1::RankTime> for RankTime {
    fn from(time: v1::RankTime) -> Self {
        Self {
            useful_s: time.useful_s,
            healing_s: time.healing_s,
            waiting_for_world_s: time.waiting_for_world_s,
            waiting_for_checkpoint_s: time.waiting_for_checkpoint_s,
            data_s: time.data_s,
            queued_s: time.queued_s,
        }
    }
}

impl From<RankTime> for v1::RankTime {
    fn from(time: RankTime) -> Self {
        Self {
            useful_s: time.useful_s,
            healing_s: time.healing_s,
            waiting_for_world_s: time.waiting_for_world_s,
            waiting_for_checkpoint_s: time.waiting_for_checkpoint_s,
            data_s: time.data_s,
            queued_s: time.queued_s,
        }
    }
}

impl EventKind {
    /// Whether this is the last event of a submission.
    #[must_use]
    pub fn is_last(&self) -> bool {
        matches!(self, EventKind::Finished { .. })
    }
}

/// Deserializers for floats. JSON has no NaN or infinity, so these are written as `null` and read
/// as NaN.
mod number {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer};

    pub(super) fn nullable<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
        Ok(Option::deserialize(deserializer)?.unwrap_or(f64::NAN))
    }

    pub(super) fn nullable_map<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, f64>, D::Error> {
        let numbers: BTreeMap<String, Option<f64>> = BTreeMap::deserialize(deserializer)?;
        Ok(numbers
            .into_iter()
            .map(|(name, number)| (name, number.unwrap_or(f64::NAN)))
            .collect())
    }
}

fn masked_reason<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(|reason| mask_reason(&reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nan_round_trips_as_null() {
        let what = EventKind::Evaluated {
            step: 3,
            metrics: BTreeMap::from([("loss".to_owned(), f64::NAN)]),
        };
        let event = Event {
            time: 1.5,
            job: "job".to_owned(),
            history: 1,
            what,
        };
        let text = serde_json::to_string(&event).unwrap();
        assert_eq!(
            text,
            r#"{"time":1.5,"job":"job","history":1,"event":"evaluated","step":3,"metrics":{"loss":null}}"#
        );
        let decoded: Event = serde_json::from_str(&text).unwrap();
        let EventKind::Evaluated { metrics, .. } = decoded.what else {
            panic!("{decoded:?}")
        };
        assert!(metrics["loss"].is_nan());
    }
}
