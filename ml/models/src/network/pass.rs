//! The state of a forward pass, and the handles through which layers read their parameters.

use std::cell::OnceCell;

use muster_tensor::{Gradients, Tape, Tensor, Var};
use muster_trainer::rng::ShardRng;
use muster_trainer::sequential::{Contribution, Parameters, Section};
use muster_trainer::{Batch, Group, Layout};

use crate::dropout::Dropout;

/// A handle to a layout entry with `D` dimensions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameter<const D: usize> {
    index: usize,
    shape: [usize; D],
}

impl<const D: usize> Parameter<D> {
    /// Appends a parameter to the layout. One-dimensional parameters are exempt from weight decay.
    pub(crate) fn new(layout: &mut Layout, name: String, shape: [usize; D]) -> Self {
        let group = if D > 1 { Group::Weight } else { Group::Bias };
        Self::with_group(layout, name, shape, group)
    }

    pub(crate) fn with_group(
        layout: &mut Layout,
        name: String,
        shape: [usize; D],
        group: Group,
    ) -> Self {
        let index = layout.entries().len();
        layout.push(name, shape, group);
        Self { index, shape }
    }

    /// Returns a statistic of the training set (see [`crate::statistics`]), and appends it to the
    /// layout on first use. Read it with [`Self::value`]: without a gradient or weight decay, no
    /// optimizer changes it.
    pub(crate) fn statistic(layout: &mut Layout, name: &str, shape: [usize; D]) -> Self {
        match layout.entries().iter().position(|entry| entry.name == name) {
            Some(index) => Self { index, shape },
            None => Self::with_group(layout, name.to_owned(), shape, Group::Bias),
        }
    }

    /// Returns a handle that reads the values as a matrix, whose columns are the last dimension.
    pub(crate) fn as_matrix(self) -> Parameter<2> {
        let rows = self.shape[..D - 1].iter().product();
        Parameter {
            index: self.index,
            shape: [rows, self.shape[D - 1]],
        }
    }

    /// Returns the index of the layout entry.
    pub(crate) fn index(self) -> usize {
        self.index
    }

    /// Returns the values. In a training pass, the parameter receives a gradient.
    pub(crate) fn get(self, pass: &ForwardPass<'_>) -> Var<D> {
        pass.values(self.index).reshape(self.shape)
    }

    /// Returns the values as a constant.
    pub(crate) fn value(self, pass: &ForwardPass<'_>) -> Tensor<D> {
        pass.parameters.get(self.index).reshape(self.shape)
    }

    /// Sets this shard's new value of a buffer. The step stores the mean over all shards.
    pub(crate) fn update(self, pass: &mut ForwardPass<'_>, values: Tensor<D>) {
        pass.buffers.push((self.index, values.flat()));
    }
}

impl Parameter<1> {
    /// Returns the values as a constant with one row, which broadcasts over the samples.
    pub(crate) fn row(self, pass: &ForwardPass<'_>) -> Tensor<2> {
        self.value(pass).reshape([1, self.shape[0]])
    }
}

/// A backward pass that maps the gradient of some activations to contributions, by layout index.
type ManualBackward = Box<dyn FnOnce(&Tensor<2>) -> Vec<(usize, Contribution)>>;

/// The state of one forward pass through a range of sections.
pub(crate) struct ForwardPass<'a> {
    parameters: &'a Parameters,
    /// The parameters that need gradients, keyed by layout index. Each is added to the tape on
    /// first use.
    tracked: Vec<(usize, OnceCell<Var<1>>)>,
    /// See [`Self::with_manual_backward`].
    manual: Vec<(Var<2>, ManualBackward)>,
    pub(crate) tape: Tape,
    pub(crate) dropout: Dropout<'a>,
    /// Updated buffer values, keyed by layout index.
    buffers: Vec<(usize, Tensor<1>)>,
    pub(crate) batch: &'a Batch,
    /// A term of shape `[1, 1]` that is added to the mean loss and reported as the metric
    /// `penalty`, such as a KL divergence. Only the last section may set it.
    pub(crate) penalty: Option<Var<2>>,
    /// A term of shape `[1, 1]` whose gradient is a learning rule, such as contrastive divergence.
    /// Its value has no meaning.
    pub(crate) surrogate_loss: Option<Var<2>>,
    /// The family's additional outputs during evaluation, each `[samples, values]`, in the order of
    /// `Family::outputs` and without the scores.
    pub(crate) outputs: Vec<Tensor<2>>,
}

impl<'a> ForwardPass<'a> {
    /// Creates a pass that records no gradients until [`Self::with_gradients`] is called. It is an
    /// evaluation pass if `dropout` is [`Dropout::Off`].
    pub(crate) fn new(parameters: &'a Parameters, batch: &'a Batch, dropout: Dropout<'a>) -> Self {
        Self {
            parameters,
            tracked: Vec::new(),
            manual: Vec::new(),
            tape: Tape::default(),
            dropout,
            buffers: Vec::new(),
            batch,
            penalty: None,
            surrogate_loss: None,
            outputs: Vec::new(),
        }
    }

    /// Returns the shard's random number generator during training, and `None` during evaluation.
    pub(crate) fn training_rng(&self) -> Option<&'a ShardRng> {
        match self.dropout {
            Dropout::On { rng, .. } => Some(rng),
            Dropout::Off => None,
        }
    }

    /// Whether any parameter that needs a gradient has been used.
    pub(crate) fn has_recorded(&self) -> bool {
        let mut tracked = self.tracked.iter();
        !self.manual.is_empty() || tracked.any(|(_, values)| values.get().is_some())
    }

    /// Records activations that were computed from parameters outside the tape. If the pass records
    /// gradients, `backward` receives theirs.
    pub(crate) fn with_manual_backward(
        &mut self,
        activations: Tensor<2>,
        backward: impl FnOnce(&Tensor<2>) -> Vec<(usize, Contribution)> + 'static,
    ) -> Var<2> {
        if self.tracked.is_empty() {
            return activations.into();
        }
        let activations = self.tape.parameter(activations);
        self.manual.push((activations.clone(), Box::new(backward)));
        activations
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
        &self.buffers
    }

    /// Returns the parameter gradients and updated buffer values, keyed by layout index.
    pub(crate) fn contributions(
        self,
        mut gradients: Option<Gradients>,
    ) -> Vec<(usize, Contribution)> {
        let manual = self
            .manual
            .into_iter()
            .filter_map(|(activations, backward)| {
                Some(backward(&gradients.as_mut()?.take(&activations)?))
            });
        let manual: Vec<_> = manual.flatten().collect();
        let parameter_gradients = self.tracked.into_iter();
        let parameter_gradients = parameter_gradients
            .filter_map(|(index, values)| Some((index, gradients.as_mut()?.take(values.get()?)?)));
        parameter_gradients
            .chain(self.buffers)
            .map(|(index, values)| (index, Contribution::Values(values)))
            .chain(manual)
            .collect()
    }
}
