//! The records that `_muster_startup.observer` wrote in one run.

use std::collections::BTreeMap;

use crate::commands::train::check::observation::{
    Data, Observation, Sample, TensorUpdate, Variation,
};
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
