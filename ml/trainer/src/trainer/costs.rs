//! Profiles a model's sections (indivisible groups of layers) in order to plan how the model is
//! partitioned across ranks. The model reports each section's size. Times are measured on synthetic
//! values, once for all sections with the same shapes. Profiling needs no training state and holds
//! only one section in memory.
//!
//! A shard is a fixed slice of the global batch, not a part of the parameters.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::time::Duration;

use muster_cluster::ShardId;
use muster_cluster::partition::{Model, SectionSize, SectionTime, Timings};

use super::{Error, SAMPLES_PER_EVAL_CHUNK, Trainer};
use crate::flat_params::{Group, Layout};
use crate::learner::LearnerError;
use crate::optimizer::Optimizer;
use crate::sequential::{Activations, SequentialModel};
use crate::shard_pass::{self, EVAL_CHUNKS_PER_FETCH, ShardPass, ShardSamples};
use crate::sums;

/// The number of timed runs, of which the fastest is used. The first run includes allocation and,
/// on a GPU, kernel compilation.
const NUM_RUNS: usize = 3;

/// The maximum number of parameters used to time an update.
const MAX_TIMED_ELEMENTS: usize = 1 << 20;

/// The result of profiling a model's sections.
#[derive(Clone, Debug)]
pub struct SectionProfile {
    /// The measured times.
    pub timings: Timings,
    /// The BLAKE3 hash of the computed gradients.
    pub hash: [u8; 32],
}

type Clock<'a> = &'a dyn Fn() -> Duration;

impl Trainer {
    /// Returns the memory requirements of the model's sections.
    ///
    /// # Errors
    /// Returns an error if the model cannot be partitioned.
    pub fn sizes(&self) -> Result<Model, Error> {
        let model = self.as_sequential()?;
        let bytes = |num_values: usize| (num_values * size_of::<f32>()) as u64;
        let entry_bytes = |entries: &BTreeSet<usize>| {
            bytes(
                entries
                    .iter()
                    .map(|entry| self.layout.entries()[*entry].len())
                    .sum(),
            )
        };
        let tied = shard_pass::tied_entries(model);
        let num_uses: usize = model
            .sections()
            .iter()
            .map(|section| section.entries.len())
            .sum();
        if num_uses != self.layout.entries().len() + tied.len() {
            let message = "this model cannot be partitioned because sections other than the first and \
                 last share parameters: set workers.partition = \"whole\"";
            return Err(Error::Incompatible(message.to_owned()));
        }
        let validation_chunk = |num_chunks: usize| {
            self.dataset
                .validation_len()
                .min(num_chunks as u64 * SAMPLES_PER_EVAL_CHUNK) as usize
        };
        let sections = model.sections().iter().enumerate().map(|(index, section)| {
            let mut entries = shard_pass::entries(model, index..index + 1);
            entries.retain(|entry| index == 0 || !tied.contains(entry));
            let Activations {
                kept: num_saved,
                recorded: num_recomputed,
                passing: num_temporary,
                ..
            } = model.activations(index, self.samples_per_shard);
            let boundary_values = (validation_chunk(EVAL_CHUNKS_PER_FETCH)
                + 2 * validation_chunk(1))
                * section.num_inputs;
            SectionSize {
                name: section.name.clone(),
                parameter_bytes: entry_bytes(&entries),
                input_bytes: bytes(self.samples_per_shard * section.num_inputs),
                saved_bytes: bytes(num_saved),
                autograd_bytes: bytes(num_recomputed),
                temporary_bytes: bytes(num_temporary),
                evaluation_bytes: bytes(
                    model.activations(index, validation_chunk(1)).evaluating + boundary_values,
                ),
            }
        });
        Ok(Model {
            sections: sections.collect(),
            tied_bytes: entry_bytes(&tied),
            num_optimizer_vectors: self.num_optimizer_vectors() as u64,
            num_shards: self.num_shards,
        })
    }

    /// Times each distinct section on one shard, using the clock `now`.
    ///
    /// # Errors
    /// Returns an error if the model cannot be partitioned or rejects the samples.
    pub fn profile_sections(
        &mut self,
        now: &dyn Fn() -> Duration,
    ) -> Result<SectionProfile, Error> {
        let step = self.step;
        let shard = ShardId(0);
        let samples = self.samples(shard)?;
        let model = self.as_sequential()?;
        let mut times_by_shape = BTreeMap::new();
        let mut sections = Vec::new();
        let mut hasher = blake3::Hasher::new();
        for (index, section) in model.sections().iter().enumerate() {
            let shapes: Vec<_> = section
                .entries
                .iter()
                .map(|entry| &self.layout.entries()[*entry].shape)
                .collect();
            let num_outputs = model.sections().get(index + 1).map(|next| next.num_inputs);
            let shape_key = (shapes, section.num_inputs, num_outputs);
            let time =
                match times_by_shape.get(&shape_key) {
                    Some(time) => *time,
                    None => time_section(model, index, &samples, now, &mut hasher).map_err(
                        |source| Error::Learner {
                            step,
                            shard,
                            source,
                        },
                    )?,
                };
            times_by_shape.insert(shape_key, time);
            sections.push(time);
        }
        let [update_s, copy_s] = self.time_update(now);
        Ok(SectionProfile {
            timings: Timings {
                sections,
                update_s,
                copy_s,
            },
            hash: hasher.finalize().into(),
        })
    }

    /// Estimates the seconds needed to update all parameters and to copy them.
    fn time_update(&self, now: Clock<'_>) -> [f64; 2] {
        let len = self.layout.len().clamp(1, MAX_TIMED_ELEMENTS);
        let mut layout = Layout::default();
        layout.push("values", [len], Group::Weight);
        let mut optimizer = Optimizer::new(&self.optimizer_spec, &layout);
        let mut parameters = synthetic(len);
        let gradient = synthetic(len);
        let mut fastest = [f64::MAX; 2];
        for _ in 0..NUM_RUNS {
            time_fastest(now, &mut fastest[0], || {
                optimizer.step(&mut parameters, &gradient, 1e-3, 1);
            });
            time_fastest(now, &mut fastest[1], || black_box(parameters.clone()));
        }
        fastest.map(|time| time * self.layout.len() as f64 / len as f64)
    }
}

fn time_section(
    model: &dyn SequentialModel,
    section: usize,
    samples: &ShardSamples,
    now: Clock<'_>,
    hasher: &mut blake3::Hasher,
) -> Result<SectionTime, LearnerError> {
    let range = section..section + 1;
    let is_last = section + 1 == model.sections().len();
    let entries = shard_pass::entries(model, range.clone());
    let values = || {
        entries
            .iter()
            .map(|&entry| (entry, synthetic(model.layout().entries()[entry].len())))
    };
    let parameters = shard_pass::parameters(model, values());
    let mut sums = Vec::new();
    let [mut forward_s, mut backward_s] = [f64::MAX; 2];
    for _ in 0..NUM_RUNS {
        // Only the last run is hashed.
        sums.clear();
        sums.extend(values());
        let mut shard_pass = ShardPass::new(model, samples);
        if section > 0 {
            shard_pass
                .boundary
                .receive(model, synthetic(shard_pass.boundary.len_at(model, section)));
        }
        let output = time_fastest(now, &mut forward_s, || {
            shard_pass.forward(range.clone(), &parameters)?;
            shard_pass.boundary.take_output()
        })?;
        time_fastest(now, &mut backward_s, || {
            if !is_last {
                shard_pass.boundary.receive(model, output);
                shard_pass.backward(&parameters);
            }
            for (entry, sum) in &mut sums {
                *sum = sums::add(std::mem::take(sum).into(), shard_pass.take(*entry)?.into())
                    .into_owned();
            }
            shard_pass.boundary.take_output()
        })?;
    }
    for (_, sum) in &sums {
        hasher.update(bytemuck::cast_slice(sum));
    }
    let repeats_forward = !is_last && model.activations(section, 1).recorded > 0;
    let forward_backward_s = if repeats_forward {
        backward_s
    } else {
        forward_s + backward_s
    };
    Ok(SectionTime {
        forward_s,
        backward_s,
        forward_backward_s,
    })
}

/// Runs `work` and records its duration if it is the fastest so far. Durations are at least 1 ns.
fn time_fastest<T>(now: Clock<'_>, fastest_s: &mut f64, work: impl FnOnce() -> T) -> T {
    let start = now();
    let result = work();
    *fastest_s = fastest_s.min((now() - start).as_secs_f64().max(1e-9));
    result
}

/// Generates values of typical weight magnitude, with signs that defeat the CPU's branch predictor.
fn synthetic(len: usize) -> Vec<f32> {
    let value = |index: usize| {
        ((index as u32).wrapping_mul(index as u32 ^ 0x9E37_79B9) >> 16) as f32 / 655_360.0 - 0.05
    };
    (0..len).map(value).collect()
}
