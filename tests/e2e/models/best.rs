//! Best-parameter tracking and early stopping.

use super::{job, json, tensors, train, with_trees};

const EARLY_STOPPING: &str =
    "optimizer.learning_rate=0.05 train.patience=3 checkpoint.every_steps=7 checkpoint.keep=1";
/// The number of steps per epoch.
const EPOCH: u64 = 10;

#[test]
fn best_parameters_and_early_stop_are_unaffected_by_failures() {
    let sandbox = with_trees();
    let baseline = train(&sandbox, "trees.toml", 1, EARLY_STOPPING);
    let losses = baseline.of_kind("evaluated").map(|event| {
        (
            event["metrics"]["loss"].as_f64().unwrap(),
            event["step"].as_u64().unwrap(),
        )
    });
    let (_, step) = losses
        .min_by(|one, other| one.0.total_cmp(&other.0))
        .unwrap();
    assert_eq!(baseline.end()["step"], step + 3 * EPOCH);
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

    let ways = [
        "workers.redundancy=full",
        "workers.redundancy=shadow",
        "workers.partition=stages",
    ];
    for (number, way) in ways.iter().enumerate() {
        let with = |way| {
            job(
                &sandbox,
                "trees.toml",
                3,
                &format!("{EARLY_STOPPING} name=t{number} {way}"),
            )
        };
        // Resume with another layout, from a checkpoint at or after the best step.
        with(way)
            .start_and_interrupt(step - 1 + number as u64)
            .finish();
        let finished = with(&ways[(number + 1) % 3])
            .start_and_kill(0, step + EPOCH)
            .finish();
        finished.check_completed(&sandbox, way);
        assert_eq!(
            (finished.hashes(), &finished.end()["metrics"]),
            (baseline.hashes(), &baseline.end()["metrics"]),
            "{way}"
        );
        assert!(
            tensors(&sandbox, &format!("t{number}"), "") == best,
            "{way}"
        );
    }
}

#[test]
fn early_stopped_job_resumes_only_with_more_patience() {
    let sandbox = with_trees();
    let with = |settings| {
        train(
            &sandbox,
            "trees.toml",
            1,
            &format!("{EARLY_STOPPING} {settings}"),
        )
    };
    let first = with("");
    for settings in ["", "train.epochs=300"] {
        let again = with(settings);
        assert!(
            again.steps().is_empty() && again.hashes() == first.hashes(),
            "{settings}"
        );
    }
    let longer = with("train.patience=6");
    assert_eq!(first.end()["step"], longer.steps()[0] - 1);
    assert_eq!(
        longer.hashes(),
        with("train.patience=6 name=at-once").hashes()
    );
    assert_eq!(
        json(&sandbox, "evaluate trees"),
        json(&sandbox, "evaluate at-once")
    );
}
