//! Tests of the errors for mistakes in a job file and in `--set`.

use muster_runs::failure::numeric_exit_code;

use super::{JobArguments, prepare_text};

const JOB_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/digits/job.toml");
const JOB: &str = include_str!("../../../examples/digits/job.toml");

/// Checks that a job fails with exit code 2 and one message that contains all of `fragments`.
#[track_caller]
fn assert_rejected(text: &str, settings: &[&str], fragments: &[&str]) {
    let arguments = JobArguments {
        file: JOB_FILE.into(),
        set: settings.iter().map(ToString::to_string).collect(),
        ..JobArguments::default()
    };
    let runs_dir = tempfile::tempdir().unwrap();
    let failure = prepare_text(text, &arguments, runs_dir.path(), |_| Ok(None)).unwrap_err();
    // The path of the checkout must not match a fragment.
    let message = failure.text.replace(JOB_FILE, "job.toml");
    for fragment in fragments {
        assert!(message.contains(fragment), "{fragment:?}: {message}");
    }
    assert!(message.lines().count() <= 2, "{message}");
    assert_eq!(numeric_exit_code(&Err(failure)), 2);
    assert_eq!(std::fs::read_dir(runs_dir.path()).unwrap().count(), 0);
}

/// Replaces a string in the job file, and checks that the error also has the changed line's number.
#[track_caller]
fn assert_edit_rejected(old: &str, new: &str, fragments: &[&str]) {
    let index = JOB.lines().position(|line| line.contains(old)).unwrap();
    let location = format!("job.toml:{}", index + 1);
    let mut expected = vec![location.as_str()];
    expected.extend_from_slice(fragments);
    assert_rejected(&JOB.replacen(old, new, 1), &[], &expected);
}

#[test]
fn job_file_errors_report_their_line() {
    assert_edit_rejected("seed = 0", "seed = \"zero\"", &["train.seed", "an integer"]);
    assert_edit_rejected(
        "global_batch_size = 64",
        "global_batch_size = 0",
        &["global_batch_size", "0"],
    );
    assert_edit_rejected("epochs = 30", "epochs = -3", &["epochs", "-3"]);
    assert_edit_rejected(
        "logical_shards = 8",
        "logical_shards = 7",
        &["logical_shards", "64"],
    );
    assert_edit_rejected(
        "family = \"cnn\"",
        "family = \"transformer\"",
        &["transformer", "cnn", "mlp"],
    );
    assert_edit_rejected(
        "kind = \"adamw\"",
        "kind = \"adamx\"",
        &["adamx", "adam", "adamw", "sgd"],
    );
    assert_edit_rejected("[train]", "[train", &[]);
}

#[test]
fn missing_data_file_is_reported_with_its_line() {
    assert_edit_rejected(
        "source = \"digits.csv.gz\"",
        "source = \"absent.csv.gz\"",
        &["absent.csv.gz", "No such file"],
    );
}

#[test]
fn setting_without_a_value_is_rejected() {
    assert_rejected(JOB, &["nonsense"], &["nonsense", "="]);
}
