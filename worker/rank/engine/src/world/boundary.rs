//! The actions between steps: evaluation, checkpointing and finishing the job.

use std::collections::BTreeMap;

use muster_cluster::ids::RankId;
use muster_proto::v1;
use muster_trainer::Metrics;
use muster_trainer::checkpoint::Content;
use v1::step_record::Record;

use super::assignment::WorldPlan;
use crate::control::ActivityKind;
use crate::error::{RankError, failed, rank_error};
use crate::machine::RankMachine;
use crate::process::task::Purpose;
use crate::process::{Links as _, Place, Process};
use crate::work::Work;

impl<P: Process> Work<P> {
    /// Starts writing this rank's checkpoint files concurrently with the following steps.
    pub(super) async fn checkpoint(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        is_last: bool,
    ) -> Result<(), RankError> {
        let purpose = match is_last {
            true => Purpose::Last,
            false => Purpose::Fallback,
        };
        self.free_memory(world.arranged.as_ref()).await?;
        let begun = self.process.now();
        let files = self.files(world);
        let arena_hash = match &world.arranged {
            Some(arranged) => Some(self.partitioned_hash(links, &arranged.segments).await?),
            None => None,
        };
        self.begin(ActivityKind::Saves);
        if !files.is_empty() {
            let has_params = files.contains(&Content::Params);
            let snapshot = || match &world.segments {
                None => self.trainer.snapshot(),
                Some(plan) => Ok(self
                    .trainer
                    .snapshot_of(has_params, &plan.owned())?
                    .with_arena_hash(arena_hash)),
            };
            self.write(snapshot, files, purpose).await?;
        }
        self.spent.snapshot += self.process.now() - begun;
        self.machine(RankMachine::snapped);
        Ok(())
    }

    /// Returns the checkpoint files that this rank writes.
    fn files(&self, world: &WorldPlan) -> Vec<Content> {
        if let Some(plan) = &world.segments {
            let (first, of_segment): (_, fn(u32) -> Content) = match plan.is_partitioned() {
                true => (Content::Head, Content::Partitioned),
                false => (Content::Params, Content::Segment),
            };
            let segments = plan.owned().into_iter().map(of_segment);
            return plan
                .is_first()
                .then_some(first)
                .into_iter()
                .chain(segments)
                .collect();
        }
        let all = Content::all(false);
        let files = world.plan.files(self.rules.num_files);
        files
            .filter_map(|file| all.get(file as usize).copied())
            .collect()
    }

    /// Evaluates this rank's chunks, then sums the metrics of all ranks in chunk order.
    pub(super) async fn evaluate(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        self.free_memory(world.arranged.as_ref()).await?;
        let begun = self.process.now();
        self.begin(ActivityKind::Evaluates);
        let plan = world.plan;
        let num_chunks = self.trainer.num_eval_chunks();
        let mut mine = Vec::new();
        if let Some(arranged) = &world.arranged {
            let measured = self.evaluate_partitioned(links, arranged).await?;
            measured
                .iter()
                .for_each(|metrics| metrics.encode(&mut mine));
        } else {
            for chunk in plan.chunks(plan.rank, num_chunks) {
                self.process.update(|control| control.check())?;
                self.process.at(Place::Evaluate(chunk)).await;
                let metrics = self
                    .trainer
                    .evaluate_chunk(chunk)
                    .map_err(|error| rank_error(&error))?;
                metrics.encode(&mut mine);
            }
        }
        self.begin(ActivityKind::Sums);
        let all = links.all_gather(mine).await;
        let all = all.map_err(|error| self.closed_by(world, &error))?;
        let mut chunks = BTreeMap::new();
        for (rank, bytes) in (0u32..).zip(&all) {
            let mut bytes = &bytes[..];
            let reported = match &world.arranged {
                Some(arranged) => arranged.measured_chunks(RankId(rank), num_chunks),
                None => plan.chunks(rank, num_chunks).collect(),
            };
            for chunk in reported {
                let metrics = Metrics::decode(&mut bytes).map_err(|error| failed(&error))?;
                chunks.insert(chunk, metrics);
            }
        }
        let mut sum = Metrics::default();
        chunks.values().for_each(|metrics| sum.add(metrics));
        let means = sum.means();
        self.trainer
            .evaluated(&means)
            .map_err(|error| rank_error(&error))?;
        let evaluated = Record::Evaluated(v1::Evaluated {
            step: self.trainer.step().0,
            metrics: means.clone(),
        });
        let key = self.process.update(|control| control.key().clone());
        let record = self.record(evaluated, key);
        self.evaluation = Some(record.clone());
        let ends_early = self.trainer.standing().early_end.is_some();
        self.machine(|machine| {
            machine.record(record);
            machine.evaluated(means);
            if ends_early {
                machine.ends_early();
            }
        });
        self.spent.evaluating += self.process.now() - begun;
        Ok(())
    }

    /// Queues the completion report, which is sent once the final checkpoint is committed.
    pub(super) async fn end(
        &self,
        links: &mut P::Links,
        world: &WorldPlan,
        stopped: bool,
    ) -> Result<(), RankError> {
        let optimizer_hash = match &world.segments {
            Some(plan) => self.shared_hash(links, plan).await?,
            None => {
                let hash = self.trainer.optimizer_hash();
                hash.map_err(|error| failed(&error))?.ok_or_else(|| {
                    RankError::Failed("the optimizer state on this rank is incomplete".to_owned())
                })?
            }
        };
        let arena_hash = match &world.arranged {
            Some(arranged) => self.partitioned_hash(links, &arranged.segments).await?,
            None => self.trainer.arena_hash().map_err(|error| failed(&error))?,
        };
        let standing = self.trainer.standing();
        let best = standing.best.into_iter().flat_map(|best| {
            [
                ("step", best.step as f64),
                ("loss", best.loss),
                ("accuracy", best.accuracy),
            ]
        });
        let mut done = v1::Done {
            early_end: standing.early_end.unwrap_or_default(),
            step: self.trainer.step().0,
            stopped,
            arena_hash,
            optimizer_hash,
            trace: self.trainer.trace(),
            metrics: best
                .map(|(name, value)| (format!("best_{name}"), value))
                .collect(),
            peak_memory_bytes: self.process.peak_memory_bytes(),
        };
        self.machine(|machine| {
            done.metrics.extend(machine.metrics().clone());
            machine.ended(done);
        });
        Ok(())
    }
}
