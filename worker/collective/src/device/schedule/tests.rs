//! Property tests for all-reduce schedules. Each element must reach exactly one *owner*, the rank
//! that sums it. Sender and receiver must agree on each transfer, and the additions must follow the
//! fixed reduction tree.

use proptest::prelude::*;

use super::*;
use crate::membership::Membership;
use crate::testing::{bits, tree_sum};

/// Returns the subtrees that each rank holds, given that rank `shard_holders[shard]` holds `shard`.
fn holdings(size: u32, shard_holders: &[u32]) -> Vec<Vec<IndexRange>> {
    let num_shards = u32::try_from(shard_holders.len()).expect("the shard count fits in a u32");
    let held_ranges = |rank: u32| {
        let shards = (0..)
            .zip(shard_holders)
            .filter(|(_, holder)| **holder == rank);
        let shards: Vec<IndexRange> = shards
            .map(|(shard, _)| IndexRange::new(shard, shard + 1))
            .collect();
        tree::cover(num_shards, &shards)
    };
    (0..size).map(held_ranges).collect()
}

/// Generates a number of ranks, the holder of each shard, a vector length and a bucket length.
fn worlds() -> impl Strategy<Value = (u32, Vec<u32>, usize, usize)> {
    let shards =
        (1u32..9).prop_flat_map(|size| (Just(size), prop::collection::vec(0..size, 1..20)));
    (shards, 0usize..2_000_000, 1usize..1_500_000).prop_map(
        |((size, shard_holders), num_elements, bucket)| (size, shard_holders, num_elements, bucket),
    )
}

fn schedule(
    (size, shard_holders, num_elements, bucket): &(u32, Vec<u32>, usize, usize),
) -> Schedule {
    let num_shards = u32::try_from(shard_holders.len()).expect("the shard count fits in a u32");
    let held_ranges = holdings(*size, shard_holders);
    let schedule = Schedule::new(*size, num_shards, *num_elements, *bucket, &held_ranges);
    schedule.expect("every shard has one holder")
}

/// Returns the moves from `from` to `to`, in list order.
fn between(moves: &[Move], from: RankId, to: RankId) -> Vec<Move> {
    let moves = moves
        .iter()
        .filter(|movement| movement.from == from && movement.to == to);
    moves.cloned().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn buckets_tile_the_vector_and_chunks_tile_their_bucket(world in worlds()) {
        let schedule = schedule(&world);
        let mut next = 0;
        for bucket in 0..schedule.num_buckets() {
            prop_assert_eq!(schedule.bucket(bucket).start, next);
            for owner in (0..world.0).map(RankId) {
                let chunk = schedule.chunk(bucket, owner);
                prop_assert_eq!(chunk.start, next);
                prop_assert!(chunk.start.is_multiple_of(BLOCK_ELEMENTS) || chunk.is_empty());
                prop_assert!(chunk.len() <= schedule.part_elements(owner));
                next = chunk.end;
            }
            prop_assert_eq!(schedule.bucket(bucket).end, next);
        }
        prop_assert_eq!(next, world.2);
        prop_assert!(schedule.bucket(schedule.num_buckets()).is_empty());
    }

    #[test]
    fn both_ends_agree_on_moves_and_each_part_reaches_its_owner_once(world in worlds()) {
        let schedule = schedule(&world);
        let ranks = || (0..world.0).map(RankId);
        for bucket in 0..schedule.num_buckets() {
            let scatters: Vec<_> = ranks().map(|rank| schedule.scatter(bucket, rank)).collect();
            let gathers: Vec<_> = ranks().map(|rank| schedule.gather(bucket, rank)).collect();
            for (from, to) in ranks().flat_map(|from| ranks().map(move |to| (from, to))) {
                let moves_at = |moves: &[Vec<Move>], rank| {
                    between(&moves[Membership::index(rank)], from, to)
                };
                let expected: Vec<Move> = schedule
                    .leaves_held_by(from)
                    .map(Payload::Leaf)
                    .map(|payload| Move { from, to, payload, range: schedule.chunk(bucket, to) })
                    .filter(|movement| from != to && !movement.range.is_empty())
                    .collect();
                prop_assert_eq!(moves_at(&scatters, from), expected.clone());
                prop_assert_eq!(moves_at(&scatters, to), expected);
                let payload = Payload::TotalSum;
                let total = Move { from, to, payload, range: schedule.chunk(bucket, from) };
                let expected: Vec<Move> = [total]
                    .into_iter()
                    .filter(|movement| from != to && !movement.range.is_empty())
                    .collect();
                prop_assert_eq!(moves_at(&gathers, from), expected.clone());
                prop_assert_eq!(moves_at(&gathers, to), expected);
            }
            let num_moves: usize = scatters.iter().chain(&gathers).map(Vec::len).sum();
            let between_all = |moves: &[Vec<Move>]| -> usize {
                ranks()
                    .map(|rank| {
                        let moves = &moves[Membership::index(rank)];
                        moves.iter().filter(|movement| movement.from == rank).count()
                    })
                    .sum()
            };
            prop_assert_eq!(num_moves, 2 * (between_all(&scatters) + between_all(&gathers)));
        }
    }

    #[test]
    fn additions_match_the_reference_tree_sum_bitwise(world in worlds()) {
        let schedule = schedule(&world);
        let leaves = schedule.leaves().iter().map(|(range, _)| tree_sum(*range, 50));
        let mut values: Vec<Vec<f32>> = leaves.collect();
        for Add { into, from } in schedule.adds() {
            prop_assert!(into < from);
            let right = std::mem::take(&mut values[*from]);
            prop_assert_eq!(right.len(), 50, "a sum is used once");
            for (left, right) in values[*into].iter_mut().zip(right) {
                *left += right;
            }
        }
        let num_shards = u32::try_from(world.1.len()).expect("the shard count fits in a u32");
        prop_assert_eq!(bits(&values[0]), bits(&tree_sum(IndexRange::new(0, num_shards), 50)));
        prop_assert!(values[1..].iter().all(Vec::is_empty), "every sum is used");
    }
}

#[test]
fn schedule_for_a_small_example() {
    // Three ranks, five shards: rank 0 holds 0..2, rank 1 holds 2 and 4, and rank 2 holds 3.
    let shard_holders = [0, 0, 1, 2, 1];
    let schedule = schedule(&(
        3,
        shard_holders.to_vec(),
        6 * BLOCK_ELEMENTS + 5,
        4 * BLOCK_ELEMENTS,
    ));
    let leaves: Vec<String> = schedule
        .leaves()
        .iter()
        .map(|(range, holder)| format!("{range} at rank {holder}"))
        .collect();
    let expected = [
        "0..2 at rank 0",
        "2..3 at rank 1",
        "3..4 at rank 2",
        "4..5 at rank 1",
    ];
    assert_eq!(leaves, expected);
    let add = |into, from| Add { into, from };
    assert_eq!(schedule.adds(), [add(1, 2), add(0, 1), add(0, 3)]);
    assert_eq!(schedule.num_buckets(), 2);
    let block = |start: usize, end: usize| start * BLOCK_ELEMENTS..end * BLOCK_ELEMENTS;
    let chunks: Vec<_> = (0..3)
        .map(|owner| schedule.chunk(0, RankId(owner)))
        .collect();
    assert_eq!(chunks, [block(0, 1), block(1, 2), block(2, 4)]);
    let last = schedule.chunk(1, RankId(2));
    assert_eq!(last, 6 * BLOCK_ELEMENTS..6 * BLOCK_ELEMENTS + 5);
    // Rank 0 receives three parts of one block each, for each of two in-flight buckets.
    let rank_0_scratch = schedule.scratch_elements(RankId(0), Mode::Canonical);
    assert_eq!(rank_0_scratch, 2 * 3 * BLOCK_ELEMENTS);
    assert_eq!(schedule.scratch_elements(RankId(0), Mode::Fast), 0);
    let rank_1_scratch = schedule.scratch_elements(RankId(1), Mode::Fast);
    assert_eq!(rank_1_scratch, 2 * 4 * BLOCK_ELEMENTS);
}

#[test]
fn invalid_schedules_are_rejected_with_a_reason() {
    let full_holdings = vec![vec![IndexRange::new(0, 2)]];
    let error_for = |num_shards, num_elements, bucket, holdings: &[Vec<IndexRange>]| {
        Schedule::new(1, num_shards, num_elements, bucket, holdings)
            .expect_err("the schedule is invalid")
    };
    assert!(error_for(2, 10, 0, &full_holdings).contains("the bucket size is zero"));
    assert!(error_for(3, 10, 1, &full_holdings).contains("no rank holds shards 2..3"));
    assert!(error_for(0, 10, 1, &full_holdings).contains("at least one shard"));
    assert!(error_for(2, usize::MAX, 1, &full_holdings).contains("exceed the address space"));
    let unbounded = Schedule::new(1, 2, 10, usize::MAX, &full_holdings).expect("one bucket");
    assert_eq!(unbounded.num_buckets(), 1);
}
