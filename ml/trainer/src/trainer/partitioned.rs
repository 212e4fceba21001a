//! Training with a partitioned model. A trainer holds, in host memory, only the parameters of the
//! segments whose optimizer state it holds. The model is computed section by section
//! ([`crate::passage`]), with parameters that the ranks exchange.

use super::parameters::Storage;
use super::{Error, StepReport, Trainer};
use crate::chain::Chain;
use crate::finite::NotFinite;
use crate::learner::{Batch, Learner};
use crate::notes::ShardNote;
use crate::passage::ShardSamples;
use crate::sums::SegmentSums;
use crate::vector::DeviceError;
use muster_cluster::ShardId;

impl Trainer {
    /// Returns the model as a chain of sections.
    ///
    /// # Errors
    /// Returns an error if the model cannot be partitioned.
    pub fn chain(&self) -> Result<&dyn Chain, Error> {
        chain_of(&*self.learner)
    }

    /// Initializes a job that has no checkpoint. Loads the saved model that the job starts from, if
    /// any. For a partitioned model, also initializes the remaining parameters of the segments
    /// held.
    ///
    /// # Errors
    /// Returns [`Error::Incompatible`] if a value is not finite or the saved model cannot be read.
    pub fn begin(&mut self) -> Result<(), Error> {
        let saved = self.learner.chain().map_or(Ok(None), Chain::saved_values);
        let saved = saved.map_err(|error| Error::Incompatible(error.0))?;
        let segments = match (&mut self.arena, &saved) {
            (Storage::Partitioned(segments), _) => segments,
            (Storage::Whole(_), None) => return Ok(()),
            (Storage::Whole(arena), Some(saved)) => {
                let mut values = arena.host()?.into_owned();
                for entry in self.layout.entries() {
                    saved(entry, &mut values[entry.range()]);
                }
                arena.set(values);
                return Ok(());
            }
        };
        let chain = chain_of(&*self.learner)?;
        for segment in self.optimizer.kept() {
            let len = self.cut.range(segment).len();
            segments.insert(segment, vec![0.0; len]);
            self.optimizer.take(vec![(
                segment,
                vec![0.0; self.optimizer.vectors().len() * len],
            )]);
        }
        for entry in self.layout.entries() {
            let range = entry.range();
            let inside = |segment: u32| {
                let own = self.cut.range(segment);
                (
                    own.start,
                    own.start.max(range.start)..own.end.min(range.end),
                )
            };
            if segments.keys().all(|segment| inside(*segment).1.is_empty()) {
                continue;
            }
            let mut values = vec![0.0; entry.len()];
            chain.first_values(entry, self.seed, &mut values);
            if let Some(saved) = &saved {
                saved(entry, &mut values);
            }
            if let Some(found) = NotFinite::find(&values) {
                let at = found.at + range.start as u64;
                let what = NotFinite { at, ..found }.describe(&self.layout);
                let what = format!("the model's initial values are not finite: {what}");
                return Err(Error::Incompatible(what));
            }
            for (segment, parameters) in &mut *segments {
                let (start, inside) = inside(*segment);
                if !inside.is_empty() {
                    parameters[inside.start - start..inside.end - start].copy_from_slice(
                        &values[inside.start - range.start..inside.end - range.start],
                    );
                }
            }
        }
        Ok(())
    }

    /// Reads the inputs for a logical shard's contribution to the next step.
    ///
    /// # Errors
    /// Returns an error if the shard does not exist.
    pub fn samples(&mut self, shard: ShardId) -> Result<ShardSamples, Error> {
        let (ids, batch, rng) = self.read(shard)?;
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
        notes: &[ShardNote],
    ) -> Result<StepReport, Error> {
        let is_present = |segment: &u32| sums.segments.contains_key(segment);
        if !self.optimizer.kept().iter().all(is_present) {
            let what = "the gradient sum is missing for a segment that this rank holds".to_owned();
            return Err(Error::Device(DeviceError(what)));
        }
        self.run_step(sums.facts, notes, |trainer, norm, learning_rate| {
            trainer.update_segments(sums, norm, learning_rate)
        })
    }
}

fn chain_of(learner: &dyn Learner) -> Result<&dyn Chain, Error> {
    let whole = "this model cannot be partitioned: set workers.partition = \"whole\"";
    let unfit = || Error::Incompatible(whole.to_owned());
    learner.chain().ok_or_else(unfit)
}
