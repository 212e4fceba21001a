//! The steps and evaluations of a partitioned model.
//!
//! Each rank is assigned a workload: a range of layers and a range of shards. It computes its
//! workload either with sharded parameters (`sharded`) or as a pipeline stage (`staged`). It ends
//! up with the gradient sums for its segments, the slices of the optimizer state that it holds.
//!
//! An arrangement is a parallel layout: the layers and shards that each rank computes.

mod delivery;
mod sharded;
mod staged;

use std::time::Duration;

use muster_cluster::ids::{RankId, ShardId};
use muster_cluster::partition::{FetchStrategy, Workload};
use muster_trainer::digest::Method;
use muster_trainer::sequential::SequentialModel;
use muster_trainer::shard_pass::{self, EvaluationChunk, ShardPass};
use muster_trainer::sums::IncomingSums;
use muster_trainer::{Error, LearnerError, Metrics, ShardMetadata};

use super::assignment::WorldPlan;
use super::parallel_plan::ParallelPlan;
use super::step::{Computed, Reduced};
use crate::control::ActivityKind;
use crate::error::{RankError, rank_error};
use crate::process::{LifecyclePoint, Process, wait_for};
use crate::training_loop::TrainingLoop;

/// The context in which a rank computes its workload.
struct WorkloadRunner<'a, P: Process> {
    training: &'a TrainingLoop<P>,
    links: &'a mut P::Links,
    parallel_plan: &'a ParallelPlan,
    model: &'a dyn SequentialModel,
    local_rank: RankId,
    workload: &'a Workload,
    /// The compute time, excluding waits. If waits were included, every rank would look as slow as
    /// the straggler.
    compute_time: Duration,
    metadata: Vec<ShardMetadata>,
}

impl<P: Process> TrainingLoop<P> {
    /// Computes this rank's workload, and receives the gradient sums of its segments.
    pub(super) async fn compute_partitioned(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<Computed, RankError> {
        let parallel_plan = world.agreed_parallel_plan()?;
        self.free_memory(Some(parallel_plan)).await?;
        let start = self.process.now();
        self.sum_partitioned(links, parallel_plan).await?;
        Ok(Computed {
            audit_hashes: self.audit_hashes(world)?,
            // The rest of the time was spent communicating.
            ended_at: start + self.time_spent.contributing,
        })
    }

    /// Confirms the sums, and merges the metadata that different ranks have of the same shard.
    pub(super) async fn reduce_partitioned(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        computed: &Computed,
    ) -> Result<Reduced, RankError> {
        let mut reduced = self.confirm_sums(links, world, computed).await?;
        shard_pass::merge_metadata(&mut reduced.metadata.shards);
        Ok(reduced)
    }

    /// Releases the segments that were copied to other ranks when the world started.
    pub(super) async fn finish_partitioned(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        let plan = &world.agreed_parallel_plan()?.segments;
        let was_first_step = self.trainer.step().0 == world.plan.first_step + 1;
        if was_first_step && plan.needs_barrier_after_first_step() {
            self.all_gather_words(links, &[]).await?;
        }
        self.run_after_step(links, plan).await
    }

    /// Computes this rank's workload for the next step and stores the sums of its segments.
    async fn sum_partitioned(
        &mut self,
        links: &mut P::Links,
        parallel_plan: &ParallelPlan,
    ) -> Result<(), RankError> {
        let start = self.process.now();
        let shards = parallel_plan
            .arrangement
            .workload(parallel_plan.segments.rank())
            .shards;
        let model = self.model_mut()?;
        let samples: Result<Vec<_>, _> = shards
            .shards()
            .map(|shard| model.samples(ShardId(shard)))
            .collect();
        let samples = samples.map_err(|error| rank_error(&error))?;
        let read_time = self.process.now() - start;

        let mut runner = WorkloadRunner::new(self, links, parallel_plan)?;
        let shard_passes = samples
            .iter()
            .map(|samples| ShardPass::new(runner.model, samples))
            .collect();
        let sums = match parallel_plan.arrangement.strategy {
            FetchStrategy::PerSection => runner.sum_sharded(shard_passes).await?,
            FetchStrategy::Resident { lookahead } => {
                let stage_sums = runner.run_stage(shard_passes, lookahead).await?;
                self.release_if_tight(Some(parallel_plan));
                runner.deliver(&stage_sums).await?
            }
        };
        let WorkloadRunner {
            compute_time,
            metadata,
            ..
        } = runner;
        let sums = sums.finish().ok_or_else(|| {
            RankError::Failed("the ranks' sums for the step are incomplete".to_owned())
        })?;
        self.sums = Some(sums);
        self.metadata = metadata;
        self.time_spent.num_contributed += f64::from(shards.num_shards()) * parallel_plan.share;
        self.time_spent.contributing += read_time + compute_time;
        Ok(())
    }

    /// Evaluates together with the other ranks. Returns the metrics of the validation chunks whose
    /// last layer ran on this rank.
    pub(super) async fn evaluate_partitioned(
        &self,
        links: &mut P::Links,
        parallel_plan: &ParallelPlan,
    ) -> Result<Vec<Metrics>, RankError> {
        let mut runner = WorkloadRunner::new(self, links, parallel_plan)?;
        let chunks = parallel_plan.chunks(runner.local_rank, self.trainer.num_eval_chunks());
        match parallel_plan.arrangement.strategy {
            FetchStrategy::PerSection => runner.evaluate_sharded(&chunks).await,
            FetchStrategy::Resident { .. } => runner.evaluate_staged(&chunks).await,
        }
    }

    /// Waits until the checkpoint snapshot is written and freed. Returns immediately if there is
    /// enough memory to compute while the snapshot exists.
    pub(super) async fn free_memory(
        &mut self,
        parallel_plan: Option<&ParallelPlan>,
    ) -> Result<(), RankError> {
        if parallel_plan.is_some_and(|parallel_plan| parallel_plan.waits_for_checkpoints) {
            let start = self.process.now();
            self.begin(ActivityKind::Checkpointing);
            wait_for(&self.process, |control| control.poll_snapshot_dropped()).await?;
            self.time_spent.snapshot += self.process.now() - start;
        }
        self.release_if_tight(parallel_plan);
        Ok(())
    }

    /// Returns freed memory to the system between two phases of work, if memory is scarce.
    pub(super) fn release_if_tight(&self, parallel_plan: Option<&ParallelPlan>) {
        if parallel_plan.is_some_and(|parallel_plan| parallel_plan.is_memory_tight) {
            self.process.release_memory();
        }
    }
}

impl ParallelPlan {
    /// Returns the evaluation chunks that pass through a rank's pipeline.
    fn chunks(&self, rank: RankId, num_chunks: u32) -> Vec<u32> {
        let pipelines = self.arrangement.pipelines.iter().cycle();
        let chunks = (0..num_chunks)
            .zip(pipelines)
            .filter(|(_, ranks)| ranks.contains(&rank));
        chunks.map(|(chunk, _)| chunk).collect()
    }

    /// Returns the evaluation chunks whose metrics a rank holds.
    pub(super) fn chunks_with_metrics(&self, rank: RankId, num_chunks: u32) -> Vec<u32> {
        match self.arrangement.stage_of(rank) {
            (ranks, stage) if stage + 1 == ranks.len() => self.chunks(rank, num_chunks),
            _ => Vec::new(),
        }
    }
}

impl<'a, P: Process> WorkloadRunner<'a, P> {
    fn new(
        training: &'a TrainingLoop<P>,
        links: &'a mut P::Links,
        parallel_plan: &'a ParallelPlan,
    ) -> Result<Self, RankError> {
        let local_rank = parallel_plan.segments.rank();
        Ok(Self {
            training,
            links,
            parallel_plan,
            model: training
                .model()?
                .as_sequential()
                .map_err(|error| rank_error(&error))?,
            local_rank,
            workload: parallel_plan.arrangement.workload(local_rank),
            compute_time: Duration::ZERO,
            metadata: Vec::new(),
        })
    }

    fn empty_sums(&self) -> Result<IncomingSums, RankError> {
        Ok(IncomingSums::new(
            self.model.layout(),
            self.training.sharded_state()?.held_segments(),
            self.training.spec.num_shards,
            Method::for_device(self.model.device()),
        ))
    }

    /// Runs and times a computation for a shard, unless the world is closed.
    fn compute<T>(
        &mut self,
        shard: ShardId,
        compute: impl FnOnce() -> Result<T, LearnerError>,
    ) -> Result<T, RankError> {
        let process = &self.training.process;
        let step = self.training.trainer.step();
        self.training.begin(ActivityKind::Computing(shard.0));
        process.update(|control| control.check())?;
        let start = process.now();
        let result = compute();
        self.compute_time += process.now() - start;
        result.map_err(|source| {
            rank_error(&Error::Learner {
                step,
                shard,
                source,
            })
        })
    }

    async fn read_chunk(&self, chunk: u32) -> Result<EvaluationChunk, RankError> {
        self.training
            .process
            .reach(LifecyclePoint::Evaluate(chunk))
            .await;
        let batch = self
            .training
            .model()?
            .validation_chunk(chunk)
            .map_err(|error| rank_error(&error))?;
        Ok(EvaluationChunk::new(batch))
    }

    /// Runs a computation for an evaluation chunk, unless the world is closed.
    fn evaluate<T>(
        &self,
        chunk: u32,
        evaluate: impl FnOnce() -> Result<T, LearnerError>,
    ) -> Result<T, RankError> {
        let step = self.training.trainer.step();
        self.training.begin(ActivityKind::Evaluating);
        self.training.process.update(|control| control.check())?;
        evaluate().map_err(|source| {
            rank_error(&Error::Evaluation {
                step,
                chunk,
                source,
            })
        })
    }
}
