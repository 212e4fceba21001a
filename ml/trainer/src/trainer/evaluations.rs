//! Tracks the best evaluation and its parameters as part of the training state (ADR 26).
//!
//! An evaluation becomes part of the state only with the next step, so ranks at the same step have
//! the same state whether or not they have evaluated it yet. The best parameters are stored by
//! segment and are transferred with the optimizer state.

use std::collections::BTreeMap;

use super::Trainer;
use crate::best::{Score, Selection, Standing};
use crate::recipe::TrainSpec;
use crate::vector::DeviceError;

#[derive(Debug)]
pub(super) struct Evaluations {
    selection: Option<Selection>,
    every: Option<u64>,
    /// The mean validation metrics of the current step, once it has been evaluated.
    pub(super) present: Option<BTreeMap<String, f64>>,
    /// The best evaluation before the current step.
    pub(super) best: Option<Score>,
    /// The best parameters for the segments held. Meaningless while `best` is `None`.
    pub(super) parameters: BTreeMap<u32, Vec<f32>>,
}

impl Evaluations {
    pub(super) fn new(train: &TrainSpec, num_samples: u64) -> Self {
        let epoch = num_samples.div_ceil(u64::from(train.global_batch_size));
        Self {
            selection: train.selection,
            every: train
                .evaluate_every_steps
                .or(train.selection.map(|_| epoch)),
            present: None,
            best: None,
            parameters: BTreeMap::new(),
        }
    }
}

impl Trainer {
    /// Returns the number of steps between evaluations, in addition to the final one.
    #[must_use]
    pub fn evaluate_every(&self) -> Option<u64> {
        self.evaluations.every
    }

    /// Whether the job keeps its best parameters.
    #[must_use]
    pub fn keeps_evaluations(&self) -> bool {
        self.evaluations.selection.is_some()
    }

    /// Returns the best evaluation and early stopping status, including the current step's
    /// evaluation.
    #[must_use]
    pub fn standing(&self) -> Standing {
        let Evaluations {
            selection: Some(selection),
            every: Some(every),
            best,
            present,
            ..
        } = &self.evaluations
        else {
            return Standing::default();
        };
        let best = selection.better(*best, self.score());
        let may_end = present.is_some() && self.step.0 < self.total_steps;
        let waited = best
            .filter(|_| may_end)
            .map(|best| self.step.0.saturating_sub(best.step) / every);
        Standing {
            best,
            early_end: waited.and_then(|waited| selection.reason_to_stop(waited)),
        }
    }

    pub(crate) fn take_evaluation(&mut self, means: &BTreeMap<String, f64>) {
        self.evaluations.present = Some(means.clone());
    }

    pub(super) fn score(&self) -> Option<Score> {
        Score::of(self.step.0, self.evaluations.present.as_ref()?)
    }

    /// Copies the parameters if they are the best so far. Called just before they are updated.
    pub(super) fn close_evaluation(&mut self) -> Result<(), DeviceError> {
        let best = self.standing().best;
        if best != self.evaluations.best {
            for segment in self.optimizer.kept() {
                let values = self.parameters(segment)?.into_owned();
                self.evaluations.parameters.insert(segment, values);
            }
        }
        (self.evaluations.best, self.evaluations.present) = (best, None);
        Ok(())
    }

    /// The number of additional state values per parameter.
    pub(super) fn num_vectors(&self) -> usize {
        self.optimizer.vectors().len() + usize::from(self.keeps_evaluations())
    }

    /// Splits off and stores the best parameters at the end of a segment's values, and returns the
    /// optimizer's part.
    pub(super) fn split_segment(&mut self, segment: u32, mut values: Vec<f32>) -> (u32, Vec<f32>) {
        if self.keeps_evaluations() {
            let best = values.split_off(values.len() - self.cut.range(segment).len());
            self.evaluations.parameters.insert(segment, best);
            values.shrink_to_fit();
        }
        (segment, values)
    }
}
