//! Data stored by each release since the second: sharded checkpoints, model files, ledgers and a
//! cluster. `python/tests/test_released.py` resumes their PyTorch programs.

use std::fs;
use std::time::Duration;

use muster_tests::Sandbox;
use serde_json::Value;

use super::{
    BINARY, RECORDED_ADDRESS, RECORDED_DIR, UnpackedRecording, assert_has_fields, distance,
    json_lines, open_coordinator, recorded_json, strings,
};
use crate::dashboard;
use crate::up::LocalCluster;

const SECOND_RELEASE: &str = "3d7cfbf";

/// The time for the thousands of steps that the older recordings have left, on a busy machine.
const RESUME_TIMEOUT: Duration = Duration::from_mins(8);

/// Defines a test of each release for each of the given functions. An attribute applies to the
/// releases before 0.6.0.
macro_rules! test_each_release {
    ($($(#[$older:meta])? $test:ident),+) => {$(
        mod $test {
            #[test]
            $(#[$older])?
            fn release_2() {
                super::$test(super::SECOND_RELEASE);
            }

            #[test]
            $(#[$older])?
            fn release_3() {
                super::$test(crate::released::THIRD_RELEASE);
            }

            #[test]
            $(#[$older])?
            fn release_4() {
                super::$test(crate::released::FOURTH_RELEASE);
            }

            #[test]
            $(#[$older])?
            fn release_5() {
                super::$test(crate::released::FIFTH_RELEASE);
            }

            #[test]
            fn release_6() {
                super::$test(crate::released::SIXTH_RELEASE);
            }

            #[test]
            fn release_7() {
                super::$test(crate::released::SEVENTH_RELEASE);
            }
        }
    )+};
}

test_each_release!(
    #[ignore = "trains thousands of steps, so it runs in the full tier"]
    interrupted_runs_resume_without_repeating_a_step,
    replaying_the_log_reproduces_the_ledger_hash,
    stored_and_exported_models_give_the_recorded_predictions,
    queued_job_of_a_stored_cluster_runs,
    every_recorded_http_route_still_exists
);

fn interrupted_runs_resume_without_repeating_a_step(release: &str) {
    let _unpacked = UnpackedRecording::new(release);
    let stored = recorded_json(release, "stored.json");
    let cases = stored["resumes"].as_array().unwrap().iter();
    let cases: Vec<&Value> = cases.filter(|case| case["args"][0] == "train").collect();
    assert_eq!(cases.len(), 2);
    for case in cases {
        let sandbox = Sandbox::new(BINARY);
        let arguments: Vec<&str> = strings(&case["args"]).collect();
        let train = sandbox.train(&format!("{RECORDED_DIR}/job/{}", arguments[1]));
        let train = train.arg("--state").arg(&format!("{RECORDED_DIR}/state"));
        // The recordings before 0.5.0 have the former name of `--nproc`.
        let options = arguments[2..]
            .iter()
            .filter(|option| **option != "--json")
            .map(|option| option.replace("--workers", "--nproc"));
        let outcome = options
            .fold(train, |train, option| train.arg(&option))
            .start()
            .finish_within(RESUME_TIMEOUT);
        outcome.assert_completed(&sandbox, arguments[1]);
        let [from, to] = ["from", "to"].map(|key| case[key].as_u64().unwrap());
        assert_eq!(outcome.steps(), (from + 1..=to).collect::<Vec<_>>());
        // Another build or CPU may round differently, and thousands of steps amplify that.
        let accuracy = &outcome.final_event()["metrics"]["accuracy"];
        assert!(
            distance(accuracy, &case["metrics"]["accuracy"]) <= 0.03,
            "{accuracy}"
        );
        let is_partitioned = arguments.contains(&"workers.partition=segments");
        for (kind, fields) in recorded_json(release, "events.json").as_object().unwrap() {
            if kind != "partition" || is_partitioned {
                assert_has_fields(&outcome, kind, fields);
            }
        }
    }
}

fn replaying_the_log_reproduces_the_ledger_hash(release: &str) {
    let _unpacked = UnpackedRecording::new(release);
    let events = format!("{RECORDED_DIR}/state/train/whole/coordinator/events/whole.jsonl");
    let events = json_lines(&fs::read_to_string(events).unwrap());
    let last_world = events
        .iter()
        .rfind(|event| event["event"] == "generation")
        .unwrap();
    // The event's text is generated during replay, and is part of the hash.
    let reason = last_world["reason"].as_str().unwrap();
    assert!(reason.ends_with("optimizer.learning_rate was 0.006 and is 0.004 now"));
    let cluster = open_coordinator("train/whole/coordinator", "127.0.0.1:0");
    // `--verify` hashes the replayed worlds, and fails if a hash differs from the recorded event's.
    let ledger = json_lines(&cluster.run_ok(&["ledger", "whole", "--verify", "--json"]));
    assert_eq!(ledger[1]["reason"], reason, "{ledger:#?}");
    assert_eq!(ledger[1]["hash"], last_world["ledger_hash"], "{ledger:#?}");
    assert_eq!(ledger.last().unwrap()["verified"], true, "{ledger:#?}");
}

fn stored_and_exported_models_give_the_recorded_predictions(release: &str) {
    let _unpacked = UnpackedRecording::new(release);
    let stored = recorded_json(release, "stored.json");
    let expected = stored["predictions"].as_array().unwrap();
    for model in ["best", "best.safetensors"] {
        let sandbox = Sandbox::new(BINARY);
        let mut muster = sandbox.muster();
        muster.current_dir(format!("{RECORDED_DIR}/job"));
        muster.args(["predict", model, "new.csv", "--json", "--state", "../state"]);
        let output = muster.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let rows = json_lines(&String::from_utf8(output.stdout).unwrap());
        assert_eq!(rows.len(), expected.len());
        for (row, expected) in rows.iter().zip(expected) {
            assert_eq!(row["class"], expected["class"], "{model}");
            // One forward pass on another CPU differs by rounding only.
            assert!(
                distance(&row["probability"], &expected["probability"]) <= 1e-3,
                "{row}"
            );
        }
    }
}

fn queued_job_of_a_stored_cluster_runs(release: &str) {
    let _unpacked = UnpackedRecording::new(release);
    let mut cluster = open_coordinator("up/coordinator", RECORDED_ADDRESS);
    cluster.start_worker("a", 2);
    assert_eq!(
        cluster.json(&["wait", "waiting", "--json"])["state"],
        "completed"
    );
}

fn every_recorded_http_route_still_exists(release: &str) {
    let sandbox = Sandbox::new(BINARY);
    let up = LocalCluster::start_with_command(sandbox.muster(), &sandbox, &[]);
    let response =
        dashboard::http_get(up.ready["dashboard"].as_str().unwrap(), "/api/openapi.json");
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let openapi: Value = serde_json::from_str(body).unwrap();
    for route in strings(&recorded_json(release, "stored.json")["routes"]) {
        assert!(openapi["paths"].get(route).is_some(), "{route}");
    }
    up.interrupt();
}
