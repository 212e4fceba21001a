//! The model families: a file or folder each, and a line each in [`FAMILIES`]. What a family says of itself is
//! enough for job files, their reference, their refusals and the trainer.

mod cnn;
mod gpt;
mod lstm;
mod mlp;
mod resnet;

use std::fmt;

use muster_tensor::Device;
use muster_trainer::chain::Parameters;
use muster_trainer::job::{Alternative, Choice, JobDraft, Key, Override, Schema, Section};
use muster_trainer::job::{Error, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::recipe::{Precision, Recompute};
use muster_trainer::{Entry, Learner};

use crate::limits::Size;

/// Every family that a job file may name, in alphabetical order.
#[rustfmt::skip] // A line each.
pub static FAMILIES: &[&dyn Family] = &[
    &cnn::Family,
    &gpt::Family,
    &lstm::Family,
    &mlp::Family,
    &resnet::Family,
];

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

/// The family that a job names.
///
/// # Errors
/// Where this build has none of that name.
pub fn family_of(table: &Table) -> Result<&'static dyn Family, TableError> {
    let name = table.text("model.family")?;
    let family = FAMILIES
        .iter()
        .copied()
        .find(|family| family.name() == name);
    family.ok_or_else(|| table.unknown("model.family", "a family of this build"))
}

/// The section `[model]` of a job file.
#[must_use]
pub fn section() -> Section {
    let alternative = |family: &&'static dyn Family| Alternative {
        name: family.name(),
        keys: family.options(),
    };
    Section {
        name: "model",
        keys: crate::start::KEYS.to_vec(),
        choice: Some(Choice {
            key: Key::choice("family", "model family", &[], "\"cnn\"").about("What is trained."),
            alternatives: FAMILIES.iter().map(alternative).collect(),
        }),
    }
}

/// The options of a model without a job around it: `settings` are those of the section `[model]`, such as
/// `hidden=[8]`, and defaults are filled in.
///
/// # Errors
/// As for a job file.
pub fn options(family: &str, settings: &[&str]) -> Result<Table, Error> {
    let schema = Schema {
        sections: vec![muster_trainer::job::spec::top(), section()],
    };
    let family = format!("family={family}");
    let settings = std::iter::once(family.as_str()).chain(settings.iter().copied());
    let set: Result<Vec<_>, _> = settings
        .map(|setting| Override::parse(&format!("model.{setting}")))
        .collect();
    let draft = JobDraft::parse(&schema, "", "the model", "model", &set?)?;
    draft.resolve(&schema, std::path::Path::new("/")).finish()
}
