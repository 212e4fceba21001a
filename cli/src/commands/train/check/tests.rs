//! Tests of the planning and the comparisons. `python/tests/test_check.py` checks real programs.

use super::difference::Reference;
use super::interruptions::Interruptions;
use super::recording::{Gradient, Program, Recording, Step};
use super::report::Scenario;
use super::split::{Comparison, compare};
use crate::step_values::Stage;

const PROGRAM: Program = Program {
    num_shards: 4,
    has_default_shards: false,
    num_phases: 1,
    has_evaluation: true,
    has_batches: true,
};

/// Returns a run with epochs of 7 steps.
fn run(num_steps: u64, values: &[(u64, Stage, &str, &str)]) -> Recording {
    let mut recording = Recording {
        is_stopped: true,
        ..Recording::default()
    };
    for step in 1..=num_steps {
        let ends_epoch = step % 7 == 0;
        recording.steps.insert(
            step,
            Step {
                step,
                ends_epoch,
                ..Step::default()
            },
        );
    }
    for &(step, stage, name, text) in values {
        let values = recording.values.entry((step, stage)).or_default();
        values.push((name.to_owned(), text.to_owned()));
    }
    recording
}

fn gradient(sketch: [f64; 2]) -> Gradient {
    Gradient {
        sketches: vec![("weight".to_owned(), sketch.to_vec())],
        ..Gradient::default()
    }
}

#[test]
fn kills_follow_an_epoch_and_an_evaluation_and_the_stop_is_within_an_epoch() {
    let plan = Interruptions::choose(&run(16, &[(10, Stage::Evaluation, "loss", "1")]), PROGRAM);
    assert_eq!(
        plan.describe_kills(),
        "killed in step 3, 8 (after the end of an epoch), 11 (after an evaluation)"
    );
    assert_eq!((plan.stop, plan.missed.len()), (13, 0));
}

#[test]
fn events_beyond_the_last_step_are_reported_as_missed() {
    let plan = Interruptions::choose(&run(2, &[]), PROGRAM);
    assert_eq!(plan.missed, ["the end of an epoch", "an evaluation"]);
    assert_eq!(
        (plan.describe_kills().as_str(), plan.stop),
        ("killed in step 2", 1)
    );
}

#[test]
fn earliest_difference_is_reported_with_the_variables_that_differed_before() {
    let with = |text| {
        run(
            4,
            &[
                (2, Stage::Variables, "count", text),
                (3, Stage::Weights, "bias", text),
                (3, Stage::Gradient, "weight", text),
                (3, Stage::Variables, "total", text),
            ],
        )
    };
    let reference = Reference::new(with("2"));
    assert!(reference.compare(&with("2"), Scenario::Kills).is_none());
    let problem = reference.compare(&with("0"), Scenario::Kills).unwrap();
    assert_eq!(
        problem.message,
        "the gradient of weight differs: 0 instead of 2"
    );
    assert_eq!((problem.step, problem.variables.len()), (3, 1));
    assert_eq!(problem.variables[0].name, "count");
}

#[test]
fn failure_or_another_length_is_a_difference() {
    let reference = Reference::new(run(4, &[]));
    let failed = Recording {
        error: Some("NameError".to_owned()),
        ..run(4, &[])
    };
    for run in [failed, run(3, &[]), run(5, &[])] {
        assert!(
            reference.compare(&run, Scenario::Resume).is_some(),
            "{run:?}"
        );
    }
}

#[test]
fn unrepeatable_metric_is_ignored_but_unrepeatable_weights_are_not() {
    for (stage, is_ignored) in [(Stage::Metrics, true), (Stage::Weights, false)] {
        let with = |text| run(2, &[(1, stage, "value", text)]);
        let mut reference = Reference::new(with("1"));
        assert_eq!(reference.compare_repeat(&with("2")).is_none(), is_ignored);
        assert_eq!(
            reference.compare(&with("3"), Scenario::Kills).is_none(),
            is_ignored
        );
    }
}

#[test]
fn split_gradients_are_told_apart_from_rounding_and_randomness() {
    let outcome = |split| match compare(&[gradient([4.0, 8.0])], &[split]) {
        Comparison::Equal => "equal".to_owned(),
        Comparison::Different(problem) => problem.cause,
        Comparison::Unknown(reason) => reason.to_owned(),
    };
    let other = || gradient([8.0, 4.0]);
    for (split, text) in [
        (gradient([4.0001, 8.0]), "equal"),
        (gradient([1.0, 2.0]), "4.00 times"),
        (gradient([0.0, 0.0]), "in-batch negatives"),
        (
            Gradient {
                is_data_random: true,
                ..other()
            },
            "in-batch negatives",
        ),
        (
            Gradient {
                is_data_random: true,
                data_sum: 1.0,
                ..other()
            },
            "collated",
        ),
        (
            Gradient {
                is_loss_random: true,
                ..other()
            },
            "samples random numbers",
        ),
    ] {
        let outcome = outcome(split);
        assert!(outcome.contains(text), "{outcome}");
    }
}
