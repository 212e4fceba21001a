//! A self-test that checks on fixed inputs that each kernel is bitwise identical to its host
//! implementation. `muster doctor --compute` runs it on a GPU.

use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_tensor::Device;

use super::memory::{Memory, Part, sum, sum_on_host};
use super::{Groups, hash, mask, vector_stats};
use crate::clip;
use crate::finite::NotFinite;
use crate::flat_params::{Group, Layout};
use crate::optimizer::{DeviceOptimizer, Optimizer};
use crate::optimizers::{
    OptimizerSpec, Rule, adam::Moments, adamw::AdamW, lion::Lion, rmsprop::RmsProp, sgd::Sgd,
};
use crate::rng::ShardRng;
use crate::vector::{DeviceError, to_device, to_host};

/// The check result for one kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelResult {
    /// The kernel's display name.
    pub name: &'static str,
    /// Whether the result is bitwise identical to the host's, or the error that prevented the
    /// comparison.
    pub is_identical: Result<bool, String>,
    /// The duration of the second run, including the copy of the result to the host. The first run
    /// is not timed because it compiles the kernel.
    pub time: Duration,
}

/// Compares every kernel with its host implementation, using `num_elements` values on `device`.
#[must_use]
pub fn check(device: &Device, num_elements: usize) -> Vec<KernelResult> {
    let len = num_elements.max(1);
    let layout = layout(len);
    let grad_sums = values(len, 2);
    let mut results = check_optimizers(device, &layout, &grad_sums);
    let device_grad_sums = to_device(grad_sums.clone(), device);
    let groups = Groups::new(&layout, device);
    results.push(run_timed("norm and NaN check", || {
        let start = Instant::now();
        let actual = vector_stats(&device_grad_sums, &groups, 3.0)?;
        let time = start.elapsed();
        let norm = clip::global_norm(&layout, &grad_sums, 3.0);
        let norms_match = actual.norm.to_bits() == norm.to_bits();
        Ok((
            norms_match && actual.not_finite == NotFinite::find(&grad_sums),
            time,
        ))
    }));
    results.push(run_timed("tree reduction", || {
        let additions = [(0, 1), (2, 3), (0, 2)];
        let part_len = len.div_ceil(additions.len() + 1);
        let vectors = values(part_len * (additions.len() + 1), 3);
        let parts: Vec<&[f32]> = vectors.chunks(part_len).collect();
        let mut expected = sum_on_host(&parts, &additions);
        let memory = Memory::from_tensor(&to_device(vectors.clone(), device))?;
        let parts: Vec<Part<'_>> = (0..=additions.len())
            .map(|index| Part {
                memory: &memory,
                range: index * part_len..(index + 1) * part_len,
            })
            .collect();
        // The value after the sum must stay as it is.
        expected.push(1.0);
        let actual = to_device(vec![1.0; part_len + 1], device);
        let output = Memory::from_tensor(&actual)?;
        let start = Instant::now();
        let output = Part {
            memory: &output,
            range: 0..part_len,
        };
        sum(&parts, &additions, &output)?;
        let actual = to_host(&actual)?;
        Ok((bits(&actual) == bits(&expected), start.elapsed()))
    }));
    results.push(run_timed("dropout mask", || {
        let stream = ShardRng::new(1, 2, 3).stream("check");
        let mut expected = vec![0.0; len];
        stream.mask(0.9, &mut expected);
        let start = Instant::now();
        let actual = to_host(&mask(&stream, 0.9, len, device))?;
        Ok((bits(&actual) == bits(&expected), start.elapsed()))
    }));
    results.push(run_timed("hash", || {
        let start = Instant::now();
        let actual = hash(&device_grad_sums)?;
        let time = start.elapsed();
        Ok((
            actual == blake3::hash(bytemuck::cast_slice(&grad_sums)),
            time,
        ))
    }));
    results
}

/// Compares the update of each optimizer.
fn check_optimizers(device: &Device, layout: &Layout, grad_sums: &[f32]) -> Vec<KernelResult> {
    let len = grad_sums.len();
    let parameters = values(len, 1);
    let device_grad_sums = to_device(grad_sums.to_vec(), device);
    let mut results = Vec::new();
    let rmsprop = |momentum| RmsProp {
        alpha: 0.99,
        epsilon: 1e-8,
        momentum,
    };
    let lion = Lion {
        beta1: 0.9,
        beta2: 0.99,
    };
    let rules: [(&str, Arc<dyn Rule>); 6] = [
        ("sgd update", Arc::new(Sgd { momentum: 0.0 })),
        ("sgd update with momentum", Arc::new(Sgd { momentum: 0.9 })),
        ("adamw update", Arc::new(AdamW(Moments::default()))),
        ("rmsprop update", Arc::new(rmsprop(0.0))),
        ("rmsprop update with momentum", Arc::new(rmsprop(0.9))),
        ("lion update", Arc::new(lion)),
    ];
    for (name, rule) in rules {
        let spec = OptimizerSpec {
            rule,
            learning_rate: 0.003,
            weight_decay: 0.01,
        };
        let mut host_optimizer = Optimizer::new(&spec, layout);
        let mut expected = parameters.clone();
        let mut device_optimizer = DeviceOptimizer::new(&spec, layout, device);
        let mut actual = to_device(parameters.clone(), device);
        let mut step = 0;
        results.push(run_timed(name, || {
            step += 1;
            let mut gradient: Vec<f32> = grad_sums.iter().map(|sum| sum / 3.0).collect();
            clip::scale(layout, &mut gradient, 0..len, 0.25);
            host_optimizer.step(&mut expected, &gradient, 0.003, step);
            let start = Instant::now();
            actual =
                device_optimizer.step(&actual, &device_grad_sums, 3.0, Some(0.25), 0.003, step)?;
            let actual = to_host(&actual)?;
            let time = start.elapsed();
            let is_identical = bits(&actual) == bits(&expected)
                && device_optimizer.state()? == *host_optimizer.state();
            Ok((is_identical, time))
        }));
    }
    results
}

fn run_timed(
    name: &'static str,
    mut run: impl FnMut() -> Result<(bool, Duration), DeviceError>,
) -> KernelResult {
    let result = run().and_then(|(first, _)| {
        let (second, time) = run()?;
        Ok((first && second, time))
    });
    let (is_identical, time) = match result {
        Ok((is_identical, time)) => (Ok(is_identical), time),
        Err(error) => (Err(error.to_string()), Duration::ZERO),
    };
    KernelResult {
        name,
        is_identical,
        time,
    }
}

fn bits(values: &[f32]) -> &[u32] {
    bytemuck::cast_slice(values)
}

/// Generates deterministic values with both signs and a wide range of magnitudes.
pub(super) fn values(len: usize, seed: u64) -> Vec<f32> {
    (0..len as u64)
        .map(|i| {
            let mixed = (i + seed).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ seed.rotate_left(17);
            let mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
            let mixed = mixed ^ (mixed >> 32);
            let exponent = 100 + (mixed >> 24) % 40;
            f32::from_bits((mixed as u32 & 0x807F_FFFF) | (exponent as u32) << 23)
        })
        .collect()
}

/// Builds a layout with entries of every group and unaligned boundaries.
pub(super) fn layout(len: usize) -> Layout {
    let mut layout = Layout::default();
    let groups = [Group::Weight, Group::Bias, Group::Buffer];
    let mut remaining = len;
    let mut index = 0;
    while remaining > 0 {
        let entry_len = (len / 7 + 13 * index + 1).min(remaining);
        layout.push(format!("entry{index}"), [entry_len], groups[index % 3]);
        remaining -= entry_len;
        index += 1;
    }
    layout
}
