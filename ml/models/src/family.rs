//! The [`Family`] trait, which every model family implements, and the types in its signatures.

use std::fmt;

use muster_tensor::Device;
use muster_trainer::job::{Key, Table, TableError, TypedKey};
use muster_trainer::learner::LearnerError;
use muster_trainer::recipe::{Precision, Recompute};
use muster_trainer::sequential::Parameters;
use muster_trainer::{Dataset, Entry, Learner, Objective, keys};

use crate::output::Output;
use crate::test_case::TestCase;

/// A model architecture: defines its options, computes the model size, and builds the [`Learner`],
/// which computes the loss and gradients for the trainer.
pub trait Family: fmt::Debug + Sync {
    /// Returns the name that selects this family in `model.family`.
    fn name(&self) -> &'static str;

    /// Returns the keys that this family adds to the `[model]` section.
    fn options(&self) -> &'static [Key];

    /// Returns the kind of samples that this family trains on.
    fn takes(&self) -> InputKind;

    /// Returns the objectives that this family supports. The first is preferred.
    fn objectives(&self) -> &'static [Objective] {
        &[Objective::Classification]
    }

    /// Whether this family is designed for sequences, so that a table with a time column is read as
    /// a time series by default.
    fn is_recurrent(&self) -> bool {
        false
    }

    /// Whether a classification job that does not configure its preprocessing gets standardized or
    /// scaled features. Jobs with other objectives always do.
    fn scales_inputs_by_default(&self) -> bool {
        false
    }

    /// Returns `(key, value)` pairs that replace the general defaults for this family, such as
    /// `(LEARNING_RATE.path(), "0.01")`. Values are written as on the command line.
    fn job_defaults(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }

    /// Whether this family embeds the categories that have too many values for one-hot encoding.
    fn has_embeddings(&self) -> bool {
        false
    }

    /// Whether this family can train on a GPU.
    fn runs_on_gpus(&self) -> bool {
        true
    }

    /// Returns small configurations that exercise every code path. The tests of gradients and
    /// pipeline stages, and `muster doctor --compute`, run all of them.
    fn test_cases(&self) -> &'static [TestCase] {
        &[]
    }

    /// Describes the model's outputs other than its class scores or predicted values. They follow
    /// those in each row of the result of `SequentialModel::infer`, in this order.
    ///
    /// # Errors
    /// Returns an error if the options belong to another family.
    fn outputs(&self, _options: &Table, _samples: &SampleShape) -> Result<Vec<Output>, TableError> {
        Ok(Vec::new())
    }

    /// Returns the function that derives initial parameter values from the training set, if any.
    fn data_initializer(&self) -> Option<DataInitializer> {
        None
    }

    /// Returns one-sentence warnings about a job with this many training samples and steps. Their
    /// kind is "unknowable": settings that are certainly wrong must be rejected instead.
    ///
    /// # Errors
    /// Returns an error if the options belong to another family.
    fn warnings(
        &self,
        _options: &Table,
        _samples: &SampleShape,
        _num_samples: u64,
        _num_steps: u64,
    ) -> Result<Vec<String>, TableError> {
        Ok(Vec::new())
    }

    /// Whether this family supports mixed precision (`train.precision = "bf16"`) and activation
    /// checkpointing (`train.recompute = "blocks"`).
    fn has_precisions(&self) -> bool {
        false
    }

    /// Returns the context length in tokens, or `None` if this family is not a language model.
    ///
    /// # Errors
    /// Returns an error if the options belong to another family.
    fn context(&self, _options: &Table) -> Result<Option<u32>, TableError> {
        Ok(None)
    }

    /// Computes the size of the model. Each option has already been validated individually.
    ///
    /// # Errors
    /// Returns an error if the options are incompatible with each other or with the samples. The
    /// error names the key to change and how to fix it.
    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError>;

    /// Returns the name and form of a parameter in the equivalent PyTorch module.
    fn in_pytorch(&self, entry: &Entry) -> PytorchMapping {
        PytorchMapping::named(entry.name.clone(), entry)
    }

    /// Returns a decoder for text generation, or `None` if this family is not a language model.
    fn decoder(
        &self,
        _options: &Table,
        _samples: &SampleShape,
        _parameters: &Parameters,
    ) -> Option<Box<dyn Decoder>> {
        None
    }

    /// Builds the learner. Called only with options and samples that [`Family::size`] accepted.
    ///
    /// # Errors
    /// Returns an error if the learner still cannot be built.
    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError>;
}

/// Computes initial values by parameter name, from the model options, the job's data and its seed.
/// The result must be bitwise identical on every rank.
pub type DataInitializer = fn(&Table, &Dataset, u64) -> Result<InitialValues, TableError>;

/// Initial parameter values, by name.
pub type InitialValues = Vec<(String, Vec<f32>)>;

/// The objectives of a family whose output layer can hold either logits or predicted values.
pub(crate) const SUPERVISED: &[Objective] = &[Objective::Classification, Objective::Regression];

/// A language model that caches the tokens it has processed, for text generation.
pub trait Decoder {
    /// Appends `tokens` and returns the logits for the next token.
    ///
    /// `tokens` must be non-empty and in the vocabulary. The total across all calls must not exceed
    /// the context length.
    ///
    /// # Errors
    /// Returns an error if the results cannot be read from the tensor backend.
    fn read(&mut self, tokens: &[u32]) -> Result<Vec<f32>, LearnerError>;
}

/// The representation of a parameter in a PyTorch `state_dict`.
#[derive(Clone, Debug)]
pub struct PytorchMapping {
    pub(crate) name: String,
    /// Whether the matrix is transposed. PyTorch stores linear weights as `[outputs, inputs]`.
    pub(crate) is_transposed: bool,
    /// The name of a second tensor, if Muster's parameter is the sum of two PyTorch tensors.
    pub(crate) added_tensor: Option<&'static str>,
}

impl PytorchMapping {
    pub(crate) fn named(name: String, entry: &Entry) -> Self {
        Self {
            name,
            is_transposed: entry.shape.len() == 2,
            added_tensor: None,
        }
    }
}

/// The kind of samples that a family trains on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputKind {
    /// Rows of features, in any shape.
    Rows,
    /// Rows of features with shape `[channels, height, width]`.
    Images,
    /// Windows of tokens.
    Tokens,
}

/// The sample shape and class count that determine a model's input and output sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SampleShape {
    /// The shape of one sample; `[context]` for tokens.
    pub shape: Vec<usize>,
    /// The number of classes, or the vocabulary size for tokens. For regression, the number of
    /// targets, and 0 for unsupervised learning.
    pub num_classes: usize,
}

impl SampleShape {
    /// Returns the number of values in one sample.
    #[must_use]
    pub fn num_features(&self) -> usize {
        let sizes = self.shape.iter();
        sizes.fold(1, |product: usize, &size| product.saturating_mul(size))
    }

    /// Returns `[channels, height, width]`, or an error that names `family` if the samples are not
    /// images.
    pub(crate) fn image(&self, family: &str) -> Result<[usize; 3], ConfigError> {
        self.shape.as_slice().try_into().map_err(|_| {
            let shape = &self.shape;
            let example = if family == "cnn" {
                "[1, 8, 8]"
            } else {
                "[3, 32, 32]"
            };
            ConfigError::new(
                keys::data::SHAPE,
                format!(
                    "shape = {shape:?} is not an image shape; a {family:?} expects \
                     [channels, height, width], e.g. shape = {example}"
                ),
            )
        })
    }
}

/// The size of a model, for limit checks and memory estimates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelSize {
    pub num_parameters: u64,
    /// The number of activations per sample in the widest layer.
    pub max_layer_width: u64,
}

impl ModelSize {
    /// Returns the size of a model with no layers, which counts only the input.
    pub(crate) fn new(samples: &SampleShape) -> Self {
        Self {
            num_parameters: 0,
            max_layer_width: samples.num_features() as u64,
        }
    }

    /// Adds a layer with `num_parameters` parameters and `num_values` outputs per sample.
    pub(crate) fn with_layer(self, num_parameters: u64, num_values: u64) -> Self {
        Self {
            num_parameters: self.num_parameters.saturating_add(num_parameters),
            max_layer_width: self.max_layer_width.max(num_values),
        }
    }

    /// Adds linear layers that map `inputs` values through each of `widths`.
    pub(crate) fn with_linears(self, inputs: usize, widths: &[usize]) -> Self {
        let layers = std::iter::once(&inputs).chain(widths).zip(widths);
        layers.fold(self, |size, (&inputs, &outputs)| {
            size.with_linear(inputs as u64, outputs as u64)
        })
    }

    /// Adds a linear layer with a bias.
    pub(crate) fn with_linear(self, inputs: u64, outputs: u64) -> Self {
        let weights = inputs.saturating_mul(outputs);
        self.with_layer(weights.saturating_add(outputs), outputs)
    }
}

/// The device and compute settings of a model.
#[derive(Clone, Debug)]
pub struct ComputeOptions {
    /// The device that runs the model.
    pub device: Device,
    /// The floating-point precision: f32, or bf16 mixed precision.
    pub precision: Precision,
    /// The activation checkpointing mode, which selects what the backward pass recomputes.
    pub recompute: Recompute,
}

impl ComputeOptions {
    /// Returns the default settings for `device`: f32 without activation checkpointing.
    #[must_use]
    pub fn on(device: Device) -> Self {
        Self {
            device,
            precision: Precision::F32,
            recompute: Recompute::None,
        }
    }
}

/// An error for model options that are incompatible with each other, the samples or the size
/// limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    /// The job key to change.
    pub key: &'static str,
    /// A description of the problem and how to fix it.
    pub message: String,
}

impl ConfigError {
    pub(crate) fn new<T>(key: TypedKey<T>, message: String) -> Self {
        Self {
            key: key.path(),
            message,
        }
    }
}

impl From<TableError> for ConfigError {
    fn from(error: TableError) -> Self {
        Self::new(keys::model::FAMILY, error.to_string())
    }
}

impl From<ConfigError> for LearnerError {
    fn from(error: ConfigError) -> Self {
        Self(error.message)
    }
}
