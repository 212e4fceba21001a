//! The [`Training`] trait, through which a rank holds either a built-in model or a program.
//!
//! [`TrainingState`] has everything that the two have in common. This module adds the capabilities
//! of built-in models, whose types a program does not need.

mod built_in;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use muster_cluster::ShardId;
use muster_cluster::partition::Model;
pub use muster_training::{Evaluation, Program, ProgramFingerprint, ShardedState, TrainingState};

use crate::learner::Batch;
use crate::metadata::ShardMetadata;
use crate::sequential::SequentialModel;
use crate::shard_pass::ShardSamples;
use crate::sums::SegmentSums;
use crate::trainer::{Error, Progress, SectionProfile, Snapshot, StepReport};
use crate::vector::DeviceError;

/// A [`TrainingState`] that may be a built-in model.
pub trait Training: TrainingState {
    fn as_built_in(&mut self) -> Option<&mut crate::Trainer> {
        None
    }
    fn as_partitionable(&self) -> Option<&dyn Partitionable> {
        None
    }
    fn as_partitionable_mut(&mut self) -> Option<&mut dyn Partitionable> {
        None
    }
}

/// A program has none of the capabilities of a built-in model.
impl<P: Program + TrainingState> Training for P {}

/// A model that the ranks can divide among themselves: its parameters by segment, and its
/// computation by section.
pub trait Partitionable {
    fn num_parameters(&self, segment: u32) -> usize;
    fn parameters(&self, segment: u32) -> Result<Cow<'_, [f32]>, DeviceError>;
    fn set_parameters(&mut self, segment: u32, values: &[f32]);
    fn set_progress(&mut self, progress: Progress);
    fn segment_digest(&self, segment: u32) -> Result<Option<[u8; 32]>, DeviceError>;
    fn partial_snapshot(
        &self,
        with_parameters: bool,
        requested: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError>;

    fn as_sequential(&self) -> Result<&dyn SequentialModel, Error>;
    fn sizes(&self) -> Result<Model, Error>;
    fn profile_sections(&mut self, now: &dyn Fn() -> Duration) -> Result<SectionProfile, Error>;
    fn samples(&mut self, shard: ShardId) -> Result<ShardSamples, Error>;
    fn validation_chunk(&self, chunk: u32) -> Result<Batch, Error>;
    fn apply_sums(
        &mut self,
        sums: &SegmentSums,
        metadata: &[ShardMetadata],
    ) -> Result<StepReport, Error>;
}
