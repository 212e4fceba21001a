//! The [`Family`] trait, which every model family implements, and the types in its signatures.

use std::fmt;

use muster_tensor::Device;
use muster_trainer::chain::Parameters;
use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::recipe::{Precision, Recompute};
use muster_trainer::{Entry, Learner};

/// A model family: its options, what they mean for its size, and the learner that they make.
pub trait Family: fmt::Debug + Sync {
    /// Its name, as a job file writes it.
    fn name(&self) -> &'static str;

    /// Its options: the keys that it adds to the section `[model]`.
    fn options(&self) -> &'static [Key];

    /// Which samples it learns from.
    fn takes(&self) -> Takes;

    /// Whether it offers `train.precision = "bf16"` and `train.recompute = "blocks"`.
    fn has_precisions(&self) -> bool {
        false
    }

    /// The tokens of one sample, of a family that takes tokens.
    ///
    /// # Errors
    /// Where `options` are of another family.
    fn context(&self, _options: &Table) -> Result<Option<u32>, TableError> {
        Ok(None)
    }

    /// How large the model becomes, or why these options and samples do not fit each other. Each option is
    /// sound alone.
    ///
    /// # Errors
    /// The key to change, and what to do.
    fn size(&self, options: &Table, samples: &SampleShape) -> Result<Size, Unfit>;

    /// A parameter as PyTorch's modules have it.
    fn in_pytorch(&self, entry: &Entry) -> InPytorch {
        InPytorch::named(entry.name.clone(), entry)
    }

    /// What goes on with a text, of a family that takes tokens.
    fn decoder(
        &self,
        _options: &Table,
        _samples: &SampleShape,
        _parameters: &Parameters,
    ) -> Option<Box<dyn Decoder>> {
        None
    }

    /// The learner. It is asked only for what [`Family::size`] found to fit.
    ///
    /// # Errors
    /// Where it cannot be made all the same.
    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        on: &Computing,
    ) -> Result<Box<dyn Learner>, LearnerError>;
}

/// A model of tokens that keeps what it has read.
pub trait Decoder {
    /// The logits of the token behind these: one at least, of the vocabulary, and in all no more than the context.
    ///
    /// # Errors
    /// When results cannot be read.
    fn read(&mut self, tokens: &[u32]) -> Result<Vec<f32>, LearnerError>;
}

/// A parameter in a `state_dict`.
#[derive(Clone, Debug)]
pub struct InPytorch {
    pub(crate) name: String,
    /// Linear layers are `[outputs, inputs]` there.
    pub(crate) is_transposed: bool,
    /// A second tensor, where ours is the sum of two.
    pub(crate) summand: Option<&'static str>,
}

impl InPytorch {
    pub(crate) fn named(name: String, entry: &Entry) -> Self {
        Self {
            name,
            is_transposed: entry.shape.len() == 2,
            summand: None,
        }
    }
}

/// Which samples a family learns from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takes {
    /// Rows of features, in any shape.
    Rows,
    /// Rows of features whose shape is `[channels, height, width]`.
    Images,
    /// Windows of tokens.
    Tokens,
}

/// What a model has to know of its samples.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SampleShape {
    /// The shape of one sample; `[context]` for tokens.
    pub shape: Vec<usize>,
    /// The number of classes; for tokens, the vocabulary.
    pub num_classes: usize,
}

impl SampleShape {
    /// The number of values in one sample.
    #[must_use]
    pub fn num_features(&self) -> usize {
        let sizes = self.shape.iter();
        sizes.fold(1, |product: usize, &size| product.saturating_mul(size))
    }

    /// The shape of an image, or a refusal that names the family.
    pub(crate) fn image(&self, family: &str) -> Result<[usize; 3], Unfit> {
        self.shape.as_slice().try_into().map_err(|_| {
            let shape = &self.shape;
            let side = if family == "cnn" { "[1, 8, 8]" } else { "[3, 32, 32]" };
            Unfit::new(
                "data.shape",
                format!(
                    "shape = {shape:?} is no image; a {family:?} expects [channels, height, width], e.g. shape = {side}"
                ),
            )
        })
    }
}

/// How large a model becomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The number of its parameters.
    pub num_parameters: u64,
    /// The values of its widest layer, for one sample.
    pub widest: u64,
}

impl Size {
    /// A model without layers: the samples alone.
    pub(crate) fn of(samples: &SampleShape) -> Self {
        Self {
            num_parameters: 0,
            widest: samples.num_features() as u64,
        }
    }

    /// With a layer that has so many parameters and gives so many values.
    pub(crate) fn and(self, num_parameters: u64, num_values: u64) -> Self {
        Self {
            num_parameters: self.num_parameters.saturating_add(num_parameters),
            widest: self.widest.max(num_values),
        }
    }

    /// With a linear layer and its biases.
    pub(crate) fn and_linear(self, inputs: u64, outputs: u64) -> Self {
        let weights = inputs.saturating_mul(outputs);
        self.and(weights.saturating_add(outputs), outputs)
    }
}

/// Where and how a model computes.
#[derive(Clone, Debug)]
pub struct Computing {
    /// On which device.
    pub device: Device,
    /// In which numbers.
    pub precision: Precision,
    /// What the backward pass computes again.
    pub recompute: Recompute,
}

impl Computing {
    /// In f32, with nothing computed again.
    #[must_use]
    pub fn on(device: Device) -> Self {
        Self {
            device,
            precision: Precision::F32,
            recompute: Recompute::None,
        }
    }
}

/// Options and samples that do not fit each other.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Unfit {
    /// The key to change.
    pub key: &'static str,
    /// What is wrong, and what to do.
    pub message: String,
}

impl Unfit {
    pub(crate) fn new(key: &'static str, message: String) -> Self {
        Self { key, message }
    }
}

impl From<TableError> for Unfit {
    fn from(error: TableError) -> Self {
        Self::new("model.family", error.to_string())
    }
}

impl From<Unfit> for LearnerError {
    fn from(unfit: Unfit) -> Self {
        Self(unfit.message)
    }
}
