//! The records that `_muster_startup.observer` wrote in one run.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::commands::train::check::recording::Recording;

/// The records of all processes of a stock or an adapted run.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) steps: BTreeMap<u64, ObservedStep>,
    /// One entry for each stock process that has finished.
    pub(super) data: Vec<Data>,
    /// The reason that a stock run is not the equivalent of the adapted one.
    pub(super) obstacle: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ObservedStep {
    /// The batches that the program has read, in all processes or shards.
    pub(super) batches: Vec<Vec<Sample>>,
    /// The number of them that were replaced by batches of the first stock run.
    pub(super) num_replaced: usize,
    /// The loss of each batch, if the framework's losses can be compared.
    pub(super) losses: Vec<f64>,
    pub(super) tensors: Vec<TensorUpdate>,
    pub(super) has_low_precision: bool,
    /// Only an adapted run knows this.
    pub(super) ends_epoch: bool,
}

/// The fingerprint of a sample.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(in super::super) struct Sample {
    /// This covers the shapes, and the values that are not floating-point numbers.
    pub(super) checksum: u32,
    /// A random projection of the floating-point numbers.
    pub(super) projection: f64,
    /// The sum of their squares.
    pub(super) squares: f64,
}

/// An optimizer's step for one parameter, as sketches that roughly preserve distances.
#[derive(Clone, Debug, Deserialize)]
pub(in super::super) struct TensorUpdate {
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
pub(in super::super) struct Data {
    pub(super) variation: Option<Variation>,
    /// Whether the sizes of the batches depend on random numbers.
    pub(super) has_random_sizes: bool,
    /// The dataset's item 0 with a fixed seed. It is empty if that does not determine the item.
    pub(super) first_item: Vec<Sample>,
}

/// A reason that an adapted program may read other samples than the stock one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in super::super) enum Variation {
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
pub(in super::super) enum Observation {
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

impl Observed {
    pub(super) fn new(recording: Recording) -> Self {
        let mut observed = Self::default();
        for observation in recording.observations {
            observed.add(observation);
        }
        for (number, step) in &mut observed.steps {
            step.ends_epoch = recording.steps.get(number).is_some_and(|it| it.ends_epoch);
        }
        observed
    }

    pub(super) fn variation(&self) -> Option<Variation> {
        self.data.iter().find_map(|data| data.variation)
    }

    fn add(&mut self, observation: Observation) {
        match observation {
            Observation::Batch {
                step,
                samples,
                is_replaced,
            } => {
                let step = self.steps.entry(step).or_default();
                step.batches.push(samples);
                step.num_replaced += usize::from(is_replaced);
            }
            Observation::Loss { step, value } => {
                self.steps.entry(step).or_default().losses.push(value);
            }
            Observation::Update {
                step,
                tensors,
                has_low_precision,
            } => {
                let step = self.steps.entry(step).or_default();
                step.tensors.extend(tensors);
                step.has_low_precision |= has_low_precision;
            }
            Observation::Data(data) => self.data.push(data),
            Observation::Obstacle { reason } => self.obstacle = Some(reason),
        }
    }
}

impl ObservedStep {
    pub(super) fn samples(&self) -> Vec<Sample> {
        self.batches.concat()
    }
}
