//! Permutation importance (Breiman 2001): how much worse a model gets when the values of one input
//! are shuffled across the samples.

use muster_data::Input;
use muster_trainer::best::Score;
use rayon::prelude::*;
use serde::Serialize;

use super::{CHUNK_LEN, MAX_OPERATIONS, Subset, chunk_totals, mean_and_deviation, metrics_of};
use crate::Error;

const NUM_REPEATS: usize = 5;

/// The number of inputs that are measured separately is within this range, depending on the cost of
/// the model. Beyond it, adjacent inputs are shuffled together.
const MAX_INPUTS: [usize; 2] = [16, 1024];

/// The maximum number of samples that pass through the model in all repetitions together.
const MAX_PASSES: usize = 2_000_000;

/// The importance of a model's inputs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Importance {
    /// The name of the metric.
    pub metric: &'static str,
    /// The value of the metric without shuffling.
    pub unchanged: f64,
    /// The number of samples used.
    pub samples: usize,
    /// The number of shuffles of each input.
    pub repeats: usize,
    /// The number of adjacent inputs that were shuffled together; usually 1.
    pub block_size: usize,
    /// The inputs, most important first.
    pub inputs: Vec<InputImportance>,
}

/// The importance of one input.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct InputImportance {
    pub name: String,
    /// The mean amount by which shuffling makes the metric worse.
    pub importance: f64,
    /// The standard deviation of that amount over the shuffles.
    pub deviation: f64,
}

impl Subset<'_> {
    /// Computes the permutation importance of each input. All features of an input, such as a
    /// one-hot encoding, are shuffled together.
    ///
    /// # Errors
    /// Returns an error if an output is not finite.
    pub fn importance(&self) -> Result<Importance, Error> {
        let budget = (MAX_OPERATIONS / self.model.cost()).min(MAX_PASSES) / NUM_REPEATS;
        let max_inputs = (budget / CHUNK_LEN).clamp(MAX_INPUTS[0], MAX_INPUTS[1]);
        let block_size = self.inputs.len().div_ceil(max_inputs).max(1);
        let blocks: Vec<&[Input]> = self.inputs.chunks(block_size).collect();
        let len = (budget / blocks.len().max(1)).max(CHUNK_LEN);
        let len = len.min(self.num_samples());
        let shuffles: Vec<_> = (0..NUM_REPEATS).map(|i| self.shuffle(i, len)).collect();
        let measure = |block: &[Input], donors: &[usize]| {
            let perturb = |index: usize, sample: &mut [f32]| {
                let donor = self.sample(donors[index]);
                for feature in block.iter().flat_map(|input| &input.features) {
                    sample[*feature] = donor[*feature];
                }
            };
            let chunks = self.run(len, perturb, |_, batch, outputs| {
                chunk_totals(batch, outputs)
            });
            chunks.map(|chunks| metrics_of(&chunks))
        };
        let metrics = measure(&[], &shuffles[0])?;
        let metric = self.main_metric(&metrics);
        let unchanged = metrics[metric];
        let measure_block = |block: &&[Input]| {
            let mut losses = Vec::new();
            for donors in &shuffles {
                let value = measure(block, donors)?[metric];
                losses.push(Score::quality(metric, unchanged) - Score::quality(metric, value));
            }
            let (importance, deviation) = mean_and_deviation(losses.into_iter());
            let name = match block {
                [first, .., last] => format!("{} to {}", first.name, last.name),
                _ => block[0].name.clone(),
            };
            Ok(InputImportance {
                name,
                importance,
                deviation,
            })
        };
        let inputs: Vec<Result<_, Error>> = blocks.par_iter().map(measure_block).collect();
        let mut inputs: Vec<InputImportance> = inputs.into_iter().collect::<Result<_, _>>()?;
        inputs.sort_by(|a, b| b.importance.total_cmp(&a.importance));
        Ok(Importance {
            metric,
            unchanged,
            samples: len,
            repeats: NUM_REPEATS,
            block_size,
            inputs,
        })
    }
}
