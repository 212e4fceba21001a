//! Tests of reductions that start before the gradient of a rank's last shard is complete.

use super::*;

/// Slightly more than three stripes (the ranges that are sent early) for three ranks.
const LEN: usize = 590_001;
const NUM_SHARDS: u32 = 10;

/// Starts an all-reduce early and supplies `num_parts` parts of the last shard's gradient, in
/// reverse order. Returns the operation.
fn start_overlapped(group: &mut Group, step: u64, num_parts: usize) -> Operation {
    const PART: usize = 70_001;
    let operation = operation(group, step, NUM_SHARDS, LEN);
    let mut shards: Vec<u32> = operation
        .local_sums
        .iter()
        .flat_map(|subtree| subtree.range.shards())
        .collect();
    let last = shards.remove(step as usize % shards.len());
    let mut accumulator = Accumulator::new(NUM_SHARDS, LEN, group.pool());
    push(&mut accumulator, shards);
    group.begin_overlap(&operation, ShardId(last));
    for (index, part) in shard_values(last, LEN)
        .chunks(PART)
        .enumerate()
        .rev()
        .take(num_parts)
    {
        group.supply_overlap(&accumulator.subtrees(), index * PART, part);
    }
    operation
}

pub(super) fn sending_early_does_not_change_the_result(driver: Driver) {
    let expected = tree_sum(IndexRange::new(0, NUM_SHARDS), LEN);
    on_ranks(driver(3, Generation(1)), |mut group| {
        for (step, parts) in (0..).zip([[9, 9, 9], [0, 5, 9], [4, 0, 0], [8, 8, 1]]) {
            let num_parts = parts[group.membership().rank.0 as usize];
            let frames_before = group.counters().frames_sent;
            let operation = start_overlapped(&mut group, step, num_parts);
            assert!(
                num_parts < 4 || group.counters().frames_sent > frames_before,
                "complete stripes are sent immediately"
            );
            let reduced = group
                .all_reduce(operation, TIMEOUT)
                .expect("all ranks take part");
            assert_reduced(&group, step, &reduced, &expected);
        }
    });
}

pub(super) fn early_send_errors_are_reported_by_the_operation(driver: Driver) {
    on_ranks(driver(3, Generation(1)), |mut group| {
        // The rank has sent all of its sums, but not its metadata frame.
        let operation = start_overlapped(&mut group, 0, 9);
        if group.membership().rank == RankId(1) {
            return group.simulate_crash();
        }
        let result = group.all_reduce(operation, TIMEOUT).map(|_| ());
        assert!(
            matches!(
                result,
                Err(Error::PeerLost {
                    rank: RankId(1),
                    ..
                })
            ),
            "{result:?}"
        );
    });
    on_ranks(driver(2, Generation(1)), |mut group| {
        start_overlapped(&mut group, 0, 0);
        if group.membership().rank == RankId(1) {
            group.supply_overlap(&[], LEN, &[0.0]);
        }
        let result = group.barrier(TIMEOUT);
        assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
    });
}
