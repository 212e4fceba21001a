//! [`Network`], a model as a sequence of sections (groups of layers that are never split across
//! ranks). `layers` has the building blocks, and `pass` the state of a forward pass.

mod layers;
mod pass;

use std::fmt;
use std::ops::Range;

use muster_tensor::Var;
use muster_trainer::sequential::Section;
use muster_trainer::{Entry, Layout};

pub(crate) use self::layers::{BatchNorm, Conv, Linear, NoiseVariance};
pub(crate) use self::pass::{ForwardPass, Parameter};
use crate::init;

/// A sequence of sections that maps each sample to one logit per class, to its standardized
/// regression targets, or to the scores of an unsupervised model.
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

    /// Appends the final section, a linear layer with one output per class or target.
    pub(crate) fn output(&mut self, name: &str, inputs: usize, outputs: usize) {
        self.section(name, [inputs, 1, 1], |layout| {
            let layer = Linear::new(layout, name, inputs, outputs);
            move |activations, pass| unflatten(layer.forward(flatten(activations), pass))
        });
        self.declare_activations(4 * outputs);
    }

    /// Adds the entries that `add_entries` creates to the last section.
    pub(crate) fn extend_last_section<T>(
        &mut self,
        add_entries: impl FnOnce(&mut Layout) -> T,
    ) -> T {
        let first = self.layout.entries().len();
        let result = add_entries(&mut self.layout);
        if let Some(section) = self.sections.last_mut() {
            section.entries.extend(first..self.layout.entries().len());
        }
        result
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn sections(&self) -> &[Section] {
        &self.sections
    }

    pub(crate) fn initialize(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        match crate::statistics::neutral_value(&entry.name) {
            Some(value) => out.fill(value),
            None => (self.initializer)(&self.layout, entry, seed, out),
        }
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
