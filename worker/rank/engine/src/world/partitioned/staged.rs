//! Pipeline parallelism. A stage holds the parameters of its sections (groups of layers) for a
//! whole step, and runs shards as micro-batches in the order given by [`partition::order`]. A stage
//! holds only copies and data that can be recomputed.

use std::collections::BTreeMap;

use muster_cluster::ids::{RankId, ShardId};
use muster_cluster::partition::{self, Op};
use muster_collective::{Accumulator, Pool};
use muster_trainer::Metrics;
use muster_trainer::sequential::Parameters;
use muster_trainer::shard_pass::{self, BoundaryValues, ShardPass};

use super::WorkloadRunner;
use crate::control::ActivityKind;
use crate::error::{RankError, fatal};
use crate::process::{LifecyclePoint, Links as _, Process};
use crate::routes::summed_entries;

/// The gradient sums over a stage's shards, keyed by parameter tensor.
pub(super) type StageSums = BTreeMap<usize, Accumulator>;

/// The rank of an adjacent stage, and the index of the section at which the later stage starts.
type Neighbour = Option<(RankId, usize)>;

impl<P: Process> WorkloadRunner<'_, P> {
    /// Runs the forward and backward passes of a step's shards.
    pub(super) async fn run_stage(
        &mut self,
        shard_passes: Vec<ShardPass<'_>>,
        lookahead: u32,
    ) -> Result<StageSums, RankError> {
        let process = &self.training.process;
        let model = self.model;
        let (ranks, stage) = self.parallel_plan.arrangement.stage_of(self.local_rank);
        let first = ranks[0];
        let last = ranks[ranks.len() - 1];
        let mut tied = shard_pass::tied_entries(model);
        tied.retain(|_| first != last && [first, last].contains(&self.local_rank));
        let mut shard_passes: BTreeMap<ShardId, _> = shard_passes
            .into_iter()
            .map(|shard_pass| (shard_pass.shard(), shard_pass))
            .collect();
        let mut sums = self.empty_stage_sums();
        let parameters = self.gather_stage().await?;
        let start = process.now();
        for op in partition::order(
            stage,
            ranks.len(),
            self.workload.shards,
            lookahead,
            !tied.is_empty(),
        ) {
            let (Op::Forward(shard) | Op::Backward(shard) | Op::AddTiedGradient(shard)) = op;
            let shard_pass = shard_passes
                .get_mut(&shard)
                .expect("invariant: the schedule contains only the workload's shards");
            match op {
                Op::Forward(_) => self.forward(shard_pass, &parameters).await?,
                Op::Backward(_) if self.local_rank == last => {
                    self.forward(shard_pass, &parameters).await?;
                    self.add(shard_pass, &mut sums, |entry| !tied.contains(entry))?;
                }
                Op::Backward(_) => {
                    self.backward(shard_pass, &parameters).await?;
                    for entry in &tied {
                        let message = self.compute(shard, || shard_pass.take_tied(*entry))?;
                        self.send(last, message).await?;
                    }
                    self.add(shard_pass, &mut sums, |_| true)?;
                }
                Op::AddTiedGradient(_) => {
                    for entry in &tied {
                        let message = self.receive(first).await?;
                        self.compute(shard, || shard_pass.receive_tied(*entry, &message))?;
                    }
                    self.add(shard_pass, &mut sums, |entry| tied.contains(entry))?;
                }
            }
        }
        let [busy_us, span_us] =
            [self.compute_time, process.now() - start].map(|time| time.as_micros());
        tracing::debug!(
            step = self.training.trainer.step().0,
            stage,
            busy_us,
            span_us,
            "pipeline stage finished"
        );
        self.metadata = shard_passes
            .into_values()
            .map(ShardPass::into_metadata)
            .collect();
        Ok(sums)
    }

    /// Runs the forward pass. The last stage also runs the backward pass and sends a gradient back.
    async fn forward(
        &mut self,
        shard_pass: &mut ShardPass<'_>,
        parameters: &Parameters,
    ) -> Result<(), RankError> {
        let [previous, next] = self.neighbours();
        let sections = self.workload.sections.clone();
        self.receive_rows(previous, &mut shard_pass.boundary)
            .await?;
        self.training
            .process
            .reach(LifecyclePoint::Compute(shard_pass.shard().0))
            .await;
        let rows = self.compute(shard_pass.shard(), || {
            shard_pass.forward(sections, parameters)?;
            shard_pass.boundary.take_output()
        })?;
        self.send_rows(next.or(previous), &rows).await
    }

    async fn backward(
        &mut self,
        shard_pass: &mut ShardPass<'_>,
        parameters: &Parameters,
    ) -> Result<(), RankError> {
        let [previous, next] = self.neighbours();
        self.receive_rows(next, &mut shard_pass.boundary).await?;
        self.training
            .process
            .reach(LifecyclePoint::Backward(shard_pass.shard().0))
            .await;
        let rows = self.compute(shard_pass.shard(), || {
            shard_pass.backward(parameters);
            shard_pass.boundary.take_output()
        })?;
        self.send_rows(previous, &rows).await
    }

    fn empty_stage_sums(&self) -> StageSums {
        // The model allocates the gradient vectors, so none are taken from the pool.
        let num_shards = self.training.spec.num_shards;
        let pool = Pool::without_spares();
        let sums = |entry: usize| {
            Accumulator::new(
                num_shards,
                self.model.layout().entries()[entry].len(),
                pool.clone(),
            )
        };
        summed_entries(self.model, &self.workload.sections)
            .into_iter()
            .map(|entry| (entry, sums(entry)))
            .collect()
    }

    /// Adds a shard's gradients to `sums`, for the parameter tensors selected by `is_complete`.
    fn add(
        &mut self,
        shard_pass: &mut ShardPass<'_>,
        sums: &mut StageSums,
        is_complete: impl Fn(&usize) -> bool,
    ) -> Result<(), RankError> {
        let pushed = self.compute(shard_pass.shard(), || {
            let mut pushed = Ok(());
            for (entry, sums) in sums.iter_mut().filter(|(entry, _)| is_complete(entry)) {
                pushed = pushed.and(sums.push(shard_pass.shard(), shard_pass.take(*entry)?));
            }
            Ok(pushed)
        })?;
        pushed.map_err(|error| fatal(&error))
    }

    /// Runs evaluation chunks through the stage. Each stage requests its chunks one at a time, so
    /// that they do not pile up at a slow stage.
    pub(super) async fn evaluate_staged(
        &mut self,
        chunks: &[u32],
    ) -> Result<Vec<Metrics>, RankError> {
        let [previous, next] = self.neighbours();
        let mut all_metrics = Vec::new();
        let parameters = self.gather_stage().await?;
        for &chunk in chunks {
            if let Some((previous, _)) = previous {
                self.send(previous, vec![1]).await?;
            }
            let mut samples = self.read_chunk(chunk).await?;
            self.receive_rows(previous, &mut samples.boundary).await?;
            let rows = self.evaluate(chunk, || {
                all_metrics.extend(samples.forward(
                    self.model,
                    self.workload.sections.clone(),
                    &parameters,
                )?);
                samples.boundary.take_output()
            })?;
            if let Some((next, _)) = next {
                self.receive(next).await?;
            }
            self.send_rows(next, &rows).await?;
        }
        Ok(all_metrics)
    }

    async fn gather_stage(&mut self) -> Result<Parameters, RankError> {
        let sections_for = |rank| {
            self.parallel_plan
                .arrangement
                .workload(rank)
                .sections
                .clone()
        };
        self.training
            .gather_parameters(
                self.links,
                &self.parallel_plan.segments,
                self.model,
                sections_for,
            )
            .await
    }

    /// Returns the previous and the next stage.
    fn neighbours(&self) -> [Neighbour; 2] {
        let (ranks, stage) = self.parallel_plan.arrangement.stage_of(self.local_rank);
        let previous = stage
            .checked_sub(1)
            .map(|stage| (ranks[stage], self.workload.sections.start));
        [
            previous,
            ranks
                .get(stage + 1)
                .map(|rank| (*rank, self.workload.sections.end)),
        ]
    }

    async fn receive_rows(
        &mut self,
        from: Neighbour,
        rows: &mut BoundaryValues,
    ) -> Result<(), RankError> {
        let Some((from, boundary)) = from else {
            return Ok(());
        };
        self.training.begin(ActivityKind::Transferring);
        let values = self
            .links
            .recv_vector(from, rows.len_at(self.model, boundary))
            .await;
        rows.receive(
            self.model,
            values.map_err(|error| self.training.close_on_error(&error))?,
        );
        Ok(())
    }

    async fn send_rows(&mut self, to: Neighbour, rows: &[f32]) -> Result<(), RankError> {
        let Some((to, _)) = to else { return Ok(()) };
        self.training.begin(ActivityKind::Transferring);
        self.links
            .send_vector(to, rows)
            .await
            .map_err(|error| self.training.close_on_error(&error))
    }

    async fn receive(&mut self, from: RankId) -> Result<Vec<u8>, RankError> {
        self.training.begin(ActivityKind::Transferring);
        self.links
            .recv(from)
            .await
            .map_err(|error| self.training.close_on_error(&error))
    }

    async fn send(&mut self, to: RankId, message: Vec<u8>) -> Result<(), RankError> {
        self.links
            .send(to, message)
            .await
            .map_err(|error| self.training.close_on_error(&error))
    }
}
