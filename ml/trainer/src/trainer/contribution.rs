//! The contribution of one shard to the next step.

use std::time::Instant;

use muster_cluster::ShardId;

use super::{Error, Trainer};
use crate::chain::{self, Shard, TellPart};
use crate::rng::ShardRng;
use crate::{Batch, ShardNote, Vector, trace};

impl Trainer {
    /// Computes the contribution of one logical shard to the next step, and writes it into `out`.
    /// Where the arena is on a device, `out` is replaced by a vector on that device.
    ///
    /// # Errors
    /// When there is no such shard, `out` is not as long as the arena, or the learner refuses the
    /// samples.
    pub fn contribute(&mut self, shard: ShardId, out: &mut Vector) -> Result<ShardNote, Error> {
        self.contribute_telling(shard, out, &mut |_, _| {})
    }

    /// [`Self::contribute`]; a chain on the host tells parts of the contribution as they become whole.
    ///
    /// # Errors
    /// As there.
    pub fn contribute_telling(
        &mut self,
        shard: ShardId,
        out: &mut Vector,
        tell: TellPart<'_>,
    ) -> Result<ShardNote, Error> {
        let (ids, batch, rng) = self.read(shard)?;
        if !self.is_on_device() {
            self.check_len(out.len())?;
        }
        let arena = self.arena.whole_mut()?;
        let metrics = if let (None, Vector::Host(out)) = (self.learner.device(), &mut *out) {
            let (batch, rng) = (&batch, &rng);
            match self.learner.chain() {
                Some(chain) => arena.as_tensor(|arena| {
                    chain::contribute(chain, arena, Shard { batch, rng }, out, tell)
                }),
                None => self.learner.contribute(arena, batch, rng, out),
            }
        } else {
            let learner = &mut self.learner;
            let vector = learner.contribute_on_device(arena, &batch, &rng);
            vector.map(|(vector, metrics)| {
                *out = Vector::Device(vector);
                metrics
            })
        };
        let metrics = metrics.map_err(|source| Error::Learner {
            step: self.step,
            shard,
            source,
        })?;
        self.check_len(out.len())?;
        Ok(ShardNote {
            shard,
            metrics,
            digest: trace::shard_digest(&self.dataset, &ids),
            not_finite: self.not_finite(out)?,
        })
    }

    /// Reads a shard of the next step: the numbers of its samples, these, and its random numbers.
    pub(super) fn read(&mut self, shard: ShardId) -> Result<(Vec<u64>, Batch, ShardRng), Error> {
        if shard.0 >= self.num_shards {
            return Err(Error::NoSuchShard {
                shard,
                num_shards: self.num_shards,
            });
        }
        let begun = Instant::now();
        let ids = self.order.ids(self.step.0, shard);
        let batch = self.dataset.batch(&ids);
        self.reading += begun.elapsed();
        let rng = ShardRng::new(self.seed, self.step.0, shard.0);
        Ok((ids, batch, rng))
    }
}
