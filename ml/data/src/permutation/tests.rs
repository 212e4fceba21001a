//! Tests that permutations are bijective for any length and key, and that epochs use every sample.
//!
//! Each step's global batch is split into equal slices, called shards.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn permuted_values(key: u64, len: u64) -> Vec<u64> {
    let permutation = Permutation::new(key, len);
    (0..len).map(|position| permutation.get(position)).collect()
}

proptest! {
    #[test]
    fn every_value_appears_exactly_once(key: u64, len in 1_u64..3000) {
        let mut values = permuted_values(key, len);
        values.sort_unstable();
        prop_assert!(values.into_iter().eq(0..len));
    }

    #[test]
    fn long_permutations_give_distinct_values_in_range(key: u64, len in 1_u64 << 40..=1 << 62) {
        let permutation = Permutation::new(key, len);
        let positions = [0, 1, 2, len / 2, len / 2 + 1, len - 2, len - 1];
        let values: BTreeSet<u64> = positions.iter().map(|&position| permutation.get(position)).collect();
        prop_assert_eq!(values.len(), positions.len());
        prop_assert!(values.iter().all(|&value| value < len));
    }

    #[test]
    fn steps_and_shards_read_each_epoch_exactly_once(
        seed: u64, num_samples in 1_u64..200, per_shard in 1_u32..8, num_shards in 1_u32..8,
    ) {
        let batch_size = per_shard * num_shards;
        let order = SampleOrder::new(seed, num_samples, batch_size, num_shards);
        let num_steps = total_steps(StopSpec::Epochs(3), num_samples, batch_size).expect("the step count fits a u64");
        let sample_ids: Vec<u64> = (0..num_steps)
            .flat_map(|step| (0..num_shards).map(move |shard| (step, ShardId(shard))))
            .flat_map(|(step, shard)| order.ids(step, shard))
            .collect();
        prop_assert!(sample_ids.len() as u64 >= 3 * num_samples);
        prop_assert!((sample_ids.len() as u64) < 3 * num_samples + u64::from(batch_size));
        for epoch in sample_ids.chunks_exact(num_samples as usize) {
            let mut epoch = epoch.to_vec();
            epoch.sort_unstable();
            prop_assert!(epoch.into_iter().eq(0..num_samples));
        }
    }

    #[test]
    fn shards_partition_the_batch_for_any_shard_count(seed: u64, step in 0_u64..1 << 50) {
        let full_batch = SampleOrder::new(seed, 100, 24, 1).ids(step, ShardId(0));
        for num_shards in [2, 3, 8, 24] {
            let order = SampleOrder::new(seed, 100, 24, num_shards);
            let shards = (0..num_shards).flat_map(|shard| order.ids(step, ShardId(shard)));
            prop_assert!(shards.eq(full_batch.iter().copied()));
        }
    }
}

#[test]
fn each_epoch_and_seed_has_a_different_order() {
    let order_for = |seed| SampleOrder::new(seed, 50, 50, 1);
    let orders: BTreeSet<Vec<u64>> = [(0, 0), (0, 1), (0, 2), (1, 0), (1 << 40, 0)]
        .map(|(seed, step)| order_for(seed).ids(step, ShardId(0)))
        .into();
    assert_eq!(orders.len(), 5);
    assert!(orders.iter().all(|order| !order.iter().copied().eq(0..50)));
}

/// A chi-squared test that, over many keys, each value appears at each index equally often.
#[test]
fn small_permutations_are_uniform() {
    const LEN: usize = 10;
    const KEYS: u64 = 4000;
    let mut counts = [[0_u32; LEN]; LEN];
    for key in 0..KEYS {
        for (position, value) in permuted_values(key, LEN as u64).into_iter().enumerate() {
            counts[position][value as usize] += 1;
        }
    }
    let expected = KEYS as f64 / LEN as f64;
    let terms = counts
        .iter()
        .flatten()
        .map(|&count| (f64::from(count) - expected).powi(2) / expected);
    // With 81 degrees of freedom the mean is 81 and sigma is sqrt(162). Allow five sigma.
    let chi_squared: f64 = terms.sum();
    assert!(chi_squared < 81.0 + 5.0 * 162.0_f64.sqrt(), "{chi_squared}");
}

/// Changing the order would change the results of every job.
#[test]
fn order_matches_the_recorded_values() {
    let order = SampleOrder::new(3, 1000, 8, 2);
    assert_eq!(order.ids(0, ShardId(0)), [860, 231, 123, 400], "recorded");
    assert_eq!(order.ids(250, ShardId(1)), [17, 740, 346, 509], "recorded");
}

#[test]
fn maximum_step_number_yields_valid_sample_ids() {
    let ids = SampleOrder::new(1, 1, 4, 2).ids(u64::MAX, ShardId(1));
    assert_eq!(ids, [0, 0]);
}

#[test]
fn epochs_are_rounded_up_to_steps() {
    assert_eq!(total_steps(StopSpec::Steps(7), 100, 8), Some(7));
    assert_eq!(total_steps(StopSpec::Epochs(1), 100, 8), Some(13));
    assert_eq!(total_steps(StopSpec::Epochs(2), 100, 8), Some(25));
    assert_eq!(total_steps(StopSpec::Epochs(2), 100, 200), Some(1));
    assert_eq!(total_steps(StopSpec::Epochs(u64::MAX), u64::MAX, 8), None);
    assert_eq!(total_steps(StopSpec::Epochs(1), 100, 0), None);
}
