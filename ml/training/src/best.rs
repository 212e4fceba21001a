//! Best-model selection and early stopping, based on validation metrics.

use std::collections::BTreeMap;

use muster_cluster::job::spec::MAX_STEPS;
use muster_cluster::job::{Affects, Key, Table, TableError, TypedKey};
use muster_cluster::state::EndCause;
use serde::{Deserialize, Serialize};

/// The key for the metric of a [`Selection`].
pub const BEST: TypedKey<String> = TypedKey::new(
    Key::choice("train.best", "metric", &Score::METRICS, "\"loss\"")
        .optional()
        .affects(Affects::StopOrReports)
        .about(
            "Keep the parameters with the best value of this validation metric; default: loss \
             if patience is set or the batch or optimizer settings are left at their defaults, \
             otherwise none.",
        ),
);

/// The key for the patience of a [`Selection`].
pub const PATIENCE: TypedKey<u64> = TypedKey::new(
    Key::integer("train.patience", 1, MAX_STEPS, "10")
        .optional()
        .affects(Affects::StopOrReports)
        .about("Early stopping: stop after this many consecutive evaluations without improvement."),
);

/// The validation metrics at one step. Which metrics are present depends on the job's objective.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Score {
    /// The number of steps completed before the evaluation.
    pub step: u64,
    /// The mean loss, which is finite.
    pub loss: f64,
    /// The fraction of correct predictions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accuracy: Option<f64>,
    /// The mean absolute error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mae: Option<f64>,
    /// The coefficient of determination, R².
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub r2: Option<f64>,
    /// The root mean squared error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rmse: Option<f64>,
}

impl Eq for Score {}

impl Score {
    /// The names of the metrics, in alphabetical order.
    pub const METRICS: [&str; 5] = ["accuracy", "loss", "mae", "r2", "rmse"];

    /// Returns `None` if the loss is not finite, so that such parameters are never selected.
    #[must_use]
    pub fn from_metrics(step: u64, means: &BTreeMap<String, f64>) -> Option<Self> {
        let metric = |name| means.get(name).copied().filter(|value| value.is_finite());
        let [accuracy, loss, mae, r2, rmse] = Self::METRICS.map(metric);
        Some(Self {
            step,
            loss: loss?,
            accuracy,
            mae,
            r2,
            rmse,
        })
    }

    /// Returns the metrics that are present, by name.
    #[must_use]
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        let values = [self.accuracy, Some(self.loss), self.mae, self.r2, self.rmse];
        let metrics = Self::METRICS.into_iter().zip(values);
        metrics
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect()
    }

    /// Returns `value` with its sign chosen so that a higher result is better for `metric`.
    #[must_use]
    pub fn quality(metric: &str, value: f64) -> f64 {
        match metric {
            "accuracy" | "r2" => value,
            _ => -value,
        }
    }
}

/// The metric that selects the best evaluation, and the early stopping patience.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selection {
    metric: &'static str,
    patience: Option<u64>,
}

impl Selection {
    /// Returns `None` if best-model selection is disabled.
    ///
    /// # Errors
    /// Returns an error if a setting has an invalid value.
    pub fn from_table(table: &Table) -> Result<Option<Self>, TableError> {
        let patience = table.optional(PATIENCE)?;
        let name = match table.get(BEST) {
            None if patience.is_none() => return Ok(None),
            name => name.unwrap_or("loss"),
        };
        let metric = Score::METRICS.into_iter().find(|metric| *metric == name);
        let metric =
            metric.ok_or_else(|| table.unknown(BEST, "a metric supported by this build"))?;
        Ok(Some(Self { metric, patience }))
    }

    /// Returns the better score. Ties are broken by lower loss, then by earlier step.
    #[must_use]
    pub fn better(self, earlier: Option<Score>, later: Option<Score>) -> Option<Score> {
        let sort_key = |score: Score| {
            let value = score.metrics().remove(self.metric);
            let quality = value.map(|value| Score::quality(self.metric, value));
            (quality, -score.loss)
        };
        if later.map(sort_key) > earlier.map(sort_key) {
            later
        } else {
            earlier
        }
    }

    /// Returns the reason to stop early, if the number of evaluations without improvement has
    /// reached the patience.
    #[must_use]
    pub fn reason_to_stop(self, num_evaluations: u64) -> Option<String> {
        let patience = self
            .patience
            .filter(|patience| num_evaluations >= *patience)?;
        let metric = self.metric;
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
    /// That reason as a value, if it has one.
    pub cause: Option<EndCause>,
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
            let best = |metric| {
                Selection {
                    metric,
                    patience: None,
                }
                .better(score(1, 0.5, 0.8), later)
                .unwrap()
                .step
            };
            assert_eq!(
                [best("loss"), best("accuracy")],
                [by_loss, by_accuracy],
                "{later:?}"
            );
        }
    }

    #[test]
    fn errors_are_minimized_and_r2_is_maximized() {
        let score = |step, value| {
            let means = ["mae", "r2", "rmse"].map(|name| (name.to_owned(), value));
            let mut means = BTreeMap::from(means);
            means.insert("loss".to_owned(), 1.0);
            Score::from_metrics(step, &means)
        };
        for (metric, best_step) in [("mae", 1), ("r2", 2), ("rmse", 1)] {
            let selection = Selection {
                metric,
                patience: None,
            };
            let best = selection.better(score(1, 0.25), score(2, 0.5)).unwrap();
            assert_eq!(best.step, best_step, "{metric}");
        }
    }
}
