//! Divides the logical shards among machines, so that each holds few subtrees of the reduction tree.
//!
//! A machine sends one gradient to the others for each of its subtrees (ADR 45). Its ranks are
//! consecutive, so `machine_sizes` describes a world: the number of ranks on each machine, in order.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use muster_cluster::tree::IndexRange;

/// Returns the number of shards of each rank, for the fastest division with at most one subtree per
/// machine, with at most two, and so on up to the number that `balanced` has.
pub(super) fn divisions(
    balanced: &[u32],
    shard_us: &[u64],
    machine_sizes: &[usize],
) -> Vec<Vec<u32>> {
    let search = Search::new(balanced, shard_us, machine_sizes);
    let most_subtrees = subtrees_by_machine(balanced, machine_sizes).max();
    let limits = 1..=most_subtrees.unwrap_or_default();
    limits.filter_map(|limit| search.fastest(limit)).collect()
}

/// Returns the most data that any machine sends or receives in a step, in units of one gradient
/// divided by the number of ranks. `counts` has the number of shards of each rank.
pub(super) fn traffic(counts: &[u32], machine_sizes: &[usize]) -> u64 {
    let num_ranks = counts.len() as u64;
    let num_other_machines = machine_sizes.len().saturating_sub(1) as u64;
    let all_subtrees: u64 = subtrees_by_machine(counts, machine_sizes).sum();
    let machines = subtrees_by_machine(counts, machine_sizes).zip(machine_sizes);
    // Each rank adds one slice of all sums, and returns the mean of that slice.
    let traffic = machines.map(|(num_subtrees, size)| {
        let own_slices = *size as u64;
        let other_slices = num_ranks - own_slices;
        let sent = num_subtrees * other_slices + num_other_machines * own_slices;
        let received = (all_subtrees - num_subtrees) * own_slices + other_slices;
        sent.max(received)
    });
    traffic.max().unwrap_or_default()
}

/// Returns whether every machine holds one subtree, which causes the least traffic.
pub(super) fn is_aligned(counts: &[u32], machine_sizes: &[usize]) -> bool {
    subtrees_by_machine(counts, machine_sizes).all(|num_subtrees| num_subtrees == 1)
}

/// Gives each rank one shard, and each remaining shard to the rank that would finish it first.
pub(super) fn split_by_speed(num_shards: u32, shard_us: &[u64]) -> Vec<u32> {
    let mut counts = vec![1; shard_us.len()];
    let num_left = (num_shards as usize).saturating_sub(shard_us.len());
    for (_, rank) in further_shards(shard_us).take(num_left) {
        counts[rank] += 1;
    }
    counts
}

/// Yields the end time and the rank of each shard after the first of every rank, earliest first.
fn further_shards(shard_us: &[u64]) -> impl Iterator<Item = (u64, usize)> {
    let second_shards = shard_us.iter().map(|shard_us| 2 * shard_us).zip(0..);
    let mut next: BinaryHeap<Reverse<(u64, usize)>> = second_shards.map(Reverse).collect();
    std::iter::from_fn(move || {
        let Reverse((end_us, rank)) = next.pop()?;
        next.push(Reverse((end_us + shard_us[rank], rank)));
        Some((end_us, rank))
    })
}

/// A search for the boundaries between the machines' shards. It tries only those that result from
/// rounding a balanced boundary to a power of two, so its time is linear in the number of machines.
struct Search<'a> {
    num_shards: u32,
    /// The compute time of the balanced division. No machine gains by finishing earlier.
    balanced_us: u64,
    machines: Vec<Machine<'a>>,
}

struct Machine<'a> {
    shard_us: &'a [u64],
    /// The compute time with one shard per rank, and with each further shard.
    times_us: Vec<u64>,
    balanced_end: u32,
    /// The candidates for the end of its shards.
    ends: BTreeSet<u32>,
}

/// The quality of the boundaries up to some machine. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    compute_us: u64,
    num_subtrees: u64,
    distance_from_balanced: u64,
}

/// The best boundaries with which a machine's shards stop at `end`.
struct Choice {
    end: u32,
    score: Score,
    /// The index of the previous machine's choice.
    previous: usize,
}

impl<'a> Search<'a> {
    fn new(balanced: &[u32], mut shard_us: &'a [u64], machine_sizes: &[usize]) -> Self {
        let num_shards: u32 = balanced.iter().sum();
        let times = balanced.iter().zip(shard_us);
        let times = times.map(|(count, shard_us)| u64::from(*count) * shard_us);
        let balanced_us = times.max().unwrap_or_default();
        let mut num_ranks = 0;
        let mut machines = Vec::new();
        for (shards, size) in shards_by_machine(balanced, machine_sizes).zip(machine_sizes) {
            let (own, later) = shard_us.split_at(*size);
            shard_us = later;
            num_ranks += *size as u64;
            let proportional_end = u64::from(num_shards) * num_ranks / balanced.len() as u64;
            let ends = roundings(shards.end.into()).chain(roundings(proportional_end));
            let slowest_us = own.iter().copied().max().unwrap_or_default();
            // Alignment never needs more than twice the balanced compute time.
            let further = further_shards(own).map(|(end_us, _)| end_us.max(slowest_us));
            let further = further.take_while(|end_us| *end_us <= 2 * balanced_us);
            let times_us = std::iter::once(slowest_us).chain(further);
            machines.push(Machine {
                shard_us: own,
                times_us: times_us.take(num_shards as usize).collect(),
                balanced_end: shards.end,
                ends: ends.map(|end| end.min(num_shards.into()) as u32).collect(),
            });
        }
        Self {
            num_shards,
            balanced_us,
            machines,
        }
    }

    /// Returns each rank's number of shards, if no machine may hold more than `max_subtrees`.
    fn fastest(&self, max_subtrees: u64) -> Option<Vec<u32>> {
        let origin = Choice {
            end: 0,
            score: Score {
                compute_us: self.balanced_us,
                num_subtrees: 0,
                distance_from_balanced: 0,
            },
            previous: 0,
        };
        let mut choices = vec![vec![origin]];
        for machine in &self.machines {
            let earlier = choices.last()?;
            let ends = machine.ends.iter();
            let best =
                ends.filter_map(|end| self.best_choice(machine, *end, earlier, max_subtrees));
            choices.push(best.collect());
        }
        let mut complete = choices.last()?.iter();
        let mut choice = complete.find(|choice| choice.end == self.num_shards)?;
        let mut by_machine = Vec::new();
        for (machine, earlier) in self.machines.iter().zip(&choices).rev() {
            let previous = &earlier[choice.previous];
            by_machine.push(split_by_speed(choice.end - previous.end, machine.shard_us));
            choice = previous;
        }
        Some(by_machine.into_iter().rev().flatten().collect())
    }

    fn best_choice(
        &self,
        machine: &Machine<'_>,
        end: u32,
        earlier: &[Choice],
        max_subtrees: u64,
    ) -> Option<Choice> {
        let extend = |(index, previous): (usize, &Choice)| {
            let count = end.checked_sub(previous.end)? as usize;
            let num_further = count.checked_sub(machine.shard_us.len())?;
            let compute_us = *machine.times_us.get(num_further)?;
            let num_subtrees = count_subtrees(self.num_shards, IndexRange::new(previous.end, end));
            let distance = u64::from(end.abs_diff(machine.balanced_end));
            let score = Score {
                compute_us: previous.score.compute_us.max(compute_us),
                num_subtrees: previous.score.num_subtrees + num_subtrees,
                distance_from_balanced: previous.score.distance_from_balanced + distance,
            };
            (num_subtrees <= max_subtrees).then_some(Choice {
                end,
                score,
                previous: index,
            })
        };
        let choices = earlier.iter().enumerate().filter_map(extend);
        choices.min_by_key(|choice| choice.score)
    }
}

/// Yields `value` rounded down and up to each power of two.
fn roundings(value: u64) -> impl Iterator<Item = u64> {
    let steps = (0..=u32::BITS).map(|exponent| 1 << exponent);
    steps.flat_map(move |step| [value / step * step, value.next_multiple_of(step)])
}

fn shards_by_machine(
    mut counts: &[u32],
    machine_sizes: &[usize],
) -> impl Iterator<Item = IndexRange> {
    let mut end = 0;
    machine_sizes.iter().map(move |size| {
        let (own, later) = counts.split_at(*size);
        counts = later;
        let start = end;
        end += own.iter().sum::<u32>();
        IndexRange::new(start, end)
    })
}

fn subtrees_by_machine(counts: &[u32], machine_sizes: &[usize]) -> impl Iterator<Item = u64> {
    let num_shards = counts.iter().sum();
    shards_by_machine(counts, machine_sizes).map(move |shards| count_subtrees(num_shards, shards))
}

/// Returns the length of `tree::subtrees`, without allocating.
fn count_subtrees(num_shards: u32, shards: IndexRange) -> u64 {
    let mut start = u64::from(shards.start);
    let end = u64::from(shards.end);
    let mut count = 0;
    while start < end {
        let mut exponent = start.trailing_zeros().min(u32::BITS);
        // Only the last subtrees can be cut off.
        if shards.end < num_shards {
            exponent = exponent.min((end - start).ilog2());
        }
        start += 1 << exponent;
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use muster_cluster::tree;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn subtrees_are_counted_as_the_tree_forms_them() {
        for num_shards in 1..40 {
            for end in 1..=num_shards {
                for shards in (0..end).map(|start| IndexRange::new(start, end)) {
                    let expected = tree::subtrees(num_shards, shards).len() as u64;
                    assert_eq!(count_subtrees(num_shards, shards), expected, "{shards}");
                }
            }
        }
    }

    #[test]
    fn traffic_of_whole_machines_is_that_of_a_ring() {
        // A ring on four machines sends 1.5 gradients.
        assert_eq!(traffic(&[1; 32], &[8; 4]), 48);
        assert_eq!(traffic(&[3, 3, 2], &[3]), 0);
        // The first two machines hold two subtrees each.
        assert_eq!(traffic(&[3, 3, 2], &[1; 3]), 6);
        assert_eq!(traffic(&[4, 2, 2], &[1; 3]), 4);
    }

    proptest! {
        #[test]
        fn every_division_is_complete_and_the_last_is_as_fast_as_the_balanced_one(
            machines in prop::collection::vec(prop::collection::vec(1u64..5, 1..6), 1..8),
            extra_shards in 0u32..100,
        ) {
            let sizes: Vec<usize> = machines.iter().map(Vec::len).collect();
            let shard_us = machines.concat();
            let num_shards = shard_us.len() as u32 + extra_shards;
            let balanced = split_by_speed(num_shards, &shard_us);
            let time = |counts: &[u32]| {
                counts.iter().zip(&shard_us).map(|(count, us)| u64::from(*count) * us).max()
            };
            let all = divisions(&balanced, &shard_us, &sizes);
            for counts in &all {
                prop_assert_eq!(counts.len(), shard_us.len());
                prop_assert_eq!(counts.iter().sum::<u32>(), num_shards);
                prop_assert!(!counts.contains(&0));
            }
            prop_assert_eq!(time(all.last().unwrap()), time(&balanced));
        }

        /// Compares with a brute-force search over two or three ranks.
        #[test]
        fn assignment_by_speed_is_optimal(shard_us in prop::collection::vec(1u64..1_000, 2..4), extra_shards in 0u32..9) {
            let size = u32::try_from(shard_us.len()).unwrap();
            let num_shards = size + extra_shards;
            let time = |counts: &[u32]| {
                counts.iter().zip(&shard_us).map(|(count, us)| u64::from(*count) * us).max().unwrap()
            };
            let mut best = u64::MAX;
            let max = num_shards - size + 1;
            for first in 1..=max {
                for second in 1..=max {
                    let counts: Vec<u32> = match shard_us.len() {
                        2 if first + second == num_shards => vec![first, second],
                        3 if first + second < num_shards => vec![first, second, num_shards - first - second],
                        _ => continue,
                    };
                    best = best.min(time(&counts));
                }
            }
            prop_assert_eq!(time(&split_by_speed(num_shards, &shard_us)), best);
        }
    }
}
