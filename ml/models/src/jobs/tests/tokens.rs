//! Tests for language model jobs and their related keys, including the effect of those keys on a
//! job's identity (the digest of the settings that affect its results).

use expect_test::expect;

use muster_trainer::job::{Affects, JobSpec};
use muster_trainer::recipe::{Precision, Recipe, Recompute};

use super::{JOB, MINIMAL_JOB, get, normalize, resolve, resolve_with};

const GPT_JOB: &str = r#"name = "gpt"
[model]
family = "gpt"
layers = 2
heads = 4
width = 64
context = 128
[data]
source = "a.txt"
format = "text"
[train]
global_batch_size = 8
logical_shards = 4
steps = 100
[optimizer]
kind = "adamw"
learning_rate = 0.001
"#;

/// Formats the keys that affect a job's results, excluding the optimizer and schedule. Such keys
/// are marked `Affects::State` or `Affects::Steps`.
fn identity_keys(spec: &JobSpec) -> String {
    let entries = spec.table().iter();
    let relevant = entries.filter(|(key, entry)| {
        let is_other = key.starts_with("optim") || key.starts_with("sched");
        !is_other && matches!(entry.affects, Affects::State | Affects::Steps)
    });
    relevant
        .map(|(key, entry)| format!("{key} = {}\n", entry.text))
        .collect()
}

#[test]
fn text_samples_are_windows_of_bytes() {
    let spec = resolve(GPT_JOB).unwrap();
    let recipe = Recipe::from_spec(&spec).unwrap();
    assert_eq!(
        (&recipe.data.shape[..], recipe.data.num_classes),
        (&[128][..], 256)
    );
    assert_eq!(recipe.train.precision, Precision::F32);
    expect![[r#"
        data.digest = d1be57
        data.format = text
        data.holdout = 0.2
        data.vocabulary = 256
        model.context = 128
        model.dropout = 0.0
        model.family = gpt
        model.heads = 4
        model.layers = 2
        model.width = 64
        train.global_batch_size = 8
        train.logical_shards = 4
        train.seed = 0
    "#]]
    .assert_eq(&identity_keys(&spec));
}

#[test]
fn gpt_defaults_match_gpt2_124m() {
    let settings = [
        "model.layers=12",
        "data.format=tokens",
        "data.vocabulary=50257",
    ];
    let text = GPT_JOB
        .replace("layers = 2\n", "")
        .replace("heads = 4\n", "")
        .replace("width = 64\n", "")
        .replace("context = 128\n", "");
    let spec = resolve_with(&text, &settings).unwrap();
    let sizes = ["layers", "heads", "width", "context", "dropout"];
    let sizes = sizes.map(|key| get(&spec, &format!("model.{key}")));
    assert_eq!(sizes, ["12", "12", "768", "1024", "0.0"]);
    assert_eq!(Recipe::from_spec(&spec).unwrap().data.num_classes, 50257);
}

/// Default values are left out of the identity, so that a job stored before these keys existed
/// keeps its identity.
#[test]
fn newer_keys_affect_the_identity_only_with_non_default_values() {
    let resolve_setting = |settings: &str| resolve_with(GPT_JOB, &[settings]).unwrap().work;
    let baseline = resolve_setting("train.seed=0");
    for (default, other, description) in [
        (
            "precision=f32",
            "precision=bf16",
            "train.precision changed from f32 to bf16",
        ),
        (
            "reduction=canonical",
            "reduction=fast",
            "train.reduction changed from canonical to fast",
        ),
        (
            "not_finite=stop",
            "not_finite=skip",
            "train.not_finite changed from stop to skip",
        ),
    ] {
        assert_eq!(resolve_setting(&format!("train.{default}")), baseline);
        let other = resolve_setting(&format!("train.{other}"));
        assert_ne!(other.identity, baseline.identity);
        let changed = baseline.table.changed(&other.table);
        let changed: Vec<_> = changed.iter().map(ToString::to_string).collect();
        assert_eq!(changed, [description]);
    }
}

#[test]
fn activation_checkpointing_does_not_affect_the_identity() {
    let resolve_setting = |settings: &str| resolve_with(GPT_JOB, &[settings]).unwrap();
    let baseline = resolve_setting("train.recompute=none");
    let checkpointed = resolve_setting("train.recompute=blocks");
    assert_eq!(baseline, resolve_setting("train.seed=0"));
    let recipe = Recipe::from_spec(&checkpointed).unwrap();
    assert_eq!(recipe.train.recompute, Recompute::Blocks);
    assert_eq!(checkpointed.work.identity, baseline.work.identity);
}

#[test]
fn resnet_has_a_default_width_and_accepts_images() {
    let settings = ["model.family=resnet", "data.shape=[3, 32, 32]"];
    let spec = resolve_with(MINIMAL_JOB, &settings).unwrap();
    assert!(identity_keys(&spec).contains("model.family = resnet\nmodel.width = 64\n"));
}

#[test]
fn incompatible_settings_are_rejected() {
    let gpt = |settings: &[&str]| resolve_with(GPT_JOB, settings).unwrap_err().to_string();
    let cnn = |settings: &[&str]| resolve_with(JOB, settings).unwrap_err().to_string();
    let without_format = GPT_JOB.replace("format = \"text\"\n", "");
    let errors = [
        gpt(&["model.heads=3"]),
        gpt(&["data.vocabulary=255"]),
        gpt(&["data.format=tokens"]),
        gpt(&["data.vocabulary=1048577"]),
        gpt(&["data.shape=[8]"]),
        gpt(&["data.format=parquet"]),
        gpt(&["train.precision=f16"]),
        gpt(&["train.reduction=quick"]),
        gpt(&["train.recompute=block"]),
        gpt(&["model.hidden=8"]),
        gpt(&["model.context=65536", "model.heads=64"]),
        gpt(&["model.layers=1024", "model.width=65536"]),
        resolve(&without_format).unwrap_err().to_string(),
        cnn(&["model.layers=3"]),
        cnn(&["data.vocabulary=300"]),
        cnn(&["train.precision=bf16"]),
        cnn(&["train.recompute=blocks"]),
        resolve_with(MINIMAL_JOB, &["model.family=resnet", "data.shape=[64]"])
            .unwrap_err()
            .to_string(),
        resolve_with(MINIMAL_JOB, &["model.family=resnet", "model.dropout=0.5"])
            .unwrap_err()
            .to_string(),
        resolve(
            &GPT_JOB
                .replace("family = \"gpt\"", "family = \"mlp\"")
                .replace("layers = 2\nheads = 4\nwidth = 64\ncontext = 128\n", ""),
        )
        .unwrap_err()
        .to_string(),
    ];
    expect![[r#"
        --set model.heads: heads = 3 does not divide width = 64; the width is split evenly across the heads: change heads or width
        --set data.vocabulary: data.vocabulary is 255; expected an integer from 256 to 1048576
        job.toml:8: [data] is missing vocabulary; add a line such as vocabulary = 50257
        --set data.vocabulary: data.vocabulary is 1048577; expected an integer from 256 to 1048576
        --set data.shape: data.shape applies only to others, but format is "text"; remove it or change format
        --set data.format: unknown data format "parquet"; expected one of [all]
        --set train.precision: unknown precision "f16"; expected one of "f32", "bf16"; did you mean "bf16"?
        --set train.reduction: unknown reduction "quick"; expected one of "canonical", "fast"
        --set train.recompute: unknown choice of train.recompute "block"; expected one of "none", "blocks"; did you mean "blocks"?
        --set model.hidden: model.hidden applies only to others, but family is "gpt"; remove it or change family
        job.toml:12: a layer has 549755813888 values for the 2 samples of a shard; expected at most 2147483648: use more logical_shards or a smaller batch
        job.toml:3: the model has 52777455845376 parameters; expected at most 8589934592: make its layers narrower
        job.toml:8: family "gpt" cannot use format = "csv"; a "gpt" trains on tokens: set format = "text" or "tokens"
        --set model.layers: model.layers applies only to others, but family is "cnn"; remove it or change family
        --set data.vocabulary: data.vocabulary applies only to others, but format is "csv"; remove it or change format
        --set train.precision: precision = "bf16" is not supported by family "cnn"; only "gpt" supports it: set precision = "f32"
        --set train.recompute: recompute = "blocks" is not supported by family "cnn"; only "gpt" supports it: set recompute = "none"
        --set data.shape: shape = [64] is not an image shape; a "resnet" expects [channels, height, width], e.g. shape = [3, 32, 32]
        --set model.dropout: model.dropout applies only to others, but family is "resnet"; remove it or change family
        job.toml:6: family "mlp" cannot use format = "text"; it needs rows of features: set format = "csv", or family = "gpt"
    "#]].assert_eq(&normalize(&(errors.join("\n") + "\n")));
}
