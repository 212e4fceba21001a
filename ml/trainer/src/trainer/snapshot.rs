//! A copy of the state at one step boundary, to be written while the steps go on; and the way back, from the files of a
//! checkpoint.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use muster_cluster::Step;
use muster_data::table::Facts;

use super::Trainer;
use super::divided::Kept;
use crate::arena::Layout;
use crate::best::Score;
use crate::checkpoint::{Card, CheckpointError, Files, Reader};
use crate::optimizer::State;
use crate::vector::DeviceError;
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

impl Trainer {
    /// A copy of the state, which can be written to files while the steps go on.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn snapshot(&self) -> Result<Snapshot, DeviceError> {
        self.snapshot_of(true, &segments::all().collect())
    }

    /// A copy of the parameters, if they are wanted, and of these segments of the optimizer's state,
    /// as far as they are kept here; those of a divided model come with their parameters.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn snapshot_of(
        &self,
        with_parameters: bool,
        wanted: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError> {
        let mut kept = self.optimizer.kept();
        kept.retain(|segment| wanted.contains(segment));
        let (mut segments, mut divided) = (BTreeMap::new(), BTreeMap::new());
        for segment in kept {
            if let Kept::Divided(_) = self.arena {
                divided.insert(segment, self.parameters(segment)?.into_owned());
            }
            if let Some(values) = self.optimizer.segment(segment)? {
                segments.insert(segment, values.into_owned());
            }
        }
        let arena = match with_parameters {
            true => Some(self.arena.whole()?.host()?),
            false => None,
        };
        let best = self
            .evaluations
            .parameters
            .iter()
            .filter(|(segment, _)| wanted.contains(segment));
        let best = best.map(|(segment, values)| (*segment, values.clone()));
        Ok(Snapshot {
            best: self.evaluations.best.map(|score| (score, best.collect())),
            card: self.card.clone().map(|card| Card {
                step: self.step.0,
                metrics: self.score(),
                best: self.standing().best,
                ..card
            }),
            step: self.step,
            trace: self.trace,
            layout: self.layout.clone(),
            arena: arena.map(Cow::into_owned),
            divided,
            arena_hash: None,
            optimizer: State {
                vectors: self.optimizer.vectors(),
                segments,
            },
            facts: self.dataset.facts().clone(),
        })
    }

    /// Takes over the state that the files of a checkpoint hold; `files` has them by their logical
    /// names. Of the optimizer's state only the segments that are kept here are read. `identity` is
    /// the digest of the job to which the files must belong.
    ///
    /// # Errors
    /// When a file is not one of ours, or not of this job, model, optimizer, or not of the same
    /// step as the others, or when one is missing; nothing was changed then.
    pub fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError> {
        let (vectors, kept) = (self.optimizer.vectors(), self.optimizer.kept());
        let reader = Reader::new(files, &self.layout, identity)?;
        let best = match self.keeps_evaluations() && reader.head().best.is_some() {
            true => reader.best(vectors, &kept)?,
            false => Vec::new(),
        };
        let state = match &mut self.arena {
            Kept::Whole(arena) => {
                let parameters = reader.parameters(0..self.layout.len())?;
                let state = reader.segments(vectors, &kept)?;
                arena.set(parameters);
                state
            }
            Kept::Divided(segments) => {
                let state = reader.segments(vectors, &kept)?;
                let read = |&segment| Ok((segment, reader.parameters(self.cut.range(segment))?));
                *segments = kept
                    .iter()
                    .map(read)
                    .collect::<Result<_, CheckpointError>>()?;
                state
            }
        };
        self.optimizer.take(state);
        self.evaluations.parameters = best.into_iter().collect();
        self.go_to(reader.head());
        Ok(())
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

/// The elements `range` of some vectors that lie one after the other.
pub(super) fn slice<'a>(parts: impl Iterator<Item = &'a [f32]>, range: Range<usize>) -> Vec<f32> {
    let mut values = Vec::with_capacity(range.len());
    let mut start = 0;
    for part in parts {
        let end = start + part.len();
        let (from, to) = (range.start.clamp(start, end), range.end.clamp(start, end));
        values.extend_from_slice(&part[from - start..to - start]);
        start = end;
    }
    values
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
