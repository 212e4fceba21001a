//! A trained model, rebuilt from its parameters and its model card. The card is the metadata that
//! describes the model's architecture and inputs.

use std::fmt;
use std::path::Path;

use muster_data::formats::csv::{InferenceRows, MAX_PREPROCESSED_FEATURES};
use muster_models::families::{Decoder, family_of};
use muster_models::saved::{MatchedTensors, for_pytorch};
use muster_models::{ComputeOptions, Family, SampleShape, build_model, options};
use muster_tensor::{Device, Var};
use muster_trainer::checkpoint::{self, ModelCard, NamedTensor, SavedModel};
use muster_trainer::job::Table;
use muster_trainer::recipe::Precision;
use muster_trainer::sequential::{Parameters, SequentialModel};
use muster_trainer::{Batch, Learner, LearnerError, Metrics, shard_pass};

use crate::{Error, ProgramWeights};

/// A trained model, fully loaded into memory.
pub struct Model {
    saved: SavedModel,
    card: ModelCard,
    family: &'static dyn Family,
    options: Table,
    samples: SampleShape,
    /// The model's layers and loss function, without parameter values.
    learner: Box<dyn Learner>,
    parameters: Parameters,
}

impl fmt::Debug for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Model({}, step {})", self.card.family, self.card.step)
    }
}

/// A classifier's outputs for a batch. Both vectors have the shape `[samples, classes]`.
pub(crate) struct Scores {
    logits: Vec<f32>,
    log_probabilities: Vec<f32>,
    num_classes: usize,
}

impl Scores {
    /// Returns the highest-scoring class and the log-probabilities of each sample. The first class
    /// wins a tie.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (usize, &[f32])> {
        let argmax = |row: &[f32]| {
            (0..row.len()).fold(
                0,
                |best, index| if row[index] > row[best] { index } else { best },
            )
        };
        self.logits
            .chunks_exact(self.num_classes)
            .map(argmax)
            .zip(self.log_probabilities.chunks_exact(self.num_classes))
    }
}

impl Model {
    /// Builds the model from its opened files.
    ///
    /// # Errors
    /// Returns an error if the model is inconsistent or has no model card.
    pub fn from_saved(mut saved: SavedModel) -> Result<Self, Error> {
        let card = saved.card.take().ok_or_else(|| {
            saved.error(if ProgramWeights::is_program_checkpoint(&saved) {
                "this is the checkpoint of a muster.Run program, and only that program can run \
                 its model; write the weights to a file with `muster export`, and pass them to \
                 the model's load_state_dict"
            } else if saved.is_pytorch {
                "the file has no model card; expected a built-in model written by `muster \
                 export`: other weights can only be loaded in PyTorch, or as model.from in a job"
            } else {
                "the checkpoint has no model card, because an earlier build wrote it; the job \
                 adds one to its next checkpoint: increase train.steps or train.epochs"
            })
        })?;
        let table = card.table();
        let family = family_of(&table).map_err(|error| saved.error(error))?;
        // The options come from a file, so validate them like a job's options.
        let assignments = family.options().iter();
        let assignments: Vec<String> = assignments
            .filter_map(|key| {
                Some(format!(
                    "{}={}",
                    key.name,
                    table.get(&format!("model.{}", key.name))?
                ))
            })
            .collect();
        let assignments: Vec<&str> = assignments.iter().map(String::as_str).collect();
        let options = options(family.name(), &assignments).map_err(|error| saved.error(error))?;
        let samples = SampleShape {
            shape: card.shape.clone(),
            num_classes: card
                .vocabulary
                .map_or(card.classes.len(), |size| size as usize),
        };
        if samples.num_classes < 2
            || samples.shape.contains(&0)
            || card.vocabulary.is_some() == (card.inputs.is_some() || !card.classes.is_empty())
        {
            return Err(saved
                .error("the model card is inconsistent; copy or export the model again")
                .into());
        }
        let mut compute_options = ComputeOptions::on(Device::Host);
        if table.get("train.precision") == Some("bf16") {
            compute_options.precision = Precision::Bf16;
        }
        let learner = build_model(&options, &samples, &compute_options)
            .map_err(|error| saved.error(error))?;
        let model = as_sequential(&*learner);
        let matched = MatchedTensors::strict(&saved, family, model.layout())?;
        let values = model
            .layout()
            .entries()
            .iter()
            .filter_map(|entry| matched.values(entry));
        let parameters = shard_pass::parameters(model, values.enumerate());
        // Unmap the model's files, so that they can be deleted from this point on.
        saved.tensors.clear();
        Ok(Self {
            saved,
            card,
            family,
            options,
            samples,
            learner,
            parameters,
        })
    }

    /// Returns the model card.
    #[must_use]
    pub fn card(&self) -> &ModelCard {
        &self.card
    }

    /// Exports the model as a single file, with Muster's or PyTorch's tensor names and shapes.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn export(&self, path: &Path, pytorch: bool) -> Result<(), Error> {
        let mut tensors = Vec::new();
        for (index, entry) in self.learner.layout().entries().iter().enumerate() {
            let values = self
                .parameters
                .get(index)
                .into_vec()
                .map_err(LearnerError::from)?;
            match pytorch {
                true => tensors.extend(for_pytorch(self.family, entry, values)),
                false => tensors.push(NamedTensor::new(
                    entry.name.clone(),
                    entry.shape.clone(),
                    values.into(),
                )),
            }
        }
        Ok(checkpoint::export(
            path,
            ModelCard {
                pytorch,
                ..self.card.clone()
            },
            tensors,
        )?)
    }

    /// Opens a table whose rows are read as inputs to this model.
    pub(crate) fn rows<'a>(&'a self, path: &'a Path) -> Result<InferenceRows<'a>, Error> {
        let inputs = self.card.inputs.as_ref().ok_or_else(|| {
            self.saved.error(match self.card.vocabulary {
                Some(_) => format!(
                    "this is a {:?} model, which generates text and has no classes; use \
                     muster sample",
                    self.family.name()
                ),
                None => format!(
                    "a model with more than {MAX_PREPROCESSED_FEATURES} features does not store its \
                     columns; export it and preprocess the rows yourself"
                ),
            })
        })?;
        Ok(InferenceRows::open(path, inputs, &self.card.classes)?)
    }

    /// Computes the scores of a batch. `rows` holds the samples' row numbers for error messages.
    pub(crate) fn scores(&self, batch: &Batch, rows: &[u64]) -> Result<Scores, LearnerError> {
        let (model, num_classes) = (as_sequential(&*self.learner), self.samples.num_classes);
        let mut scores = Scores {
            logits: Vec::new(),
            log_probabilities: Vec::new(),
            num_classes,
        };
        if !rows.is_empty() {
            let logits = model.infer(0..model.sections().len(), &self.parameters, batch, None)?;
            scores.log_probabilities =
                Var::from(logits.clone()).log_softmax().value().into_vec()?;
            scores.logits = logits.into_vec()?;
        }
        match scores
            .log_probabilities
            .iter()
            .position(|value| !value.is_finite())
        {
            Some(index) => Err(LearnerError(format!(
                "the model output is NaN or infinite for row {}; expected input values on \
                 the same scale as the training data",
                rows[index / num_classes]
            ))),
            None => Ok(scores),
        }
    }

    pub(crate) fn metrics(&self, batch: &Batch) -> Result<Metrics, LearnerError> {
        as_sequential(&*self.learner).measure(0, &self.parameters, batch, None)
    }

    /// Creates a decoder with an empty context.
    pub(crate) fn decoder(&self) -> Result<Box<dyn Decoder>, Error> {
        let decoder = self
            .family
            .decoder(&self.options, &self.samples, &self.parameters);
        let message = format!(
            "this model belongs to the family {:?}, which classifies samples and does not \
             generate text; use muster predict",
            self.family.name()
        );
        Ok(decoder.ok_or_else(|| self.saved.error(message))?)
    }

    pub(crate) fn samples(&self) -> &SampleShape {
        &self.samples
    }
}

fn as_sequential(learner: &dyn Learner) -> &dyn SequentialModel {
    learner
        .as_sequential()
        .expect("invariant: every family is a sequential model")
}
