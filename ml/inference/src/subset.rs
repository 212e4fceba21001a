//! A random subset of the evaluated samples, held in memory for analyses that run the model many
//! times. Its size bounds their memory and time, and depends only on the model and the data.

mod importance;
mod noise;

use std::collections::BTreeMap;

use muster_data::permutation::Permutation;
use muster_data::{Input, Objective, Reference};
use muster_models::OutputKind;
use muster_trainer::trainer::SAMPLES_PER_EVAL_CHUNK;
use muster_trainer::{Batch, Inputs};
use rayon::prelude::*;

pub use self::importance::{Importance, InputImportance};
pub use self::noise::{Noise, NoiseLevel};
use crate::predictions::Predictions;
use crate::source::{Samples, Source};
use crate::totals::Totals;
use crate::{Error, Model};

const CHUNK_LEN: usize = SAMPLES_PER_EVAL_CHUNK as usize;
const MAX_SAMPLES: usize = 5000;

/// The maximum number of feature values in a subset (64 MiB), unless one chunk has more.
const MAX_VALUES: usize = 1 << 24;

/// The approximate number of multiplications that one analysis may take.
const MAX_OPERATIONS: usize = 200_000_000_000;

/// Samples in random order, so that every prefix is also a random subset.
#[derive(Debug)]
pub struct Subset<'a> {
    model: &'a Model,
    inputs: Vec<Input>,
    features: Vec<f32>,
    labels: Vec<u32>,
    references: Vec<Reference>,
    /// The 1-based row number of each sample.
    rows: Vec<u64>,
    seed: u64,
}

impl<'a> Subset<'a> {
    /// Draws a subset. `num_samples` is the number of samples that the evaluation found.
    ///
    /// # Errors
    /// Returns an error if the samples cannot be read or are tokens, or if there are none.
    pub fn draw(
        model: &'a Model,
        samples: Samples<'_>,
        num_samples: u64,
        seed: u64,
    ) -> Result<Self, Error> {
        if num_samples == 0 {
            return Err(Error::Unsuitable("there are no rows to analyze".to_owned()));
        }
        let inputs = model.open_samples(samples.path())?.inputs();
        let width = model.samples().num_features();
        let label_len = model.label_len();
        let mut features = inputs.iter().flat_map(|input| &input.features);
        if features.any(|feature| *feature >= width) {
            return Err(model.inputs_mismatch());
        }
        let limit = (MAX_VALUES / width).min(MAX_OPERATIONS / noise::NUM_PASSES / model.cost());
        let len = limit
            .clamp(CHUNK_LEN, MAX_SAMPLES)
            .min(num_samples as usize);
        let num_targets = model.card().targets.len();
        let mut subset = Self {
            model,
            inputs,
            features: vec![0.0; len * width],
            labels: vec![0; len * label_len],
            references: vec![Reference::default(); len * num_targets],
            rows: vec![0; len],
            seed,
        };
        let order = Permutation::new(seed, num_samples);
        let mut slots = (0..num_samples).map(|index| order.get(index) as usize);
        for chunk in Source::open(model, samples)?.chunks(model) {
            let chunk = chunk?;
            let features = chunk.batch.inputs.features().chunks_exact(width);
            for (index, (row, features)) in chunk.rows.iter().zip(features).enumerate() {
                let slot = slots.next().ok_or_else(Error::data_changed)?;
                if slot < len {
                    subset.rows[slot] = *row;
                    subset.references[slot * num_targets..][..num_targets]
                        .copy_from_slice(&chunk.references[index * num_targets..][..num_targets]);
                    subset.features[slot * width..][..width].copy_from_slice(features);
                    subset.labels[slot * label_len..][..label_len]
                        .copy_from_slice(&chunk.batch.labels[index * label_len..][..label_len]);
                }
            }
        }
        match slots.next() {
            Some(_) => Err(Error::data_changed()),
            None => Ok(subset),
        }
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn num_samples(&self) -> usize {
        self.rows.len()
    }

    /// Returns the `(actual, predicted)` values of all samples, for each regression target.
    ///
    /// # Errors
    /// Returns an error if an output is not finite.
    pub fn predicted_values(&self) -> Result<Vec<Vec<(f64, f64)>>, Error> {
        let values: Vec<(f64, f64)> = self.map_unchanged(|batch, predictions| {
            let samples = predictions.with_labels(batch);
            samples
                .flat_map(|(prediction, label)| prediction.pairs(label))
                .collect()
        })?;
        let num_targets = self.model.card().targets.len();
        let column = |target| values.iter().skip(target).step_by(num_targets);
        let columns = (0..num_targets).map(|target| column(target).copied().collect());
        Ok(columns.collect())
    }

    /// Returns an unsupervised model's first score for each sample.
    ///
    /// # Errors
    /// Returns an error if an output is not finite.
    pub fn scores(&self) -> Result<Vec<f64>, Error> {
        self.map_unchanged(|_, predictions| {
            let scores = predictions.iter().filter_map(|row| row.scores().next());
            scores.map(|(_, score)| score.into()).collect()
        })
    }

    fn map_unchanged<T: Send>(
        &self,
        map: impl Fn(&Batch, &Predictions<'_>) -> Vec<T> + Sync,
    ) -> Result<Vec<T>, Error> {
        let map = |_, batch: &Batch, predictions: &Predictions<'_>| map(batch, predictions);
        let chunks = self.run(self.num_samples(), |_, _| {}, map)?;
        Ok(chunks.into_iter().flatten().collect())
    }

    /// Returns the unperturbed features of a sample.
    fn sample(&self, index: usize) -> &[f32] {
        let width = self.model.samples().num_features();
        &self.features[index * width..][..width]
    }

    /// Returns a permutation of `0..len` for one repetition of an analysis.
    fn shuffle(&self, repeat: usize, len: usize) -> Vec<usize> {
        let key = self.seed.wrapping_add((repeat as u64 + 1) << 32);
        let order = Permutation::new(key, len as u64);
        (0..len as u64).map(|i| order.get(i) as usize).collect()
    }

    /// Runs the model on the first `len` samples in parallel, and returns the results of `finish`
    /// in chunk order. `perturb` receives each sample's index, and `finish` a chunk's first index.
    fn run<T: Send>(
        &self,
        len: usize,
        perturb: impl Fn(usize, &mut [f32]) + Sync,
        finish: impl Fn(usize, &Batch, &Predictions<'_>) -> T + Sync,
    ) -> Result<Vec<T>, Error> {
        let samples = self.model.samples();
        let label_len = self.model.label_len();
        let width = samples.num_features();
        let run_chunk = |chunk: usize| {
            let start = chunk * CHUNK_LEN;
            let end = len.min((chunk + 1) * CHUNK_LEN);
            let mut features = self.features[start * width..end * width].to_vec();
            for (index, sample) in (start..).zip(features.chunks_exact_mut(width)) {
                perturb(index, sample);
            }
            let batch = Batch {
                shape: samples.shape.clone(),
                inputs: Inputs::Features(features),
                labels: self.labels[start * label_len..end * label_len].to_vec(),
            };
            let num_targets = self.model.card().targets.len();
            let references = &self.references[start * num_targets..end * num_targets];
            let predictions = self
                .model
                .infer(&batch, &self.rows[start..end], references)?;
            Ok(finish(start, &batch, &predictions))
        };
        let chunks = (0..len.div_ceil(CHUNK_LEN)).into_par_iter();
        let results: Vec<Result<T, Error>> = chunks.map(run_chunk).collect();
        results.into_iter().collect()
    }

    /// Returns the name of the metric that summarizes the model's quality.
    fn main_metric(&self, metrics: &BTreeMap<String, f64>) -> &'static str {
        match self.model.objective() {
            Objective::Classification => "accuracy",
            // R² weights all targets equally, whatever their units.
            Objective::Regression if metrics.contains_key("r2") => "r2",
            Objective::Regression => "rmse",
            Objective::Unsupervised => (self.model.outputs().iter())
                .find(|output| output.kind == OutputKind::Score)
                .map_or("loss", |output| output.name),
        }
    }
}

fn chunk_totals(batch: &Batch, predictions: &Predictions<'_>) -> Totals {
    let mut totals = Totals::default();
    for (prediction, label) in predictions.with_labels(batch) {
        totals.add_sample(prediction, label);
    }
    totals
}

fn metrics_of(chunks: &[Totals]) -> BTreeMap<String, f64> {
    let mut sum = Totals::default();
    chunks.iter().for_each(|chunk| sum.add(chunk));
    sum.metrics()
}

/// Returns the mean and the population standard deviation.
fn mean_and_deviation(values: impl Iterator<Item = f64> + Clone) -> (f64, f64) {
    let count = values.clone().count() as f64;
    let mean = values.clone().sum::<f64>() / count;
    let variation: f64 = values.map(|value| (value - mean).powi(2)).sum();
    (mean, (variation / count).sqrt())
}
