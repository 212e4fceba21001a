//! The classic Hopfield (1982) network of binary units. A feature is +1 if it is in the upper half
//! of its range in the training set, and -1 otherwise.
//!
//! The weights follow the Hebbian rule: they are the mean outer product of all patterns read so
//! far. They are a buffer, so the job's optimizer has no effect.

use muster_tensor::{Device, Tensor};
use muster_trainer::Group;

use crate::network::{Network, Parameter, flatten, unflatten};
use crate::{ops, statistics};

/// The maximum number of passes over the units. Every flip lowers the energy, so recall converges,
/// usually in fewer than ten.
const MAX_SWEEPS: usize = 100;

/// Builds the network. It outputs the fraction of each sample's units that recall changed.
pub(super) fn network(units: usize) -> Network {
    let mut network = Network::with_initializer(|_, _, _, values| values.fill(0.0));
    network.section("memory", [units, 1, 1], |layout| {
        let weight = Parameter::with_group(
            layout,
            "memory.weight".to_owned(),
            [units, units],
            Group::Buffer,
        );
        let minimum = Parameter::statistic(layout, statistics::MINIMUM, [units]);
        let range = Parameter::statistic(layout, statistics::RANGE, [units]);
        move |samples, pass| {
            let scaled = (flatten(samples).value() - minimum.row(pass)) / range.row(pass);
            let shape = scaled.dims();
            let signs = ops::to_host(scaled)
                .into_iter()
                .map(|value| if value > 0.5 { 1.0 } else { -1.0 });
            let cues = Tensor::new(signs.collect(), shape, &Device::Host);
            let recalled = recall(cues.clone(), weight.value(pass));
            if let Some(rng) = pass.training_rng() {
                let updated = hebbian_update(weight.value(pass), cues.clone(), rng.step());
                weight.update(pass, updated);
            } else {
                let bits = recalled.clone().add_scalar(1.0).mul_scalar(0.5);
                pass.outputs
                    .push(bits * range.row(pass) + minimum.row(pass));
            }
            // A changed unit differs by 2.
            unflatten(ops::mean_squared_errors(recalled.into(), cues).mul_scalar(0.25))
        }
    });
    network.declare_activations(4 * units);
    network
}

/// Adds `patterns` to the running mean `weight`, which covers `num_steps` steps.
fn hebbian_update(weight: Tensor<2>, patterns: Tensor<2>, num_steps: u64) -> Tensor<2> {
    let [num_patterns, units] = patterns.dims();
    let mut products = ops::to_host(patterns.clone().transpose().matmul(patterns));
    // A unit has no connection to itself.
    products
        .iter_mut()
        .step_by(units + 1)
        .for_each(|product| *product = 0.0);
    let mean =
        Tensor::new(products, [units, units], &Device::Host).mul_scalar(1.0 / num_patterns as f64);
    weight.clone() + (mean - weight).mul_scalar(1.0 / (num_steps + 1) as f64)
}

/// Updates the units of each cue one at a time, in order, until none changes.
fn recall(cues: Tensor<2>, weight: Tensor<2>) -> Tensor<2> {
    let shape @ [_, units] = cues.dims();
    let mut all_fields = ops::to_host(cues.clone().matmul(weight.clone()));
    let mut all_states = ops::to_host(cues);
    let weight = ops::to_host(weight);
    for (states, fields) in all_states
        .chunks_exact_mut(units)
        .zip(all_fields.chunks_exact_mut(units))
    {
        for _ in 0..MAX_SWEEPS {
            let mut has_changed = false;
            for (unit, weights) in weight.chunks_exact(units).enumerate() {
                if states[unit] * fields[unit] < 0.0 {
                    states[unit] = -states[unit];
                    let change = 2.0 * states[unit];
                    fields
                        .iter_mut()
                        .zip(weights)
                        .for_each(|(field, weight)| *field += change * weight);
                    has_changed = true;
                }
            }
            if !has_changed {
                break;
            }
        }
    }
    Tensor::new(all_states, shape, &Device::Host)
}
