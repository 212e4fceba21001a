//! Tests of the numbers of shards that ranks get, on one machine and on several.

use proptest::prelude::*;

use super::*;

fn on_one_machine(num_shards: u32, shard_us: &[Option<u64>]) -> Vec<u32> {
    Costs::without_waits(shard_us.to_vec(), vec![shard_us.len()]).best_counts(num_shards)
}

#[test]
fn slow_rank_gets_fewer_shards_if_the_gain_is_worthwhile() {
    assert_eq!(on_one_machine(8, &[Some(100), Some(100)]), [4, 4]);
    assert_eq!(on_one_machine(8, &[Some(100), Some(300)]), [6, 2]);
    assert_eq!(
        on_one_machine(8, &[Some(10_000), Some(1)]),
        [1, 7],
        "every rank gets at least one shard"
    );
    assert_eq!(
        on_one_machine(8, &[Some(100), Some(130)]),
        [4, 4],
        "moving a shard gains nothing"
    );
    assert_eq!(
        on_one_machine(64, &[Some(100), Some(115)]),
        [32, 32],
        "the gain is below 10%"
    );
    assert_eq!(on_one_machine(64, &[Some(100), Some(150)]), [39, 25]);
}

#[test]
fn unmeasured_rank_is_assumed_to_be_slow() {
    assert_eq!(on_one_machine(8, &[None, None]), [4, 4]);
    assert_eq!(on_one_machine(8, &[Some(100), None, Some(300)]), [6, 1, 1]);
}

#[test]
fn machines_keep_their_shards_without_any_one_rank() {
    for (num_machines, shards_per_rank) in [(2, 1), (4, 1), (4, 4), (6, 1), (32, 1), (32, 2)] {
        for affected in 0..num_machines {
            let mut sizes = vec![8; num_machines];
            sizes[affected] = 7;
            let num_shards = 8 * num_machines as u32 * shards_per_rank;
            let counts = initial_shard_counts(num_shards, &sizes);
            assert!(alignment::is_aligned(&counts, &sizes), "{counts:?}");
            assert_eq!(counts.iter().max(), Some(&(shards_per_rank + 1)));
        }
    }
}

#[test]
fn machines_stay_aligned_without_one_of_them() {
    for num_machines in 2..=33 {
        let sizes = vec![8; num_machines - 1];
        let counts = initial_shard_counts(8 * num_machines as u32, &sizes);
        assert!(alignment::is_aligned(&counts, &sizes), "{counts:?}");
        assert_eq!(counts.iter().max(), Some(&2));
    }
}

#[test]
fn noise_in_the_speeds_does_not_misalign_the_machines() {
    let shard_us = [100, 101, 99, 100, 104, 103, 105].map(Some);
    let costs = Costs::without_waits(shard_us.to_vec(), vec![4, 3]);
    assert_eq!(costs.best_counts(8), [1, 1, 1, 1, 2, 1, 1]);
}

/// Returns the costs of three machines with one rank each, which take 600 ms per shard.
fn three_machines(waits_ms: &[([u32; 3], u64)]) -> Costs {
    let mut costs = Costs::without_waits(vec![Some(600_000); 3], vec![1; 3]);
    for (counts, wait_ms) in waits_ms {
        costs.record_wait(counts, wait_ms * 1000);
    }
    costs
}

#[test]
fn alignment_is_worth_more_compute_time_only_on_a_slow_network() {
    let balanced = [3, 3, 2];
    assert_eq!(three_machines(&[]).best_counts(8), balanced);
    let fast = three_machines(&[(balanced, 500)]);
    assert_eq!(fast.reason_to_rebalance(&balanced), None);
    let slow = three_machines(&[(balanced, 5_000)]);
    assert_eq!(slow.best_counts(8), [4, 2, 2]);
    let reason = slow.reason_to_rebalance(&balanced).unwrap();
    assert!(reason.contains("from 6800 ms to about 5600 ms"), "{reason}");
}

#[test]
fn wrong_estimate_is_undone_and_not_tried_again() {
    let balanced = [3, 3, 2];
    let aligned = [4, 2, 2];
    let as_estimated = three_machines(&[(balanced, 5_000), (aligned, 3_200)]);
    assert_eq!(as_estimated.reason_to_rebalance(&aligned), None);
    // The wait had another cause than the traffic.
    let unchanged = three_machines(&[(balanced, 5_000), (aligned, 5_000)]);
    assert!(unchanged.reason_to_rebalance(&aligned).is_some());
    assert_eq!(unchanged.best_counts(8), balanced);
    let returned = three_machines(&[(aligned, 5_000), (balanced, 5_000)]);
    assert_eq!(returned.reason_to_rebalance(&balanced), None);
}

proptest! {
    #[test]
    fn every_assignment_is_complete_and_no_slower_than_an_equal_split(
        shard_us in prop::collection::vec(prop::option::of(1u64..100_000), 1..20),
        extra_shards in 0u32..100,
    ) {
        let size = u32::try_from(shard_us.len()).unwrap();
        let costs = Costs::without_waits(shard_us.clone(), vec![shard_us.len()]);
        let counts = costs.best_counts(size + extra_shards);
        prop_assert_eq!(counts.iter().sum::<u32>(), size + extra_shards);
        prop_assert_eq!(counts.len(), shard_us.len());
        prop_assert!(!counts.contains(&0));
        let equal = split_by_speed(size + extra_shards, &vec![1; shard_us.len()]);
        prop_assert!(compute_us(&counts, &costs.shard_us) <= compute_us(&equal, &costs.shard_us));
    }

    #[test]
    fn first_assignment_costs_no_compute_time_and_adds_no_traffic(
        sizes in prop::collection::vec(1usize..9, 1..12),
        extra_shards in 0u32..200,
    ) {
        let num_ranks: usize = sizes.iter().sum();
        let num_shards = num_ranks as u32 + extra_shards;
        let counts = initial_shard_counts(num_shards, &sizes);
        let equal = split_by_speed(num_shards, &vec![1; num_ranks]);
        prop_assert_eq!(counts.iter().max(), equal.iter().max());
        prop_assert!(alignment::traffic(&counts, &sizes) <= alignment::traffic(&equal, &sizes));
    }

    #[test]
    fn rebalanced_world_is_not_rebalanced_again(
        machines in prop::collection::vec(prop::collection::vec(900u64..2_000, 1..5), 1..6),
        extra_shards in 0u32..40,
        wait_us in 0u64..20_000,
    ) {
        let shard_us: Vec<_> = machines.concat().into_iter().map(Some).collect();
        let num_shards = shard_us.len() as u32 + extra_shards;
        let mut costs = Costs::without_waits(shard_us, machines.iter().map(Vec::len).collect());
        if machines.len() > 1 {
            costs.record_wait(&costs.best_counts(num_shards), wait_us);
        }
        prop_assert_eq!(costs.reason_to_rebalance(&costs.best_counts(num_shards)), None);
    }
}
