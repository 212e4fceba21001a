//! The loss function and the metrics of each objective.

use muster_tensor::{Tensor, Var, read_at_once};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Batch, Layout, Metrics, Objective, regression};

use crate::network::{ForwardPass, Network, Parameter};
use crate::statistics::{TARGET_DEVIATION, TARGET_MEAN};

/// Converts a network's outputs to a loss, metrics and predictions.
#[derive(Debug)]
pub(crate) enum Loss {
    /// Softmax cross-entropy over logits.
    CrossEntropy { num_classes: usize },
    /// The mean squared error of standardized targets.
    SquaredError(TargetScale),
    /// The outputs are scores with these names, and the first one is the loss.
    Scores(&'static [&'static str]),
}

/// The mean and standard deviation of each regression target over the training set. They are stored
/// with the parameters, so a network learns standardized targets and predicts in the data's units.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TargetScale {
    num_targets: usize,
    mean: Parameter<1>,
    deviation: Parameter<1>,
}

impl TargetScale {
    /// Adds the statistics to the layout, unless it already has them.
    pub(crate) fn new(layout: &mut Layout, num_targets: usize) -> Self {
        let [mean, deviation] = [TARGET_MEAN, TARGET_DEVIATION]
            .map(|name| Parameter::statistic(layout, name, [num_targets]));
        Self {
            num_targets,
            mean,
            deviation,
        }
    }

    /// Returns the standard deviations, with shape `[1, targets]`.
    pub(crate) fn deviations(self, pass: &ForwardPass<'_>) -> Tensor<2> {
        self.deviation.row(pass)
    }

    /// Returns the differences between a network's outputs and the batch's standardized targets.
    pub(crate) fn errors(self, outputs: Tensor<2>, pass: &ForwardPass<'_>) -> Tensor<2> {
        let targets = Tensor::new(pass.batch.targets(), outputs.dims(), &outputs.device());
        outputs - (targets - self.mean.row(pass)) / self.deviations(pass)
    }
}

/// The tensors that a batch's metrics are computed from. They may still be on a device.
pub(crate) struct MetricInputs {
    tensors: Vec<Tensor<2>>,
    has_penalty: bool,
}

impl Loss {
    /// Creates the loss for `network`, which has `num_outputs` classes or targets, or else `scores`.
    pub(crate) fn new(
        objective: Objective,
        num_outputs: usize,
        scores: &'static [&'static str],
        network: &mut Network,
    ) -> Self {
        match objective {
            Objective::Classification => Self::CrossEntropy {
                num_classes: num_outputs,
            },
            Objective::Regression => Self::SquaredError(
                network.extend_last_section(|layout| TargetScale::new(layout, num_outputs)),
            ),
            Objective::Unsupervised => Self::Scores(scores),
        }
    }

    /// Returns the number of words in one sample's label.
    pub(crate) fn label_len(&self) -> usize {
        match self {
            Self::CrossEntropy { .. } => 1,
            Self::SquaredError(scale) => scale.num_targets,
            Self::Scores(_) => 0,
        }
    }

    pub(crate) fn validate_labels(&self, labels: &[u32]) -> Result<(), LearnerError> {
        if let Self::CrossEntropy { num_classes } = *self
            && let Some(sample) = (labels.iter()).position(|&label| label as usize >= num_classes)
        {
            return Err(LearnerError(format!(
                "sample {sample} of the batch has label {}; the model has {num_classes} classes, \
                 from 0 to {}",
                labels[sample],
                num_classes - 1
            )));
        }
        Ok(())
    }

    /// Converts a network's outputs to logits, to predictions in the data's units, or to scores.
    pub(crate) fn predictions(&self, outputs: Tensor<2>, pass: &ForwardPass<'_>) -> Tensor<2> {
        match self {
            Self::SquaredError(scale) => outputs * scale.deviations(pass) + scale.mean.row(pass),
            Self::CrossEntropy { .. } | Self::Scores(_) => outputs,
        }
    }

    /// Completes the forward pass. Returns the tensor that [`Self::gradient`] refers to.
    pub(crate) fn forward(
        &self,
        outputs: Var<2>,
        pass: &ForwardPass<'_>,
    ) -> (Var<2>, MetricInputs) {
        let mut tensors = vec![self.predictions(outputs.value(), pass)];
        let result = match self {
            Self::CrossEntropy { .. } => {
                let log_probabilities = outputs.log_softmax();
                tensors.push(log_probabilities.value());
                log_probabilities
            }
            Self::SquaredError(scale) => {
                tensors.extend([scale.mean.row(pass), scale.deviations(pass)]);
                outputs
            }
            Self::Scores(_) => outputs,
        };
        tensors.extend(pass.penalty.as_ref().map(Var::value));
        let has_penalty = pass.penalty.is_some();
        (
            result,
            MetricInputs {
                tensors,
                has_penalty,
            },
        )
    }

    /// Returns the gradient of the mean loss with respect to the result of [`Self::forward`].
    pub(crate) fn gradient(&self, result: &Var<2>, pass: &ForwardPass<'_>) -> Tensor<2> {
        let [num_samples, width] = result.dims();
        if let Self::SquaredError(scale) = self {
            let errors = scale.errors(result.value(), pass);
            return errors.mul_scalar(2.0 / (num_samples * width) as f64);
        }
        // A sample's loss is one of its values: the negated log-probability of its label, or its
        // first score.
        let weight = (1.0 / num_samples as f64) as f32;
        let mut gradient = vec![0.0; num_samples * width];
        for (sample, row) in gradient.chunks_exact_mut(width).enumerate() {
            match self {
                Self::CrossEntropy { .. } => row[pass.batch.labels[sample] as usize] = -weight,
                _ => row[0] = weight,
            }
        }
        Tensor::new(gradient, [num_samples, width], &result.device())
    }

    /// Sums the metrics on the host, in f64 and in sample order.
    pub(crate) fn metrics(
        &self,
        inputs: MetricInputs,
        batch: &Batch,
    ) -> Result<Metrics, LearnerError> {
        let (mut values, _) = read_at_once(inputs.tensors, Vec::new())?;
        let penalty = values.pop_if(|_| inputs.has_penalty);
        let mut metrics = match (self, &values[..]) {
            (Self::CrossEntropy { num_classes }, [logits, log_probabilities]) => {
                class_metrics(logits, log_probabilities, *num_classes, &batch.labels)
            }
            (Self::SquaredError(_), [predictions, means, deviations]) => {
                let scale = means.iter().copied().zip(deviations.iter().copied());
                regression::sums(predictions, &batch.targets(), &Vec::from_iter(scale))
            }
            (Self::Scores(names), [scores]) => score_metrics(names, scores),
            _ => unreachable!("`forward` returns the tensors that its loss needs"),
        };
        if let Some(penalty) = penalty {
            let sum = f64::from(penalty[0]) * metrics.num_samples as f64;
            metrics.sums.insert("penalty".to_owned(), sum);
        }
        Ok(metrics)
    }

    /// Returns the metrics of a batch without samples.
    pub(crate) fn empty_metrics(&self) -> Metrics {
        match self {
            Self::CrossEntropy { .. } => Metrics::none(),
            Self::SquaredError(_) | Self::Scores(_) => Metrics::default(),
        }
    }
}

fn class_metrics(
    logits: &[f32],
    log_probabilities: &[f32],
    num_classes: usize,
    labels: &[u32],
) -> Metrics {
    let scores = logits.chunks_exact(num_classes);
    let rows = scores.zip(log_probabilities.chunks_exact(num_classes));
    let mut loss = 0.0;
    let mut correct = 0.0;
    for ((scores, row), &label) in rows.zip(labels) {
        loss -= f64::from(row[label as usize]);
        correct += f64::from(u8::from(is_correct(scores, label as usize)));
    }
    let sums = [("loss".to_owned(), loss), ("accuracy".to_owned(), correct)];
    Metrics {
        num_samples: labels.len() as u64,
        sums: sums.into(),
    }
}

/// Whether `label` has the highest score. Ties go to the lowest class, and NaN is never the
/// highest.
fn is_correct(scores: &[f32], label: usize) -> bool {
    let score = scores[label];
    scores[..label].iter().all(|&other| score > other)
        && scores[label..].iter().all(|&other| score >= other)
}

fn score_metrics(names: &[&str], scores: &[f32]) -> Metrics {
    let sum = |column: usize| -> f64 {
        let values = scores.iter().skip(column).step_by(names.len());
        values.copied().map(f64::from).sum()
    };
    let columns = names.iter().copied().enumerate().chain([(0, "loss")]);
    Metrics {
        num_samples: (scores.len() / names.len()) as u64,
        sums: (columns.map(|(column, name)| (name.to_owned(), sum(column)))).collect(),
    }
}
