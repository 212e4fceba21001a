//! Decides the course of a program's audit, in which every shard is computed twice. The participants
//! are the ranks, or the replica groups.
//!
//! A decision depends only on the checksums that the participants have so far, so another world can
//! continue an interrupted audit.

use std::collections::{BTreeMap, BTreeSet};

use super::{Verdict, Vote, tally_votes};

/// The number of times that each participant computes a disputed shard. A program that is not
/// deterministic is unlikely to repeat its result this often.
const NUM_VOTES: usize = 4;

/// The next action of an audit. Participants are named by their index.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The step may be applied.
    Pass,
    /// Each participant computes these shards.
    Recompute(Vec<Vec<u32>>),
    /// These participants have computed wrong results, the first of them for `shard`.
    Faulty { shard: u32, suspects: Vec<u32> },
    /// The results for `shard` differ, but not because of a minority.
    Inconclusive { shard: u32 },
}

/// The likely causes of [`Decision::Inconclusive`].
pub(crate) const INCONCLUSIVE_ADVICE: &str = "either a device is faulty or the program is not \
    deterministic; test it with `muster check`, or remove train.audit_every";

/// `checksums` lists, for each participant, the shards that it has computed and their checksums.
pub(crate) fn decide(checksums: &[Vec<(u32, u64)>]) -> Decision {
    let size = checksums.len();
    let mut by_shard: BTreeMap<u32, Vec<Vote>> = BTreeMap::new();
    for (rank, results) in (0..).zip(checksums) {
        for (shard, checksum) in results {
            let hash = blake3::hash(&checksum.to_le_bytes()).into();
            by_shard
                .entry(*shard)
                .or_default()
                .push(Vote { rank, hash });
        }
    }
    let mut work = vec![Vec::new(); size];
    let mut disputed = Vec::new();
    for (&shard, votes) in &by_shard {
        let first = votes[0];
        let others = &votes[1..];
        if others.iter().any(|vote| vote.hash != first.hash) {
            disputed.push((shard, votes.as_slice()));
        } else if !others
            .iter()
            .any(|vote| size == 1 || vote.rank != first.rank)
        {
            // With a fixed neighbor, a participant follows few other shards' streams.
            work[(first.rank as usize + 1) % size].push(shard);
        }
    }
    recompute(work).unwrap_or_else(|| vote(&disputed, size))
}

/// Has all participants compute the disputed shards, one at a time. A program that is not
/// deterministic soon makes most of them suspects.
fn vote(disputed: &[(u32, &[Vote])], size: usize) -> Decision {
    let mut suspects = BTreeSet::new();
    for &(shard, votes) in disputed {
        let missing = |rank| match votes.iter().filter(|vote| vote.rank == rank).count() {
            NUM_VOTES.. => Vec::new(),
            _ => vec![shard],
        };
        if let Some(decision) = recompute((0..size as u32).map(missing).collect()) {
            return decision;
        }
        let Verdict::Faulty(ranks) = tally_votes(votes) else {
            return Decision::Inconclusive { shard };
        };
        suspects.extend(ranks);
        if 2 * suspects.len() > size {
            return Decision::Inconclusive { shard };
        }
    }
    let suspects = suspects.into_iter().collect();
    match disputed.first() {
        Some(&(shard, _)) => Decision::Faulty { shard, suspects },
        None => Decision::Pass,
    }
}

fn recompute(work: Vec<Vec<u32>>) -> Option<Decision> {
    let has_work = work.iter().any(|shards| !shards.is_empty());
    has_work.then_some(Decision::Recompute(work))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Audits two shards per participant. `error` gets a participant and its number of computations
    /// so far. Returns the decision, and the total number of computations.
    fn audit(size: u32, error: impl Fn(u32, usize) -> u64) -> (Decision, usize) {
        let mut checksums: Vec<Vec<(u32, u64)>> = vec![Vec::new(); size as usize];
        let own = (0..size).map(|rank| vec![2 * rank, 2 * rank + 1]);
        let mut decision = Decision::Recompute(own.collect());
        while let Decision::Recompute(work) = decision {
            for ((rank, results), shards) in (0..).zip(&mut checksums).zip(work) {
                for shard in shards {
                    results.push((shard, u64::from(shard) + error(rank, results.len())));
                }
            }
            decision = decide(&checksums);
        }
        (decision, checksums.iter().map(Vec::len).sum())
    }

    fn suspects(size: u32, error: impl Fn(u32, usize) -> u64) -> Option<Vec<u32>> {
        match audit(size, error).0 {
            Decision::Faulty { suspects, .. } => Some(suspects),
            Decision::Inconclusive { .. } => None,
            other => panic!("the error was not detected: {other:?}"),
        }
    }

    #[test]
    fn healthy_participants_compute_each_shard_twice() {
        for size in 1..6 {
            assert_eq!(audit(size, |_, _| 0), (Decision::Pass, 4 * size as usize));
        }
    }

    #[test]
    fn any_wrong_result_is_attributed_to_its_participant() {
        for size in 2..6 {
            for faulty in 0..size {
                for when in 0..4 {
                    let once = |rank, count| u64::from((rank, count) == (faulty, when));
                    assert_eq!(suspects(size, once), Some(vec![faulty]));
                }
                let always = |rank, _| u64::from(rank == faulty);
                assert_eq!(suspects(size, always), (size > 2).then(|| vec![faulty]));
            }
        }
    }

    #[test]
    fn nobody_is_accused_if_the_program_is_not_deterministic() {
        for size in 1..6 {
            assert_eq!(suspects(size, |_, count| count as u64), None);
        }
        // Each process's first result differs, as after a lazy initialization.
        for size in 1..6 {
            assert_eq!(suspects(size, |_, count| u64::from(count == 0)), None);
        }
    }
}
