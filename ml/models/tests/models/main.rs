//! The integration tests of the model families. They share one executable, which is faster to
//! build than one for each file.

mod common;
mod cut;
mod determinism;
mod digits;
mod embeddings;
mod genesis;
mod gpt;
mod gradients;
mod learner;
#[cfg(feature = "cube-cpu")]
mod on_device;
mod pytorch_files;
mod torch_families;
mod torch_step;
