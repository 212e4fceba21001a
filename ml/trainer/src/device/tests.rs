//! Checks that each operation on CubeCL's CPU runtime is bitwise identical to its host
//! implementation.

#![allow(unsafe_code, reason = "a test writes to the address of a vector")]

use std::sync::Arc;

use muster_tensor::Device;
use proptest::prelude::*;

use super::check::{layout, values};
use super::memory::{Memory, Part, sum, sum_on_host};
use super::*;
use crate::clip;
use crate::optimizer::{DeviceOptimizer, Optimizer};
use crate::optimizers::{OptimizerSpec, Rule, Update, adam, adamw, sgd};
use crate::vector::to_device;

fn device() -> Device {
    Device::cube_cpu()
}

fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| value.to_bits()).collect()
}

/// An update rule without a device kernel.
#[derive(Debug)]
struct WithoutKernel(adamw::AdamW);

impl Rule for WithoutKernel {
    fn vectors(&self) -> &'static [&'static str] {
        self.0.vectors()
    }

    fn update(
        &self,
        update: Update,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
    ) {
        self.0.update(update, parameters, gradient, state);
    }
}

#[test]
fn updates_match_the_host() {
    let moments = adam::Moments::default();
    let rules: [Arc<dyn Rule>; 5] = [
        Arc::new(sgd::Sgd { momentum: 0.0 }),
        Arc::new(sgd::Sgd { momentum: 0.9 }),
        Arc::new(adam::Adam(moments)),
        Arc::new(adamw::AdamW(moments)),
        Arc::new(WithoutKernel(adamw::AdamW(moments))),
    ];
    let len = 70_001;
    let layout = layout(len);
    for rule in rules {
        for weight_decay in [0.0, 0.01] {
            let spec = OptimizerSpec {
                rule: Arc::clone(&rule),
                learning_rate: 0.003,
                weight_decay,
            };
            let mut host = Optimizer::new(&spec, &layout);
            let mut parameters = values(len, 3);
            let mut on_device = DeviceOptimizer::new(&spec, &layout, &device());
            let mut actual = to_device(parameters.clone(), &device());
            for t in 1..=4 {
                let grad_sums = values(len, 100 + t);
                let factor = (t % 2 == 0).then_some(0.25);
                let mut gradient: Vec<f32> = grad_sums.iter().map(|sum| sum / 3.0).collect();
                if let Some(factor) = factor {
                    clip::scale(&layout, &mut gradient, 0..len, factor);
                }
                host.step(&mut parameters, &gradient, 0.003, t);
                let grad_sums = to_device(grad_sums, &device());
                actual = on_device
                    .step(&actual, &grad_sums, 3.0, factor, 0.003, t)
                    .unwrap();
            }
            assert_eq!(
                bits(&parameters),
                bits(&to_host(&actual).unwrap()),
                "{rule:?}"
            );
            assert_eq!(*host.state(), on_device.state().unwrap(), "{rule:?}");
        }
    }
}

#[test]
fn norms_and_non_finite_values_match_the_host() {
    for len in [1, 255, BLOCK, BLOCK + 1, 3 * BLOCK + 777] {
        let layout = layout(len);
        let groups = Groups::new(&layout, &device());
        let mut vector = values(len, 9);
        let actual = vector_stats(&to_device(vector.clone(), &device()), &groups, 3.0).unwrap();
        let norm = clip::global_norm(&layout, &vector, 3.0);
        assert_eq!(actual.norm.to_bits(), norm.to_bits(), "{len}");
        assert_eq!(actual.not_finite, None);
        for (index, non_finite) in [
            (len / 2, f32::NEG_INFINITY),
            (len - 1, f32::NAN),
            (0, f32::INFINITY),
        ] {
            vector[index] = non_finite;
            let actual = vector_stats(&to_device(vector.clone(), &device()), &groups, 3.0).unwrap();
            assert_eq!(
                actual.not_finite,
                NotFinite::find(&vector),
                "{index} of {len}"
            );
        }
    }
}

#[test]
fn checksums_match_the_host() {
    for len in [1, 777, BLOCK, BLOCK + 1, 2 * BLOCK + 777] {
        let vector = values(len, 9);
        let actual = super::PendingChecksum::start(&to_device(vector.clone(), &device()));
        let method = crate::digest::Method::for_device(&device());
        let blocks = vector.chunks(BLOCK).enumerate();
        let terms = blocks.map(|(index, block)| method.block_term(index * BLOCK, block));
        assert_eq!(
            actual.read().unwrap(),
            terms.fold(0, u64::wrapping_add),
            "{len}"
        );
    }
}

/// Returns the additions of a random reduction tree over `num_parts` parts.
fn random_tree(num_parts: usize, mut seed: u64) -> Vec<(usize, usize)> {
    let mut roots: Vec<usize> = (0..num_parts).collect();
    let mut additions = Vec::new();
    while roots.len() > 1 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let index = (seed >> 33) as usize % (roots.len() - 1);
        additions.push((roots[index], roots.remove(index + 1)));
    }
    additions
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn tree_sums_match_the_host(
        len in 1usize..3000,
        num_parts in 0usize..20,
        seed in any::<u64>(),
    ) {
        let additions = random_tree(num_parts, seed);
        // All parts but the last are consecutive in one vector. The last is in a separate vector.
        let vectors = values(len * num_parts, seed);
        let parts: Vec<&[f32]> = vectors.chunks(len).collect();
        let mut expected = sum_on_host(&parts, &additions);
        expected.resize(len, 0.0);
        let num_first = num_parts.saturating_sub(1);
        let (first, last) = vectors.split_at(len * num_first);
        let first = Memory::from_tensor(&to_device([first, &[0.0; 4]].concat(), &device())).unwrap();
        let last = Memory::from_tensor(&to_device([last, &[0.0; 4]].concat(), &device())).unwrap();
        let parts: Vec<Part<'_>> = (0..num_parts)
            .map(|index| {
                let (memory, index) = if index < num_first { (&first, index) } else { (&last, 0) };
                Part { memory, range: index * len..(index + 1) * len }
            })
            .collect();
        let (tensor, output) = Memory::empty(len + 7, &device()).unwrap();
        sum(&parts, &additions, &Part { memory: &output, range: 3..3 + len }).unwrap();
        output.flush().unwrap();
        let actual = to_host(&tensor).unwrap();
        prop_assert_eq!(bits(&actual[3..3 + len]), bits(&expected));
    }
}

#[test]
fn dropout_masks_match_the_host() {
    let rng = crate::rng::ShardRng::new(7, 123, 5);
    for (keep_prob, len) in [(0.5, 1), (0.9, 7), (1.0, 64), (1e-8, 1000), (0.1, 100_003)] {
        let stream = rng.stream("a place");
        let mut expected = vec![0.0; len];
        stream.mask(keep_prob, &mut expected);
        let actual = to_host(&mask(&stream, keep_prob, len, &device())).unwrap();
        assert_eq!(bits(&actual), bits(&expected), "{keep_prob}, {len}");
    }
}

#[test]
fn invalid_sums_are_rejected() {
    let memory = Memory::from_tensor(&to_device(values(100, 1), &device())).unwrap();
    let (_, output) = Memory::empty(10, &device()).unwrap();
    let part = |(start, end)| Part {
        memory: &memory,
        range: start..end,
    };
    let output = Part {
        memory: &output,
        range: 0..10,
    };
    for (ranges, additions) in [
        (vec![(0, 10), (10, 19)], vec![(0, 1)]),
        (vec![(0, 10), (10, 20)], vec![]),
        (vec![(0, 10), (10, 20)], vec![(0, 2)]),
        (vec![(0, 10), (10, 20)], vec![(1, 0)]),
        (vec![(0, 10)], vec![(0, 0)]),
    ] {
        let parts: Vec<Part<'_>> = ranges.into_iter().map(part).collect();
        assert!(
            sum(&parts, &additions, &output).is_err(),
            "{parts:?} {additions:?}"
        );
    }
}

#[test]
fn writes_to_the_address_are_visible_in_the_vector() {
    let (tensor, memory) = Memory::empty(1000, &device()).unwrap();
    memory.flush().unwrap();
    let expected = values(1000, 4);
    let address = memory.address() as *mut f32;
    // SAFETY: on this device the address is host memory of the vector's length, and nothing else
    // uses it.
    unsafe { std::ptr::copy_nonoverlapping(expected.as_ptr(), address, expected.len()) };
    assert_eq!(
        bits(&to_host(&tensor.mul_scalar(1.0)).unwrap()),
        bits(&expected)
    );
}

#[test]
fn hashes_match_the_host() {
    let lens = [
        0,
        1,
        255,
        256,
        257,
        511,
        512,
        513,
        768,
        1025,
        64 * 256,
        64 * 256 + 1,
        100_003,
        1 << 18,
    ];
    for len in lens {
        let vector = values(len, 5);
        let expected = ::blake3::hash(bytemuck::cast_slice(&vector));
        let actual = hash(&to_device(vector, &device())).unwrap();
        assert_eq!(actual, expected, "{len} values");
    }
}

#[test]
fn bf16_rounds_to_nearest_even() {
    let mut vector = values(5000, 11);
    // Ties and their neighbors.
    vector.extend((0..64_u32).map(|i| f32::from_bits(0x3F80_7FFF + i * 0x8000)));
    vector.extend([0.0, -0.0, f32::MAX, f32::MIN_POSITIVE, f32::INFINITY]);
    let packed = to_device(vector.clone(), &device()).into_bf16().into_f32();
    let expected: Vec<f32> = vector
        .into_iter()
        .map(|value| half::bf16::from_f32(value).to_f32())
        .collect();
    assert_eq!(bits(&to_host(&packed).unwrap()), bits(&expected));
}

#[test]
fn self_test_matches_the_host() {
    for kernel in check::check(&device(), 3 * BLOCK + 5) {
        assert_eq!(kernel.is_identical, Ok(true), "{kernel:?}");
    }
}
