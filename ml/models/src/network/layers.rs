//! Layers. Each registers its parameters in the layout, an ordered list with one entry per tensor.

use muster_tensor::{Convolution, Tensor, Var};
use muster_trainer::{Group, Layout};

use super::pass::{ForwardPass, Parameter};
use crate::statistics::NOISE_VARIANCE;

/// A linear layer with a `weight` of shape `[inputs, outputs]` and an optional `bias`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Linear {
    weight: Parameter<2>,
    bias: Option<Parameter<1>>,
}

impl Linear {
    pub(crate) fn new(layout: &mut Layout, name: &str, inputs: usize, outputs: usize) -> Self {
        let layer = Self::without_bias(layout, name, inputs, outputs);
        let bias = Parameter::new(layout, format!("{name}.bias"), [outputs]);
        Self {
            bias: Some(bias),
            ..layer
        }
    }

    pub(crate) fn without_bias(
        layout: &mut Layout,
        name: &str,
        inputs: usize,
        outputs: usize,
    ) -> Self {
        Self {
            weight: Parameter::new(layout, format!("{name}.weight"), [inputs, outputs]),
            bias: None,
        }
    }

    pub(crate) fn forward(&self, samples: Var<2>, pass: &ForwardPass<'_>) -> Var<2> {
        let bias = self.bias.map(|bias| bias.get(pass));
        samples.linear(self.weight.get(pass), bias)
    }
}

/// A padded convolution whose output size is the input size divided by `stride`. It has a `weight`
/// of shape `[outputs, inputs, size, size]` and an optional `bias`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conv {
    weight: Parameter<4>,
    bias: Option<Parameter<1>>,
    geometry: Convolution,
}

impl Conv {
    /// Creates a 3x3 convolution with a bias.
    pub(crate) fn new(layout: &mut Layout, name: &str, inputs: usize, outputs: usize) -> Self {
        let layer = Self::without_bias(layout, name, [inputs, outputs], 3, 1);
        let bias = Parameter::new(layout, format!("{name}.bias"), [outputs]);
        Self {
            bias: Some(bias),
            ..layer
        }
    }

    pub(crate) fn without_bias(
        layout: &mut Layout,
        name: &str,
        [inputs, outputs]: [usize; 2],
        size: usize,
        stride: usize,
    ) -> Self {
        let shape = [outputs, inputs, size, size];
        Self {
            weight: Parameter::new(layout, format!("{name}.weight"), shape),
            bias: None,
            geometry: Convolution {
                stride,
                padding: size / 2,
            },
        }
    }

    pub(crate) fn forward(&self, images: Var<4>, pass: &ForwardPass<'_>) -> Var<4> {
        let bias = self.bias.map(|bias| bias.get(pass));
        images.conv2d(self.weight.get(pass), bias, self.geometry)
    }
}

/// The fraction of a running statistic that each step replaces, as in PyTorch.
const MOMENTUM: f64 = 0.1;

/// Batch normalization with `weight`, `bias`, and the buffers `running_mean` and `running_var`.
///
/// During training, statistics are computed per logical shard, so results do not depend on which
/// rank computes which shard. Each shard returns its updated buffer values along with its gradient.
/// The step averages those values over all shards, and evaluation uses the averages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchNorm {
    parameters: [Parameter<1>; 2],
    running: [Parameter<1>; 2],
}

impl BatchNorm {
    pub(crate) fn new(layout: &mut Layout, name: &str, channels: usize) -> Self {
        let mut vector = |part: &str, group| {
            Parameter::with_group(layout, format!("{name}.{part}"), [channels], group)
        };
        Self {
            parameters: ["weight", "bias"].map(|part| vector(part, Group::Bias)),
            running: ["running_mean", "running_var"].map(|part| vector(part, Group::Buffer)),
        }
    }

    pub(crate) fn forward(&self, images: Var<4>, pass: &mut ForwardPass<'_>) -> Var<4> {
        let parameters = self.parameters.map(|parameter| parameter.get(pass));
        let running = self.running.map(|buffer| buffer.get(pass));
        if pass.training_rng().is_none() {
            return images.norm_by(running, parameters);
        }
        let [samples, _, height, width] = images.dims();
        let (normed, [mean, variance]) = images.batch_norm(parameters);
        // As in PyTorch, normalization uses the biased variance and the running statistic uses the
        // unbiased one. A single value has no unbiased variance, so its correction factor is 1.
        let count = samples * height * width;
        let unbiased = count as f64 / (count.max(2) - 1) as f64;
        let batch_stats = [mean, variance.mul_scalar(unbiased)];
        for ((buffer, old), new) in self.running.iter().zip(running).zip(batch_stats) {
            let decayed = old.value().mul_scalar(1.0 - MOMENTUM);
            buffer.update(pass, decayed + new.mul_scalar(MOMENTUM));
        }
        normed
    }
}

/// The variances of a Gaussian likelihood, estimated as running means of squared errors. They set
/// the weight of a KL divergence against a mean squared error (Rybkin et al. 2021).
#[derive(Clone, Copy, Debug)]
pub(crate) struct NoiseVariance(Parameter<1>);

impl NoiseVariance {
    pub(crate) fn new(layout: &mut Layout, len: usize) -> Self {
        let name = NOISE_VARIANCE.to_owned();
        Self(Parameter::with_group(layout, name, [len], Group::Buffer))
    }

    /// Returns the variances, with shape `[1, len]`.
    pub(crate) fn value(self, pass: &ForwardPass<'_>) -> Tensor<2> {
        self.0.row(pass)
    }

    /// Updates the estimates with a shard's squared errors, of shape `[samples, len]`.
    pub(crate) fn update(self, pass: &mut ForwardPass<'_>, squared_errors: Tensor<2>) {
        let mean = squared_errors.mean_dim(0).mul_scalar(MOMENTUM);
        let updated = self.value(pass).mul_scalar(1.0 - MOMENTUM) + mean;
        self.0.update(pass, updated.flat());
    }
}
