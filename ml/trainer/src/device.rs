//! Operations on arena-sized vectors in device memory: sums along the canonical reduction tree,
//! optimizer updates, norms and hashes. The vectors stay on the device; a step copies only a few
//! words per block to the host.
//!
//! Each operation is bitwise identical to its host implementation. Model computation and
//! communication between ranks are implemented elsewhere.

mod blake3;
pub mod check;
#[allow(
    clippy::needless_pass_by_value,
    clippy::needless_range_loop,
    reason = "the CubeCL macro requires comptime arguments by value and indexed loops"
)]
mod kernels;
pub mod memory;
mod ops;
pub mod store;

use std::ops::Range;

use burn::backend::Dispatch;
use burn::tensor::{Int, Tensor as Primitive, TensorData};
use muster_tensor::{Device, Tensor};

use self::ops::ArenaOps as _;
pub(crate) use self::ops::{AdamScalars, Scale, SgdScalars};
use crate::arena::{Group, Layout};
use crate::clip::BLOCK;
use crate::finite::{NonFiniteKind, NotFinite, VectorFacts};
use crate::rng::Site;
use crate::vector::{DeviceError, to_host};

/// The parameter group of each layout element, packed as two bits per element in device memory.
#[derive(Clone, Debug)]
pub(crate) struct Groups(Primitive<1, Int>);

impl Groups {
    pub(crate) fn new(layout: &Layout, device: &Device) -> Self {
        let mut words = vec![0_u32; layout.len().div_ceil(16).max(1)];
        for entry in layout.entries() {
            let code = match entry.group {
                Group::Weight => kernels::WEIGHT,
                Group::Bias => 1,
                Group::Buffer => kernels::BUFFER,
            };
            for at in entry.range() {
                words[at / 16] |= code << (2 * (at % 16));
            }
        }
        let words: Vec<i32> = words.into_iter().map(u32::cast_signed).collect();
        let len = words.len();
        let words = TensorData::new(words, [len]);
        Groups(Primitive::from_data(words, of_burn(device)))
    }

    /// Returns the groups of the elements `range`. The range must start at a multiple of 16,
    /// because each word packs 16 groups. All segments satisfy this.
    pub(crate) fn part(&self, range: &Range<usize>) -> Self {
        let words = range.start / 16..range.end.div_ceil(16);
        if words == (0..self.0.shape().num_elements()) {
            return self.clone();
        }
        Groups(self.0.clone().slice(words))
    }
}

/// Returns the underlying Burn device. Panics for the host.
pub(crate) fn of_burn(device: &Device) -> &burn::tensor::Device {
    match device {
        Device::Burn(device) => device,
        Device::Host => panic!("kernels cannot run on the host"),
    }
}

/// Returns the underlying Burn tensor, for use as a kernel argument.
pub(crate) fn primitive(vector: &Tensor<1>) -> Primitive<1> {
    vector.burn().expect("kernel arguments must be on a device")
}

/// Computes the norm of `values / divisor` and finds the first non-finite value.
pub(crate) fn facts(
    values: &Tensor<1>,
    groups: &Groups,
    divisor: f32,
) -> Result<VectorFacts, DeviceError> {
    let facts = Dispatch::arena_facts(
        primitive(values).into_dispatch(),
        groups.0.clone().into_dispatch(),
        divisor,
    );
    let words = read_words(Primitive::from_dispatch(facts))?;
    let mut sum = 0.0_f64;
    let mut fault = None;
    for (block, words) in words.chunks_exact(3).enumerate() {
        sum += f64::from_bits(u64::from(words[0]) | u64::from(words[1]) << 32);
        if words[2] != u32::MAX {
            fault = fault.or(Some(block * BLOCK + words[2] as usize));
        }
    }
    let not_finite = fault.map(|at| not_finite_at(values, at)).transpose()?;
    Ok(VectorFacts {
        norm: sum.sqrt(),
        not_finite,
    })
}

fn not_finite_at(values: &Tensor<1>, at: usize) -> Result<NotFinite, DeviceError> {
    let value = to_host(&values.clone().slice_dim(0, at..at + 1))?;
    let value = match value.first() {
        Some(value) if value.is_nan() => NonFiniteKind::Nan,
        Some(value) if *value > 0.0 => NonFiniteKind::Infinity,
        _ => NonFiniteKind::NegativeInfinity,
    };
    let at = at as u64;
    Ok(NotFinite { at, value })
}

fn read_words(words: Primitive<1, Int>) -> Result<Vec<u32>, DeviceError> {
    let words = words
        .try_into_vec_as::<i32>()
        .map_err(|error| DeviceError(format!("cannot read device memory: {error}")))?;
    Ok(words.into_iter().map(i32::cast_unsigned).collect())
}

/// Hash tree levels with at most this many nodes are computed on the host.
const MAX_HOST_NODES: usize = 64;

/// Computes the BLAKE3 hash of a vector's little-endian values. The result matches the host's.
///
/// # Errors
/// Returns an error if the device cannot be read.
pub fn hash(values: &Tensor<1>) -> Result<::blake3::Hash, DeviceError> {
    let num_bytes = values.num_elements() * 4;
    if num_bytes <= blake3::CHUNK_BYTES {
        // A single chunk is the root of the tree.
        return Ok(::blake3::hash(bytemuck::cast_slice(&to_host(values)?)));
    }
    let mut nodes = Dispatch::arena_chunks(primitive(values).into_dispatch());
    let mut num_nodes = num_bytes.div_ceil(blake3::CHUNK_BYTES);
    while num_nodes > MAX_HOST_NODES {
        nodes = Dispatch::arena_parents(nodes);
        num_nodes = num_nodes.div_ceil(2);
    }
    let words = read_words(Primitive::from_dispatch(nodes))?;
    let mut nodes: Vec<[u8; 32]> = words
        .chunks_exact(blake3::CV_WORDS)
        .map(|words| {
            let mut cv = [0; 32];
            for (bytes, word) in cv.chunks_exact_mut(4).zip(words) {
                bytes.copy_from_slice(&word.to_le_bytes());
            }
            cv
        })
        .collect();
    use ::blake3::hazmat::{Mode, merge_subtrees_non_root, merge_subtrees_root};
    while nodes.len() > 2 {
        nodes = nodes
            .chunks(2)
            .map(|pair| match pair {
                [left, right] => merge_subtrees_non_root(left, right, Mode::Hash),
                _ => pair[0],
            })
            .collect();
    }
    match &nodes[..] {
        [left, right] => Ok(merge_subtrees_root(left, right, Mode::Hash)),
        _ => Err(DeviceError(format!(
            "the top level of the hash tree has {} nodes; expected two",
            nodes.len()
        ))),
    }
}

/// Generates an inverted dropout mask of `len` elements on the device. Matches [`Site::mask`].
///
/// # Panics
/// Panics if `keep` is not in `(0, 1]`.
#[must_use]
pub fn mask(site: &Site, keep: f32, len: usize, device: &Device) -> Tensor<1> {
    if len == 0 {
        return Tensor::zeros([0], device);
    }
    let (threshold, kept) = site.threshold(keep);
    let device_tensor: Primitive<1> = Primitive::empty([1], of_burn(device));
    made(Dispatch::arena_mask(
        device_tensor.into_dispatch(),
        site.words(),
        threshold,
        kept,
        len,
    ))
}

/// Wraps a kernel's output as a tensor.
fn made(vector: burn::backend::DispatchTensor) -> Tensor<1> {
    Primitive::from_dispatch(vector).into()
}

/// Runs one SGD update without momentum and returns the new parameters.
pub(crate) fn sgd(
    sums: &Tensor<1>,
    groups: &Groups,
    parameters: &Tensor<1>,
    scale: Scale,
    scalars: SgdScalars,
) -> Tensor<1> {
    made(Dispatch::arena_sgd(
        primitive(sums).into_dispatch(),
        groups.0.clone().into_dispatch(),
        primitive(parameters).into_dispatch(),
        scale,
        scalars,
    ))
}

/// Runs one SGD update with momentum and returns the new parameters and velocities.
pub(crate) fn sgd_momentum(
    sums: &Tensor<1>,
    groups: &Groups,
    parameters: &Tensor<1>,
    velocities: &Tensor<1>,
    scale: Scale,
    scalars: SgdScalars,
) -> [Tensor<1>; 2] {
    let (parameters, velocities) = Dispatch::arena_sgd_momentum(
        primitive(sums).into_dispatch(),
        groups.0.clone().into_dispatch(),
        primitive(parameters).into_dispatch(),
        primitive(velocities).into_dispatch(),
        scale,
        scalars,
    );
    [parameters, velocities].map(made)
}

/// Runs one Adam or AdamW update and returns the new parameters, first moments and second moments.
pub(crate) fn adam(
    sums: &Tensor<1>,
    groups: &Groups,
    parameters: &Tensor<1>,
    [firsts, seconds]: [&Tensor<1>; 2],
    scale: Scale,
    scalars: AdamScalars,
) -> [Tensor<1>; 3] {
    let (parameters, firsts, seconds) = Dispatch::arena_adam(
        primitive(sums).into_dispatch(),
        groups.0.clone().into_dispatch(),
        primitive(parameters).into_dispatch(),
        primitive(firsts).into_dispatch(),
        primitive(seconds).into_dispatch(),
        scale,
        scalars,
    );
    [parameters, firsts, seconds].map(made)
}

#[cfg(all(test, feature = "cuda"))]
mod ptx;
#[cfg(all(test, feature = "cube-cpu"))]
mod tests;
