//! Tests of groups, importance and noise against closed forms.

use serde_json::json;

use super::{Fixture, Parameter, assert_near, column};
use crate::evaluate::Samples;
use crate::groups::evaluate_groups;
use crate::subset::Subset;

const NUM_ROWS: i32 = 2000;

/// The tolerance for a mean over 6,000 to 10,000 random terms: about four standard errors.
const RELATIVE_TOLERANCE: f64 = 0.08;

/// Returns a table that [`Fixture::regression`] fits exactly.
fn exact_table() -> String {
    let row = |row: i32| {
        let a = row % 21 - 10;
        format!("{a},{},{},{}\n", row % 13, 2 * a + 1, -10 * a)
    };
    "a,b,=y,row\n".to_owned() + &(0..NUM_ROWS).map(row).collect::<String>()
}

fn subset(fixture: &Fixture, seed: u64) -> Subset<'_> {
    let samples = Samples::All(&fixture.data);
    Subset::draw(&fixture.model, samples, NUM_ROWS as u64, seed).unwrap()
}

#[test]
fn groups_of_an_unused_column_have_their_own_metrics() {
    let table = "a,b,y,site\n1,0,c,north\n1,0,c,south\n1,0,\"a, \"\"b\"\"\",south\n,0,c,east\n";
    let fixture = Fixture::classifier(table);
    let groups = evaluate_groups(&fixture.model, Samples::All(&fixture.data), "site").unwrap();
    let groups = groups.groups.iter();
    let found: Vec<_> = groups
        .map(|group| (&*group.name, group.rows, group.metrics["accuracy"]))
        .collect();
    assert_eq!(found, [("north", 1, 0.0), ("south", 2, 0.5)]);
    assert_eq!(fixture.evaluate(1).majority_class(), Some((1, 2.0 / 3.0)));
}

#[test]
fn shuffling_the_only_used_input_lowers_r2_by_two() {
    let fixture = Fixture::regression(&exact_table());
    let importance = subset(&fixture, 0).importance().unwrap();
    assert_eq!((importance.metric, importance.unchanged), ("r2", 1.0));
    let [a, b] = &importance.inputs[..] else {
        panic!("{importance:?}");
    };
    // The mean squared difference of two independent copies is twice their variance.
    assert_near(a.importance, 2.0, 2.0 * RELATIVE_TOLERANCE);
    assert!(a.name == "a" && a.deviation > 0.0);
    assert_eq!((b.importance, b.deviation), (0.0, 0.0));
    assert_eq!(subset(&fixture, 0).importance().unwrap(), importance);
    assert_ne!(subset(&fixture, 1).importance().unwrap(), importance);
}

#[test]
fn noise_adds_its_variance_to_numbers_and_categories_alike() {
    // This model predicts the one-hot feature `colour=red`.
    let card = json!({
        "settings": { "model.family": "mlp", "model.hidden": "[1]", "data.objective": "regression" },
        "targets": ["y"],
        "inputs": {
            "objective": "regression", "targets": [column("y", 1)], "width": 2,
            "columns": [{ "name": "colour", "place": 0, "texts": ["red", "blue"] }],
        },
    });
    let parameters: [Parameter<'_>; _] = [
        ("fc1.weight", &[2, 1], &[1.0, 0.0]),
        ("fc1.bias", &[1], &[0.0]),
        ("fc2.weight", &[1, 1], &[1.0]),
        ("fc2.bias", &[1], &[0.0]),
        ("statistics.target_mean", &[1], &[0.0]),
        ("statistics.target_deviation", &[1], &[1.0]),
    ];
    let table = "colour,y\n".to_owned() + &"red,1\nblue,0\n".repeat(NUM_ROWS as usize / 2);
    let categorical = Fixture::new(&card, &parameters, &table);
    for fixture in [Fixture::regression(&exact_table()), categorical] {
        let levels = subset(&fixture, 0).noise().unwrap().levels;
        assert_eq!((levels[0].value, levels[4].level), (1.0, 1.0));
        // R² is 1 - level².
        assert_near(levels[4].value, 0.0, RELATIVE_TOLERANCE);
        assert_near(levels[3].value, 0.75, RELATIVE_TOLERANCE / 2.0);
    }
}

#[test]
fn reconstructions_are_compared_with_the_clean_input() {
    // The first feature is -1 and 1 in turn, and the second is always 1 and so gets no noise.
    let table = "a,b\n".to_owned() + &"8,9\n12,9\n".repeat(NUM_ROWS as usize / 2);
    let noise = subset(&Fixture::autoencoder(&table), 0).noise().unwrap();
    assert_eq!(noise.output, Some("reconstruction"));
    assert_eq!(noise.levels[0].output_error, Some(0.5));
    // The output has the noise of the first feature, and lacks the second.
    let level = &noise.levels[3];
    assert_eq!(level.value, 0.5);
    assert_near(level.input_error, 0.125, 0.125 * RELATIVE_TOLERANCE);
    assert_near(
        level.output_error.unwrap(),
        0.625,
        0.125 * RELATIVE_TOLERANCE,
    );
}
