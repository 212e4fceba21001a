//! Computes a contribution: the gradient of one shard for the next step.

use std::time::Instant;

use muster_cluster::ShardId;
use muster_data::formats::images::Augmentation;

use super::{Error, Trainer};
use crate::learner::Inputs;
use crate::rng::ShardRng;
use crate::sequential::{self, PartHook, Shard};
use crate::vector::start_pass;
use crate::{Batch, ShardMetadata, Vector, trace};

impl Trainer {
    /// Computes one shard's contribution and writes it to `out`. Returns the shard's metrics and
    /// other metadata. If the parameters are on a device, `out` is replaced by a vector on that
    /// device.
    ///
    /// # Errors
    /// Returns an error if the shard does not exist, `out` does not have one value per parameter,
    /// or the model rejects the samples.
    pub fn contribute(&mut self, shard: ShardId, out: &mut Vector) -> Result<ShardMetadata, Error> {
        self.contribute_with_hook(shard, out, &mut |_, _| {})
    }

    /// Like [`Self::contribute`], but passes parts of the gradient to `on_gradient` as soon as they
    /// are complete. The hook is called only for a [`sequential::SequentialModel`] that runs on the
    /// host.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::contribute`].
    pub fn contribute_with_hook(
        &mut self,
        shard: ShardId,
        out: &mut Vector,
        on_gradient: PartHook<'_>,
    ) -> Result<ShardMetadata, Error> {
        let (ids, batch, rng) = self.read_shard(shard)?;
        if !self.is_on_device() {
            self.check_len(out.len())?;
        }
        let flat_params = self.flat_params.full_mut()?;
        let metrics = if let (None, Vector::Host(out)) = (self.learner.device(), &mut *out) {
            let batch = &batch;
            let rng = &rng;
            match self.learner.as_sequential() {
                Some(model) => flat_params.as_tensor(|flat_params| {
                    sequential::contribute(
                        model,
                        flat_params,
                        Shard { batch, rng },
                        out,
                        on_gradient,
                    )
                }),
                None => self.learner.contribute(flat_params, batch, rng, out),
            }
        } else {
            if let Some(device) = self.learner.device() {
                start_pass(&device);
            }
            let learner = &mut self.learner;
            let vector = learner.contribute_on_device(flat_params, &batch, &rng);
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
        let (squares, not_finite) = self.scan(out)?;
        Ok(ShardMetadata {
            shard,
            metrics: metrics.into(),
            digest: trace::shard_digest(&self.dataset, &ids),
            not_finite,
            payload: squares.encode(),
        })
    }

    /// Returns the names and positions of the tensors in the parameters and in a contribution.
    #[must_use]
    pub fn layout(&self) -> &crate::Layout {
        &self.layout
    }

    /// Returns a shard's batch in the next step, after data augmentation.
    ///
    /// # Errors
    /// Returns an error if the shard does not exist.
    pub fn batch(&mut self, shard: ShardId) -> Result<Batch, Error> {
        self.read_shard(shard).map(|(_, batch, _)| batch)
    }

    /// Reads a shard of the next step. Returns its sample ids, its batch after data augmentation,
    /// and its random number generator.
    pub(super) fn read_shard(
        &mut self,
        shard: ShardId,
    ) -> Result<(Vec<u64>, Batch, ShardRng), Error> {
        if shard.0 >= self.num_shards {
            return Err(Error::NoSuchShard {
                shard,
                num_shards: self.num_shards,
            });
        }
        let start = Instant::now();
        let ids = self.order.ids(self.step.0, shard);
        let mut batch = self.dataset.batch(&ids);
        let rng = ShardRng::new(self.seed, self.step.0, shard.0);
        if let Some(augmentation) = self.augmentation
            && let Inputs::Features(images) = &mut batch.inputs
            && let Ok(shape) = batch.shape[..].try_into()
        {
            let mut draws = vec![0.0; ids.len() * Augmentation::DRAWS_PER_IMAGE];
            rng.stream("data.augmentation").uniform(&mut draws);
            augmentation.apply(shape, images, &draws);
        }
        self.read_time += start.elapsed();
        Ok((ids, batch, rng))
    }
}
