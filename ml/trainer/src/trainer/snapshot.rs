//! Takes snapshots of a trainer for asynchronous checkpointing, and restores a trainer from
//! checkpoint files.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use muster_data::table::TableStats;

use super::Trainer;
use super::parameters::Storage;
use crate::SharedValues;
use crate::Snapshot;
use crate::checkpoint::{self, CheckpointError, Files, ModelCard, Reader, StoredTableStats};
use crate::optimizer::State;
use crate::segments;
use crate::vector::DeviceError;

impl Trainer {
    /// Captures the state, so that it can be written to files while training continues. Optimizer
    /// state on the host is shared until the next update, and everything else is copied.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn snapshot(&self) -> Result<Snapshot, DeviceError> {
        self.partial_snapshot(true, &segments::all().collect())
    }

    /// Captures each optimizer state segment that is in `requested` and is held by this rank. Also
    /// copies the parameter buffer if `with_parameters` is set. Segments of a partitioned model
    /// include their parameters.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn partial_snapshot(
        &self,
        with_parameters: bool,
        requested: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError> {
        let mut local_segments = self.optimizer.segment_indices();
        local_segments.retain(|segment| requested.contains(segment));
        let mut segments = BTreeMap::new();
        let mut partitioned = BTreeMap::new();
        for segment in local_segments {
            if let Storage::Partitioned(_) = self.flat_params {
                partitioned.insert(segment, self.parameters(segment)?.into_owned());
            }
            if let Some(values) = self.optimizer.shared_segment(segment)? {
                segments.insert(segment, values);
            }
        }
        let flat_params = if with_parameters {
            Some(self.flat_params.full()?.host()?)
        } else {
            None
        };
        let best = self
            .evaluations
            .parameters
            .iter()
            .filter(|(segment, _)| requested.contains(segment));
        let best = best.map(|(segment, values)| (*segment, values.clone()));
        let card = self.card.clone().map(|card| ModelCard {
            step: self.step.0,
            metrics: self.score(),
            best: self.best_status().best,
            ..card
        });
        let TableStats {
            classes,
            targets,
            means,
            deviations,
        } = self.dataset.table_stats().clone();
        Ok(Snapshot {
            best: self.evaluations.best.map(|score| (score, best.collect())),
            card: card.as_ref().map(ModelCard::to_json),
            step: self.step,
            trace: self.trace,
            skips: self.saved_skips(),
            layout: self.layout.clone(),
            flat_params: flat_params.map(Cow::into_owned).map(SharedValues::new),
            partitioned,
            parameter_hash: None,
            hash_scope: None,
            slices: Vec::new(),
            optimizer: State {
                vector_names: self.optimizer.vector_names(),
                segments,
            },
            table_stats: StoredTableStats {
                classes,
                targets,
                means,
                deviations,
            },
        })
    }

    /// Restores the state from checkpoint `files`, keyed by logical name. Only the optimizer state
    /// segments that this rank holds are read. The files must carry `identity`, the fingerprint of
    /// the job's settings.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid, belongs to a different job, model or
    /// optimizer, or is from a different step than the others. The state is then unchanged.
    pub fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError> {
        let vectors = self.optimizer.vector_names();
        let local_segments = self.optimizer.segment_indices();
        let reader = Reader::new(files, &self.layout, identity)?;
        let best = if self.tracks_best() && reader.progress().best.is_some() {
            reader.best(vectors, &local_segments)?
        } else {
            Vec::new()
        };
        let ranges = match &self.flat_params {
            Storage::Full(_) => Vec::from_iter(std::iter::once(0..self.layout.len())),
            Storage::Partitioned(_) => {
                let segments = local_segments.iter();
                (segments.map(|&segment| self.segment_layout.range(segment))).collect()
            }
        };
        let parameters = ranges.into_iter().map(|range| reader.parameters(range));
        let mut located = parameters.collect::<Result<Vec<_>, _>>()?;
        let num_parameter_vectors = located.len();
        located.extend(reader.segments(vectors, &local_segments)?);
        located.extend(best);
        // One call loads everything, so that no file is downloaded twice.
        let mut parameters = checkpoint::load(files, &located)?;
        let mut state = parameters.split_off(num_parameter_vectors);
        let best = state.split_off(local_segments.len());
        let by_segment = |vectors: Vec<Vec<f32>>| local_segments.iter().copied().zip(vectors);
        match &mut self.flat_params {
            Storage::Full(flat_params) => flat_params.set(parameters.swap_remove(0)),
            Storage::Partitioned(segments) => *segments = by_segment(parameters).collect(),
        }
        self.optimizer
            .insert_segments(by_segment(state).collect::<Vec<_>>());
        self.evaluations.parameters = by_segment(best).collect();
        self.set_progress(reader.progress());
        Ok(())
    }
}
