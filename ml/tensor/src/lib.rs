//! Tensors on the host or a GPU, and automatic differentiation for neural networks.
//!
//! 1. [`Tensor`]: values and the operations on them. [`Indices`] holds indices into a tensor.
//! 2. [`Var`]: a tensor whose operations are recorded on a [`Tape`], from which [`Gradients`] are
//!    computed.
//! 3. [`Device`]: the location of a tensor. Host operations are implemented in this crate. GPU
//!    operations use Burn, which is built only if a GPU feature is enabled.
//!
//! The host backend consists of `layout` and `array` (storage), `elementwise`, `reduce` (sums and
//! softmax), `product` (matrix products), `conv` and `feature_maps` (image layers), `rows`
//! (indexing), `attention`, `layer_norm` and `gelu` (fused transformer layers), `kv_cache`
//! (attention for text generation), `traced` (the gradient of each layer), `tape` (the autodiff
//! tape), `simd` (the choice of instruction set) and `threads` (multithreading).
//!
//! Guarantees:
//!
//! - A result depends only on the operation, the CPU, and the values, shapes and strides of the
//!   inputs. It does not depend on the number of threads, on memory or on earlier computations.
//! - AVX2 and AVX-512 give bitwise-identical results.
//! - This crate uses no random numbers.

mod array;
mod attention;
mod conv;
mod device;
mod elementwise;
mod exponential;
mod feature_maps;
mod gelu;
mod kv_cache;
mod layer_norm;
mod layout;
mod product;
mod reduce;
mod rows;
mod simd;
mod tape;
mod tensor;
mod threads;
mod traced;
mod var;

pub use attention::CausalAttention;
pub use device::{Device, HostCopyError, describe_device_error};
pub use kv_cache::KvCache;
pub use layer_norm::Normalized;
pub use simd::{CpuFeatures, CpuFeaturesError, vectorized};
pub use tensor::{Indices, Read, Tensor, read_at_once};
pub use threads::{num_threads, use_threads};
pub use var::{Convolution, Gradients, Tape, Var};
