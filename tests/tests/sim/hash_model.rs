//! The model that the simulator trains. Every gradient is a hash of the exact parameter values. A
//! reordered sum, an extra shard, a repeated step or a stale parameter therefore changes all later
//! states.
//!
//! Each forward and backward pass is a chain of hashes.

use std::collections::BTreeMap;
use std::ops::Range;

use muster_tensor::{Device, Tensor};
use muster_trainer::rng::ParamRng;
use muster_trainer::sequential::{
    Activations, Contribution, DeferredMetrics, ForwardState, GradientHook, Gradients, Parameters,
    Section, SequentialModel, Shard,
};
use muster_trainer::{Batch, Entry, Group, Layout, LearnerError, Metrics};

use super::rng::mix;

/// The parameter count. Of the 32 segments (slices of the state), three have 1,024 parameters each
/// and the rest are empty.
pub(crate) const NUM_ELEMENTS: usize = NUM_ENTRIES * ENTRY_LEN;
const NUM_ENTRIES: usize = 3;
const ENTRY_LEN: usize = 1024;

/// Only one in this many parameters has a gradient.
const STRIDE: usize = 256;

/// Bits per activation value. A 64-bit hash is split into integers that fit into an f32.
const BITS_PER_VALUE: u32 = 22;

/// A sequence of four sections (groups of layers). The first and last have tied parameters.
#[derive(Debug)]
pub(crate) struct HashModel {
    layout: Layout,
    sections: Vec<Section>,
    device: Device,
}

/// Hashes `bits` to a number between -1 and 1.
#[expect(clippy::cast_precision_loss, reason = "24 bits fit into an f32")]
fn hash_to_unit_range(bits: u64) -> f32 {
    (mix(bits) >> 40) as f32 / 8_388_608.0 - 1.0
}

/// Encodes `bits` as the activations of `num_samples` samples.
#[expect(clippy::cast_precision_loss, reason = "22 bits fit into an f32")]
fn encode_hash(bits: u64, num_samples: usize) -> Tensor<2> {
    let row = [0, 1, 2]
        .map(|part| (bits >> (part * BITS_PER_VALUE) & ((1 << BITS_PER_VALUE) - 1)) as f32);
    Tensor::new(row.repeat(num_samples), [num_samples, 3], &Device::Host)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the values are non-negative integers"
)]
fn decode_hash(rows: Tensor<2>) -> u64 {
    let values = rows.into_vec().unwrap();
    let parts = (0..3).zip(values);
    parts.fold(0, |bits, (part, value)| {
        bits | (value as u64) << (part * BITS_PER_VALUE)
    })
}

impl HashModel {
    pub(crate) fn new() -> Self {
        let mut layout = Layout::default();
        for number in 0..NUM_ENTRIES {
            layout.push(format!("values{number}"), [ENTRY_LEN], Group::Bias);
        }
        let sections = [0, 1, 2, 0].into_iter().enumerate();
        let sections = sections.map(|(number, entry)| Section {
            name: number.to_string(),
            entries: vec![entry],
            num_inputs: if number == 0 { 0 } else { 3 },
        });
        Self {
            layout,
            sections: sections.collect(),
            device: Device::Host,
        }
    }

    /// Hashes those parameters of a section that have gradients.
    fn hash_parameters(&self, section: usize, parameters: &Parameters) -> u64 {
        let values = parameters.get(self.sections[section].entries[0]);
        let values = values.into_vec().unwrap();
        values.iter().step_by(STRIDE).fold(1, |sum: u64, value| {
            mix(sum.rotate_left(7) ^ u64::from(value.to_bits()))
        })
    }

    /// Returns the input of each section in `range`, followed by the output of the last one.
    fn forward_hashes(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        input_hash: u64,
    ) -> Vec<u64> {
        let mut hashes = vec![input_hash];
        for section in range {
            hashes
                .push(mix(hashes[hashes.len() - 1].rotate_left(7)
                    ^ self.hash_parameters(section, parameters)));
        }
        hashes
    }

    /// Returns parameter gradients scaled by 1e-3 to 1e3, and the gradient of the input to `range`.
    fn backward_hashes(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        inputs: &[u64],
        mut gradient: u64,
    ) -> (Vec<(usize, Contribution)>, u64) {
        let mut entries = Vec::new();
        for (section, input) in range.zip(inputs).rev() {
            let mut values = vec![0.0; ENTRY_LEN];
            for (index, value) in (0u64..).zip(values.iter_mut().step_by(STRIDE)) {
                let bits = mix(gradient ^ input ^ index);
                let exponent = i32::try_from(bits % 7).unwrap_or_default() - 3;
                *value = hash_to_unit_range(bits) * 10f32.powi(exponent);
            }
            let values = Tensor::new(values, [ENTRY_LEN], &Device::Host);
            entries.push((
                self.sections[section].entries[0],
                Contribution::Values(values),
            ));
            gradient = mix(gradient ^ self.hash_parameters(section, parameters));
        }
        (entries, gradient)
    }
}

fn input_hash(shard: Shard<'_>, input: Option<Tensor<2>>) -> u64 {
    input.map_or_else(
        || {
            let mut sample = [0.0];
            shard.rng.stream("place").uniform(&mut sample);
            u64::from(sample[0].to_bits())
        },
        decode_hash,
    )
}

struct SavedForward<'a> {
    hash_model: &'a HashModel,
    range: Range<usize>,
    inputs: Vec<u64>,
    num_samples: usize,
}

impl ForwardState for SavedForward<'_> {
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients {
        let is_first = self.range.start == 0;
        let (entries, gradient) = self.hash_model.backward_hashes(
            self.range,
            parameters,
            &self.inputs,
            decode_hash(gradient),
        );
        Gradients {
            input: (!is_first).then(|| encode_hash(gradient, self.num_samples)),
            entries,
        }
    }
}

impl SequentialModel for HashModel {
    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn sections(&self) -> &[Section] {
        &self.sections
    }

    fn activations(&self, _section: usize, _num_samples: usize) -> Activations {
        Activations::default()
    }

    fn device(&self) -> &Device {
        &self.device
    }

    fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]) {
        ParamRng::new(seed, &entry.name).uniform(out);
    }

    fn forward<'a>(
        &'a self,
        range: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn ForwardState + 'a>), LearnerError> {
        let mut inputs = self.forward_hashes(range.clone(), parameters, input_hash(shard, input));
        let last = inputs.pop().unwrap_or_default();
        let num_samples = shard.batch.labels.len();
        let saved = SavedForward {
            hash_model: self,
            range,
            inputs,
            num_samples,
        };
        Ok((encode_hash(last, num_samples), Box::new(saved)))
    }

    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        _: GradientHook<'_>,
    ) -> Result<(Gradients, DeferredMetrics<'a>), LearnerError> {
        let range = first..self.sections.len();
        let inputs = self.forward_hashes(range.clone(), parameters, input_hash(shard, input));
        let last = inputs[inputs.len() - 1];
        let (entries, gradient) = self.backward_hashes(range, parameters, &inputs, last);
        let num_samples = shard.batch.labels.len();
        let gradients = Gradients {
            input: (first > 0).then(|| encode_hash(gradient, num_samples)),
            entries,
        };
        let sums = BTreeMap::from([("loss".to_owned(), 1.0)]);
        let num_samples = num_samples as u64;
        Ok((
            gradients,
            Box::new(move || Ok(Metrics { num_samples, sums })),
        ))
    }

    fn infer(
        &self,
        range: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError> {
        let hashes = self.forward_hashes(range, parameters, input.map_or(1, decode_hash));
        Ok(encode_hash(hashes[hashes.len() - 1], batch.labels.len()))
    }

    #[expect(
        clippy::cast_precision_loss,
        reason = "the exact value does not matter"
    )]
    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError> {
        let hashes = self.forward_hashes(
            first..self.sections.len(),
            parameters,
            input.map_or(1, decode_hash),
        );
        let num_samples = batch.labels.len() as u64;
        let loss = (mix(hashes[hashes.len() - 1] ^ num_samples) >> 12) as f64 / 1e9;
        let sums = BTreeMap::from([("loss".to_owned(), loss)]);
        Ok(Metrics { num_samples, sums })
    }
}
