//! Tracks the best evaluation and its parameters as part of the training state.
//!
//! An evaluation becomes part of the state only when the next step is applied. Ranks at the same
//! step therefore have the same state, even if only some of them have run that step's evaluation.
//! The best parameters are stored by segment (one of 32 slices of the state) and are transferred
//! with the optimizer state.

use std::collections::BTreeMap;

use super::Trainer;
use crate::best::{BestStatus, Score, Selection};
use crate::learner::Metrics;
use crate::recipe::TrainSpec;
use crate::regression;
use crate::vector::DeviceError;

#[derive(Debug)]
pub(super) struct Evaluations {
    selection: Option<Selection>,
    interval: Option<u64>,
    /// The mean validation metrics of the current step, once it has been evaluated.
    pub(super) current: Option<BTreeMap<String, f64>>,
    /// The best evaluation before the current step.
    pub(super) best: Option<Score>,
    /// The best parameters for this rank's segments. Meaningless while `best` is `None`.
    pub(super) parameters: BTreeMap<u32, Vec<f32>>,
}

impl Evaluations {
    pub(super) fn new(train: &TrainSpec, num_samples: u64) -> Self {
        let epoch = num_samples.div_ceil(u64::from(train.global_batch_size));
        Self {
            selection: train.selection,
            interval: train
                .evaluate_every_steps
                .or(train.selection.map(|_| epoch)),
            current: None,
            best: None,
            parameters: BTreeMap::new(),
        }
    }
}

impl Trainer {
    /// Returns the number of steps between evaluations, in addition to the final one.
    #[must_use]
    pub fn evaluate_every(&self) -> Option<u64> {
        self.evaluations.interval
    }

    /// Whether the job keeps its best parameters.
    #[must_use]
    pub fn tracks_best(&self) -> bool {
        self.evaluations.selection.is_some()
    }

    /// Returns the best evaluation and early stopping status, including the current step's
    /// evaluation.
    #[must_use]
    pub fn best_status(&self) -> BestStatus {
        let Evaluations {
            selection: Some(selection),
            interval: Some(interval),
            best,
            current,
            ..
        } = &self.evaluations
        else {
            return BestStatus::default();
        };
        let best = selection.better(*best, self.score());
        let may_stop = current.is_some() && self.step.0 < self.total_steps;
        let num_without_improvement = best
            .filter(|_| may_stop)
            .map(|best| self.step.0.saturating_sub(best.step) / interval);
        BestStatus {
            best,
            cause: None,
            early_end: num_without_improvement.and_then(|num_without_improvement| {
                selection.reason_to_stop(num_without_improvement)
            }),
        }
    }

    /// Returns the metrics by name, given their sums over the whole validation set.
    pub(crate) fn summarize_validation(&self, total: Metrics) -> BTreeMap<String, f64> {
        match self.dataset.samples() {
            samples if samples.is_series() => regression::summarize_forecasts(total, samples),
            _ => total.summary(),
        }
    }

    pub(crate) fn record_evaluation(&mut self, means: &BTreeMap<String, f64>) {
        self.evaluations.current = Some(means.clone());
    }

    pub(super) fn score(&self) -> Option<Score> {
        Score::from_metrics(self.step.0, self.evaluations.current.as_ref()?)
    }

    /// Copies the parameters if they are the best so far. Called just before they are updated.
    pub(super) fn save_best_parameters(&mut self) -> Result<(), DeviceError> {
        let best = self.best_status().best;
        if best != self.evaluations.best {
            for segment in self.optimizer.segment_indices() {
                let values = self.parameters(segment)?.into_owned();
                self.evaluations.parameters.insert(segment, values);
            }
        }
        self.evaluations.best = best;
        self.evaluations.current = None;
        Ok(())
    }

    /// The number of additional state values per parameter.
    pub(super) fn num_optimizer_vectors(&self) -> usize {
        self.optimizer.vector_names().len() + usize::from(self.tracks_best())
    }

    /// Splits a segment's `values` into optimizer state and trailing best parameters. Stores the
    /// best parameters and returns the optimizer state.
    pub(super) fn split_segment(&mut self, segment: u32, mut values: Vec<f32>) -> (u32, Vec<f32>) {
        if self.tracks_best() {
            let best = values.split_off(values.len() - self.segment_layout.range(segment).len());
            self.evaluations.parameters.insert(segment, best);
            values.shrink_to_fit();
        }
        (segment, values)
    }
}
