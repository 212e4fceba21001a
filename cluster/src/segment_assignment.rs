//! Assigns the segments (fixed slices) of a sharded optimizer state to the ranks of a world. The
//! goals, in order, are the requested number of copies, few transfers and an even load. Copies are
//! concentrated on few pairs of ranks (Cidon et al., Copysets, USENIX ATC 2013), so that two
//! simultaneous failures rarely hit both holders of a segment.

use std::collections::BTreeSet;

use crate::ids::RankId;
use crate::job::spec::{Partition, Redundancy};
use crate::segments::{Holders, Move, NUM_SEGMENTS};
use crate::tree::IndexRange;

/// The segments of one rank of the next world, before reassignment.
#[derive(Clone, Debug, Default)]
pub struct RankSegments {
    /// The segments that the rank has, up to date with the world's first step.
    pub present: Vec<IndexRange>,
    /// Whether the rank only hands over its segments and then leaves.
    pub is_leaving: bool,
}

/// The holders of all segments, and the transfers needed to reach that assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentAssignment {
    pub holders: Vec<Holders>,
    pub moves: Vec<Move>,
}

/// Assigns the segments of a new optimizer, or of one restored from a checkpoint. No transfers are
/// needed, because any rank can load any segment. Empty if the state is fully replicated.
pub fn initial(redundancy: Redundancy, partition: Partition, size: usize) -> Vec<Holders> {
    if !redundancy.shards_optimizer_state() {
        return Vec::new();
    }
    let all_segments = RankSegments {
        present: vec![IndexRange::new(0, NUM_SEGMENTS)],
        is_leaving: false,
    };
    let mut holders = assign(redundancy, partition, &vec![all_segments; size]).holders;
    if partition.is_partitioned() {
        // Adjacent segments hold the parameters of adjacent layers, and so tend to belong to one
        // pipeline stage.
        holders.sort_by_key(|holders| (holders.owner, holders.shadow));
    }
    holders
}

/// Returns the segments that none of these ranks has.
pub fn missing_segments<'a>(assigned: impl Iterator<Item = &'a [IndexRange]>) -> Vec<u32> {
    let assigned: BTreeSet<u32> = assigned
        .flatten()
        .copied()
        .flat_map(IndexRange::shards)
        .collect();
    (0..NUM_SEGMENTS)
        .filter(|segment| !assigned.contains(segment))
        .collect()
}

/// Assigns the segments to the ranks of a world. Every segment must exist on some rank.
pub fn assign(
    redundancy: Redundancy,
    partition: Partition,
    by_rank: &[RankSegments],
) -> SegmentAssignment {
    let staying = by_rank.iter().filter(|rank| !rank.is_leaving).count();
    let num_copies = num_copies(redundancy, staying);
    let mut builder = AssignmentBuilder {
        by_rank,
        assigned: Vec::new(),
        loads: vec![0; by_rank.len()],
    };
    for segment in 0..NUM_SEGMENTS {
        builder.assign_existing(segment, num_copies);
    }
    for segment in 0..NUM_SEGMENTS {
        builder.replicate(segment, num_copies);
    }
    while builder.rebalance_once(partition) {}
    builder.build()
}

fn num_copies(redundancy: Redundancy, size: usize) -> usize {
    match redundancy {
        Redundancy::Shadow => 2.min(size),
        Redundancy::None | Redundancy::Full => 1,
    }
}

/// An assignment under construction.
struct AssignmentBuilder<'a> {
    by_rank: &'a [RankSegments],
    /// The ranks assigned to each segment.
    assigned: Vec<Vec<usize>>,
    /// The number of segments assigned to each rank.
    loads: Vec<usize>,
}

impl AssignmentBuilder<'_> {
    fn has(&self, rank: usize, segment: u32) -> bool {
        let ranges = self.by_rank[rank].present.iter();
        ranges
            .into_iter()
            .any(|range| range.start <= segment && segment < range.end)
    }

    /// Returns the ranks that stay, least loaded first.
    fn staying(&self) -> Vec<usize> {
        let ranks = 0..self.by_rank.len();
        let mut staying: Vec<usize> = ranks
            .filter(|rank| !self.by_rank[*rank].is_leaving)
            .collect();
        staying.sort_by_key(|rank| (self.loads[*rank], *rank));
        staying
    }

    /// Assigns a segment to ranks that already have it, up to the number of copies.
    fn assign_existing(&mut self, segment: u32, num_copies: usize) {
        let mut ranks = self.staying();
        ranks.retain(|rank| self.has(*rank, segment));
        ranks.truncate(num_copies);
        for rank in &ranks {
            self.loads[*rank] += 1;
        }
        self.assigned.push(ranks);
    }

    /// Assigns an under-replicated segment to additional ranks.
    fn replicate(&mut self, segment: u32, num_copies: usize) {
        let staying = self.staying();
        let Some(ranks) = self.assigned.get_mut(segment as usize) else {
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
    fn rebalance_once(&mut self, partition: Partition) -> bool {
        let staying = self.staying();
        let (Some(least_loaded), Some(most_loaded)) = (staying.first(), staying.last()) else {
            return false;
        };
        let average = self.loads.iter().sum::<usize>() / staying.len();
        // The most loaded rank limits the size of a partitioned model, so allow no slack.
        let slack = if partition.is_partitioned() {
            0
        } else {
            average / 2
        };
        if self.loads[*most_loaded] <= self.loads[*least_loaded] + 1 + slack {
            return false;
        }
        let movable =
            |ranks: &Vec<usize>| ranks.contains(most_loaded) && !ranks.contains(least_loaded);
        let Some(segment) = self.assigned.iter().position(movable) else {
            return false;
        };
        let holder = self.assigned[segment]
            .iter_mut()
            .find(|rank| *rank == most_loaded);
        if let Some(holder) = holder {
            *holder = *least_loaded;
        }
        self.loads[*most_loaded] -= 1;
        self.loads[*least_loaded] += 1;
        true
    }

    fn build(self) -> SegmentAssignment {
        let rank = |index: usize| RankId(u32::try_from(index).unwrap_or(u32::MAX));
        let mut owned = vec![0; self.by_rank.len()];
        let mut holders = Vec::new();
        let mut moves = Vec::new();
        for (segment, ranks) in (0..NUM_SEGMENTS).zip(&self.assigned) {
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
            let sources = (0..self.by_rank.len()).filter(|rank| self.has(*rank, segment));
            let Some(sender) = sources.min_by_key(|rank| (!ranks.contains(rank), *rank)) else {
                continue;
            };
            let receiving = ranks.iter().filter(|rank| !self.has(**rank, segment));
            moves.extend(receiving.map(|to| Move {
                segment,
                from: rank(sender),
                to: rank(*to),
            }));
        }
        SegmentAssignment { holders, moves }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn rank_with(present: &[IndexRange], is_leaving: bool) -> RankSegments {
        RankSegments {
            present: present.to_vec(),
            is_leaving,
        }
    }

    /// Returns the segments that each rank has under this assignment.
    fn ranks_with(holders: &[Holders], size: usize) -> Vec<RankSegments> {
        let has = |rank: usize| {
            let segments = (0..NUM_SEGMENTS).zip(holders);
            let segments = segments.filter(|(_, holders)| holders.has(RankId(rank as u32)));
            crate::tree::union(
                &segments
                    .map(|(segment, _)| IndexRange::new(segment, segment + 1))
                    .collect::<Vec<_>>(),
            )
        };
        (0..size).map(|rank| rank_with(&has(rank), false)).collect()
    }

    #[test]
    fn partitioned_model_starts_in_contiguous_ranges_and_stays_balanced() {
        let holders = initial(Redundancy::Shadow, Partition::Auto, 4);
        assert!(holders.is_sorted_by_key(|holders| holders.owner));
        let survivors = &ranks_with(&holders, 4)[..3];
        let holders = assign(Redundancy::Shadow, Partition::Auto, survivors).holders;
        for rank in (0..3).map(RankId) {
            let load = holders.iter().filter(|holders| holders.has(rank)).count();
            assert!((21..=22).contains(&load), "{load}");
        }
    }

    #[test]
    fn no_segment_moves_if_the_ranks_are_unchanged() {
        for redundancy in [Redundancy::Shadow, Redundancy::None] {
            for size in 1..9 {
                let holders = initial(redundancy, Partition::Unpartitioned, size);
                let assignment = assign(
                    redundancy,
                    Partition::Unpartitioned,
                    &ranks_with(&holders, size),
                );
                assert_eq!(assignment.moves, [], "{redundancy:?} over {size}");
            }
        }
        assert_eq!(initial(Redundancy::Full, Partition::Unpartitioned, 4), []);
    }

    #[test]
    fn only_segments_that_lost_a_holder_move_after_a_rank_failure() {
        let holders = initial(Redundancy::Shadow, Partition::Unpartitioned, 4);
        let lost = holders.iter().filter(|holders| holders.has(RankId(1)));
        let num_lost = lost.count();
        let mut survivors = ranks_with(&holders, 4);
        survivors.remove(1);
        assert_eq!(
            assign(Redundancy::Shadow, Partition::Unpartitioned, &survivors)
                .moves
                .len(),
            num_lost
        );
        // A joining rank takes over the failed rank's segments, and nothing else moves.
        survivors.push(RankSegments::default());
        let assignment = assign(Redundancy::Shadow, Partition::Unpartitioned, &survivors);
        assert_eq!(assignment.moves.len(), num_lost);
        assert!(
            assignment
                .moves
                .iter()
                .all(|transfer| transfer.to == RankId(3))
        );
    }

    #[test]
    fn leaving_rank_hands_over_all_its_segments() {
        for redundancy in [Redundancy::Shadow, Redundancy::None] {
            let mut ranks = ranks_with(&initial(redundancy, Partition::Unpartitioned, 3), 3);
            ranks[2].is_leaving = true;
            let assignment = assign(redundancy, Partition::Unpartitioned, &ranks);
            assert!(
                assignment
                    .holders
                    .iter()
                    .all(|holders| !holders.has(RankId(2)))
            );
            let is_sent = |segment: u32| {
                assignment
                    .moves
                    .iter()
                    .any(|transfer| transfer.segment == segment)
            };
            let lost = missing_segments(ranks[..2].iter().map(|rank| rank.present.as_slice()));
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
                .map(|(bits, is_leaving)| {
                    let ranges = (0..NUM_SEGMENTS).filter(|segment| bits >> segment & 1 == 1);
                    let ranges = ranges.map(|segment| IndexRange::new(segment, segment + 1));
                    rank_with(&ranges.collect::<Vec<_>>(), *is_leaving)
                })
                .collect();
            // At least one rank stays, and every segment exists on some rank.
            ranks[0].is_leaving = false;
            for segment in missing_segments(ranks.iter().map(|rank| rank.present.as_slice())) {
                ranks[0].present.push(IndexRange::new(segment, segment + 1));
            }
            let assignment = assign(redundancy, Partition::Unpartitioned, &ranks);
            let staying: Vec<usize> =
                (0..ranks.len()).filter(|rank| !ranks[*rank].is_leaving).collect();
            prop_assert_eq!(assignment.holders.len(), NUM_SEGMENTS as usize);
            let has = |rank: RankId, segment: u32| {
                let mut ranges = ranks[rank.0 as usize].present.iter();
                ranges.any(|range| range.start <= segment && segment < range.end)
            };
            let mut loads = vec![0; ranks.len()];
            for (segment, holders) in (0..NUM_SEGMENTS).zip(&assignment.holders) {
                prop_assert_eq!(holders.shadow.is_some(), is_shadow && staying.len() > 1);
                prop_assert_ne!(holders.shadow, Some(holders.owner));
                for rank in std::iter::once(holders.owner).chain(holders.shadow) {
                    prop_assert!(!ranks[rank.0 as usize].is_leaving);
                    loads[rank.0 as usize] += 1;
                    let is_transfer = |transfer: &&Move| transfer.segment == segment && transfer.to == rank;
                    let num_moves = assignment.moves.iter().filter(is_transfer).count();
                    prop_assert_eq!(num_moves, usize::from(!has(rank, segment)));
                }
            }
            for transfer in &assignment.moves {
                prop_assert!(has(transfer.from, transfer.segment) && !has(transfer.to, transfer.segment));
                prop_assert!(assignment.holders[transfer.segment as usize].has(transfer.to));
            }
            let loads: Vec<i32> = staying.iter().map(|rank| loads[*rank]).collect();
            let spread = loads.iter().max().unwrap() - loads.iter().min().unwrap();
            let average = loads.iter().sum::<i32>() / loads.len() as i32;
            prop_assert!(spread <= 1 + average / 2, "{:?}", loads);
        }
    }
}
