//! Takes snapshots of a trainer for asynchronous checkpointing, and restores a trainer from
//! checkpoint files.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::Trainer;
use super::parameters::Storage;
use crate::checkpoint::{Card, CheckpointError, Files, Reader};
use crate::optimizer::State;
use crate::segments;
use crate::snapshot::Snapshot;
use crate::vector::DeviceError;

impl Trainer {
    /// Copies the state, so that it can be written to files while training continues.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn snapshot(&self) -> Result<Snapshot, DeviceError> {
        self.snapshot_of(true, &segments::all().collect())
    }

    /// Copies the optimizer state segments in `wanted` that this rank holds, and the arena if
    /// `with_parameters` is set. Segments of a partitioned model include their parameters.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn snapshot_of(
        &self,
        with_parameters: bool,
        wanted: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError> {
        let mut kept = self.optimizer.kept();
        kept.retain(|segment| wanted.contains(segment));
        let (mut segments, mut partitioned) = (BTreeMap::new(), BTreeMap::new());
        for segment in kept {
            if let Storage::Partitioned(_) = self.arena {
                partitioned.insert(segment, self.parameters(segment)?.into_owned());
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
            partitioned,
            arena_hash: None,
            optimizer: State {
                vectors: self.optimizer.vectors(),
                segments,
            },
            facts: self.dataset.facts().clone(),
        })
    }

    /// Restores the state from checkpoint `files`, keyed by logical name. Only the optimizer state
    /// segments that this rank holds are read. The files must belong to the job with the digest
    /// `identity`.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid, belongs to a different job, model or
    /// optimizer, or is from a different step than the others. The state is then unchanged.
    pub fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError> {
        let (vectors, kept) = (self.optimizer.vectors(), self.optimizer.kept());
        let reader = Reader::new(files, &self.layout, identity)?;
        let best = match self.keeps_evaluations() && reader.head().best.is_some() {
            true => reader.best(vectors, &kept)?,
            false => Vec::new(),
        };
        let state = match &mut self.arena {
            Storage::Whole(arena) => {
                let parameters = reader.parameters(0..self.layout.len())?;
                let state = reader.segments(vectors, &kept)?;
                arena.set(parameters);
                state
            }
            Storage::Partitioned(segments) => {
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
        self.set_head(reader.head());
        Ok(())
    }
}

/// Returns the elements `range` of the concatenation of `parts`.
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
