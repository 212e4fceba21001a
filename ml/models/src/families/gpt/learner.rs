//! The GPT learner as a chain of sections: the embedding (section 0), one section per transformer
//! block, and the output head.

use std::ops::Range;

use muster_tensor::{Device, Tensor};
use muster_trainer::chain::{
    Activations, Chain, Contribution, GradientHook, Gradients, Kept, LateMetrics, Parameters,
    Section, Shard,
};
use muster_trainer::learner::LearnerError;
use muster_trainer::recipe::Recompute;
use muster_trainer::{Batch, Entry, Inputs, Layout, Metrics};

use super::attention::Attention;
use super::block::Block;
use super::config::GptConfig;
use super::head::{self, Measured};
use super::ops::Casts;
use super::stack::{SavedRun, Stack};
use super::weights::{self, Embeddings, Output, WPE, WTE};
use crate::dropout::Dropout;
use crate::family::Computing;

/// The number of token windows evaluated at once. This bounds memory use regardless of the size of
/// the evaluation batch.
const WINDOWS_PER_EVALUATION: usize = 8;

/// A next-token prediction model, trained with cross-entropy loss at every position.
#[derive(Debug)]
pub(super) struct GptLearner {
    config: GptConfig,
    layout: Layout,
    sections: Vec<Section>,
    dropout: f64,
    casts: Casts,
    attention: Attention,
    recompute: Recompute,
    device: Device,
}

impl GptLearner {
    pub(super) fn new(config: GptConfig, dropout: f64, on: &Computing) -> GptLearner {
        let casts = Casts::new(on.precision);
        let device = on.device.clone();
        GptLearner {
            config,
            layout: weights::layout(&config),
            sections: sections(&config),
            dropout,
            casts,
            attention: Attention::new(config.heads, config.context, casts, &device),
            recompute: on.recompute,
            device,
        }
    }

    /// Checks that the batch consists of complete windows of in-vocabulary tokens, so that later
    /// indexing stays in range.
    fn check<'a>(&self, batch: &'a Batch) -> Result<&'a [u32], LearnerError> {
        let GptConfig {
            context,
            vocabulary,
            ..
        } = self.config;
        let Inputs::Tokens(tokens) = &batch.inputs else {
            return Err(LearnerError(
                "the samples are features; a \"gpt\" expects tokens".to_owned(),
            ));
        };
        if batch.shape != [context] {
            return Err(LearnerError(format!(
                "the samples have shape {:?}; the model expects [{context}]",
                batch.shape
            )));
        }
        if tokens.len() != batch.labels.len() || !tokens.len().is_multiple_of(context) {
            return Err(LearnerError(format!(
                "the batch has {} tokens and {} labels; expected equal counts, {context} \
                 per sample",
                tokens.len(),
                batch.labels.len()
            )));
        }
        let mut all = tokens.iter().chain(&batch.labels);
        if let Some(token) = all.find(|&&token| token as usize >= vocabulary) {
            return Err(LearnerError(format!(
                "the batch has token {token}; the model's vocabulary has {vocabulary} \
                 tokens, from 0 to {}",
                vocabulary - 1
            )));
        }
        Ok(tokens)
    }

    fn metrics(&self, measured: Measured, labels: &[u32]) -> Result<Metrics, LearnerError> {
        let (loss, correct) = measured.sums(labels)?;
        let sums = [("loss".to_owned(), loss), ("accuracy".to_owned(), correct)];
        Ok(Metrics {
            num_samples: labels.len() as u64,
            sums: sums.into(),
        })
    }

    /// Returns the section index of the head.
    fn head(&self) -> usize {
        self.sections.len() - 1
    }

    /// Returns the stack for `run`, a range of sections that excludes the head.
    fn stack<'a>(
        &'a self,
        run: &Range<usize>,
        parameters: &Parameters,
        dropout: Dropout<'a>,
    ) -> Stack<'a> {
        let blocks = run.clone().filter(|&section| section > 0);
        let block = |number| {
            let block = Block::of(parameters, number, &self.config, self.casts);
            (number, block)
        };
        Stack {
            embeddings: (run.start == 0).then(|| Embeddings::of(parameters, &self.config)),
            blocks: blocks.map(|section| block(section - 1)).collect(),
            attention: &self.attention,
            dropout,
            recompute: self.recompute,
        }
    }

    fn dropout<'a>(&self, shard: Shard<'a>) -> Dropout<'a> {
        Dropout::On {
            rng: shard.rng,
            rate: self.dropout,
        }
    }

    /// Reshapes activations from one row per sample to one row per token.
    fn by_token(&self, activations: Tensor<2>) -> Tensor<2> {
        let [samples, _] = activations.dims();
        activations.reshape([samples * self.config.context, self.config.width])
    }

    /// Reshapes activations from one row per token to one row per sample.
    fn by_sample(&self, rows: Tensor<2>) -> Tensor<2> {
        let [num_tokens, width] = rows.dims();
        let context = self.config.context;
        rows.reshape([num_tokens / context, context * width])
    }

    /// Calls `work` with the tokens, labels and input activations of each chunk of an evaluation
    /// batch.
    fn for_each_chunk(
        &self,
        batch: &Batch,
        input: Option<Tensor<2>>,
        mut work: impl FnMut(&[u32], &[u32], Option<Tensor<2>>) -> Result<(), LearnerError>,
    ) -> Result<(), LearnerError> {
        let tokens = self.check(batch)?;
        let input = input.map(|input| self.by_token(input));
        let part = WINDOWS_PER_EVALUATION * self.config.context;
        let parts = tokens.chunks(part).zip(batch.labels.chunks(part));
        for (number, (tokens, labels)) in parts.enumerate() {
            let rows = number * part..number * part + tokens.len();
            let rows = input.clone().map(|input| input.slice_dim(0, rows));
            work(tokens, labels, rows)?;
        }
        Ok(())
    }
}

fn sections(config: &GptConfig) -> Vec<Section> {
    let num_inputs = config.context * config.width;
    let blocks = (0..config.layers).map(|number| Section {
        name: format!("h{}", number + 1),
        entries: weights::entries_of_block(number).collect(),
        num_inputs,
    });
    let embedding = Section {
        name: "embedding".to_owned(),
        entries: vec![WTE, WPE],
        num_inputs: 0,
    };
    let last_norm = weights::entries_of_last_norm(config);
    let head = Section {
        name: "head".to_owned(),
        entries: [WTE].into_iter().chain(last_norm).collect(),
        num_inputs,
    };
    [embedding]
        .into_iter()
        .chain(blocks)
        .chain([head])
        .collect()
}

/// State kept between the forward and backward passes of a run of sections that excludes the head.
struct KeptRun<'a> {
    learner: &'a GptLearner,
    run: Range<usize>,
    shard: Shard<'a>,
    tokens: &'a [u32],
    saved: SavedRun,
}

impl Kept for KeptRun<'_> {
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients {
        let learner = self.learner;
        let stack = learner.stack(&self.run, parameters, learner.dropout(self.shard));
        let gradient = learner.by_token(gradient);
        let gradients = stack.backward(gradient, self.saved, self.tokens, &mut |_, _| {});
        Gradients {
            input: gradients.input.map(|input| learner.by_sample(input)),
            ..gradients
        }
    }
}

impl Chain for GptLearner {
    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn sections(&self) -> &[Section] {
        &self.sections
    }

    fn activations(&self, section: usize, num_samples: usize) -> Activations {
        let GptConfig {
            heads,
            width,
            context,
            vocabulary,
            ..
        } = self.config;
        // Counts the values saved for the backward pass, and the temporary values.
        let of = |num_samples: usize| {
            let num_tokens = num_samples * context;
            let (rows, scores) = (num_tokens * width, num_tokens * heads * context);
            let masks = usize::from(self.dropout > 0.0);
            match section {
                0 => [masks * rows, 3 * rows],
                _ if section == self.head() => [
                    0,
                    4 * rows + 2 * num_tokens.min(head::ROWS_PER_CHUNK) * vocabulary,
                ],
                _ => [
                    (17 + 2 * masks) * rows + (1 + masks) * scores,
                    12 * rows + scores,
                ],
            }
        };
        let [saved, passing] = of(num_samples);
        let kept = match self.recompute {
            Recompute::None => saved,
            Recompute::Blocks => saved.min(num_samples * context * width),
        };
        Activations {
            kept,
            recorded: 0,
            passing: passing + saved - kept,
            evaluating: of(num_samples.min(WINDOWS_PER_EVALUATION)).iter().sum(),
        }
    }

    fn device(&self) -> &Device {
        &self.device
    }

    fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        weights::first_values(entry, self.config.layers, seed, out);
    }

    fn forward<'a>(
        &'a self,
        run: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn Kept + 'a>), LearnerError> {
        let tokens = self.check(shard.batch)?;
        let stack = self.stack(&run, parameters, self.dropout(shard));
        let (rows, saved) = stack.forward(tokens, input.map(|input| self.by_token(input)));
        let kept = KeptRun {
            learner: self,
            run,
            shard,
            tokens,
            saved,
        };
        Ok((self.by_sample(rows), Box::new(kept)))
    }

    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        on_gradient: GradientHook<'_>,
    ) -> Result<(Gradients, LateMetrics<'a>), LearnerError> {
        let tokens = self.check(shard.batch)?;
        if tokens.is_empty() {
            return Err(LearnerError::no_samples());
        }
        let labels = &shard.batch.labels;
        let stack = self.stack(&(first..self.head()), parameters, self.dropout(shard));
        let output = Output::of(parameters, &self.config, self.casts);

        let (rows, saved) = stack.forward(tokens, input.map(|input| self.by_token(input)));
        let (last, norm) = output.ln_f.forward(rows);
        let head = head::forward_and_backward(&last, &output.wte, labels, self.casts);
        let (gradient, last_norm) = output.ln_f.backward(head.activations, norm);
        let last_norm = weights::entries_of_last_norm(&self.config)
            .into_iter()
            .zip(last_norm);
        for (entry, values) in last_norm.clone() {
            on_gradient(entry, &values);
        }
        let mut gradients = stack.backward(gradient, saved, tokens, on_gradient);

        let grad_head = [(WTE, head.wte.flat())].into_iter().chain(last_norm);
        let grad_head = grad_head.map(|(entry, values)| (entry, Contribution::Values(values)));
        gradients.entries.extend(grad_head);
        gradients.input = gradients.input.map(|input| self.by_sample(input));
        let metrics = move || self.metrics(head.measured, labels);
        Ok((gradients, Box::new(metrics)))
    }

    fn infer(
        &self,
        run: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError> {
        if batch.labels.is_empty() {
            return Err(LearnerError::no_samples());
        }
        let stack = self.stack(&run, parameters, Dropout::Off);
        let mut parts = Vec::new();
        self.for_each_chunk(batch, input, |tokens, _, rows| {
            parts.push(stack.infer(tokens, rows));
            Ok(())
        })?;
        Ok(self.by_sample(Tensor::cat(parts, 0)))
    }

    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError> {
        let stack = self.stack(&(first..self.head()), parameters, Dropout::Off);
        let output = Output::of(parameters, &self.config, self.casts);
        let mut metrics = Metrics::none();
        self.for_each_chunk(batch, input, |tokens, labels, rows| {
            let (last, _) = output.ln_f.forward(stack.infer(tokens, rows));
            let measured = head::forward(&last, &output.wte, labels, self.casts);
            metrics.add(&self.metrics(measured, labels)?);
            Ok(())
        })?;
        Ok(metrics)
    }
}
