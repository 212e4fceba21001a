//! Checks that a model split into pipeline stages gives bitwise-identical gradients, metrics and
//! evaluations. A model is a `SequentialModel` of sections (groups of layers), and can be split
//! between any two sections. Every model family is tested with each two-stage split, and with one
//! stage per section.
//!
//! Each stage has only its own part of the flat parameter buffer. Activations are copied between
//! stages as they would be between machines.

use std::ops::Range;

use muster_models::{ComputeOptions, SampleShape, build_model, options};
use muster_tensor::{Device, Tensor};
use muster_trainer::job::Table;
use muster_trainer::rng::ShardRng;
use muster_trainer::sequential::{self, Contributions, Parameters, SequentialModel, Shard};
use muster_trainer::{Batch, FlatParams, Learner, Metrics};

use crate::common::{all_cases, batch, cnn, gpt, mlp, resnet, windows};

/// Returns only the parameters of the sections in `range`, as a rank would hold them.
fn parameters(
    model: &dyn SequentialModel,
    flat_params: &[f32],
    range: &Range<usize>,
) -> Parameters {
    let sections = &model.sections()[range.clone()];
    let indices = sections.iter().flat_map(|section| &section.entries);
    let values = indices.map(|&index| {
        let range = model.layout().entries()[index].range();
        let len = range.len();
        let values = flat_params[range].to_vec();
        (index, Tensor::new(values, [len], model.device()))
    });
    Parameters::new(model.layout(), values)
}

/// Copies a tensor into new memory, as if it had been sent over the network.
fn simulate_transfer(rows: Tensor<2>) -> Tensor<2> {
    let shape = rows.dims();
    let device = rows.device();
    Tensor::new(rows.into_vec().expect("readable"), shape, &device)
}

/// The gradient's bit patterns, the training metrics and the evaluation metrics.
type Results = (Vec<u32>, Metrics, Metrics);

/// Computes the reference results. `Learner::contribute` computes the gradient of a batch.
fn run_unsplit(
    learner: &mut dyn Learner,
    flat_params: &[f32],
    batch: &Batch,
    rng: &ShardRng,
) -> Results {
    let flat_params = FlatParams::Host(flat_params.to_vec());
    let (out, metrics) = if learner.device().is_some() {
        let result = learner.contribute_on_device(&flat_params, batch, rng);
        let (out, metrics) = result.expect("a valid batch");
        (out.into_vec().expect("readable"), metrics)
    } else {
        let mut out = vec![0.0; flat_params.len()];
        let metrics = learner.contribute(&flat_params, batch, rng, &mut out);
        assert_reported_gradients(
            learner.as_sequential().expect("a sequential model"),
            &flat_params,
            Shard { batch, rng },
            &out,
        );
        (out, metrics.expect("a valid batch"))
    };
    let eval_metrics = learner
        .evaluate(&flat_params, batch)
        .expect("a valid batch");
    let bits = out.into_iter().map(f32::to_bits).collect();
    (bits, metrics, eval_metrics)
}

/// Checks that the gradients reported during the backward pass are final, are reported once, and
/// cover every parameter that has a gradient, except the token and position embeddings.
fn assert_reported_gradients(
    model: &dyn SequentialModel,
    flat_params: &FlatParams,
    shard: Shard<'_>,
    expected: &[f32],
) {
    let bits = |values: &[f32]| {
        values
            .iter()
            .map(|value| value.to_bits())
            .collect::<Vec<_>>()
    };
    let mut reported = Vec::new();
    let mut on_gradient = |offset: usize, values: &[f32]| {
        assert_eq!(bits(values), bits(&expected[offset..][..values.len()]));
        reported.push(offset..offset + values.len());
    };
    sequential::contribute(
        model,
        flat_params,
        shard,
        &mut vec![0.0; expected.len()],
        &mut on_gradient,
    )
    .expect("a valid batch");
    reported.sort_by_key(|range| range.start);
    let entries = model.layout().entries().iter();
    let entries =
        entries.filter(|entry| !entry.name.starts_with("wte") && !entry.name.starts_with("wpe"));
    // Statistics have no gradient, and an RBM has one only in some phases of training.
    let entries = entries.filter(|entry| {
        let is_optional = entry.name.starts_with("statistics.") || entry.name.starts_with("rbm");
        !is_optional || expected[entry.range()].iter().any(|value| *value != 0.0)
    });
    let entries: Vec<_> = entries.map(muster_trainer::Entry::range).collect();
    assert_eq!(reported, entries);
}

fn run_split(
    model: &dyn SequentialModel,
    flat_params: &[f32],
    batch: &Batch,
    rng: &ShardRng,
    stages: &[Range<usize>],
) -> Results {
    let parameters = |stage: &Range<usize>| parameters(model, flat_params, stage);
    let shard = Shard { batch, rng };
    let (last, earlier_stages) = stages.split_last().expect("at least one stage");

    let mut saved_states = Vec::new();
    let mut rows = None;
    for stage in earlier_stages {
        let forward = model.forward(stage.clone(), &parameters(stage), shard, rows);
        let (next, saved) = forward.expect("a valid batch");
        assert_eq!(next.dims()[1], model.sections()[stage.end].num_inputs);
        saved_states.push((stage, saved));
        rows = Some(simulate_transfer(next));
    }
    let result = model.finish(last.start, &parameters(last), shard, rows, &mut |_, _| {});
    let (mut gradients, metrics) = result.expect("a valid batch");
    let mut contributions = Contributions::new(model.layout());
    for (stage, saved) in saved_states.into_iter().rev() {
        contributions.add(gradients.entries);
        let gradient =
            simulate_transfer(gradients.input.expect("a gradient for the previous stage"));
        gradients = saved.backward(&parameters(stage), gradient);
    }
    assert!(gradients.input.is_none(), "samples have no gradient");
    contributions.add(gradients.entries);
    let bits = contributions.sums(model.layout()).flat_map(|(entry, sum)| {
        let sum = sum.map(|sum| sum.into_vec().expect("readable"));
        sum.unwrap_or_else(|| vec![0.0; entry.len()])
    });
    let bits = bits.map(f32::to_bits).collect();

    let mut rows = None;
    for stage in earlier_stages {
        let output = model.infer(stage.clone(), &parameters(stage), batch, rows);
        rows = Some(simulate_transfer(output.expect("a valid batch")));
    }
    let eval_metrics = model.measure(last.start, &parameters(last), batch, rows);
    let eval_metrics = eval_metrics.expect("a valid batch");
    (bits, metrics().expect("readable"), eval_metrics)
}

/// Compares every split with the unsplit model on the host. `num_sections` is the expected section
/// count.
fn assert_splits_match(model: &Table, batch: &Batch, num_classes: u32, num_sections: usize) {
    assert_splits_match_on(Device::Host, model, batch, num_classes, num_sections);
}

fn assert_splits_match_on(
    device: Device,
    model: &Table,
    batch: &Batch,
    num_classes: u32,
    num_sections: usize,
) {
    let samples = SampleShape {
        shape: batch.shape.clone(),
        num_classes: num_classes as usize,
    };
    let learner = build_model(model, &samples, &ComputeOptions::on(device));
    let mut learner = learner.expect("a valid model");
    let model = learner.as_sequential().expect("every family can be split");
    assert_eq!(
        model.sections().len(),
        num_sections,
        "{:?}",
        model.sections()
    );
    assert_learner_splits_match(&mut *learner, batch, &ShardRng::new(8, 13, 21));
}

fn assert_learner_splits_match(learner: &mut dyn Learner, batch: &Batch, rng: &ShardRng) {
    let flat_params = learner.init(5);
    let expected = run_unsplit(learner, &flat_params, batch, rng);
    let model = learner.as_sequential().expect("every family can be split");
    let sections = model.sections();
    let num_sections = sections.len();

    let one_stage_per_section: Vec<_> = (0..num_sections)
        .map(|section| section..section + 1)
        .collect();
    let two_stage_splits =
        (1..num_sections).map(|split_point| vec![0..split_point, split_point..num_sections]);
    for stages in two_stage_splits.chain([one_stage_per_section]) {
        let actual = run_split(model, &flat_params, batch, rng, &stages);
        assert!(
            actual == expected,
            "results differ when the model is split into {stages:?}: {sections:?}"
        );
    }
}

#[test]
fn every_family_can_be_split_between_any_two_sections() {
    for mut built in all_cases() {
        assert_learner_splits_match(&mut *built.learner, &built.batch, &ShardRng::new(1, 2, 3));
    }
}

#[test]
fn mlp_can_be_split_after_each_layer() {
    let batch = batch("cut", 7, &[6], 4);
    assert_splits_match(&mlp(&[9, 7, 5], 0.3), &batch, 4, 4);
    #[cfg(feature = "cube-cpu")]
    assert_splits_match_on(Device::cube_cpu(), &mlp(&[5], 0.3), &batch, 4, 2);
}

#[test]
fn cnn_can_be_split_after_each_convolution() {
    let batch = batch("cut", 5, &[2, 9, 8], 3);
    assert_splits_match(&cnn(&[3, 4], 8, 0.4), &batch, 3, 4);
}

#[test]
fn resnet_can_be_split_after_each_block() {
    let batch = batch("cut", 4, &[3, 9, 8], 3);
    assert_splits_match(&resnet(2), &batch, 3, 10);
}

#[test]
fn lstm_can_be_split_before_its_output_layer() {
    let model = options("lstm", &["hidden=5", "dropout=0.2"]).expect("valid options");
    assert_splits_match(&model, &batch("cut", 6, &[4, 3], 3), 3, 2);
}

/// Uses ten windows, because evaluation processes eight at a time.
#[test]
fn gpt_can_be_split_after_each_block() {
    let batch = windows("cut", 10, 5, 11);
    assert_splits_match(&gpt([3, 2, 8, 5], 0.3), &batch, 11, 5);
}
