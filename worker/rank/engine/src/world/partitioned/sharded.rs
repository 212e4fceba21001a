//! Sharded parameters (as in ZeRO-3). The model is divided into sections (groups of layers). Every
//! rank runs its shards through all sections, and gathers the parameters of one section at a time.
//!
//! ```text
//! step = forward through each section (gather, compute), then backward (gather, compute, sum)
//! ```

use std::collections::BTreeSet;

use muster_cluster::tree;
use muster_collective::Pool;
use muster_trainer::sequential::Parameters;
use muster_trainer::shard_pass::{self, EVAL_CHUNKS_PER_FETCH, ShardPass};
use muster_trainer::sums::IncomingSums;
use muster_trainer::{Metrics, Vector};

use super::WorkloadRunner;
use crate::control::ActivityKind;
use crate::error::{RankError, fatal};
use crate::partial_sums::PartialSums;
use crate::process::{LifecyclePoint, Links as _, Process, StepSum};

impl<P: Process> WorkloadRunner<'_, P> {
    pub(super) async fn sum_sharded(
        &mut self,
        mut shard_passes: Vec<ShardPass<'_>>,
    ) -> Result<IncomingSums, RankError> {
        let model = self.model;
        let last = self.workload.sections.end - 1;
        for shard_pass in &shard_passes {
            self.training
                .process
                .reach(LifecyclePoint::Compute(shard_pass.shard().0))
                .await;
        }
        for section in 0..last {
            let parameters = self.gather_after_barrier(section).await?;
            for shard_pass in &mut shard_passes {
                self.compute(shard_pass.shard(), || {
                    shard_pass.forward(section..section + 1, &parameters)
                })?;
            }
        }
        let mut sums = self.empty_sums()?;
        let tied = shard_pass::tied_entries(model);
        for section in (0..=last).rev() {
            let parameters = self.gather_section(section).await?;
            let mut entries = shard_pass::entries(model, section..section + 1);
            entries.retain(|entry| section == 0 || !tied.contains(entry));
            let len = entries
                .iter()
                .map(|entry| model.layout().entries()[*entry].len())
                .sum();
            // Sections differ in length, so vectors are not kept for reuse.
            let mut partial_sums = PartialSums::new(
                self.training.spec.num_shards,
                len,
                Pool::without_spares(),
                false,
            );
            for shard_pass in &mut shard_passes {
                let pushed = self.compute(shard_pass.shard(), || {
                    if section == last {
                        shard_pass.forward(section..section + 1, &parameters)?;
                    } else {
                        shard_pass.backward(&parameters);
                    }
                    let mut values = Vec::with_capacity(len);
                    for entry in &entries {
                        values.extend(shard_pass.take(*entry)?);
                    }
                    Ok(partial_sums.push(shard_pass.shard(), Vector::Host(values)))
                })?;
                pushed.map_err(|error| fatal(&error))?;
            }
            drop(parameters);
            if len > 0 {
                self.sum_section(&partial_sums, &entries, &mut sums).await?;
            }
        }
        self.metadata = shard_passes
            .into_iter()
            .map(ShardPass::into_metadata)
            .collect();
        Ok(sums)
    }

    /// All-reduces the gradients of these parameter tensors. Every rank sums a part and receives
    /// the whole result. Sending only to the few ranks that hold a section would be slower, because
    /// their links would be the bottleneck.
    async fn sum_section(
        &mut self,
        partial_sums: &PartialSums,
        entries: &BTreeSet<usize>,
        sums: &mut IncomingSums,
    ) -> Result<(), RankError> {
        let training = self.training;
        let num_shards = self.training.spec.num_shards;
        training.begin(ActivityKind::Reducing);
        training.process.reach(LifecyclePoint::Sum).await;
        let workloads = self.parallel_plan.arrangement.workloads.iter();
        let sum = StepSum {
            in_place_gradient: None,
            step: training.trainer.step(),
            num_shards,
            holdings: workloads
                .map(|workload| tree::subtrees(num_shards, workload.shards))
                .collect(),
            partial_sums,
            pool: &Pool::default(),
            metadata: Vec::new(),
            trainer: &*training.trainer,
        };
        let (reduced, _) = self
            .links
            .reduce(sum)
            .await
            .map_err(|error| training.close_on_error(&error))?;
        let reduced = reduced.view().host().map_err(|error| fatal(&error))?;
        let mut rest = &reduced[..];
        for entry in entries
            .iter()
            .map(|entry| &self.model.layout().entries()[*entry])
        {
            let values;
            (values, rest) = rest.split_at(entry.len());
            sums.store(entry.offset, values);
            sums.count(entry.offset, values);
        }
        Ok(())
    }

    /// Evaluates `chunks`. All ranks make the same number of passes over the sections, even if they
    /// have no chunks left.
    pub(super) async fn evaluate_sharded(
        &mut self,
        chunks: &[u32],
    ) -> Result<Vec<Metrics>, RankError> {
        let max_chunks = (self.training.trainer.num_eval_chunks() as usize)
            .div_ceil(self.parallel_plan.arrangement.workloads.len());
        let mut batches = chunks.chunks(EVAL_CHUNKS_PER_FETCH);
        let mut all_metrics = Vec::new();
        for _ in 0..max_chunks.div_ceil(EVAL_CHUNKS_PER_FETCH) {
            let mut batch = Vec::new();
            for &chunk in batches.next().unwrap_or_default() {
                batch.push((chunk, self.read_chunk(chunk).await?));
            }
            for section in self.workload.sections.clone() {
                let parameters = self.gather_after_barrier(section).await?;
                for (chunk, samples) in &mut batch {
                    all_metrics.extend(self.evaluate(*chunk, || {
                        samples.forward(self.model, section..section + 1, &parameters)
                    })?);
                }
            }
        }
        Ok(all_metrics)
    }

    async fn gather_section(&mut self, section: usize) -> Result<Parameters, RankError> {
        self.training
            .gather_parameters(self.links, &self.parallel_plan.segments, self.model, |_| {
                section..section + 1
            })
            .await
    }

    /// Gathers a section's parameters after a barrier. Without the barrier, a fast sender could
    /// fill the memory of a slow rank.
    async fn gather_after_barrier(&mut self, section: usize) -> Result<Parameters, RankError> {
        self.training.begin(ActivityKind::Transferring);
        self.training.all_gather_words(self.links, &[]).await?;
        self.gather_section(section).await
    }
}
