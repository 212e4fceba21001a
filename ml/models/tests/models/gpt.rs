//! Tests for the GPT model, through the trainer's `Learner` interface: parameter names,
//! initialization, per-token metrics, causality, bf16 accuracy, and errors instead of panics for
//! invalid batches.

use muster_models::{ComputeOptions, build_model};
use muster_trainer::job::Table;
use muster_trainer::recipe::{Precision, Recompute};
use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, FlatParams, Group, Inputs, Learner, Metrics};

use crate::common::{build_error, gpt, hash, learner, samples, windows};

const VOCABULARY: u32 = 31;

fn small_gpt(dropout: f64) -> Box<dyn Learner> {
    learner(&gpt([2, 2, 16, 12], dropout), &[12], VOCABULARY)
}

fn build_with(model: &Table, precision: Precision, recompute: Recompute) -> Box<dyn Learner> {
    let compute = ComputeOptions {
        device: muster_tensor::Device::Host,
        precision,
        recompute,
    };
    build_model(model, &samples(&[12], VOCABULARY), &compute).expect("a valid model")
}

fn gradient_and_metrics(
    learner: &mut dyn Learner,
    flat_params: &FlatParams,
    batch: &Batch,
) -> (Vec<f32>, Metrics) {
    let mut out = vec![f32::NAN; learner.layout().len()];
    let metrics = learner
        .contribute(flat_params, batch, &ShardRng::new(1, 2, 3), &mut out)
        .expect("a valid batch");
    (out, metrics)
}

#[test]
fn layout_matches_gpt2_names_and_parameter_count() {
    let layout = small_gpt(0.0).layout();
    let names: Vec<_> = layout.entries().iter().map(|entry| &*entry.name).collect();
    let block_names = [
        "h1.ln_1.weight",
        "h1.ln_1.bias",
        "h1.attn.c_attn.weight",
        "h1.attn.c_attn.bias",
        "h1.attn.c_proj.weight",
        "h1.attn.c_proj.bias",
        "h1.ln_2.weight",
        "h1.ln_2.bias",
        "h1.mlp.c_fc.weight",
        "h1.mlp.c_fc.bias",
        "h1.mlp.c_proj.weight",
        "h1.mlp.c_proj.bias",
    ];
    assert_eq!(names[..2], ["wte.weight", "wpe.weight"]);
    assert_eq!(names[2..14], block_names);
    assert_eq!(names[26..], ["ln_f.weight", "ln_f.bias"]);
    let decays = |name: &str| layout.entry(name).map(|entry| entry.group) == Some(Group::Weight);
    assert!(decays("wte.weight") && decays("h2.mlp.c_fc.weight"));
    assert!(!decays("h2.ln_1.weight") && !decays("h2.mlp.c_fc.bias"));
    // The published model has 124,439,808 parameters.
    let gpt2_small = learner(&gpt([12, 12, 768, 1024], 0.0), &[1024], 50_257);
    assert_eq!(gpt2_small.layout().len(), 124_439_808);
}

#[test]
fn initialization_matches_gpt2() {
    let model = gpt([8, 2, 64, 12], 0.0);
    let learner = learner(&model, &[12], 256);
    let layout = learner.layout();
    let values = learner.init(3);
    assert_eq!(hash(&values), hash(&learner.init(3)));
    assert_ne!(hash(&values), hash(&learner.init(4)));
    for entry in layout.entries() {
        let values = &values[entry.range()];
        let square: f64 = values.iter().map(|value| f64::from(*value).powi(2)).sum();
        let std_dev = (square / values.len() as f64).sqrt();
        let expected = match &*entry.name {
            name if name.ends_with("bias") => 0.0,
            name if name.contains("ln_") => 1.0,
            // Each of the eight blocks adds to the residual stream twice.
            name if name.ends_with("c_proj.weight") => 0.02 / 4.0,
            _ => 0.02,
        };
        // The sample standard deviation of n normal draws has a relative error below 5/sqrt(2n),
        // except about once in a million runs. The smallest weight has n = 768.
        assert!(
            (std_dev - expected).abs() <= 0.13 * expected,
            "{}: {std_dev}, expected {expected}",
            entry.name
        );
    }
}

#[test]
fn metrics_are_sums_over_tokens_and_evaluation_agrees_with_training() {
    let batch = windows("metrics", 3, 12, VOCABULARY);
    let mut learner = small_gpt(0.0);
    let flat_params = FlatParams::Host(learner.init(7));
    let (_, training_metrics) = gradient_and_metrics(&mut *learner, &flat_params, &batch);
    assert_eq!(training_metrics.num_samples, 36);
    let eval_metrics = learner
        .evaluate(&flat_params, &batch)
        .expect("a valid batch");
    assert_eq!(training_metrics, eval_metrics);
    // An untrained model gives every token about the same probability.
    assert!((training_metrics.means()["loss"] - f64::from(VOCABULARY).ln()).abs() < 0.1);
    let empty = windows("metrics", 0, 12, VOCABULARY);
    let empty = learner.evaluate(&flat_params, &empty).expect("no windows");
    assert_eq!((empty.num_samples, empty.sums["loss"]), (0, 0.0));
}

/// With all parameters 0, all logits are equal, so the loss is `ln(vocabulary)` per token and the
/// tie goes to the lowest token.
#[test]
fn tied_logits_predict_the_lowest_token() {
    let batch = windows("ties", 4, 12, VOCABULARY);
    let mut learner = small_gpt(0.0);
    let flat_params = FlatParams::Host(vec![0.0; learner.layout().len()]);
    let metrics = learner
        .evaluate(&flat_params, &batch)
        .expect("a valid batch");
    let num_zeros = batch.labels.iter().filter(|&&label| label == 0).count();
    assert!(num_zeros > 0, "the batch has token 0");
    assert_eq!(metrics.sums["accuracy"], num_zeros as f64);
    // The tolerance covers f32 rounding in 48 losses of about 3.4 each.
    assert!((metrics.sums["loss"] - 48.0 * f64::from(VOCABULARY).ln()).abs() < 48.0 * 5e-7);
}

#[test]
fn nan_parameters_never_predict_correctly() {
    let mut learner = small_gpt(0.0);
    let flat_params = FlatParams::Host(vec![f32::NAN; learner.layout().len()]);
    let batch = windows("nan", 2, 12, VOCABULARY);
    let metrics = learner
        .evaluate(&flat_params, &batch)
        .expect("a valid batch");
    assert_eq!(metrics.sums["accuracy"], 0.0);
    assert!(metrics.sums["loss"].is_nan());
}

/// Changing a token may affect the loss only at that position and later ones.
#[test]
fn attention_is_causal() {
    let mut learner = small_gpt(0.0);
    let flat_params = FlatParams::Host(learner.init(7));
    let batch = windows("future", 1, 12, VOCABULARY);
    let Inputs::Tokens(tokens) = &batch.inputs else {
        panic!("expected tokens")
    };
    let mut losses = |tokens: &[u32], labels: &[u32]| {
        let batch = Batch {
            shape: vec![12],
            inputs: Inputs::Tokens(tokens.to_vec()),
            labels: labels.to_vec(),
        };
        learner
            .evaluate(&flat_params, &batch)
            .expect("a valid batch")
            .sums["loss"]
    };
    let mut other = tokens.clone();
    other[11] = (other[11] + 1) % VOCABULARY;
    // Changing the first eleven labels changes the loss by some amount. That amount must not depend
    // on the twelfth token, because the earlier positions cannot attend to it.
    let mut labels = batch.labels.clone();
    labels[..11]
        .iter_mut()
        .for_each(|label| *label = (*label + 5) % VOCABULARY);
    let original_delta = losses(tokens, &batch.labels) - losses(tokens, &labels);
    let last_changed_delta = losses(&other, &batch.labels) - losses(&other, &labels);
    // Both are f64 sums of twelve identical f32 terms, with a few rounding errors of 4e-15.
    assert!(
        (original_delta - last_changed_delta).abs() < 1e-12,
        "{original_delta} {last_changed_delta}"
    );
    other[0] = (other[0] + 1) % VOCABULARY;
    let first_changed_delta = losses(&other, &batch.labels) - losses(&other, &labels);
    assert!(
        (original_delta - first_changed_delta).abs() > 1e-6,
        "every position attends to the first token"
    );
}

#[test]
fn dropout_is_deterministic_and_off_in_evaluation() {
    let batch = windows("dropout", 3, 12, VOCABULARY);
    let mut with_dropout = small_gpt(0.3);
    let mut without_dropout = small_gpt(0.0);
    let flat_params = FlatParams::Host(with_dropout.init(7));
    let (gradient, _) = gradient_and_metrics(&mut *with_dropout, &flat_params, &batch);
    assert_eq!(
        hash(&gradient),
        hash(&gradient_and_metrics(&mut *with_dropout, &flat_params, &batch).0)
    );
    assert_ne!(
        hash(&gradient),
        hash(&gradient_and_metrics(&mut *without_dropout, &flat_params, &batch).0)
    );
    assert_eq!(
        with_dropout.evaluate(&flat_params, &batch),
        without_dropout.evaluate(&flat_params, &batch)
    );
}

/// Uses a batch larger than both a logits chunk and an evaluation chunk. The mean gradient of its
/// two halves must match the gradient of the full batch.
#[test]
fn half_batches_add_up_to_the_full_batch() {
    let mut learner = learner(&gpt([1, 2, 16, 128], 0.0), &[128], VOCABULARY);
    let flat_params = FlatParams::Host(learner.init(7));
    let full = windows("parts", 20, 128, VOCABULARY);
    let Inputs::Tokens(tokens) = &full.inputs else {
        panic!("expected tokens")
    };
    let half = |range: std::ops::Range<usize>| Batch {
        shape: vec![128],
        inputs: Inputs::Tokens(tokens[range.clone()].to_vec()),
        labels: full.labels[range].to_vec(),
    };
    let (gradient, metrics) = gradient_and_metrics(&mut *learner, &flat_params, &full);
    let (first, mut sums) = gradient_and_metrics(&mut *learner, &flat_params, &half(0..1280));
    let (second, second_metrics) =
        gradient_and_metrics(&mut *learner, &flat_params, &half(1280..2560));
    sums.add(&second_metrics);
    assert_eq!(metrics.num_samples, sums.num_samples);
    assert_eq!(metrics.sums["accuracy"], sums.sums["accuracy"]);
    // The matmul may block the rows differently, which changes the last few bits of an f32.
    assert!((metrics.sums["loss"] / sums.sums["loss"] - 1.0).abs() < 1e-6);
    let eval_metrics = learner
        .evaluate(&flat_params, &full)
        .expect("a valid batch");
    assert_eq!(eval_metrics.num_samples, 2560);
    assert!((eval_metrics.sums["loss"] / sums.sums["loss"] - 1.0).abs() < 1e-6);
    let largest = gradient
        .iter()
        .fold(0.0_f32, |max, value| max.max(value.abs()));
    for (full, (first, second)) in gradient.iter().zip(first.iter().zip(&second)) {
        let mean = 0.5 * (first + second);
        // 2,560 rows are summed in two different orders, with rounding errors of 6e-8 times the
        // largest partial sum.
        assert!(
            (full - mean).abs() < 2e-6 * largest.max(1.0),
            "{full} {mean}"
        );
    }
}

#[test]
fn bf16_is_close_to_f32_but_not_identical() {
    let batch = windows("bf16", 4, 12, VOCABULARY);
    let model = gpt([2, 2, 16, 12], 0.1);
    let [mut f32_learner, mut bf16_learner] = [Precision::F32, Precision::Bf16]
        .map(|precision| build_with(&model, precision, Recompute::None));
    let flat_params = FlatParams::Host(f32_learner.init(7));
    let (exact, exact_metrics) = gradient_and_metrics(&mut *f32_learner, &flat_params, &batch);
    let (approx, approx_metrics) = gradient_and_metrics(&mut *bf16_learner, &flat_params, &batch);
    assert_ne!(hash(&exact), hash(&approx));
    let exact_loss = exact_metrics.means()["loss"];
    let approx_loss = approx_metrics.means()["loss"];
    // Logits are about 0.1, each with a relative rounding error of 2^-9.
    assert!(
        (exact_loss - approx_loss).abs() < 2e-3,
        "{exact_loss} {approx_loss}"
    );
    let norm = |values: &mut dyn Iterator<Item = f32>| {
        values
            .map(|value| f64::from(value).powi(2))
            .sum::<f64>()
            .sqrt()
    };
    let distance = norm(
        &mut exact
            .iter()
            .zip(&approx)
            .map(|(exact, approx)| exact - approx),
    );
    let size = norm(&mut exact.iter().copied());
    // Each element goes through about a dozen roundings of 2^-9, which mostly cancel.
    assert!(distance < 0.02 * size, "{distance} of {size}");
}

#[test]
fn activation_checkpointing_gives_identical_results() {
    let batch = windows("recompute", 4, 12, VOCABULARY);
    for precision in [Precision::F32, Precision::Bf16] {
        for dropout in [0.0, 0.3] {
            let model = gpt([3, 2, 16, 12], dropout);
            let [(baseline, metrics), (recomputed, recomputed_metrics)] =
                [Recompute::None, Recompute::Blocks].map(|recompute| {
                    let mut learner = build_with(&model, precision, recompute);
                    let flat_params = FlatParams::Host(learner.init(7));
                    gradient_and_metrics(&mut *learner, &flat_params, &batch)
                });
            let description = format!("{precision:?}, dropout {dropout}");
            assert_eq!(hash(&recomputed), hash(&baseline), "{description}");
            assert_eq!(recomputed_metrics, metrics, "{description}");
        }
    }
}

#[test]
fn invalid_batches_are_rejected_with_a_specific_error() {
    let mut learner = small_gpt(0.0);
    let flat_params = FlatParams::Host(learner.init(1));
    let len = learner.layout().len();
    let valid = windows("bad", 2, 12, VOCABULARY);
    let mut message = |flat_params: &FlatParams, batch: &Batch, len: usize| {
        let mut out = vec![0.0; len];
        let rng = ShardRng::new(1, 2, 3);
        learner
            .contribute(flat_params, batch, &rng, &mut out)
            .expect_err("the batch is invalid")
            .to_string()
    };
    let modified_batch = |change: fn(&mut Batch)| {
        let mut batch = valid.clone();
        change(&mut batch);
        batch
    };
    let features = modified_batch(|batch| batch.inputs = Inputs::Features(vec![0.0; 24]));
    assert!(message(&flat_params, &features, len).contains("expects tokens"));
    let shape = modified_batch(|batch| batch.shape = vec![3, 4]);
    assert!(message(&flat_params, &shape, len).contains("shape [3, 4]; the model expects [12]"));
    let short_labels = modified_batch(|batch| batch.labels.truncate(23));
    assert!(message(&flat_params, &short_labels, len).contains("24 tokens and 23 labels"));
    let token = modified_batch(|batch| batch.labels[5] = VOCABULARY);
    assert!(message(&flat_params, &token, len).contains("token 31; the model's vocabulary has 31"));
    let empty = windows("bad", 0, 12, VOCABULARY);
    assert!(message(&flat_params, &empty, len).contains("without samples"));
    assert!(
        message(&FlatParams::Host(vec![0.0; 3]), &valid, len)
            .contains("the parameter buffer has 3 elements")
    );
    assert!(message(&flat_params, &valid, 3).contains("the contribution buffer has 3 elements"));
}

#[test]
fn invalid_options_are_rejected_with_the_key() {
    let sizes = |sizes: &str| {
        let settings: Vec<_> = sizes.split(' ').collect();
        build_error("gpt", &settings, &[12])
    };
    assert!(sizes("heads=3 width=16 context=12").contains("heads = 3 does not divide"));
    assert!(sizes("layers=0").contains("model.layers is 0"));
    assert!(sizes("heads=2 width=16 context=13").contains("model.context = 13 needs [13]"));
    assert!(sizes("dropout=1").contains("model.dropout is 1"));
    assert!(sizes("layers=1024 heads=1 width=65536 context=12").contains("parameters"));
}
