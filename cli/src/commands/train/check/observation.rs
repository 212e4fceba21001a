//! The records of `_muster_startup.observer`, as it writes them.

use serde::Deserialize;

/// The fingerprint of a sample.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Sample {
    /// This covers the shapes, and the values that are not floating-point numbers.
    pub(super) checksum: u32,
    /// A random projection of the floating-point numbers.
    pub(super) projection: f64,
    /// The sum of their squares.
    pub(super) squares: f64,
}

/// An optimizer's step for one parameter, as sketches that roughly preserve distances.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct TensorUpdate {
    pub(super) name: String,
    /// The weights before the step.
    pub(super) weights: Vec<f64>,
    /// The gradient that the optimizer received, and so after clipping.
    pub(super) gradient: Vec<f64>,
    /// The change of the weights. Elements with a gradient near zero count less.
    pub(super) change: Vec<f64>,
    /// The norm of a change of each weight by one unit in the last place.
    pub(super) resolution: f64,
}

/// The results of experiments with a stock process's loader.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Data {
    pub(super) variation: Option<Variation>,
    /// Whether the sizes of the batches depend on random numbers.
    pub(super) has_random_sizes: bool,
    /// The dataset's item 0 with a fixed seed. It is empty if that does not determine the item.
    pub(super) first_item: Vec<Sample>,
}

/// A reason that an adapted program may read other samples than the stock one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Variation {
    Stream,
    /// The sampler's order depends on more than the epoch.
    Sampler,
    /// The dataset, the collator or a hook draws random numbers.
    Reading,
    /// The experiments failed.
    Unknown,
}

/// One record of the observer.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Observation {
    Batch {
        step: u64,
        samples: Vec<Sample>,
        is_replaced: bool,
    },
    Loss {
        step: u64,
        value: f64,
    },
    Update {
        step: u64,
        tensors: Vec<TensorUpdate>,
        has_low_precision: bool,
    },
    Data(Data),
    Obstacle {
        reason: String,
    },
}
