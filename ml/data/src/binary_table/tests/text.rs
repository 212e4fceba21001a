//! Tests of parser version 5 with Parquet files whose text looks like numbers.

use muster_tables::parquet::Values;
use tempfile::NamedTempFile;

use super::*;
use crate::Objective;
use crate::formats::csv::{ColumnType, InferenceRows, Label};
use crate::inspection::{Inspection, Role};

const NUM_ROWS: usize = 240;

/// Writes the columns `size`, `weight` and `code`. The last one repeats `codes`.
fn codes_file(codes: &[impl AsRef<str>]) -> NamedTempFile {
    let numbers = |step: usize| (0..NUM_ROWS).map(move |row| (row * step % 53) as f64 + 0.25);
    let codes = codes.iter().map(AsRef::as_ref).cycle().take(NUM_ROWS);
    let file = NamedTempFile::new().unwrap();
    let columns = [
        ("size", Values::Floats(numbers(7).collect())),
        ("weight", Values::Floats(numbers(11).collect())),
        ("code", Values::Strings(codes.collect())),
    ];
    parquet::write(file.reopen().unwrap(), &columns).unwrap();
    file
}

fn decimals(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number}.5")).collect()
}

/// Returns the hints of `muster init`.
fn new_job(label: Option<&str>) -> DataHints {
    DataHints {
        objectives: vec![Objective::Classification, Objective::Regression],
        prefers_regression: true,
        label: label.map(|name| Label::Name(name.to_owned())),
        ..latest_hints()
    }
}

fn class_names(inspection: &Inspection) -> Vec<&str> {
    let classes = inspection.classes.iter();
    classes.map(|(name, _)| name.as_str()).collect()
}

#[test]
fn text_label_is_classes_with_their_spelling() {
    for codes in [
        ["1.10", "1.1", "2", "2.0"],
        ["-1", "007", "7", "+7"],
        ["1.234.567", "1.234.568", "2.234.567", "3.234.567"],
    ] {
        let file = codes_file(&codes);
        for label in [Some("code"), None] {
            let inspection = find(file.path(), &new_job(label)).unwrap();
            assert_eq!(class_names(&inspection), codes);
        }
    }
    for label in [Some("code"), None] {
        let inspection = find(codes_file(&decimals(60)).path(), &new_job(label)).unwrap();
        assert_eq!(inspection.classes.len(), 60);
        assert_eq!(inspection.label_guess.is_some(), label.is_none());
    }
}

#[test]
fn every_arrow_string_type_is_text_and_namesakes_keep_their_types() {
    for label in ["1", "large", "view"] {
        let inspection = find(&test_file("codes.parquet"), &new_job(Some(label))).unwrap();
        assert_eq!(class_names(&inspection), ["1.10", "1.1", "2", "2.0"]);
        assert_eq!(inspection.columns[1].name, "x.1");
        assert_eq!(inspection.columns[1].role, Role::Number);
    }
}

#[test]
fn version_4_still_regresses_a_text_label() {
    let hints = DataHints {
        parser_version: Some(ParserVersion::V4),
        ..new_job(Some("code"))
    };
    let inspection = find(codes_file(&["1.10", "1.1", "2.5"]).path(), &hints).unwrap();
    assert_eq!(
        inspection.parse_settings,
        r#"{"first_line":2,"width":3,"targets":[2],"features":[[0,1]],"layout":{}}"#
    );
}

#[test]
fn amounts_stored_as_text_are_regressed_only_on_request() {
    let file = codes_file(&decimals(NUM_ROWS));
    for label in [Some("code"), None] {
        let error = find(file.path(), &new_job(label)).unwrap_err().to_string();
        assert!(error.contains("stores the label as text"), "{error}");
        let mut hints = new_job(label);
        hints.table.types = vec![("code".to_owned(), ColumnType::Number)];
        assert_eq!(
            find(file.path(), &hints).unwrap().objective,
            Objective::Regression
        );
        hints.table.types.clear();
        hints.objectives = vec![Objective::Regression];
        let inspection = find(file.path(), &hints).unwrap();
        assert_eq!(inspection.labels, [2]);
        assert!(
            inspection
                .warnings
                .concat()
                .contains("although the file stores text")
        );
    }
}

#[test]
fn text_features_are_categories_if_they_repeat_as_codes_do() {
    let role = |codes: &[String], version| {
        let hints = DataHints {
            parser_version: Some(version),
            ..new_job(Some("weight"))
        };
        find(codes_file(codes).path(), &hints).unwrap().columns[2].role
    };
    let ambiguous = [decimals(30), vec!["1.50".to_owned()]].concat();
    assert_eq!(role(&decimals(4), ParserVersion::V5), Role::Text);
    assert_eq!(role(&ambiguous, ParserVersion::V5), Role::Text);
    assert_eq!(role(&decimals(30), ParserVersion::V5), Role::Number);
    assert_eq!(role(&decimals(4), ParserVersion::V4), Role::Number);
}

#[test]
fn model_does_not_take_a_new_code_for_a_known_one() {
    let trained = codes_file(&["1.1", "7", "7.0"]);
    let new = codes_file(&["7.0", "1.10", "007"]);
    let open = |label| open_samples(trained.path().to_str().unwrap(), &new_job(Some(label)));
    let samples = open("weight");
    let mut rows = InferenceRows::open(new.path(), samples.preprocessing().unwrap(), &[]).unwrap();
    let mut features = Vec::new();
    while rows.read(&mut features).unwrap().is_some() {}
    assert_eq!(features[1..4], [0.0, 0.0, 1.0]);
    assert!(rows.notices().any(|notice| notice.contains("160 rows")));

    let samples = open("code");
    let classes = &samples.table_stats().classes;
    let mut rows =
        InferenceRows::open(new.path(), samples.preprocessing().unwrap(), classes).unwrap();
    rows.read(&mut features).unwrap();
    assert_eq!(rows.label().unwrap(), Some(2));
    rows.read(&mut features).unwrap();
    assert!(rows.label().is_err());
}

#[test]
fn folder_may_repeat_names_and_must_have_rows() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, num_rows: i64| {
        let column = |step: i64| Values::Integers((0..num_rows).map(|row| row % step).collect());
        let columns = [("x", column(7)), ("label", column(2)), ("x", column(5))];
        parquet::write(File::create(folder.path().join(name)).unwrap(), &columns).unwrap();
    };
    write("a.parquet", 0);
    for path in [folder.path(), &folder.path().join("a.parquet")] {
        let error = find(path, &latest_hints()).unwrap_err().to_string();
        assert!(error.contains("has columns, but no rows"), "{error}");
    }
    write("b.parquet", 20);
    write("c.parquet", 20);
    let inspection = find(folder.path(), &latest_hints()).unwrap();
    assert_eq!(inspection.count, 40);
    assert_eq!(inspection.columns[2].values, "0 to 4");
}
