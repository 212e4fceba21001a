//! The best parameters, and the early end of a job.

use super::{job, json, tensors, train, with_trees};

const HASTY: &str =
    "optimizer.learning_rate=0.05 train.patience=3 checkpoint.every_steps=7 checkpoint.keep=1";
/// The steps of an epoch.
const EPOCH: u64 = 10;

#[test]
fn the_best_parameters_and_the_early_end_are_the_same_whatever_happens() {
    let sandbox = with_trees();
    let calm = train(&sandbox, "trees.toml", 1, HASTY);
    let losses = calm.of_kind("evaluated").map(|event| {
        (
            event["metrics"]["loss"].as_f64().unwrap(),
            event["step"].as_u64().unwrap(),
        )
    });
    let (_, step) = losses
        .min_by(|one, other| one.0.total_cmp(&other.0))
        .unwrap();
    assert_eq!(calm.end()["step"], step + 3 * EPOCH);
    let best = tensors(&sandbox, "trees", "");
    train(
        &sandbox,
        "trees.toml",
        1,
        &format!("{HASTY} name=short train.steps={step}"),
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
                &format!("{HASTY} name=t{number} {way}"),
            )
        };
        // It goes on in another way, from a checkpoint of the best step or of one behind it.
        with(way)
            .start_and_interrupt(step - 1 + number as u64)
            .finish();
        let finished = with(&ways[(number + 1) % 3])
            .start_and_kill(0, step + EPOCH)
            .finish();
        finished.check_completed(&sandbox, way);
        assert_eq!(
            (finished.bits(), &finished.end()["metrics"]),
            (calm.bits(), &calm.end()["metrics"]),
            "{way}"
        );
        assert!(
            tensors(&sandbox, &format!("t{number}"), "") == best,
            "{way}"
        );
    }
}

#[test]
fn a_job_that_ended_early_goes_on_with_more_patience_alone() {
    let sandbox = with_trees();
    let with = |settings| train(&sandbox, "trees.toml", 1, &format!("{HASTY} {settings}"));
    let first = with("");
    for settings in ["", "train.epochs=300"] {
        let again = with(settings);
        assert!(
            again.steps().is_empty() && again.bits() == first.bits(),
            "{settings}"
        );
    }
    let longer = with("train.patience=6");
    assert_eq!(first.end()["step"], longer.steps()[0] - 1);
    assert_eq!(longer.bits(), with("train.patience=6 name=at-once").bits());
    assert_eq!(
        json(&sandbox, "evaluate trees"),
        json(&sandbox, "evaluate at-once")
    );
}
