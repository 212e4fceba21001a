//! Compares one training step each of `gpt` and `resnet` with steps recorded from PyTorch.
//! `testdata/record_torch_families.py` records them and documents the file's contents.

use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, FlatParams, Inputs, Layout, Learner};
use safetensors::SafeTensors;

use crate::common::{gpt, learner, resnet};

const RECORDING: &[u8] = include_bytes!("../../testdata/torch_families.safetensors");

fn recorded(name: &str) -> Vec<f32> {
    let recording = SafeTensors::deserialize(RECORDING).expect("a valid safetensors file");
    let tensor = recording.tensor(name).expect("the tensor was recorded");
    bytemuck::pod_collect_to_vec(tensor.data())
}

fn recorded_integers(name: &str) -> Vec<u32> {
    recorded(name).iter().map(|&value| value as u32).collect()
}

/// Concatenates the recorded tensors into one flat parameter buffer, in layout order.
fn recorded_params(prefix: &str, layout: &Layout) -> Vec<f32> {
    let entries = layout.entries().iter();
    let parts = entries.map(|entry| recorded(&format!("{prefix}.{}", entry.name)));
    let flat_params = parts.collect::<Vec<_>>().concat();
    assert_eq!(flat_params.len(), layout.len());
    flat_params
}

/// Asserts that the model's loss and accuracy match the recording, and that its gradient is within
/// `tolerance`.
fn assert_step_matches(learner: &mut dyn Learner, batch: &Batch, name: &str, tolerance: f32) {
    let layout = learner.layout();
    let flat_params = FlatParams::Host(recorded_params(&format!("{name}.init"), &layout));
    let mut actual = vec![f32::NAN; layout.len()];
    let metrics = learner
        .contribute(&flat_params, batch, &ShardRng::new(0, 0, 0), &mut actual)
        .expect("a valid batch");
    let loss = f64::from(recorded(&format!("{name}.loss"))[0]);
    // The means are below 4, where f32 values are 2.4e-7 apart, and each term has a few rounding
    // errors.
    let mean = metrics.means()["loss"];
    assert!((mean - loss).abs() < 2e-6, "{mean} here, {loss} in PyTorch");
    let correct = f64::from(recorded(&format!("{name}.correct"))[0]);
    assert_eq!(metrics.sums["accuracy"], correct);
    let expected = recorded_params(&format!("{name}.grad"), &layout);
    let is_large = |value: &&f32| value.abs() > 0.01;
    assert!(expected.iter().filter(is_large).count() > layout.len() / 4);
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

#[test]
fn gpt_forward_and_gradient_agree_with_pytorch() {
    let mut learner = learner(&gpt([2, 2, 8, 6], 0.0), &[6], 13);
    let batch = Batch {
        shape: vec![6],
        inputs: Inputs::Tokens(recorded_integers("gpt.tokens")),
        labels: recorded_integers("gpt.next"),
    };
    // Each gradient is at most 1 and is a sum of tens of products. The summation order differs from
    // PyTorch's in both blocks, which gives an error of a few dozen times 2^-24.
    assert_step_matches(&mut *learner, &batch, "gpt", 2e-6);
}

fn resnet_batch() -> Batch {
    Batch {
        shape: vec![2, 16, 16],
        inputs: Inputs::Features(recorded("resnet.samples")),
        labels: recorded_integers("resnet.labels"),
    }
}

/// Checks the gradients and the updated running statistics.
#[test]
fn resnet_forward_gradient_and_running_statistics_agree_with_pytorch() {
    let mut learner = learner(&resnet(2), &[2, 16, 16], 3);
    // Twenty batch norms over only four samples amplify the rounding errors in gradients of up to
    // 2.
    assert_step_matches(&mut *learner, &resnet_batch(), "resnet", 1e-5);
}

#[test]
fn resnet_is_evaluated_with_its_running_statistics() {
    let mut learner = learner(&resnet(2), &[2, 16, 16], 3);
    let layout = learner.layout();
    let mut values = recorded_params("resnet.init", &layout);
    let updated = recorded_params("resnet.grad", &layout);
    for entry in layout.entries() {
        if entry.name.contains("running_") {
            values[entry.range()].copy_from_slice(&updated[entry.range()]);
        }
    }
    let metrics = learner
        .evaluate(&FlatParams::Host(values), &resnet_batch())
        .expect("a valid batch");
    let mean = metrics.means()["loss"];
    let expected = recorded("resnet.evaluated")[0];
    // Same tolerance as for the training loss.
    assert!(
        (mean - f64::from(expected)).abs() < 2e-6,
        "{mean} here, {expected} in PyTorch"
    );
}
