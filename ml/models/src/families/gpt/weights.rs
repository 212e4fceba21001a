//! GPT parameters: their names, shapes, layout indices and initial values, and the tensors of each
//! section.

use std::ops::Range;

use muster_tensor::Tensor;
use muster_trainer::chain::Parameters;
use muster_trainer::rng::ParamRng;
use muster_trainer::{Entry, Group, Layout};

use super::block::Block;
use super::config::GptConfig;
use super::ops::{Casts, Linear, Norm};

/// The layout index of `wte.weight`, the token embedding. The output head shares it (weight tying).
pub(super) const WTE: usize = 0;
/// The layout index of `wpe.weight`, the position embedding.
pub(super) const WPE: usize = 1;
/// The number of parameter tensors in a block.
const ENTRIES_PER_BLOCK: usize = 12;

/// Returns the layout indices of a block's parameters.
pub(super) fn entries_of_block(block: usize) -> Range<usize> {
    let first = 2 + block * ENTRIES_PER_BLOCK;
    first..first + ENTRIES_PER_BLOCK
}

/// Returns the layout indices of the final layer norm's parameters.
pub(super) fn entries_of_last_norm(config: &GptConfig) -> [usize; 2] {
    let first = entries_of_block(config.layers).start;
    [first, first + 1]
}

/// The embedding tables, in the arena's precision.
pub(super) struct Embeddings {
    /// The token embedding.
    pub(super) wte: Tensor<2>,
    /// The position embedding.
    pub(super) wpe: Tensor<2>,
}

/// The parameters of the output head, which maps activations to logits.
pub(super) struct Output {
    pub(super) ln_f: Norm,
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
pub(super) fn first_values(entry: &Entry, layers: usize, seed: u64, values: &mut [f32]) {
    if entry.group == Group::Weight {
        // Square root and division are correctly rounded on every platform, so `libm` is not
        // needed.
        let residual = 0.02 / (2.0 * layers as f64).sqrt();
        let is_residual = entry.name.ends_with("c_proj.weight");
        let deviation = if is_residual { residual } else { 0.02 } as f32;
        ParamRng::new(seed, &entry.name).normal(values);
        for value in values {
            *value *= deviation;
        }
    } else {
        let is_scale = entry.name.ends_with(".weight");
        values.fill(if is_scale { 1.0 } else { 0.0 });
    }
}

impl Embeddings {
    pub(super) fn of(parameters: &Parameters, config: &GptConfig) -> Self {
        let table = |entry, rows| parameters.get(entry).reshape([rows, config.width]);
        Self {
            wte: table(WTE, config.vocabulary),
            wpe: table(WPE, config.context),
        }
    }
}

impl Output {
    pub(super) fn of(parameters: &Parameters, config: &GptConfig, casts: Casts) -> Self {
        let entries = entries_of_last_norm(config).into_iter();
        let shape = [config.vocabulary, config.width];
        Self {
            ln_f: Cursor(parameters, entries).norm(config.width),
            wte: casts.narrow(parameters.get(WTE).reshape(shape)),
        }
    }
}

impl Block {
    /// Returns the block with index `number`. Matrices are copied only if they need a cast.
    pub(super) fn of(
        parameters: &Parameters,
        number: usize,
        config: &GptConfig,
        casts: Casts,
    ) -> Self {
        let width = config.width;
        let mut cursor = Cursor(parameters, entries_of_block(number));
        Block {
            ln_1: cursor.norm(width),
            c_attn: cursor.linear(width, 3 * width, casts),
            c_proj: cursor.linear(width, width, casts),
            ln_2: cursor.norm(width),
            c_fc: cursor.linear(width, 4 * width, casts),
            mlp_proj: cursor.linear(4 * width, width, casts),
        }
    }
}

/// Reads consecutive parameters in layout order.
struct Cursor<'a, I>(&'a Parameters, I);

impl<I: Iterator<Item = usize>> Cursor<'_, I> {
    fn take(&mut self, shape: [usize; 2]) -> Tensor<2> {
        let entry = self
            .1
            .next()
            .expect("invariant: the layout contains every parameter");
        self.0.get(entry).reshape(shape)
    }

    fn norm(&mut self, width: usize) -> Norm {
        Norm {
            weight: self.take([1, width]),
            bias: self.take([1, width]),
        }
    }

    fn linear(&mut self, inputs: usize, outputs: usize, casts: Casts) -> Linear {
        Linear {
            weight: casts.narrow(self.take([inputs, outputs])),
            bias: self.take([1, outputs]),
            casts,
        }
    }
}
