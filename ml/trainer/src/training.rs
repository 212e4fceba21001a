//! The [`Training`] trait: a rank's interface to its training state. It is implemented by built-in
//! models ([`Trainer`]) and by programs that run in a separate process.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use muster_cluster::partition::Model;
use muster_cluster::{ShardId, Step};

use crate::best::BestStatus;
use crate::checkpoint::{CheckpointError, Files};
use crate::early_end::{EarlyEnd, StopVote};
use crate::learner::{Batch, Metrics};
use crate::metadata::ShardMetadata;
use crate::resident::ResidentState;
use crate::sequential::{PartHook, SequentialModel};
use crate::shard_pass::ShardSamples;
use crate::shared_values::SharedValues;
use crate::sums::SegmentSums;
use crate::trainer::{Error, Progress, SectionProfile, Snapshot, StepReport, Trainer};
use crate::vector::{DeviceError, Vector, View};

/// The properties of a program that must match across ranks for bitwise-identical results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramFingerprint {
    /// The numerical library, with the results of a test computation.
    pub numerics: String,
    /// A description of how many samples the program reads.
    pub samples: String,
    /// The digest of the initial state; empty after the first step.
    pub state: String,
}

/// A job's training state on one rank, and the training step. See the methods of [`Trainer`] for
/// each method's contract. The default implementations suit state that is fully replicated on every
/// rank.
pub trait Training: std::fmt::Debug {
    fn step(&self) -> Step;
    /// The number of steps, or at least 2^63 if training runs until the data is exhausted.
    fn total_steps(&self) -> u64;
    fn identity(&self) -> &str;
    fn sample_hash(&self) -> String;
    fn progress(&self) -> Progress;

    /// The length of a contribution (one shard's gradient).
    fn num_elements(&self) -> usize;
    fn contribute(&mut self, shard: ShardId, out: &mut Vector) -> Result<ShardMetadata, Error>;
    fn contribute_with_hook(
        &mut self,
        shard: ShardId,
        out: &mut Vector,
        _on_gradient: PartHook<'_>,
    ) -> Result<ShardMetadata, Error> {
        self.contribute(shard, out)
    }
    /// Like [`Self::contribute`], but borrows the trainer's memory instead of copying it, and adds
    /// `addend` to the contribution. Returns `None`, without computing, if the trainer has no such
    /// memory. The next contribution or update waits until the values are dropped.
    fn contribute_in_place(
        &mut self,
        _shard: ShardId,
        _addend: Option<&[f32]>,
    ) -> Result<Option<(SharedValues, ShardMetadata)>, Error> {
        Ok(None)
    }
    fn apply(&mut self, reduced: View<'_>, metadata: &[ShardMetadata])
    -> Result<StepReport, Error>;
    fn take_data_loading_time(&mut self) -> Duration;
    fn rows(&self, step: Step, shard: ShardId) -> Vec<u64>;

    fn num_eval_chunks(&self) -> u32;
    fn evaluate_chunk(&mut self, chunk: u32) -> Result<Metrics, Error>;
    /// Evaluates a chunk, and returns the result in the form that ranks exchange.
    fn chunk_metadata(&mut self, chunk: u32) -> Result<ShardMetadata, Error> {
        Ok(ShardMetadata::from_metrics(
            ShardId(chunk),
            self.evaluate_chunk(chunk)?,
        ))
    }
    /// Returns an evaluation's metrics, given the metadata of all chunks in order.
    fn combine_chunks(
        &mut self,
        metadata: &[ShardMetadata],
    ) -> Result<BTreeMap<String, f64>, Error> {
        Ok(ShardMetadata::means(metadata))
    }
    /// Records an evaluation's mean metrics over all chunks.
    fn on_evaluation(&mut self, _means: &BTreeMap<String, f64>) -> Result<(), Error> {
        Ok(())
    }
    /// Whether evaluation results are part of the state. If so, a job that resumes right after an
    /// evaluation repeats the evaluation for the ranks that missed it.
    fn tracks_best(&self) -> bool {
        false
    }
    fn best_status(&self) -> BestStatus {
        BestStatus::default()
    }

    /// Whether [`Self::requested_end`] and [`Self::is_evaluation_requested`] can differ between
    /// ranks. If so, the ranks must exchange both values.
    fn can_end_early(&self) -> bool {
        false
    }
    /// Returns this rank's request to end training at the current step, if any.
    fn requested_end(&self) -> Option<EarlyEnd> {
        None
    }
    /// Records that all ranks have agreed to end training at the current step.
    fn end_early(&mut self, _end: EarlyEnd) {}
    /// Returns this rank's vote on stopping, or `None` if it loaded the current state instead of
    /// computing it.
    fn stop_vote(&self) -> Option<StopVote> {
        None
    }
    /// Marks the state as stopped, so that a run that resumes from it trains no further.
    fn record_stop(&mut self) {}
    /// Restores the state from before the last update or evaluation, so that it can be checkpointed
    /// before the job fails. Returns `false` if there is no copy of that state.
    fn revert_last_change(&mut self) -> bool {
        false
    }
    /// Whether this rank requests an evaluation at the current step, in addition to the schedule.
    fn is_evaluation_requested(&self) -> bool {
        false
    }
    /// Records that some rank has requested an evaluation at the current step.
    fn request_evaluation(&mut self) {}
    /// The number of samples in the last step, if it can differ from the job's batch size.
    fn last_batch_size(&self) -> Option<f64> {
        None
    }

    /// Whether the program was killed in this step and has not been restarted yet. The restart is
    /// deferred because it is slow. Until then, the program's contributions are placeholders.
    fn is_interrupted(&self) -> bool {
        false
    }
    /// Lets the next contribution restart the program after [`Self::is_interrupted`].
    fn resume(&mut self) {}

    fn num_state_values(&self) -> usize;
    fn values(&self, range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError>;
    fn load_state(&mut self, progress: Progress, parts: Vec<Vec<f32>>) -> Result<(), Error>;
    fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError>;
    fn partial_snapshot(
        &self,
        with_parameters: bool,
        requested: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError>;
    /// Whether snapshots borrow the state instead of copying it, so that training must wait until
    /// they are dropped.
    fn snapshots_in_place(&self) -> bool {
        false
    }
    /// Whether the state should be saved after an [`Error::Program`], because it still corresponds
    /// to a completed step.
    fn is_state_intact(&self) -> bool {
        false
    }
    fn parameter_hash(&self) -> Result<String, DeviceError>;
    fn optimizer_hash(&self) -> Result<Option<String>, DeviceError>;

    /// Called with the rank's index and the world size when the rank joins a process group.
    fn on_world_joined(&mut self, _rank: u32, _size: u32) {}

    /// Called after the rank's last step, once its state has been copied. `stopped` means that the
    /// job has not reached its final step.
    fn finish(&mut self, _stopped: bool) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the additional interface of a program that keeps its state on its device. The
    /// contributions of such a program are empty.
    fn resident(&mut self) -> Option<&mut dyn ResidentState> {
        None
    }

    fn tensor_device(&self) -> Option<muster_tensor::Device> {
        None
    }

    /// Returns the properties that ranks must share in addition to the build and job; `None` for
    /// built-in models.
    fn origin(&self) -> Result<Option<ProgramFingerprint>, DeviceError> {
        Ok(None)
    }

    fn snapshot(&self) -> Result<Snapshot, DeviceError> {
        self.partial_snapshot(true, &crate::segments::all().collect())
    }

    fn is_on_device(&self) -> bool {
        self.tensor_device().is_some()
    }

    fn held_segments(&self) -> Vec<u32> {
        crate::segments::all().collect()
    }
    fn retain_segments(&mut self, _retained: &BTreeSet<u32>) {}
    fn set_progress(&mut self, _progress: Progress) {}
    fn segment(&self, _segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError> {
        Ok(None)
    }
    fn segment_digest(&self, _segment: u32) -> Result<Option<[u8; 32]>, DeviceError> {
        Ok(None)
    }
    fn num_segment_values(&self, _segment: u32) -> usize {
        0
    }
    fn insert_segment(&mut self, _segment: u32, _values: Vec<f32>) -> Result<(), Error> {
        Ok(())
    }
    fn num_parameters(&self, _segment: u32) -> usize {
        0
    }
    fn parameters(&self, _segment: u32) -> Result<Cow<'_, [f32]>, DeviceError> {
        Ok(Cow::Borrowed(&[]))
    }
    fn set_parameters(&mut self, _segment: u32, _values: &[f32]) {}

    // The remaining methods are for partitioned models.

    fn as_sequential(&self) -> Result<&dyn SequentialModel, Error> {
        Err(not_partitioned())
    }
    fn sizes(&self) -> Result<Model, Error> {
        Err(not_partitioned())
    }
    fn profile_sections(&mut self, _now: &dyn Fn() -> Duration) -> Result<SectionProfile, Error> {
        Err(not_partitioned())
    }
    fn begin(&mut self) -> Result<(), Error> {
        Ok(())
    }
    fn samples(&mut self, _shard: ShardId) -> Result<ShardSamples, Error> {
        Err(not_partitioned())
    }
    fn validation_chunk(&self, _chunk: u32) -> Result<Batch, Error> {
        Err(not_partitioned())
    }
    fn apply_sums(
        &mut self,
        _sums: &SegmentSums,
        _metadata: &[ShardMetadata],
    ) -> Result<StepReport, Error> {
        Err(not_partitioned())
    }
}

fn not_partitioned() -> Error {
    Error::Incompatible("a program cannot be partitioned".to_owned())
}

/// Forwards each trait method to the inherent method of the same name.
macro_rules! forward_methods {
    (reads { $(fn $read:ident($($a:ident: $a_type:ty),*) -> $read_result:ty;)* }
     writes { $(fn $write:ident($($b:ident: $b_type:ty),*) $(-> $write_result:ty)?;)* }) => {
        $(fn $read(&self $(, $a: $a_type)*) -> $read_result {
            Trainer::$read(self $(, $a)*)
        })*
        $(fn $write(&mut self $(, $b: $b_type)*) $(-> $write_result)? {
            Trainer::$write(self $(, $b)*)
        })*
    };
}

impl Training for Trainer {
    fn combine_chunks(
        &mut self,
        metadata: &[ShardMetadata],
    ) -> Result<BTreeMap<String, f64>, Error> {
        let mut sum = Metrics::default();
        metadata.iter().for_each(|chunk| sum.add(&chunk.metrics));
        Ok(sum.summary())
    }

    fn on_evaluation(&mut self, means: &BTreeMap<String, f64>) -> Result<(), Error> {
        self.record_evaluation(means);
        Ok(())
    }

    forward_methods! {
        reads {
            fn step() -> Step;
            fn total_steps() -> u64;
            fn identity() -> &str;
            fn sample_hash() -> String;
            fn progress() -> Progress;
            fn num_elements() -> usize;
            fn rows(step: Step, shard: ShardId) -> Vec<u64>;
            fn num_eval_chunks() -> u32;
            fn tracks_best() -> bool;
            fn best_status() -> BestStatus;
            fn num_state_values() -> usize;
            fn values(range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError>;
            fn partial_snapshot(with_parameters: bool, requested: &BTreeSet<u32>) -> Result<Snapshot, DeviceError>;
            fn parameter_hash() -> Result<String, DeviceError>;
            fn optimizer_hash() -> Result<Option<String>, DeviceError>;
            fn tensor_device() -> Option<muster_tensor::Device>;
            fn held_segments() -> Vec<u32>;
            fn segment(segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError>;
            fn segment_digest(segment: u32) -> Result<Option<[u8; 32]>, DeviceError>;
            fn num_segment_values(segment: u32) -> usize;
            fn num_parameters(segment: u32) -> usize;
            fn parameters(segment: u32) -> Result<Cow<'_, [f32]>, DeviceError>;
            fn as_sequential() -> Result<&dyn SequentialModel, Error>;
            fn sizes() -> Result<Model, Error>;
            fn validation_chunk(chunk: u32) -> Result<Batch, Error>;
        }
        writes {
            fn contribute(shard: ShardId, out: &mut Vector) -> Result<ShardMetadata, Error>;
            fn contribute_with_hook(shard: ShardId, out: &mut Vector, on_gradient: PartHook<'_>) -> Result<ShardMetadata, Error>;
            fn apply(reduced: View<'_>, metadata: &[ShardMetadata]) -> Result<StepReport, Error>;
            fn take_data_loading_time() -> Duration;
            fn evaluate_chunk(chunk: u32) -> Result<Metrics, Error>;
            fn load_state(progress: Progress, parts: Vec<Vec<f32>>) -> Result<(), Error>;
            fn restore(files: &Files, identity: &str) -> Result<(), CheckpointError>;
            fn retain_segments(retained: &BTreeSet<u32>);
            fn set_progress(progress: Progress);
            fn insert_segment(segment: u32, values: Vec<f32>) -> Result<(), Error>;
            fn set_parameters(segment: u32, values: &[f32]);
            fn profile_sections(now: &dyn Fn() -> Duration) -> Result<SectionProfile, Error>;
            fn begin() -> Result<(), Error>;
            fn samples(shard: ShardId) -> Result<ShardSamples, Error>;
            fn apply_sums(sums: &SegmentSums, metadata: &[ShardMetadata]) -> Result<StepReport, Error>;
        }
    }
}
