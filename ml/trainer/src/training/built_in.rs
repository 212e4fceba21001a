//! The implementation of [`Training`] and its capabilities for built-in models.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use muster_cluster::partition::Model;
use muster_cluster::{ShardId, Step};

use super::{Evaluation, Partitionable, ShardedState, Training, TrainingState};
use crate::SharedValues;
use crate::best::BestStatus;
use crate::checkpoint::{CheckpointError, Files};
use crate::learner::Batch;
use crate::metadata::ShardMetadata;
use crate::sequential::{PartHook, SequentialModel};
use crate::shard_pass::ShardSamples;
use crate::sums::SegmentSums;
use crate::trainer::{Error, Progress, SectionProfile, Snapshot, StepReport, Trainer};
use crate::vector::{DeviceError, Vector, View};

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

impl TrainingState for Trainer {
    forward_methods! {
        reads {
            fn step() -> Step;
            fn total_steps() -> u64;
            fn identity() -> &str;
            fn progress() -> Progress;
            fn tensor_device() -> Option<muster_tensor::Device>;
            fn num_elements() -> usize;
            fn rows(step: Step, shard: ShardId) -> Vec<u64>;
            fn num_state_values() -> usize;
            fn values(range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError>;
            fn snapshot() -> Result<Snapshot, DeviceError>;
            fn parameter_hash() -> Result<String, DeviceError>;
            fn optimizer_hash() -> Result<Option<String>, DeviceError>;
        }
        writes {
            fn apply(reduced: View<'_>, metadata: &[ShardMetadata]) -> Result<StepReport, Error>;
            fn take_data_loading_time() -> Duration;
            fn begin() -> Result<(), Error>;
            fn load_state(progress: Progress, parts: Vec<Vec<f32>>) -> Result<(), Error>;
            fn restore(files: &Files, identity: &str) -> Result<(), CheckpointError>;
        }
    }

    fn contribute(
        &mut self,
        shard: ShardId,
        out: &mut Vector,
        on_gradient: PartHook<'_>,
    ) -> Result<ShardMetadata, Error> {
        self.contribute_with_hook(shard, out, on_gradient)
    }

    fn as_sharded(&self) -> Option<&dyn ShardedState> {
        Some(self)
    }

    fn as_sharded_mut(&mut self) -> Option<&mut dyn ShardedState> {
        Some(self)
    }
}

impl Training for Trainer {
    fn as_built_in(&mut self) -> Option<&mut Trainer> {
        Some(self)
    }

    fn as_partitionable(&self) -> Option<&dyn Partitionable> {
        Some(self)
    }

    fn as_partitionable_mut(&mut self) -> Option<&mut dyn Partitionable> {
        Some(self)
    }
}

impl Evaluation for Trainer {
    forward_methods! {
        reads {
            fn num_eval_chunks() -> u32;
            fn tracks_best() -> bool;
            fn best_status() -> BestStatus;
        }
        writes {}
    }

    fn chunk_metadata(&mut self, chunk: u32) -> Result<ShardMetadata, Error> {
        let metrics = self.evaluate_chunk(chunk)?;
        Ok(ShardMetadata::from_metrics(ShardId(chunk), metrics))
    }

    fn combine_chunks(
        &mut self,
        metadata: &[ShardMetadata],
    ) -> Result<BTreeMap<String, f64>, Error> {
        Ok(self.summarize_validation(ShardMetadata::total(metadata)))
    }

    fn on_evaluation(&mut self, means: &BTreeMap<String, f64>) -> Result<(), Error> {
        self.record_evaluation(means);
        Ok(())
    }
}

impl ShardedState for Trainer {
    forward_methods! {
        reads {
            fn held_segments() -> Vec<u32>;
            fn num_segment_values(segment: u32) -> usize;
            fn segment(segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError>;
        }
        writes {
            fn retain_segments(retained: &BTreeSet<u32>);
            fn insert_segment(segment: u32, values: Vec<f32>) -> Result<(), Error>;
        }
    }
}

impl Partitionable for Trainer {
    forward_methods! {
        reads {
            fn num_parameters(segment: u32) -> usize;
            fn parameters(segment: u32) -> Result<Cow<'_, [f32]>, DeviceError>;
            fn segment_digest(segment: u32) -> Result<Option<[u8; 32]>, DeviceError>;
            fn partial_snapshot(with_parameters: bool, requested: &BTreeSet<u32>) -> Result<Snapshot, DeviceError>;
            fn as_sequential() -> Result<&dyn SequentialModel, Error>;
            fn sizes() -> Result<Model, Error>;
            fn validation_chunk(chunk: u32) -> Result<Batch, Error>;
        }
        writes {
            fn set_parameters(segment: u32, values: &[f32]);
            fn set_progress(progress: Progress);
            fn profile_sections(now: &dyn Fn() -> Duration) -> Result<SectionProfile, Error>;
            fn samples(shard: ShardId) -> Result<ShardSamples, Error>;
            fn apply_sums(sums: &SegmentSums, metadata: &[ShardMetadata]) -> Result<StepReport, Error>;
        }
    }
}
