//! Hyperparameter sweeps over several values of one setting.

use std::process::Stdio;
use std::time::Duration;

use muster_tests::{Failpoints, Signal, eventually, processes_of};

use super::{json, refused, run, text, with_trees};

const DEADLINE: Duration = Duration::from_secs(60);

#[test]
fn killed_and_interrupted_sweep_resumes_to_the_same_results() {
    let rates: Vec<String> = (1..=20).map(|rate| format!("{rate}e-3")).collect();
    let line = format!(
        "train trees.toml --detect-ms 10000 --set train.epochs=4 --set checkpoint.every_steps=5 --set \
             optimizer.learning_rate={}",
        rates.join(",")
    );
    let baseline = json(&with_trees(), &line);
    assert!(
        baseline.len() == 20
            && baseline.is_sorted_by_key(|run| run["metrics"]["best_loss"].as_f64())
    );

    let sandbox = with_trees();
    for (signal, num_before) in [(Signal::KILL, 8), (Signal::INT, 0)] {
        let failpoints = Failpoints::new();
        let holds: Vec<_> = (0..=num_before)
            .map(|_| failpoints.hold(|point| point.step == 23 && point.place == "reduce"))
            .collect();
        let mut command = sandbox.muster();
        command
            .args(line.split(' '))
            .envs([failpoints.variable()])
            .stdout(Stdio::null());
        let mut sweep = command.spawn().unwrap();
        let mut held = None;
        for hold in holds {
            drop(held.take());
            held = Some(hold.wait("a run in progress", DEADLINE));
        }
        sandbox.kill(sweep.id(), signal);
        if signal == Signal::INT {
            let pid = held.as_ref().unwrap().point.pid;
            failpoints.wait_for("the rank to receive the stop request", DEADLINE, |point| {
                point.pid == pid && point.place == "told to stop"
            });
            drop(held.take());
        }
        assert_eq!(
            sweep.wait().unwrap().code(),
            (signal == Signal::INT).then_some(130)
        );
        eventually(DEADLINE, "the runs to exit with their sweep", || {
            processes_of(&sandbox).is_empty().then_some(())
        });
    }
    assert_eq!(json(&sandbox, &line), baseline);

    let names = |runs: &[serde_json::Value]| {
        runs.iter()
            .map(|run| run["job"].to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&json(&sandbox, "runs --sort loss")), names(&baseline));
    let two = "trees-learning_rate-1e-3 trees-learning_rate-2e-3";
    assert!(text(&sandbox, &format!("compare {two}")).contains("optimizer.learning_rate"));
    assert_eq!(
        text(&sandbox, &format!("plot {two} --svg"))
            .matches("<polyline")
            .count(),
        4
    );
}

#[test]
fn invalid_values_start_no_run_and_failed_runs_are_reported() {
    let sandbox = with_trees();
    let line = "train trees.toml --set train.steps=40 --set optimizer.learning_rate=";
    refused(&sandbox, &format!("{line}0.1,fast"), "\"fast\"");
    assert!(json(&sandbox, "runs").is_empty());
    let [_, error] = run(&sandbox, &format!("{line}1e5,1e6"), 1);
    assert!(
        error.contains("all 2 runs failed") && error.contains("trees-learning_rate-1e6 failed: "),
        "{error}"
    );
    let runs = json(&sandbox, &format!("{line}1e6,0.01"));
    refused(
        &sandbox,
        &format!("{line}0.02,0.01 --set train.clip_norm=1"),
        "used a different train.clip_norm",
    );
    assert!(
        runs.iter()
            .map(|run| &run["state"])
            .eq(["completed", "failed"].iter())
    );
}
