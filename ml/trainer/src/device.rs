//! GPU operations on the flat parameter buffer and on gradients of the same length: fixed-order
//! tree reductions, optimizer updates, norms and hashes. The vectors stay on the device. A step
//! copies only a few words per block of [`BLOCK`] elements to the host.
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
use burn::tensor::{Int, Tensor as BurnTensor, TensorData};
use muster_tensor::{Device, Tensor, describe_device_error};

use self::ops::FlatOps as _;
pub(crate) use self::ops::{
    AdamScalars, LionScalars, OneVectorKernel, RmsPropScalars, Scale, SgdScalars, TwoVectorKernel,
};
use crate::clip::BLOCK;
use crate::finite::{NonFiniteKind, NotFinite, VectorStats};
use crate::flat_params::{Group, Layout};
use crate::rng::RngStream;
use crate::vector::{DeviceError, to_device, to_host};

/// The parameter group (weight, bias or buffer) of each element, packed as two bits per element in
/// device memory.
#[derive(Clone, Debug)]
pub(crate) struct Groups(BurnTensor<1, Int>);

impl Groups {
    pub(crate) fn new(layout: &Layout, device: &Device) -> Self {
        let mut words = vec![0_u32; layout.len().div_ceil(16).max(1)];
        for entry in layout.entries() {
            let code = match entry.group {
                Group::Weight => kernels::WEIGHT,
                Group::Bias => 1,
                Group::Buffer => kernels::BUFFER,
            };
            for index in entry.range() {
                words[index / 16] |= code << (2 * (index % 16));
            }
        }
        let words: Vec<i32> = words.into_iter().map(u32::cast_signed).collect();
        let len = words.len();
        let words = TensorData::new(words, [len]);
        Groups(BurnTensor::from_data(words, as_burn_device(device)))
    }

    /// Returns the groups of the elements in `range`. The range must start at a multiple of 16,
    /// because each word packs 16 groups. The slices of a sharded optimizer state are always
    /// aligned this way.
    pub(crate) fn slice(&self, range: &Range<usize>) -> Self {
        let words = range.start / 16..range.end.div_ceil(16);
        if words == (0..self.0.shape().num_elements()) {
            return self.clone();
        }
        Groups(self.0.clone().slice(words))
    }
}

/// Returns the underlying Burn device. Panics if `device` is the host.
pub(crate) fn as_burn_device(device: &Device) -> &burn::tensor::Device {
    match device {
        Device::Burn(device) => device,
        Device::Host => panic!("kernels cannot run on the host"),
    }
}

/// Returns the underlying Burn tensor, for use as a kernel argument.
pub(crate) fn to_burn_tensor(vector: &Tensor<1>) -> BurnTensor<1> {
    vector.burn().expect("kernel arguments must be on a device")
}

/// Converts an error of the tensor library, after the action that failed.
fn device_error(action: &str, error: impl std::fmt::Display) -> DeviceError {
    DeviceError(format!("{action}: {}", describe_device_error(error)))
}

/// Checks that `device` still works, by copying a value to it and back.
///
/// # Errors
/// Returns the device's error, which may stem from earlier work.
pub fn probe(device: &Device) -> Result<(), DeviceError> {
    to_host(&to_device(vec![0.0], device)).map(drop)
}

/// Computes the norm of `values / divisor` and finds the first non-finite value.
pub(crate) fn vector_stats(
    values: &Tensor<1>,
    groups: &Groups,
    divisor: f32,
) -> Result<VectorStats, DeviceError> {
    let stats = Dispatch::flat_stats(
        to_burn_tensor(values).into_dispatch(),
        groups.0.clone().into_dispatch(),
        divisor,
    );
    let words = read_words(BurnTensor::from_dispatch(stats))?;
    let mut sum_of_squares = 0.0_f64;
    let mut first_non_finite = None;
    for (block, words) in words.as_chunks::<3>().0.iter().enumerate() {
        sum_of_squares += f64::from_bits(u64::from(words[0]) | u64::from(words[1]) << 32);
        if words[2] != u32::MAX {
            first_non_finite = first_non_finite.or(Some(block * BLOCK + words[2] as usize));
        }
    }
    let not_finite = first_non_finite
        .map(|index| not_finite_at(values, index))
        .transpose()?;
    Ok(VectorStats {
        norm: sum_of_squares.sqrt(),
        not_finite,
    })
}

fn not_finite_at(values: &Tensor<1>, index: usize) -> Result<NotFinite, DeviceError> {
    let value = to_host(&values.clone().slice_dim(0, index..index + 1))?;
    let value = match value.first() {
        Some(value) if value.is_nan() => NonFiniteKind::Nan,
        Some(value) if *value > 0.0 => NonFiniteKind::Infinity,
        _ => NonFiniteKind::NegativeInfinity,
    };
    let index = index as u64;
    Ok(NotFinite { index, value })
}

fn read_words(words: BurnTensor<1, Int>) -> Result<Vec<u32>, DeviceError> {
    let words = words
        .try_into_vec_as::<i32>()
        .map_err(|error| device_error("cannot read device memory", error))?;
    Ok(words.into_iter().map(i32::cast_unsigned).collect())
}

/// The checksum of [`Method::Blake3`](crate::digest::Method::Blake3), whose kernels are queued. They
/// complete during the next wait for the device.
pub(crate) struct PendingChecksum(BurnTensor<1, Int>);

impl PendingChecksum {
    pub(crate) fn start(values: &Tensor<1>) -> Self {
        let mut nodes = Dispatch::flat_chunks(to_burn_tensor(values).into_dispatch());
        let num_chunks = (values.num_elements().min(BLOCK) * 4).div_ceil(blake3::CHUNK_BYTES);
        for _ in 0..num_chunks.next_power_of_two().ilog2() {
            nodes = Dispatch::flat_parents(nodes);
        }
        Self(BurnTensor::from_dispatch(nodes))
    }

    pub(crate) fn read(self) -> Result<u64, DeviceError> {
        let words = read_words(self.0)?;
        let blocks = words.as_chunks::<{ blake3::CV_WORDS }>().0.iter();
        let terms = blocks.map(|words| u64::from(words[0]) | u64::from(words[1]) << 32);
        Ok(terms.fold(0, u64::wrapping_add))
    }
}

/// Hash tree levels with at most this many nodes are computed on the host.
const MAX_HOST_NODES: usize = 64;

/// Computes the BLAKE3 hash of a vector's little-endian values. The result is the same as on the
/// host.
///
/// # Errors
/// Returns an error if the device cannot be read.
pub fn hash(values: &Tensor<1>) -> Result<::blake3::Hash, DeviceError> {
    let num_bytes = values.num_elements() * 4;
    if num_bytes <= blake3::CHUNK_BYTES {
        // A single chunk is the root of the tree.
        return Ok(::blake3::hash(bytemuck::cast_slice(&to_host(values)?)));
    }
    let mut nodes = Dispatch::flat_chunks(to_burn_tensor(values).into_dispatch());
    let mut num_nodes = num_bytes.div_ceil(blake3::CHUNK_BYTES);
    while num_nodes > MAX_HOST_NODES {
        nodes = Dispatch::flat_parents(nodes);
        num_nodes = num_nodes.div_ceil(2);
    }
    let words = read_words(BurnTensor::from_dispatch(nodes))?;
    let mut nodes: Vec<[u8; 32]> = words
        .as_chunks::<{ blake3::CV_WORDS }>()
        .0
        .iter()
        .map(|words| {
            let mut cv = [0; 32];
            for (bytes, word) in cv.as_chunks_mut::<4>().0.iter_mut().zip(words) {
                *bytes = word.to_le_bytes();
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

/// Generates an inverted dropout mask of `len` elements on the device. Matches [`RngStream::mask`].
///
/// # Panics
/// Panics if `keep_prob` is not in `(0, 1]`.
#[must_use]
pub fn mask(stream: &RngStream, keep_prob: f32, len: usize, device: &Device) -> Tensor<1> {
    if len == 0 {
        return Tensor::zeros([0], device);
    }
    let (threshold, keep_scale) = stream.threshold(keep_prob);
    let device_tensor: BurnTensor<1> = BurnTensor::empty([1], as_burn_device(device));
    wrap_output(Dispatch::flat_mask(
        device_tensor.into_dispatch(),
        stream.seed_words(),
        threshold,
        keep_scale,
        len,
    ))
}

/// Wraps a kernel's output as a tensor.
fn wrap_output(vector: burn::backend::DispatchTensor) -> Tensor<1> {
    BurnTensor::from_dispatch(vector).into()
}

/// The inputs of a device update, covering elements of any parameter group.
#[derive(Debug)]
pub struct DeviceUpdate<'a> {
    /// The sum of the gradients of all shards. `scale` converts it to the clipped mean.
    pub(crate) grad_sums: Tensor<1>,
    pub(crate) scale: Scale,
    pub(crate) parameters: Tensor<1>,
    /// The optimizer state vectors.
    pub(crate) state: &'a [Tensor<1>],
    /// The parameter group of each element.
    pub(crate) groups: &'a Groups,
}

/// The updated parameters and state vectors.
pub type UpdatedTensors = (Tensor<1>, Vec<Tensor<1>>);

impl DeviceUpdate<'_> {
    /// Runs SGD without momentum, which has no state.
    pub(crate) fn run_sgd(self, scalars: SgdScalars) -> UpdatedTensors {
        let parameters = Dispatch::flat_sgd(
            to_burn_tensor(&self.grad_sums).into_dispatch(),
            self.groups.0.clone().into_dispatch(),
            to_burn_tensor(&self.parameters).into_dispatch(),
            self.scale,
            scalars,
        );
        (wrap_output(parameters), Vec::new())
    }

    /// Runs a kernel with one state vector.
    pub(crate) fn run_one_vector(self, kernel: OneVectorKernel) -> UpdatedTensors {
        let (parameters, state) = Dispatch::flat_update_one(
            to_burn_tensor(&self.grad_sums).into_dispatch(),
            self.groups.0.clone().into_dispatch(),
            to_burn_tensor(&self.parameters).into_dispatch(),
            to_burn_tensor(&self.state[0]).into_dispatch(),
            self.scale,
            kernel,
        );
        (wrap_output(parameters), vec![wrap_output(state)])
    }

    /// Runs a kernel with two state vectors.
    pub(crate) fn run_two_vectors(self, kernel: TwoVectorKernel) -> UpdatedTensors {
        let (parameters, first, second) = Dispatch::flat_update_two(
            to_burn_tensor(&self.grad_sums).into_dispatch(),
            self.groups.0.clone().into_dispatch(),
            to_burn_tensor(&self.parameters).into_dispatch(),
            to_burn_tensor(&self.state[0]).into_dispatch(),
            to_burn_tensor(&self.state[1]).into_dispatch(),
            self.scale,
            kernel,
        );
        (
            wrap_output(parameters),
            [first, second].map(wrap_output).into(),
        )
    }
}

#[cfg(all(test, feature = "cuda"))]
mod ptx;
#[cfg(all(test, feature = "cube-cpu"))]
mod tests;
