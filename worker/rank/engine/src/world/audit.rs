//! Runs the audits requested by `train.audit_every`: another rank recomputes one shard of a
//! built-in model, or each shard of a program, and the step is applied only if the results agree.
//! [`crate::audit`] chooses the ranks and identifies the faulty ones.
//!
//! If a rank is faulty, the process group is closed with a report that names it. That rank's
//! gradients are discarded, and the next process group recomputes them.

use muster_cluster::ids::ShardId;
use muster_trainer::Vector;

use super::assignment::WorldPlan;
use crate::audit::program::{self, Decision, INCONCLUSIVE_ADVICE};
use crate::audit::{self, Audit, Hash, Verdict, Vote};
use crate::control::ActivityKind;
use crate::error::{RankError, fatal, rank_error};
use crate::machine::Cause;
use crate::process::{Links as _, Process};
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Returns the audited shard of the next step, if any.
    pub(super) fn audited_shard(&self) -> Option<u32> {
        let train = &self.train;
        let step = self.trainer.step().0;
        audit::audited_shard(train.seed, step, train.audit_every, self.spec.num_shards)
    }

    /// Returns the audit of the next step, if any.
    pub(super) fn plan_audit(&self, world: &WorldPlan) -> Option<Audit> {
        let step = self.trainer.step().0;
        let shard = self.audited_shard()?;
        Audit::new(self.train.seed, step, shard, world.shards_by_rank(step))
    }

    /// Returns this rank's hashes of the audited shard, as its contributor and as its auditor. The
    /// auditor computes the shard for this.
    pub(super) fn audit_hashes(
        &mut self,
        world: &WorldPlan,
    ) -> Result<[Option<Hash>; 2], RankError> {
        let mut hashes = [None; 2];
        if let Some(audit) = self.plan_audit(world) {
            hashes[0] = self
                .audit_hash
                .filter(|_| audit.contributor == world.plan.rank);
            if audit.auditor == world.plan.rank {
                hashes[1] = Some(self.recompute_hash(audit.shard)?);
            }
        }
        Ok(hashes)
    }

    /// Computes a shard's gradient and returns only its hash.
    fn recompute_hash(&mut self, shard: u32) -> Result<Hash, RankError> {
        self.process.update(|control| control.check())?;
        let (values, metadata) = self.compute(ShardId(shard), None)?;
        let hash = audit::hash(&values, &metadata).map_err(|error| fatal(&error))?;
        if let Vector::Host(values) = values {
            self.pool.recycle(values);
        }
        Ok(hash)
    }

    /// Compares the two hashes of an audit. If they differ, this process group does not apply the
    /// step.
    pub(super) async fn check_audit(
        &mut self,
        audit: Audit,
        hashes: [Option<Hash>; 2],
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        let [Some(contributed), Some(audited)] = hashes else {
            return Err(RankError::Failed(format!(
                "a rank sent no hash for the audit of shard {}",
                audit.shard
            )));
        };
        if contributed == audited {
            return Ok(());
        }
        let step = self.trainer.step();
        let shard = audit.shard;
        tracing::warn!(%step, shard, "two ranks computed different contributions");
        let local_hash = self.recompute_hash(shard)?;
        let recomputed = links.all_gather(local_hash.to_vec()).await;
        let recomputed = recomputed.map_err(|error| self.on_collective_error(world, &error))?;
        let vote = |rank, hash| Vote { rank, hash };
        let mut votes = vec![
            vote(audit.contributor, contributed),
            vote(audit.auditor, audited),
        ];
        for (rank, bytes) in (0u32..).zip(&recomputed) {
            let hash = Hash::try_from(&bytes[..]).map_err(|error| fatal(&error))?;
            votes.push(vote(rank, hash));
        }
        let suspects = match audit::tally_votes(&votes) {
            Verdict::Faulty(ranks) => ranks,
            Verdict::Inconclusive => {
                let mut ranks = vec![audit.contributor, audit.auditor];
                ranks.dedup();
                let names: Vec<String> = ranks.iter().map(|rank| format!("rank {rank}")).collect();
                let message = format!(
                    "step {step} was not applied: {} computed shard {shard} with different \
                     results, and no majority agrees on one; either a device is faulty or \
                     the model's results depend on more than its samples",
                    names.join(" and "),
                );
                return Err(RankError::Inconclusive { message, ranks });
            }
        };
        Err(self.report_faulty(suspects, shard, step.0, world))
    }

    /// Audits a program's step before its reduction, if that is due. Returns `false` if a program
    /// did not compute a shard.
    pub(super) async fn audit_program(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<bool, RankError> {
        let step = self.trainer.step().next().0;
        while let Some(own) = self.encoded_checksums() {
            let decode = |words: &Vec<u64>| {
                let pairs = words.as_chunks::<2>().0.iter();
                pairs.map(|[shard, sum]| (*shard as u32, *sum)).collect()
            };
            let gathered = self.all_gather_words(links, &own).await?;
            let checksums: Vec<Vec<(u32, u64)>> = gathered.iter().map(decode).collect();
            match program::decide(&checksums) {
                Decision::Pass => break,
                Decision::Recompute(work) => self.recompute(&work[world.plan.rank as usize])?,
                Decision::Faulty { shard, suspects } => {
                    return Err(self.report_faulty(suspects, shard, step, world));
                }
                Decision::Inconclusive { shard } => {
                    return Err(RankError::Failed(format!(
                        "step {step} was not applied: shard {shard} was computed with different \
                         results, and no majority agrees on one; {INCONCLUSIVE_ADVICE}"
                    )));
                }
            }
            if !self.agree_on_shards(links).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn encoded_checksums(&self) -> Option<Vec<u64>> {
        let checksums = self.trainer.as_program()?.audit_checksums()?.iter();
        let words = checksums.flat_map(|&(shard, sum)| [u64::from(shard), sum]);
        Some(words.collect())
    }

    /// Has the program compute shards only for their checksums.
    fn recompute(&mut self, shards: &[u32]) -> Result<(), RankError> {
        for &shard in shards {
            self.process.update(|control| control.check())?;
            self.store_in_place_gradient()?;
            self.begin(ActivityKind::Computing(shard));
            let result = self.program().recompute(ShardId(shard));
            result.map_err(|error| rank_error(&error))?;
        }
        self.begin(ActivityKind::Reducing);
        Ok(())
    }

    /// Closes the world with a report that names the faulty ranks.
    fn report_faulty(
        &self,
        suspects: Vec<u32>,
        shard: u32,
        step: u64,
        world: &WorldPlan,
    ) -> RankError {
        let names: Vec<String> = suspects.iter().map(u32::to_string).collect();
        let reason = format!(
            "the result of rank {} for shard {shard} of step {step} differs from that of \
             the other ranks",
            names.join(" and rank ")
        );
        let cause = Cause {
            reason,
            suspects,
            ..Cause::default()
        };
        self.machine(|machine| machine.close(world.plan.generation, cause));
        RankError::Closed
    }
}
