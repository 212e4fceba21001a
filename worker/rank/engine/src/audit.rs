//! Step audits, which detect faulty hardware by computing the gradient of one shard twice. This
//! module chooses the shard and the rank that recomputes it, and finds the faulty ranks if the two
//! results differ. Every rank reaches the same decision from the same inputs. The consequences for
//! the job are decided elsewhere.

pub(crate) mod program;

use std::collections::BTreeMap;

use muster_cluster::splitmix::SplitMix64;
use muster_cluster::tree::IndexRange;
use muster_trainer::vector;
use muster_trainer::{DeviceError, ShardMetadata, Vector};

/// The BLAKE3 hash of a shard's gradient and metadata.
pub type Hash = [u8; 32];

/// Hashes a shard's gradient together with its metadata. The gradient is hashed on its device.
///
/// # Errors
/// Returns an error if the device cannot be read.
pub fn hash(values: &Vector, metadata: &ShardMetadata) -> Result<Hash, DeviceError> {
    let mut bytes = vector::hash(values)?.as_bytes().to_vec();
    metadata.encode(&mut bytes);
    Ok(blake3::hash(&bytes).into())
}

/// The audit of one step: a shard, and the two ranks that compute it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Audit {
    /// The shard that is computed twice.
    pub shard: u32,
    /// The rank whose gradient is used in the step.
    pub contributor: u32,
    /// The rank that recomputes the shard. If there is only one rank, it audits itself.
    pub auditor: u32,
}

/// The hashes of the audited shard. A rank has only those that it computed, until the ranks have
/// exchanged their step metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AuditHashes {
    /// The hash from [`Audit::contributor`].
    pub(crate) contributor: Option<Hash>,
    /// The hash from [`Audit::auditor`].
    pub(crate) auditor: Option<Hash>,
}

/// The result of computing the audited shard once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The rank that computed it.
    pub rank: u32,
    /// The hash of the result.
    pub hash: Hash,
}

/// The outcome of an audit whose results differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The faulty ranks, in ascending order.
    Faulty(Vec<u32>),
    /// The votes are inconclusive.
    Inconclusive,
}

/// Returns the shard to audit in `step`, if any. Every `interval`-th step is audited. The choice
/// depends only on the job and the step, so it stays the same if the set of ranks changes in the
/// middle of the step.
#[must_use]
pub fn audited_shard(seed: u64, step: u64, interval: Option<u64>, num_shards: u32) -> Option<u32> {
    let is_due = step.checked_add(1)?.is_multiple_of(interval?);
    let pick = derive_random(seed, step, RandomStream::Shard).checked_rem(u64::from(num_shards))?;
    is_due.then(|| u32::try_from(pick).expect("a remainder modulo a u32 fits in a u32"))
}

impl Audit {
    /// Plans the audit of `shard` in a step. `shards_by_rank` lists each rank's shards. Returns
    /// `None` if no rank contributes this shard.
    #[must_use]
    pub fn new(
        seed: u64,
        step: u64,
        shard: u32,
        shards_by_rank: &[Vec<IndexRange>],
    ) -> Option<Self> {
        let has_shard = |ranges: &Vec<IndexRange>| {
            ranges
                .iter()
                .any(|range| range.shards().any(|other| other == shard))
        };
        let contributor = u32::try_from(shards_by_rank.iter().position(has_shard)?).ok()?;
        let size = u32::try_from(shards_by_rank.len()).ok()?;
        let num_others = u64::from(size.saturating_sub(1));
        let auditor = match derive_random(seed, step, RandomStream::Rank).checked_rem(num_others) {
            None => contributor,
            Some(pick) => {
                let auditor_index = (u64::from(contributor) + 1 + pick) % u64::from(size);
                u32::try_from(auditor_index).expect("a remainder modulo a u32 fits in a u32")
            }
        };
        Some(Self {
            shard,
            contributor,
            auditor,
        })
    }
}

/// Finds the faulty ranks. A rank is faulty if its own results differ, or if it disagrees with the
/// majority. Each self-consistent rank has one vote. The verdict is inconclusive if there is no
/// majority or if the majority's result was computed only once.
#[must_use]
pub fn tally_votes(votes: &[Vote]) -> Verdict {
    let mut ballots: BTreeMap<u32, Option<Hash>> = BTreeMap::new();
    for vote in votes {
        let ballot = ballots.entry(vote.rank).or_insert(Some(vote.hash));
        *ballot = ballot.filter(|hash| *hash == vote.hash);
    }
    let mut counts: BTreeMap<Hash, usize> = BTreeMap::new();
    for hash in ballots.values().flatten() {
        *counts.entry(*hash).or_default() += 1;
    }
    let num_ballots: usize = counts.values().sum();
    let is_confirmed = |hash: &Hash| votes.iter().filter(|vote| vote.hash == *hash).count() > 1;
    let majority = counts.iter().find(|(_, count)| **count * 2 > num_ballots);
    let Some((majority_hash, _)) = majority.filter(|(hash, _)| is_confirmed(hash)) else {
        return Verdict::Inconclusive;
    };
    let wrong = ballots
        .iter()
        .filter(|(_, ballot)| **ballot != Some(*majority_hash));
    Verdict::Faulty(wrong.map(|(rank, _)| *rank).collect())
}

/// The purpose of a pseudorandom number.
#[derive(Clone, Copy)]
enum RandomStream {
    Shard = 1,
    Rank = 2,
}

/// Derives a pseudorandom number from the arguments, by mixing in each in turn.
fn derive_random(seed: u64, step: u64, stream: RandomStream) -> u64 {
    let mix = |state: u64, part: u64| SplitMix64::new(state ^ part).next_u64();
    [seed, step, stream as u64].into_iter().fold(0, mix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_cluster::tree;

    fn shards_by_rank(num_shards: u32, size: u32) -> Vec<Vec<IndexRange>> {
        let ranges = tree::split_evenly(num_shards, size).expect("no more ranks than shards");
        ranges.into_iter().map(|range| vec![range]).collect()
    }

    #[test]
    fn every_nth_step_is_audited_and_all_shards_and_ranks_are_chosen() {
        let audited = |interval| {
            let steps = 0..12;
            let due = steps.filter(|step| audited_shard(3, *step, interval, 8).is_some());
            due.collect::<Vec<u64>>()
        };
        assert_eq!(audited(None), [0; 0]);
        assert_eq!(audited(Some(1)), (0..12).collect::<Vec<_>>());
        assert_eq!(audited(Some(5)), [4, 9]);
        for size in 1..=8 {
            let shards_by_rank = shards_by_rank(8, size);
            let mut pairs = BTreeMap::new();
            for step in 0..4000 {
                let shard = audited_shard(3, step, Some(1), 8).expect("each step is audited");
                let audit = Audit::new(3, step, shard, &shards_by_rank)
                    .expect("a rank contributes the shard");
                let range = shards_by_rank[audit.contributor as usize][0];
                assert!(range.shards().any(|other| other == shard));
                assert!(audit.auditor < size);
                assert_eq!(audit.auditor == audit.contributor, size == 1, "{audit:?}");
                *pairs.entry((shard, audit.auditor)).or_insert(0u32) += 1;
            }
            let num_pairs = 8 * (size as usize - 1).max(1);
            assert_eq!(pairs.len(), num_pairs, "every other rank audits each shard");
            // 4000 draws over at most 56 pairs give a mean of 71; 30 is five standard deviations
            // below.
            assert!(pairs.values().all(|count| *count > 30), "{pairs:?}");
        }
    }

    #[test]
    fn audited_shard_depends_on_the_seed_but_not_on_the_ranks() {
        let picks = |seed| (0..50).map(move |step| audited_shard(seed, step, Some(1), 64));
        assert!(picks(1).eq(picks(1)));
        let num_same = picks(1).zip(picks(2)).filter(|(a, b)| a == b).count();
        assert!(num_same < 10, "{num_same} of 50");
        // Ranks contribute non-contiguous shards, as in the first step after a recovery.
        let ranges =
            |list: &[(u32, u32)]| list.iter().map(|(a, b)| IndexRange::new(*a, *b)).collect();
        let shards_by_rank: Vec<Vec<IndexRange>> =
            vec![ranges(&[(0, 2), (5, 6)]), ranges(&[(2, 5), (6, 8)])];
        let audit = Audit::new(1, 4, 5, &shards_by_rank).expect("rank 0 contributes the shard");
        assert_eq!((audit.contributor, audit.auditor), (0, 1));
        assert_eq!(Audit::new(1, 4, 8, &shards_by_rank), None);
        assert_eq!(audited_shard(1, 4, Some(1), 0), None);
        assert_eq!(audited_shard(1, u64::MAX, Some(1), 8), None);
    }

    /// Tallies votes written as text: `0a 1b 2a` means that ranks 0 and 2 got the same result.
    fn verdict(votes: &str) -> Verdict {
        let vote = |text: &str| {
            let (rank, hash) = text.split_at(1);
            Vote {
                rank: rank.parse().expect("a digit"),
                hash: [hash.as_bytes()[0]; 32],
            }
        };
        let votes: Vec<Vote> = votes.split_whitespace().map(vote).collect();
        tally_votes(&votes)
    }

    #[test]
    fn minority_ranks_are_faulty_and_no_majority_is_inconclusive() {
        let wrong = |ranks: &[u32]| Verdict::Faulty(ranks.to_vec());
        for (votes, expected) in [
            // First the contributing rank is wrong (always, or only once), then the auditing rank.
            ("0b 1a  0b 1a 2a", wrong(&[0])),
            ("0b 1a  0a 1a 2a", wrong(&[0])),
            ("0a 1b  0a 1b 2a", wrong(&[1])),
            ("0a 1b  0a 1a 2a", wrong(&[1])),
            // Rank 1 is wrong only once, and a third rank is wrong too.
            ("0a 1b  0a 1a 2b 3a", wrong(&[1, 2])),
            // With two ranks, a rank is known to be wrong only if it contradicts itself.
            ("0b 1a  0a 1a", wrong(&[0])),
            ("0c 1a  0b 1a", wrong(&[0])),
            ("0b 1a  0b 1a", Verdict::Inconclusive),
            ("0a 1b  0b 1a", Verdict::Inconclusive),
            // A single rank has no peer to compare with.
            ("0a 0b  0a", Verdict::Inconclusive),
            // All differ: the model's results are not reproducible.
            ("0a 1b  0a 1b 2c", Verdict::Inconclusive),
            ("0a 1b  0c 1d 2e", Verdict::Inconclusive),
            ("0a 1a  2b 3b", Verdict::Inconclusive),
        ] {
            assert_eq!(verdict(votes), expected, "{votes}");
        }
        assert_eq!(tally_votes(&[]), Verdict::Inconclusive);
    }
}
