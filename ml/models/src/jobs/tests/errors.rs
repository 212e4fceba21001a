//! Snapshots of the full error messages for invalid job files.
//!
//! The key `logical_shards` sets the number of equal slices that the global batch is split into.

use std::path::Path;

use expect_test::{Expect, expect};
use muster_trainer::job::{JobDraft, Override};

use super::{JOB, normalize, resolve, resolve_with};
use crate::jobs::{check, schema};

/// Applies each edit to [`JOB`] separately and checks the resulting errors. An edit `old => new`
/// replaces one line, and `old => -` removes it.
fn assert_errors(edits: &str, expected: &Expect) {
    let mut out = String::new();
    for edit in edits.trim().lines() {
        let (old, new) = edit
            .trim()
            .split_once(" => ")
            .expect("an edit has the form `old => new`");
        assert_eq!(
            JOB.lines().filter(|line| *line == old).count(),
            1,
            "{old} must match exactly one line"
        );
        let lines = JOB.lines().filter(|line| *line != old || new != "-");
        let lines = lines.map(|line| if line == old { new } else { line });
        let text = lines.collect::<Vec<_>>().join("\n").replace("\\n", "\n");
        match resolve(&text) {
            Ok(_) => out.push_str(&format!("{new}\n    accepted\n")),
            Err(error) => {
                let lines = error.to_string().replace('\n', "\n    ");
                out.push_str(&format!("{}\n    {lines}\n", edit.trim()));
            }
        }
    }
    expected.assert_eq(&normalize(&out));
}

#[test]
fn unknown_keys_and_sections_suggest_the_nearest_match() {
    assert_errors(
        r#"
        global_batch_size = 64 => global_batchsize = 64
        seed = 7 => colour = 7
        seed = 7 => lr = 0.1
        seed = 7 => every_steps = 3
        [optimizer] => [optimiser]
        [optimizer] => [fruit]
        name = "digits" => seed = 7
        name = "digits" => title = "digits"
        name = "digits" => train = 3
        name = "digits" => "train.seed" = 7
        name = "digits" => "" = 7
        [workers] => [[workers]]
        seed = 7 => "a\"b\u001b" = 1
        "#,
        &expect![[r#"
            global_batch_size = 64 => global_batchsize = 64
                job.toml:15: unknown key "global_batchsize" in [train]; did you mean "global_batch_size"?
            seed = 7 => colour = 7
                job.toml:14: unknown key "colour" in [train]; expected one of seed, global_batch_size, logical_shards, epochs, steps, clip_norm, not_finite, evaluate_every_steps, best, patience, audit_every, precision, reduction, recompute, on_spike, skip_steps
            seed = 7 => lr = 0.1
                job.toml:14: unknown key "lr" in [train]; did you mean "learning_rate" in [optimizer]?
            seed = 7 => every_steps = 3
                job.toml:14: unknown key "every_steps" in [train]; did you mean "evaluate_every_steps"?
            [optimizer] => [optimiser]
                job.toml:20: unknown section [optimiser]; did you mean [optimizer]?
            [optimizer] => [fruit]
                job.toml:20: unknown section [fruit]; expected one of model, data, train, optimizer, schedule, workers, checkpoint, queue
            name = "digits" => seed = 7
                job.toml:1: unknown key "seed" at the top level; did you mean "seed" in [train]?
            name = "digits" => title = "digits"
                job.toml:1: unknown key "title" at the top level; expected name or a section: model, data, train, optimizer, schedule, workers, checkpoint, queue
            name = "digits" => train = 3
                job.toml:13: invalid TOML: duplicate key
            name = "digits" => "train.seed" = 7
                job.toml:1: unknown key "train.seed" at the top level; did you mean "seed" in [train]?
            name = "digits" => "" = 7
                job.toml:1: unknown key "" at the top level; expected name or a section: model, data, train, optimizer, schedule, workers, checkpoint, queue
            [workers] => [[workers]]
                job.toml:32: workers is an array of tables; expected a section: [workers] followed by its keys
            seed = 7 => "a\"b\u001b" = 1
                job.toml:14: unknown key "a\"b\u{1b}" in [train]; expected one of seed, global_batch_size, logical_shards, epochs, steps, clip_norm, not_finite, evaluate_every_steps, best, patience, audit_every, precision, reduction, recompute, on_spike, skip_steps
        "#]],
    );
}

#[test]
fn invalid_toml_is_rejected_with_its_line_number() {
    assert_errors(
        r#"
        seed = 7 => seed = = 7
        seed = 7 => seed 7
        seed = 7 => seed = 7 7
        seed = 7 => seed = "7
        seed = 7 => seed = 7\nseed = 8
        [workers] => [train]
        seed = 7 => seed = 99999999999999999999
        [workers] => [workers
        keep = 5 => keep = [1,
        keep = 5 => keep =
        "#,
        &expect![[r#"
            seed = 7 => seed = = 7
                job.toml:14: invalid TOML: extra `=`, expected nothing
            seed = 7 => seed 7
                job.toml:14: invalid TOML: key with no value, expected `=`
            seed = 7 => seed = 7 7
                job.toml:14: invalid TOML: string values must be quoted, expected literal string
            seed = 7 => seed = "7
                job.toml:14: invalid TOML: invalid basic string, expected `"`
            seed = 7 => seed = 7\nseed = 8
                job.toml:15: invalid TOML: duplicate key
            [workers] => [train]
                job.toml:32: invalid TOML: duplicate key
            seed = 7 => seed = 99999999999999999999
                job.toml:14: invalid TOML: integer number overflowed
            [workers] => [workers
                job.toml:32: invalid TOML: unclosed table, expected `]`
            keep = 5 => keep = [1,
                job.toml:39: invalid TOML: unclosed array, expected `]`
            keep = 5 => keep =
                job.toml:39: invalid TOML: string values must be quoted, expected literal string
        "#]],
    );
}

#[test]
fn type_errors_name_the_expected_type() {
    assert_errors(
        r#"
        seed = 7 => seed = "7"
        seed = 7 => seed = 7.0
        seed = 7 => seed = true
        seed = 7 => seed = 2026-01-01
        seed = 7 => seed = [7]
        seed = 7 => seed = {}
        seed = 7 => seed.value = 7
        shape = [1, 8, 8] => shape = 64
        shape = [1, 8, 8] => shape = [1, "8", 8]
        shape = [1, 8, 8] => shape = [1, [8], 8]
        scale = 16.0 => scale = "16"
        scale = 16.0 => scale = nan
        scale = 16.0 => scale = -inf
        source = "digits.csv.gz" => source = 3
        hidden = 64 => hidden = "64"
        hidden = 64 => hidden = [64]
        family = "cnn" => family = "mlp"
        "#,
        &expect![[r#"
            seed = 7 => seed = "7"
                job.toml:14: train.seed is the string "7"; expected an integer, e.g. seed = 0
            seed = 7 => seed = 7.0
                job.toml:14: train.seed is the number 7.0; expected an integer, e.g. seed = 0
            seed = 7 => seed = true
                job.toml:14: train.seed is the boolean true; expected an integer, e.g. seed = 0
            seed = 7 => seed = 2026-01-01
                job.toml:14: train.seed is a date; expected an integer, e.g. seed = 0
            seed = 7 => seed = [7]
                job.toml:14: train.seed is an array; expected an integer, e.g. seed = 0
            seed = 7 => seed = {}
                job.toml:14: train.seed is a table; expected an integer, e.g. seed = 0
            seed = 7 => seed.value = 7
                job.toml:14: train.seed is a table; expected an integer, e.g. seed = 0
            shape = [1, 8, 8] => shape = 64
                job.toml:9: data.shape is the integer 64; expected an array of integers, e.g. shape = [1, 8, 8]
            shape = [1, 8, 8] => shape = [1, "8", 8]
                job.toml:9: data.shape is an array with the string "8"; expected an array of integers, e.g. shape = [1, 8, 8]
            shape = [1, 8, 8] => shape = [1, [8], 8]
                job.toml:9: data.shape is an array with an array; expected an array of integers, e.g. shape = [1, 8, 8]
            scale = 16.0 => scale = "16"
                job.toml:11: data.scale is the string "16"; expected a finite number, e.g. scale = 1.0
            scale = 16.0 => scale = nan
                job.toml:11: data.scale is the number NaN; expected a finite number, e.g. scale = 1.0
            scale = 16.0 => scale = -inf
                job.toml:11: data.scale is the number -inf; expected a finite number, e.g. scale = 1.0
            source = "digits.csv.gz" => source = 3
                job.toml:8: data.source is the integer 3; expected a string, e.g. source = "digits.csv.gz"
            hidden = 64 => hidden = "64"
                job.toml:5: model.hidden is the string "64"; expected an array of integers or an integer, e.g. hidden = [128] or hidden = 64
            hidden = 64 => hidden = [64]
                job.toml:5: model.hidden is [64]; expected an integer, e.g. hidden = 64
            family = "cnn" => family = "mlp"
                job.toml:5: model.hidden is 64; expected an array of integers, e.g. hidden = [64]
                job.toml:4: model.channels applies only to others, but family is "mlp"; remove it or change family
        "#]],
    );
}

#[test]
fn range_errors_name_the_valid_range() {
    assert_errors(
        r#"
        seed = 7 => seed = -1
        global_batch_size = 64 => global_batch_size = 0
        global_batch_size = 64 => global_batch_size = 16777217
        logical_shards = 8 => logical_shards = -8
        logical_shards = 8 => logical_shards = 65537
        epochs = 30 => epochs = 0
        epochs = 30 => epochs = 9223372036854775807
        clip_norm = 1.0 => clip_norm = 0
        evaluate_every_steps = 50 => evaluate_every_steps = 0
        learning_rate = 0.003 => learning_rate = 0.0
        learning_rate = 0.003 => learning_rate = -0.1
        weight_decay = 0.02 => weight_decay = -1
        beta1 = 0.8 => beta1 = 1.0
        epsilon = 1e-7 => epsilon = 0
        final_factor = 0.1 => final_factor = 1.5
        dropout = 0.1 => dropout = 1
        channels = [16, 32] => channels = []
        channels = [16, 32] => channels = [16, 0]
        channels = [16, 32] => channels = [1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1]
        hidden = 64 => hidden = 65537
        num_classes = 10 => num_classes = 1
        scale = 16.0 => scale = 0
        scale = 16.0 => scale = 1e-300
        holdout = 0.2 => holdout = 0
        holdout = 0.2 => holdout = 1.0
        min = 1 => min = 0
        keep = 5 => keep = 0
        keep = 5 => keep = 4294967297
        every_steps = 200 => every_steps = 0
        "#,
        &expect![[r#"
            seed = 7 => seed = -1
                job.toml:14: train.seed is -1; expected an integer from 0 to 9223372036854775807
            global_batch_size = 64 => global_batch_size = 0
                job.toml:15: train.global_batch_size is 0; expected an integer from 1 to 16777216
            global_batch_size = 64 => global_batch_size = 16777217
                job.toml:15: train.global_batch_size is 16777217; expected an integer from 1 to 16777216
            logical_shards = 8 => logical_shards = -8
                job.toml:16: train.logical_shards is -8; expected an integer from 1 to 65536
            logical_shards = 8 => logical_shards = 65537
                job.toml:16: train.logical_shards is 65537; expected an integer from 1 to 65536
            epochs = 30 => epochs = 0
                job.toml:17: train.epochs is 0; expected an integer from 1 to 1000000
            epochs = 30 => epochs = 9223372036854775807
                job.toml:17: train.epochs is 9223372036854775807; expected an integer from 1 to 1000000
            clip_norm = 1.0 => clip_norm = 0
                job.toml:18: train.clip_norm is 0.0; expected a number of at least 1e-30 and at most 1e30
            evaluate_every_steps = 50 => evaluate_every_steps = 0
                job.toml:19: train.evaluate_every_steps is 0; expected an integer from 1 to 1000000000000
            learning_rate = 0.003 => learning_rate = 0.0
                job.toml:22: optimizer.learning_rate is 0.0; expected a number above 0.0 and at most 1000000.0
            learning_rate = 0.003 => learning_rate = -0.1
                job.toml:22: optimizer.learning_rate is -0.1; expected a number above 0.0 and at most 1000000.0
            weight_decay = 0.02 => weight_decay = -1
                job.toml:23: optimizer.weight_decay is -1.0; expected a number of at least 0.0 and at most 1000000.0
            beta1 = 0.8 => beta1 = 1.0
                job.toml:24: optimizer.beta1 is 1.0; expected a number of at least 0.0 and below 1.0
            epsilon = 1e-7 => epsilon = 0
                job.toml:26: optimizer.epsilon is 0.0; expected a number of at least 1e-30 and at most 1.0
            final_factor = 0.1 => final_factor = 1.5
                job.toml:31: schedule.final_factor is 1.5; expected a number of at least 0.0 and at most 1.0
            dropout = 0.1 => dropout = 1
                job.toml:6: model.dropout is 1.0; expected a number of at least 0.0 and below 1.0
            channels = [16, 32] => channels = []
                job.toml:4: model.channels is []; expected 1 to 16 integers, each from 1 to 65536
            channels = [16, 32] => channels = [16, 0]
                job.toml:4: model.channels is [16, 0]; expected 1 to 16 integers, each from 1 to 65536
            channels = [16, 32] => channels = [1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1]
                job.toml:4: model.channels is [1, 1, 1, 1, 1, 1, 1, 1] and more; expected 1 to 16 integers, each from 1 to 65536
            hidden = 64 => hidden = 65537
                job.toml:5: model.hidden is 65537; expected an integer from 1 to 65536
            num_classes = 10 => num_classes = 1
                job.toml:10: data.num_classes is 1; expected an integer from 2 to 65536
            scale = 16.0 => scale = 0
                job.toml:11: data.scale is 0.0; expected a number of at least 1e-30 and at most 1e30
            scale = 16.0 => scale = 1e-300
                job.toml:11: data.scale is 1e-300; expected a number of at least 1e-30 and at most 1e30
            holdout = 0.2 => holdout = 0
                job.toml:12: holdout = 0 leaves no samples to validate a classification model; use a value above 0, e.g. holdout = 0.2
            holdout = 0.2 => holdout = 1.0
                job.toml:12: data.holdout is 1.0; expected a number of at least 0.0 and below 1.0
            min = 1 => min = 0
                job.toml:33: workers.min is 0; expected an integer from 1 to 65536
            keep = 5 => keep = 0
                job.toml:39: checkpoint.keep is 0; expected an integer from 1 to 1000
            keep = 5 => keep = 4294967297
                job.toml:39: checkpoint.keep is 4294967297; expected an integer from 1 to 1000
            every_steps = 200 => every_steps = 0
                job.toml:38: checkpoint.every_steps is 0; expected an integer from 1 to 1000000000000
        "#]],
    );
}

#[test]
fn unknown_choices_list_the_valid_ones() {
    assert_errors(
        r#"
        family = "cnn" => family = "CNN"
        family = "cnn" => family = "transformer"
        kind = "adamw" => kind = "adamax"
        kind = "cosine" => kind = "cosin"
        device = "cpu" => device = "gpu"
        device = "cpu" => device = "cuda0"
        name = "digits" => name = "my digits"
        name = "digits" => name = ""
        source = "digits.csv.gz" => source = ""
        source = "digits.csv.gz" => source = "~/digits.csv.gz"
        folder = "../checkpoints" => folder = "a\u0000b"
        "#,
        &expect![[r#"
            family = "cnn" => family = "CNN"
                job.toml:3: unknown model family "CNN"; expected one of [all]; did you mean "cnn"?
            family = "cnn" => family = "transformer"
                job.toml:3: unknown model family "transformer"; expected one of [all]
            kind = "adamw" => kind = "adamax"
                job.toml:21: unknown optimizer "adamax"; expected one of [all]; did you mean "adam"?
            kind = "cosine" => kind = "cosin"
                job.toml:28: unknown schedule "cosin"; expected one of [all]; did you mean "cosine"?
            device = "cpu" => device = "gpu"
                job.toml:35: unknown device "gpu"; expected one of "auto", "cpu", "cuda", "cuda:N"; did you mean "cpu"?
            device = "cpu" => device = "cuda0"
                job.toml:35: unknown device "cuda0"; expected one of "auto", "cpu", "cuda", "cuda:N"; did you mean "cuda"?
            name = "digits" => name = "my digits"
                job.toml:1: invalid name "my digits": expected 1 to 63 letters, digits, '-', '_' or '.', starting with a letter or digit; set a valid one, e.g. name = "digits"
            name = "digits" => name = ""
                job.toml:1: invalid name "": expected 1 to 63 letters, digits, '-', '_' or '.', starting with a letter or digit; set a valid one, e.g. name = "digits"
            source = "digits.csv.gz" => source = ""
                job.toml:8: data.source is ""; expected a path of 1 to 4096 bytes without a NUL byte
            source = "digits.csv.gz" => source = "~/digits.csv.gz"
                job.toml:8: data.source is "~/digits.csv.gz"; "~" is not expanded here; use an absolute path, or one relative to the job file
            folder = "../checkpoints" => folder = "a\u0000b"
                job.toml:37: checkpoint.folder is "a\0b"; expected a path of 1 to 4096 bytes without a NUL byte
        "#]],
    );
}

#[test]
fn options_of_an_unselected_choice_are_rejected() {
    assert_errors(
        r#"
        beta1 = 0.8 => momentum = 0.9
        kind = "adamw" => kind = "sgd"
        kind = "cosine" => kind = "constant"
        hidden = 64 => hidden = 64\nwidth = 3
        "#,
        &expect![[r#"
            beta1 = 0.8 => momentum = 0.9
                job.toml:24: optimizer.momentum applies only to others, but kind is "adamw"; remove it or change kind
            kind = "adamw" => kind = "sgd"
                job.toml:24: optimizer.beta1 applies only to others, but kind is "sgd"; remove it or change kind
                job.toml:25: optimizer.beta2 applies only to others, but kind is "sgd"; remove it or change kind
                job.toml:26: optimizer.epsilon applies only to others, but kind is "sgd"; remove it or change kind
            kind = "cosine" => kind = "constant"
                job.toml:30: schedule.decay_steps applies only to others, but kind is "constant"; remove it or change kind
                job.toml:31: schedule.final_factor applies only to others, but kind is "constant"; remove it or change kind
            hidden = 64 => hidden = 64\nwidth = 3
                job.toml:6: model.width applies only to others, but family is "cnn"; remove it or change family
        "#]],
    );
}

#[test]
fn conflicting_values_are_rejected() {
    assert_errors(
        r#"
        logical_shards = 8 => logical_shards = 7
        logical_shards = 8 => logical_shards = 128
        logical_shards = 8 => logical_shards = 2
        seed = 7 => steps = 100
        min = 1 => min = 5
        max = 4 => max = 9
        warmup_steps = 20 => warmup_steps = 600
        shape = [1, 8, 8] => shape = [64]
        shape = [1, 8, 8] => shape = [1, 8, 3]
        shape = [1, 8, 8] => shape = [1, 1, 1]
        shape = [1, 8, 8] => shape = [16777216, 2, 2]
        channels = [16, 32] => channels = [65536, 65536]
        shape = [1, 8, 8] => shape = [16777216, 16777216, 16777216]
        "#,
        &expect![[r#"
            logical_shards = 8 => logical_shards = 7
                job.toml:16: logical_shards = 7 does not divide global_batch_size = 64; the nearest divisors are 4 and 8
            logical_shards = 8 => logical_shards = 128
                job.toml:16: logical_shards = 128 does not divide global_batch_size = 64; the nearest divisor is 64
            logical_shards = 8 => logical_shards = 2
                job.toml:34: max = 4 is more than logical_shards = 2; each rank needs a shard: lower max or raise logical_shards
            seed = 7 => steps = 100
                job.toml:14: both epochs and steps are set; remove one of them
            min = 1 => min = 5
                job.toml:33: min = 5 is more than max = 4; lower min or raise max
            max = 4 => max = 9
                job.toml:34: max = 9 is more than logical_shards = 8; each rank needs a shard: lower max or raise logical_shards
            warmup_steps = 20 => warmup_steps = 600
                job.toml:29: warmup_steps = 600 leaves no steps for the decay; expected fewer than 600, the combined length of warmup and decay
            shape = [1, 8, 8] => shape = [64]
                job.toml:9: shape = [64] is not an image shape; a "cnn" expects [channels, height, width], e.g. shape = [1, 8, 8]
            shape = [1, 8, 8] => shape = [1, 8, 3]
                job.toml:9: shape = [1, 8, 3] is too small for 2 convolutions, each of which halves height and width; shorten model.channels to at most 1
            shape = [1, 8, 8] => shape = [1, 1, 1]
                job.toml:9: shape = [1, 1, 1] is too small for 2 convolutions, each of which halves height and width; expected a height and a width of at least 2
            shape = [1, 8, 8] => shape = [16777216, 2, 2]
                job.toml:9: shape = [16777216, 2, 2] has too many values; expected at most 16777216 per sample
            channels = [16, 32] => channels = [65536, 65536]
                job.toml:3: the model has 38672204490 parameters; expected at most 8589934592: make its layers narrower
            shape = [1, 8, 8] => shape = [16777216, 16777216, 16777216]
                job.toml:9: shape = [16777216, 16777216, 16777216] has too many values; expected at most 16777216 per sample
        "#]],
    );
}

#[test]
fn oversized_step_is_rejected_before_allocation() {
    let settings = ["train.global_batch_size=16777216", "train.logical_shards=4"];
    let message = resolve_with(JOB, &settings).unwrap_err().to_string();
    expect!["--set train.global_batch_size: a layer has 4294967296 values for the 4194304 samples of a shard; expected at most 2147483648: use more logical_shards or a smaller batch"].assert_eq(&message);
}

#[test]
fn missing_key_errors_include_an_example_line() {
    let error_message = |text: &str| resolve(text).unwrap_err().to_string();
    expect![[r#"
        job.toml: model.family is missing; add a section [model] with a line such as family = "cnn"
        job.toml: data.source is missing; add a section [data] with a line such as source = "digits.csv.gz"
        job.toml: data.shape is missing; add a section [data] with a line such as shape = [1, 8, 8]
        job.toml: data.num_classes is missing; add a section [data] with a line such as num_classes = 10"#]].assert_eq(&error_message(""));
    assert_errors(
        r#"
        family = "cnn" => -
        shape = [1, 8, 8] => -
        source = "digits.csv.gz" => -
        "#,
        &expect![[r#"
            family = "cnn" => -
                job.toml:2: [model] is missing family; add a line such as family = "cnn"
            shape = [1, 8, 8] => -
                job.toml:7: [data] is missing shape; add a line such as shape = [1, 8, 8]
            source = "digits.csv.gz" => -
                job.toml:7: [data] is missing source; add a line such as source = "digits.csv.gz"
        "#]],
    );
}

#[test]
fn overrides_are_validated_like_lines_in_the_file() {
    let mut out = String::new();
    for text in [
        "train.sed=1",
        "seed=1",
        "trian.seed=1",
        "train=1",
        "train.seed",
        "=1",
        "train.seed.x=1",
        "train.seed=abc",
        "train.seed=",
        "train.seed=-1",
        "train.seed=1\nseed = 2",
        "model.family=cmn",
        "optimizer.momentum=0.5",
        "train.logical_shards=7",
    ] {
        let message = Override::parse(text).and_then(|setting| {
            let draft = JobDraft::parse(schema(), JOB, "job.toml", "folder", &[setting])?;
            check(&draft, Path::new("/"), "")
        });
        out.push_str(&format!("{text:?}\n    {}\n", message.unwrap_err()));
    }
    let conflict = resolve_with(JOB, &["train.steps=3", "train.epochs=3"]).unwrap_err();
    out.push_str(&format!("both\n    {conflict}\n"));
    expect![[r#"
        "train.sed=1"
            --set train.sed: unknown key "sed" in [train]; did you mean "seed"?
        "seed=1"
            --set seed: unknown key "seed" at the top level; did you mean "seed" in [train]?
        "trian.seed=1"
            --set trian.seed: unknown section [trian]; did you mean [train]?
        "train=1"
            --set train: train is a section; set one of its keys, e.g. --set train.seed=...
        "train.seed"
            --set: invalid override "train.seed"; expected section.key=value, e.g. --set train.seed=7
        "=1"
            --set: invalid override "=1"; expected section.key=value, e.g. --set train.seed=7
        "train.seed.x=1"
            --set train.seed.x: unknown key "seed.x" in [train]; did you mean "seed"?
        "train.seed=abc"
            --set train.seed: train.seed is the string "abc"; expected an integer, e.g. seed = 0
        "train.seed="
            --set train.seed: train.seed is the string ""; expected an integer, e.g. seed = 0
        "train.seed=-1"
            --set train.seed: train.seed is -1; expected an integer from 0 to 9223372036854775807
        "train.seed=1\nseed = 2"
            --set train.seed: train.seed is the string "1\nseed = 2"; expected an integer, e.g. seed = 0
        "model.family=cmn"
            --set model.family: unknown model family "cmn"; expected one of [all]; did you mean "cnn"?
        "optimizer.momentum=0.5"
            --set optimizer.momentum: optimizer.momentum applies only to others, but kind is "adamw"; remove it or change kind
        "train.logical_shards=7"
            --set train.logical_shards: logical_shards = 7 does not divide global_batch_size = 64; the nearest divisors are 4 and 8
        both
            --set train.steps: both epochs and steps are set; remove one of them
    "#]].assert_eq(&normalize(&out));
}
