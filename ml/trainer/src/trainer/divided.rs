//! A state whose parameters are divided: a trainer keeps those of the segments whose optimizer's state it keeps, on the
//! host. The model is computed section by section ([`crate::passage`]), with parameters that ranks give each other.

use super::parameters::Kept;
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
    /// The model as a chain of sections.
    ///
    /// # Errors
    /// Where it cannot be cut.
    pub fn chain(&self) -> Result<&dyn Chain, Error> {
        chain_of(&*self.learner)
    }

    /// Gives a job that has no checkpoint the values of the saved model that it starts from, and draws the others of the
    /// segments that are kept, where parameters are divided.
    ///
    /// # Errors
    /// [`Error::Unfit`], where a value is no number, or the saved model cannot be read.
    pub fn begin(&mut self) -> Result<(), Error> {
        let saved = self.learner.chain().map_or(Ok(None), Chain::saved_values);
        let saved = saved.map_err(|error| Error::Unfit(error.0))?;
        let segments = match (&mut self.arena, &saved) {
            (Kept::Divided(segments), _) => segments,
            (Kept::Whole(_), None) => return Ok(()),
            (Kept::Whole(arena), Some(saved)) => {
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
                return Err(Error::Unfit(what));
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

    /// What the contribution of a logical shard to the next step begins with.
    ///
    /// # Errors
    /// When there is no such shard.
    pub fn samples(&mut self, shard: ShardId) -> Result<ShardSamples, Error> {
        let (ids, batch, rng) = self.read(shard)?;
        Ok(ShardSamples {
            shard,
            batch,
            rng,
            digest: crate::trace::shard_digest(&self.dataset, &ids),
        })
    }

    /// The samples of a chunk of an evaluation.
    ///
    /// # Errors
    /// When there is no such chunk.
    pub fn heldout(&self, chunk: u32) -> Result<Batch, Error> {
        self.chunk(chunk)
    }

    /// [`Self::apply`] where parameters are divided: updates the segments that are kept.
    ///
    /// # Errors
    /// As there, and where a segment is kept whose sum is not here.
    pub fn apply_sums(
        &mut self,
        sums: &SegmentSums,
        notes: &[ShardNote],
    ) -> Result<StepReport, Error> {
        let is_there = |segment: &u32| sums.segments.contains_key(segment);
        if !self.optimizer.kept().iter().all(is_there) {
            let what = "a segment is kept whose sum is not here".to_owned();
            return Err(Error::Device(DeviceError(what)));
        }
        self.make_step(sums.facts, notes, |trainer, norm, learning_rate| {
            trainer.update_segments(sums, norm, learning_rate)
        })
    }
}

fn chain_of(learner: &dyn Learner) -> Result<&dyn Chain, Error> {
    let whole = "this model cannot be divided: write workers.partition = \"whole\"";
    let unfit = || Error::Unfit(whole.to_owned());
    learner.chain().ok_or_else(unfit)
}
