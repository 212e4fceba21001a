//! Trains the model families for each objective, from job files that set only the family and the
//! data. Each must learn, and end with the same state on one rank and on two with a kill. Other
//! tests cover the classifiers `cnn`, `lstm`, `mlp` and `resnet`, and `gpt`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::ops::Range;

use muster_tests::Sandbox;

const STEPS: u64 = 120;

const DIGITS: &str = "digits.csv.gz";
/// A nonlinear function of two features, whose units differ widely.
const SURFACE: &str = "surface.csv";
/// A time series with a period of about 11 rows.
const WAVE: &str = "wave.csv";
/// Five random patterns of 100 bits.
const PATTERNS: &str = "patterns.csv";

fn write_data(sandbox: &Sandbox) {
    let write = |name: &str, header: &str, num_rows: u32, row: &dyn Fn(u32) -> String| {
        let rows: String = (0..num_rows).map(|index| row(index) + "\n").collect();
        fs::write(sandbox.path().join(name), format!("{header}\n{rows}")).unwrap();
    };
    write(SURFACE, "width,depth,price", 300, &|row| {
        let [x, y] = [0.618_034, 0.414_214].map(|step| (f64::from(row + 1) * step).fract());
        format!("{:.2},{y:.4},{:.1}", 900.0 * x, 5e4 + 1e4 * (x * x + y))
    });
    write(WAVE, "year,level", 200, &|row| {
        let level = 50.0 + 40.0 * (f64::from(row) * 0.57).sin();
        format!("{},{level:.2}", 1800 + row)
    });
    let names: Vec<String> = (1..=100).map(|unit| format!("x{unit}")).collect();
    write(PATTERNS, &names.join(","), 5, &|row| {
        let bit = |unit: u32| (f64::from(row * 100 + unit).powi(2) * 0.618_034).fract() < 0.5;
        let bits: Vec<String> = (0..100)
            .map(|unit| u8::from(bit(unit)).to_string())
            .collect();
        bits.join(",")
    });
}

/// Trains `family` on `source`, and checks that the final `metric` is in `expected`.
fn check(family: &str, source: &str, settings: &[&str], metric: &str, expected: Range<f64>) {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    write_data(&sandbox);
    let text =
        format!("model.family = {family:?}\ndata.source = {source:?}\ntrain.steps = {STEPS}\n");
    fs::write(sandbox.path().join("family.toml"), text).unwrap();
    let train = |name: &str, num_ranks| {
        let command = sandbox.train("family.toml").workers(num_ranks);
        let command = command.set(&format!("name={name}"));
        settings
            .iter()
            .fold(command, |command, setting| command.set(setting))
    };
    let alone = train("alone", 1).start().finish();
    alone.assert_completed(&sandbox, "one rank");
    let value = alone.final_event()["metrics"][metric].as_f64();
    assert!(
        value.is_some_and(|value| expected.contains(&value)),
        "{}",
        alone.final_event()
    );

    let killed = train("killed", 2).start_and_kill(0, STEPS / 3).finish();
    killed.assert_completed(&sandbox, "two ranks with a kill");
    assert_eq!(killed.events_of_kind("lost").count(), 1);
    assert_eq!(killed.hashes(), alone.hashes());
    assert_eq!(
        killed.final_event()["metrics"],
        alone.final_event()["metrics"]
    );
}

#[test]
fn mlp_predicts_a_number() {
    let settings = ["optimizer.learning_rate=0.01", "train.best=r2"];
    check("mlp", SURFACE, &settings, "best_r2", 0.95..1.0);
}

#[test]
fn rbf_predicts_a_number() {
    check("rbf", SURFACE, &[], "r2", 0.9..1.0);
}

#[test]
fn rnn_forecasts_a_series() {
    // Repeating the last value has an RMSE of 16.
    check(
        "rnn",
        WAVE,
        &["model.hidden=16", "optimizer.learning_rate=0.005"],
        "rmse",
        0.0..8.0,
    );
}

#[test]
fn gru_forecasts_a_series() {
    check(
        "gru",
        WAVE,
        &["model.hidden=16", "optimizer.learning_rate=0.005"],
        "rmse",
        0.0..8.0,
    );
}

#[test]
fn variational_autoencoder_reconstructs_digits() {
    // Predicting the mean image has an error of 0.073.
    let settings = [
        "model.variant=variational",
        "model.kl_weight=0.1",
        "optimizer.learning_rate=0.005",
    ];
    check("autoencoder", DIGITS, &settings, "anomaly_score", 0.0..0.05);
}

#[test]
fn bayesian_network_classifies_digits() {
    check("bayesian", DIGITS, &["model.draws=4"], "accuracy", 0.8..1.0);
}

#[test]
fn self_organizing_map_orders_digits() {
    // The cells start as random samples, so about 90 % of the errors are topographic at first.
    check(
        "som",
        DIGITS,
        &["model.ordering_steps=100"],
        "topographic_error",
        0.0..0.3,
    );
}

#[test]
fn deep_belief_network_classifies_digits() {
    // The kill comes during pretraining.
    let settings = [
        "model.hidden=[64]",
        "model.pretrain_steps=60",
        "optimizer.learning_rate=0.02",
    ];
    check("dbn", DIGITS, &settings, "accuracy", 0.8..1.0);
}

#[test]
fn classic_hopfield_network_stores_every_pattern() {
    check(
        "hopfield",
        PATTERNS,
        &["model.variant=classic"],
        "recall_error",
        0.0..1e-9,
    );
}

#[test]
fn modern_hopfield_network_stores_every_pattern() {
    check(
        "hopfield",
        PATTERNS,
        &["model.patterns=5"],
        "recall_error",
        0.0..1e-3,
    );
}
