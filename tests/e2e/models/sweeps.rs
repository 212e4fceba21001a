//! Hyperparameter sweeps over several values of one setting.

use std::process::Stdio;
use std::time::Duration;

use muster_tests::{Failpoints, Signal, eventually, list_processes};

use super::{assert_rejected, run, run_json, run_ok, trees_sandbox};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn killed_and_interrupted_sweep_resumes_to_the_same_results() {
    let rates: Vec<String> = (1..=6).map(|rate| format!("{rate}e-3")).collect();
    let line = format!(
        "train trees.toml --set train.epochs=4 --set checkpoint.every_steps=5 --set \
             optimizer.learning_rate={}",
        rates.join(",")
    );
    let baseline = run_json(&trees_sandbox(), &line);
    assert!(
        baseline.len() == rates.len()
            && baseline.is_sorted_by_key(|run| run["metrics"]["best_loss"].as_f64().unwrap())
    );

    let sandbox = trees_sandbox();
    for (signal, num_before) in [(Signal::KILL, 3), (Signal::INT, 0)] {
        let failpoints = Failpoints::new();
        let pauses: Vec<_> = (0..=num_before)
            .map(|_| failpoints.pause_when(|point| point.step == 23 && point.name == "reduce"))
            .collect();
        let mut command = sandbox.muster();
        command
            .args(line.split(' '))
            .envs([failpoints.env_var()])
            .stdout(Stdio::null());
        let mut sweep = command.spawn().unwrap();
        let mut paused_rank = None;
        for pause in pauses {
            drop(paused_rank.take());
            paused_rank = Some(pause.wait("a run in progress", TIMEOUT));
        }
        sandbox.kill(sweep.id(), signal);
        if signal == Signal::INT {
            let pid = paused_rank.as_ref().unwrap().point.pid;
            failpoints.wait_for("the rank to receive the stop request", TIMEOUT, |point| {
                point.pid == pid && point.name == "stop requested"
            });
            drop(paused_rank.take());
        }
        assert_eq!(
            sweep.wait().unwrap().code(),
            (signal == Signal::INT).then_some(130)
        );
        eventually(TIMEOUT, "the runs to exit with their sweep", || {
            list_processes(&sandbox).is_empty().then_some(())
        });
    }
    assert_eq!(run_json(&sandbox, &line), baseline);

    let names = |runs: &[serde_json::Value]| {
        runs.iter()
            .map(|run| run["job"].to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        names(&run_json(&sandbox, "runs --sort loss")),
        names(&baseline)
    );
    let two_runs = "trees-learning_rate-1e-3 trees-learning_rate-2e-3";
    assert!(run_ok(&sandbox, &format!("compare {two_runs}")).contains("optimizer.learning_rate"));
    assert_eq!(
        run_ok(&sandbox, &format!("plot {two_runs} --svg"))
            .matches("<polyline")
            .count(),
        4
    );
}

#[test]
fn invalid_values_start_no_run_and_failed_runs_are_reported() {
    let sandbox = trees_sandbox();
    let line = "train trees.toml --set train.steps=40 --set optimizer.learning_rate=";
    assert_rejected(&sandbox, &format!("{line}0.1,fast"), "\"fast\"");
    assert!(run_json(&sandbox, "runs").is_empty());
    let [_, error] = run(&sandbox, &format!("{line}1e5,1e6"), 1);
    assert!(
        error.contains("all 2 runs failed") && error.contains("trees-learning_rate-1e6 failed: "),
        "{error}"
    );
    let runs = run_json(&sandbox, &format!("{line}1e6,0.01"));
    assert_rejected(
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
