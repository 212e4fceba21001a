//! Incremental GPT decoding with a key-value cache, for text generation. Runs on the host in f32.

use muster_tensor::{Device, Indices, KvCache, Tensor};
use muster_trainer::LearnerError;
use muster_trainer::chain::Parameters;
use muster_trainer::recipe::Precision;

use super::block::Block;
use super::config::GptConfig;
use super::ops::{Casts, gelu};
use super::weights::{Embeddings, Output};
use crate::family::Decoder;

pub(super) struct GptDecoder {
    tables: Embeddings,
    blocks: Vec<(Block, KvCache)>,
    output: Output,
    casts: Casts,
    num_read: usize,
}

impl GptDecoder {
    pub(super) fn new(config: &GptConfig, parameters: &Parameters) -> Self {
        let casts = Casts::new(Precision::F32);
        let block = |number| {
            (
                Block::of(parameters, number, config, casts),
                KvCache::new(config.heads, config.width),
            )
        };
        Self {
            tables: Embeddings::of(parameters, config),
            blocks: (0..config.layers).map(block).collect(),
            output: Output::of(parameters, config, casts),
            casts,
            num_read: 0,
        }
    }
}

impl Decoder for GptDecoder {
    fn read(&mut self, tokens: &[u32]) -> Result<Vec<f32>, LearnerError> {
        let (len, places) = (tokens.len(), Indices::new(tokens.to_vec(), &Device::Host));
        let positions = self
            .tables
            .wpe
            .clone()
            .slice_dim(0, self.num_read..self.num_read + len);
        let mut rows = self.tables.wte.clone().take_rows(&places) + positions;
        self.num_read += len;
        for (block, past) in &mut self.blocks {
            let parts = block
                .c_attn
                .forward(block.ln_1.forward(rows.clone()).0)
                .into_vec()?;
            let attended = Tensor::new(past.attend(&parts), rows.dims(), &Device::Host);
            rows = rows + block.c_proj.forward(attended);
            let (hidden, _) = gelu(
                block.c_fc.forward(block.ln_2.forward(rows.clone()).0),
                self.casts,
            );
            rows = rows + block.mlp_proj.forward(hidden);
        }
        let (last, _) = self.output.ln_f.forward(rows.slice_dim(0, len - 1..len));
        Ok(last
            .matmul(self.output.wte.clone().transpose())
            .into_vec()?)
    }
}
