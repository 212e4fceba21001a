//! Wraps a [`Learner`] (the trainer's interface to a model) for fine-tuning: loads pretrained
//! weights or initial values that depend on the data, and freezes layers.
//!
//! A frozen layer has no gradient and no weight decay, so no optimizer
//! changes it. Its buffers, such as batch norm statistics, are still updated, as in PyTorch.

use std::ops::Range;

use muster_tensor::{Device, Tensor};
use muster_trainer::data::quoted_list;
use muster_trainer::recipe::Recipe;
use muster_trainer::sequential::{
    Activations, DeferredMetrics, ForwardState, GradientHook, Gradients, Parameters, SavedValues,
    Section, SequentialModel, Shard,
};
use muster_trainer::{Batch, Entry, Group, Layout, Learner, LearnerError, Metrics};

use crate::saved::strip_layer_prefix;
use crate::statistics;

pub(super) struct FineTuningLearner {
    learner: Box<dyn Learner>,
    recipe: Recipe,
    layout: Layout,
    /// Whether each layout entry (a parameter or buffer tensor) is frozen.
    is_frozen: Vec<bool>,
}

impl FineTuningLearner {
    pub(super) fn new(
        learner: Box<dyn Learner>,
        recipe: &Recipe,
        frozen: &[String],
    ) -> Result<Self, LearnerError> {
        let inner_layout = learner.layout();
        let entries = || inner_layout.entries().iter();
        let is_in_layer =
            |entry: &Entry, layer: &String| strip_layer_prefix(&entry.name, layer).is_some();
        if let Some(unknown) = frozen
            .iter()
            .find(|layer| !entries().any(|entry| is_in_layer(entry, layer)))
        {
            let mut layers: Vec<String> = entries()
                .filter_map(|entry| entry.name.split('.').next())
                .map(str::to_owned)
                .collect();
            layers.dedup();
            return Err(LearnerError(format!(
                "model.freeze includes {unknown:?}, which is not a layer; expected one or \
                 more of {}",
                quoted_list(&layers)
            )));
        }
        let is_frozen = |entry: &Entry| {
            entry.group != Group::Buffer && frozen.iter().any(|layer| is_in_layer(entry, layer))
        };
        let is_trainable =
            |entry: &Entry| entry.group != Group::Buffer && !statistics::is_statistic(&entry.name);
        if !frozen.is_empty() && entries().all(|entry| !is_trainable(entry) || is_frozen(entry)) {
            return Err(LearnerError(
                "model.freeze includes all layers, so nothing would be trained; remove at \
                 least one"
                    .to_owned(),
            ));
        }
        let mut layout = Layout::default();
        for entry in entries() {
            layout.push(
                &entry.name,
                entry.shape.clone(),
                if is_frozen(entry) {
                    Group::Bias
                } else {
                    entry.group
                },
            );
        }
        Ok(Self {
            learner,
            recipe: recipe.clone(),
            layout,
            is_frozen: entries().map(is_frozen).collect(),
        })
    }

    fn inner(&self) -> &dyn SequentialModel {
        super::as_sequential(&*self.learner)
    }

    fn without_frozen(&self, mut gradients: Gradients) -> Gradients {
        gradients
            .entries
            .retain(|(entry, _)| !self.is_frozen[*entry]);
        gradients
    }
}

struct BackwardState<'a>(&'a FineTuningLearner, Box<dyn ForwardState + 'a>);

impl ForwardState for BackwardState<'_> {
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients {
        self.0.without_frozen(self.1.backward(parameters, gradient))
    }
}

impl SequentialModel for FineTuningLearner {
    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn sections(&self) -> &[Section] {
        self.inner().sections()
    }

    fn activations(&self, section: usize, num_samples: usize) -> Activations {
        self.inner().activations(section, num_samples)
    }

    fn device(&self) -> &Device {
        self.inner().device()
    }

    fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        // Initial values depend on the entry's original group, which freezing may have changed.
        let original_entry = self.inner().layout().entry(&entry.name).unwrap_or(entry);
        self.inner().first_values(original_entry, seed, out);
    }

    fn saved_values(&self) -> Result<Option<SavedValues>, LearnerError> {
        let matched = super::load_pretrained(self, &self.recipe)?;
        let from_data = super::values_from_data(&self.recipe)?;
        if matched.is_none() && from_data.is_empty() {
            return Ok(None);
        }
        Ok(Some(Box::new(move |entry, out| {
            // The size of the training set is a property of this job, not of the pretrained model.
            let pretrained = matched
                .as_ref()
                .filter(|_| entry.name != statistics::SAMPLE_WEIGHT);
            let pretrained = pretrained.and_then(|matched| matched.values(entry));
            if let Some(values) = pretrained.as_ref().or(from_data.get(&entry.name)) {
                out.copy_from_slice(values);
            }
            // An id keeps the evidence of its earlier samples, which the new data may repeat.
            if entry.name.starts_with(statistics::ID_COUNTS) {
                let counts = from_data.get(&entry.name).into_iter().flatten();
                (out.iter_mut().zip(counts)).for_each(|(saved, count)| *saved = saved.max(*count));
            }
        })))
    }

    fn forward<'a>(
        &'a self,
        range: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn ForwardState + 'a>), LearnerError> {
        let (activations, state) = self.inner().forward(range, parameters, shard, input)?;
        Ok((activations, Box::new(BackwardState(self, state))))
    }

    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        on_gradient: GradientHook<'_>,
    ) -> Result<(Gradients, DeferredMetrics<'a>), LearnerError> {
        let mut on_gradient = |entry: usize, values: &Tensor<1>| {
            if !self.is_frozen[entry] {
                on_gradient(entry, values);
            }
        };
        let (gradients, metrics) =
            self.inner()
                .finish(first, parameters, shard, input, &mut on_gradient)?;
        Ok((self.without_frozen(gradients), metrics))
    }

    fn infer(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError> {
        self.inner().infer(range, parameters, batch, input)
    }

    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError> {
        self.inner().measure(first, parameters, batch, input)
    }
}
