//! The audit of a program. The ranks exchange the checksums of their shards and recompute each
//! other's shards in rounds, until the results agree or the audit fails.

use muster_cluster::ids::ShardId;

use crate::audit::program::{self, Decision, INCONCLUSIVE_ADVICE};
use crate::control::ActivityKind;
use crate::error::{RankError, rank_error};
use crate::process::Process;
use crate::training_loop::TrainingLoop;
use crate::world::assignment::WorldPlan;

impl<P: Process> TrainingLoop<P> {
    /// Audits a program's step before its reduction, if that is due. Returns `false` if a program
    /// did not compute a shard.
    pub(in crate::world) async fn audit_program(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<bool, RankError> {
        let step = self.trainer.step().next().0;
        while let Some(local_words) = self.encoded_checksums() {
            // Every rank sees the same checksums, and so reaches the same decision.
            let gathered = self.all_gather_words(links, &local_words).await?;
            let checksums: Vec<_> = gathered
                .iter()
                .map(Vec::as_slice)
                .map(decode_checksums)
                .collect();
            match program::decide(&checksums) {
                Decision::Pass => break,
                Decision::Recompute(shards_by_rank) => {
                    let local_shards = &shards_by_rank[world.plan.rank as usize];
                    self.recompute(local_shards)?;
                }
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
            // The next round needs the new checksums of all programs.
            if !self.agree_on_shards(links).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns two words for each shard that the program has computed: its index and its checksum.
    /// Returns `None` if the job is not a program, or this step is not audited.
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
}

/// Decodes one rank's words into pairs of a shard and its checksum.
fn decode_checksums(words: &[u64]) -> Vec<(u32, u64)> {
    let (pairs, _) = words.as_chunks::<2>();
    pairs
        .iter()
        .map(|&[shard, checksum]| (shard as u32, checksum))
        .collect()
}
