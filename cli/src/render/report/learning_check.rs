//! Detects a completed run whose model learned nothing, and suggests the likely cause. The check
//! compares the loss with the chance-level loss of a uniform prediction, and a regression model
//! with predicting the mean or with naive forecasts.

use std::collections::BTreeMap;

use muster_data::BASELINES;
use muster_proto::event::EventKind;

/// A loss above this fraction of the chance-level loss is no better than guessing.
const CHANCE_LEVEL_RATIO: f64 = 0.98;

/// A loss below this fraction of the chance-level loss shows that the model learned something.
const LEARNED_RATIO: f64 = 0.9;

/// A loss above this multiple of the chance-level loss is too high to come from weight
/// initialization.
const DIVERGED_RATIO: f64 = 3.0;

/// A gradient norm below this is effectively zero.
const MIN_GRAD_NORM: f64 = 1e-6;

/// The weight of the newest step in the smoothed loss.
const SMOOTHING: f64 = 0.1;

const GENERAL_ADVICE: &str = "try another optimizer.learning_rate and more steps, and check that \
    the features are informative about the label";

/// Statistics of a run's training loss, used to diagnose a failure to learn.
#[derive(Clone, Debug, Default)]
pub(super) struct LearningCheck {
    /// Whether the metrics are those of a built-in model, so that their meaning is known.
    is_built_in: bool,
    /// The chance-level loss of a uniform prediction, or `None` if the number of classes is
    /// unknown.
    chance_loss: Option<f64>,
    /// The smoothed loss.
    loss: Option<f64>,
    /// The lowest smoothed loss and its step.
    min_loss: Option<(f64, u64)>,
    /// The highest single-step loss and its step.
    max_loss: Option<(f64, u64)>,
    /// The highest learning rate so far.
    learning_rate: f64,
    /// The gradient norm of the newest step.
    grad_norm: f64,
}

impl LearningCheck {
    /// Creates a check for a built-in model with this many classes, or 0 if it has none.
    pub(super) fn with_classes(num_classes: u32) -> Self {
        Self {
            is_built_in: true,
            chance_loss: (num_classes > 1).then(|| f64::from(num_classes).ln()),
            ..Self::default()
        }
    }

    pub(super) fn record(&mut self, event: &EventKind) {
        let EventKind::Step {
            step,
            loss,
            learning_rate,
            grad_norm,
            ..
        } = event
        else {
            return;
        };
        if !loss.is_finite() {
            // This step was skipped, and its loss would permanently poison the smoothed loss.
            return;
        }
        let smoothed = self
            .loss
            .map_or(*loss, |old| old + SMOOTHING * (loss - old));
        self.loss = Some(smoothed);
        if self
            .min_loss
            .is_none_or(|(min_loss, _)| smoothed < min_loss)
        {
            self.min_loss = Some((smoothed, *step));
        }
        if self.max_loss.is_none_or(|(max_loss, _)| *loss > max_loss) {
            self.max_loss = Some((*loss, *step));
        }
        // Many schedules end with a learning rate of 0.
        self.learning_rate = self.learning_rate.max(*learning_rate);
        self.grad_norm = *grad_norm;
    }

    /// Diagnoses a model with these validation metrics, or returns `None` if it has learned.
    pub(super) fn diagnose(&self, metrics: &BTreeMap<String, f64>) -> Option<String> {
        let baselines = BASELINES.map(|(name, _)| metrics.get(name).copied());
        if let Some(rmse) = metrics.get("rmse").filter(|_| self.is_built_in)
            && let Some(problem) = forecast_problem(*rmse, baselines)
        {
            return Some(problem);
        }
        if let Some(r2) = metrics
            .get("r2")
            .filter(|r2| self.is_built_in && **r2 <= 0.0)
        {
            return Some(format!(
                "the model predicts no better than the mean: r2 {r2:.2}; {GENERAL_ADVICE}"
            ));
        }
        let chance_loss = self.chance_loss?;
        let loss = *metrics.get("loss")?;
        if loss < CHANCE_LEVEL_RATIO * chance_loss || self.has_learned(loss, chance_loss) {
            return None;
        }
        let accuracy_text = metrics
            .get("accuracy")
            .map_or_else(String::new, |accuracy| {
                format!("accuracy {:.1} %, ", accuracy * 100.0)
            });
        Some(format!(
            "the model learned nothing: {accuracy_text}loss {loss:.2} (chance level {chance_loss:.2}); {}",
            self.likely_cause(chance_loss)
        ))
    }

    /// Whether the model has learned, even if it only overfits. An overfitted model is
    /// overconfident, so each misclassified validation sample has a loss above chance level.
    fn has_learned(&self, validation_loss: f64, chance_loss: f64) -> bool {
        match self.loss {
            Some(loss) => loss < LEARNED_RATIO * chance_loss,
            // No step was observed, for example because the job had already finished. A loss near
            // chance level is then a problem, but a higher one is inconclusive.
            None => validation_loss > chance_loss / CHANCE_LEVEL_RATIO,
        }
    }

    fn likely_cause(&self, chance_loss: f64) -> String {
        let rate = self.learning_rate;
        let min_loss = self.min_loss.unwrap_or_default();
        let max_loss = self.max_loss.unwrap_or_default();
        let too_high = format!("optimizer.learning_rate = {rate} is likely too high");
        if min_loss.0 > 0.0 && min_loss.0 < LEARNED_RATIO * chance_loss {
            let (min_loss, step) = min_loss;
            return format!("the loss was {min_loss:.2} at step {step} and rose again: {too_high}");
        }
        if max_loss.0 > DIVERGED_RATIO * chance_loss {
            let (max_loss, step) = max_loss;
            // The first step's loss is computed before any update.
            return match step {
                1 => format!(
                    "the loss started at {max_loss:.1}: features are likely too large, so scale \
                     them to about 1"
                ),
                _ => format!("the loss rose to {max_loss:.1} at step {step}: {too_high}"),
            };
        }
        if self.loss.is_some() && self.grad_norm < MIN_GRAD_NORM {
            return format!("its gradients are 0: {too_high}");
        }
        GENERAL_ADVICE.to_owned()
    }
}

/// Describes a forecast that does not beat the best of the [`BASELINES`], given the RMSE of each.
pub(crate) fn forecast_problem(rmse: f64, baselines: [Option<f64>; 2]) -> Option<String> {
    let available = baselines.into_iter().zip(BASELINES);
    let available = available.filter_map(|(rmse, (_, method))| Some((rmse?, method)));
    let (best, method) = available.min_by(|a, b| a.0.total_cmp(&b.0))?;
    (rmse >= best).then(|| {
        format!(
            "the forecast is no better than {method} (RMSE {rmse:.4} against {best:.4}); use that \
             baseline, or try more rows, other features or another data.window"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Diagnoses a run with these losses and gradient norms, and a final validation loss of
    /// `final_loss`.
    fn diagnose_run(steps: &[(f64, f64)], final_loss: f64) -> Option<String> {
        let mut learning = LearningCheck::with_classes(10);
        for (step, (loss, grad_norm)) in (1u64..).zip(steps) {
            let json = format!(
                r#"{{"event":"step","step":{step},"loss":{loss},"metrics":{{}},"samples_per_s":1.0,
                "learning_rate":0.5,"grad_norm":{grad_norm},"generation":1,"total_steps":9,"wall_ms":1.0,
                "contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}}"#
            );
            learning.record(&serde_json::from_str(&json).unwrap());
        }
        let metrics = [("accuracy", 0.089), ("loss", final_loss)];
        let metrics = metrics.map(|(name, value)| (name.to_owned(), value));
        learning.diagnose(&metrics.into())
    }

    #[test]
    fn model_better_than_chance_gets_no_warning() {
        assert_eq!(diagnose_run(&[(2.3, 1.0), (0.5, 1.0)], 0.6), None);
        let unknown = LearningCheck::with_classes(0);
        assert_eq!(unknown.diagnose(&[("loss".to_owned(), 9.0)].into()), None);
    }

    #[test]
    fn regression_model_is_compared_with_the_mean() {
        let diagnose =
            |r2| LearningCheck::with_classes(0).diagnose(&[("r2".to_owned(), r2)].into());
        assert_eq!(diagnose(0.1), None);
        assert!(
            diagnose(-0.2)
                .unwrap()
                .contains("no better than the mean: r2 -0.20")
        );
    }

    #[test]
    fn forecast_is_compared_with_its_best_baseline() {
        let diagnose = |rmse| {
            let metrics = [
                ("rmse", rmse),
                ("last_value_rmse", 3.0),
                ("seasonal_rmse", 2.0),
            ];
            let metrics = metrics.map(|(name, value)| (name.to_owned(), value));
            LearningCheck::with_classes(0).diagnose(&metrics.into())
        };
        assert_eq!(diagnose(1.9), None);
        assert!(
            diagnose(2.5)
                .unwrap()
                .contains("previous season (RMSE 2.5000 against 2.0000)")
        );
    }

    #[test]
    fn overfitted_model_gets_no_warning() {
        assert_eq!(
            diagnose_run(&[(2.3, 1.0), (0.01, 1.0), (0.01, 1.0)], 4.0),
            None
        );
        assert_eq!(diagnose_run(&[], 4.0), None, "no steps were observed");
        assert!(diagnose_run(&[], 2.31).is_some());
    }

    #[test]
    fn skipped_steps_are_ignored() {
        let step = |loss: &str| {
            let json = format!(
                r#"{{"event":"step","step":1,"loss":{loss},"metrics":{{}},"samples_per_s":1.0,
                "learning_rate":0.5,"grad_norm":1.0,"generation":1,"total_steps":9,"wall_ms":1.0,
                "contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}}"#
            );
            serde_json::from_str::<EventKind>(&json).unwrap()
        };
        let mut learning = LearningCheck::with_classes(10);
        for loss in ["null", "0.01", "null", "0.01"] {
            learning.record(&step(loss));
        }
        let overfitted = [("loss".to_owned(), 4.0)];
        assert_eq!(learning.diagnose(&overfitted.into()), None);
    }

    #[test]
    fn chance_level_model_is_reported_with_the_likely_cause() {
        for (steps, cause) in [
            (
                &[(1.0, 1.0), (19.0, 1.0)][..],
                "was 1.00 at step 1 and rose again",
            ),
            (
                &[(2.3, 1.0), (60.0, 1.0), (2.3, 0.0)],
                "rose to 60.0 at step 2",
            ),
            (&[(900.0, 1.0), (2.3, 1.0)], "features are likely too large"),
            (&[(2.4, 1.0), (2.3, 0.0)], "gradients are 0"),
            (&[(2.3, 1.0), (2.3, 1.0)], "another optimizer.learning_rate"),
        ] {
            let problem = diagnose_run(steps, 2.31).unwrap();
            let has_prefix = problem.starts_with(
                "the model learned nothing: accuracy 8.9 %, loss 2.31 (chance level 2.30); ",
            );
            assert!(has_prefix && problem.contains(cause), "{problem}");
        }
    }
}
