//! Parameter initialization. Values come from Muster's own random number generator and are seeded
//! only by the job's seed and the parameter's name, so they do not depend on the order of the
//! parameters.

use muster_trainer::rng::ParamRng;
use muster_trainer::{Entry, Group, Layout};

/// Draws weights and biases uniformly from `±1/sqrt(fan_in)`, using the `fan_in` of the layer's
/// weight. This is PyTorch's default for `Linear` and `Conv2d` (He et al. 2015, with
/// `a = sqrt(5)`).
pub(crate) fn kaiming_uniform(layout: &Layout, entry: &Entry, seed: u64, values: &mut [f32]) {
    // Square root and division are correctly rounded on every platform, so `libm` is not needed.
    let bound = (1.0 / (fan_in(layout, entry) as f64).sqrt()) as f32;
    ParamRng::new(seed, &entry.name).uniform(values);
    for value in values {
        *value = (2.0 * *value - 1.0) * bound;
    }
}

/// Initializes a ResNet parameter as torchvision does. Kernels are normal with a standard deviation
/// of `sqrt(2 / fan_out)` (He et al. 2015), and the output layer uses [`kaiming_uniform`]. Batch
/// norm starts as the identity, with mean 0 and variance 1.
pub(crate) fn resnet(layout: &Layout, entry: &Entry, seed: u64, values: &mut [f32]) {
    match entry.shape[..] {
        [outputs, _, height, width] => {
            let fan_out = outputs * height * width;
            let std_dev = (2.0 / fan_out as f64).sqrt() as f32;
            ParamRng::new(seed, &entry.name).normal(values);
            for value in values {
                *value *= std_dev;
            }
        }
        [_] if entry.group == Group::Buffer => {
            let is_variance = entry.name.ends_with("var");
            values.fill(if is_variance { 1.0 } else { 0.0 });
        }
        [_] if entry.name != "fc.bias" => {
            let is_scale = entry.name.ends_with("weight");
            values.fill(if is_scale { 1.0 } else { 0.0 });
        }
        _ => kaiming_uniform(layout, entry, seed, values),
    }
}

/// Initializes an LSTM parameter with [`kaiming_uniform`], but sets the forget gate bias to 1 so
/// that early time steps still affect the final state (Jozefowicz et al. 2015).
pub(crate) fn lstm(layout: &Layout, entry: &Entry, seed: u64, values: &mut [f32]) {
    kaiming_uniform(layout, entry, seed, values);
    if entry.name == "input.bias" {
        let hidden = values.len() / 4;
        values[hidden..2 * hidden].fill(1.0);
    }
}

/// Returns the number of inputs per output of the layer that owns the parameter `entry`.
fn fan_in(layout: &Layout, entry: &Entry) -> usize {
    let layer = entry.name.rsplit_once('.').map_or("", |(layer, _)| layer);
    let weight = layout.entry(&format!("{layer}.weight")).unwrap_or(entry);
    match weight.shape[..] {
        // A linear weight is `[inputs, outputs]`.
        [inputs, _] => inputs,
        // A convolution weight is `[outputs, inputs, height, width]`.
        [_, ref inputs @ ..] => inputs.iter().product(),
        [] => 1,
    }
}
