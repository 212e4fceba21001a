//! Several values for one setting.

use std::process::Stdio;
use std::time::Duration;

use muster_tests::{Failpoints, Signal, eventually, processes_of};

use super::{json, refused, run, text, with_trees};

const DEADLINE: Duration = Duration::from_secs(60);

#[test]
fn twenty_values_that_are_killed_and_interrupted_go_on_to_the_same_table() {
    let rates: Vec<String> = (1..=20).map(|rate| format!("{rate}e-3")).collect();
    let line = format!(
        "train trees.toml --detect-ms 10000 --set train.epochs=4 --set checkpoint.every_steps=5 --set \
             optimizer.learning_rate={}",
        rates.join(",")
    );
    let calm = json(&with_trees(), &line);
    assert!(calm.len() == 20 && calm.is_sorted_by_key(|run| run["metrics"]["best_loss"].as_f64()));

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
            held = Some(hold.wait("a run in its middle", DEADLINE));
        }
        sandbox.kill(sweep.id(), signal);
        if signal == Signal::INT {
            let pid = held.as_ref().unwrap().point.pid;
            failpoints.wait_for("that it is told to stop", DEADLINE, |point| {
                point.pid == pid && point.place == "told to stop"
            });
            drop(held.take());
        }
        assert_eq!(
            sweep.wait().unwrap().code(),
            (signal == Signal::INT).then_some(130)
        );
        eventually(DEADLINE, "the runs end with their sweep", || {
            processes_of(&sandbox).is_empty().then_some(())
        });
    }
    assert_eq!(json(&sandbox, &line), calm);

    let names = |runs: &[serde_json::Value]| {
        runs.iter()
            .map(|run| run["job"].to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&json(&sandbox, "runs --sort loss")), names(&calm));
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
fn values_that_are_wrong_start_nothing_and_runs_that_fail_are_named() {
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
        "made with another train.clip_norm",
    );
    assert!(
        runs.iter()
            .map(|run| &run["state"])
            .eq(["completed", "failed"].iter())
    );
}
