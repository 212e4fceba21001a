//! A copy of the training state at a step boundary ([`Snapshot`]), and its position in the run ([`Head`]).

use std::collections::BTreeMap;

use muster_cluster::Step;
use muster_data::table::Facts;

use crate::arena::Layout;
use crate::best::Score;
use crate::checkpoint::Card;
use crate::optimizer::State;
use crate::{segments, trace};

const _: () = assert!(
    cfg!(target_endian = "little"),
    "hashes and checkpoint files hold little-endian values as they lie in memory"
);

/// Parameters, buffers and optimizer state after `step()` updates, or some of them.
#[derive(Debug, PartialEq)]
pub struct Snapshot {
    pub(crate) step: Step,
    pub(crate) trace: [u8; 32],
    pub(crate) layout: Layout,
    /// `None` where only the optimizer's state was copied.
    pub(crate) arena: Option<Vec<f32>>,
    /// Of a divided model instead: the parameters of the segments that were copied, and the hash of all.
    pub(crate) divided: BTreeMap<u32, Vec<f32>>,
    pub(crate) arena_hash: Option<String>,
    pub(crate) optimizer: State,
    /// The names of classes, and the means and deviations of features: new samples must be read with
    /// them before the model can use them.
    pub(crate) facts: Facts,
    pub(crate) card: Option<Card>,
    /// The best evaluation before this step, with its parameters in the segments that were copied.
    pub(crate) best: Option<(Score, BTreeMap<u32, Vec<f32>>)>,
}

impl Snapshot {
    /// A state that is all in one vector; `None` where only its place is wanted.
    #[must_use]
    pub fn of_arena(head: Head, layout: Layout, arena: Option<Vec<f32>>) -> Self {
        let segments = segments::all().map(|segment| (segment, Vec::new()));
        Self {
            step: head.step,
            trace: head.trace,
            layout,
            arena,
            divided: BTreeMap::new(),
            arena_hash: None,
            optimizer: State {
                vectors: &[],
                segments: segments.collect(),
            },
            facts: Facts::default(),
            card: None,
            best: None,
        }
    }

    /// Of a divided model, with the hash that its ranks have found for all parameters.
    #[must_use]
    pub fn with_arena_hash(self, arena_hash: Option<String>) -> Self {
        Self { arena_hash, ..self }
    }

    /// The number of updates that led to it.
    #[must_use]
    pub fn step(&self) -> Step {
        self.step
    }

    /// The running hash of the samples that were read, in hex.
    #[must_use]
    pub fn trace(&self) -> String {
        hex(self.trace)
    }

    /// BLAKE3 of the arena, in hex; `None` where it was not copied.
    #[must_use]
    pub fn arena_hash(&self) -> Option<String> {
        self.arena
            .as_deref()
            .map(arena_hash)
            .or_else(|| self.arena_hash.clone())
    }

    /// The optimizer's state, as far as it was copied.
    #[must_use]
    pub fn optimizer(&self) -> &State {
        &self.optimizer
    }
}

/// The step and the trace of a state, without its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The number of updates that led to it.
    pub step: Step,
    /// The running hash of the samples that were read.
    pub trace: [u8; 32],
    /// The best evaluation before this step, where the job keeps its parameters.
    pub best: Option<Score>,
}

impl Head {
    /// The state of a job that has made no step.
    #[must_use]
    pub fn start() -> Self {
        Self {
            step: Step(0),
            trace: trace::start(),
            best: None,
        }
    }

    /// The state behind the next step, which has read the samples of these digests, by shard.
    #[must_use]
    pub fn next(&self, digests: impl IntoIterator<Item = [u8; 32]>) -> Self {
        Self {
            step: self.step.next(),
            trace: trace::after_step(self.trace, self.step, digests),
            best: self.best,
        }
    }

    /// The running hash of the samples that were read, in hex.
    #[must_use]
    pub fn trace(&self) -> String {
        hex(self.trace)
    }
}

/// 32 bytes in hex.
pub(crate) fn hex(bytes: [u8; 32]) -> String {
    blake3::Hash::from(bytes).to_hex().to_string()
}

/// BLAKE3 over the little-endian values of an arena, in hex.
pub(crate) fn arena_hash(values: &[f32]) -> String {
    blake3::hash(bytemuck::cast_slice(values))
        .to_hex()
        .to_string()
}
