//! The GPT learner, which computes the model's loss and gradients. The model is a sequence of
//! sections, the units that pipeline parallelism assigns to ranks: the embedding (section 0), one
//! section per transformer block, and the output head. Each training pass processes one [`Shard`],
//! a fixed slice of the global batch.

use std::ops::Range;

use muster_tensor::{Device, Tensor};
use muster_trainer::learner::LearnerError;
use muster_trainer::recipe::Recompute;
use muster_trainer::sequential::{
    Activations, Contribution, DeferredMetrics, ForwardState, GradientHook, Gradients, Parameters,
    Section, SequentialModel, Shard,
};
use muster_trainer::{Batch, Entry, Inputs, Layout, Metrics};

use super::attention::Attention;
use super::block::Block;
use super::config::GptConfig;
use super::head::{self, RowMetrics};
use super::ops::MixedPrecision;
use super::stack::{SavedActivations, Stack};
use super::weights::{self, Embeddings, Output, WPE, WTE};
use crate::dropout::Dropout;
use crate::family::ComputeOptions;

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
    precision: MixedPrecision,
    attention: Attention,
    recompute: Recompute,
    device: Device,
}

impl GptLearner {
    pub(super) fn new(config: GptConfig, dropout: f64, compute: &ComputeOptions) -> GptLearner {
        let precision = MixedPrecision::new(compute.precision);
        let device = compute.device.clone();
        GptLearner {
            config,
            layout: weights::layout(&config),
            sections: build_sections(&config),
            dropout,
            precision,
            attention: Attention::new(config.heads, config.context, precision, &device),
            recompute: compute.recompute,
            device,
        }
    }

    /// Checks that the batch consists of complete windows of in-vocabulary tokens, so that later
    /// indexing stays in range.
    fn validate_batch<'a>(&self, batch: &'a Batch) -> Result<&'a [u32], LearnerError> {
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
        let mut all_tokens = tokens.iter().chain(&batch.labels);
        if let Some(token) = all_tokens.find(|&&token| token as usize >= vocabulary) {
            return Err(LearnerError(format!(
                "the batch has token {token}; the model's vocabulary has {vocabulary} \
                 tokens, from 0 to {}",
                vocabulary - 1
            )));
        }
        Ok(tokens)
    }

    fn metrics(&self, row_metrics: RowMetrics, labels: &[u32]) -> Result<Metrics, LearnerError> {
        let (loss, correct) = row_metrics.sums(labels)?;
        let sums = [("loss".to_owned(), loss), ("accuracy".to_owned(), correct)];
        Ok(Metrics {
            num_samples: labels.len() as u64,
            sums: sums.into(),
        })
    }

    /// Returns the section index of the head.
    fn head_section(&self) -> usize {
        self.sections.len() - 1
    }

    /// Returns the [`Stack`] that runs a range of sections. The range must not include the head.
    fn stack<'a>(
        &'a self,
        range: &Range<usize>,
        parameters: &Parameters,
        dropout: Dropout<'a>,
    ) -> Stack<'a> {
        let blocks = range.clone().filter(|&section| section > 0);
        let block = |index| {
            let block = Block::new(parameters, index, &self.config, self.precision);
            (index, block)
        };
        Stack {
            embeddings: (range.start == 0).then(|| Embeddings::new(parameters, &self.config)),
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
    fn to_token_rows(&self, activations: Tensor<2>) -> Tensor<2> {
        let [samples, _] = activations.dims();
        activations.reshape([samples * self.config.context, self.config.width])
    }

    /// Reshapes activations from one row per token to one row per sample.
    fn to_sample_rows(&self, rows: Tensor<2>) -> Tensor<2> {
        let [num_tokens, width] = rows.dims();
        let context = self.config.context;
        rows.reshape([num_tokens / context, context * width])
    }

    /// Calls `visit` with the tokens, labels and input activations of each chunk of an evaluation
    /// batch.
    fn for_each_chunk(
        &self,
        batch: &Batch,
        input: Option<Tensor<2>>,
        mut visit: impl FnMut(&[u32], &[u32], Option<Tensor<2>>) -> Result<(), LearnerError>,
    ) -> Result<(), LearnerError> {
        let tokens = self.validate_batch(batch)?;
        let input = input.map(|input| self.to_token_rows(input));
        let chunk_len = WINDOWS_PER_EVALUATION * self.config.context;
        let chunks = tokens.chunks(chunk_len).zip(batch.labels.chunks(chunk_len));
        for (index, (tokens, labels)) in chunks.enumerate() {
            let rows = index * chunk_len..index * chunk_len + tokens.len();
            let rows = input.clone().map(|input| input.slice_dim(0, rows));
            visit(tokens, labels, rows)?;
        }
        Ok(())
    }
}

fn build_sections(config: &GptConfig) -> Vec<Section> {
    let num_inputs = config.context * config.width;
    let blocks = (0..config.layers).map(|index| Section {
        name: format!("h{}", index + 1),
        entries: weights::block_entries(index).collect(),
        num_inputs,
    });
    let embedding = Section {
        name: "embedding".to_owned(),
        entries: vec![WTE, WPE],
        num_inputs: 0,
    };
    let last_norm = weights::final_norm_entries(config);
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

/// State kept between the forward and backward passes of a range of sections. The range does not
/// include the head.
struct BackwardState<'a> {
    learner: &'a GptLearner,
    range: Range<usize>,
    shard: Shard<'a>,
    tokens: &'a [u32],
    saved: SavedActivations,
}

impl ForwardState for BackwardState<'_> {
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients {
        let learner = self.learner;
        let stack = learner.stack(&self.range, parameters, learner.dropout(self.shard));
        let gradient = learner.to_token_rows(gradient);
        let gradients = stack.backward(gradient, self.saved, self.tokens, &mut |_, _| {});
        Gradients {
            input: gradients.input.map(|input| learner.to_sample_rows(input)),
            ..gradients
        }
    }
}

impl SequentialModel for GptLearner {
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
        let count_values = |num_samples: usize| {
            let num_tokens = num_samples * context;
            let rows = num_tokens * width;
            let scores = num_tokens * heads * context;
            let masks = usize::from(self.dropout > 0.0);
            match section {
                0 => [masks * rows, 3 * rows],
                _ if section == self.head_section() => [
                    0,
                    4 * rows + 2 * num_tokens.min(head::ROWS_PER_CHUNK) * vocabulary,
                ],
                _ => [
                    (17 + 2 * masks) * rows + (1 + masks) * scores,
                    12 * rows + scores,
                ],
            }
        };
        let [num_saved, num_temporary] = count_values(num_samples);
        let num_retained = match self.recompute {
            Recompute::None => num_saved,
            Recompute::Blocks => num_saved.min(num_samples * context * width),
        };
        Activations {
            kept: num_retained,
            recorded: 0,
            passing: num_temporary + num_saved - num_retained,
            evaluating: count_values(num_samples.min(WINDOWS_PER_EVALUATION))
                .iter()
                .sum(),
        }
    }

    fn device(&self) -> &Device {
        &self.device
    }

    fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        weights::initialize(entry, self.config.layers, seed, out);
    }

    fn forward<'a>(
        &'a self,
        range: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn ForwardState + 'a>), LearnerError> {
        let tokens = self.validate_batch(shard.batch)?;
        let stack = self.stack(&range, parameters, self.dropout(shard));
        let (rows, saved) = stack.forward(tokens, input.map(|input| self.to_token_rows(input)));
        let state = BackwardState {
            learner: self,
            range,
            shard,
            tokens,
            saved,
        };
        Ok((self.to_sample_rows(rows), Box::new(state)))
    }

    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        on_gradient: GradientHook<'_>,
    ) -> Result<(Gradients, DeferredMetrics<'a>), LearnerError> {
        let tokens = self.validate_batch(shard.batch)?;
        if tokens.is_empty() {
            return Err(LearnerError::no_samples());
        }
        let labels = &shard.batch.labels;
        let stack = self.stack(
            &(first..self.head_section()),
            parameters,
            self.dropout(shard),
        );
        let output = Output::new(parameters, &self.config, self.precision);

        let (rows, saved) = stack.forward(tokens, input.map(|input| self.to_token_rows(input)));
        let (hidden, norm) = output.ln_f.forward(rows);
        let head = head::forward_and_backward(&hidden, &output.wte, labels, self.precision);
        let (gradient, last_norm) = output.ln_f.backward(head.activations, norm);
        let last_norm = weights::final_norm_entries(&self.config)
            .into_iter()
            .zip(last_norm);
        for (entry, values) in last_norm.clone() {
            on_gradient(entry, &values);
        }
        let mut gradients = stack.backward(gradient, saved, tokens, on_gradient);

        let grad_head = [(WTE, head.wte.flat())].into_iter().chain(last_norm);
        let grad_head = grad_head.map(|(entry, values)| (entry, Contribution::Values(values)));
        gradients.entries.extend(grad_head);
        gradients.input = gradients.input.map(|input| self.to_sample_rows(input));
        let metrics = move || self.metrics(head.metrics, labels);
        Ok((gradients, Box::new(metrics)))
    }

    fn infer(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError> {
        if batch.labels.is_empty() {
            return Err(LearnerError::no_samples());
        }
        let stack = self.stack(&range, parameters, Dropout::Off);
        let mut chunks = Vec::new();
        self.for_each_chunk(batch, input, |tokens, _, rows| {
            chunks.push(stack.infer(tokens, rows));
            Ok(())
        })?;
        Ok(self.to_sample_rows(Tensor::cat(chunks, 0)))
    }

    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError> {
        let stack = self.stack(&(first..self.head_section()), parameters, Dropout::Off);
        let output = Output::new(parameters, &self.config, self.precision);
        let mut metrics = Metrics::none();
        self.for_each_chunk(batch, input, |tokens, labels, rows| {
            let (hidden, _) = output.ln_f.forward(stack.infer(tokens, rows));
            let row_metrics = head::forward(&hidden, &output.wte, labels, self.precision);
            metrics.add(&self.metrics(row_metrics, labels)?);
            Ok(())
        })?;
        Ok(metrics)
    }
}
