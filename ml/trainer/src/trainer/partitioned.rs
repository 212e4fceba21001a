//! Training with a partitioned model. Each trainer holds the parameters and optimizer state of only
//! some segments, in host memory.
//!
//! The model is computed one section (an indivisible group of layers) at a time, and ranks exchange
//! the parameters that each section needs. See [`crate::shard_pass`].

use super::parameters::Storage;
use super::{Error, StepReport, Trainer};
use crate::finite::NotFinite;
use crate::learner::{Batch, Learner};
use crate::metadata::ShardMetadata;
use crate::sequential::SequentialModel;
use crate::shard_pass::ShardSamples;
use crate::sums::SegmentSums;
use crate::vector::DeviceError;
use muster_cluster::ShardId;

impl Trainer {
    /// Returns the model as a sequence of sections.
    ///
    /// # Errors
    /// Returns an error if the model cannot be partitioned.
    pub fn as_sequential(&self) -> Result<&dyn SequentialModel, Error> {
        as_sequential(&*self.learner)
    }

    /// Initializes a job that has no checkpoint. Loads the saved model that the job starts from, if
    /// any. For a partitioned model, also initializes the remaining parameters of this rank's
    /// segments.
    ///
    /// # Errors
    /// Returns [`Error::Incompatible`] if a value is not finite or the saved model cannot be read.
    pub fn begin(&mut self) -> Result<(), Error> {
        let load_pretrained = self
            .learner
            .as_sequential()
            .map_or(Ok(None), SequentialModel::saved_values);
        let load_pretrained = load_pretrained.map_err(|error| Error::Incompatible(error.0))?;
        let segments = match (&mut self.flat_params, &load_pretrained) {
            (Storage::Partitioned(segments), _) => segments,
            (Storage::Full(_), None) => return Ok(()),
            (Storage::Full(flat_params), Some(load_pretrained)) => {
                let mut values = flat_params.host()?.into_owned();
                for entry in self.layout.entries() {
                    load_pretrained(entry, &mut values[entry.range()]);
                }
                flat_params.set(values);
                return Ok(());
            }
        };
        let model = as_sequential(&*self.learner)?;
        for segment in self.optimizer.segment_indices() {
            let len = self.segment_layout.range(segment).len();
            segments.insert(segment, vec![0.0; len]);
            self.optimizer.insert_segments(vec![(
                segment,
                vec![0.0; self.optimizer.vector_names().len() * len],
            )]);
        }
        for entry in self.layout.entries() {
            let range = entry.range();
            let overlap_with = |segment: u32| {
                let segment_range = self.segment_layout.range(segment);
                (
                    segment_range.start,
                    segment_range.start.max(range.start)..segment_range.end.min(range.end),
                )
            };
            if segments
                .keys()
                .all(|segment| overlap_with(*segment).1.is_empty())
            {
                continue;
            }
            let mut values = vec![0.0; entry.len()];
            model.first_values(entry, self.seed, &mut values);
            if let Some(load_pretrained) = &load_pretrained {
                load_pretrained(entry, &mut values);
            }
            if let Some(found) = NotFinite::find(&values) {
                let index = found.index + range.start as u64;
                let description = NotFinite { index, ..found }.describe(&self.layout);
                let message = format!("the model's initial values are not finite: {description}");
                return Err(Error::Incompatible(message));
            }
            for (segment, parameters) in &mut *segments {
                let (start, overlap) = overlap_with(*segment);
                if !overlap.is_empty() {
                    parameters[overlap.start - start..overlap.end - start].copy_from_slice(
                        &values[overlap.start - range.start..overlap.end - range.start],
                    );
                }
            }
        }
        Ok(())
    }

    /// Reads the inputs of one shard for the next step.
    ///
    /// # Errors
    /// Returns an error if the shard does not exist.
    pub fn samples(&mut self, shard: ShardId) -> Result<ShardSamples, Error> {
        let (ids, batch, rng) = self.read_shard(shard)?;
        Ok(ShardSamples {
            shard,
            batch,
            rng,
            digest: crate::trace::shard_digest(&self.dataset, &ids),
        })
    }

    /// Returns the samples of a validation chunk.
    ///
    /// # Errors
    /// Returns an error if the chunk does not exist.
    pub fn validation_chunk(&self, chunk: u32) -> Result<Batch, Error> {
        self.chunk(chunk)
    }

    /// Like [`Self::apply`], for a partitioned model. Updates the segments that this rank holds.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::apply`], or an error if `sums` is missing one of those
    /// segments.
    pub fn apply_sums(
        &mut self,
        sums: &SegmentSums,
        metadata: &[ShardMetadata],
    ) -> Result<StepReport, Error> {
        let is_present = |segment: &u32| sums.segments.contains_key(segment);
        if !self.optimizer.segment_indices().iter().all(is_present) {
            let message =
                "the gradient sum is missing for a segment that this rank holds".to_owned();
            return Err(Error::Device(DeviceError(message)));
        }
        self.run_step(
            sums.stats,
            sums.checksum,
            metadata,
            |trainer, norm, learning_rate| trainer.update_segments(sums, norm, learning_rate),
        )
    }
}

fn as_sequential(learner: &dyn Learner) -> Result<&dyn SequentialModel, Error> {
    let message = "this model cannot be partitioned: set workers.partition = \"whole\"";
    let error = || Error::Incompatible(message.to_owned());
    learner.as_sequential().ok_or_else(error)
}
