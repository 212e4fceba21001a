//! The values that a model computes for a batch, and their meaning.

use muster_data::{Objective, Reference};
use muster_models::{Output, OutputKind};
use muster_tensor::{Device, Tensor, Var};
use muster_trainer::{Batch, LearnerError};

use crate::Model;

/// A model's outputs for a batch. All values are finite.
pub(crate) struct Predictions<'a> {
    model: &'a Model,
    /// The logits or predicted values of each sample, followed by the family's outputs.
    values: Vec<f32>,
    /// The shape is `[samples, classes]`. Empty unless the model is a classifier.
    log_probabilities: Vec<f32>,
    references: Vec<Reference>,
}

/// A model's outputs for one sample.
#[derive(Clone, Copy)]
pub(crate) struct Prediction<'a> {
    pub(crate) model: &'a Model,
    row: &'a [f32],
    /// Empty unless the model is a classifier.
    pub(crate) log_probabilities: &'a [f32],
    /// The reference of each regression target.
    pub(crate) references: &'a [Reference],
}

impl<'a> Predictions<'a> {
    /// Wraps the result of a forward pass. `rows` holds the samples' row numbers.
    pub(crate) fn new(
        model: &'a Model,
        values: Vec<f32>,
        rows: &[u64],
        references: &[Reference],
    ) -> Result<Self, LearnerError> {
        let mut log_probabilities = Vec::new();
        if model.objective() == Objective::Classification && !rows.is_empty() {
            let num_classes = model.samples().num_classes;
            let samples = values.chunks_exact(model.num_outputs());
            let logits: Vec<f32> = samples
                .flat_map(|row| &row[..num_classes])
                .copied()
                .collect();
            let logits = Tensor::new(logits, [rows.len(), num_classes], &Device::Host);
            log_probabilities = Var::from(logits).log_softmax().value().into_vec()?;
        }
        let predictions = Self {
            model,
            values,
            log_probabilities,
            references: references.to_vec(),
        };
        let invalid = predictions.iter().position(|prediction| {
            let mut values = prediction.row.iter().chain(prediction.log_probabilities);
            values.any(|value| !value.is_finite())
        });
        match invalid {
            Some(index) => Err(LearnerError(format!(
                "the model output is NaN or infinite for row {}; expected input values on \
                 the same scale as the training data",
                rows[index]
            ))),
            None => Ok(predictions),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Prediction<'_>> {
        let num_classes = self.model.card().classes.len();
        let num_targets = self.model.card().targets.len();
        let rows = self.values.chunks_exact(self.model.num_outputs());
        rows.enumerate().map(move |(index, row)| Prediction {
            model: self.model,
            row,
            log_probabilities: &self.log_probabilities[index * num_classes..][..num_classes],
            references: &self.references[index * num_targets..][..num_targets],
        })
    }

    /// Pairs each prediction with the sample's label in `batch`.
    pub(crate) fn with_labels<'b>(
        &'b self,
        batch: &'b Batch,
    ) -> impl Iterator<Item = (Prediction<'b>, &'b [u32])> {
        let len = self.model.label_len();
        let predictions = self.iter().enumerate();
        predictions
            .map(move |(index, prediction)| (prediction, &batch.labels[index * len..][..len]))
    }
}

impl<'a> Prediction<'a> {
    /// Returns the logits, or the predicted value of each target relative to its reference.
    pub(crate) fn values(self) -> &'a [f32] {
        &self.row[..self.model.samples().num_classes]
    }

    /// Returns the `(actual, predicted)` values of each target, in the units of the data.
    pub(crate) fn pairs(self, label: &'a [u32]) -> impl Iterator<Item = (f64, f64)> {
        let targets = self.references.iter().zip(label).zip(self.values());
        targets.map(|((reference, word), predicted)| {
            (
                reference.value(f32::from_bits(*word)),
                reference.value(*predicted),
            )
        })
    }

    /// Returns the highest-scoring class. The first class wins a tie.
    pub(crate) fn class(self) -> usize {
        let logits = self.values();
        (0..logits.len()).fold(0, |best, index| {
            if logits[index] > logits[best] {
                index
            } else {
                best
            }
        })
    }

    /// Returns each of the family's outputs with its values.
    pub(crate) fn outputs(self) -> impl Iterator<Item = (&'a Output, &'a [f32])> {
        let mut rest = &self.row[self.values().len()..];
        self.model.outputs().iter().map(move |output| {
            let values;
            (values, rest) = rest.split_at(output.len);
            (output, values)
        })
    }

    /// Returns the name and value of each output that is a score.
    pub(crate) fn scores(self) -> impl Iterator<Item = (&'static str, f32)> {
        self.outputs()
            .filter(|(output, _)| output.kind == OutputKind::Score)
            .map(|(output, values)| (output.name, values[0]))
    }
}
