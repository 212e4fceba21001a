//! Tests for the classifier models, through the trainer's `Learner` interface: parameter names,
//! initialization, deterministic dropout, metrics, and errors instead of panics for invalid
//! batches.

use muster_tensor::{Device, Tensor};
use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, FlatParams, Group, Inputs, Learner};

use crate::common::{batch, build_error, cnn, hash, learner, mlp};

/// Returns the gradient for one shard, a fixed slice of the global batch.
fn gradient(
    learner: &mut dyn Learner,
    flat_params: &FlatParams,
    batch: &Batch,
    rng: &ShardRng,
) -> Vec<f32> {
    let mut out = vec![f32::NAN; learner.layout().len()];
    learner
        .contribute(flat_params, batch, rng, &mut out)
        .expect("a valid batch");
    out
}

fn digits_cnn(dropout: f64) -> Box<dyn Learner> {
    learner(&cnn(&[4, 8], 16, dropout), &[1, 8, 8], 10)
}

#[test]
fn layout_matches_pytorch_names_and_groups() {
    let layout = digits_cnn(0.0).layout();
    let actual: Vec<_> = layout
        .entries()
        .iter()
        .map(|entry| (entry.name.as_str(), entry.shape.as_slice(), entry.group))
        .collect();
    let expected: [(&str, &[usize], Group); 8] = [
        ("conv1.weight", &[4, 1, 3, 3], Group::Weight),
        ("conv1.bias", &[4], Group::Bias),
        ("conv2.weight", &[8, 4, 3, 3], Group::Weight),
        ("conv2.bias", &[8], Group::Bias),
        ("fc1.weight", &[32, 16], Group::Weight),
        ("fc1.bias", &[16], Group::Bias),
        ("fc2.weight", &[16, 10], Group::Weight),
        ("fc2.bias", &[10], Group::Bias),
    ];
    assert_eq!(actual, expected);
    let layout = learner(&mlp(&[5], 0.0), &[3], 2).layout();
    let names: Vec<_> = layout
        .entries()
        .iter()
        .map(|entry| entry.name.as_str())
        .collect();
    assert_eq!(names, ["fc1.weight", "fc1.bias", "fc2.weight", "fc2.bias"]);
}

#[test]
fn initial_values_depend_only_on_the_seed() {
    let first = digits_cnn(0.0).init(7);
    assert_eq!(hash(&first), hash(&digits_cnn(0.0).init(7)));
    assert_ne!(hash(&first), hash(&digits_cnn(0.0).init(8)));
    // Values are seeded by parameter name, so the first convolution does not depend on later
    // layers.
    let wider = learner(&cnn(&[4, 9], 30, 0.0), &[1, 8, 8], 10).init(7);
    assert_eq!(hash(&first[..40]), hash(&wider[..40]));
}

#[test]
fn initial_values_span_the_range_of_their_layer() {
    let learner = digits_cnn(0.0);
    let layout = learner.layout();
    let values = learner.init(7);
    for (layer, fan_in) in [
        ("conv1", 9.0_f32),
        ("conv2", 36.0),
        ("fc1", 32.0),
        ("fc2", 16.0),
    ] {
        let bound = 1.0 / fan_in.sqrt();
        for part in ["weight", "bias"] {
            let entry = layout
                .entry(&format!("{layer}.{part}"))
                .expect("in the layout");
            let largest = values[entry.range()]
                .iter()
                .fold(0.0_f32, |max, value| max.max(value.abs()));
            assert!(largest <= bound, "{layer}.{part}: {largest} of {bound}");
            // The largest of n uniform draws is below 0.3 times the bound with probability 0.3^n,
            // which is under 1% for the 4 biases of conv1.
            assert!(
                largest > 0.3 * bound,
                "{layer}.{part}: {largest} of {bound}"
            );
        }
    }
}

#[test]
fn dropout_depends_on_seed_step_and_shard_and_is_off_in_evaluation() {
    let batch = batch("dropout", 8, &[1, 8, 8], 10);
    let mut with_dropout = digits_cnn(0.5);
    let mut without_dropout = digits_cnn(0.0);
    let flat_params = FlatParams::Host(with_dropout.init(7));
    let rng = ShardRng::new(1, 2, 3);
    let gradient_hash = hash(&gradient(&mut *with_dropout, &flat_params, &batch, &rng));
    assert_eq!(
        gradient_hash,
        hash(&gradient(&mut *with_dropout, &flat_params, &batch, &rng))
    );
    for other in [
        ShardRng::new(9, 2, 3),
        ShardRng::new(1, 9, 3),
        ShardRng::new(1, 2, 9),
    ] {
        assert_ne!(
            gradient_hash,
            hash(&gradient(&mut *with_dropout, &flat_params, &batch, &other))
        );
    }
    assert_ne!(
        gradient_hash,
        hash(&gradient(&mut *without_dropout, &flat_params, &batch, &rng))
    );
    assert_eq!(
        with_dropout
            .evaluate(&flat_params, &batch)
            .expect("a valid batch"),
        without_dropout
            .evaluate(&flat_params, &batch)
            .expect("a valid batch")
    );
}

#[test]
fn device_and_host_parameters_give_identical_results() {
    let batch = batch("arena", 8, &[1, 8, 8], 10);
    let mut learner = digits_cnn(0.5);
    let values = learner.init(7);
    let tensor = Tensor::new(values.clone(), [values.len()], &Device::Host);
    let on_device = FlatParams::Device(tensor);
    let on_host = FlatParams::Host(values);
    let rng = ShardRng::new(1, 2, 3);
    assert_eq!(
        hash(&gradient(&mut *learner, &on_device, &batch, &rng)),
        hash(&gradient(&mut *learner, &on_host, &batch, &rng))
    );
    assert_eq!(
        learner.evaluate(&on_device, &batch),
        learner.evaluate(&on_host, &batch)
    );
}

#[test]
fn training_metrics_match_evaluation_without_dropout() {
    let batch = batch("metrics", 8, &[1, 8, 8], 10);
    let mut learner = digits_cnn(0.0);
    let flat_params = FlatParams::Host(learner.init(7));
    let mut out = vec![0.0; learner.layout().len()];
    let training_metrics =
        learner.contribute(&flat_params, &batch, &ShardRng::new(1, 2, 3), &mut out);
    assert_eq!(training_metrics, learner.evaluate(&flat_params, &batch));
}

/// With all parameters 0, all scores are equal, so the loss is `ln(classes)` per sample and the tie
/// goes to the lowest class.
#[test]
fn tied_scores_predict_the_lowest_class() {
    let mut learner = learner(&mlp(&[3], 0.0), &[4], 5);
    let flat_params = FlatParams::Host(vec![0.0; learner.layout().len()]);
    let metrics = learner
        .evaluate(&flat_params, &batch("ties", 10, &[4], 5))
        .expect("a valid batch");
    assert_eq!(metrics.num_samples, 10);
    assert_eq!(metrics.sums["accuracy"], 2.0);
    // The tolerance covers f32 rounding in ten losses.
    assert!((metrics.sums["loss"] - 10.0 * 5.0_f64.ln()).abs() < 10.0 * 2e-7);
    let empty = Batch {
        shape: vec![4],
        ..Batch::default()
    };
    let empty_metrics = learner
        .evaluate(&flat_params, &empty)
        .expect("an empty batch is valid for evaluation");
    assert_eq!(
        (empty_metrics.num_samples, empty_metrics.sums["loss"]),
        (0, 0.0)
    );
}

#[test]
fn nan_parameters_never_predict_correctly() {
    let mut learner = learner(&mlp(&[3], 0.0), &[4], 5);
    let flat_params = FlatParams::Host(vec![f32::NAN; learner.layout().len()]);
    let metrics = learner
        .evaluate(&flat_params, &batch("nan", 10, &[4], 5))
        .expect("a valid batch");
    assert_eq!(metrics.sums["accuracy"], 0.0);
    assert!(metrics.sums["loss"].is_nan());
}

#[test]
fn invalid_batches_are_rejected_with_a_specific_error() {
    let mut learner = learner(&mlp(&[3], 0.0), &[4], 5);
    let flat_params = FlatParams::Host(learner.init(1));
    let len = learner.layout().len();
    let valid = batch("bad", 4, &[4], 5);
    let mut message = |flat_params: &FlatParams, batch: &Batch, len: usize| {
        let mut out = vec![0.0; len];
        let rng = ShardRng::new(1, 2, 3);
        learner
            .contribute(flat_params, batch, &rng, &mut out)
            .expect_err("the batch is invalid")
            .to_string()
    };
    let label = Batch {
        labels: vec![0, 5, 1, 2],
        ..valid.clone()
    };
    assert!(message(&flat_params, &label, len).contains("sample 1 of the batch has label 5"));
    let shape = Batch {
        shape: vec![2, 2],
        ..valid.clone()
    };
    assert!(message(&flat_params, &shape, len).contains("shape [2, 2]; the model expects [4]"));
    let short = Batch {
        inputs: Inputs::Features(vec![0.0; 15]),
        ..valid.clone()
    };
    assert!(message(&flat_params, &short, len).contains("15 feature values for 4 samples"));
    let empty = Batch {
        shape: vec![4],
        ..Batch::default()
    };
    assert!(message(&flat_params, &empty, len).contains("without samples"));
    assert!(
        message(&FlatParams::Host(vec![0.0; 3]), &valid, len)
            .contains("the parameter buffer has 3 elements")
    );
    assert!(message(&flat_params, &valid, 3).contains("the contribution buffer has 3 elements"));
}

#[test]
fn invalid_options_are_rejected_with_the_key() {
    let cnn = |channels: &str, shape: &[u32]| build_error("cnn", &[channels], shape);
    let mlp = |setting: &str, shape: &[u32]| build_error("mlp", &[setting], shape);
    assert!(cnn("channels=[4, 4, 4, 4]", &[1, 8, 8]).contains("at most 3"));
    assert!(cnn("channels=[4]", &[64]).contains("[channels, height, width]"));
    assert!(cnn("channels=[0]", &[1, 8, 8]).contains("model.channels"));
    assert!(mlp("dropout=1.0", &[64]).contains("model.dropout is 1"));
    assert!(mlp("dropout=nan", &[64]).contains("model.dropout"));
    assert!(mlp("hidden=[65536, 65536, 65536]", &[64]).contains("parameters"));
    assert!(mlp("hidden=[8]", &[u32::MAX; 3]).contains("too many values"));
    assert!(build_error("resnet", &["width=8"], &[64]).contains("[channels, height, width]"));
    assert!(build_error("resnet", &["width=8193"], &[3, 32, 32]).contains("model.width is 8193"));
    assert!(build_error("perceptron", &[], &[64]).contains("unknown model family"));
}
