//! Tests of a world that is too large for all ranks to be linked directly, so that ranks forward
//! each other's frames.

use super::*;

/// The topology divides these ranks into the groups 0..5 and 5..11. Rank 5 is the only child of
/// rank 0 with children.
const SIZE: u32 = 11;

pub(super) fn large_world_matches_the_tree_sum_bitwise(driver: Driver) {
    assert_all_reduce(driver, SIZE, 13, &[0, 610, 40_000, 200_000, 1]);
}

pub(super) fn large_world_gathers_short_and_long_metadata(driver: Driver) {
    let bytes = |round: u32, rank: u32| {
        let len = [0, 5, 8192, 8193, 300_000][(round + rank * round) as usize % 5];
        (0..len)
            .map(|index| (index + rank) as u8)
            .collect::<Vec<_>>()
    };
    on_ranks(driver(SIZE, Generation(1)), |mut group| {
        let rank = group.membership().rank.0;
        for round in 0..3 {
            let gathered = match round {
                2 => group.all_gather_eagerly(bytes(round, rank), TIMEOUT),
                _ => group.all_gather(bytes(round, rank), TIMEOUT),
            };
            assert!(gathered == Ok((0..SIZE).map(|rank| bytes(round, rank)).collect()));
        }
        if rank == 1 {
            let result = group.send(RankId(9), Vec::new(), TIMEOUT);
            assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
        }
    });
}

pub(super) fn crash_reaches_ranks_without_a_link_to_it(driver: Driver) {
    // The root, an inner rank and a leaf.
    for victim in [0, 5, 9].map(RankId) {
        on_ranks(driver(SIZE, Generation(1)), |mut group| {
            let operation = operation(&group, 0, SIZE, 40_000);
            if group.membership().rank == victim {
                return group.simulate_crash();
            }
            let start = Instant::now();
            match group.all_reduce(operation, TIMEOUT) {
                Err(Error::PeerLost { rank, reason }) if rank == victim => assert_closed(reason),
                other => panic!("expected the loss of rank {victim}: {other:?}"),
            }
            assert!(start.elapsed() < IMMEDIATE_LIMIT);
        });
    }
}

pub(super) fn timeout_in_a_large_world_blames_only_the_missing_rank(driver: Driver) {
    // A leaf and the root.
    for missing in [9, 0] {
        with_growing_timeout(Duration::from_millis(200), |timeout| {
            let mut groups = driver(SIZE, Generation(1));
            let idle = groups.remove(missing);
            let errors = on_ranks(groups, |mut group| {
                let error = group.barrier(timeout).expect_err("a rank is missing");
                group.close_in_background();
                error
            });
            let mut suspects: Vec<_> = errors.iter().flat_map(Error::suspected_ranks).collect();
            suspects.dedup();
            (suspects == [&idle.membership().rank])
                .then_some(())
                .ok_or_else(|| format!("{errors:?}"))
        });
    }
}
