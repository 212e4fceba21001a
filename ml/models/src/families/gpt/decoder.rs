//! Incremental GPT decoding with a key-value cache, for text generation. Runs on the host in f32.

use muster_tensor::{Device, Indices, KvCache, Tensor};
use muster_trainer::LearnerError;
use muster_trainer::recipe::Precision;
use muster_trainer::sequential::Parameters;

use super::block::Block;
use super::config::GptConfig;
use super::ops::{MixedPrecision, gelu};
use super::weights::{Embeddings, Output};
use crate::family::Decoder;

pub(super) struct GptDecoder {
    embeddings: Embeddings,
    blocks: Vec<(Block, KvCache)>,
    output: Output,
    precision: MixedPrecision,
    num_cached: usize,
}

impl GptDecoder {
    pub(super) fn new(config: &GptConfig, parameters: &Parameters) -> Self {
        let precision = MixedPrecision::new(Precision::F32);
        let block = |index| {
            (
                Block::new(parameters, index, config, precision),
                KvCache::new(config.heads, config.width),
            )
        };
        Self {
            embeddings: Embeddings::new(parameters, config),
            blocks: (0..config.layers).map(block).collect(),
            output: Output::new(parameters, config, precision),
            precision,
            num_cached: 0,
        }
    }
}

impl Decoder for GptDecoder {
    fn read(&mut self, tokens: &[u32]) -> Result<Vec<f32>, LearnerError> {
        let len = tokens.len();
        let token_ids = Indices::new(tokens.to_vec(), &Device::Host);
        let positions = self
            .embeddings
            .wpe
            .clone()
            .slice_dim(0, self.num_cached..self.num_cached + len);
        let mut rows = self.embeddings.wte.clone().take_rows(&token_ids) + positions;
        self.num_cached += len;
        for (block, kv_cache) in &mut self.blocks {
            let qkv = block
                .c_attn
                .forward(block.ln_1.forward(rows.clone()).0)
                .into_vec()?;
            let attended = Tensor::new(kv_cache.attend(&qkv), rows.dims(), &Device::Host);
            rows = rows + block.c_proj.forward(attended);
            let (hidden, _) = gelu(
                block.c_fc.forward(block.ln_2.forward(rows.clone()).0),
                self.precision,
            );
            rows = rows + block.mlp_proj.forward(hidden);
        }
        let (last_hidden, _) = self.output.ln_f.forward(rows.slice_dim(0, len - 1..len));
        Ok(last_hidden
            .matmul(self.output.wte.clone().transpose())
            .into_vec()?)
    }
}
