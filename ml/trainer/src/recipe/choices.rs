//! The types of the keys in `[train]` that choose among a few names.

use std::str::FromStr;

/// The floating-point precision of a model's computation. Parameters, gradients and optimizer state
/// are always f32, as are the sensitive operations: normalization, softmax and the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// Everything in f32.
    F32,
    /// Mixed precision: matrix products and saved activations in bf16.
    Bf16,
}

/// Activation checkpointing (Chen et al. 2016): the activations that are recomputed in the backward
/// pass instead of being stored. Results are bitwise identical in every mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recompute {
    /// Store all activations.
    None,
    /// Recompute each transformer block from its input. This repeats the forward pass except for
    /// the block's last matrix product, adding a quarter to a third to the computation. For all
    /// blocks but the current one, only the inputs are in memory.
    Blocks,
}

/// The policy for a step whose gradient contains NaN or infinity. Such a gradient is never applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotFinitePolicy {
    /// The job fails.
    Stop,
    /// The update is skipped, but the step is counted and the job continues.
    Skip,
}

impl FromStr for Precision {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        match name {
            "f32" => Ok(Self::F32),
            "bf16" => Ok(Self::Bf16),
            _ => Err(()),
        }
    }
}

impl FromStr for Recompute {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        match name {
            "none" => Ok(Self::None),
            "blocks" => Ok(Self::Blocks),
            _ => Err(()),
        }
    }
}

impl FromStr for NotFinitePolicy {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        match name {
            "stop" => Ok(Self::Stop),
            "skip" => Ok(Self::Skip),
            _ => Err(()),
        }
    }
}
