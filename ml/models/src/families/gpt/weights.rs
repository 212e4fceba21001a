//! GPT parameters: their names, shapes and initial values, and the tensors of the embedding, the
//! blocks and the output head. The layout is the ordered list of all parameter tensors, and a
//! layout index is a position in that list.

use std::ops::Range;

use muster_tensor::Tensor;
use muster_trainer::rng::ParamRng;
use muster_trainer::sequential::Parameters;
use muster_trainer::{Entry, Group, Layout};

use super::block::Block;
use super::config::GptConfig;
use super::ops::{LayerNorm, Linear, MixedPrecision};

/// The layout index of `wte.weight`, the token embedding. The output head shares it (weight tying).
pub(super) const WTE: usize = 0;
/// The layout index of `wpe.weight`, the position embedding.
pub(super) const WPE: usize = 1;
/// The number of parameter tensors in a block.
const ENTRIES_PER_BLOCK: usize = 12;

/// Returns the layout indices of a block's parameters.
pub(super) fn block_entries(block: usize) -> Range<usize> {
    let first = 2 + block * ENTRIES_PER_BLOCK;
    first..first + ENTRIES_PER_BLOCK
}

/// Returns the layout indices of the final layer norm's parameters.
pub(super) fn final_norm_entries(config: &GptConfig) -> [usize; 2] {
    let first = block_entries(config.layers).start;
    [first, first + 1]
}

/// The embedding tables, in the precision that parameters are stored in.
pub(super) struct Embeddings {
    /// The token embedding.
    pub(super) wte: Tensor<2>,
    /// The position embedding.
    pub(super) wpe: Tensor<2>,
}

/// The parameters of the output head, which maps activations to logits.
pub(super) struct Output {
    pub(super) ln_f: LayerNorm,
    /// The token embedding, in matmul precision.
    pub(super) wte: Tensor<2>,
}

/// Returns the parameter layout. Names match the published GPT-2 weights, except that blocks are
/// numbered from 1, like the layers of the other families: `wte.weight`, `wpe.weight`,
/// `h1.ln_1.weight`, `h1.ln_1.bias`, `h1.attn.c_attn.weight` `[width, 3*width]`, ..., `ln_f.bias`.
pub(super) fn layout(config: &GptConfig) -> Layout {
    let width = config.width;
    let mut layout = Layout::default();
    layout.push("wte.weight", [config.vocabulary, width], Group::Weight);
    layout.push("wpe.weight", [config.context, width], Group::Weight);
    let norm = |layout: &mut Layout, name: &str| {
        layout.push(format!("{name}.weight"), [width], Group::Bias);
        layout.push(format!("{name}.bias"), [width], Group::Bias);
    };
    let linear = |layout: &mut Layout, name: &str, inputs: usize, outputs: usize| {
        layout.push(format!("{name}.weight"), [inputs, outputs], Group::Weight);
        layout.push(format!("{name}.bias"), [outputs], Group::Bias);
    };
    for number in 1..=config.layers {
        norm(&mut layout, &format!("h{number}.ln_1"));
        linear(
            &mut layout,
            &format!("h{number}.attn.c_attn"),
            width,
            3 * width,
        );
        linear(&mut layout, &format!("h{number}.attn.c_proj"), width, width);
        norm(&mut layout, &format!("h{number}.ln_2"));
        linear(
            &mut layout,
            &format!("h{number}.mlp.c_fc"),
            width,
            4 * width,
        );
        linear(
            &mut layout,
            &format!("h{number}.mlp.c_proj"),
            4 * width,
            width,
        );
    }
    norm(&mut layout, "ln_f");
    layout
}

/// Initializes a parameter as GPT-2 does. Weights are normal with a standard deviation of 0.02.
/// Layers that add to the residual stream (`c_proj`) are scaled by `1/sqrt(2*layers)`, because
/// there are `2*layers` such additions. Biases are 0, and layer norm weights are 1.
pub(super) fn initialize(entry: &Entry, layers: usize, seed: u64, values: &mut [f32]) {
    if entry.group == Group::Weight {
        // Square root and division are correctly rounded on every platform, so `libm` is not
        // needed.
        let residual_std_dev = 0.02 / (2.0 * layers as f64).sqrt();
        let is_residual = entry.name.ends_with("c_proj.weight");
        let std_dev = if is_residual { residual_std_dev } else { 0.02 } as f32;
        ParamRng::new(seed, &entry.name).normal(values);
        for value in values {
            *value *= std_dev;
        }
    } else {
        let is_scale = entry.name.ends_with(".weight");
        values.fill(if is_scale { 1.0 } else { 0.0 });
    }
}

impl Embeddings {
    pub(super) fn new(parameters: &Parameters, config: &GptConfig) -> Self {
        let table = |entry, rows| parameters.get(entry).reshape([rows, config.width]);
        Self {
            wte: table(WTE, config.vocabulary),
            wpe: table(WPE, config.context),
        }
    }
}

impl Output {
    pub(super) fn new(
        parameters: &Parameters,
        config: &GptConfig,
        precision: MixedPrecision,
    ) -> Self {
        let entries = final_norm_entries(config).into_iter();
        let shape = [config.vocabulary, config.width];
        Self {
            ln_f: Cursor(parameters, entries).norm(config.width),
            wte: precision.downcast(parameters.get(WTE).reshape(shape)),
        }
    }
}

impl Block {
    /// Returns the block at `index`. Matrices are copied only if they need a cast.
    pub(super) fn new(
        parameters: &Parameters,
        index: usize,
        config: &GptConfig,
        precision: MixedPrecision,
    ) -> Self {
        let width = config.width;
        let mut cursor = Cursor(parameters, block_entries(index));
        Block {
            ln_1: cursor.norm(width),
            c_attn: cursor.linear(width, 3 * width, precision),
            c_proj: cursor.linear(width, width, precision),
            ln_2: cursor.norm(width),
            c_fc: cursor.linear(width, 4 * width, precision),
            mlp_proj: cursor.linear(4 * width, width, precision),
        }
    }
}

/// Reads consecutive parameters in layout order.
struct Cursor<'a, I>(&'a Parameters, I);

impl<I: Iterator<Item = usize>> Cursor<'_, I> {
    fn next_tensor(&mut self, shape: [usize; 2]) -> Tensor<2> {
        let entry = self
            .1
            .next()
            .expect("invariant: the layout contains every parameter");
        self.0.get(entry).reshape(shape)
    }

    fn norm(&mut self, width: usize) -> LayerNorm {
        LayerNorm {
            weight: self.next_tensor([1, width]),
            bias: self.next_tensor([1, width]),
        }
    }

    fn linear(&mut self, inputs: usize, outputs: usize, precision: MixedPrecision) -> Linear {
        Linear {
            weight: precision.downcast(self.next_tensor([inputs, outputs])),
            bias: self.next_tensor([1, outputs]),
            precision,
        }
    }
}
