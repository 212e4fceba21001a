//! Which evaluation of a job is its best, and when it has waited long enough for a better one.

use std::collections::BTreeMap;

use muster_cluster::job::{Table, TableError};
use serde::{Deserialize, Serialize};

/// What the held-out samples say of the parameters after a step. Both numbers are finite.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Score {
    /// After so many steps.
    pub step: u64,
    /// The mean loss.
    pub loss: f64,
    /// The share of right predictions.
    pub accuracy: f64,
}

impl Eq for Score {}

impl Score {
    /// `None` where the loss is no number: such parameters are never the best.
    pub(crate) fn of(step: u64, means: &BTreeMap<String, f64>) -> Option<Self> {
        Some(Self {
            step,
            loss: means.get("loss").copied().filter(|loss| loss.is_finite())?,
            accuracy: means.get("accuracy").copied().unwrap_or_default(),
        })
    }
}

/// How a job chooses among its evaluations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selection {
    is_by_accuracy: bool,
    patience: Option<u64>,
}

impl Selection {
    /// `None` for a job that keeps its newest parameters alone.
    pub(crate) fn of(table: &Table) -> Result<Option<Self>, TableError> {
        let patience = table.optional("train.patience")?;
        let is_by_accuracy = match table.get("train.best") {
            None if patience.is_none() => return Ok(None),
            None | Some("loss") => false,
            Some("accuracy") => true,
            Some(_) => return Err(table.unknown("train.best", "a metric of this build")),
        };
        Ok(Some(Self {
            is_by_accuracy,
            patience,
        }))
    }

    /// The better one; of equal accuracies that with the lower loss, and else the earlier.
    pub(crate) fn better(self, earlier: Option<Score>, later: Option<Score>) -> Option<Score> {
        let rank = |score: Score| (self.is_by_accuracy.then_some(score.accuracy), -score.loss);
        if later.map(rank) > earlier.map(rank) {
            later
        } else {
            earlier
        }
    }

    /// Why a job ends whose best evaluation lies so many back, if it does.
    pub(crate) fn reason_to_stop(self, num_evaluations: u64) -> Option<String> {
        let patience = self
            .patience
            .filter(|patience| num_evaluations >= *patience)?;
        let metric = if self.is_by_accuracy {
            "accuracy"
        } else {
            "loss"
        };
        Some(format!(
            "stopped early, as the held-out {metric} got no better (train.patience = {patience})"
        ))
    }
}

/// Where a job stands by its evaluations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The best one so far, where the job keeps its parameters.
    pub best: Option<Score>,
    /// Why no more steps are made, before the job's last one.
    pub early_end: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metric_decides_then_the_loss_then_the_earlier_step() {
        let score = |step, loss, accuracy| {
            Score::of(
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
            let best = |is_by_accuracy| {
                Selection {
                    is_by_accuracy,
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
