//! Tests of spike detection on scripted values.

use super::squares::Squares;
use super::*;
use crate::flat_params::{Group, Layout};

/// Runs 300 steps with slightly noisy values, which `change` may replace. Returns the verdicts that
/// have a spike. The history passes through JSON in each step, which must not change it.
fn spikes(num_shards: u64, change: impl Fn(u64, u64, &mut ShardValues)) -> Vec<(u64, Verdict)> {
    let policy = SkipPolicy {
        skips_spikes: true,
        steps: Vec::new(),
    };
    let mut history = SpikeHistory::default();
    let verdicts = (1..=300).map(|step| {
        let shards = Vec::from_iter((0..num_shards).map(|shard| {
            let noise = ((step * 7 + shard * 5) % 11) as f64 / 100.0;
            let mut values = ShardValues {
                weight: 64.0,
                loss: Some(3.0 + noise),
                grad_norm: Some(1.0 + noise),
            };
            change(step, shard, &mut values);
            values
        }));
        let verdict = policy.check(step, &mut history, &shards);
        let json = serde_json::to_string(&history).unwrap();
        assert_eq!(
            history,
            serde_json::from_str::<SpikeHistory>(&json).unwrap()
        );
        (step, verdict)
    });
    verdicts
        .filter(|(_, verdict)| verdict.spike.is_some())
        .collect()
}

fn skipped(num_shards: u64, change: impl Fn(u64, u64, &mut ShardValues)) -> Vec<u64> {
    let verdicts = spikes(num_shards, change).into_iter();
    verdicts
        .filter_map(|(step, verdict)| verdict.skipped.map(|_| step))
        .collect()
}

#[test]
fn spike_lists_the_most_extreme_shards() {
    let found = spikes(16, |step, shard, values| {
        if step == 50 && shard >= 10 {
            values.grad_norm = Some(100.0 * shard as f64);
        }
    });
    assert_eq!((found.len(), found[0].0), (1, 50));
    let spike = found[0].1.spike.as_ref().unwrap();
    let shards = Vec::from_iter(spike.shards.iter().map(|outlier| outlier.shard));
    assert_eq!((spike.num_shards, shards), (6, vec![15, 14, 13, 12]));
    assert!(
        spike
            .reason
            .starts_with("the gradient norm of shard 15 is 1500, up from about 1.0")
    );
}

#[test]
fn rise_is_found_for_positive_negative_and_near_zero_losses() {
    for (num_shards, offset) in [(1, 0.0), (4, 0.0), (1, -6.0), (4, -3.05)] {
        let steps = skipped(num_shards, |step, _, values| {
            let rise = if step == 100 { 3.0 } else { 0.0 };
            values.loss = values.loss.map(|loss| loss + offset + rise);
        });
        assert_eq!(steps, [100], "{num_shards} shards, offset {offset}");
    }
}

#[test]
fn lasting_shift_skips_five_steps() {
    let steps = skipped(4, |step, _, values| {
        values.loss = values
            .loss
            .map(|loss| if step < 100 { loss } else { loss * 1000.0 });
    });
    assert_eq!(steps, [100, 101, 102, 103, 104]);
}

#[test]
fn frequent_outliers_skip_at_most_a_tenth_of_the_steps() {
    let steps = skipped(4, |step, shard, values| {
        if shard == 0 && step % 3 == 0 {
            values.loss = Some(f64::INFINITY);
        }
    });
    assert!((5..=35).contains(&steps.len()), "{steps:?}");
}

#[test]
fn outlier_in_the_first_step_does_not_hide_its_repetitions() {
    let steps = skipped(4, |step, shard, values| {
        if shard == 0 && step % 20 == 1 {
            values.loss = Some(4000.0);
        }
    });
    assert_eq!(steps, Vec::from_iter((21..300).step_by(20)));
}

#[test]
fn hard_sample_is_no_spike_near_convergence_or_in_a_short_batch() {
    let converged = spikes(4, |step, shard, values| match (step, shard) {
        (..20, _) => {}
        (280, 0) => values.loss = Some(9.0),
        _ => values.loss = Some(1e-6 * f64::from(1 << (3 * shard))),
    });
    let hinge = spikes(4, |step, _, values| {
        if step >= 20 && step != 280 {
            values.loss = Some(0.0);
        }
    });
    assert_eq!(hinge, []);
    let short = spikes(4, |step, _, values| {
        if step == 100 {
            values.weight = 1.0;
            values.loss = Some(12.0);
        }
    });
    assert_eq!((converged, short), (vec![], vec![]));
}

#[test]
fn ranges_include_both_ends_and_count_from_one() {
    assert_eq!(parse_range("7"), Ok(7..=7));
    assert_eq!(parse_range("120..130"), Ok(120..=130));
    for text in ["", "0..3", "5..4", "3..", "-1", "1-3", "1..2..3"] {
        assert!(parse_range(text).is_err(), "{text}");
    }
}

#[test]
fn norm_leaves_out_buffers_and_survives_overflow() {
    let mut layout = Layout::default();
    layout.push("weight", [40_001], Group::Weight);
    layout.push("buffer", [2], Group::Buffer);
    let entries = layout.entries();
    let mut squares = Squares::default();
    assert_eq!(squares.scan(&entries[0], &vec![-2.0; 40_001]), None);
    let not_finite = squares.scan(&entries[1], &[9.0, f32::NAN]);
    assert_eq!(not_finite.map(|found| found.index), Some(40_002));
    assert_eq!(Squares::decode(&squares.encode()), Squares::new(160_004.0));
    assert_eq!(squares.scan(&entries[0], &vec![1e30; 40_001]), None);
    assert!(squares.norm() > 1e10);
}
