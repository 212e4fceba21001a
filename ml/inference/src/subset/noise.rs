//! Measures a model's robustness to Gaussian noise in its inputs.

use muster_data::formats::csv::{IdFeature, id_features};
use muster_models::OutputKind;
use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, keys};
use serde::Serialize;

use super::{Subset, chunk_totals, mean_and_deviation, metrics_of};
use crate::Error;
use crate::predictions::Predictions;

/// The standard deviations of the noise, relative to that of each feature.
const LEVELS: [f64; 5] = [0.0, 0.1, 0.25, 0.5, 1.0];
const NUM_REPEATS: usize = 3;

/// The number of times that each sample passes through the model, at most.
pub(super) const NUM_PASSES: usize = LEVELS.len() * NUM_REPEATS;

const INPUT_ERROR: &str = "noise.input_error";
const OUTPUT_ERROR: &str = "noise.output_error";

/// A model's main metric at several levels of noise.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Noise {
    /// The name of the metric.
    pub metric: &'static str,
    /// The number of samples used.
    pub samples: usize,
    /// The number of noisy copies of each sample, over which the results are averaged.
    pub repeats: usize,
    /// The name of the output that reconstructs the input, if the model has one.
    pub output: Option<&'static str>,
    /// The results, starting without noise.
    pub levels: Vec<NoiseLevel>,
}

/// The results at one level of noise.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NoiseLevel {
    /// The standard deviation of the noise, relative to that of each feature.
    pub level: f64,
    /// The value of the metric.
    pub value: f64,
    /// The mean squared difference between the noisy and the clean features.
    pub input_error: f64,
    /// The mean squared difference between [`Noise::output`] and the clean features.
    pub output_error: Option<f64>,
}

impl Subset<'_> {
    /// Measures the model on noisy copies of the samples.
    ///
    /// A category cannot take Gaussian noise. With probability `level² / 2`, it is replaced by that
    /// of a random sample, which adds the same mean squared error as Gaussian noise would.
    ///
    /// # Errors
    /// Returns an error if an output is not finite.
    pub fn noise(&self) -> Result<Noise, Error> {
        let len = self.num_samples();
        let width = self.model.samples().num_features();
        let deviation = |feature: usize| {
            let values = self.features.iter().skip(feature).step_by(width);
            mean_and_deviation(values.map(|value| f64::from(*value))).1
        };
        let deviations: Vec<f64> = (0..width).map(deviation).collect();
        let ids = id_features(self.model.option(keys::data::READING).unwrap_or_default());
        let finish = |start: usize, batch: &Batch, predictions: &Predictions<'_>| {
            let mut totals = chunk_totals(batch, predictions);
            let noisy = batch.inputs.features().chunks_exact(width);
            for (index, (noisy, prediction)) in (start..).zip(noisy.zip(predictions.iter())) {
                let clean = self.sample(index);
                totals.add_sum(INPUT_ERROR, mean_squared_error(noisy, clean, &ids));
                let mut outputs = prediction.outputs();
                if let Some((_, values)) = outputs.find(|(o, _)| o.kind == OutputKind::Inputs) {
                    totals.add_sum(OUTPUT_ERROR, mean_squared_error(values, clean, &ids));
                }
            }
            totals
        };
        let mut metric = "";
        let mut levels = Vec::new();
        for level in LEVELS {
            let mut chunks = Vec::new();
            for repeat in 0..if level > 0.0 { NUM_REPEATS } else { 1 } {
                let donors = self.shuffle(repeat, len);
                let perturb = |index: usize, sample: &mut [f32]| {
                    // All levels use the same random numbers, so that only the level differs.
                    let rng = ShardRng::new(self.seed, index as u64, repeat as u32);
                    self.add_noise(sample, level, &deviations, donors[index], &rng);
                };
                chunks.extend(self.run(len, perturb, finish)?);
            }
            let metrics = metrics_of(&chunks);
            metric = self.main_metric(&metrics);
            levels.push(NoiseLevel {
                level,
                value: metrics[metric],
                input_error: metrics[INPUT_ERROR],
                output_error: metrics.get(OUTPUT_ERROR).copied(),
            });
        }
        let mut outputs = self.model.outputs().iter();
        let output = outputs.find(|output| output.kind == OutputKind::Inputs);
        Ok(Noise {
            metric,
            samples: len,
            repeats: NUM_REPEATS,
            output: output.map(|output| output.name),
            levels,
        })
    }

    fn add_noise(
        &self,
        sample: &mut [f32],
        level: f64,
        deviations: &[f64],
        donor: usize,
        rng: &ShardRng,
    ) {
        let mut normal = vec![0.0; sample.len()];
        let mut uniform = vec![0.0; self.inputs.len()];
        rng.stream("noise").normal(&mut normal);
        rng.stream("categories").uniform(&mut uniform);
        for (input, uniform) in self.inputs.iter().zip(uniform) {
            for &feature in &input.features {
                if !input.is_categorical {
                    sample[feature] += (level * deviations[feature]) as f32 * normal[feature];
                } else if f64::from(uniform) < level * level / 2.0 {
                    sample[feature] = self.sample(donor)[feature];
                }
            }
        }
    }
}

/// Returns the mean squared difference of two samples. Two different ids have a distance of 1.
fn mean_squared_error(values: &[f32], expected: &[f32], ids: &[IdFeature]) -> f64 {
    let pairs = values.iter().zip(expected).enumerate();
    let squares = pairs.map(|(position, (a, b))| {
        if ids.iter().any(|id| id.position == position) {
            f64::from(a != b)
        } else {
            (f64::from(*a) - f64::from(*b)).powi(2)
        }
    });
    squares.sum::<f64>() / expected.len() as f64
}
