//! Whether a model that was trained to its end learned anything, and if not, the likely cause. The
//! loss decides: a model that predicts the same for every sample has the loss of a guess.

use std::collections::BTreeMap;

use muster_proto::event::What;

/// A loss above this part of the loss of guessing is no better than a guess.
const AS_GOOD_AS_GUESSING: f64 = 0.98;

/// A model whose loss fell below this part of the loss of guessing had learned something.
const LEARNED: f64 = 0.9;

/// A loss above so many times the loss of guessing did not come from the model's first values.
const DIVERGED: f64 = 3.0;

/// A gradient with a norm below this moves nothing.
const NO_GRADIENT: f64 = 1e-6;

/// The weight of the newest step in the smoothed loss.
const SMOOTHING: f64 = 0.1;

/// The loss of a run over its steps, from which its learning is judged.
#[derive(Clone, Debug, Default)]
pub(super) struct LearningCheck {
    /// The loss of a guess, by which all classes are equally likely; `None` where the classes are
    /// not known.
    guessing: Option<f64>,
    /// The smoothed loss.
    loss: Option<f64>,
    /// The least smoothed loss, and its step.
    least: Option<(f64, u64)>,
    /// The largest loss of a single step, and that step.
    most: Option<(f64, u64)>,
    /// The highest learning rate so far.
    learning_rate: f64,
    /// The gradient norm of the newest step.
    grad_norm: f64,
}

impl LearningCheck {
    /// For a model that tells so many classes apart; 0 where that is not known.
    pub(super) fn with_classes(num_classes: u32) -> Self {
        Self {
            guessing: (num_classes > 1).then(|| f64::from(num_classes).ln()),
            ..Self::default()
        }
    }

    pub(super) fn take(&mut self, what: &What) {
        let What::Step {
            step,
            loss,
            learning_rate,
            grad_norm,
            ..
        } = what
        else {
            return;
        };
        if !loss.is_finite() {
            // Such a step made no update, and its loss would spoil the smoothed one for good.
            return;
        }
        let smoothed = self
            .loss
            .map_or(*loss, |old| old + SMOOTHING * (loss - old));
        self.loss = Some(smoothed);
        if self.least.is_none_or(|(least, _)| smoothed < least) {
            self.least = Some((smoothed, *step));
        }
        if self.most.is_none_or(|(most, _)| *loss > most) {
            self.most = Some((*loss, *step));
        }
        // Many schedules end with a learning rate of 0.
        self.learning_rate = self.learning_rate.max(*learning_rate);
        self.grad_norm = *grad_norm;
    }

    /// Why a model with these metrics of held-out samples is of no use; `None` where it has
    /// learned.
    pub(super) fn problem(&self, metrics: &BTreeMap<String, f64>) -> Option<String> {
        let (guessing, loss) = (self.guessing?, *metrics.get("loss")?);
        if loss < AS_GOOD_AS_GUESSING * guessing || self.has_learned(loss, guessing) {
            return None;
        }
        let right = metrics
            .get("accuracy")
            .map_or_else(String::new, |accuracy| {
                format!("{:.1} % right, ", accuracy * 100.0)
            });
        Some(format!(
            "nothing: {right}loss {loss:.2}, and guessing has {guessing:.2}; {}",
            self.cause(guessing)
        ))
    }

    /// Whether the model has learned, if only its training samples by heart. Such a model is sure
    /// of its predictions, and has more loss than a guess for each held-out sample that it takes
    /// for another class.
    fn has_learned(&self, held_out: f64, guessing: f64) -> bool {
        match self.loss {
            Some(loss) => loss < LEARNED * guessing,
            // No step was seen, as where the job had finished before: a loss as that of a guess is
            // a problem, and any higher one says nothing.
            None => held_out > guessing / AS_GOOD_AS_GUESSING,
        }
    }

    fn cause(&self, guessing: f64) -> String {
        let rate = self.learning_rate;
        let (least, most) = (
            self.least.unwrap_or_default(),
            self.most.unwrap_or_default(),
        );
        let too_high = format!("optimizer.learning_rate = {rate} is likely too high");
        if least.0 > 0.0 && least.0 < LEARNED * guessing {
            let (least, step) = least;
            return format!("the loss was {least:.2} at step {step} and rose again: {too_high}");
        }
        if most.0 > DIVERGED * guessing {
            let (most, step) = most;
            // The first step comes before every update.
            return match step {
                1 => format!(
                    "the loss began at {most:.1}: features are likely too large, scale them to about 1"
                ),
                _ => format!("the loss rose to {most:.1} at step {step}: {too_high}"),
            };
        }
        if self.loss.is_some() && self.grad_norm < NO_GRADIENT {
            return format!("its gradients are 0: {too_high}");
        }
        "try another optimizer.learning_rate and more steps, and see whether the features say anything of \
         the label"
            .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The problem of a run with these losses and gradient norms, whose held-out loss is `end`.
    fn problem_of(steps: &[(f64, f64)], end: f64) -> Option<String> {
        let mut learning = LearningCheck::with_classes(10);
        for (step, (loss, grad_norm)) in (1u64..).zip(steps) {
            let json = format!(
                r#"{{"event":"step","step":{step},"loss":{loss},"metrics":{{}},"samples_per_s":1.0,
                "learning_rate":0.5,"grad_norm":{grad_norm},"generation":1,"total_steps":9,"wall_ms":1.0,
                "contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}}"#
            );
            learning.take(&serde_json::from_str(&json).unwrap());
        }
        let metrics = [("accuracy", 0.089), ("loss", end)];
        let metrics = metrics.map(|(name, value)| (name.to_owned(), value));
        learning.problem(&metrics.into())
    }

    #[test]
    fn a_model_that_is_better_than_guessing_is_not_complained_of() {
        assert_eq!(problem_of(&[(2.3, 1.0), (0.5, 1.0)], 0.6), None);
        let unknown = LearningCheck::with_classes(0);
        assert_eq!(unknown.problem(&[("loss".to_owned(), 9.0)].into()), None);
    }

    #[test]
    fn a_model_that_knows_its_training_samples_by_heart_is_not_complained_of() {
        assert_eq!(
            problem_of(&[(2.3, 1.0), (0.01, 1.0), (0.01, 1.0)], 4.0),
            None
        );
        assert_eq!(problem_of(&[], 4.0), None, "nobody saw its steps");
        assert!(problem_of(&[], 2.31).is_some());
    }

    #[test]
    fn a_step_that_was_skipped_says_nothing_of_learning() {
        let step = |loss: &str| {
            let json = format!(
                r#"{{"event":"step","step":1,"loss":{loss},"metrics":{{}},"samples_per_s":1.0,
                "learning_rate":0.5,"grad_norm":1.0,"generation":1,"total_steps":9,"wall_ms":1.0,
                "contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}}"#
            );
            serde_json::from_str::<What>(&json).unwrap()
        };
        let mut learning = LearningCheck::with_classes(10);
        for loss in ["null", "0.01", "null", "0.01"] {
            learning.take(&step(loss));
        }
        let by_heart = [("loss".to_owned(), 4.0)];
        assert_eq!(learning.problem(&by_heart.into()), None);
    }

    #[test]
    fn a_model_that_guesses_is_told_with_the_likely_cause() {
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
            let problem = problem_of(steps, 2.31).unwrap();
            let begins =
                problem.starts_with("nothing: 8.9 % right, loss 2.31, and guessing has 2.30; ");
            assert!(begins && problem.contains(cause), "{problem}");
        }
    }
}
