//! A copy of the state at one step boundary, to be written while the steps go on; and the way back, from the files of a
//! checkpoint.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::Trainer;
use super::parameters::Kept;
use crate::checkpoint::{Card, CheckpointError, Files, Reader};
use crate::optimizer::State;
use crate::segments;
use crate::snapshot::Snapshot;
use crate::vector::DeviceError;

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
