//! Best-model selection and early stopping, based on validation metrics.

use std::collections::BTreeMap;

use muster_cluster::job::{Table, TableError};
use serde::{Deserialize, Serialize};

/// The validation metrics at one step. Both metrics are finite.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Score {
    /// The number of steps completed before the evaluation.
    pub step: u64,
    /// The mean loss.
    pub loss: f64,
    /// The fraction of correct predictions.
    pub accuracy: f64,
}

impl Eq for Score {}

impl Score {
    /// Returns `None` if the loss is not finite, so that such parameters are never selected.
    pub(crate) fn from_metrics(step: u64, means: &BTreeMap<String, f64>) -> Option<Self> {
        Some(Self {
            step,
            loss: means.get("loss").copied().filter(|loss| loss.is_finite())?,
            accuracy: means.get("accuracy").copied().unwrap_or_default(),
        })
    }
}

/// The metric that selects the best evaluation, and the early stopping patience.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selection {
    uses_accuracy: bool,
    patience: Option<u64>,
}

impl Selection {
    /// Returns `None` if best-model selection is disabled.
    pub(crate) fn from_table(table: &Table) -> Result<Option<Self>, TableError> {
        let patience = table.optional("train.patience")?;
        let uses_accuracy = match table.get("train.best") {
            None if patience.is_none() => return Ok(None),
            None | Some("loss") => false,
            Some("accuracy") => true,
            Some(_) => return Err(table.unknown("train.best", "a metric supported by this build")),
        };
        Ok(Some(Self {
            uses_accuracy,
            patience,
        }))
    }

    /// Returns the better score. Ties in accuracy are broken by lower loss, then by earlier step.
    pub(crate) fn better(self, earlier: Option<Score>, later: Option<Score>) -> Option<Score> {
        let sort_key = |score: Score| (self.uses_accuracy.then_some(score.accuracy), -score.loss);
        if later.map(sort_key) > earlier.map(sort_key) {
            later
        } else {
            earlier
        }
    }

    /// Returns the reason to stop early, if the number of evaluations without improvement has
    /// reached the patience.
    pub(crate) fn reason_to_stop(self, num_evaluations: u64) -> Option<String> {
        let patience = self
            .patience
            .filter(|patience| num_evaluations >= *patience)?;
        let metric = if self.uses_accuracy {
            "accuracy"
        } else {
            "loss"
        };
        Some(format!(
            "stopped early because the validation {metric} did not improve (train.patience \
             = {patience})"
        ))
    }
}

/// A job's best evaluation and early stopping status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BestStatus {
    /// The best evaluation so far, if the job keeps its best parameters.
    pub best: Option<Score>,
    /// The reason for stopping before the last step, if any.
    pub early_end: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_score_is_chosen_by_metric_then_loss_then_earlier_step() {
        let score = |step, loss, accuracy| {
            Score::from_metrics(
                step,
                &[("loss".to_owned(), loss), ("accuracy".to_owned(), accuracy)].into(),
            )
        };
        for (later, by_loss, by_accuracy) in [
            (score(2, 0.4, 0.7), 2, 1),
            (score(2, 0.6, 0.9), 1, 2),
            (score(2, 0.4, 0.8), 2, 2),
            (score(2, 0.5, 0.8), 1, 1),
            (score(2, f64::NAN, 0.9), 1, 1),
        ] {
            let best = |uses_accuracy| {
                Selection {
                    uses_accuracy,
                    patience: None,
                }
                .better(score(1, 0.5, 0.8), later)
                .unwrap()
                .step
            };
            assert_eq!(
                [best(false), best(true)],
                [by_loss, by_accuracy],
                "{later:?}"
            );
        }
    }
}
