//! Using trained models: from a data file to predictions, evaluation, text generation and export.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod best;
mod encodings;
mod ids;
mod parser_default;
mod rare_classes;
mod reports;
mod saved;
mod sweeps;
mod tables;

use std::fs;

use muster_tests::{Cluster, Sandbox, TrainCommand, TrainOutcome, with_default_detect};
use serde_json::Value;

/// Returns a sandbox with `trees.csv`, in which every seventh label is wrong, and the job file that
/// `muster init` generates for it.
fn trees_sandbox() -> Sandbox {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    write_trees(&sandbox, "trees.csv", &["oak", "fir", "elm"]);
    run_ok(&sandbox, "init trees.csv");
    sandbox
}

fn write_trees(sandbox: &Sandbox, file: &str, classes: &[&str]) {
    let row = |row: usize| {
        let kind = row % classes.len();
        let soil = ["clay", "sand"][row / 5 % 2];
        let height = if row % 50 == 9 {
            String::new()
        } else {
            format!("{}.5", 1000 * kind + row * 37 % 400)
        };
        format!(
            "{height},tree {row},{soil},{}\n",
            classes[(kind + usize::from(row % 7 == 6)) % classes.len()]
        )
    };
    write(
        sandbox,
        file,
        format!(
            "height,name,soil,species\n{}",
            (0..400).map(row).collect::<String>()
        ),
    );
}

fn write(sandbox: &Sandbox, file: &str, content: impl AsRef<[u8]>) {
    fs::write(sandbox.path().join(file), content).unwrap();
}

/// Runs a command, checks its exit code, and returns its stdout and stderr.
#[track_caller]
fn run(sandbox: &Sandbox, line: &str, code: i32) -> [String; 2] {
    let output = sandbox
        .muster()
        .args(with_default_detect(line.split_whitespace()))
        .output()
        .unwrap();
    let outputs =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert_eq!(output.status.code(), Some(code), "{line}: {outputs:?}");
    outputs
}

#[track_caller]
fn run_ok(sandbox: &Sandbox, line: &str) -> String {
    let [stdout, _] = run(sandbox, line, 0);
    stdout
}

#[track_caller]
fn run_json(sandbox: &Sandbox, line: &str) -> Vec<Value> {
    run_ok(sandbox, &format!("{line} --json"))
        .lines()
        .map(|line| line.parse().unwrap())
        .collect()
}

#[track_caller]
fn assert_rejected(sandbox: &Sandbox, line: &str, expected: &str) {
    let [_, error] = run(sandbox, line, 2);
    assert!(error.contains(expected), "{line}: {error}");
}

fn job<'a>(sandbox: &'a Sandbox, file: &str, num_workers: u32, settings: &str) -> TrainCommand<'a> {
    settings
        .split_whitespace()
        .fold(sandbox.train(file).workers(num_workers), TrainCommand::set)
}

#[track_caller]
fn train(sandbox: &Sandbox, file: &str, num_workers: u32, settings: &str) -> TrainOutcome {
    let outcome = job(sandbox, file, num_workers, settings).start().finish();
    outcome.assert_completed(sandbox, settings);
    outcome
}

/// Returns the bytes of a model's tensors whose names start with `prefix`.
fn tensors(sandbox: &Sandbox, model: &str, prefix: &str) -> Vec<u8> {
    run_ok(sandbox, &format!("export {model} out.safetensors"));
    let bytes = fs::read(sandbox.path().join("out.safetensors")).unwrap();
    let (length, rest) = bytes.split_first_chunk().unwrap();
    let (header, values) = rest.split_at(usize::from_le_bytes(*length));
    let header: serde_json::Map<String, Value> = serde_json::from_slice(header).unwrap();
    let matching = header.iter().filter(|(name, _)| name.starts_with(prefix));
    let offsets = matching.filter_map(|(_, tensor)| {
        serde_json::from_value::<[usize; 2]>(tensor["data_offsets"].clone()).ok()
    });
    let tensor_bytes: Vec<u8> = offsets
        .flat_map(|[start, end]| values[start..end].to_vec())
        .collect();
    assert!(!tensor_bytes.is_empty(), "{prefix}");
    tensor_bytes
}

#[test]
fn init_train_and_predict_agree_with_evaluation() {
    let sandbox = trees_sandbox();
    assert_rejected(&sandbox, "init trees.csv", "trees.toml already exists");
    let outcome = train(&sandbox, "trees.toml", 2, "");
    write(
        &sandbox,
        "new.csv",
        "soil;height\nclay;2100,5\nsand;100\nclay;\n",
    );
    let classes = run_json(&sandbox, "predict trees new.csv");
    assert!(
        classes
            .iter()
            .map(|row| &row["class"])
            .eq(["elm", "oak", "fir"].iter()),
        "{classes:?}"
    );
    let predictions = run_ok(&sandbox, "predict trees.toml trees.csv --threads 1");
    for option in ["", "--pytorch"] {
        run_ok(
            &sandbox,
            &format!("export trees model.safetensors {option}"),
        );
        assert_eq!(
            run_ok(&sandbox, "predict model.safetensors trees.csv --threads 3"),
            predictions
        );
    }

    let validation = run_json(&sandbox, "evaluate trees");
    for metric in ["loss", "accuracy"] {
        assert_eq!(
            validation[0][metric],
            outcome.final_event()["metrics"][format!("best_{metric}")]
        );
    }
    assert_eq!(
        run_json(
            &sandbox,
            "evaluate model.safetensors trees.csv --validation"
        ),
        validation
    );
    let full_result = run_json(&sandbox, "evaluate trees trees.csv");
    assert_eq!(
        run_json(&sandbox, "evaluate trees trees.csv --nproc 3"),
        full_result
    );
    let table = fs::read_to_string(sandbox.path().join("trees.csv")).unwrap();
    let confused = table
        .lines()
        .zip(predictions.lines())
        .filter(|(row, line)| row.ends_with("oak") && line.contains("elm"));
    assert_eq!(full_result[0]["confusion"]["oak"]["elm"], confused.count());
    let worst = full_result[0]["worst"].as_array().unwrap();
    assert!(
        worst
            .iter()
            .map(|entry| entry["row"].as_u64().unwrap())
            .all(|row| row % 7 == 0 || row % 50 == 10)
            && worst.len() == 10,
        "{worst:?}"
    );
}

#[test]
fn minimal_job_file_prints_and_records_its_defaults() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let row = |row: usize| format!("{}{}\n", format!("{},", row % 5).repeat(16), row % 2);
    write(&sandbox, "dots.csv", (0..40).map(row).collect::<String>());
    write(
        &sandbox,
        "two.toml",
        "model.family = 'cnn'\ndata.source = 'dots.csv'\n",
    );
    let [stdout, stderr] = run(&sandbox, "train two.toml --nproc 1", 0);
    assert!(
        stdout.contains("stopped early")
            && stderr.contains("global_batch_size = 32, logical_shards = 4, patience = 10"),
        "{stderr}{stdout}"
    );
    let runs = run_json(&sandbox, "runs");
    for (key, value) in [
        ("data.shape", "[1, 4, 4]"),
        ("train.epochs", "200"),
        ("optimizer.kind", "adamw"),
        ("optimizer.learning_rate", "0.001"),
    ] {
        assert_eq!(runs[0]["settings"][key], value);
    }
    let longer = train(&sandbox, "two.toml", 1, "train.epochs=210");
    assert_eq!(longer.final_event()["step"], 210);
    assert!(
        longer.final_event()["metrics"]["best_loss"]
            .as_f64()
            .unwrap()
            <= runs[0]["metrics"]["best_loss"].as_f64().unwrap()
    );
}

#[test]
fn unusable_data_and_model_files_are_reported() {
    let sandbox = trees_sandbox();
    train(&sandbox, "trees.toml", 1, "train.steps=3");
    run_ok(&sandbox, "export trees model.safetensors");
    let bytes = fs::read(sandbox.path().join("model.safetensors")).unwrap();
    write(&sandbox, "cut.safetensors", &bytes[..bytes.len() - 1]);
    let class = bytes
        .windows(3)
        .position(|fragment| fragment == b"oak")
        .unwrap();
    for (file, offset) in [
        ("value.safetensors", bytes.len() - 4),
        ("class.safetensors", class),
    ] {
        write(
            &sandbox,
            file,
            [&bytes[..offset], &[bytes[offset] ^ 1], &bytes[offset + 1..]].concat(),
        );
    }
    write(&sandbox, "other.csv", "width,soil\n1,clay\n2,sand\n");
    write(&sandbox, "short.csv", "height,soil\n1,clay\n2\n3,clay\n");
    write(&sandbox, "unseen.csv", "height,soil,species\n1,clay,yew\n");
    for (line, expected) in [
        ("predict trees other.csv", "is missing \"height\""),
        (
            "predict trees short.csv",
            "short.csv:3: 1 field, expected 2",
        ),
        ("evaluate trees short.csv", "is missing the label"),
        (
            "evaluate trees unseen.csv",
            "unseen.csv:2: the class is \"yew\"",
        ),
        (
            "evaluate trees unseen.csv --nproc 2",
            "unseen.csv:2: the class is \"yew\"",
        ),
        (
            "evaluate trees unseen.csv --validation",
            "not the file that the model was trained on",
        ),
        ("sample trees", "does not generate text"),
        ("predict cut.safetensors trees.csv", "truncated or corrupt"),
        ("predict value.safetensors trees.csv", "was modified"),
        ("predict class.safetensors trees.csv", "was modified"),
        ("predict trees.csv trees", "not a safetensors file"),
        ("export trees trees.csv", "trees.csv exists"),
    ] {
        assert_rejected(&sandbox, line, expected);
    }
    assert_eq!(
        run(&sandbox, "predict trees short.csv", 2)[0]
            .lines()
            .count(),
        2,
        "the row before the bad one is predicted"
    );
    assert!(run(&sandbox, "predict trees unseen.csv", 0)[1].contains("warning: unseen.csv:2"));
}

#[test]
fn language_model_generates_text_beyond_its_context() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    write(&sandbox, "song.txt", "abacad.".repeat(300));
    run_ok(&sandbox, "init song.txt");
    let small_model = "model.layers=1 model.width=32 model.context=8 optimizer.learning_rate=0.01";
    let outcome = train(
        &sandbox,
        "song.toml",
        1,
        &format!("{small_model} train.steps=150"),
    );
    assert_eq!(
        run_ok(&sandbox, "sample song --prompt abac --temperature 0 -n 24"),
        "abacad.".repeat(4) + "\n"
    );
    let samples = [1, 1, 2].map(|seed| {
        run_json(
            &sandbox,
            &format!("sample song --temperature 5 --seed {seed}"),
        )
    });
    assert!(samples[0] == samples[1] && samples[0] != samples[2]);
    assert_eq!(
        run_json(&sandbox, "evaluate song")[0]["loss"],
        outcome.final_event()["metrics"]["best_loss"]
    );
    assert_eq!(
        run_json(&sandbox, "evaluate song song.txt")[0]["samples"],
        2099 / 8 * 8
    );
    assert_rejected(&sandbox, "predict song song.txt", "use muster sample");
    write(&sandbox, "song.bin", b"a\0b\0c\0".repeat(99));
    let ids = "name=ids data.source=song.bin data.format=tokens data.token_type=u16 data.vocabulary=128 train.steps=1";
    train(&sandbox, "song.toml", 1, &format!("{small_model} {ids}"));
    assert_rejected(
        &sandbox,
        "sample ids --prompt a\u{e9}",
        "195 at position 2, which is outside the model's vocabulary",
    );
}

#[test]
fn cluster_jobs_can_be_listed_used_and_fine_tuned() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    cluster.start_worker("a", 1);
    job(
        &cluster.sandbox,
        "mlp.toml",
        1,
        "name=here train.steps=25 train.seed=2",
    )
    .start()
    .finish();
    let run_command = |line: &str| cluster.run_ok(&line.split(' ').collect::<Vec<_>>());
    let submit = "submit mlp.toml --set workers.max=1 --set train.steps=25";
    run_command(&format!("{submit} --set name=there --set train.seed=1,2"));
    run_command("wait there-seed-2");
    assert_eq!(
        run_command("predict there-seed-2 digits.csv.gz"),
        run_command("predict here digits.csv.gz")
    );
    run_command(&format!(
        "{submit} --set name=more --set model.from=there-seed-2"
    ));
    run_command("wait more");
    let runs = run_command("runs --sort loss");
    assert!(
        runs.lines().nth(1).unwrap().starts_with("more (cluster)")
            && runs.contains("here (local)")
            && runs.contains("train.seed"),
        "{runs}"
    );
}

#[test]
fn recorded_version_1_model_gives_same_predictions() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    write(
        &sandbox,
        "model.safetensors",
        include_bytes!("models/model-v1.safetensors"),
    );
    write(
        &sandbox,
        "new.csv",
        "soil,height\nclay,2100\nsand,100\nclay,\n",
    );
    let rows = run_json(&sandbox, "predict model.safetensors new.csv");
    assert!(
        rows.iter()
            .map(|row| &row["class"])
            .eq(["elm", "oak", "fir"].iter()),
        "{rows:?}"
    );
}
