//! Tests that partial sums survive a failed operation. The surviving ranks keep their sums, compute
//! the missing shards, and reduce again in a new generation of the process group. The result must
//! be bitwise identical to that of an uninterrupted step.

use super::*;
use crate::values::Subtree;

const NUM_SHARDS: u32 = 8;
/// Long enough for several chunks per rank, so that a failed operation leaves frames in the send
/// queues.
const NUM_ELEMENTS: usize = 400_000;

/// The cause of the first generation's failure.
#[derive(Clone, Copy, PartialEq)]
enum FailureCause {
    /// Rank 1 crashes during the operation.
    Crash,
    /// Rank 1 revokes the generation while the others wait for it.
    Revocation,
}

/// Builds an all-reduce for step 3 from the sums in `accumulator`.
fn build_operation(
    accumulator: &Accumulator,
    world: Membership,
    holdings: Vec<Vec<IndexRange>>,
) -> Operation {
    Operation {
        step: Step(3),
        num_shards: NUM_SHARDS,
        num_elements: NUM_ELEMENTS,
        holdings: holdings.into(),
        local_sums: accumulator.subtrees(),
        metadata: metadata(world.rank, 3),
    }
}

/// Returns the subtrees that each rank holds after pushing its shards.
fn covers(shards: &[Vec<IndexRange>]) -> Vec<Vec<IndexRange>> {
    let cover = |shards: &Vec<IndexRange>| tree::cover(NUM_SHARDS, shards);
    shards.iter().map(cover).collect()
}

fn assert_sums(subtrees: &[Subtree]) {
    for subtree in subtrees {
        let expected = tree_sum(subtree.range, NUM_ELEMENTS);
        assert!(
            bits(&subtree.values) == bits(&expected),
            "the sum of {} is not bitwise identical",
            subtree.range
        );
    }
}

pub(super) fn survivors_reuse_their_sums_after_a_crash(driver: Driver) {
    assert_sums_are_reused(driver, FailureCause::Crash);
}

pub(super) fn survivors_reuse_their_sums_after_a_revocation(driver: Driver) {
    assert_sums_are_reused(driver, FailureCause::Revocation);
}

/// Fails an all-reduce among four ranks with two shards each. Ranks 0, 2 and 3 then finish the step
/// without rank 1.
fn assert_sums_are_reused(driver: Driver, cause: FailureCause) {
    let range = |start, end| vec![IndexRange::new(start, end)];
    let shards = [range(0, 2), range(2, 4), range(4, 6), range(6, 8)];
    let (revokers, revoker_rx) = mpsc::channel::<Revoker>();
    let revoker_rx = Mutex::new(revoker_rx);
    let failed = on_ranks(driver(4, Generation(1)), |mut group| {
        let world = group.membership();
        let mut accumulator = Accumulator::new(NUM_SHARDS, NUM_ELEMENTS, group.pool());
        let local_shards = shards[Membership::index(world.rank)].iter();
        push(
            &mut accumulator,
            local_shards.flat_map(|range| range.shards()),
        );
        let operation = build_operation(&accumulator, world, covers(&shards));
        if world.rank == RankId(1) && cause == FailureCause::Crash {
            crash_during(group, operation, Some(5));
            return None;
        }
        if world.rank == RankId(1) {
            let revokers = revoker_rx.lock().expect("no panic");
            for rank in [0, 2, 3].map(RankId) {
                let announcement = group.recv(rank, TIMEOUT);
                announcement.expect("every rank announces its start");
                let revoker = revokers.recv_timeout(TIMEOUT);
                revoker.expect("every rank sends its revoker").revoke();
            }
            return None;
        }
        // Send the message first: rank 1 may use a revoker as soon as it is in the channel.
        let announcement = group.send(RankId(1), Vec::new(), TIMEOUT);
        announcement.expect("rank 1 accepts the message");
        revokers.send(group.revoker()).expect("rank 1 is receiving");
        let retained = accumulator.subtrees();
        let error = group
            .all_reduce(operation, TIMEOUT)
            .expect_err("the operation fails");
        match cause {
            FailureCause::Crash => assert!(matches!(error, Error::PeerLost { .. }), "{error:?}"),
            FailureCause::Revocation => assert_eq!(error, Error::Revoked),
        }
        assert_eq!(accumulator.shards(), shards[Membership::index(world.rank)]);
        assert_sums(&accumulator.subtrees());
        // Keep the failed group alive: its outboxes may still share memory with the sums.
        Some((group, accumulator, retained))
    });
    let survivors: Vec<_> = failed.into_iter().flatten().collect();
    assert_eq!(survivors.len(), 3);

    // Rank 0 merges the missing shards with its own into one sum. The others add nothing.
    let shards = [range(0, 4), range(4, 6), range(6, 8)];
    let survivors = Mutex::new(survivors.into_iter().map(Some).collect::<Vec<_>>());
    let expected = tree_sum(IndexRange::new(0, NUM_SHARDS), NUM_ELEMENTS);
    on_ranks(driver(3, Generation(2)), |mut group| {
        let world = group.membership();
        let survivor = survivors.lock().expect("no panic")[Membership::index(world.rank)].take();
        let (failed, mut accumulator, retained) = survivor.expect("one per rank");
        if world.rank == RankId(0) {
            push(&mut accumulator, [3, 2]);
        }
        let operation = build_operation(&accumulator, world, covers(&shards));
        let reduced = group.all_reduce(operation, TIMEOUT);
        assert_reduced(&group, 3, &reduced.expect("all ranks take part"), &expected);
        assert_sums(&retained);
        drop(failed);
    });
}

pub(super) fn ranks_may_hold_no_shard(driver: Driver) {
    let range = |start, end| vec![IndexRange::new(start, end)];
    let one_rank_empty = [vec![], [range(0, 1), range(3, 8)].concat(), range(1, 3)];
    let expected = tree_sum(IndexRange::new(0, NUM_SHARDS), NUM_ELEMENTS);
    for shards in [one_rank_empty, [range(0, 8), vec![], vec![]]] {
        on_ranks(driver(3, Generation(1)), |mut group| {
            let world = group.membership();
            let mut accumulator = Accumulator::new(NUM_SHARDS, NUM_ELEMENTS, group.pool());
            let local_shards = shards[Membership::index(world.rank)].iter();
            push(
                &mut accumulator,
                local_shards.flat_map(|range| range.shards()),
            );
            for _ in 0..2 {
                let operation = build_operation(&accumulator, world, covers(&shards));
                let reduced = group.all_reduce(operation, TIMEOUT);
                assert_reduced(&group, 3, &reduced.expect("all ranks take part"), &expected);
            }
        });
    }
}
