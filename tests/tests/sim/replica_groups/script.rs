//! The simulated training script: its schedule, its arithmetic, its files, and its results in an
//! undisturbed run. The model is a few integers, which a group of any size can divide.

use std::collections::BTreeMap;

use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};

use crate::rng::mix;

pub(super) const NUM_PARAMETERS: u64 = 12;

/// Some of the parameters, or their gradients, by index.
pub(super) type Values = BTreeMap<u64, u64>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Script {
    pub(super) num_shards: u32,
    pub(super) last_step: u64,
    /// Whether only the last member of a group knows the last step, and calls `run.stop()` in it.
    pub(super) stops_early: bool,
    pub(super) evaluate_every: Option<u64>,
    /// The number of different orders of summation that groups report. They change no result.
    pub(super) num_orders: u64,
    pub(super) allows_any_order: bool,
}

impl Script {
    pub(crate) fn evaluates_after(self, step: u64) -> bool {
        self.wants_evaluation(step, step == self.last_step)
    }

    pub(super) fn wants_evaluation(self, step: u64, has_ended: bool) -> bool {
        let is_due = |every: u64| has_ended || step > 0 && step.is_multiple_of(every);
        self.evaluate_every.is_some_and(is_due)
    }

    /// Returns all parameters of an undisturbed run after `step` steps.
    pub(super) fn parameters(self, step: u64) -> Values {
        let advance = |value, _| update(value, gradient(value, 0..self.num_shards));
        (0..NUM_PARAMETERS)
            .map(|index| (index, (0..step).fold(mix(index), advance)))
            .collect()
    }

    /// Returns the hashes of the parameters, the optimizer state and the samples after `step` steps.
    pub(crate) fn hashes(self, step: u64) -> [String; 3] {
        let sums = hash_terms(&self.parameters(step));
        let [parameters, optimizer] = sums.map(|sum| blake3::hash(&sum.to_le_bytes()));
        let digests = [*optimizer.as_bytes(); NUM_SEGMENTS as usize];
        [
            parameters.to_string(),
            optimizer_hash(&digests),
            trace(step),
        ]
    }
}

pub(super) fn gradient(parameter: u64, shards: impl Iterator<Item = u32>) -> u64 {
    shards
        .map(|shard| mix(parameter ^ u64::from(shard)))
        .fold(0, u64::wrapping_add)
}

pub(super) fn update(parameter: u64, gradient: u64) -> u64 {
    mix(parameter ^ gradient)
}

pub(super) fn hash_terms(parameters: &Values) -> [u64; 2] {
    [1, 2].map(|salt: u64| {
        let terms = parameters.values().map(|value| mix(value ^ salt));
        terms.fold(0, u64::wrapping_add)
    })
}

pub(super) fn trace(step: u64) -> String {
    format!("{:064x}", mix(step))
}

/// One member's state or mean gradient.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    pub(super) step: u64,
    pub(super) is_evaluated: bool,
    pub(super) has_stopped: bool,
    /// One bit for each accepted order of summation.
    pub(super) accepted_orders: u64,
    pub(super) values: Values,
}

impl State {
    pub(super) fn encode(&self) -> Vec<u8> {
        let header = [
            self.step,
            self.is_evaluated.into(),
            self.has_stopped.into(),
            self.accepted_orders,
            self.values.len() as u64,
        ];
        let values = self
            .values
            .iter()
            .flat_map(|(index, value)| [*index, *value]);
        header
            .into_iter()
            .chain(values)
            .flat_map(u64::to_le_bytes)
            .collect()
    }

    /// Reads a file, which may be longer than its content.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut words = bytes
            .as_chunks()
            .0
            .iter()
            .map(|word| u64::from_le_bytes(*word));
        Some(Self {
            step: words.next()?,
            is_evaluated: words.next()? == 1,
            has_stopped: words.next()? == 1,
            accepted_orders: words.next()?,
            values: (0..words.next()?)
                .map(|_| words.next().zip(words.next()))
                .collect::<Option<Values>>()?,
        })
    }
}
