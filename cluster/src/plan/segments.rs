//! Assigns the segments of a sharded optimizer state to the ranks of a world. The goals, in order,
//! are the requested number of copies, few transfers and an even load. Copies are concentrated on
//! few pairs of ranks (Cidon et al., Copysets, USENIX ATC 2013), so that two simultaneous failures
//! rarely hit both holders of a segment.

use std::collections::BTreeSet;

use crate::ids::RankId;
use crate::job::spec::{Partition, Redundancy};
use crate::segments::{Holders, Move, NUM_SEGMENTS};
use crate::tree::Run;

/// The segments of one rank of the next world, before reassignment.
#[derive(Clone, Debug, Default)]
pub(super) struct RankSegments {
    /// The segments that the rank has, up to date with the world's first step.
    pub(super) has: Vec<Run>,
    /// Whether the rank only hands over its segments and then leaves.
    pub(super) leaves: bool,
}

/// The holders of all segments, and the transfers needed to reach that assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Division {
    pub(super) holders: Vec<Holders>,
    pub(super) moves: Vec<Move>,
}

/// Assigns the segments of a new optimizer, or of one restored from a checkpoint. No transfers are
/// needed, because any rank can load any segment. Empty if the state is fully replicated.
pub(crate) fn initial(redundancy: Redundancy, partition: Partition, size: usize) -> Vec<Holders> {
    if !redundancy.is_shared() {
        return Vec::new();
    }
    let everything = RankSegments {
        has: vec![Run::new(0, NUM_SEGMENTS)],
        leaves: false,
    };
    let mut holders = divide(redundancy, partition, &vec![everything; size]).holders;
    if partition.is_partitioned() {
        // Adjacent segments hold the parameters of adjacent sections, and so tend to belong to one
        // stage.
        holders.sort_by_key(|one| (one.owner, one.shadow));
    }
    holders
}

/// Returns the segments that none of these ranks has.
pub(super) fn lost<'a>(kept: impl Iterator<Item = &'a [Run]>) -> Vec<u32> {
    let kept: BTreeSet<u32> = kept.flatten().copied().flat_map(Run::shards).collect();
    (0..NUM_SEGMENTS)
        .filter(|segment| !kept.contains(segment))
        .collect()
}

/// Assigns the segments to the ranks of a world. Every segment must exist on some rank.
pub(super) fn divide(
    redundancy: Redundancy,
    partition: Partition,
    by_rank: &[RankSegments],
) -> Division {
    let staying = by_rank.iter().filter(|rank| !rank.leaves).count();
    let num_copies = num_copies(redundancy, staying);
    let mut builder = DivisionBuilder {
        by_rank,
        kept: Vec::new(),
        loads: vec![0; by_rank.len()],
    };
    for segment in 0..NUM_SEGMENTS {
        builder.keep(segment, num_copies);
    }
    for segment in 0..NUM_SEGMENTS {
        builder.copy(segment, num_copies);
    }
    while builder.level(partition) {}
    builder.build()
}

fn num_copies(redundancy: Redundancy, size: usize) -> usize {
    match redundancy {
        Redundancy::Shadow => 2.min(size),
        Redundancy::None | Redundancy::Full => 1,
    }
}

/// An assignment under construction.
struct DivisionBuilder<'a> {
    by_rank: &'a [RankSegments],
    /// The ranks assigned to each segment.
    kept: Vec<Vec<usize>>,
    /// The number of segments assigned to each rank.
    loads: Vec<usize>,
}

impl DivisionBuilder<'_> {
    fn has(&self, rank: usize, segment: u32) -> bool {
        let runs = self.by_rank[rank].has.iter();
        runs.into_iter()
            .any(|run| run.start <= segment && segment < run.end)
    }

    /// Returns the ranks that stay, least loaded first.
    fn staying(&self) -> Vec<usize> {
        let ranks = 0..self.by_rank.len();
        let mut staying: Vec<usize> = ranks.filter(|rank| !self.by_rank[*rank].leaves).collect();
        staying.sort_by_key(|rank| (self.loads[*rank], *rank));
        staying
    }

    /// Assigns a segment to ranks that already have it, up to the number of copies.
    fn keep(&mut self, segment: u32, num_copies: usize) {
        let mut ranks = self.staying();
        ranks.retain(|rank| self.has(*rank, segment));
        ranks.truncate(num_copies);
        for rank in &ranks {
            self.loads[*rank] += 1;
        }
        self.kept.push(ranks);
    }

    /// Assigns an under-replicated segment to additional ranks.
    fn copy(&mut self, segment: u32, num_copies: usize) {
        let staying = self.staying();
        let Some(ranks) = self.kept.get_mut(segment as usize) else {
            return;
        };
        let others = staying.into_iter().filter(|rank| !ranks.contains(rank));
        let receiving: Vec<usize> = others.take(num_copies - ranks.len()).collect();
        for rank in &receiving {
            self.loads[*rank] += 1;
        }
        ranks.extend(receiving);
    }

    /// Moves one segment from the most loaded rank to the least loaded one, if the difference
    /// justifies a transfer. Returns whether a segment moved.
    fn level(&mut self, partition: Partition) -> bool {
        let staying = self.staying();
        let (Some(least), Some(most)) = (staying.first(), staying.last()) else {
            return false;
        };
        let average = self.loads.iter().sum::<usize>() / staying.len();
        // The most loaded rank limits the size of a partitioned model, so allow no slack.
        let slack = if partition.is_partitioned() {
            0
        } else {
            average / 2
        };
        if self.loads[*most] <= self.loads[*least] + 1 + slack {
            return false;
        }
        let movable = |ranks: &Vec<usize>| ranks.contains(most) && !ranks.contains(least);
        let Some(segment) = self.kept.iter().position(movable) else {
            return false;
        };
        let place = self.kept[segment].iter_mut().find(|rank| *rank == most);
        if let Some(place) = place {
            *place = *least;
        }
        self.loads[*most] -= 1;
        self.loads[*least] += 1;
        true
    }

    fn build(self) -> Division {
        let rank = |index: usize| RankId(u32::try_from(index).unwrap_or(u32::MAX));
        let mut owned = vec![0; self.by_rank.len()];
        let (mut holders, mut moves) = (Vec::new(), Vec::new());
        for (segment, ranks) in (0..NUM_SEGMENTS).zip(&self.kept) {
            let mut ranks = ranks.clone();
            ranks.sort_by_key(|rank| (owned[*rank], *rank));
            let Some(owner) = ranks.first().copied() else {
                continue;
            };
            owned[owner] += 1;
            holders.push(Holders {
                owner: rank(owner),
                shadow: ranks.get(1).copied().map(rank),
            });
            let has = (0..self.by_rank.len()).filter(|rank| self.has(*rank, segment));
            let Some(sender) = has.min_by_key(|rank| (!ranks.contains(rank), *rank)) else {
                continue;
            };
            let receiving = ranks.iter().filter(|rank| !self.has(**rank, segment));
            moves.extend(receiving.map(|to| Move {
                segment,
                from: rank(sender),
                to: rank(*to),
            }));
        }
        Division { holders, moves }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn rank_with(has: &[Run], leaves: bool) -> RankSegments {
        RankSegments {
            has: has.to_vec(),
            leaves,
        }
    }

    /// Returns the segments that each rank has under this assignment.
    fn ranks_with(holders: &[Holders], size: usize) -> Vec<RankSegments> {
        let has = |rank: usize| {
            let segments = (0..NUM_SEGMENTS).zip(holders);
            let segments = segments.filter(|(_, holders)| holders.has(RankId(rank as u32)));
            crate::tree::union(
                &segments
                    .map(|(segment, _)| Run::new(segment, segment + 1))
                    .collect::<Vec<_>>(),
            )
        };
        (0..size).map(|rank| rank_with(&has(rank), false)).collect()
    }

    #[test]
    fn partitioned_model_starts_in_contiguous_runs_and_stays_balanced() {
        let holders = initial(Redundancy::Shadow, Partition::Auto, 4);
        assert!(holders.is_sorted_by_key(|one| one.owner));
        let left = &ranks_with(&holders, 4)[..3];
        let holders = divide(Redundancy::Shadow, Partition::Auto, left).holders;
        for rank in (0..3).map(RankId) {
            let load = holders.iter().filter(|one| one.has(rank)).count();
            assert!((21..=22).contains(&load), "{load}");
        }
    }

    #[test]
    fn no_segment_moves_if_the_ranks_are_unchanged() {
        for redundancy in [Redundancy::Shadow, Redundancy::None] {
            for size in 1..9 {
                let holders = initial(redundancy, Partition::Whole, size);
                let division = divide(redundancy, Partition::Whole, &ranks_with(&holders, size));
                assert_eq!(division.moves, [], "{redundancy:?} over {size}");
            }
        }
        assert_eq!(initial(Redundancy::Full, Partition::Whole, 4), []);
    }

    #[test]
    fn only_segments_that_lost_a_holder_move_after_a_rank_failure() {
        let holders = initial(Redundancy::Shadow, Partition::Whole, 4);
        let lost = holders.iter().filter(|holders| holders.has(RankId(1)));
        let num_lost = lost.count();
        let mut left = ranks_with(&holders, 4);
        left.remove(1);
        assert_eq!(
            divide(Redundancy::Shadow, Partition::Whole, &left)
                .moves
                .len(),
            num_lost
        );
        // A joining rank takes over the failed rank's segments, and nothing else moves.
        left.push(RankSegments::default());
        let division = divide(Redundancy::Shadow, Partition::Whole, &left);
        assert_eq!(division.moves.len(), num_lost);
        assert!(division.moves.iter().all(|one| one.to == RankId(3)));
    }

    #[test]
    fn leaving_rank_hands_over_all_its_segments() {
        for redundancy in [Redundancy::Shadow, Redundancy::None] {
            let mut ranks = ranks_with(&initial(redundancy, Partition::Whole, 3), 3);
            ranks[2].leaves = true;
            let division = divide(redundancy, Partition::Whole, &ranks);
            assert!(division.holders.iter().all(|one| !one.has(RankId(2))));
            let is_sent = |segment: u32| division.moves.iter().any(|one| one.segment == segment);
            let lost = lost(ranks[..2].iter().map(|rank| rank.has.as_slice()));
            assert!(lost.into_iter().all(is_sent));
        }
    }

    proptest! {
        #[test]
        fn every_segment_has_its_copies_and_loads_are_even(
            sets in prop::collection::vec((any::<u32>(), any::<bool>()), 1..9),
            is_shadow in any::<bool>(),
        ) {
            let redundancy = if is_shadow { Redundancy::Shadow } else { Redundancy::None };
            let mut ranks: Vec<RankSegments> = sets
                .iter()
                .map(|(bits, leaves)| {
                    let runs = (0..NUM_SEGMENTS).filter(|segment| bits >> segment & 1 == 1);
                    let runs = runs.map(|segment| Run::new(segment, segment + 1));
                    rank_with(&runs.collect::<Vec<_>>(), *leaves)
                })
                .collect();
            // At least one rank stays, and every segment exists on some rank.
            ranks[0].leaves = false;
            for segment in lost(ranks.iter().map(|rank| rank.has.as_slice())) {
                ranks[0].has.push(Run::new(segment, segment + 1));
            }
            let division = divide(redundancy, Partition::Whole, &ranks);
            let staying: Vec<usize> = (0..ranks.len()).filter(|rank| !ranks[*rank].leaves).collect();
            prop_assert_eq!(division.holders.len(), NUM_SEGMENTS as usize);
            let has = |rank: RankId, segment: u32| {
                let mut runs = ranks[rank.0 as usize].has.iter();
                runs.any(|run| run.start <= segment && segment < run.end)
            };
            let mut loads = vec![0; ranks.len()];
            for (segment, holders) in (0..NUM_SEGMENTS).zip(&division.holders) {
                prop_assert_eq!(holders.shadow.is_some(), is_shadow && staying.len() > 1);
                prop_assert_ne!(holders.shadow, Some(holders.owner));
                for rank in std::iter::once(holders.owner).chain(holders.shadow) {
                    prop_assert!(!ranks[rank.0 as usize].leaves);
                    loads[rank.0 as usize] += 1;
                    let gets = |one: &&Move| one.segment == segment && one.to == rank;
                    let num_moves = division.moves.iter().filter(gets).count();
                    prop_assert_eq!(num_moves, usize::from(!has(rank, segment)));
                }
            }
            for one in &division.moves {
                prop_assert!(has(one.from, one.segment) && !has(one.to, one.segment));
                prop_assert!(division.holders[one.segment as usize].has(one.to));
            }
            let loads: Vec<i32> = staying.iter().map(|rank| loads[*rank]).collect();
            let spread = loads.iter().max().unwrap() - loads.iter().min().unwrap();
            let average = loads.iter().sum::<i32>() / loads.len() as i32;
            prop_assert!(spread <= 1 + average / 2, "{:?}", loads);
        }
    }
}
