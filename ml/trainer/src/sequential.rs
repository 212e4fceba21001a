//! The interface for models that can be partitioned. Such a model is a sequence of sections
//! (indivisible groups of layers). A rank can compute any range of consecutive sections with only
//! that range's parameters.
//!
//! ```text
//!   samples -> [section 0] -> activations -> [section 1] -> ... -> [last section] -> loss
//! ```
//! An unpartitioned model is the range of all its sections, so both cases use the same code, and
//! every [`SequentialModel`] is automatically a [`Learner`], the trainer's interface to a model.
//!
//! An *entry* is one named tensor of the model. A *contribution* is the gradient that one shard
//! produces for an entry, or the new value if the entry is a buffer.

use std::fmt;
use std::ops::Range;

use muster_tensor::{Device, Indices, Tensor};
pub use muster_training::PartHook;

use crate::flat_params::{Entry, FlatParams, Layout};
use crate::learner::{Batch, Learner, LearnerError, Metrics};
use crate::rng::ShardRng;

/// A model as a sequence of sections. Activations have the shape `[samples, values]` and are
/// contiguous in row-major order. A batch has at least one sample, except when measuring metrics.
///
/// Results are bitwise identical for every way of splitting the model into ranges.
pub trait SequentialModel: Send + Sync {
    /// See [`Learner::layout`].
    fn layout(&self) -> &Layout;

    /// Returns the sections in order. There is at least one.
    fn sections(&self) -> &[Section];

    /// Estimates the number of activations that a section needs for `num_samples` samples.
    fn activations(&self, section: usize, num_samples: usize) -> Activations;

    /// Returns the device that the model runs on.
    fn device(&self) -> &Device;

    /// Writes an entry's initial values to `out`, derived from `seed` and the entry's name.
    fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]);

    /// Loads the saved model that the job starts from, if any. Not called if the job resumes from
    /// existing training state.
    ///
    /// # Errors
    /// Returns an error if the model cannot be read or differs from the one that was submitted.
    fn saved_values(&self) -> Result<Option<SavedValues>, LearnerError> {
        Ok(None)
    }

    /// Runs the forward pass of a range that ends before the last section. Returns its activations
    /// and the state saved for the backward pass. `input` is the previous section's output, or
    /// `None` for the first section.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    fn forward<'a>(
        &'a self,
        range: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn ForwardState + 'a>), LearnerError>;

    /// Runs the forward and backward passes from section `first` to the loss, without waiting for
    /// the device.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        on_gradient: GradientHook<'_>,
    ) -> Result<(Gradients, DeferredMetrics<'a>), LearnerError>;

    /// Computes the activations of a range that ends before the last section, without dropout and
    /// without saving state for a backward pass. For a classifier, the range may include the last
    /// section and then returns the logits.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    fn infer(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError>;

    /// Computes the metrics of a batch, starting at section `first`.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError>;
}

/// A gradient hook that receives an entry's index and complete contribution during the backward
/// pass. It is called at most once per entry, and may skip entries.
pub type GradientHook<'a> = &'a mut dyn FnMut(usize, &Tensor<1>);

/// A function that overwrites an entry's initial values with those of a pretrained model, if that
/// model has the entry.
pub type SavedValues = Box<dyn Fn(&Entry, &mut [f32])>;

/// An indivisible part of a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// The display name.
    pub name: String,
    /// Indices of the layout entries that the section uses. An entry belongs to one section, unless
    /// it is *tied*: shared by the first and last sections.
    pub entries: Vec<usize>,
    /// The number of input activations per sample; 0 for the first section, which reads the sample
    /// directly.
    pub num_inputs: usize,
}

/// The number of values that a section needs in addition to its parameters, gradients and input.
/// Used for memory planning. The field names are part of the stable API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activations {
    /// Values saved from the forward pass until the backward pass.
    pub kept: usize,
    /// Values recomputed during the range's backward pass (activation checkpointing); 0 without
    /// recomputation.
    pub recorded: usize,
    /// Additional temporary values while the section itself is computed.
    pub passing: usize,
    /// Values needed during evaluation.
    pub evaluating: usize,
}

/// The samples and random number generator of a logical shard.
#[derive(Clone, Copy, Debug)]
pub struct Shard<'a> {
    /// The samples.
    pub batch: &'a Batch,
    /// The random number generator.
    pub rng: &'a ShardRng,
}

/// State that a range saves in its forward pass for its backward pass. Contains no parameters.
pub trait ForwardState {
    /// Computes the range's gradients from the gradient of its output. `parameters` must be the
    /// same as in the forward pass.
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients;
}

/// The result of a backward pass through a range.
#[derive(Debug)]
pub struct Gradients {
    /// The gradient of the input activations; `None` for the first section.
    pub input: Option<Tensor<2>>,
    /// The range's contributions, by layout entry index. Unlisted entries get no contribution.
    pub entries: Vec<(usize, Contribution)>,
}

/// A range's contribution to one entry.
#[derive(Debug)]
pub enum Contribution {
    /// The gradient, or a buffer's new value.
    Values(Tensor<1>),
    /// The nonzero rows of a sparse gradient, such as an embedding table's. Each row appears at
    /// most once. They are added after all dense contributions.
    Rows(Indices, Tensor<2>),
}

/// Metrics that may still be on a device. Calling the closure waits for the device.
pub type DeferredMetrics<'a> = Box<dyn FnOnce() -> Result<Metrics, LearnerError> + 'a>;

/// The values of a layout's entries, for all sections or only some.
#[derive(Clone)]
pub struct Parameters(Vec<Option<Tensor<1>>>);

impl fmt::Debug for Parameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let num_present = self.0.iter().flatten().count();
        write!(f, "Parameters({num_present} of {})", self.0.len())
    }
}

impl Parameters {
    /// Collects the values of some of a layout's entries, by entry index.
    ///
    /// # Panics
    /// Panics if an entry is not in the layout or has the wrong length.
    #[must_use]
    pub fn new(layout: &Layout, values: impl IntoIterator<Item = (usize, Tensor<1>)>) -> Self {
        let entries = layout.entries();
        let mut tensors = vec![None; entries.len()];
        for (index, values) in values {
            let expected = entries[index].len();
            assert_eq!(values.num_elements(), expected, "an entry must be complete");
            tensors[index] = Some(values);
        }
        Self(tensors)
    }

    /// Returns all entries as views of `flat_params`. A host buffer is copied to `device`; a buffer
    /// on another device is an error.
    fn from_flat_params(
        flat_params: &FlatParams,
        layout: &Layout,
        device: &Device,
    ) -> Result<Self, LearnerError> {
        let len = flat_params.len();
        if len != layout.len() {
            return Err(LearnerError(format!(
                "the parameter buffer has {len} elements; the model's layout has {}",
                layout.len()
            )));
        }
        let flat = match flat_params {
            FlatParams::Host(values) => Tensor::new(values.clone(), [len], device),
            FlatParams::Device(tensor) if tensor.device() == *device => tensor.clone(),
            FlatParams::Device(tensor) => {
                return Err(LearnerError(format!(
                    "the parameters are on {:?}; the model is on {device:?}",
                    tensor.device()
                )));
            }
        };
        let entries = layout.entries().iter();
        let views = entries.map(|entry| Some(flat.clone().slice_dim(0, entry.range())));
        Ok(Self(views.collect()))
    }

    /// Returns the values of an entry.
    ///
    /// # Panics
    /// Panics if the entry is absent. A range needs the entries of all its sections.
    #[must_use]
    pub fn get(&self, entry: usize) -> Tensor<1> {
        let values = self.0[entry].clone();
        values.expect("invariant: a range has the parameters of its sections")
    }
}

/// The contributions of all ranges of a model for one shard, grouped by entry.
#[derive(Debug)]
pub struct Contributions(Vec<Vec<Contribution>>);

impl Contributions {
    /// Creates an empty collection for the entries of `layout`.
    #[must_use]
    pub fn new(layout: &Layout) -> Self {
        Self(layout.entries().iter().map(|_| Vec::new()).collect())
    }

    /// Adds the contributions of one range.
    pub fn add(&mut self, entries: Vec<(usize, Contribution)>) {
        for (index, contribution) in entries {
            self.0[index].push(contribution);
        }
    }

    /// Removes and returns an entry's contributions, unsummed and in the order added.
    pub(crate) fn take_parts(&mut self, index: usize) -> Vec<Contribution> {
        std::mem::take(&mut self.0[index])
    }

    /// Removes and sums the contributions to the entry with index `index`. `None` means all zeros.
    pub fn take(&mut self, index: usize, entry: &Entry) -> Option<Tensor<1>> {
        let mut rows = Vec::new();
        let mut sum: Option<Tensor<1>> = None;
        for part in self.take_parts(index) {
            match part {
                Contribution::Rows(row_indices, values) => rows.push((row_indices, values)),
                Contribution::Values(values) => {
                    sum = Some(match sum {
                        Some(sum) => sum + values,
                        None => values,
                    });
                }
            }
        }
        for (row_indices, values) in rows {
            let [_, width] = values.dims();
            let shape = [entry.len() / width, width];
            let table = match sum {
                Some(sum) => sum.reshape(shape),
                None => Tensor::zeros(shape, &values.device()),
            };
            sum = Some(table.add_rows(&row_indices, values).flat());
        }
        sum
    }

    /// Returns the summed contribution to each entry of `layout`.
    pub fn sums(mut self, layout: &Layout) -> impl Iterator<Item = (&Entry, Option<Tensor<1>>)> {
        let entries = layout.entries().iter().enumerate();
        entries.map(move |(index, entry)| (entry, self.take(index, entry)))
    }
}

/// Computes the contributions of an unpartitioned model for one shard.
fn compute_unpartitioned<'a>(
    model: &'a dyn SequentialModel,
    flat_params: &FlatParams,
    shard: Shard<'a>,
    on_gradient: GradientHook<'_>,
) -> Result<(Contributions, DeferredMetrics<'a>), LearnerError> {
    let layout = SequentialModel::layout(model);
    let parameters =
        Parameters::from_flat_params(flat_params, layout, SequentialModel::device(model))?;
    let (gradients, metrics) = model.finish(0, &parameters, shard, None, on_gradient)?;
    let mut contributions = Contributions::new(layout);
    contributions.add(gradients.entries);
    Ok((contributions, metrics))
}

/// Like [`Learner::contribute`], but passes parts of the contribution to a hook as soon as they are
/// complete.
///
/// # Errors
/// Returns an error if the samples do not match the model.
pub fn contribute(
    model: &dyn SequentialModel,
    flat_params: &FlatParams,
    shard: Shard<'_>,
    out: &mut [f32],
    on_gradient: PartHook<'_>,
) -> Result<Metrics, LearnerError> {
    let layout = model.layout();
    if out.len() != layout.len() {
        return Err(LearnerError(format!(
            "the contribution buffer has {} elements; the model's layout has {}",
            out.len(),
            layout.len()
        )));
    }
    let mut on_gradient = |entry: usize, values: &Tensor<1>| {
        if let Some(values) = values.as_slice() {
            on_gradient(layout.entries()[entry].range().start, values);
        }
    };
    let (contributions, metrics) =
        compute_unpartitioned(model, flat_params, shard, &mut on_gradient)?;
    for (entry, values) in contributions.sums(layout) {
        let entry_out = &mut out[entry.range()];
        match values {
            Some(values) => entry_out.copy_from_slice(&values.into_vec()?),
            None => entry_out.fill(0.0),
        }
    }
    metrics()
}

impl<C: SequentialModel> Learner for C {
    fn layout(&self) -> Layout {
        SequentialModel::layout(self).clone()
    }

    fn init(&self, seed: u64) -> Vec<f32> {
        let layout = SequentialModel::layout(self);
        let mut flat_params = vec![0.0; layout.len()];
        for entry in layout.entries() {
            self.first_values(entry, seed, &mut flat_params[entry.range()]);
        }
        flat_params
    }

    fn device(&self) -> Option<Device> {
        let device = SequentialModel::device(self);
        (*device != Device::Host).then(|| device.clone())
    }

    fn as_sequential(&self) -> Option<&dyn SequentialModel> {
        Some(self)
    }

    fn contribute(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
        rng: &ShardRng,
        out: &mut [f32],
    ) -> Result<Metrics, LearnerError> {
        contribute(self, flat_params, Shard { batch, rng }, out, &mut |_, _| {})
    }

    fn contribute_on_device(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
        rng: &ShardRng,
    ) -> Result<(Tensor<1>, Metrics), LearnerError> {
        let layout = SequentialModel::layout(self);
        let device = SequentialModel::device(self);
        let (contributions, metrics) =
            compute_unpartitioned(self, flat_params, Shard { batch, rng }, &mut |_, _| {})?;
        let parts = contributions
            .sums(layout)
            .map(|(entry, values)| values.unwrap_or_else(|| Tensor::zeros([entry.len()], device)));
        // Queue the entire contribution before waiting for the metrics.
        let vector = Tensor::cat(parts.collect(), 0);
        Ok((vector, metrics()?))
    }

    fn evaluate(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
    ) -> Result<Metrics, LearnerError> {
        let parameters = Parameters::from_flat_params(
            flat_params,
            SequentialModel::layout(self),
            SequentialModel::device(self),
        )?;
        self.measure(0, &parameters, batch, None)
    }
}
