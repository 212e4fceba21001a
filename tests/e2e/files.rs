//! Real-world data files. Each one either trains to the same results as its clean equivalent, or is
//! rejected with the cause.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::io::Write as _;
use std::process::Command;

use muster_tests::{LONG_DETECT, Sandbox};

/// A minimal job file for tabular data.
const TABULAR_JOB: &str = r#"model.family = "mlp"
data.source = "rows.csv"
train = { global_batch_size = 8, logical_shards = 2, epochs = 3 }
optimizer = { kind = "adamw", learning_rate = 0.01 }
"#;

const GPT_JOB: &str = r#"model = { family = "gpt", layers = 1, heads = 2, width = 16, context = 16 }
data = { source = "a.txt", format = "text" }
train = { global_batch_size = 4, logical_shards = 2, steps = 6 }
optimizer = { kind = "adamw", learning_rate = 0.01 }
"#;

/// Returns CSV rows with two features and one of three class names.
fn rows(names: [&str; 3]) -> String {
    let row = |row: usize| {
        let part = row as f64 / 16.0;
        format!(
            "{:?},{:?},{}\n",
            part + row as f64 % 3.0,
            3.5 - part,
            names[row % 3]
        )
    };
    (0..30).map(row).collect()
}

/// Trains `job` on a data file with this name and contents, and returns the final hashes.
fn train_and_hash(job: &str, name: &str, bytes: &[u8], overrides: &[&str]) -> [String; 3] {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    fs::write(sandbox.path().join("own.toml"), job).unwrap();
    fs::write(sandbox.path().join(name), bytes).unwrap();
    let train = sandbox
        .train("own.toml")
        .workers(1)
        .set(&format!("data.source={name}"));
    let outcome = overrides
        .iter()
        .fold(train, |train, setting| train.set(setting))
        .start()
        .finish();
    assert!(outcome.status.success(), "{name}: {}", outcome.stderr);
    outcome.hashes()
}

fn gzipped(text: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(text).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn table_gives_identical_results_in_every_file_format() {
    let clean = rows(["0", "1", "2"]);
    let reference = train_and_hash(TABULAR_JOB, "rows.csv", clean.as_bytes(), &[]);
    let utf16 = format!(
        "\u{feff}length\twidth\tkind\r\n{}",
        clean.replace(',', "\t").replace('\n', "\r\n")
    );
    let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (label, bytes) in [
        ("names, a header and decimal commas", {
            let text = rows(["oak", "ash", "elm"])
                .replace(',', ";")
                .replace('.', ",");
            format!("length;width;kind\n{text}").into_bytes()
        }),
        (
            "1-based classes, gzipped",
            gzipped(rows(["1", "2", "3"]).as_bytes()),
        ),
        ("Excel's Unicode text format", utf16),
    ] {
        // The running hash of the samples identifies them by row, so it is identical too.
        assert_eq!(
            train_and_hash(TABULAR_JOB, "rows.csv.gz", &bytes, &[]),
            reference,
            "{label}"
        );
    }
    let explicit_settings = ["data.shape=[2]", "data.num_classes=3", "data.label=last"];
    assert_eq!(
        train_and_hash(
            TABULAR_JOB,
            "rows.csv",
            clean.as_bytes(),
            &explicit_settings
        ),
        reference,
        "explicit settings, as in older job files"
    );
}

#[test]
fn text_and_tokens_give_identical_results_in_every_encoding() {
    let text = "Es war einmal eine süße kleine Dirne, die hatte jedermann lieb. ".repeat(12);
    let reference = train_and_hash(GPT_JOB, "a.txt", text.as_bytes(), &[]);
    assert_eq!(
        train_and_hash(GPT_JOB, "b.txt", &gzipped(text.as_bytes()), &[]),
        reference
    );
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let named = ["data.encoding=utf-16le"];
    assert_eq!(train_and_hash(GPT_JOB, "c.txt", &utf16, &named), reference);

    let tokens = ["data.format=tokens", "data.vocabulary=256"];
    let u32_tokens: Vec<u8> = text
        .bytes()
        .flat_map(|byte| u32::from(byte).to_le_bytes())
        .collect();
    let u16_tokens: Vec<u8> = text
        .bytes()
        .flat_map(|byte| u16::from(byte).to_le_bytes())
        .collect();
    assert_eq!(
        train_and_hash(GPT_JOB, "a.tokens", &u16_tokens, &tokens),
        train_and_hash(GPT_JOB, "a.bin", &u32_tokens, &tokens)
    );
}

/// Runs a command to completion, and returns its exit code, stdout and stderr.
fn run(mut command: Command) -> (Option<i32>, String, String) {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[test]
fn detected_data_format_is_printed_before_training() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    fs::write(sandbox.path().join("own.toml"), TABULAR_JOB).unwrap();
    let text = rows(["oak", "ash", "elm"]).replace(',', ";");
    fs::write(sandbox.path().join("rows.csv"), text).unwrap();
    let mut train = sandbox.muster();
    train.args([
        "train",
        "own.toml",
        LONG_DETECT,
        "--nproc",
        "1",
        "--set",
        "train.global_batch_size=64",
    ]);
    let (code, _, output_text) = run(train);
    assert_eq!(code, Some(0), "{output_text}");
    for line in [
        "rows.csv: 30 rows, 2 features, 3 classes in column 3 (oak: 10, ash: 10, elm: 10); separated by semicolons",
        "warning: train.global_batch_size = 64 exceeds the number of training samples (24)",
    ] {
        assert!(
            output_text.lines().any(|printed| printed.starts_with(line)),
            "{line}\n{output_text}"
        );
    }
    let mut data = sandbox.muster();
    data.args(["data", "rows.csv"]);
    let (code, output_text, _) = run(data);
    assert_eq!(code, Some(0), "{output_text}");
    assert!(
        output_text.contains("elm    10")
            && output_text
                .ends_with("[data]\nsource = \"rows.csv\"\nparser_version = 6\nlabel = 3\n"),
        "{output_text}"
    );
}

#[test]
fn unusable_data_file_is_rejected_without_side_effects() {
    for (bytes, expected) in [
        (&b"PAR1\x15\x04"[..], "rows.csv: the file is damaged ("),
        (
            b"1,2,a\n2,1,\xe9\n",
            "rows.csv:2: this line is not valid UTF-8; save the file",
        ),
        (
            b"1\0,\x002\0\n\0",
            "rows.csv:1: the file looks like UTF-16 without a byte-order mark",
        ),
        (
            b"1,2,0\n,2,1\n3,4,0\n5,1,1\n",
            "rows.csv:2: field 1 is empty; fill it in",
        ),
        (
            b"1,2,0\n2,2,0\n3,4,0\n5,1,0\n",
            "no column seems to hold classes; select the label column with data.label",
        ),
    ] {
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        fs::write(sandbox.path().join("own.toml"), TABULAR_JOB).unwrap();
        fs::write(sandbox.path().join("rows.csv"), bytes).unwrap();
        let mut train = sandbox.muster();
        train.args(["train", "own.toml"]);
        let (code, _, output_text) = run(train);
        assert_eq!(code, Some(2), "{output_text}");
        assert!(output_text.contains(expected), "{output_text}");
        assert_eq!(fs::read_dir(sandbox.state_dir()).unwrap().count(), 0);
    }
}
