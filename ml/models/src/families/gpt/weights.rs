//! The parameters of a gpt: their names and shapes, their places in the layout, their first values, and the tensors of
//! each section.

use std::ops::Range;

use muster_tensor::Tensor;
use muster_trainer::chain::Parameters;
use muster_trainer::rng::ParamRng;
use muster_trainer::{Entry, Group, Layout};

use super::block::Block;
use super::config::GptConfig;
use super::ops::{Casts, Linear, Norm};

/// The number of `wte.weight` in the layout: the embedding of each token, which also turns activations into logits.
pub(super) const WTE: usize = 0;
/// The number of `wpe.weight`.
pub(super) const WPE: usize = 1;
/// The parameters of a block.
const OF_BLOCK: usize = 12;

/// The numbers of a block's parameters in the layout.
pub(super) fn entries_of_block(block: usize) -> Range<usize> {
    let first = 2 + block * OF_BLOCK;
    first..first + OF_BLOCK
}

/// The numbers of the last norm's parameters.
pub(super) fn entries_of_last_norm(config: &GptConfig) -> [usize; 2] {
    let first = entries_of_block(config.layers).start;
    [first, first + 1]
}

/// The tables from which tokens get their activations, in the precision of the arena.
pub(super) struct Embeddings {
    /// The embedding of each token.
    pub(super) wte: Tensor<2>,
    /// The embedding of each position.
    pub(super) wpe: Tensor<2>,
}

/// What makes logits of activations.
pub(super) struct Output {
    pub(super) ln_f: Norm,
    /// The embedding of each token, in the precision of products.
    pub(super) wte: Tensor<2>,
}

/// The layout of a model of those sizes: the names of GPT-2's published parameters, but for the
/// blocks, which are counted from 1 here as every list is: `wte.weight`, `wpe.weight`,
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

/// GPT-2's first values: normal with a deviation of 0.02. The layers whose outputs are added to the
/// residual stream (`c_proj`) are scaled by `1/sqrt(2*layers)`, as there are `2*layers` additions. Biases
/// are 0, and the weights of norms 1.
pub(super) fn first_values(entry: &Entry, layers: usize, seed: u64, values: &mut [f32]) {
    if entry.group == Group::Weight {
        // Root and quotient are correctly rounded everywhere, so no `libm` is needed.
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
    /// The block of that number. Its matrices are copied where they change their precision.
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

/// Takes parameters one after the other.
struct Cursor<'a, I>(&'a Parameters, I);

impl<I: Iterator<Item = usize>> Cursor<'_, I> {
    fn take(&mut self, shape: [usize; 2]) -> Tensor<2> {
        let entry = self.1.next().expect("invariant: the layout has them all");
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
