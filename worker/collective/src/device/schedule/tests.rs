//! Property tests for schedules: every element of every sum is sent to exactly one owner, sender
//! and receiver agree on each move, and the additions follow the tree.

use proptest::prelude::*;

use super::*;
use crate::membership::Membership;
use crate::testing::{bits, tree_sum};

/// Returns each rank's holdings, given that rank `of[shard]` holds `shard`.
fn holdings(size: u32, of: &[u32]) -> Vec<Vec<Run>> {
    let num_shards = u32::try_from(of.len()).expect("the shard count fits in a u32");
    let held = |rank: u32| {
        let shards = (0..).zip(of).filter(|(_, holder)| **holder == rank);
        let shards: Vec<Run> = shards.map(|(at, _)| Run::new(at, at + 1)).collect();
        tree::cover(num_shards, &shards)
    };
    (0..size).map(held).collect()
}

/// Generates a world size, the holder of each shard, an arena length and a bucket length.
fn worlds() -> impl Strategy<Value = (u32, Vec<u32>, usize, usize)> {
    let shards =
        (1u32..9).prop_flat_map(|size| (Just(size), prop::collection::vec(0..size, 1..20)));
    (shards, 0usize..2_000_000, 1usize..1_500_000)
        .prop_map(|((size, of), num_elements, bucket)| (size, of, num_elements, bucket))
}

fn schedule((size, of, num_elements, bucket): &(u32, Vec<u32>, usize, usize)) -> Schedule {
    let num_shards = u32::try_from(of.len()).expect("the shard count fits in a u32");
    let held = holdings(*size, of);
    let schedule = Schedule::new(*size, num_shards, *num_elements, *bucket, &held);
    schedule.expect("every shard has one holder")
}

/// Returns the moves from `from` to `to`, in list order.
fn between(moves: &[Move], from: RankId, to: RankId) -> Vec<Move> {
    let moves = moves.iter().filter(|one| one.from == from && one.to == to);
    moves.cloned().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn buckets_tile_the_arena_and_chunks_tile_their_bucket(world in worlds()) {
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
                let of = |moves: &[Vec<Move>], rank| {
                    between(&moves[Membership::index(rank)], from, to)
                };
                let expected: Vec<Move> = schedule
                    .leaves_of(from)
                    .map(Payload::Leaf)
                    .map(|payload| Move { from, to, payload, range: schedule.chunk(bucket, to) })
                    .filter(|one| from != to && !one.range.is_empty())
                    .collect();
                prop_assert_eq!(of(&scatters, from), expected.clone());
                prop_assert_eq!(of(&scatters, to), expected);
                let payload = Payload::Total;
                let total = Move { from, to, payload, range: schedule.chunk(bucket, from) };
                let expected: Vec<Move> = [total]
                    .into_iter()
                    .filter(|one| from != to && !one.range.is_empty())
                    .collect();
                prop_assert_eq!(of(&gathers, from), expected.clone());
                prop_assert_eq!(of(&gathers, to), expected);
            }
            let num_moves: usize = scatters.iter().chain(&gathers).map(Vec::len).sum();
            let between_all = |moves: &[Vec<Move>]| -> usize {
                ranks()
                    .map(|rank| {
                        let moves = &moves[Membership::index(rank)];
                        moves.iter().filter(|one| one.from == rank).count()
                    })
                    .sum()
            };
            prop_assert_eq!(num_moves, 2 * (between_all(&scatters) + between_all(&gathers)));
        }
    }

    #[test]
    fn additions_match_the_reference_tree_sum_bitwise(world in worlds()) {
        let schedule = schedule(&world);
        let leaves = schedule.leaves().iter().map(|(run, _)| tree_sum(*run, 50));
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
        prop_assert_eq!(bits(&values[0]), bits(&tree_sum(Run::new(0, num_shards), 50)));
        prop_assert!(values[1..].iter().all(Vec::is_empty), "every sum is used");
    }
}

#[test]
fn schedule_for_a_small_example() {
    // Three ranks, five shards: rank 0 holds 0..2, rank 1 holds 2 and 4, and rank 2 holds 3.
    let of = [0, 0, 1, 2, 1];
    let schedule = schedule(&(3, of.to_vec(), 6 * BLOCK_ELEMENTS + 5, 4 * BLOCK_ELEMENTS));
    let leaves: Vec<String> = schedule
        .leaves()
        .iter()
        .map(|(run, holder)| format!("{run} at rank {holder}"))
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
    let of_rank_0 = schedule.scratch_elements(RankId(0), Mode::Canonical);
    assert_eq!(of_rank_0, 2 * 3 * BLOCK_ELEMENTS);
    assert_eq!(schedule.scratch_elements(RankId(0), Mode::Fast), 0);
    let of_rank_1 = schedule.scratch_elements(RankId(1), Mode::Fast);
    assert_eq!(of_rank_1, 2 * 4 * BLOCK_ELEMENTS);
}

#[test]
fn invalid_schedules_are_rejected_with_a_reason() {
    let whole = vec![vec![Run::new(0, 2)]];
    let refusal = |num_shards, num_elements, bucket, holdings: &[Vec<Run>]| {
        Schedule::new(1, num_shards, num_elements, bucket, holdings)
            .expect_err("the schedule is invalid")
    };
    assert!(refusal(2, 10, 0, &whole).contains("the bucket size is zero"));
    assert!(refusal(3, 10, 1, &whole).contains("no rank holds shards 2..3"));
    assert!(refusal(0, 10, 1, &whole).contains("at least one shard"));
    assert!(refusal(2, usize::MAX, 1, &whole).contains("exceed the address space"));
    let endless = Schedule::new(1, 2, 10, usize::MAX, &whole).expect("one bucket");
    assert_eq!(endless.num_buckets(), 1);
}
