//! Building blocks for classifier networks: parameters, layers, sections (groups of layers that are
//! never split across ranks), and the state of a forward pass.
//!
//! Layers register their parameters in the layout, an ordered list with one entry per tensor.

use std::cell::OnceCell;
use std::fmt;
use std::ops::Range;

use muster_tensor::{Convolution, Gradients, Tape, Tensor, Var};
use muster_trainer::sequential::{Contribution, Parameters, Section};
use muster_trainer::{Entry, Group, Layout};

use crate::dropout::Dropout;
use crate::init;

/// A sequence of sections that maps each sample to one score per class.
///
/// Activations have shape `[samples, channels, height, width]`. Linear layers use a height and
/// width of 1.
pub(crate) struct Network {
    layout: Layout,
    sections: Vec<Section>,
    forward_fns: Vec<(Shape, Box<Forward>)>,
    /// For each section, the approximate number of values that autodiff records per sample.
    activation_counts: Vec<usize>,
    initializer: Initializer,
}

/// Channels, height and width.
pub(crate) type Shape = [usize; 3];

/// The forward pass of a section.
type Forward = dyn Fn(Var<4>, &mut ForwardPass<'_>) -> Var<4> + Send + Sync;

/// Initializes a layout entry from a seed and the entry's name.
type Initializer = fn(&Layout, &Entry, u64, &mut [f32]);

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Network").field(&self.sections).finish()
    }
}

impl Network {
    /// Creates an empty network.
    pub(crate) fn new() -> Self {
        Self {
            layout: Layout::default(),
            sections: Vec::new(),
            forward_fns: Vec::new(),
            activation_counts: Vec::new(),
            initializer: init::kaiming_uniform,
        }
    }

    /// Creates an empty network with a custom initializer instead of PyTorch's default.
    pub(crate) fn with_initializer(initializer: Initializer) -> Self {
        Self {
            initializer,
            ..Self::new()
        }
    }

    /// Appends a section whose input has shape `inputs`. `add_layers` adds the section's layers to
    /// the layout and returns their forward pass.
    pub(crate) fn section<F>(
        &mut self,
        name: &str,
        inputs: Shape,
        add_layers: impl FnOnce(&mut Layout) -> F,
    ) where
        F: Fn(Var<4>, &mut ForwardPass<'_>) -> Var<4> + Send + Sync + 'static,
    {
        let first = self.layout.entries().len();
        let forward = add_layers(&mut self.layout);
        let is_first = self.sections.is_empty();
        self.sections.push(Section {
            name: name.to_owned(),
            entries: (first..self.layout.entries().len()).collect(),
            num_inputs: if is_first { 0 } else { inputs.iter().product() },
        });
        self.forward_fns.push((inputs, Box::new(forward)));
        self.activation_counts.push(inputs.iter().product());
    }

    /// Declares that the most recently added section produces about `num_values` activations per
    /// sample. Used for memory planning.
    pub(crate) fn declare_activations(&mut self, num_values: usize) {
        if let Some(count) = self.activation_counts.last_mut() {
            *count += num_values;
        }
    }

    pub(crate) fn num_activations(&self, section: usize) -> usize {
        self.activation_counts[section]
    }

    /// Appends the final section, a linear layer that outputs the class scores.
    pub(crate) fn output(&mut self, name: &str, inputs: usize, classes: usize) {
        self.section(name, [inputs, 1, 1], |layout| {
            let layer = Linear::new(layout, name, inputs, classes);
            move |activations, pass| unflatten(layer.forward(flatten(activations), pass))
        });
        self.declare_activations(4 * classes);
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn sections(&self) -> &[Section] {
        &self.sections
    }

    pub(crate) fn initialize(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        (self.initializer)(&self.layout, entry, seed, out);
    }

    /// Runs the sections in `range` and returns their output as `[samples, values]`.
    pub(crate) fn forward(
        &self,
        range: Range<usize>,
        rows: Var<2>,
        pass: &mut ForwardPass<'_>,
    ) -> Var<2> {
        let [num_samples, _] = rows.dims();
        let [channels, height, width] = self.forward_fns[range.start].0;
        let mut activations = rows.reshape([num_samples, channels, height, width]);
        for (_, forward) in &self.forward_fns[range] {
            activations = forward(activations, pass);
        }
        flatten(activations)
    }
}

/// Flattens activations to one row per sample.
pub(crate) fn flatten(activations: Var<4>) -> Var<2> {
    let [num_samples, channels, height, width] = activations.dims();
    activations.reshape([num_samples, channels * height * width])
}

/// Reshapes each sample's row to a 1x1 image with one channel per value.
pub(crate) fn unflatten(rows: Var<2>) -> Var<4> {
    let [num_samples, values] = rows.dims();
    rows.reshape([num_samples, values, 1, 1])
}

/// A handle to a layout entry with `D` dimensions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameter<const D: usize> {
    index: usize,
    shape: [usize; D],
}

impl<const D: usize> Parameter<D> {
    /// Appends a parameter to the layout. One-dimensional parameters are exempt from weight decay.
    fn new(layout: &mut Layout, name: String, shape: [usize; D]) -> Self {
        let group = if D > 1 { Group::Weight } else { Group::Bias };
        Self::with_group(layout, name, shape, group)
    }

    fn with_group(layout: &mut Layout, name: String, shape: [usize; D], group: Group) -> Self {
        let index = layout.entries().len();
        layout.push(name, shape, group);
        Self { index, shape }
    }

    fn get(self, pass: &ForwardPass<'_>) -> Var<D> {
        pass.values(self.index).reshape(self.shape)
    }
}

/// The state of one forward pass through a range of sections.
pub(crate) struct ForwardPass<'a> {
    parameters: &'a Parameters,
    /// The parameters that need gradients, keyed by layout index. Each is added to the tape on
    /// first use.
    tracked: Vec<(usize, OnceCell<Var<1>>)>,
    pub(crate) tape: Tape,
    pub(crate) dropout: Dropout<'a>,
    /// Updated buffer values, keyed by layout index. `None` during evaluation.
    buffers: Option<Vec<(usize, Tensor<1>)>>,
}

impl<'a> ForwardPass<'a> {
    /// Creates a training pass that records no gradients until [`Self::with_gradients`] is called.
    pub(crate) fn for_training(parameters: &'a Parameters, dropout: Dropout<'a>) -> Self {
        Self {
            parameters,
            tracked: Vec::new(),
            tape: Tape::default(),
            dropout,
            buffers: Some(Vec::new()),
        }
    }

    /// Creates an evaluation pass, without dropout or buffer updates.
    pub(crate) fn for_evaluation(parameters: &'a Parameters) -> Self {
        Self {
            buffers: None,
            ..Self::for_training(parameters, Dropout::Off)
        }
    }

    /// Enables gradient recording for the parameters of `sections`.
    pub(crate) fn with_gradients(mut self, layout: &Layout, sections: &[Section]) -> Self {
        let indices = sections.iter().flat_map(|section| &section.entries);
        let trainable = indices.filter(|&&index| layout.entries()[index].group != Group::Buffer);
        self.tracked = trainable.map(|&index| (index, OnceCell::new())).collect();
        self
    }

    fn values(&self, entry: usize) -> Var<1> {
        let tracked = self
            .tracked
            .binary_search_by_key(&entry, |(index, _)| *index);
        match tracked {
            Ok(slot) => {
                let record = || self.tape.named(entry, self.parameters.get(entry));
                self.tracked[slot].1.get_or_init(record).clone()
            }
            Err(_) => self.parameters.get(entry).into(),
        }
    }

    /// Returns the updated buffer values, keyed by layout index.
    pub(crate) fn buffers(&self) -> &[(usize, Tensor<1>)] {
        self.buffers.as_deref().unwrap_or_default()
    }

    /// Returns the parameter gradients and updated buffer values, keyed by layout index.
    pub(crate) fn contributions(self, gradients: &mut Gradients) -> Vec<(usize, Contribution)> {
        let parameter_gradients = self.tracked.into_iter();
        let parameter_gradients = parameter_gradients
            .filter_map(|(index, values)| Some((index, gradients.take(values.get()?)?)));
        let buffer_values = self.buffers.into_iter().flatten();
        parameter_gradients
            .chain(buffer_values)
            .map(|(index, values)| (index, Contribution::Values(values)))
            .collect()
    }
}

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
/// During training, statistics are computed per logical shard (a fixed slice of the global batch),
/// so results do not depend on which rank computes which shard. Each shard returns its updated
/// buffer values along with its gradient. The step averages those values over all shards, and
/// evaluation uses the averages.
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
        let Some(buffers) = &mut pass.buffers else {
            return images.norm_by(running, parameters);
        };
        let [samples, _, height, width] = images.dims();
        let (normed, [mean, variance]) = images.batch_norm(parameters);
        // As in PyTorch, normalization uses the biased variance and the running statistic uses the
        // unbiased one. A single value has no unbiased variance, so its correction factor is 1.
        let count = samples * height * width;
        let unbiased = count as f64 / (count.max(2) - 1) as f64;
        let batch_stats = [mean, variance.mul_scalar(unbiased)];
        for ((buffer, old), new) in self.running.iter().zip(running).zip(batch_stats) {
            let decayed = old.value().mul_scalar(1.0 - MOMENTUM);
            buffers.push((buffer.index, decayed + new.mul_scalar(MOMENTUM)));
        }
        normed
    }
}
