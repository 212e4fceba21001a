//! Tests for a job's identity, which is the digest of the settings that affect its results. They
//! check which keys change the identity, which changes allow resuming, and that the identity is
//! stable across builds.
//!
//! A `TrainingSettings` holds the identity together with the job's resolved settings (`table`).

use std::path::Path;

use expect_test::expect;
use muster_trainer::job::{Change, JobDraft, Override, TrainingSettings};

use crate::jobs::{check, schema};

const JOB: &str = include_str!("../../../testdata/identity.toml");

fn training_settings(settings: &str, base_dir: &str, data_digest: &str) -> TrainingSettings {
    let settings: Vec<_> = settings
        .split_whitespace()
        .map(|setting| Override::parse(setting).unwrap())
        .collect();
    let draft = JobDraft::parse(schema(), JOB, "job.toml", "folder", &settings).unwrap();
    check(&draft, Path::new(base_dir), data_digest)
        .unwrap()
        .work
}

#[test]
fn only_keys_that_affect_results_change_the_identity() {
    let old = training_settings("", "/a", "d1");
    let mut out = String::new();
    for settings in [
        "name=other workers.min=2 workers.max=3",
        "checkpoint.folder=/x checkpoint.every_steps=7 checkpoint.keep=1",
        "train.evaluate_every_steps=5 train.audit_every=3 data.source=other.csv",
        "optimizer.beta1=0.9 model.dropout=1e-1 schedule.final_factor=-0.0",
        "train.seed=7",
        "train.logical_shards=16 train.global_batch_size=128",
        "train.clip_norm=1",
        "train.not_finite=stop",
        "train.not_finite=skip",
        "model.channels=[16,33] model.hidden=65 model.dropout=0.0",
        "optimizer.kind=adam",
        "optimizer.kind=sgd",
        "data.scale=1 data.holdout=0.25",
        "train.epochs=31",
        "train.steps=600",
        "schedule.decay_steps=600",
        "schedule.kind=constant",
    ] {
        let new = training_settings(settings, "/b", "d1");
        out.push_str(&format!("{settings}\n"));
        let prefix = if old.identity == new.identity {
            "same identity: "
        } else {
            ""
        };
        let changed = old.table.changed(&new.table);
        assert!(
            !changed.is_empty() || old.identity == new.identity,
            "{settings}"
        );
        for change in changed {
            out.push_str(&format!("    {prefix}{change}\n"));
        }
    }
    expect![[r#"
        name=other workers.min=2 workers.max=3
        checkpoint.folder=/x checkpoint.every_steps=7 checkpoint.keep=1
        train.evaluate_every_steps=5 train.audit_every=3 data.source=other.csv
            same identity: train.evaluate_every_steps changed from unset to 5
        optimizer.beta1=0.9 model.dropout=1e-1 schedule.final_factor=-0.0
        train.seed=7
            train.seed changed from 0 to 7
        train.logical_shards=16 train.global_batch_size=128
            train.global_batch_size changed from 64 to 128
            train.logical_shards changed from 8 to 16
        train.clip_norm=1
            train.clip_norm changed from unset to 1.0
        train.not_finite=stop
        train.not_finite=skip
            train.not_finite changed from stop to skip
        model.channels=[16,33] model.hidden=65 model.dropout=0.0
            model.channels changed from [16, 32] to [16, 33]
            model.dropout changed from 0.1 to 0.0
            model.hidden changed from 64 to 65
        optimizer.kind=adam
            optimizer.kind changed from adamw to adam
        optimizer.kind=sgd
            optimizer.beta1 changed from 0.9 to unset
            optimizer.beta2 changed from 0.999 to unset
            optimizer.epsilon changed from 1e-8 to unset
            optimizer.kind changed from adamw to sgd
            optimizer.momentum changed from unset to 0.0
        data.scale=1 data.holdout=0.25
            data.holdout changed from 0.2 to 0.25
            data.scale changed from 16.0 to 1.0
        train.epochs=31
            train.epochs changed from 30 to 31
        train.steps=600
            train.epochs changed from 30 to unset
            train.steps changed from unset to 600
        schedule.decay_steps=600
            schedule.decay_steps changed from all of them to 600
        schedule.kind=constant
            schedule.decay_steps changed from all of them to unset
            schedule.final_factor changed from 0.0 to unset
            schedule.kind changed from cosine to constant
    "#]]
    .assert_eq(&out);
    let changed = old.table.changed(&training_settings("", "/a", "d2").table);
    let message = "the data file has changed since the job started";
    assert_eq!(changed[0].to_string(), message);
}

#[test]
fn only_compatible_changes_keep_the_training_state() {
    let describe_changes = |old: &str, new: &str| {
        let old = training_settings(old, "/", "d1");
        let new = training_settings(new, "/", "d1");
        let changes = old.table.changed(&new.table);
        let descriptions = changes.iter().map(|change: &Change| {
            if change.is_resumable() {
                format!("{change}")
            } else {
                format!("NOT {change}")
            }
        });
        descriptions.collect::<Vec<_>>().join("; ")
    };
    let sgd = "optimizer.kind=sgd optimizer.momentum=0.5";
    let cases = [
        ("", "train.epochs=31", "train.epochs changed from 30 to 31"),
        (
            "",
            "optimizer.learning_rate=0.1 train.clip_norm=1 train.not_finite=skip",
            "optimizer.learning_rate changed from 0.003 to 0.1; train.clip_norm changed from \
             unset to 1.0; train.not_finite changed from stop to skip",
        ),
        (
            "",
            "schedule.decay_steps=600",
            "schedule.decay_steps changed from all of them to 600",
        ),
        ("", "train.seed=7", "NOT train.seed changed from 0 to 7"),
        (
            sgd,
            "optimizer.kind=sgd optimizer.momentum=0.9",
            "optimizer.momentum changed from 0.5 to 0.9",
        ),
        (
            sgd,
            "optimizer.kind=sgd",
            "NOT optimizer.momentum changed from 0.5 to 0.0",
        ),
    ];
    for (old, new, expected) in cases {
        assert_eq!(describe_changes(old, new), expected, "{old:?} to {new:?}");
    }
    let kind = describe_changes("", sgd);
    assert_eq!(kind.matches("NOT").count(), 1, "{kind}");
    assert!(
        kind.contains("NOT optimizer.kind changed from adamw"),
        "{kind}"
    );
}

#[test]
fn stop_condition_affects_identity_only_if_the_schedule_spans_the_job() {
    for schedule in ["schedule.kind=constant", "schedule.decay_steps=600"] {
        let identity_with =
            |stop: &str| training_settings(&format!("{schedule} {stop}"), "/", "d1").identity;
        assert_eq!(
            identity_with("train.epochs=1"),
            identity_with("train.steps=1000")
        );
    }
    let identity_with = |stop: &str| training_settings(stop, "/", "d1").identity;
    assert_ne!(
        identity_with("train.steps=600"),
        identity_with("train.steps=601")
    );
}

/// Stored jobs depend on exactly these keys and values being hashed into the identity.
#[test]
fn identity_hashes_a_fixed_set_of_keys_for_each_kind_of_job() {
    const TOKENS: &str = r#"
        [model]
        family = "gpt"
        [data]
        source = "a.bin"
        format = "tokens"
        vocabulary = 700
        reading = "as found"
        [train]
        global_batch_size = 8
        logical_shards = 4
        steps = 100
        [optimizer]
        kind = "adam"
        learning_rate = 0.001
    "#;
    let newer_keys = [
        "train.precision=bf16",
        "train.reduction=fast",
        "train.recompute=blocks",
        "train.not_finite=skip",
        "train.clip_norm=1",
        "schedule.kind=cosine",
    ];
    let resnet = [
        "model.family=resnet",
        "data.shape=[3, 32, 32]",
        "optimizer.kind=sgd",
        "optimizer.momentum=0.9",
    ];
    let mlp = ["model.family=mlp", "data.scale=255"];
    let common_keys = "data.digest = d1be57
        data.holdout = 0.2
        optimizer.learning_rate = 0.001
        schedule.warmup_steps = 0
        train.seed = 0
        workers.device = cpu";
    for (text, settings, keys) in [
        (
            TOKENS,
            &newer_keys[..],
            "data.format = tokens
            data.reading = as found
            data.vocabulary = 700
            model.context = 1024
            model.dropout = 0.0
            model.family = gpt
            model.heads = 12
            model.layers = 12
            model.width = 768
            optimizer.beta1 = 0.9
            optimizer.beta2 = 0.999
            optimizer.epsilon = 1e-8
            optimizer.kind = adam
            optimizer.weight_decay = 0.0
            schedule.decay_steps = steps:100
            schedule.final_factor = 0.0
            schedule.kind = cosine
            train.clip_norm = 1.0
            train.global_batch_size = 8
            train.logical_shards = 4
            train.not_finite = skip
            train.precision = bf16
            train.reduction = fast",
        ),
        (
            super::MINIMAL_JOB,
            &resnet[..],
            "data.num_classes = 10
            data.scale = 1.0
            data.shape = [3, 32, 32]
            model.family = resnet
            model.width = 64
            optimizer.kind = sgd
            optimizer.momentum = 0.9
            optimizer.weight_decay = 0.0
            schedule.kind = constant
            train.global_batch_size = 64
            train.logical_shards = 8",
        ),
        (
            super::MINIMAL_JOB,
            &mlp[..],
            "data.num_classes = 10
            data.scale = 255.0
            data.shape = [1, 8, 8]
            model.dropout = 0.0
            model.family = mlp
            model.hidden = [64]
            optimizer.beta1 = 0.9
            optimizer.beta2 = 0.999
            optimizer.epsilon = 1e-8
            optimizer.kind = adamw
            optimizer.weight_decay = 0.01
            schedule.kind = constant
            train.global_batch_size = 64
            train.logical_shards = 8",
        ),
    ] {
        let spec = super::resolve_with(text, settings).unwrap();
        let lines = common_keys.lines().chain(keys.lines());
        let keys = lines.filter_map(|line| line.trim().split_once(" = "));
        let expected = muster_trainer::job::table::identity(&keys.collect());
        assert_eq!(spec.work.identity, expected, "{settings:?}");
    }
}

/// If this digest changes, no stored job can resume. It may change only together with the version
/// prefix of the hashed text.
#[test]
fn identity_digest_is_stable() {
    expect!["44cdd3c3b2195a5acbffc540e115f451f1eada081d155fecf9b2c952769fd7b2"]
        .assert_eq(&training_settings("", "/", "d1").identity);
}
