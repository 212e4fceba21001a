//! Implements [`Learner`], the trainer's interface to a model, for a classifier [`Network`]. It
//! validates batches, runs the forward and backward passes, and sums the metrics. Each model family
//! defines its network in `families/`.
//!
//! A network is a sequence of sections (groups of layers). With pipeline parallelism, a rank runs
//! only a range of them. Each training pass processes one [`Shard`], a fixed slice of the global
//! batch.

use std::ops::Range;

use muster_tensor::{Device, Tensor, Var, read_at_once};
use muster_trainer::job::Table;
use muster_trainer::learner::LearnerError;
use muster_trainer::sequential::{
    Activations, DeferredMetrics, ForwardState, GradientHook, Gradients, Parameters, Section,
    SequentialModel, Shard,
};
use muster_trainer::{Batch, Entry, Inputs, Layout, Learner, Metrics};

use crate::dropout::Dropout;
use crate::family::{ComputeOptions, SampleShape};
use crate::network::{ForwardPass, Network};

/// A classifier trained with softmax cross-entropy loss.
#[derive(Debug)]
pub(crate) struct ClassifierLearner {
    network: Network,
    device: Device,
    sample_shape: Vec<usize>,
    num_classes: usize,
    dropout: f64,
}

impl ClassifierLearner {
    /// Wraps `network` in a learner. Dropout is disabled if the family has no `dropout` option.
    pub(crate) fn boxed(
        network: Network,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        Ok(Box::new(Self {
            network,
            device: compute.device.clone(),
            sample_shape: samples.shape.clone(),
            num_classes: samples.num_classes,
            dropout: options.optional("model.dropout")?.unwrap_or_default(),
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
        let (num_values, samples) = (batch.inputs.len(), batch.labels.len());
        let expected = self.num_features().checked_mul(samples);
        if expected != Some(num_values) {
            return Err(LearnerError(format!(
                "the batch has {num_values} feature values for {samples} samples of shape {:?}; \
                 expected {} per sample",
                self.sample_shape,
                self.num_features()
            )));
        }
        let out_of_range = |&label: &u32| label as usize >= self.num_classes;
        if let Some(sample) = batch.labels.iter().position(out_of_range) {
            return Err(LearnerError(format!(
                "sample {sample} of the batch has label {}; the model has {} classes, from 0 to {}",
                batch.labels[sample],
                self.num_classes,
                self.num_classes - 1
            )));
        }
        Ok(())
    }

    fn num_features(&self) -> usize {
        self.sample_shape.iter().product()
    }

    fn features_tensor(&self, batch: &Batch) -> Tensor<2> {
        let shape = [batch.labels.len(), self.num_features()];
        Tensor::new(batch.inputs.features().to_vec(), shape, &self.device)
    }

    /// Returns the gradient of the mean cross-entropy of `n` samples with respect to their
    /// log-probabilities: `-1/n` at each sample's label, and 0 elsewhere.
    fn loss_gradient(&self, labels: &[u32]) -> Tensor<2> {
        let mut targets = vec![0.0; labels.len() * self.num_classes];
        for (row, &label) in targets.chunks_exact_mut(self.num_classes).zip(labels) {
            row[label as usize] = (-1.0 / labels.len() as f64) as f32;
        }
        Tensor::new(targets, [labels.len(), self.num_classes], &self.device)
    }

    /// Sums the loss and the number of correct predictions on the host, in f64 and in sample order.
    fn metrics(&self, outputs: Scores, labels: &[u32]) -> Result<Metrics, LearnerError> {
        let Scores {
            logits,
            log_probabilities,
        } = outputs;
        let (values, _) = read_at_once(vec![logits, log_probabilities], Vec::new())?;
        let [logits, log_probabilities] =
            <[_; 2]>::try_from(values).expect("invariant: one result per requested tensor");
        let scores = logits.chunks_exact(self.num_classes);
        let rows = scores.zip(log_probabilities.chunks_exact(self.num_classes));
        let (mut loss, mut correct) = (0.0, 0.0);
        for ((scores, row), &label) in rows.zip(labels) {
            loss -= f64::from(row[label as usize]);
            correct += f64::from(u8::from(is_correct(scores, label as usize)));
        }
        let sums = [("loss".to_owned(), loss), ("accuracy".to_owned(), correct)];
        Ok(Metrics {
            num_samples: labels.len() as u64,
            sums: sums.into(),
        })
    }

    /// Returns the input to a range of sections: the previous section's activations if given,
    /// otherwise the samples.
    fn input(&self, batch: &Batch, input: Option<Tensor<2>>) -> Result<Tensor<2>, LearnerError> {
        self.validate_batch(batch)?;
        if batch.labels.is_empty() {
            return Err(LearnerError::no_samples());
        }
        Ok(input.unwrap_or_else(|| self.features_tensor(batch)))
    }

    fn dropout<'a>(&self, shard: Shard<'a>) -> Dropout<'a> {
        Dropout::On {
            rng: shard.rng,
            rate: self.dropout,
        }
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
        finish_forward: impl FnOnce(Var<2>) -> (Var<2>, Tensor<2>, R),
    ) -> (Gradients, R) {
        let (layout, sections) = (self.network.layout(), self.network.sections());
        let pass = ForwardPass::for_training(parameters, self.dropout(shard));
        let mut pass = pass.with_gradients(layout, &sections[range.clone()]);
        let is_first = range.start == 0;
        let input = if is_first {
            input.into()
        } else {
            pass.tape.parameter(input)
        };
        let (result, gradient, extra) =
            finish_forward(self.network.forward(range, input.clone(), &mut pass));
        for (entry, values) in pass.buffers() {
            on_gradient(*entry, values);
        }
        let mut gradients = result.backward_with_callback(gradient, on_gradient);
        let gradients = Gradients {
            input: if is_first {
                None
            } else {
                gradients.take(&input)
            },
            entries: pass.contributions(&mut gradients),
        };
        (gradients, extra)
    }
}

/// The forward-pass outputs needed to compute metrics, each `[samples, classes]`.
struct Scores {
    logits: Tensor<2>,
    log_probabilities: Tensor<2>,
}

impl Scores {
    fn new(logits: &Var<2>, log_probabilities: &Var<2>) -> Self {
        Self {
            logits: logits.value(),
            log_probabilities: log_probabilities.value(),
        }
    }
}

/// A range of sections whose forward pass was not recorded for autodiff. The backward pass runs the
/// forward pass again (activation checkpointing). Otherwise a device would hold the recorded
/// operations of many shards at once.
struct RecomputedSections<'a> {
    learner: &'a ClassifierLearner,
    range: Range<usize>,
    shard: Shard<'a>,
    input: Tensor<2>,
}

impl ForwardState for RecomputedSections<'_> {
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients {
        let finish_forward = |activations| (activations, gradient, ());
        let (learner, range) = (self.learner, self.range);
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

impl SequentialModel for ClassifierLearner {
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
        let mut pass = ForwardPass::for_training(parameters, self.dropout(shard));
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
        let labels = &shard.batch.labels;
        let input = self.input(shard.batch, input)?;
        let range = first..self.network.sections().len();
        let (gradients, outputs) =
            self.forward_backward(range, parameters, shard, input, on_gradient, |logits| {
                let log_probabilities = logits.clone().log_softmax();
                let outputs = Scores::new(&logits, &log_probabilities);
                (log_probabilities, self.loss_gradient(labels), outputs)
            });
        Ok((gradients, Box::new(|| self.metrics(outputs, labels))))
    }

    fn infer(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError> {
        let input = self.input(batch, input)?.into();
        let mut pass = ForwardPass::for_evaluation(parameters);
        Ok(self.network.forward(range, input, &mut pass).value())
    }

    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError> {
        if batch.labels.is_empty() {
            self.validate_batch(batch)?;
            return Ok(Metrics::none());
        }
        let range = first..self.network.sections().len();
        let logits = Var::from(self.infer(range, parameters, batch, input)?);
        let log_probabilities = logits.clone().log_softmax();
        self.metrics(Scores::new(&logits, &log_probabilities), &batch.labels)
    }
}

/// Whether `label` has the highest score. Ties go to the lowest class, and NaN is never the
/// highest.
fn is_correct(scores: &[f32], label: usize) -> bool {
    let score = scores[label];
    scores[..label].iter().all(|&other| score > other)
        && scores[label..].iter().all(|&other| score >= other)
}
