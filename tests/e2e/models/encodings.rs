//! Data that is not UTF-8. Every command refuses it, and reads it once its encoding is named.

use std::process::Command;

use super::*;

const REFUSAL: &str = "latin.csv:3: this line is not valid UTF-8; save the file as UTF-8, or name";
const NAMED: &str = "data.encoding=windows-1252";

const JOB: &str = r#"model = { family = "mlp", hidden = [4] }
data = { source = "latin.csv" }
train = { global_batch_size = 8, logical_shards = 1, steps = 8 }
optimizer = { kind = "sgd", learning_rate = 0.01 }
"#;

/// Encodes text as Latin-1, which agrees with Windows-1252 on letters.
fn latin1(text: &str) -> Vec<u8> {
    text.chars().map(|it| u8::try_from(it).unwrap()).collect()
}

/// Returns a sandbox with a job, and the same table in `latin.csv` and `utf8.csv`.
fn project() -> Sandbox {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let rows = (0..60).map(|row| {
        let soil = ["Lehm", "Löss"][row % 2];
        format!(
            "{}.5,{soil},{}\n",
            row % 7,
            ["Buche", "Föhre", "Ulme"][row % 3]
        )
    });
    let table = format!("height,soil,label\n{}", rows.collect::<String>());
    write(&sandbox, "latin.csv", latin1(&table));
    write(&sandbox, "utf8.csv", table);
    write(&sandbox, "job.toml", JOB);
    sandbox
}

#[test]
fn model_of_a_code_page_reads_utf8_unless_the_code_page_is_named() {
    let sandbox = project();
    assert_rejected(&sandbox, "data latin.csv", REFUSAL);
    let report = run_ok(&sandbox, &format!("data latin.csv --set {NAMED}"));
    assert!(report.contains("Föhre"), "{report}");
    assert_rejected(&sandbox, "init latin.csv", REFUSAL);
    assert_rejected(
        &sandbox,
        "init latin.csv --encoding ansi",
        "unknown encoding",
    );
    run_ok(&sandbox, "init latin.csv --encoding windows-1252");
    train(&sandbox, "latin.toml", 1, "");

    assert_rejected(&sandbox, "predict latin latin.csv", REFUSAL);
    assert_eq!(
        run_ok(&sandbox, "predict latin latin.csv --encoding windows-1252"),
        run_ok(&sandbox, "predict latin utf8.csv")
    );
    assert_rejected(
        &sandbox,
        &format!("data utf8.csv --set {NAMED}"),
        "is UTF-8, not",
    );
}

#[test]
fn model_of_utf8_reads_a_code_page_that_is_named() {
    let sandbox = project();
    train(&sandbox, "job.toml", 1, "name=a data.source=utf8.csv");
    assert_rejected(&sandbox, "predict a latin.csv", REFUSAL);
    assert_eq!(
        run_ok(&sandbox, "predict a latin.csv --encoding latin1"),
        run_ok(&sandbox, "predict a utf8.csv")
    );
    assert_rejected(&sandbox, "evaluate a latin.csv", REFUSAL);
    run_ok(&sandbox, "evaluate a latin.csv --encoding latin1");
}

#[test]
fn init_keeps_a_corpus_that_is_cut_off_if_it_is_named_utf8() {
    let sandbox = project();
    let text = "Привет, мир. Это тест.\n".repeat(300);
    write(&sandbox, "cut.txt", [text.as_bytes(), b"\xd0"].concat());
    let init = "init cut.txt --family gpt";
    assert_rejected(&sandbox, init, "the encoding utf-8 keeps invalid bytes");
    run_ok(&sandbox, &format!("{init} --encoding utf-8"));
    let job = fs::read_to_string(sandbox.path().join("cut.toml")).unwrap();
    assert!(job.contains(r#"format = "text""#), "{job}");
    assert!(job.contains(r#"encoding = "utf-8""#), "{job}");
}

#[test]
fn job_resumes_with_the_encoding_in_its_run_or_its_checkpoints() {
    let expected = train(&project(), "job.toml", 1, NAMED).hashes();
    for (version, loses_state) in [("data.parser_version=6", false), ("", true)] {
        let sandbox = project();
        let settings = format!("name=a checkpoint.folder=saved {version}");
        let first = format!("{settings} {NAMED} train.steps=4");
        train(&sandbox, "job.toml", 1, &first);
        if loses_state {
            fs::remove_dir_all(sandbox.state_dir()).unwrap();
        }
        let resumed = train(&sandbox, "job.toml", 1, &settings);
        assert_eq!(resumed.steps(), [5, 6, 7, 8]);
        assert_eq!(resumed.hashes(), expected);
        let stderr = &resumed.stderr;
        assert!(stderr.contains("keeps the encoding"), "{stderr}");
    }
}

#[test]
fn example_tokenizer_needs_the_name_of_a_code_page() {
    let sandbox = project();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/gpt2/prepare.py");
    let prepare = |line: &str| {
        let mut python = Command::new("python3");
        python.current_dir(sandbox.path()).arg(script);
        python.args(line.split(' ')).output().unwrap()
    };
    let error = String::from_utf8(prepare("train latin.csv").stderr).unwrap();
    assert!(error.starts_with("latin.csv:3: "), "{error}");
    let trained = prepare("train latin.csv --vocabulary 260 --encoding windows-1252");
    assert!(trained.status.success(), "{trained:?}");
    let expected = fs::read(sandbox.path().join("utf8.csv")).unwrap();
    assert_eq!(prepare("decode train.tokens").stdout, expected);
}
