//! Applies a step's parameter update on the host or on a device, and diagnoses non-finite
//! gradients.

use super::parameters::Storage;
use super::{Error, ExtremeInput, Trainer};
use crate::clip;
use crate::digest::Method;
use crate::finite::{NonFiniteCause, NotFinite, VectorStats};
use crate::learner::Inputs;
use crate::metadata::ShardMetadata;
use crate::optimizer::AnyOptimizer;
use crate::spike::squares::Squares;
use crate::sums::SegmentSums;
use crate::vector::{Vector, View};

impl Trainer {
    /// Like [`Self::vector_stats`], and also returns the checksum of `sum`.
    pub(super) fn inspect_sum(
        &self,
        sum: View<'_>,
        divisor: f32,
    ) -> Result<(VectorStats, u64), Error> {
        #[cfg(feature = "cube")]
        if let (View::Device(vector), AnyOptimizer::Device(_)) = (sum, &self.optimizer) {
            let checksum = crate::device::PendingChecksum::start(vector);
            return Ok((self.vector_stats(sum, divisor)?, checksum.read()?));
        }
        let method = Method::for_device(&self.learner.device().unwrap_or_default());
        let mut squares = 0.0_f64;
        let mut not_finite = None;
        let mut checksum = 0_u64;
        // Each block is read from memory once, and then from the cache.
        for (index, block) in sum.host()?.chunks(clip::BLOCK).enumerate() {
            let start = index * clip::BLOCK;
            squares += clip::block_squares(&self.layout, start, block, divisor);
            not_finite = NotFinite::find_in_part(not_finite, start, block);
            checksum = checksum.wrapping_add(method.block_term(start, block));
        }
        let norm = squares.sqrt();
        Ok((VectorStats { norm, not_finite }, checksum))
    }

    /// Computes the norm of `vector / divisor` and finds the first non-finite value in `vector`.
    pub(super) fn vector_stats(
        &self,
        vector: View<'_>,
        divisor: f32,
    ) -> Result<VectorStats, Error> {
        match (vector, &self.optimizer) {
            #[cfg(feature = "cube")]
            (View::Device(vector), AnyOptimizer::Device(optimizer)) => {
                Ok(optimizer.vector_stats(vector, divisor)?)
            }
            _ => {
                let values = vector.host()?;
                Ok(VectorStats {
                    norm: clip::global_norm(&self.layout, &values, divisor),
                    not_finite: NotFinite::find(&values),
                })
            }
        }
    }

    /// Returns the squared norm and the first non-finite value of one shard's gradient.
    pub(super) fn scan(&self, vector: &Vector) -> Result<(Squares, Option<NotFinite>), Error> {
        let Vector::Host(values) = vector else {
            let stats = self.vector_stats(vector.into(), 1.0)?;
            return Ok((Squares::new(stats.norm * stats.norm), stats.not_finite));
        };
        let mut squares = Squares::default();
        let mut not_finite = None;
        for entry in self.layout.entries() {
            not_finite = not_finite.or(squares.scan(entry, &values[entry.range()]));
        }
        Ok((squares, not_finite))
    }

    /// Updates the parameters and optimizer state from `reduced`, the sum of all shards' gradients.
    /// `norm` is the norm of the mean gradient.
    pub(super) fn update(
        &mut self,
        reduced: View<'_>,
        norm: f64,
        learning_rate: f64,
    ) -> Result<(), Error> {
        let num_shards = self.num_shards as f32;
        let factor = self.clip_norm.and_then(|max| clip::factor(norm, max));
        let t = self.update_number();
        match (self.flat_params.full_mut()?, &mut self.optimizer) {
            (Vector::Host(flat_params), AnyOptimizer::Host(optimizer)) => {
                let reduced = reduced.host()?;
                let mut gradient = Vec::new();
                let local_segments: Vec<u32> = optimizer.state().segments.keys().copied().collect();
                for segment in local_segments {
                    let range = self.segment_layout.range(segment);
                    gradient.resize(range.len(), 0.0);
                    clip::mean(&reduced[range.clone()], num_shards, &mut gradient);
                    if let Some(factor) = factor {
                        clip::scale(&self.layout, &mut gradient, range.clone(), factor);
                    }
                    let parameters = &mut flat_params[range];
                    optimizer.step_segment(segment, parameters, &gradient, learning_rate, t);
                }
            }
            #[cfg(feature = "cube")]
            (Vector::Device(flat_params), AnyOptimizer::Device(optimizer)) => {
                let uploaded;
                let grad_sums = match reduced {
                    View::Device(grad_sums) => grad_sums,
                    View::Host(grad_sums) => {
                        uploaded =
                            crate::vector::to_device(grad_sums.to_vec(), &flat_params.device());
                        &uploaded
                    }
                };
                *flat_params =
                    optimizer.step(flat_params, grad_sums, num_shards, factor, learning_rate, t)?;
            }
            _ => unreachable!("the parameters and the optimizer are in the same memory"),
        }
        Ok(())
    }

    /// Like [`Self::update`], for a partitioned model.
    pub(super) fn update_segments(
        &mut self,
        sums: &SegmentSums,
        norm: f64,
        learning_rate: f64,
    ) -> Result<(), Error> {
        let num_shards = self.num_shards as f32;
        let factor = self.clip_norm.and_then(|max| clip::factor(norm, max));
        let t = self.update_number();
        let (Storage::Partitioned(segments), AnyOptimizer::Host(optimizer)) =
            (&mut self.flat_params, &mut self.optimizer)
        else {
            unreachable!("per-segment sums are used only with a partitioned model")
        };
        for (segment, parameters) in segments {
            let sum = &sums.segments[segment];
            let mut gradient: Vec<f32> = sum.iter().map(|sum| sum / num_shards).collect();
            if let Some(factor) = factor {
                clip::scale(
                    &self.layout,
                    &mut gradient,
                    self.segment_layout.range(*segment),
                    factor,
                );
            }
            optimizer.step_segment(*segment, parameters, &gradient, learning_rate, t);
        }
        Ok(())
    }

    /// Returns the reason why a step's sum cannot be applied, if any. The result depends only on
    /// the sum and the per-shard metadata. All ranks therefore reach the same decision, including a
    /// rank that replays the step later.
    pub(super) fn diagnose(
        &self,
        not_finite: Option<NotFinite>,
        metadata: &[ShardMetadata],
    ) -> Option<NonFiniteCause> {
        let mut affected = metadata
            .iter()
            .filter_map(|entry| Some((entry.shard, entry.not_finite?)));
        let Some((shard, not_finite)) = affected.next() else {
            let description = not_finite?.describe(&self.layout);
            return Some(NonFiniteCause::Sum { description });
        };
        let ids = self.order.ids(self.step.0, shard);
        Some(NonFiniteCause::Contribution {
            shard,
            description: not_finite.describe(&self.layout),
            rows: ids.iter().map(|id| self.dataset.row(*id)).collect(),
            num_others: affected.count(),
        })
    }
}

/// Above this magnitude, the sum of a few hundred squares overflows f32, and so does a norm.
const EXTREME_INPUT_THRESHOLD: f32 = 1e18;

impl Trainer {
    /// Returns the largest-magnitude input value of the affected shard, if it is large enough to
    /// explain the non-finite gradient.
    pub(super) fn find_extreme_input(&self, cause: &NonFiniteCause) -> Option<ExtremeInput> {
        let NonFiniteCause::Contribution { shard, .. } = cause else {
            return None;
        };
        let ids = self.order.ids(self.step.0, *shard);
        let batch = self.dataset.batch(&ids);
        let Inputs::Features(values) = &batch.inputs else {
            return None;
        };
        let len = (values.len() / ids.len().max(1)).max(1);
        let rows = ids.iter().zip(values.chunks(len));
        let samples = rows.flat_map(|(id, values)| values.iter().map(move |value| (*id, *value)));
        let (id, value) = samples.max_by(|(_, a), (_, b)| a.abs().total_cmp(&b.abs()))?;
        let row = self.dataset.row(id);
        (value.abs() > EXTREME_INPUT_THRESHOLD).then_some(ExtremeInput { row, value })
    }
}
