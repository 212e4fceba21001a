//! Best-parameter tracking and early stopping.

use super::{job, run_json, tensors, train, trees_sandbox};

const EARLY_STOPPING: &str =
    "optimizer.learning_rate=0.05 train.patience=3 checkpoint.every_steps=7 checkpoint.keep=1";
/// The number of steps per epoch.
const STEPS_PER_EPOCH: u64 = 10;

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn best_parameters_and_early_stop_are_unaffected_by_failures() {
    let sandbox = trees_sandbox();
    let baseline = train(&sandbox, "trees.toml", 1, EARLY_STOPPING);
    let losses = baseline.events_of_kind("evaluated").map(|event| {
        (
            event["metrics"]["loss"].as_f64().unwrap(),
            event["step"].as_u64().unwrap(),
        )
    });
    let (_, step) = losses
        .min_by(|entry, other| entry.0.total_cmp(&other.0))
        .unwrap();
    assert_eq!(baseline.final_event()["step"], step + 3 * STEPS_PER_EPOCH);
    let best = tensors(&sandbox, "trees", "");
    train(
        &sandbox,
        "trees.toml",
        1,
        &format!("{EARLY_STOPPING} name=short train.steps={step}"),
    );
    assert!(
        best == tensors(&sandbox, "short --newest", "")
            && best != tensors(&sandbox, "trees --newest", "")
    );

    let layouts = [
        "workers.redundancy=full",
        "workers.redundancy=shadow",
        "workers.partition=stages",
    ];
    for (number, layout) in layouts.iter().enumerate() {
        let run_with = |layout| {
            job(
                &sandbox,
                "trees.toml",
                3,
                &format!("{EARLY_STOPPING} name=t{number} {layout}"),
            )
        };
        // Resume with another layout, from a checkpoint at or after the best step.
        run_with(layout)
            .start_and_interrupt(step - 1 + number as u64)
            .finish();
        let outcome = run_with(&layouts[(number + 1) % 3])
            .start_and_kill(0, step + STEPS_PER_EPOCH)
            .finish();
        outcome.assert_completed(&sandbox, layout);
        assert_eq!(
            (outcome.hashes(), &outcome.final_event()["metrics"]),
            (baseline.hashes(), &baseline.final_event()["metrics"]),
            "{layout}"
        );
        assert!(
            tensors(&sandbox, &format!("t{number}"), "") == best,
            "{layout}"
        );
    }
}

#[test]
fn early_stopped_job_resumes_only_with_more_patience() {
    let sandbox = trees_sandbox();
    let run_with = |settings| {
        train(
            &sandbox,
            "trees.toml",
            1,
            &format!("{EARLY_STOPPING} {settings}"),
        )
    };
    let first = run_with("");
    for settings in ["", "train.epochs=300"] {
        let rerun = run_with(settings);
        assert!(
            rerun.steps().is_empty() && rerun.hashes() == first.hashes(),
            "{settings}"
        );
    }
    let longer = run_with("train.patience=6");
    assert_eq!(first.final_event()["step"], longer.steps()[0] - 1);
    assert_eq!(
        longer.hashes(),
        run_with("train.patience=6 name=at-once").hashes()
    );
    assert_eq!(
        run_json(&sandbox, "evaluate trees"),
        run_json(&sandbox, "evaluate at-once")
    );
}
