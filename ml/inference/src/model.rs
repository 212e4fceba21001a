//! A trained model, rebuilt from its parameters and its model card. The card is the metadata that
//! describes the model's architecture and inputs.

use std::fmt;
use std::path::Path;

use muster_data::formats::csv::MAX_PREPROCESSED_FEATURES;
use muster_data::{Objective, Reference, SampleReader};
use muster_models::families::{Decoder, family_of};
use muster_models::saved::{MatchedTensors, for_pytorch};
use muster_models::{
    ComputeOptions, Family, Output, SampleShape, TARGET_DEVIATION, build_model, is_indexed_by_ids,
    options,
};
use muster_tensor::Device;
use muster_trainer::checkpoint::{self, ModelCard, NamedTensor, SavedModel};
use muster_trainer::job::TypedKey;
use muster_trainer::job::{Affects, Table};
use muster_trainer::recipe::Precision;
use muster_trainer::sequential::{Parameters, SequentialModel};
use muster_trainer::{Batch, Entry, Learner, LearnerError, Metrics, keys, shard_pass};

use crate::predictions::Predictions;
use crate::{Error, ProgramWeights};

/// A trained model, fully loaded into memory.
pub struct Model {
    saved: SavedModel,
    card: ModelCard,
    family: &'static dyn Family,
    options: Table,
    objective: Objective,
    samples: SampleShape,
    outputs: Vec<Output>,
    target_deviations: Vec<f32>,
    /// The model's layers and loss function, without parameter values.
    learner: Box<dyn Learner>,
    parameters: Parameters,
    /// The encoding of new data that the user asked for.
    pub(crate) requested_encoding: Option<String>,
}

impl fmt::Debug for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Model({}, step {})", self.card.family, self.card.step)
    }
}

impl Model {
    /// Builds the model from its opened files.
    ///
    /// # Errors
    /// Returns an error if the model is inconsistent or has no model card.
    pub fn from_saved(mut saved: SavedModel) -> Result<Self, Error> {
        let card =
            saved.card.take().ok_or_else(|| {
                let is_group = !saved.position_files.is_empty();
                saved.error(if is_group || ProgramWeights::is_program_checkpoint(&saved) {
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
            .filter_map(|key| Some(format!("{}={}", key.name, table.get(key.path)?)))
            .collect();
        let assignments: Vec<&str> = assignments.iter().map(String::as_str).collect();
        let mut options =
            options(family.name(), &assignments).map_err(|error| saved.error(error))?;
        let objective = Objective::from_table(&table).map_err(|error| saved.error(error))?;
        options.set(keys::data::OBJECTIVE, objective, Affects::Nothing);
        if let Some(parse_settings) = table.get(keys::data::READING) {
            options.set(keys::data::READING, parse_settings, Affects::Nothing);
        }
        let samples = SampleShape {
            shape: card.shape.clone(),
            num_classes: card
                .vocabulary
                .map_or(card.classes.len() + card.targets.len(), |size| {
                    size as usize
                }),
        };
        if !is_consistent(&card, objective) || !family.objectives().contains(&objective) {
            return Err(saved
                .error("the model card is inconsistent; copy or export the model again")
                .into());
        }
        let mut compute_options = ComputeOptions::on(Device::Host);
        if table.is(keys::train::PRECISION, Precision::Bf16) {
            compute_options.precision = Precision::Bf16;
        }
        let learner = build_model(&options, &samples, &compute_options)
            .map_err(|error| saved.error(error))?;
        let outputs = family
            .outputs(&options, &samples)
            .map_err(|error| saved.error(error))?;
        let model = as_sequential(&*learner);
        let matched = MatchedTensors::strict(&saved, family, model.layout())?;
        let values = model
            .layout()
            .entries()
            .iter()
            .filter_map(|entry| matched.values(entry));
        let parameters = shard_pass::parameters(model, values.enumerate());
        let target_deviations = model.layout().entry(TARGET_DEVIATION);
        let target_deviations = target_deviations.and_then(|entry| matched.values(entry));
        let target_deviations = target_deviations.unwrap_or_default();
        // Unmap the model's files, so that they can be deleted from this point on.
        saved.tensors.clear();
        Ok(Self {
            saved,
            card,
            family,
            options,
            objective,
            samples,
            outputs,
            target_deviations,
            learner,
            parameters,
            requested_encoding: None,
        })
    }

    /// Returns the model card.
    #[must_use]
    pub fn card(&self) -> &ModelCard {
        &self.card
    }

    /// Returns the kind of target that the model predicts.
    #[must_use]
    pub fn objective(&self) -> Objective {
        self.objective
    }

    /// Describes the model's outputs other than its class scores or predicted values.
    #[must_use]
    pub fn outputs(&self) -> &[Output] {
        &self.outputs
    }

    /// Returns the shape and the row-major values of a parameter, by Muster's name for it.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<(Vec<usize>, Vec<f32>)> {
        let entries = as_sequential(&*self.learner).layout().entries();
        let index = entries.iter().position(|entry| entry.name == name)?;
        let values = self.parameters.get(index).into_vec().ok()?;
        Some((entries[index].shape.clone(), values))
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
            if pytorch {
                tensors.extend(for_pytorch(self.family, entry, values));
            } else {
                tensors.push(NamedTensor::new(
                    entry.name.clone(),
                    entry.shape.clone(),
                    values.into(),
                ));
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

    /// Selects the sheet that is read from a workbook of new data.
    ///
    /// # Errors
    /// Returns an error if the model's parser version cannot select sheets.
    pub fn select_sheet(&mut self, name: &str) -> Result<(), Error> {
        let inputs = self
            .card
            .inputs
            .as_mut()
            .filter(|inputs| inputs.layout.is_some());
        let problem = "--sheet needs a model that was trained on a table with data.parser_version \
                       = 4; move the sheet to the front instead";
        let inputs = inputs.ok_or_else(|| Error::Unsuitable(problem.to_owned()))?;
        inputs.requested_sheet = Some(name.to_owned());
        Ok(())
    }

    /// Names the encoding of new data that is text. An unknown label is reported when that data is
    /// opened.
    pub fn select_encoding(&mut self, label: &str) {
        self.requested_encoding = Some(label.to_owned());
        if let Some(inputs) = &mut self.card.inputs {
            inputs.requested_encoding = Some(label.to_owned());
        }
    }

    /// Opens data whose samples are read as inputs to this model.
    pub(crate) fn open_samples<'a>(
        &'a self,
        path: &'a Path,
    ) -> Result<Box<dyn SampleReader + 'a>, Error> {
        let reader = self.card.open_samples(path)?.ok_or_else(|| {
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
        });
        Ok(reader?)
    }

    /// Computes the outputs of a batch. `rows` holds the samples' row numbers for error messages.
    pub(crate) fn infer(
        &self,
        batch: &Batch,
        rows: &[u64],
        references: &[Reference],
    ) -> Result<Predictions<'_>, Error> {
        if batch.inputs.len() != rows.len() * self.samples.num_features()
            || references.len() != rows.len() * self.card.targets.len()
        {
            return Err(self.inputs_mismatch());
        }
        let mut values = Vec::new();
        if !rows.is_empty() {
            let model = as_sequential(&*self.learner);
            let tensor = model.infer(0..model.sections().len(), &self.parameters, batch, None)?;
            values = tensor.into_vec().map_err(LearnerError::from)?;
        }
        Ok(Predictions::new(self, values, rows, references)?)
    }

    /// Returns the error for a card whose preprocessing does not produce the model's inputs.
    pub(crate) fn inputs_mismatch(&self) -> Error {
        let problem = "the model card is inconsistent, because its inputs do not match its shape; \
                       copy or export the model again";
        self.saved.error(problem).into()
    }

    /// Returns the number of values that the model computes for one sample.
    pub(crate) fn num_outputs(&self) -> usize {
        let lengths = self.outputs.iter().map(|output| output.len);
        self.samples.num_classes + lengths.sum::<usize>()
    }

    /// Returns the standard deviation of each target over the training set.
    pub(crate) fn target_deviations(&self) -> &[f32] {
        &self.target_deviations
    }

    /// Whether the model forecasts the change since a window's last row.
    pub(crate) fn predicts_changes(&self) -> bool {
        (self.card.inputs.as_ref()).is_some_and(|inputs| inputs.forecast.is_some())
    }

    /// Returns the text of one of the family's options, such as `model.rows`.
    pub(crate) fn option<T>(&self, key: TypedKey<T>) -> Option<&str> {
        self.options.get(key)
    }

    /// Estimates the number of multiplications for one sample. The result is at least 1.
    pub(crate) fn cost(&self) -> usize {
        // Convolutions and recurrent layers use each parameter many times, so an activation counts
        // as a dot product of typical length.
        const COST_PER_ACTIVATION: usize = 100;
        let model = as_sequential(&*self.learner);
        let sections = 0..model.sections().len();
        let activations = sections.map(|section| model.activations(section, 1).evaluating);
        let num_activations = activations.sum::<usize>() + self.samples.num_features();
        // A sample reads only one row of an embedding.
        let entries = model.layout().entries().iter();
        let tables = entries.filter(|entry| is_indexed_by_ids(&entry.name));
        let num_unread: usize = tables.map(Entry::len).sum();
        model.layout().len() - num_unread + COST_PER_ACTIVATION * num_activations
    }

    /// Returns the number of words in one sample's label.
    pub(crate) fn label_len(&self) -> usize {
        self.objective.label_len(self.samples.num_classes)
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
            "this model belongs to the family {:?}, which {} and does not generate text; use \
             muster predict",
            self.family.name(),
            match self.objective {
                Objective::Classification => "classifies samples",
                Objective::Regression => "predicts numbers",
                Objective::Unsupervised => "scores samples",
            }
        );
        Ok(decoder.ok_or_else(|| self.saved.error(message))?)
    }

    pub(crate) fn samples(&self) -> &SampleShape {
        &self.samples
    }
}

/// Whether the card describes the outputs that its objective needs, and no others.
fn is_consistent(card: &ModelCard, objective: Objective) -> bool {
    let num_classes = card.classes.len();
    let num_targets = card.targets.len();
    let has_outputs = match (objective, card.vocabulary) {
        (Objective::Classification, Some(size)) => {
            size >= 2 && num_classes + num_targets == 0 && card.inputs.is_none()
        }
        (Objective::Classification, None) => num_classes >= 2 && num_targets == 0,
        (Objective::Regression, None) => num_classes == 0 && num_targets > 0,
        (Objective::Unsupervised, None) => num_classes + num_targets == 0,
        (_, Some(_)) => false,
    };
    has_outputs && !card.shape.contains(&0)
}

fn as_sequential(learner: &dyn Learner) -> &dyn SequentialModel {
    learner
        .as_sequential()
        .expect("invariant: every family is a sequential model")
}
