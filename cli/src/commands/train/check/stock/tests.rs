//! Tests of the comparison. `python/tests/adapters/test_check_stock.py` checks real programs.

use super::observed::{Observed, ObservedStep};
use super::steps::{Finding, compare, has_other_update};
use crate::commands::train::check::observation::{Data, Sample, TensorUpdate, Variation};
use crate::commands::train::check::report::{Problem, Report, Scenario, Verdict};

fn sample(number: u32) -> Sample {
    Sample {
        checksum: 0,
        projection: f64::from(number),
        squares: 1.0,
    }
}

/// Returns a run with two steps, each of which has these batches.
fn run(batches: &[&[u32]]) -> Observed {
    let batches = batches
        .iter()
        .map(|batch| batch.iter().copied().map(sample));
    let step = ObservedStep {
        batches: batches.map(Iterator::collect).collect(),
        tensors: vec![TensorUpdate {
            name: "weight".to_owned(),
            weights: vec![1.0, 2.0],
            gradient: vec![3.0, 4.0],
            change: vec![-0.3, -0.4],
            resolution: 1e-7,
        }],
        ..ObservedStep::default()
    };
    Observed {
        steps: [(1, step.clone()), (2, step)].into(),
        ..Observed::default()
    }
}

fn ordinary() -> Observed {
    run(&[&[1, 2], &[3, 4]])
}

/// Returns a stock run with a process for each of these first items of its dataset.
fn varying(variation: Variation, first_items: [u32; 2]) -> Observed {
    let data = first_items.map(|item| Data {
        variation: Some(variation),
        has_random_sizes: false,
        first_item: vec![sample(item)],
    });
    Observed {
        data: data.into(),
        ..ordinary()
    }
}

fn edited(mut run: Observed, step: u64, edit: impl Fn(&mut ObservedStep)) -> Observed {
    edit(run.steps.get_mut(&step).unwrap());
    run
}

fn replaced(mut run: Observed) -> Observed {
    for step in run.steps.values_mut() {
        step.num_replaced = step.batches.len();
    }
    run
}

fn problem(stock: &Observed, adapted: &Observed) -> Problem {
    match compare(stock, adapted).finding {
        Finding::OtherBatchSize(problem) | Finding::OtherValues(problem) => problem,
        finding => panic!("{finding:?}"),
    }
}

fn is_equal(stock: &Observed, adapted: &Observed) -> bool {
    matches!(compare(stock, adapted).finding, Finding::Equal)
}

#[test]
fn order_and_rounding_are_no_difference() {
    let adapted = edited(run(&[&[4, 3], &[2, 1]]), 2, |step| {
        step.batches[0][0].projection += 1e-6;
        step.tensors[0].gradient[0] += 1e-4;
    });
    assert!(is_equal(&ordinary(), &adapted));
    assert_eq!(compare(&ordinary(), &adapted).note, None);
}

#[test]
fn repeated_samples_are_found() {
    let found = problem(&ordinary(), &run(&[&[1, 2], &[1, 2]]));
    assert_eq!(found.step, 1);
    assert!(found.message.starts_with("2 of the stock command's 4"));
}

#[test]
fn documented_difference_is_a_note_and_the_update_is_still_compared() {
    let stock = varying(Variation::Reading, [1, 1]);
    let adapted = || run(&[&[5, 6], &[7, 8]]);
    let comparison = compare(&stock, &replaced(adapted()));
    assert!(matches!(comparison.finding, Finding::Equal));
    assert!(comparison.note.unwrap().contains("augmentation"));
    let wrong = edited(replaced(adapted()), 2, |step| {
        step.tensors[0].gradient[0] = 0.0;
    });
    assert_eq!(problem(&stock, &wrong).step, 2);
    let finding = compare(&stock, &adapted()).finding;
    assert!(matches!(finding, Finding::UpdateUnknown(_)));
}

#[test]
fn documented_difference_hides_neither_a_wrong_size_nor_divided_data() {
    let doubled = replaced(run(&[&[1, 2], &[3, 4], &[5, 6], &[7, 8]]));
    for variation in [Variation::Stream, Variation::Sampler, Variation::Unknown] {
        let found = problem(&varying(variation, [1, 1]), &doubled);
        assert!(found.message.contains("has 8 samples in 4 batches"));
    }
    let other = replaced(run(&[&[5, 6], &[7, 8]]));
    let found = problem(&varying(Variation::Sampler, [1, 2]), &other);
    assert!(found.cause.contains("divides its data"));
}

#[test]
fn filled_end_of_a_stream_is_a_note() {
    let stock = edited(varying(Variation::Stream, [1, 1]), 2, |step| {
        step.batches[1].pop();
    });
    assert_eq!(problem(&stock, &ordinary()).step, 2);
    let adapted = edited(ordinary(), 2, |step| step.ends_epoch = true);
    assert!(is_equal(&stock, &adapted));
}

#[test]
fn stock_run_that_ends_earlier_is_found() {
    let mut stock = ordinary();
    stock.steps.remove(&2);
    assert!(
        problem(&stock, &ordinary())
            .cause
            .contains("another length")
    );
}

#[test]
fn each_kind_of_other_update_has_its_cause() {
    let assert_cause = |edit: fn(&mut TensorUpdate), step: u64, cause: &str| {
        let adapted = edited(ordinary(), 1, |step| edit(&mut step.tensors[0]));
        let found = problem(&ordinary(), &adapted);
        assert_eq!(found.step, step);
        assert!(found.cause.contains(cause), "{found:?}");
        assert!(has_other_update(&ordinary(), &adapted));
    };
    assert_cause(|it| it.weights[0] = 0.0, 0, "initialization");
    assert_cause(|it| it.gradient[0] = 0.0, 1, "gathers negatives");
    assert_cause(|it| it.gradient = vec![1.5, 2.0], 1, "gradient is 2.00");
    assert_cause(|it| it.change = vec![-0.15, -0.2], 1, "update is 2.00");
    assert_cause(|it| it.change = vec![0.0, 0.0], 1, "optimizer");
}

#[test]
fn sixteen_bits_and_tiny_updates_get_wider_tolerances() {
    let adapted = edited(ordinary(), 1, |step| step.tensors[0].gradient[0] = 3.1);
    assert!(!is_equal(&ordinary(), &adapted));
    let stock = edited(ordinary(), 1, |step| step.has_low_precision = true);
    assert!(is_equal(&stock, &adapted));

    let stock = edited(ordinary(), 1, |step| step.tensors[0].change = vec![0.0; 2]);
    let adapted = edited(ordinary(), 1, |step| step.tensors[0].change = vec![5e-8; 2]);
    assert!(is_equal(&stock, &stock));
    assert!(is_equal(&stock, &adapted));
}

#[test]
fn step_without_a_gradient_is_not_compared() {
    let stock = edited(ordinary(), 1, |step| step.tensors.clear());
    let finding = compare(&stock, &ordinary()).finding;
    assert!(matches!(finding, Finding::UpdateUnknown(_)));
}

#[test]
fn summary_names_the_kind_of_failure() {
    let failed = || Verdict::Failed(problem(&ordinary(), &run(&[&[1]])));
    let mut report = Report::new(true);
    report.add(Scenario::Stock, String::new(), failed());
    assert!(report.summarize_failures().starts_with("with --adapt"));
    report.add(Scenario::Kills, String::new(), failed());
    assert!(report.summarize_failures().contains("is run, and differ"));
}
