//! The actions between steps: evaluation, checkpointing and finishing the job.

use std::collections::BTreeMap;

use muster_cluster::ids::{RankId, ShardId};
use muster_cluster::segments::NUM_SEGMENTS;
use muster_proto::v1;
use muster_trainer::checkpoint::FileKind;
use muster_trainer::{Program, ShardMetadata, log_warning};
use v1::step_record::Record;

use super::assignment::WorldPlan;
use super::mode::StepMode;
use crate::control::ActivityKind;
use crate::error::{RankError, fatal, rank_error};
use crate::machine::RankMachine;
use crate::process::task::Purpose;
use crate::process::{LifecyclePoint, Links as _, Process, wait_for};
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Starts writing this rank's checkpoint files concurrently with the following steps.
    pub(super) async fn checkpoint(
        &mut self,
        links: &mut P::Links,
        world: &mut WorldPlan,
        is_last: bool,
    ) -> Result<(), RankError> {
        let program = self.trainer.as_program();
        let is_in_place = program.is_some_and(Program::snapshots_in_place);
        let may_slice = !is_last && program.is_some_and(Program::slices_checkpoints);
        if may_slice && (!is_in_place || self.all_have_memory_for_slices(links).await?) {
            return self.checkpoint_in_slices(world).await;
        }
        let waits_for_snapshot = is_in_place
            || (world.parallel_plan.as_ref()).is_some_and(|plan| plan.waits_for_checkpoints);
        let purpose = if is_last {
            Purpose::Final
        } else if waits_for_snapshot && self.process.uploads_checkpoints() {
            Purpose::Staged
        } else {
            Purpose::Periodic
        };
        self.free_memory(world.parallel_plan.as_ref()).await?;
        let start = self.process.now();
        let files = self.files(world);
        let mut parameter_hash = None;
        match world.mode {
            StepMode::Replicated => {}
            StepMode::Partitioned => {
                parameter_hash = Some(self.parameter_hash(links, world).await?);
            }
            StepMode::Resident => self.consolidate(links, world).await?,
        }
        self.begin(ActivityKind::Checkpointing);
        if !files.is_empty() {
            self.copy_state_to_host()?;
            match (world.mode, &world.segments) {
                (StepMode::Replicated | StepMode::Partitioned, Some(plan)) => {
                    let model = self.model()?;
                    let has_params = files.contains(&FileKind::Params);
                    let snapshot = || {
                        let snapshot = model.partial_snapshot(has_params, &plan.owned())?;
                        Ok(snapshot.with_parameter_hash(parameter_hash))
                    };
                    self.write(snapshot, files, purpose).await?;
                }
                _ => {
                    self.write(|| self.trainer.snapshot(), files, purpose)
                        .await?;
                }
            }
        }
        self.machine(RankMachine::on_snapshot_taken);
        // The code after a user's training loop does not change the state, so the final checkpoint
        // can be written concurrently with it.
        if is_in_place && !is_last {
            wait_for(&self.process, |control| control.poll_snapshot_dropped()).await?;
        }
        self.time_spent.snapshot += self.process.now() - start;
        Ok(())
    }

    /// Whether every rank sees enough free memory for twice the state. All ranks may share one
    /// machine, and their steps need memory during the write.
    async fn all_have_memory_for_slices(&self, links: &mut P::Links) -> Result<bool, RankError> {
        let needed_bytes = (2 * self.trainer.num_state_values() * size_of::<f32>()) as u64;
        let free_bytes = self.process.resources().host.free_bytes;
        self.begin(ActivityKind::Reducing);
        let gathered = self.all_gather_words(links, &[free_bytes]).await?;
        if free_bytes < needed_bytes {
            log_warning!(
                Speed,
                free_bytes,
                needed_bytes,
                "too little memory is free to copy the state, so training waits for the checkpoint"
            );
        }
        Ok(gathered.iter().flatten().all(|free| *free >= needed_bytes))
    }

    /// Copies this rank's part of a program's state, and starts writing it.
    async fn checkpoint_in_slices(&mut self, world: &WorldPlan) -> Result<(), RankError> {
        let start = self.process.now();
        let rank = world.plan.rank;
        let size = world.plan.size;
        self.begin(ActivityKind::Checkpointing);
        let segments: Vec<u32> = match &world.segments {
            Some(plan) => plan.owned().into_iter().collect(),
            // With more ranks than files, this spreads the writers over the machines.
            None => (0..NUM_SEGMENTS)
                .filter(|segment| segment * size / NUM_SEGMENTS == rank)
                .collect(),
        };
        self.write_slices(&segments, rank == 0).await?;
        self.machine(RankMachine::on_snapshot_taken);
        self.time_spent.snapshot += self.process.now() - start;
        Ok(())
    }

    /// Returns the checkpoint files that this rank writes.
    fn files(&self, world: &WorldPlan) -> Vec<FileKind> {
        let all_files = FileKind::all(false);
        let Some(plan) = &world.segments else {
            let files = world.plan.files(self.settings.num_files);
            return files
                .filter_map(|file| all_files.get(file as usize).copied())
                .collect();
        };
        let (common_file, segment_file): (_, fn(u32) -> FileKind) = match world.mode {
            StepMode::Replicated => (FileKind::Params, FileKind::Segment),
            StepMode::Partitioned => (FileKind::Head, FileKind::Partitioned),
            // Rank 0 collects all segments.
            StepMode::Resident if plan.is_rank_zero() => return all_files,
            StepMode::Resident => return Vec::new(),
        };
        let common_file = plan.is_rank_zero().then_some(common_file);
        let segments = plan.owned().into_iter().map(segment_file);
        common_file.into_iter().chain(segments).collect()
    }

    /// Returns the hash of all parameters. The ranks of a partitioned model compute it together.
    async fn parameter_hash(
        &self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<String, RankError> {
        match &world.parallel_plan {
            Some(parallel_plan) => self.partitioned_hash(links, &parallel_plan.segments).await,
            None => self.trainer.parameter_hash().map_err(|error| fatal(&error)),
        }
    }

    /// Evaluates this rank's chunks of the validation set, then combines the results of all
    /// ranks in chunk order.
    pub(super) async fn evaluate(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        self.free_memory(world.parallel_plan.as_ref()).await?;
        let start = self.process.now();
        self.begin(ActivityKind::Evaluating);
        let plan = world.plan;
        let num_chunks = self.trainer.num_eval_chunks();
        let mut local_bytes = Vec::new();
        if let Some(parallel_plan) = &world.parallel_plan {
            let chunk_metrics = self.evaluate_partitioned(links, parallel_plan).await?;
            let chunks = parallel_plan.chunks_with_metrics(RankId(plan.rank), num_chunks);
            for (chunk, metrics) in chunks.into_iter().zip(chunk_metrics) {
                ShardMetadata::from_metrics(ShardId(chunk), metrics).encode(&mut local_bytes);
            }
        } else {
            for chunk in plan.chunks(plan.rank, num_chunks) {
                self.process.update(|control| control.check())?;
                self.process.reach(LifecyclePoint::Evaluate(chunk)).await;
                let shard_metadata = self.trainer.chunk_metadata(chunk);
                shard_metadata
                    .map_err(|error| rank_error(&error))?
                    .encode(&mut local_bytes);
            }
        }
        self.begin(ActivityKind::Reducing);
        let gathered = links.all_gather(local_bytes).await;
        let gathered = gathered.map_err(|error| self.on_collective_error(world, &error))?;
        let mut chunks = BTreeMap::new();
        for (rank, bytes) in (0u32..).zip(&gathered) {
            let mut bytes = &bytes[..];
            let reported = match &world.parallel_plan {
                Some(parallel_plan) => parallel_plan.chunks_with_metrics(RankId(rank), num_chunks),
                None => plan.chunks(rank, num_chunks).collect(),
            };
            for chunk in reported {
                let shard_metadata =
                    ShardMetadata::decode(&mut bytes).map_err(|error| fatal(&error))?;
                chunks.insert(chunk, shard_metadata);
            }
        }
        self.begin(ActivityKind::Evaluating);
        let metadata: Vec<ShardMetadata> = chunks.into_values().collect();
        let means = self.trainer.combine_chunks(&metadata);
        let means = means.map_err(|error| rank_error(&error))?;
        self.trainer
            .on_evaluation(&means)
            .map_err(|error| rank_error(&error))?;
        let evaluated = Record::Evaluated(v1::Evaluated {
            step: self.trainer.step().0,
            metrics: means.clone(),
        });
        let key = self.process.update(|control| control.key().clone());
        let record = self.record(evaluated, key);
        self.evaluation = Some(record.clone());
        let stops_early = self.trainer.best_status().early_end.is_some();
        self.machine(|machine| {
            machine.record(record);
            machine.on_evaluated(means);
            if stops_early {
                machine.stop_early();
            }
        });
        self.time_spent.evaluating += self.process.now() - start;
        Ok(())
    }

    /// Queues the completion report, which is sent once the final checkpoint is committed.
    pub(super) async fn finish_job(
        &self,
        links: &mut P::Links,
        world: &WorldPlan,
        stopped: bool,
    ) -> Result<(), RankError> {
        let optimizer_hash = match &world.segments {
            Some(_) if world.mode == StepMode::Resident => {
                self.consolidated_hash(links, world).await?
            }
            Some(plan) => self.sharded_optimizer_hash(links, plan).await?,
            None => {
                let hash = self.trainer.optimizer_hash();
                hash.map_err(|error| fatal(&error))?.ok_or_else(|| {
                    RankError::Failed("the optimizer state on this rank is incomplete".to_owned())
                })?
            }
        };
        let parameter_hash = self.parameter_hash(links, world).await?;
        let best_status = self.trainer.best_status();
        let best = best_status.best.into_iter().flat_map(|best| {
            let step = ("step".to_owned(), best.step as f64);
            best.metrics().into_iter().chain([step])
        });
        let mut done = v1::Done {
            early_end: best_status.early_end.unwrap_or_default(),
            cause: v1::EndCause::from(best_status.cause).into(),
            step: self.trainer.step().0,
            stopped,
            arena_hash: parameter_hash,
            optimizer_hash,
            trace: self.trainer.progress().sample_hash(),
            metrics: best
                .map(|(name, value)| (format!("best_{name}"), value))
                .collect(),
            peak_memory_bytes: self.process.peak_memory_bytes(),
        };
        self.machine(|machine| {
            done.metrics.extend(machine.metrics().clone());
            machine.on_done(done);
        });
        Ok(())
    }
}
