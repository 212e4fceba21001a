//! The model families, and the job files that train them. A job's work goes in, a
//! [`Learner`](muster_trainer::Learner) comes out; ranks, steps and optimizers are not known here.
//!
//! 1. [`families`]: the list of the families, and what each says of itself. In its folder is a family each: its
//!    options, its layers and their forward pass; `gpt` is its own learner, as it writes out its gradients.
//! 2. [`jobs`]: what a job file may say, and the check of one; [`limits`]: how large a model may be.
//! 3. [`build()`]: from a job's work to a learner on a device.
//! 4. `classifier`: makes a learner of a network: checks samples, runs forward and backward, counts.
//! 5. `network`: layers and their parameters, and the sections that a network is a chain of.
//! 6. `init`: first values. `dropout`: masks. Both from Muster's own generator.
//! 7. [`canary()`]: what this machine's arithmetic looks like, as a hash. [`smoke()`]: whether a device computes
//!    as the host does.
//! 8. [`saved`]: the parameters of a layout among the tensors of a file. [`start`]: jobs that begin with them.
//!
//! To add a family of classifiers: a file in `families/` with its `Network` and its `Family`, and a line in [`FAMILIES`]. Layout, initial values and gradients follow from the layers; keys of job files, their
//! reference and their refusals from the options.
//!
//! Promises:
//!
//! - First values and dropout come from our generator alone.

mod build;
mod canary;
mod classifier;
mod dropout;
pub mod families;
mod family;
mod init;
pub mod jobs;
pub mod limits;
mod network;
pub mod saved;
mod smoke;
pub mod start;

pub use build::{build, build_model, tensors};
pub use canary::{canary, canary_hex};
pub use families::{FAMILIES, options};
pub use family::{Computing, Family, SampleShape, Takes};
pub use jobs::{check, rank_bytes, schema, understand};
pub use smoke::{Checked, Twin, smoke, twins};
