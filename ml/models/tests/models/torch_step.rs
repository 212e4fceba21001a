//! Compares training steps with steps recorded from PyTorch. `testdata/record_torch_step.py`
//! records them and documents the file's contents.

use std::sync::Arc;

use muster_trainer::optimizers::adam::{Adam, Moments};
use muster_trainer::optimizers::adamw::AdamW;
use muster_trainer::optimizers::sgd::Sgd;
use muster_trainer::optimizers::{OptimizerSpec, Rule};
use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, Entry, FlatParams, Inputs, Layout, Learner, Optimizer};
use safetensors::SafeTensors;

use crate::common::{cnn, learner, mlp};

const RECORDING: &[u8] = include_bytes!("../../testdata/torch_step.safetensors");

fn recorded(recording: &SafeTensors<'_>, name: &str) -> Vec<f32> {
    let tensor = recording.tensor(name).expect("the tensor was recorded");
    bytemuck::pod_collect_to_vec(tensor.data())
}

/// Returns a recorded parameter in Muster's element order. PyTorch stores a linear weight as
/// `[outputs, inputs]`, and Muster as `[inputs, outputs]`.
fn recorded_entry(recording: &SafeTensors<'_>, prefix: &str, entry: &Entry) -> Vec<f32> {
    let values = recorded(recording, &format!("{prefix}.{}", entry.name));
    match entry.shape[..] {
        [inputs, outputs] => (0..inputs * outputs)
            .map(|i| values[(i % outputs) * inputs + i / outputs])
            .collect(),
        _ => values,
    }
}

fn recorded_params(recording: &SafeTensors<'_>, prefix: &str, layout: &Layout) -> Vec<f32> {
    let parts = layout
        .entries()
        .iter()
        .map(|entry| recorded_entry(recording, prefix, entry));
    let flat_params = parts.collect::<Vec<_>>().concat();
    assert_eq!(flat_params.len(), layout.len());
    flat_params
}

fn recorded_batch(recording: &SafeTensors<'_>) -> Batch {
    let labels = recorded(recording, "labels")
        .iter()
        .map(|&label| label as u32)
        .collect();
    Batch {
        shape: vec![1, 8, 8],
        inputs: Inputs::Features(recorded(recording, "samples")),
        labels,
    }
}

/// Asserts that every element is within `tolerance` of the recorded one.
fn assert_close(layout: &Layout, actual: &[f32], expected: &[f32], tolerance: f32) {
    for entry in layout.entries() {
        for i in entry.range() {
            assert!(
                (actual[i] - expected[i]).abs() <= tolerance,
                "element {} of {}: {} here, {} in PyTorch",
                i - entry.offset,
                entry.name,
                actual[i],
                expected[i]
            );
        }
    }
}

/// The gradients (up to 0.5) sum a few hundred products in a different order from PyTorch, which
/// gives an error of a few times 2^-24 relative to the largest term.
const GRADIENT_TOLERANCE: f32 = 3e-7;

fn assert_gradient_matches(mut learner: Box<dyn Learner>, name: &str) {
    let recording = SafeTensors::deserialize(RECORDING).expect("a valid safetensors file");
    let layout = learner.layout();
    let flat_params = FlatParams::Host(recorded_params(
        &recording,
        &format!("{name}.init"),
        &layout,
    ));
    let batch = recorded_batch(&recording);
    let mut gradient = vec![f32::NAN; layout.len()];
    let metrics = learner
        .contribute(&flat_params, &batch, &ShardRng::new(0, 0, 0), &mut gradient)
        .expect("a valid batch");
    let loss = f64::from(recorded(&recording, &format!("{name}.loss"))[0]);
    // The recorded mean is about 2.3, where f32 values are 2.4e-7 apart.
    assert!((metrics.means()["loss"] - loss).abs() < 5e-7);
    let correct = f64::from(recorded(&recording, &format!("{name}.correct"))[0]);
    assert_eq!(metrics.sums["accuracy"], correct);
    let expected = recorded_params(&recording, &format!("{name}.grad"), &layout);
    assert!(
        expected.iter().any(|value| value.abs() > 0.01),
        "the recorded gradients must be nonzero"
    );
    assert_close(&layout, &gradient, &expected, GRADIENT_TOLERANCE);
}

#[test]
fn cnn_forward_and_gradient_agree_with_pytorch() {
    assert_gradient_matches(learner(&cnn(&[4, 8], 16, 0.0), &[1, 8, 8], 10), "cnn");
}

#[test]
fn mlp_forward_and_gradient_agree_with_pytorch() {
    assert_gradient_matches(learner(&mlp(&[16], 0.0), &[1, 8, 8], 10), "mlp");
}

/// Returns the named optimizer with the hyperparameters from `record_torch_step.py`.
fn optimizer(name: &str) -> OptimizerSpec {
    let rules: [(&str, Arc<dyn Rule>, f64); 3] = [
        ("sgd", Arc::new(Sgd { momentum: 0.9 }), 0.05),
        ("adam", Arc::new(Adam(Moments::default())), 0.01),
        ("adamw", Arc::new(AdamW(Moments::default())), 0.01),
    ];
    let index = rules.iter().position(|(rule_name, ..)| *rule_name == name);
    let (_, rule, learning_rate) = &rules[index.expect("a recorded optimizer")];
    OptimizerSpec {
        rule: Arc::clone(rule),
        learning_rate: *learning_rate,
        weight_decay: 0.1,
    }
}

/// Applies one update from PyTorch's recorded gradient, so that only the optimizer is compared.
fn assert_first_update_matches(learner: &dyn Learner, name: &str) {
    let recording = SafeTensors::deserialize(RECORDING).expect("a valid safetensors file");
    let layout = learner.layout();
    let mut flat_params = recorded_params(&recording, &format!("{name}.init"), &layout);
    let gradient = recorded_params(&recording, &format!("{name}.grad"), &layout);
    let spec = optimizer("adamw");
    Optimizer::new(&spec, &layout).step(&mut flat_params, &gradient, spec.learning_rate, 1);
    let expected = recorded_params(&recording, &format!("{name}.adamw"), &layout);
    // Parameters are below 1 and are rounded to f32 three times.
    assert_close(&layout, &flat_params, &expected, 1.8e-7);
}

#[test]
fn first_update_of_adamw_agrees_with_pytorch() {
    assert_first_update_matches(&*learner(&cnn(&[4, 8], 16, 0.0), &[1, 8, 8], 10), "cnn");
    assert_first_update_matches(&*learner(&mlp(&[16], 0.0), &[1, 8, 8], 10), "mlp");
}

/// Compares three full steps (forward, backward and update) on one batch.
fn assert_three_steps_match(name: &str, tolerance: f32) {
    let recording = SafeTensors::deserialize(RECORDING).expect("a valid safetensors file");
    let mut learner = learner(&mlp(&[16], 0.0), &[1, 8, 8], 10);
    let layout = learner.layout();
    let mut flat_params = FlatParams::Host(recorded_params(&recording, "mlp.init", &layout));
    let batch = recorded_batch(&recording);
    let spec = optimizer(name);
    let mut optimizer = Optimizer::new(&spec, &layout);
    let mut gradient = vec![0.0; layout.len()];
    for t in 1..=3 {
        let rng = ShardRng::new(0, t, 0);
        learner
            .contribute(&flat_params, &batch, &rng, &mut gradient)
            .expect("a valid batch");
        let FlatParams::Host(values) = &mut flat_params else {
            panic!("expected parameters on the host")
        };
        optimizer.step(values, &gradient, spec.learning_rate, t);
    }
    let FlatParams::Host(actual) = flat_params else {
        panic!("expected parameters on the host")
    };
    let expected = recorded_params(&recording, &format!("mlp.{name}3"), &layout);
    assert_close(&layout, &actual, &expected, tolerance);
}

#[test]
fn three_steps_of_sgd_agree_with_pytorch() {
    // The tolerance is GRADIENT_TOLERANCE times the learning rate of 0.05, plus three roundings.
    assert_three_steps_match("sgd", 2e-7);
}

#[test]
fn three_steps_of_adam_and_adamw_agree_with_pytorch() {
    // An update is 0.01 times a ratio of gradients. For the smallest gradients (1e-4), the ratio
    // inherits their relative error of about 1e-3.
    assert_three_steps_match("adam", 1e-5);
    assert_three_steps_match("adamw", 1e-5);
}
