//! What networks are made of: parameters, which have a place in the layout, layers, sections, and the pass of samples
//! through them.

use std::cell::OnceCell;
use std::fmt;
use std::ops::Range;

use muster_tensor::{Convolution, Gradients, Tape, Tensor, Var};
use muster_trainer::chain::{Contribution, Parameters, Section};
use muster_trainer::{Entry, Group, Layout};

use crate::dropout::Dropout;
use crate::init;

/// A network that gives each sample a score for each class: sections one after the other.
///
/// Activations are images `[samples, channels, height, width]`; those of linear layers have one pixel.
pub(crate) struct Network {
    layout: Layout,
    sections: Vec<Section>,
    passes: Vec<(Shape, Box<Forward>)>,
    /// By section: about how many values are recorded of a sample.
    recorded: Vec<usize>,
    first_values: FirstValues,
}

/// Channels, height and width.
pub(crate) type Shape = [usize; 3];

/// The forward pass of a section.
type Forward = dyn Fn(Var<4>, &mut Pass<'_>) -> Var<4> + Send + Sync;

/// Draws the first values of an entry of the layout, from a seed and the entry's name.
type FirstValues = fn(&Layout, &Entry, u64, &mut [f32]);

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Network").field(&self.sections).finish()
    }
}

impl Network {
    /// A network without sections.
    pub(crate) fn new() -> Self {
        Self {
            layout: Layout::default(),
            sections: Vec::new(),
            passes: Vec::new(),
            recorded: Vec::new(),
            first_values: init::kaiming_uniform,
        }
    }

    /// With other first values than PyTorch's defaults.
    pub(crate) fn with_first_values(first_values: FirstValues) -> Self {
        Self {
            first_values,
            ..Self::new()
        }
    }

    /// Appends a section that takes activations of that shape. `make` adds its layers to the layout, and gives their
    /// forward pass.
    pub(crate) fn section<F>(
        &mut self,
        name: &str,
        inputs: Shape,
        make: impl FnOnce(&mut Layout) -> F,
    ) where
        F: Fn(Var<4>, &mut Pass<'_>) -> Var<4> + Send + Sync + 'static,
    {
        let first = self.layout.entries().len();
        let forward = make(&mut self.layout);
        let is_first = self.sections.is_empty();
        self.sections.push(Section {
            name: name.to_owned(),
            entries: (first..self.layout.entries().len()).collect(),
            num_inputs: if is_first { 0 } else { inputs.iter().product() },
        });
        self.passes.push((inputs, Box::new(forward)));
        self.recorded.push(inputs.iter().product());
    }

    /// The operations of the section that came last make about so many values of a sample. Memory is planned by that.
    pub(crate) fn makes(&mut self, num_values: usize) {
        if let Some(recorded) = self.recorded.last_mut() {
            *recorded += num_values;
        }
    }

    pub(crate) fn num_recorded(&self, section: usize) -> usize {
        self.recorded[section]
    }

    /// Appends the last section: a linear layer to the scores.
    pub(crate) fn output(&mut self, name: &str, inputs: usize, classes: usize) {
        self.section(name, [inputs, 1, 1], |layout| {
            let layer = Linear::new(layout, name, inputs, classes);
            move |activations, pass| pixels_of(layer.forward(rows_of(activations), pass))
        });
        self.makes(4 * classes);
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn sections(&self) -> &[Section] {
        &self.sections
    }

    pub(crate) fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        (self.first_values)(&self.layout, entry, seed, out);
    }

    /// The activations `[samples, values]` behind a run of sections.
    pub(crate) fn forward(&self, run: Range<usize>, rows: Var<2>, pass: &mut Pass<'_>) -> Var<2> {
        let [num_samples, _] = rows.dims();
        let [channels, height, width] = self.passes[run.start].0;
        let mut activations = rows.reshape([num_samples, channels, height, width]);
        for (_, forward) in &self.passes[run] {
            activations = forward(activations, pass);
        }
        rows_of(activations)
    }
}

/// The activations of each sample as one row.
pub(crate) fn rows_of(activations: Var<4>) -> Var<2> {
    let [num_samples, channels, height, width] = activations.dims();
    activations.reshape([num_samples, channels * height * width])
}

/// The row of each sample as an image of one pixel.
pub(crate) fn pixels_of(rows: Var<2>) -> Var<4> {
    let [num_samples, values] = rows.dims();
    rows.reshape([num_samples, values, 1, 1])
}

/// An entry of the layout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameter<const D: usize> {
    number: usize,
    shape: [usize; D],
}

impl<const D: usize> Parameter<D> {
    /// Appends a parameter to the layout; vectors do not decay.
    fn new(layout: &mut Layout, name: String, shape: [usize; D]) -> Self {
        let group = if D > 1 { Group::Weight } else { Group::Bias };
        Self::of_group(layout, name, shape, group)
    }

    fn of_group(layout: &mut Layout, name: String, shape: [usize; D], group: Group) -> Self {
        let number = layout.entries().len();
        layout.push(name, shape, group);
        Self { number, shape }
    }

    fn of(self, pass: &Pass<'_>) -> Var<D> {
        pass.values(self.number).reshape(self.shape)
    }
}

/// The way of samples through a run of sections.
pub(crate) struct Pass<'a> {
    parameters: &'a Parameters,
    /// Those whose gradients are wanted, by the numbers of their entries.
    /// Each is put on the tape where it is first used.
    recorded: Vec<(usize, OnceCell<Var<1>>)>,
    pub(crate) tape: Tape,
    pub(crate) dropout: Dropout<'a>,
    /// The new values of buffers by the numbers of their entries; `None` where nothing is trained.
    buffers: Option<Vec<(usize, Tensor<1>)>>,
}

impl<'a> Pass<'a> {
    /// A pass while training, of which nothing is recorded.
    pub(crate) fn to_train(parameters: &'a Parameters, dropout: Dropout<'a>) -> Self {
        Self {
            parameters,
            recorded: Vec::new(),
            tape: Tape::default(),
            dropout,
            buffers: Some(Vec::new()),
        }
    }

    /// A pass with the parameters as they are.
    pub(crate) fn to_evaluate(parameters: &'a Parameters) -> Self {
        Self {
            buffers: None,
            ..Self::to_train(parameters, Dropout::Off)
        }
    }

    /// Records the operations with the parameters of these sections, whose gradients are wanted.
    pub(crate) fn recorded(mut self, layout: &Layout, sections: &[Section]) -> Self {
        let numbers = sections.iter().flat_map(|section| &section.entries);
        let wanted = numbers.filter(|&&number| layout.entries()[number].group != Group::Buffer);
        self.recorded = wanted.map(|&number| (number, OnceCell::new())).collect();
        self
    }

    fn values(&self, entry: usize) -> Var<1> {
        let recorded = self
            .recorded
            .binary_search_by_key(&entry, |(number, _)| *number);
        match recorded {
            Ok(place) => {
                let record = || self.tape.named(entry, self.parameters.get(entry));
                self.recorded[place].1.get_or_init(record).clone()
            }
            Err(_) => self.parameters.get(entry).into(),
        }
    }

    /// The new values of buffers, by the numbers of their entries.
    pub(crate) fn buffers(&self) -> &[(usize, Tensor<1>)] {
        self.buffers.as_deref().unwrap_or_default()
    }

    /// What the pass contributes to entries: the gradients of parameters, and the new values of buffers.
    pub(crate) fn contributions(self, gradients: &mut Gradients) -> Vec<(usize, Contribution)> {
        let of_parameters = self.recorded.into_iter();
        let of_parameters = of_parameters
            .filter_map(|(number, values)| Some((number, gradients.take(values.get()?)?)));
        let of_buffers = self.buffers.into_iter().flatten();
        of_parameters
            .chain(of_buffers)
            .map(|(number, values)| (number, Contribution::Values(values)))
            .collect()
    }
}

/// A linear layer: `weight` `[inputs, outputs]`, and `bias` unless it has none.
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

    pub(crate) fn forward(&self, samples: Var<2>, pass: &Pass<'_>) -> Var<2> {
        let bias = self.bias.map(|bias| bias.of(pass));
        samples.linear(self.weight.of(pass), bias)
    }
}

/// A convolution that keeps the size of its images, or divides it by `stride`: `weight`
/// `[outputs, inputs, size, size]`, and `bias` unless it has none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conv {
    weight: Parameter<4>,
    bias: Option<Parameter<1>>,
    way: Convolution,
}

impl Conv {
    /// A convolution of 3x3 with a bias.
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
            way: Convolution {
                stride,
                padding: size / 2,
            },
        }
    }

    pub(crate) fn forward(&self, images: Var<4>, pass: &Pass<'_>) -> Var<4> {
        let bias = self.bias.map(|bias| bias.of(pass));
        images.conv2d(self.weight.of(pass), bias, self.way)
    }
}

/// The share of a running value that a step replaces, as in PyTorch.
const MOMENTUM: f64 = 0.1;

/// A batch norm with `weight`, `bias`, and two buffers: `running_mean` and `running_var`.
///
/// While training it takes its statistics from the samples of one logical shard, so that a step does not depend on
/// which rank computes which shard. A contribution carries the buffers' new values, the update takes the mean over
/// the shards, and evaluation uses them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchNorm {
    parameters: [Parameter<1>; 2],
    running: [Parameter<1>; 2],
}

impl BatchNorm {
    pub(crate) fn new(layout: &mut Layout, name: &str, channels: usize) -> Self {
        let mut vector = |part: &str, group| {
            Parameter::of_group(layout, format!("{name}.{part}"), [channels], group)
        };
        Self {
            parameters: ["weight", "bias"].map(|part| vector(part, Group::Bias)),
            running: ["running_mean", "running_var"].map(|part| vector(part, Group::Buffer)),
        }
    }

    pub(crate) fn forward(&self, images: Var<4>, pass: &mut Pass<'_>) -> Var<4> {
        let parameters = self.parameters.map(|parameter| parameter.of(pass));
        let running = self.running.map(|buffer| buffer.of(pass));
        let Some(buffers) = &mut pass.buffers else {
            return images.norm_by(running, parameters);
        };
        let [samples, _, height, width] = images.dims();
        let (normed, [mean, variance]) = images.batch_norm(parameters);
        // As in PyTorch, the samples are normed by their own variance, and the running value gets the unbiased
        // one. A single value has no unbiased variance; its factor is 1.
        let count = samples * height * width;
        let unbiased = count as f64 / (count.max(2) - 1) as f64;
        let found = [mean, variance.mul_scalar(unbiased)];
        for ((buffer, old), new) in self.running.iter().zip(running).zip(found) {
            let kept = old.value().mul_scalar(1.0 - MOMENTUM);
            buffers.push((buffer.number, kept + new.mul_scalar(MOMENTUM)));
        }
        normed
    }
}
