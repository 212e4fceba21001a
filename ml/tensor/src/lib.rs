//! The arithmetic of models: tensors in the memory of the host or of a GPU, and the gradients of networks.
//!
//! 1. [`Tensor`]: values, and operations on them. [`Places`] name rows of one.
//! 2. [`Var`]: the same for networks, whose operations a [`Tape`] records; [`Gradients`] follow from it.
//! 3. [`Device`]: where values are. Operations on the host are written here, over the products of the library
//!    `gemm`; those on GPUs are Burn's, which is built only with the features for GPUs.
//!
//! On the host: `layout` and `array` have the elements, `elementwise` their functions, `reduce` sums, `product`
//! matrices, `conv` and `maps` layers over images, `rows` tables, `attended` the past of a text that is written;
//! `recorded` has the gradient of each layer, `tape` the
//! record, and `threads` says which work is worth several.
//!
//! Promises:
//!
//! - A result depends on nothing but the values, shapes and strides that go in, the operation and the processor:
//!   not on the number of threads, on memory, or on what was computed before.
//! - Nothing here has random numbers.

mod array;
mod attended;
mod conv;
mod device;
mod elementwise;
mod exponential;
mod gelu;
mod layout;
mod maps;
mod product;
mod recorded;
mod reduce;
mod rows;
mod tape;
mod tensor;
mod threads;
mod var;

pub use array::vectorized;
pub use attended::Attended;
pub use device::{Device, Unreadable};
pub use tensor::{Places, Read, Tensor, read_at_once};
pub use threads::{num_threads, use_threads};
pub use var::{Convolution, Gradients, Tape, Var};
