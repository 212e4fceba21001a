//! Steps and evaluations of a model whose parameters are divided over the ranks, up to where a rank has the sums of its
//! segments. The two ways to compute them are in `borrowed` and `staged`.

mod borrowed;
mod delivery;
mod staged;

use std::time::Duration;

use muster_cluster::ids::{RankId, ShardId};
use muster_cluster::partition::{Field, Way};
use muster_trainer::chain::Chain;
use muster_trainer::passage::{InEvaluation, Passage};
use muster_trainer::sums::IncomingSums;
use muster_trainer::{Error, LearnerError, Metrics, ShardNote};

use super::arranging::Arranged;
use crate::control::Doing;
use crate::process::{Place, Process, wait_for};
use crate::trouble::{Trouble, trouble};
use crate::work::Work;

/// A rank at work on its field.
struct AtField<'a, P: Process> {
    work: &'a Work<P>,
    links: &'a mut P::Links,
    arranged: &'a Arranged,
    chain: &'a dyn Chain,
    own: RankId,
    field: &'a Field,
    /// Without what it waits for: else a slow rank would look like those that wait for it.
    computing: Duration,
    notes: Vec<ShardNote>,
}

impl<P: Process> Work<P> {
    /// Computes this rank's field of the next step, and keeps the sums of its segments.
    pub(super) async fn sum_divided(
        &mut self,
        links: &mut P::Links,
        arranged: &Arranged,
    ) -> Result<(), Trouble> {
        let begun = self.process.now();
        let shards = arranged.arrangement.field(arranged.segments.rank()).shards;
        let samples: Result<Vec<_>, _> = shards
            .shards()
            .map(|shard| self.trainer.samples(ShardId(shard)))
            .collect();
        let samples = samples.map_err(|error| trouble(&error))?;
        let reading = self.process.now() - begun;

        let mut at = AtField::new(self, links, arranged)?;
        let passages = samples
            .iter()
            .map(|samples| Passage::new(at.chain, samples))
            .collect();
        let sums = match arranged.arrangement.way {
            Way::Borrowed => at.sum_borrowed(passages).await?,
            Way::Resident { lead } => {
                let held = at.run_stage(passages, lead).await?;
                self.tidy(Some(arranged));
                at.deliver(&held).await?
            }
        };
        let AtField {
            computing, notes, ..
        } = at;
        let sums = sums
            .finish()
            .ok_or_else(|| Trouble::Failed("the ranks have not summed all of a step".to_owned()))?;
        self.sums = Some(sums);
        self.notes = notes;
        self.spent.num_contributed += f64::from(shards.num_shards()) * arranged.share;
        self.spent.contributing += reading + computing;
        Ok(())
    }

    /// Evaluates with the others; returns the metrics of the chunks that end at this rank.
    pub(super) async fn measure_divided(
        &self,
        links: &mut P::Links,
        arranged: &Arranged,
    ) -> Result<Vec<Metrics>, Trouble> {
        let mut at = AtField::new(self, links, arranged)?;
        let chunks = arranged.chunks(at.own, self.trainer.num_eval_chunks());
        match arranged.arrangement.way {
            Way::Borrowed => at.measure_borrowed(&chunks).await,
            Way::Resident { .. } => at.measure_staged(&chunks).await,
        }
    }

    /// Waits until the copy of a checkpoint is written and gone, where there is no room to work beside it.
    pub(super) async fn make_room(&mut self, arranged: Option<&Arranged>) -> Result<(), Trouble> {
        if arranged.is_some_and(|arranged| arranged.waits_for_checkpoints) {
            let begun = self.process.now();
            self.begin(Doing::Saves);
            wait_for(&self.process, |control| control.writes_nothing()).await?;
            self.spent.snapshot += self.process.now() - begun;
        }
        self.tidy(arranged);
        Ok(())
    }

    /// One part of the work has freed its vectors, and the next one has others.
    pub(super) fn tidy(&self, arranged: Option<&Arranged>) {
        if arranged.is_some_and(|arranged| arranged.is_tight) {
            self.process.release_memory();
        }
    }
}

impl Arranged {
    /// The chunks of an evaluation that go through a rank's pipeline.
    fn chunks(&self, rank: RankId, num_chunks: u32) -> Vec<u32> {
        let pipelines = self.arrangement.pipelines.iter().cycle();
        let own = (0..num_chunks)
            .zip(pipelines)
            .filter(|(_, ranks)| ranks.contains(&rank));
        own.map(|(chunk, _)| chunk).collect()
    }

    /// The chunks of an evaluation whose metrics a rank has.
    pub(super) fn measured_chunks(&self, rank: RankId, num_chunks: u32) -> Vec<u32> {
        match self.arrangement.stage_of(rank) {
            (ranks, stage) if stage + 1 == ranks.len() => self.chunks(rank, num_chunks),
            _ => Vec::new(),
        }
    }
}

impl<'a, P: Process> AtField<'a, P> {
    fn new(
        work: &'a Work<P>,
        links: &'a mut P::Links,
        arranged: &'a Arranged,
    ) -> Result<Self, Trouble> {
        let own = arranged.segments.rank();
        Ok(Self {
            work,
            links,
            arranged,
            chain: work.trainer.chain().map_err(|error| trouble(&error))?,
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

    /// Computes something of a shard, unless the world is closed.
    fn compute<T>(
        &mut self,
        shard: ShardId,
        compute: impl FnOnce() -> Result<T, LearnerError>,
    ) -> Result<T, Trouble> {
        let (process, step) = (&self.work.process, self.work.trainer.step());
        self.work.begin(Doing::Computes(shard.0));
        process.tell(|control| control.check())?;
        let begun = process.now();
        let result = compute();
        self.computing += process.now() - begun;
        result.map_err(|source| {
            trouble(&Error::Learner {
                step,
                shard,
                source,
            })
        })
    }

    async fn read_chunk(&self, chunk: u32) -> Result<InEvaluation, Trouble> {
        self.work.process.at(Place::Evaluate(chunk)).await;
        let batch = self
            .work
            .trainer
            .heldout(chunk)
            .map_err(|error| trouble(&error))?;
        Ok(InEvaluation::new(batch))
    }

    /// Computes something of an evaluation's chunk, unless the world is closed.
    fn evaluate<T>(
        &self,
        chunk: u32,
        evaluate: impl FnOnce() -> Result<T, LearnerError>,
    ) -> Result<T, Trouble> {
        let step = self.work.trainer.step();
        self.work.begin(Doing::Evaluates);
        self.work.process.tell(|control| control.check())?;
        evaluate().map_err(|source| {
            trouble(&Error::Evaluation {
                step,
                chunk,
                source,
            })
        })
    }
}
