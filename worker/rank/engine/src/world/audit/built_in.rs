//! The audit of a built-in model. A second rank recomputes one shard, and both ranks send its hash
//! with their step metadata. If the hashes differ, every rank computes the shard and votes.

use muster_cluster::ids::{ShardId, Step};
use muster_trainer::Vector;
use muster_trainer::log_warning;

use crate::audit::{self, Audit, AuditHashes, Hash, Verdict, Vote};
use crate::error::{RankError, fatal};
use crate::process::{Links as _, Process};
use crate::training_loop::TrainingLoop;
use crate::world::assignment::WorldPlan;

impl<P: Process> TrainingLoop<P> {
    /// Returns the audited shard of the next step, if any.
    pub(in crate::world) fn audited_shard(&self) -> Option<u32> {
        let train = &self.train;
        let step = self.trainer.step().0;
        audit::audited_shard(train.seed, step, train.audit_every, self.spec.num_shards)
    }

    /// Returns the audit of the next step, if any.
    pub(in crate::world) fn plan_audit(&self, world: &WorldPlan) -> Option<Audit> {
        let step = self.trainer.step().0;
        let shard = self.audited_shard()?;
        Audit::new(self.train.seed, step, shard, world.shards_by_rank(step))
    }

    /// Returns this rank's hashes of the audited shard, as its contributor and as its auditor. The
    /// auditor computes the shard for this.
    pub(in crate::world) fn audit_hashes(
        &mut self,
        world: &WorldPlan,
    ) -> Result<AuditHashes, RankError> {
        let mut hashes = AuditHashes::default();
        let Some(audit) = self.plan_audit(world) else {
            return Ok(hashes);
        };
        if audit.contributor == world.plan.rank {
            hashes.contributor = self.audit_hash;
        }
        if audit.auditor == world.plan.rank {
            hashes.auditor = Some(self.recompute_hash(audit.shard)?);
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
    pub(in crate::world) async fn check_audit(
        &mut self,
        audit: Audit,
        hashes: AuditHashes,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        let (Some(contributed), Some(audited)) = (hashes.contributor, hashes.auditor) else {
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
        log_warning!(Unknowable, %step, shard, "two ranks computed different contributions");

        // Two results cannot show which one is wrong, so every rank adds another.
        let mut votes = vec![
            Vote {
                rank: audit.contributor,
                hash: contributed,
            },
            Vote {
                rank: audit.auditor,
                hash: audited,
            },
        ];
        let recomputed = self.recompute_on_all_ranks(shard, links, world).await?;
        votes.extend(recomputed);
        match audit::tally_votes(&votes) {
            Verdict::Faulty(suspects) => Err(self.report_faulty(suspects, shard, step.0, world)),
            Verdict::Inconclusive => Err(inconclusive_error(audit, step)),
        }
    }

    /// Computes a shard together with all other ranks, and returns each rank's result.
    async fn recompute_on_all_ranks(
        &mut self,
        shard: u32,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<Vec<Vote>, RankError> {
        let local_hash = self.recompute_hash(shard)?;
        let recomputed = links.all_gather(local_hash.to_vec()).await;
        let recomputed = recomputed.map_err(|error| self.on_collective_error(world, &error))?;
        let mut votes = Vec::new();
        for (rank, bytes) in (0u32..).zip(&recomputed) {
            let hash = Hash::try_from(&bytes[..]).map_err(|error| fatal(&error))?;
            votes.push(Vote { rank, hash });
        }
        Ok(votes)
    }
}

/// Returns the error for an audit in which no result has a majority.
fn inconclusive_error(audit: Audit, step: Step) -> RankError {
    let shard = audit.shard;
    let mut ranks = vec![audit.contributor, audit.auditor];
    // A single rank audits itself.
    ranks.dedup();
    let names: Vec<String> = ranks.iter().map(|rank| format!("rank {rank}")).collect();
    let message = format!(
        "step {step} was not applied: {} computed shard {shard} with different \
         results, and no majority agrees on one; either a device is faulty or \
         the model's results depend on more than its samples",
        names.join(" and "),
    );
    RankError::Inconclusive { message, ranks }
}
