//! Tests of the settings that a job gets from its family and its table.

use muster_cluster::job::Override;

use crate::{JobFile, PreparedJob, model_at_path};

/// A table of 60 rows whose label has 30 distinct integers.
fn amounts() -> String {
    let rows = (0..60).map(|row| format!("{}.5,{},{}\n", row % 7, row * 100, 25 + row % 30 * 11));
    "age,dose,target\n".to_owned() + &rows.collect::<String>()
}

/// Prepares a job that has only a family, a table and these settings. Checks that its submission
/// gives the same job when it is prepared again.
fn prepare(family: &str, table: &str, settings: &[&str]) -> Result<PreparedJob, String> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("rows.csv"), table).unwrap();
    let prepare = |text: &str, settings: &[Override]| {
        JobFile::parse(text, "job.toml", folder.path(), "job", settings)?
            .check(model_at_path)?
            .prepare()
    };
    let text = format!("model.family = {family:?}\ndata.source = \"rows.csv\"\n");
    let settings: Vec<Override> = settings.iter().map(|text| text.parse().unwrap()).collect();
    let job = prepare(&text, &settings).map_err(|error| error.to_string())?;
    let submitted = job.submission(String::new(), true).draft;
    assert_eq!(prepare(&submitted, &[]).unwrap().spec, job.spec);
    Ok(job)
}

#[track_caller]
fn assert_settings(job: &PreparedJob, expected: &[(&str, Option<&str>)]) {
    for (key, value) in expected {
        assert_eq!(job.spec.table().get(key), *value, "{key}");
    }
}

#[test]
fn quantity_selects_regression_unless_the_job_pins_its_classes() {
    let job = prepare("mlp", &amounts(), &["train.best=r2"]).unwrap();
    assert_settings(
        &job,
        &[
            ("data.objective", Some("regression")),
            ("data.standardize", Some("true")),
            ("data.parser_version", Some("6")),
        ],
    );
    let notices = job.notices.join("\n");
    assert!(
        notices.contains("set data.objective = \"classification\""),
        "{notices}"
    );
    for setting in [
        "data.objective=classification",
        "data.parser_version=1",
        "data.num_classes=30",
    ] {
        let job = prepare("mlp", &amounts(), &[setting]).unwrap();
        assert_settings(
            &job,
            &[("data.num_classes", Some("30")), ("data.standardize", None)],
        );
    }
}

#[test]
fn naming_utf8_keeps_the_identity() {
    let identity = |settings: &[&str]| {
        let job = prepare("mlp", &amounts(), settings).unwrap();
        job.spec.work.identity
    };
    assert_eq!(identity(&["data.encoding=utf-8"]), identity(&[]));
}

#[test]
fn recurrent_family_detects_a_series() {
    let rows = (0..60).map(|row| format!("{},{}.5\n", 1700 + row, row % 11));
    let series = "YEAR,SUNACTIVITY\n".to_owned() + &rows.collect::<String>();
    let job = prepare("gru", &series, &[]).unwrap();
    assert_settings(
        &job,
        &[("data.window", Some("8")), ("data.shape", Some("[8, 1]"))],
    );
    let job = prepare("mlp", &series, &[]).unwrap();
    assert_settings(&job, &[("data.window", None), ("data.shape", Some("[1]"))]);
}

#[test]
fn family_defaults_yield_to_the_job() {
    let job = prepare("som", &amounts(), &[]).unwrap();
    assert_settings(
        &job,
        &[
            ("data.objective", Some("unsupervised")),
            ("data.shape", Some("[2]")),
        ],
    );
    let som = muster_models::FAMILIES
        .iter()
        .find(|family| family.name() == "som");
    let notices = job.notices.join("\n");
    for (key, value) in som.unwrap().job_defaults() {
        let (_, name) = key.split_once('.').unwrap();
        assert!(
            notices.contains(&format!("{name} = {value}")),
            "{key}: {notices}"
        );
    }
    let job = prepare("som", &amounts(), &["train.epochs=3", "optimizer.kind=sgd"]).unwrap();
    assert_settings(
        &job,
        &[
            ("train.epochs", Some("3")),
            ("train.steps", None),
            ("optimizer.learning_rate", Some("0.001")),
        ],
    );
}

#[test]
fn conflicting_keys_are_rejected_by_name() {
    let too_many = format!("data.targets={:?}", Vec::from_iter(1..=257));
    for (family, settings, expected) in [
        (
            "som",
            &["data.window=4"][..],
            "data.window applies only to regression",
        ),
        (
            "gru",
            &["data.window=4", "data.objective=classification"],
            "data.window applies only",
        ),
        (
            "gru",
            &["data.window=0", "data.horizon=2"],
            "data.horizon needs a time series",
        ),
        (
            "gru",
            &["data.window=65537"],
            "expected an integer from 0 to 65536",
        ),
        (
            "mlp",
            &[too_many.as_str()],
            "data.targets has 257 columns; list 1 to 256",
        ),
        (
            "mlp",
            &["data.targets=age", "data.label=dose"],
            "both data.label and data.targets",
        ),
        (
            "mlp",
            &["data.encoding=ansi"],
            "unknown encoding \"ansi\"; expected",
        ),
        (
            "mlp",
            &["data.num_targets=2"],
            "data.num_targets is 2, but the job selects 1",
        ),
        (
            "mlp",
            &["train.best=accuracy"],
            "is not a metric of the objective \"regression\"",
        ),
    ] {
        let problem = prepare(family, &amounts(), settings).expect_err(expected);
        assert!(problem.contains(expected), "{problem}");
    }
}

#[test]
fn every_key_is_declared_with_the_path_of_its_section() {
    for schema in [muster_models::schema(), muster_program::jobs::schema()] {
        for path in schema.paths() {
            for key in schema.find(&path) {
                assert_eq!(key.path, path);
            }
        }
    }
}
