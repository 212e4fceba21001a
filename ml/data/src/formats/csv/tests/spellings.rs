//! Tests of labels with units, and of codes that look like decimals.

use super::*;

/// Returns the hints of `muster init`.
fn new_job() -> DataHints {
    DataHints {
        objectives: vec![Objective::Classification, Objective::Regression],
        prefers_regression: true,
        ..latest_hints()
    }
}

fn with_last(value: impl Fn(usize) -> String) -> String {
    table("a,b,mass", |row| {
        format!("{}.5,{}.25,{}", row % 7, row % 11, value(row))
    })
}

#[test]
fn units_in_a_target_are_named() {
    for (pattern, unit) in [("N kg", "kg"), ("$N.65", "$"), ("N.5%", "%")] {
        let text = with_last(|row| pattern.replace('N', &row.to_string()));
        for objectives in [new_job().objectives, vec![Objective::Regression]] {
            for label in [None, Some(Label::Last)] {
                let hints = DataHints {
                    objectives: objectives.clone(),
                    label,
                    ..new_job()
                };
                let error = error_text(&text, &hints);
                assert!(
                    error.contains(&format!("with the unit {unit:?}")),
                    "{error}"
                );
            }
        }
    }
    let text = with_last(|row| format!("{row}.5{}", if row == 9 { " kg" } else { "" }));
    let error = error_text(&text, &new_job());
    assert!(error.starts_with("rows.csv:11: the target \"mass\" is \"9.5 kg\", a number"));
}

#[test]
fn classes_with_a_unit_cause_a_warning() {
    let inspection = inspect_with(&with_last(|row| format!("{} kg", row % 4)), &new_job());
    assert_eq!(inspection.num_classes, 4);
    assert_warns(&inspection, "because its values have the unit \"kg\"");
}

#[test]
fn codes_in_a_text_file_need_a_type() {
    let text = with_last(|row| ["1.1", "1.10", "2", "2.0"][row % 4].to_owned());
    let mut hints = new_job();
    assert_warns(
        &inspect_with(&text, &hints),
        "\"1.1\" and \"1.10\" in the target",
    );
    hints.table.types = vec![("mass".to_owned(), ColumnType::Category)];
    assert_eq!(inspect_with(&text, &hints).num_classes, 4);
    hints.parser_version = Some(ParserVersion::V4);
    assert_eq!(inspect_with(&text, &hints).num_classes, 3);
}
