//! Implements [`Learner`], the trainer's interface to a model, for a [`Network`]. It validates
//! batches and runs the forward and backward passes. Each model family defines its network in
//! `families/`, and the job's objective selects the [`Loss`].
//!
//! A network is a sequence of sections (groups of layers). With pipeline parallelism, a rank runs
//! only a range of them. Each training pass processes one [`Shard`], a fixed slice of the global
//! batch.

use std::ops::Range;

use muster_tensor::{Device, Tensor, Var};
use muster_trainer::data::IdFeature;
use muster_trainer::job::Table;
use muster_trainer::learner::LearnerError;
use muster_trainer::sequential::{
    Activations, DeferredMetrics, ForwardState, GradientHook, Gradients, Parameters, Section,
    SequentialModel, Shard,
};
use muster_trainer::{Batch, Entry, Inputs, Layout, Learner, Metrics, Objective};

use crate::dropout::Dropout;
use crate::family::{ComputeOptions, SampleShape};
use crate::loss::Loss;
use crate::network::{ForwardPass, Network};
use crate::shared_keys::DROPOUT;
use crate::{embedding, ops};

/// A network together with its loss function.
#[derive(Debug)]
pub(crate) struct NetworkLearner {
    network: Network,
    loss: Loss,
    device: Device,
    sample_shape: Vec<usize>,
    id_features: Vec<IdFeature>,
    dropout: f64,
}

impl NetworkLearner {
    /// Wraps `network` in a learner for a supervised objective.
    pub(crate) fn boxed(
        network: Network,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        Self::with_scores(network, &[], options, samples, compute)
    }

    /// Wraps `network` in a learner. If the objective is unsupervised, the network outputs one
    /// column for each name in `scores`. Dropout is disabled if the family has no `dropout` option.
    pub(crate) fn with_scores(
        mut network: Network,
        scores: &'static [&'static str],
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let objective = Objective::from_table(options)?;
        Ok(Box::new(Self {
            loss: Loss::new(objective, samples.num_classes, scores, &mut network),
            network,
            device: compute.device.clone(),
            sample_shape: samples.shape.clone(),
            id_features: embedding::features(options),
            dropout: options.optional(DROPOUT)?.unwrap_or_default(),
        }))
    }

    fn validate_batch(&self, batch: &Batch) -> Result<(), LearnerError> {
        if batch.shape != self.sample_shape {
            return Err(LearnerError(format!(
                "the samples have shape {:?}; the model expects {:?}",
                batch.shape, self.sample_shape
            )));
        }
        if matches!(batch.inputs, Inputs::Tokens(_)) {
            return Err(LearnerError(
                "the samples are tokens; the model expects features".to_owned(),
            ));
        }
        let num_values = batch.inputs.len();
        let label_len = self.loss.label_len();
        let samples = batch.labels.len().checked_div(label_len);
        let samples = samples.unwrap_or(batch.num_samples());
        let expected = self.num_features().checked_mul(samples);
        if expected != Some(num_values) || samples * label_len != batch.labels.len() {
            return Err(LearnerError(format!(
                "the batch has {num_values} feature values for {samples} samples of shape {:?}; \
                 expected {} per sample",
                self.sample_shape,
                self.num_features()
            )));
        }
        embedding::validate_batch(&self.id_features, batch)?;
        self.loss.validate_labels(&batch.labels)
    }

    fn num_features(&self) -> usize {
        self.sample_shape.iter().product()
    }

    fn features_tensor(&self, batch: &Batch) -> Tensor<2> {
        let shape = [batch.num_samples(), self.num_features()];
        Tensor::new(batch.inputs.features().to_vec(), shape, &self.device)
    }

    /// Returns the input to a range of sections: the previous section's activations if given,
    /// otherwise the samples.
    fn input(&self, batch: &Batch, input: Option<Tensor<2>>) -> Result<Tensor<2>, LearnerError> {
        self.validate_batch(batch)?;
        if batch.inputs.is_empty() {
            return Err(LearnerError::no_samples());
        }
        Ok(input.unwrap_or_else(|| self.features_tensor(batch)))
    }

    fn training_pass<'a>(&self, parameters: &'a Parameters, shard: Shard<'a>) -> ForwardPass<'a> {
        let rng = shard.rng;
        let rate = self.dropout;
        ForwardPass::new(parameters, shard.batch, Dropout::On { rng, rate })
    }

    /// Runs the sections in `range` in evaluation mode.
    fn evaluation_pass<'a>(
        &self,
        range: Range<usize>,
        parameters: &'a Parameters,
        batch: &'a Batch,
        input: Option<Tensor<2>>,
    ) -> Result<(Var<2>, ForwardPass<'a>), LearnerError> {
        let input = self.input(batch, input)?.into();
        let mut pass = ForwardPass::new(parameters, batch, Dropout::Off);
        Ok((self.network.forward(range, input, &mut pass), pass))
    }

    /// Records the forward pass through `range` on the autodiff tape, then runs the backward pass.
    /// `finish_forward` maps the activations to the final output and its gradient.
    ///
    /// Nothing may return an error between the two passes, because a device frees recorded
    /// operations only in a backward pass.
    fn forward_backward<R>(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'_>,
        input: Tensor<2>,
        on_gradient: GradientHook<'_>,
        finish_forward: impl FnOnce(Var<2>, &ForwardPass<'_>) -> (Var<2>, Tensor<2>, R),
    ) -> (Gradients, R) {
        let layout = self.network.layout();
        let sections = self.network.sections();
        let pass = self.training_pass(parameters, shard);
        let mut pass = pass.with_gradients(layout, &sections[range.clone()]);
        let is_first = range.start == 0;
        let input = if is_first {
            input.into()
        } else {
            pass.tape.parameter(input)
        };
        let activations = self.network.forward(range, input.clone(), &mut pass);
        let (mut result, mut gradient, extra) = finish_forward(activations, &pass);
        let terms = [pass.penalty.take(), pass.surrogate_loss.take()];
        for term in terms.into_iter().flatten() {
            result = ops::sum(result * gradient.into()) + term;
            gradient = ops::ones([1, 1], &self.device);
        }
        for (entry, values) in pass.buffers() {
            on_gradient(*entry, values);
        }
        // A model that only updates buffers has nothing to differentiate.
        let mut gradients = (pass.has_recorded() || !is_first)
            .then(|| result.backward_with_callback(gradient, on_gradient));
        let input_gradient = gradients.as_mut().filter(|_| !is_first);
        let gradients = Gradients {
            input: input_gradient.and_then(|gradients| gradients.take(&input)),
            entries: pass.contributions(gradients),
        };
        (gradients, extra)
    }
}

/// A range of sections whose forward pass was not recorded for autodiff. The backward pass runs the
/// forward pass again (activation checkpointing). Otherwise a device would hold the recorded
/// operations of many shards at once.
struct RecomputedSections<'a> {
    learner: &'a NetworkLearner,
    range: Range<usize>,
    shard: Shard<'a>,
    input: Tensor<2>,
}

impl ForwardState for RecomputedSections<'_> {
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients {
        let finish_forward = |activations, _: &ForwardPass<'_>| (activations, gradient, ());
        let learner = self.learner;
        let range = self.range;
        let (gradients, ()) = learner.forward_backward(
            range,
            parameters,
            self.shard,
            self.input,
            &mut |_, _| {},
            finish_forward,
        );
        gradients
    }
}

impl SequentialModel for NetworkLearner {
    fn layout(&self) -> &Layout {
        self.network.layout()
    }

    fn sections(&self) -> &[Section] {
        self.network.sections()
    }

    fn activations(&self, section: usize, num_samples: usize) -> Activations {
        let num_values = num_samples * self.network.num_activations(section);
        Activations {
            kept: 0,
            recorded: num_values,
            passing: num_values,
            evaluating: num_values,
        }
    }

    fn device(&self) -> &Device {
        &self.device
    }

    fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        self.network.initialize(entry, seed, out);
    }

    fn forward<'a>(
        &'a self,
        range: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn ForwardState + 'a>), LearnerError> {
        let input = self.input(shard.batch, input)?;
        let mut pass = self.training_pass(parameters, shard);
        let activations = self
            .network
            .forward(range.clone(), input.clone().into(), &mut pass);
        let recomputed = RecomputedSections {
            learner: self,
            range,
            shard,
            input,
        };
        Ok((activations.value(), Box::new(recomputed)))
    }

    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        on_gradient: GradientHook<'_>,
    ) -> Result<(Gradients, DeferredMetrics<'a>), LearnerError> {
        let input = self.input(shard.batch, input)?;
        let range = first..self.network.sections().len();
        let finish_forward = |outputs, pass: &ForwardPass<'_>| {
            let (result, values) = self.loss.forward(outputs, pass);
            let gradient = self.loss.gradient(&result, pass);
            (result, gradient, values)
        };
        let (gradients, values) =
            self.forward_backward(range, parameters, shard, input, on_gradient, finish_forward);
        let metrics = move || self.loss.metrics(values, shard.batch);
        Ok((gradients, Box::new(metrics)))
    }

    fn infer(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError> {
        let is_last = range.end == self.network.sections().len();
        let (activations, mut pass) = self.evaluation_pass(range, parameters, batch, input)?;
        if !is_last {
            return Ok(activations.value());
        }
        let predictions = self.loss.predictions(activations.value(), &pass);
        if pass.outputs.is_empty() {
            return Ok(predictions);
        }
        pass.outputs.insert(0, predictions);
        Ok(Tensor::cat(pass.outputs, 1))
    }

    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError> {
        if batch.inputs.is_empty() {
            self.validate_batch(batch)?;
            return Ok(self.loss.empty_metrics());
        }
        let range = first..self.network.sections().len();
        let (outputs, pass) = self.evaluation_pass(range, parameters, batch, input)?;
        let (_, values) = self.loss.forward(outputs, &pass);
        self.loss.metrics(values, batch)
    }
}
