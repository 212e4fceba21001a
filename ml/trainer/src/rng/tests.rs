//! Checks the generator against published test vectors, and its distributions against their
//! closed-form moments.
//!
//! Each step and each shard has its own random streams.

use std::collections::BTreeSet;

use super::*;

/// The vectors are from `kat_vectors` in Random123, the reference library.
#[test]
fn philox_matches_the_known_answer_vectors() {
    assert_eq!(
        philox([0; 4], [0; 2]),
        [0x6627_e8d5, 0xe169_c58d, 0xbc57_ac4c, 0x9b00_dbd8]
    );
    assert_eq!(
        philox([u32::MAX; 4], [u32::MAX; 2]),
        [0x408f_276d, 0x41c8_3b0e, 0xa20b_c7c6, 0x6d54_51fd]
    );
    assert_eq!(
        philox(
            [0x243f_6a88, 0x85a3_08d3, 0x1319_8a2e, 0x0370_7344],
            [0xa409_3822, 0x299f_31d0]
        ),
        [0xd16c_fe09, 0x94fd_cceb, 0x5001_e420, 0x2412_6ea1]
    );
}

fn sample_vec(len: usize, sample: impl Fn(&mut [f32])) -> Vec<f32> {
    let mut values = vec![f32::NAN; len];
    sample(&mut values);
    values
}

fn mean(values: &[f32], transform: impl Fn(f64) -> f64) -> f64 {
    values
        .iter()
        .map(|&value| transform(f64::from(value)))
        .sum::<f64>()
        / values.len() as f64
}

/// Every job's results depend on these streams. If their derivation changes, the `purpose` string
/// passed to `PhiloxStream::new` must change too.
#[test]
fn streams_match_recorded_values() {
    let mut first = [0.0; 3];
    ShardRng::new(1, 2, 3)
        .stream("dropout1")
        .uniform(&mut first);
    let shard = first.map(f32::to_bits);
    ParamRng::new(1, "fc1.weight").uniform(&mut first);
    let parameter = first.map(f32::to_bits);
    assert_eq!(
        shard,
        [1_044_050_288, 1_061_312_456, 1_059_524_258],
        "recorded"
    );
    assert_eq!(
        parameter,
        [1_058_188_419, 1_044_150_780, 1_059_289_999],
        "recorded"
    );
}

#[test]
fn an_element_does_not_depend_on_how_many_are_drawn() {
    let stream = ShardRng::new(7, 8, 9).stream("a");
    let longest = sample_vec(1000, |out| stream.normal(out));
    for len in [0, 1, 2, 3, 4, 5, 999] {
        assert_eq!(sample_vec(len, |out| stream.normal(out)), longest[..len]);
    }
}

#[test]
fn seed_step_shard_and_name_each_select_a_different_stream() {
    let seeds = [
        (0, 0, 0),
        (1, 0, 0),
        (0, 1, 0),
        (0, 0, 1),
        (1 << 40, 0, 0),
        (0, 1 << 40, 0),
    ];
    let mut seen = BTreeSet::new();
    for (seed, step, shard) in seeds {
        for name in ["", "dropout1", "dropout2"] {
            let stream = ShardRng::new(seed, step, shard).stream(name);
            seen.insert(
                sample_vec(4, |out| stream.uniform(out))
                    .iter()
                    .map(|x| x.to_bits())
                    .collect(),
            );
        }
    }
    for (seed, name) in [(0, "a"), (0, "b"), (1, "a")] {
        let rng = ParamRng::new(seed, name);
        seen.insert(
            sample_vec(4, |out| rng.uniform(out))
                .iter()
                .map(|x| x.to_bits())
                .collect::<Vec<_>>(),
        );
    }
    assert_eq!(seen.len(), 6 * 3 + 3);
}

#[test]
fn uniform_numbers_have_the_moments_of_their_distribution() {
    let values = sample_vec(100_000, |out| ParamRng::new(3, "w").uniform(out));
    assert!(values.iter().all(|value| (0.0..1.0).contains(value)));
    // The tolerances are five standard errors: 5 * sqrt(1/12 / 1e5) for x and 5 * sqrt(4/45 / 1e5)
    // for x^2.
    assert!((mean(&values, |x| x) - 0.5).abs() < 4.6e-3);
    assert!((mean(&values, |x| x * x) - 1.0 / 3.0).abs() < 4.8e-3);
}

#[test]
fn normal_numbers_have_the_moments_of_their_distribution() {
    let values = sample_vec(100_000, |out| ParamRng::new(3, "w").normal(out));
    assert!(values.iter().all(|value| value.is_finite()));
    // Five standard errors. The standard deviations of x, x^2 and x^4 are 1, sqrt(2) and sqrt(96),
    // each divided by sqrt(1e5).
    assert!(mean(&values, |x| x).abs() < 1.6e-2);
    assert!((mean(&values, |x| x * x) - 1.0).abs() < 2.3e-2);
    assert!((mean(&values, |x| x.powi(4)) - 3.0).abs() < 0.16);
    // Adjacent values come from the same pair of words, but must be independent.
    let products: Vec<f32> = values
        .as_chunks()
        .0
        .iter()
        .map(|[first, second]| first * second)
        .collect();
    assert!(mean(&products, |x| x).abs() < 5.0 / 50_000.0_f64.sqrt());
}

#[test]
fn masks_keep_the_expected_fraction_and_scale_it() {
    let stream = ShardRng::new(1, 2, 3).stream("dropout1");
    let mask = sample_vec(100_000, |out| stream.mask(0.8, out));
    assert!(mask.iter().all(|&value| value == 0.0 || value == 1.0 / 0.8));
    let kept_fraction = mask.iter().filter(|&&value| value != 0.0).count() as f64 / 1e5;
    // Five standard deviations: 5 * sqrt(0.8 * 0.2 / 1e5).
    assert!((kept_fraction - 0.8).abs() < 6.4e-3, "{kept_fraction}");
    assert!(
        sample_vec(1000, |out| stream.mask(1.0, out))
            .iter()
            .all(|&value| value == 1.0)
    );
}
