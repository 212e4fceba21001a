//! The forward and backward passes of one shard on one rank of a partitioned model.
//!
//! The rank computes ranges of consecutive sections, which are indivisible groups of layers. The
//! caller supplies the parameters for each pass. Activations are either kept for the next range or
//! sent to another rank as plain values.
//!
//! ```text
//!   [receive] forward(range) ... [send | receive] ... backward [send] take(entry) ... metadata
//! ```

mod tied;

use std::collections::BTreeSet;
use std::ops::Range;

use muster_cluster::ShardId;
use muster_tensor::Tensor;

use crate::finite::NotFinite;
use crate::learner::{Batch, LearnerError, Metrics};
use crate::metadata::ShardMetadata;
use crate::rng::ShardRng;
use crate::sequential::{
    Contributions, ForwardState, Gradients, Parameters, SequentialModel, Shard,
};
use crate::spike::squares::Squares;
use crate::vector::start_pass;

/// The number of evaluation chunks that a rank processes each time it fetches a section's
/// parameters from other ranks.
pub const EVAL_CHUNKS_PER_FETCH: usize = 4;

/// The inputs for computing one shard.
#[derive(Debug)]
pub struct ShardSamples {
    /// The shard's id.
    pub shard: ShardId,
    pub(crate) batch: Batch,
    pub(crate) rng: ShardRng,
    /// The digest of the samples' row numbers.
    pub(crate) digest: [u8; 32],
}

/// The values passed between two ranges of sections: activations in the forward pass, and their
/// gradient in the backward pass.
#[derive(Debug)]
pub struct BoundaryValues {
    num_samples: usize,
    values: Option<Tensor<2>>,
}

impl BoundaryValues {
    fn for_batch(batch: &Batch) -> Self {
        Self {
            num_samples: batch.num_samples(),
            values: None,
        }
    }

    /// Returns the number of values that cross the boundary before `section`.
    #[must_use]
    pub fn len_at(&self, model: &dyn SequentialModel, section: usize) -> usize {
        self.num_samples * model.sections()[section].num_inputs
    }

    /// Stores values received from another rank.
    pub fn receive(&mut self, model: &dyn SequentialModel, values: Vec<f32>) {
        let shape = [self.num_samples, values.len() / self.num_samples.max(1)];
        self.values = Some(Tensor::new(values, shape, model.device()));
    }

    /// Takes the values so that they can be sent to another rank. Empty before the first section.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn take_output(&mut self) -> Result<Vec<f32>, LearnerError> {
        Ok(self
            .values
            .take()
            .map(Tensor::into_vec)
            .transpose()?
            .unwrap_or_default())
    }
}

/// The in-progress computation of one shard on one rank.
pub struct ShardPass<'a> {
    model: &'a dyn SequentialModel,
    samples: &'a ShardSamples,
    /// The output of the last pass, or the input of the next.
    pub boundary: BoundaryValues,
    /// The saved state of the ranges that still need their backward pass.
    saved_states: Vec<Box<dyn ForwardState + 'a>>,
    /// The gradients computed so far, by tensor.
    contributions: Contributions,
    metrics: Metrics,
    not_finite: Option<NotFinite>,
    squares: Squares,
}

impl std::fmt::Debug for ShardPass<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ShardPass(shard {})", self.shard())
    }
}

impl<'a> ShardPass<'a> {
    /// Starts the computation of a shard.
    #[must_use]
    pub fn new(model: &'a dyn SequentialModel, samples: &'a ShardSamples) -> Self {
        Self {
            model,
            samples,
            boundary: BoundaryValues::for_batch(&samples.batch),
            saved_states: Vec::new(),
            contributions: Contributions::new(model.layout()),
            metrics: Metrics::default(),
            not_finite: None,
            squares: Squares::default(),
        }
    }

    /// Returns the shard's id.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.samples.shard
    }

    /// Runs the forward pass through `range`. If the range includes the loss, also runs its
    /// backward pass.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    pub fn forward(
        &mut self,
        range: Range<usize>,
        parameters: &Parameters,
    ) -> Result<(), LearnerError> {
        let shard = Shard {
            batch: &self.samples.batch,
            rng: &self.samples.rng,
        };
        start_pass(self.model.device());
        let input = self.boundary.values.take();
        if range.end < self.model.sections().len() {
            let (output, state) = self.model.forward(range, parameters, shard, input)?;
            self.boundary.values = Some(output);
            self.saved_states.push(state);
            return Ok(());
        }
        let (gradients, metrics) =
            self.model
                .finish(range.start, parameters, shard, input, &mut |_, _| {})?;
        self.store_gradients(gradients);
        self.metrics = metrics()?;
        Ok(())
    }

    /// Runs the backward pass of the most recent range that still needs one.
    pub fn backward(&mut self, parameters: &Parameters) {
        let state = self
            .saved_states
            .pop()
            .expect("invariant: a forward pass precedes each backward pass");
        let gradient = self.boundary.values.take();
        let gradient = gradient.expect("invariant: the next section has produced a gradient");
        start_pass(self.model.device());
        self.store_gradients(state.backward(parameters, gradient));
    }

    fn store_gradients(&mut self, gradients: Gradients) {
        self.boundary.values = gradients.input;
        self.contributions.add(gradients.entries);
    }

    /// Removes and returns the shard's gradient for the layout entry (tensor) at `index`. All
    /// sections that use the entry must have finished.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn take(&mut self, index: usize) -> Result<Vec<f32>, LearnerError> {
        let entry = &self.model.layout().entries()[index];
        let values = match self.contributions.take(index, entry) {
            Some(values) => values.into_vec()?,
            None => vec![0.0; entry.len()],
        };
        self.not_finite = NotFinite::first([self.not_finite, self.squares.scan(entry, &values)]);
        Ok(values)
    }

    /// Returns the shard's metadata from this rank. Call it after all gradients have been taken.
    #[must_use]
    pub fn into_metadata(self) -> ShardMetadata {
        ShardMetadata {
            shard: self.samples.shard,
            metrics: self.metrics.into(),
            digest: self.samples.digest,
            not_finite: self.not_finite,
            payload: self.squares.encode(),
        }
    }
}

/// Merges the adjacent metadata records that pipeline stages produced for the same shard. Records
/// with different sample digests are not merged, which causes the step to be rejected.
pub fn merge_metadata(metadata: &mut Vec<ShardMetadata>) {
    metadata.dedup_by(|later, first| {
        let is_same_shard = (later.shard, later.digest) == (first.shard, first.digest);
        if is_same_shard {
            first.metrics = ShardMetadata::total([&*first, &*later]).into();
            first.not_finite = NotFinite::first([first.not_finite, later.not_finite]);
            let squares = Squares::decode(&first.payload).plus(Squares::decode(&later.payload));
            first.payload = squares.encode();
        }
        is_same_shard
    });
}

/// An evaluation chunk being processed by a partitioned model.
#[derive(Debug)]
pub struct EvaluationChunk {
    batch: Batch,
    /// The output of the last range, or the input of the next.
    pub boundary: BoundaryValues,
}

impl EvaluationChunk {
    /// Starts the evaluation of a batch.
    #[must_use]
    pub fn new(batch: Batch) -> Self {
        Self {
            boundary: BoundaryValues::for_batch(&batch),
            batch,
        }
    }

    /// Runs the batch through `range`. Returns the metrics if the range includes the loss.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    pub fn forward(
        &mut self,
        model: &dyn SequentialModel,
        range: Range<usize>,
        parameters: &Parameters,
    ) -> Result<Option<Metrics>, LearnerError> {
        let input = self.boundary.values.take();
        if range.end == model.sections().len() {
            return model
                .measure(range.start, parameters, &self.batch, input)
                .map(Some);
        }
        self.boundary.values = Some(model.infer(range, parameters, &self.batch, input)?);
        Ok(None)
    }
}

/// Returns the indices of the entries that a range of sections uses.
#[must_use]
pub fn entries(model: &dyn SequentialModel, range: Range<usize>) -> BTreeSet<usize> {
    let sections = model.sections()[range].iter();
    sections
        .flat_map(|section| &section.entries)
        .copied()
        .collect()
}

/// Returns the indices of the entries shared by the first and last sections.
#[must_use]
pub fn tied_entries(model: &dyn SequentialModel) -> BTreeSet<usize> {
    match model.sections().len() {
        len @ 2.. => &entries(model, 0..1) & &entries(model, len - 1..len),
        _ => BTreeSet::new(),
    }
}

/// Builds [`Parameters`] on the model's device from pairs of entry index and values.
///
/// # Panics
/// Panics if an entry has the wrong length.
#[must_use]
pub fn parameters(
    model: &dyn SequentialModel,
    values: impl IntoIterator<Item = (usize, Vec<f32>)>,
) -> Parameters {
    let entries = values.into_iter().map(|(index, values)| {
        let len = values.len();
        (index, Tensor::new(values, [len], model.device()))
    });
    Parameters::new(model.layout(), entries)
}
