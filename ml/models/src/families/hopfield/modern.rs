//! The modern Hopfield network (Ramsauer et al. 2021), which recalls a softmax-weighted mean of its
//! stored patterns in one update.
//!
//! The similarity is the negative squared distance. For patterns of equal norm this is the paper's
//! dot product, and otherwise it does not favour large patterns. The patterns start as training
//! samples, and are trained to recall each sample from a noisy cue.

use muster_trainer::Group;
use muster_trainer::job::{Table, TableError};

use crate::network::{Network, Parameter, flatten, unflatten};
use crate::{ops, statistics};

/// The stored patterns, one per column.
pub(super) const PATTERNS: &str = "memory.patterns";

/// Builds the network. It outputs the mean squared difference between each sample and its recall.
pub(super) fn network(options: &Table, features: usize) -> Result<Network, TableError> {
    let count = options.value(super::NUM_PATTERNS)?;
    let beta = options.value(super::BETA)?;
    let noise = options.value(super::NOISE)?;
    let mut network = Network::new();
    network.section("memory", [features, 1, 1], |layout| {
        let patterns =
            Parameter::with_group(layout, PATTERNS.to_owned(), [features, count], Group::Bias);
        let gamma = Parameter::statistic(layout, statistics::GAMMA, [1]);
        move |samples, pass| {
            let samples = flatten(samples).value();
            let shape = samples.dims();
            let device = samples.device();
            let mut cues = samples.clone();
            if let Some(rng) = pass.training_rng() {
                cues = cues + ops::normal(rng, "noise", shape, &device).mul_scalar(noise);
            }
            let factors = ops::ones([shape[0], count], &device) * gamma.row(pass).mul_scalar(-beta);
            let logits = ops::squared_distances(cues, patterns.get(pass)) * factors.into();
            let recalled = logits
                .log_softmax()
                .exp()
                .linear(patterns.get(pass).transpose(), None);
            pass.outputs
                .extend(pass.training_rng().is_none().then(|| recalled.value()));
            unflatten(ops::mean_squared_errors(recalled, samples))
        }
    });
    network.declare_activations(6 * count + 3 * features);
    Ok(network)
}
