//! Tests of the comparisons. `python/tests/debugging/test_diff.py` compares real programs.

use muster_runs::job_record::StepRecord;

use super::divergence::{Divergence, Kind};
use super::records::{Records, common_steps, first_divergence};
use super::report::Report;
use super::search::merge;
use crate::step_values::{Stage, StepValues};

fn records(steps: std::ops::RangeInclusive<u64>) -> Records {
    let record = StepRecord {
        gradient: Some("g".to_owned()),
        loss: f64::NAN,
        ..StepRecord::default()
    };
    Records {
        steps: steps.map(|step| (step, record.clone())).collect(),
        ..Records::default()
    }
}

/// Compares two replays of the steps from 5 that differ in exactly these values.
fn compare(differing: &[(u64, Stage, &str)]) -> Option<Divergence> {
    let [a, b] = ["1", "2"].map(|text| {
        let mut run = StepValues::new();
        for &(step, stage, name) in differing {
            let values = run.entry((step, stage)).or_default();
            values.push((name.to_owned(), text.to_owned()));
        }
        run
    });
    Divergence::between(&a, &b, 5)
}

#[test]
fn records_are_compared_in_their_common_steps_even_without_digests() {
    let first = |runs: &[Records; 2]| first_divergence(runs).map(|it| (it.step, it.kind));
    let mut runs = [records(1..=9), records(4..=12)];
    runs[1].steps.get_mut(&6).unwrap().gradient = None;
    assert_eq!((common_steps(&runs), first(&runs)), (Some([4, 9]), None));
    runs[0].hashes.insert(9, "a".to_owned());
    runs[1].hashes.insert(9, "b".to_owned());
    assert_eq!(first(&runs), Some((9, Kind::State)));
    runs[1].steps.get_mut(&6).unwrap().grad_norm = 2.0;
    assert_eq!(first(&runs), Some((6, Kind::Gradient)));
    assert_eq!(common_steps(&[records(1..=3), records(4..=5)]), None);
}

#[test]
fn update_is_found_before_the_gradient_that_reveals_it() {
    let report = Report {
        jobs: ["a", "b"].map(str::to_owned),
        divergence: compare(&[
            (4, Stage::Settings, "lr"),
            (5, Stage::Data, "batch['path'] of shard 0"),
            (5, Stage::Weights, "bias"),
            (6, Stage::Gradient, "weight"),
        ]),
        ..Report::default()
    };
    assert_eq!(
        report.lines(),
        [
            "a and b first differ in the update of step 5\n  1 of 1 tensors: bias",
            "values at that step:",
            "  lr: 1 in a, 2 in b"
        ]
    );
    assert_eq!(
        compare(&[(4, Stage::Weights, "bias")]).unwrap().kind,
        Kind::State
    );
    assert!(compare(&[(5, Stage::Settings, "run.state['time']")]).is_none());
}

#[test]
fn recorded_indices_explain_different_batches() {
    let found = compare(&[
        (6, Stage::Data, "batch[1] of shard 2"),
        (6, Stage::Data, "batch of shard 2"),
        (6, Stage::Gradient, "weight"),
    ]);
    assert_eq!(found.as_ref().unwrap().kind, Kind::SampleContents);
    let mut report = Report {
        divergence: Some(Divergence::new(6, Kind::SampleIndices)),
        ..Report::default()
    };
    merge(found, &mut report);
    let merged = report.divergence.unwrap();
    assert_eq!(merged.kind, Kind::SampleIndices);
    assert_eq!(merged.tensors, ["batch[1] of shard 2"]);
}

#[test]
fn skipped_update_is_not_reported_as_a_different_gradient() {
    let mut report = Report {
        divergence: Some(Divergence::new(6, Kind::Update)),
        ..Report::default()
    };
    merge(compare(&[(6, Stage::Gradient, "weight")]), &mut report);
    assert_eq!(report.divergence.unwrap().kind, Kind::Update);
}
