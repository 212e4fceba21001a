//! Steps and evaluations of a partitioned model, up to the point where each rank has the sums of
//! its segments. A rank computes its field, a range of sections and shards, with sharded parameters
//! (`sharded`) or as a pipeline stage (`staged`).

mod delivery;
mod sharded;
mod staged;

use std::time::Duration;

use muster_cluster::ids::{RankId, ShardId};
use muster_cluster::partition::{Field, Way};
use muster_trainer::chain::Chain;
use muster_trainer::passage::{InEvaluation, Passage};
use muster_trainer::sums::IncomingSums;
use muster_trainer::{Error, LearnerError, Metrics, ShardNote};

use super::arranging::Arranged;
use crate::control::ActivityKind;
use crate::error::{RankError, rank_error};
use crate::process::{Place, Process, wait_for};
use crate::work::Work;

/// The context in which a rank computes its field.
struct FieldRunner<'a, P: Process> {
    work: &'a Work<P>,
    links: &'a mut P::Links,
    arranged: &'a Arranged,
    chain: &'a dyn Chain,
    own: RankId,
    field: &'a Field,
    /// The compute time without waits, which would make a straggler look like the ranks waiting for
    /// it.
    computing: Duration,
    notes: Vec<ShardNote>,
}

impl<P: Process> Work<P> {
    /// Computes this rank's field for the next step and stores the sums of its segments.
    pub(super) async fn sum_partitioned(
        &mut self,
        links: &mut P::Links,
        arranged: &Arranged,
    ) -> Result<(), RankError> {
        let begun = self.process.now();
        let shards = arranged.arrangement.field(arranged.segments.rank()).shards;
        let samples: Result<Vec<_>, _> = shards
            .shards()
            .map(|shard| self.trainer.samples(ShardId(shard)))
            .collect();
        let samples = samples.map_err(|error| rank_error(&error))?;
        let reading = self.process.now() - begun;

        let mut at = FieldRunner::new(self, links, arranged)?;
        let passages = samples
            .iter()
            .map(|samples| Passage::new(at.chain, samples))
            .collect();
        let sums = match arranged.arrangement.way {
            Way::Borrowed => at.sum_sharded(passages).await?,
            Way::Resident { lead } => {
                let held = at.run_stage(passages, lead).await?;
                self.release_if_tight(Some(arranged));
                at.deliver(&held).await?
            }
        };
        let FieldRunner {
            computing, notes, ..
        } = at;
        let sums = sums.finish().ok_or_else(|| {
            RankError::Failed("the ranks' sums for the step are incomplete".to_owned())
        })?;
        self.sums = Some(sums);
        self.notes = notes;
        self.spent.num_contributed += f64::from(shards.num_shards()) * arranged.share;
        self.spent.contributing += reading + computing;
        Ok(())
    }

    /// Evaluates together with the other ranks. Returns the metrics of the chunks that end at this
    /// rank.
    pub(super) async fn evaluate_partitioned(
        &self,
        links: &mut P::Links,
        arranged: &Arranged,
    ) -> Result<Vec<Metrics>, RankError> {
        let mut at = FieldRunner::new(self, links, arranged)?;
        let chunks = arranged.chunks(at.own, self.trainer.num_eval_chunks());
        match arranged.arrangement.way {
            Way::Borrowed => at.evaluate_sharded(&chunks).await,
            Way::Resident { .. } => at.evaluate_staged(&chunks).await,
        }
    }

    /// Waits until the checkpoint snapshot is written and freed, if there is not enough memory to
    /// compute while it exists.
    pub(super) async fn free_memory(
        &mut self,
        arranged: Option<&Arranged>,
    ) -> Result<(), RankError> {
        if arranged.is_some_and(|arranged| arranged.waits_for_checkpoints) {
            let begun = self.process.now();
            self.begin(ActivityKind::Saves);
            wait_for(&self.process, |control| control.writes_nothing()).await?;
            self.spent.snapshot += self.process.now() - begun;
        }
        self.release_if_tight(arranged);
        Ok(())
    }

    /// Releases freed memory between two phases of work, if memory is short.
    pub(super) fn release_if_tight(&self, arranged: Option<&Arranged>) {
        if arranged.is_some_and(|arranged| arranged.is_tight) {
            self.process.release_memory();
        }
    }
}

impl Arranged {
    /// Returns the evaluation chunks that pass through a rank's pipeline.
    fn chunks(&self, rank: RankId, num_chunks: u32) -> Vec<u32> {
        let pipelines = self.arrangement.pipelines.iter().cycle();
        let own = (0..num_chunks)
            .zip(pipelines)
            .filter(|(_, ranks)| ranks.contains(&rank));
        own.map(|(chunk, _)| chunk).collect()
    }

    /// Returns the evaluation chunks whose metrics a rank holds.
    pub(super) fn measured_chunks(&self, rank: RankId, num_chunks: u32) -> Vec<u32> {
        match self.arrangement.stage_of(rank) {
            (ranks, stage) if stage + 1 == ranks.len() => self.chunks(rank, num_chunks),
            _ => Vec::new(),
        }
    }
}

impl<'a, P: Process> FieldRunner<'a, P> {
    fn new(
        work: &'a Work<P>,
        links: &'a mut P::Links,
        arranged: &'a Arranged,
    ) -> Result<Self, RankError> {
        let own = arranged.segments.rank();
        Ok(Self {
            work,
            links,
            arranged,
            chain: work.trainer.chain().map_err(|error| rank_error(&error))?,
            own,
            field: arranged.arrangement.field(own),
            computing: Duration::ZERO,
            notes: Vec::new(),
        })
    }

    fn no_sums(&self) -> IncomingSums {
        IncomingSums::new(
            self.chain.layout(),
            self.work.trainer.kept(),
            self.work.spec.num_shards,
        )
    }

    /// Runs and times a computation for a shard, unless the world is closed.
    fn compute<T>(
        &mut self,
        shard: ShardId,
        compute: impl FnOnce() -> Result<T, LearnerError>,
    ) -> Result<T, RankError> {
        let (process, step) = (&self.work.process, self.work.trainer.step());
        self.work.begin(ActivityKind::Computes(shard.0));
        process.update(|control| control.check())?;
        let begun = process.now();
        let result = compute();
        self.computing += process.now() - begun;
        result.map_err(|source| {
            rank_error(&Error::Learner {
                step,
                shard,
                source,
            })
        })
    }

    async fn read_chunk(&self, chunk: u32) -> Result<InEvaluation, RankError> {
        self.work.process.at(Place::Evaluate(chunk)).await;
        let batch = self
            .work
            .trainer
            .validation_chunk(chunk)
            .map_err(|error| rank_error(&error))?;
        Ok(InEvaluation::new(batch))
    }

    /// Runs a computation for an evaluation chunk, unless the world is closed.
    fn evaluate<T>(
        &self,
        chunk: u32,
        evaluate: impl FnOnce() -> Result<T, LearnerError>,
    ) -> Result<T, RankError> {
        let step = self.work.trainer.step();
        self.work.begin(ActivityKind::Evaluates);
        self.work.process.update(|control| control.check())?;
        evaluate().map_err(|source| {
            rank_error(&Error::Evaluation {
                step,
                chunk,
                source,
            })
        })
    }
}
