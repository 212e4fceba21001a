//! Checks the gradient of every layer that the built-in models use against central finite
//! differences of the f64 reference implementations. `families` checks every family in f32.

mod families;

use muster_trainer::job::Table;
use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, FlatParams, Group};

use crate::common::reference::{Classifier, Gpt, Reference};
use crate::common::{batch, cnn, gpt, learner, mlp, resnet, windows};

/// The step on each side of a central difference. It gives a truncation error of about
/// `1e-12 * f'''/6` and a rounding error of about `2e-16 * |loss| / 1e-6`, roughly 1e-9.
const STEP_SIZE: f64 = 1e-6;

/// The relative tolerance for an f32 gradient, which sums tens of products through a few layers,
/// each with a rounding error of 6e-8.
const TOLERANCE: f64 = 2e-5;

/// A looser tolerance for ResNet. Its twenty batch norms divide by standard deviations of few
/// values, which amplifies earlier rounding errors.
const BATCH_NORM_TOLERANCE: f64 = 1e-3;

/// Compares every element of the gradient, and returns the number that are clearly nonzero.
fn check_gradients(model: &Table, shape: &[usize], num_classes: u32) -> usize {
    let batch = batch("gradients", 5, shape, num_classes);
    check_gradients_with(model, &batch, num_classes, TOLERANCE)
}

/// Like [`check_gradients`], but with a given batch. Buffers are skipped, because the output holds
/// their updated values instead of gradients.
fn check_gradients_with(
    model: &Table,
    batch: &Batch,
    num_classes: u32,
    relative_tolerance: f64,
) -> usize {
    let shape: Vec<u32> = batch.shape.iter().map(|&size| size as u32).collect();
    let mut learner = learner(model, &shape, num_classes);
    let rng = ShardRng::new(3, 14, 15);
    let layout = learner.layout();
    let initial_values = learner.init(1);
    let mut gradient = vec![0.0; initial_values.len()];
    let metrics = learner
        .contribute(
            &FlatParams::Host(initial_values.clone()),
            batch,
            &rng,
            &mut gradient,
        )
        .expect("a valid batch");

    let mut reference = Reference {
        layout: &layout,
        values: initial_values.into_iter().map(f64::from).collect(),
        rng: &rng,
        rate: model
            .optional(muster_models::families::gpt::DROPOUT)
            .expect("a dropout rate")
            .unwrap_or(0.0),
    };
    let loss = |reference: &Reference<'_>| match model.text("model.family").expect("a family") {
        "gpt" => Gpt::new(model).loss(reference, batch),
        family => Classifier::new(family).loss(reference, batch),
    };
    let mean = metrics.means()["loss"];
    let expected = loss(&reference);
    assert!(
        (mean - expected).abs() < 1e-6 * expected,
        "got {mean}, expected {expected}"
    );
    let mut num_nonzero = 0;
    let entries = layout.entries().iter();
    for entry in entries.filter(|entry| entry.group != Group::Buffer) {
        for index in entry.range() {
            let original = reference.values[index];
            let mut loss_at = |offset: f64| {
                reference.values[index] = original + offset;
                loss(&reference)
            };
            let expected = (loss_at(STEP_SIZE) - loss_at(-STEP_SIZE)) / (2.0 * STEP_SIZE);
            reference.values[index] = original;
            let actual = f64::from(gradient[index]);
            let tolerance = relative_tolerance * (0.05 + expected.abs());
            assert!(
                (actual - expected).abs() <= tolerance,
                "{model:?}: element {} of {}: gradient {actual:e}, finite difference \
                 {expected:e}",
                index - entry.offset,
                entry.name
            );
            num_nonzero += usize::from(expected.abs() > 100.0 * tolerance);
        }
    }
    num_nonzero
}

#[test]
fn mlp_agrees_with_finite_differences() {
    let num_nonzero = check_gradients(&mlp(&[9, 7], 0.0), &[6], 4);
    assert!(
        num_nonzero > 120,
        "most gradients should be nonzero; only {num_nonzero} are"
    );
}

#[test]
fn mlp_with_dropout_agrees_with_finite_differences() {
    let num_nonzero = check_gradients(&mlp(&[9, 7], 0.3), &[6], 4);
    assert!(
        num_nonzero > 80,
        "most gradients should be nonzero; only {num_nonzero} are"
    );
}

#[test]
fn cnn_agrees_with_finite_differences() {
    let num_nonzero = check_gradients(&cnn(&[3, 4], 8, 0.0), &[2, 8, 8], 5);
    assert!(
        num_nonzero > 200,
        "over half of the gradients should be nonzero, allowing for dead units; only \
         {num_nonzero} are"
    );
}

#[test]
fn cnn_with_dropout_and_odd_sides_agrees_with_finite_differences() {
    let num_nonzero = check_gradients(&cnn(&[6, 5], 8, 0.4), &[5, 7, 9], 3);
    assert!(
        num_nonzero > 300,
        "most gradients should be nonzero; only {num_nonzero} are"
    );
}

/// Uses two blocks with two heads each. Some tokens never occur in the batch, and others repeat
/// often.
#[test]
fn gpt_agrees_with_finite_differences() {
    let batch = windows("gpt", 3, 5, 11);
    let num_nonzero = check_gradients_with(&gpt([2, 2, 8, 5], 0.0), &batch, 11, TOLERANCE);
    assert!(
        num_nonzero > 1000,
        "most gradients should be nonzero; only {num_nonzero} are"
    );
}

#[test]
fn gpt_with_dropout_agrees_with_finite_differences() {
    let batch = windows("gpt", 3, 5, 11);
    let num_nonzero = check_gradients_with(&gpt([1, 2, 8, 5], 0.3), &batch, 11, TOLERANCE);
    assert!(
        num_nonzero > 500,
        "most gradients should be nonzero; only {num_nonzero} are"
    );
}

#[test]
fn resnet_agrees_with_finite_differences() {
    let model = resnet(1);
    let batch = batch("resnet", 4, &[2, 8, 8], 3);
    let num_nonzero = check_gradients_with(&model, &batch, 3, BATCH_NORM_TOLERANCE);
    assert!(
        num_nonzero > 1000,
        "a third of the gradients should be nonzero, allowing for dead units and padding; \
         only {num_nonzero} are"
    );
}
