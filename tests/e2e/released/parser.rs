//! Models that read their data with parser version 3 (the fourth release), up to version 6 (the
//! seventh).

use serde_json::Value;

use super::models::{StoppedJob, sandbox_with_recorded_state, unpack_models};
use super::{
    FIFTH_RELEASE, FOURTH_RELEASE, RECORDED_DIR, SEVENTH_RELEASE, SIXTH_RELEASE, distance,
    json_lines,
};

/// Each release with its recorded jobs.
const RELEASES: [(&str, &[&str]); 4] = [
    (FOURTH_RELEASE, &["sales", "meters", "scans"]),
    (FIFTH_RELEASE, &["sales", "meters", "scans"]),
    (SIXTH_RELEASE, &["sales", "meters", "scans", "parts"]),
    (
        SEVENTH_RELEASE,
        &["sales", "meters", "scans", "parts", "orders"],
    ),
];

fn stopped_job(release: &str, name: &str) -> StoppedJob {
    StoppedJob::new(release, name, &format!("parser/{name}.toml"), &[])
}

#[track_caller]
fn assert_same_prediction(row: &Value, expected: &Value) {
    for (field, value) in expected.as_object().unwrap() {
        if value.is_f64() {
            // One forward pass on another CPU differs by rounding only.
            assert!(distance(&row[field], value) <= 1e-3, "{row} {expected}");
        } else {
            assert_eq!(&row[field], value, "{row} {expected}");
        }
    }
}

fn assert_recorded_predictions(release: &str, jobs: &[&str]) {
    let _unpacked = unpack_models(release);
    let sandbox = sandbox_with_recorded_state();
    for &name in jobs {
        let recorded = stopped_job(release, name).recorded;
        let data = recorded["data"].as_str().unwrap();
        let expected = recorded["predictions"].as_array().unwrap();
        for model in [name, &format!("{name}.safetensors")] {
            let mut predict = sandbox.muster();
            predict.current_dir(format!("{RECORDED_DIR}/parser"));
            let output = predict
                .args(["predict", model, data, "--json"])
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            let rows = json_lines(&String::from_utf8(output.stdout).unwrap());
            assert_eq!(rows.len(), expected.len(), "{model}");
            for (row, expected) in rows.iter().zip(expected) {
                assert_same_prediction(row, expected);
            }
        }
    }
}

fn assert_runs_resume(release: &str, jobs: &[&str]) {
    let _unpacked = unpack_models(release);
    let sandbox = sandbox_with_recorded_state();
    for &name in jobs {
        let job = stopped_job(release, name);
        let outcome = job.train(&sandbox).start().finish();
        outcome.assert_completed(&sandbox, name);
        job.assert_resumed(&outcome.events, job.stopped_at());
    }
}

#[test]
fn stored_and_exported_models_give_the_recorded_predictions() {
    for (release, jobs) in RELEASES {
        assert_recorded_predictions(release, jobs);
    }
}

#[test]
fn interrupted_runs_resume() {
    for (release, jobs) in RELEASES {
        assert_runs_resume(release, jobs);
    }
}
