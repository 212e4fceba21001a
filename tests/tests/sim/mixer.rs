//! The model that the simulator trains. Every contribution is a hash of the exact parameter values.
//! A reordered sum, an extra shard, a repeated step or a stale parameter therefore changes all
//! later states.

use std::collections::BTreeMap;
use std::ops::Range;

use muster_tensor::{Device, Tensor};
use muster_trainer::chain::{
    Activations, Chain, Contribution, GradientHook, Gradients, Kept, LateMetrics, Parameters,
    Section, Shard,
};
use muster_trainer::rng::ParamRng;
use muster_trainer::{Batch, Entry, Group, Layout, LearnerError, Metrics};

use super::rng::mix;

/// The parameter count. Three segments have 1,024 parameters each, and the rest are empty.
pub(crate) const NUM_ELEMENTS: usize = NUM_ENTRIES * LEN;
const NUM_ENTRIES: usize = 3;
const LEN: usize = 1024;

/// Only one in this many parameters has a gradient.
const STRIDE: usize = 256;

/// Bits per activation value. A 64-bit hash is split into integers that fit into an f32.
const BITS: u32 = 22;

/// A chain of four sections. The last section shares its parameters with the first.
#[derive(Debug)]
pub(crate) struct Mixer {
    layout: Layout,
    sections: Vec<Section>,
    device: Device,
}

/// Hashes `bits` to a number between -1 and 1.
#[expect(clippy::cast_precision_loss, reason = "24 bits fit into an f32")]
fn unit(bits: u64) -> f32 {
    (mix(bits) >> 40) as f32 / 8_388_608.0 - 1.0
}

/// Encodes `bits` as the activations of `num_samples` samples.
#[expect(clippy::cast_precision_loss, reason = "22 bits fit into an f32")]
fn rows(bits: u64, num_samples: usize) -> Tensor<2> {
    let row = [0, 1, 2].map(|part| (bits >> (part * BITS) & ((1 << BITS) - 1)) as f32);
    Tensor::new(row.repeat(num_samples), [num_samples, 3], &Device::Host)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the values are non-negative integers"
)]
fn bits(rows: Tensor<2>) -> u64 {
    let values = rows.into_vec().unwrap();
    let parts = (0..3).zip(values);
    parts.fold(0, |bits, (part, value)| {
        bits | (value as u64) << (part * BITS)
    })
}

impl Mixer {
    pub(crate) fn new() -> Self {
        let mut layout = Layout::default();
        for number in 0..NUM_ENTRIES {
            layout.push(format!("values{number}"), [LEN], Group::Bias);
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

    /// Hashes the parameters of a section that have gradients.
    fn fold(&self, section: usize, parameters: &Parameters) -> u64 {
        let values = parameters.get(self.sections[section].entries[0]);
        let values = values.into_vec().unwrap();
        values.iter().step_by(STRIDE).fold(1, |sum: u64, value| {
            mix(sum.rotate_left(7) ^ u64::from(value.to_bits()))
        })
    }

    /// Returns the input of each section in `run`, followed by the output of the last one.
    fn pass(&self, run: Range<usize>, parameters: &Parameters, enters: u64) -> Vec<u64> {
        let mut all = vec![enters];
        for section in run {
            all.push(mix(
                all[all.len() - 1].rotate_left(7) ^ self.fold(section, parameters)
            ));
        }
        all
    }

    /// Returns parameter gradients scaled by 1e-3 to 1e3, and the gradient of the input to `run`.
    fn back(
        &self,
        run: Range<usize>,
        parameters: &Parameters,
        entered: &[u64],
        mut gradient: u64,
    ) -> (Vec<(usize, Contribution)>, u64) {
        let mut entries = Vec::new();
        for (section, entered) in run.zip(entered).rev() {
            let mut values = vec![0.0; LEN];
            for (at, value) in (0u64..).zip(values.iter_mut().step_by(STRIDE)) {
                let bits = mix(gradient ^ entered ^ at);
                let exponent = i32::try_from(bits % 7).unwrap_or_default() - 3;
                *value = unit(bits) * 10f32.powi(exponent);
            }
            let values = Tensor::new(values, [LEN], &Device::Host);
            entries.push((
                self.sections[section].entries[0],
                Contribution::Values(values),
            ));
            gradient = mix(gradient ^ self.fold(section, parameters));
        }
        (entries, gradient)
    }
}

fn enters(shard: Shard<'_>, input: Option<Tensor<2>>) -> u64 {
    input.map_or_else(
        || {
            let mut place = [0.0];
            shard.rng.site("place").uniform(&mut place);
            u64::from(place[0].to_bits())
        },
        bits,
    )
}

struct Passed<'a> {
    mixer: &'a Mixer,
    run: Range<usize>,
    entered: Vec<u64>,
    num_samples: usize,
}

impl Kept for Passed<'_> {
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients {
        let is_first = self.run.start == 0;
        let (entries, gradient) =
            self.mixer
                .back(self.run, parameters, &self.entered, bits(gradient));
        Gradients {
            input: (!is_first).then(|| rows(gradient, self.num_samples)),
            entries,
        }
    }
}

impl Chain for Mixer {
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
        run: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn Kept + 'a>), LearnerError> {
        let mut entered = self.pass(run.clone(), parameters, enters(shard, input));
        let last = entered.pop().unwrap_or_default();
        let num_samples = shard.batch.labels.len();
        let kept = Passed {
            mixer: self,
            run,
            entered,
            num_samples,
        };
        Ok((rows(last, num_samples), Box::new(kept)))
    }

    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        _: GradientHook<'_>,
    ) -> Result<(Gradients, LateMetrics<'a>), LearnerError> {
        let run = first..self.sections.len();
        let entered = self.pass(run.clone(), parameters, enters(shard, input));
        let last = entered[entered.len() - 1];
        let (entries, gradient) = self.back(run, parameters, &entered, last);
        let num_samples = shard.batch.labels.len();
        let gradients = Gradients {
            input: (first > 0).then(|| rows(gradient, num_samples)),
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
        run: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError> {
        let all = self.pass(run, parameters, input.map_or(1, bits));
        Ok(rows(all[all.len() - 1], batch.labels.len()))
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
        let all = self.pass(
            first..self.sections.len(),
            parameters,
            input.map_or(1, bits),
        );
        let num_samples = batch.labels.len() as u64;
        let loss = (mix(all[all.len() - 1] ^ num_samples) >> 12) as f64 / 1e9;
        let sums = BTreeMap::from([("loss".to_owned(), loss)]);
        Ok(Metrics { num_samples, sums })
    }
}
