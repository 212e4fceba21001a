//! Tests for regression and unsupervised tables, from inspection to inference.

use super::*;
use crate::cache::Cache;
use crate::{DataSpec, Row, Samples, digest_file};

pub(super) fn allowing(objectives: &[Objective]) -> DataHints {
    DataHints {
        objectives: objectives.to_vec(),
        ..latest_hints()
    }
}

/// The hints of `muster init`.
pub(super) fn detecting() -> DataHints {
    DataHints {
        prefers_regression: true,
        detects_series: true,
        ..allowing(&[Objective::Classification, Objective::Regression])
    }
}

pub(super) fn strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Converts a table to samples, with a fifth of them held out.
pub(super) fn convert(text: &str, hints: &DataHints) -> Result<Samples, String> {
    convert_with_shape(text, hints, None)
}

pub(super) fn convert_with_shape(
    text: &str,
    hints: &DataHints,
    shape: Option<Vec<u32>>,
) -> Result<Samples, String> {
    let inspection = inspect_bytes("rows.csv", text.as_bytes(), hints)?;
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("rows.csv");
    std::fs::write(&source, text).unwrap();
    let spec = DataSpec {
        digest: digest_file(&source).unwrap(),
        source,
        format: &FORMAT,
        shape: shape.unwrap_or_else(|| vec![inspection.num_features as u32]),
        objective: inspection.objective,
        num_classes: inspection.num_classes,
        scale: 1.0,
        holdout: 0.2,
        parse_settings: inspection.parse_settings,
    };
    Samples::open_in(&Cache::new(folder.path()), &spec).map_err(|error| error.to_string())
}

/// The features and the targets of a sample.
pub(super) type Sample = (Vec<f32>, Option<Vec<f32>>);

pub(super) fn sample(samples: &Samples, row: u64) -> Sample {
    let mut features = Vec::new();
    let mut label = Vec::new();
    samples.read_row(row, &mut features, &mut label);
    (
        features,
        Some(label.into_iter().map(f32::from_bits).collect()),
    )
}

/// Reads new data for a model. A row without features is `None`.
pub(super) fn read_new(trained: &Samples, text: &str) -> Result<Vec<Option<Sample>>, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let preprocessing = trained.preprocessing().unwrap();
    assert!(preprocessing.is_valid());
    let read = || -> Result<_, crate::DataError> {
        let mut reader = open_samples(file.path(), preprocessing, &[])?;
        let mut rows = Vec::new();
        loop {
            let mut features = Vec::new();
            let mut label = Vec::new();
            rows.push(match reader.read(&mut features)? {
                None => return Ok(rows),
                Some(Row::Dropped) => None,
                Some(Row::Read) => {
                    let has_label = reader.read_label(&mut label)?;
                    let targets = label.into_iter().map(f32::from_bits).collect();
                    Some((features, has_label.then_some(targets)))
                }
            });
        }
    };
    read().map_err(|error| error.to_string())
}

#[track_caller]
pub(super) fn assert_rejected(text: &str, hints: &DataHints, expected: &str) {
    let problem = convert(text, hints).expect_err(expected);
    assert!(problem.contains(expected), "{problem}");
}

#[test]
fn objective_follows_the_label_column() {
    use Objective::{Classification, Regression};
    let amount = |row: usize| 25 + row * 37 % 300;
    for (text, expected) in [
        (clean_table(), (Classification, 2)),
        (
            table("rooms,area,worth", |row| {
                format!("{},{},{row}.5", row % 3, amount(row))
            }),
            (Regression, 2),
        ),
        (
            table("target,flag", |row| {
                format!("{},{}", amount(row / 2), row % 2)
            }),
            (Regression, 0),
        ),
        (
            table("sex,charges,age", |row| {
                format!("{},{}.5,{}", ["f", "m"][row % 2], amount(row), 20 + row)
            }),
            (Regression, 1),
        ),
        (
            table("variety,width", |row| {
                format!("{},{row}.5", ["a", "b", "c"][row % 3])
            }),
            (Classification, 0),
        ),
    ] {
        let inspection = inspect_with(&text, &detecting());
        assert_eq!(
            (inspection.objective, inspection.labels[0]),
            expected,
            "{text}"
        );
    }
    let one_species = table("width,length,kind", |row| {
        format!("{row}.5,{}.5,oak", amount(row))
    });
    assert_rejected(
        &one_species,
        &detecting(),
        "select the label column with data.label",
    );
}

#[test]
fn existing_jobs_keep_their_classes_unless_the_values_rarely_repeat() {
    let with_rows_per_value = |count: usize| {
        let rows = (0..30 * count).map(|row| format!("{row}.5,{}\n", 100 + row % 30 * 7));
        rows.collect::<String>()
    };
    for (version, count, expected) in [
        (None, 2, Objective::Regression),
        (None, 5, Objective::Classification),
        (Some(ParserVersion::V1), 1, Objective::Classification),
        (Some(ParserVersion::V2), 2, Objective::Classification),
    ] {
        let old = DataHints {
            parser_version: version,
            label: Some(Label::Last),
            ..hints()
        };
        let new = DataHints {
            objectives: vec![Objective::Classification, Objective::Regression],
            ..old.clone()
        };
        let text = with_rows_per_value(count);
        let inspection = inspect_with(&text, &new);
        match expected {
            Objective::Regression => assert!(inspection.replaces_classification),
            _ => assert_eq!(inspection, inspect_with(&text, &old)),
        }
    }
}

/// Returns a table whose first column has the codes 0 to 24 without 9.
fn codes(name: &str, rows_per_code: usize) -> String {
    let codes = (0..25).filter(|code| *code != 9).cycle();
    let rows = (0..24 * rows_per_code).zip(codes);
    let rows = rows.map(|(row, code)| format!("{code},{}.5,{}.25\n", row % 7, row % 11));
    format!("{name},a,b\n{}", rows.collect::<String>())
}

#[test]
fn codes_with_a_gap_are_classes_by_name_or_get_a_warning() {
    use Objective::{Classification, Regression, Unsupervised};
    for (name, rows_per_code, objective, warns) in [
        ("label", 10, Classification, false),
        ("Class", 10, Classification, false),
        ("label", 3, Regression, false),
        ("target", 10, Regression, true),
        ("target", 3, Regression, false),
    ] {
        let inspection = inspect_with(&codes(name, rows_per_code), &detecting());
        let has_warning = (inspection.warnings.iter())
            .any(|text| text.contains("data.objective") && text.contains("--objective"));
        assert_eq!(
            (inspection.objective, inspection.labels[0], has_warning),
            (objective, 0, warns),
            "{name}, {rows_per_code}"
        );
    }
    let either = allowing(&[Classification, Unsupervised]);
    assert_eq!(inspect_with(&codes("label", 10), &either).num_classes, 24);
}

#[test]
fn first_column_of_quantities_yields_to_a_named_target() {
    let rows = (0..300).map(|row| {
        format!(
            "{},{}.5,{}\n",
            20 + row % 30,
            row % 7,
            25 + row * 7 % 322 + row / 46
        )
    });
    let text = format!("x1,x2,target\n{}", rows.collect::<String>());
    assert_eq!(inspect(&text).labels, [0]);
    let handwritten = DataHints {
        objectives: vec![Objective::Classification, Objective::Regression],
        ..hints()
    };
    for hints in [handwritten, detecting()] {
        let inspection = inspect_with(&text, &hints);
        assert_eq!(
            (inspection.objective, inspection.labels),
            (Objective::Regression, vec![2])
        );
    }
}

#[test]
fn classes_with_a_suggestive_name_do_not_yield_to_a_named_target() {
    let text = table("age,churn,salary,tenure", |row| {
        format!(
            "{},{},{}.5,{}.25",
            20 + row * 7 % 45,
            row % 2,
            900 + row * 37 % 300,
            row % 13
        )
    });
    let inspection = inspect_with(&text, &detecting());
    assert_eq!(
        (inspection.objective, inspection.labels),
        (Objective::Classification, vec![1])
    );
}

#[test]
fn explicit_label_is_classified_if_the_alternative_is_unsupervised() {
    let labelled = |label| DataHints {
        label: Some(label),
        ..allowing(&[Objective::Classification, Objective::Unsupervised])
    };
    let text = codes("sign", 10);
    assert_eq!(inspect_with(&text, &labelled(Label::First)).num_classes, 24);
    assert_rejected(
        &text,
        &labelled(Label::Last),
        "distinct decimals rather than classes",
    );
}

#[test]
fn targets_keep_their_order_and_units_in_training_and_inference() {
    let text = table("pulse,age,weight", |row| {
        format!("{},{row},{}.5", 60 + row % 7, row * 2)
    });
    let hints = DataHints {
        targets: strings(&["weight", "pulse"]),
        standardize: true,
        ..detecting()
    };
    let samples = convert(&text, &hints).unwrap();
    assert_eq!(samples.table_stats().targets, ["weight", "pulse"]);
    let (features, targets) = sample(&samples, 3);
    assert_eq!(targets, Some(vec![6.5, 63.0]));
    for (new, targets) in [
        ("weight;age;pulse\n6,5;3;63\n", &targets),
        ("63,3,6.5\n", &targets),
        ("pulse,age,weight\n,3,6.5\n", &None),
        ("age\n3\n", &None),
        ("3\n", &None),
    ] {
        let expected = vec![Some((features.clone(), targets.clone()))];
        assert_eq!(read_new(&samples, new), Ok(expected), "{new}");
    }
    let problem = read_new(&samples, "pulse,age,weight\n63,3,heavy\n").unwrap_err();
    assert!(
        problem.contains(":2: the target \"weight\" is \"heavy\""),
        "{problem}"
    );
}

#[test]
fn unusable_targets_are_rejected_with_advice() {
    let with_target = |target: &dyn Fn(usize) -> String| {
        table("x,z,y", |row| {
            format!("{}.5,{}.25,{}", row % 7, row % 11, target(row))
        })
    };
    let with_cell = |text: &str| {
        with_target(&|row| {
            if row == 3 {
                text.to_owned()
            } else {
                format!("{row}.5")
            }
        })
    };
    let labelled = DataHints {
        label: Some(Label::Last),
        ..allowing(&[Objective::Regression])
    };
    for (text, expected) in [
        (
            with_target(&|row| ["a", "b"][row % 2].to_owned()),
            "rows.csv:2: the target \"y\" is \"a\", expected a finite number; select another",
        ),
        (
            with_cell("inf"),
            "rows.csv:5: the target \"y\" is \"inf\", expected a finite number; fix",
        ),
        (
            with_cell("1e39"),
            "the target \"y\" reaches 1e39, which exceeds the range of 32-bit",
        ),
        (
            with_cell(""),
            "rows.csv:5: the target \"y\" is missing; fill it in, or set data.unlabelled",
        ),
        (
            with_target(&|_| "7".to_owned()),
            "the target \"y\" is 7 in all rows",
        ),
    ] {
        assert_rejected(&text, &labelled, expected);
    }
    let tiny_differences = with_target(&|row| format!("1.{row:012}"));
    let rounding = DataHints {
        parser_version: Some(ParserVersion::V2),
        ..labelled.clone()
    };
    assert_rejected(
        &tiny_differences,
        &rounding,
        "is 1 in all training rows as a 32-bit",
    );
    assert!(convert(&tiny_differences, &labelled).is_ok());
    let holdout = crate::holdout::Holdout::new(60, 0.2);
    let text = with_target(&|row| u8::from(holdout.is_held_out(row as u64)).to_string());
    assert_rejected(
        &text,
        &labelled,
        "the target \"y\" is 0 in all training rows",
    );
    let dropping = DataHints {
        missing: Some(MissingValues::Drop),
        ..labelled
    };
    assert_eq!(inspect_with(&with_cell(""), &dropping).num_dropped, 1);
    for (targets, columns, expected) in [
        (["y", "3"], vec![], "data.targets lists \"y\" twice"),
        (
            ["y", "z"],
            vec!["x", "z"],
            "\"z\" is in both data.columns and data.targets",
        ),
        (
            ["y", "w"],
            vec![],
            "data.targets refers to column \"w\", which does not exist",
        ),
    ] {
        let hints = DataHints {
            targets: strings(&targets),
            columns: strings(&columns),
            ..detecting()
        };
        assert_rejected(&with_cell("1"), &hints, expected);
    }
}

#[test]
fn unsupervised_table_leaves_out_its_label_and_identifiers() {
    let text = table("width,CustomerID,species,name,length", |row| {
        format!(
            "{}.5,{},{},person {row},{}",
            row % 17,
            100 + row * 3,
            row % 3,
            row % 13
        )
    });
    let hints = allowing(&[Objective::Unsupervised]);
    let inspection = inspect_with(&text, &hints);
    assert!(inspection.summary.contains("ignoring \"species\" (label)"));
    assert_warns(&inspection, "left out the identifiers in \"CustomerID\"");
    assert_warns(&inspection, "left out \"name\" as");
    let samples = convert(&text, &hints).unwrap();
    let expected = (vec![2.5, 2.0], Some(Vec::new()));
    assert_eq!(sample(&samples, 2), expected);
    for new in [
        "length,width\n2,2.5\n",
        "2.5,2\n",
        "2.5,7,x,2\n",
        "2.5,7,1,x,2\n",
    ] {
        assert_eq!(
            read_new(&samples, new),
            Ok(vec![Some(expected.clone())]),
            "{new}"
        );
    }
}

#[test]
fn label_of_a_pixel_table_is_the_column_that_is_not_a_pixel() {
    let pixels = |row: usize| {
        let pixels = (0..64).map(|pixel| ((row + pixel) / 3 % 2).to_string());
        pixels.collect::<Vec<_>>().join(",")
    };
    let either = DataHints {
        prefers_regression: true,
        ..allowing(&[Objective::Classification, Objective::Unsupervised])
    };
    for (text, labels) in [
        (
            table("", |row| format!("{},{}", pixels(row), row % 10)),
            vec![64],
        ),
        (
            table("", |row| format!("{},{}", row % 10, pixels(row))),
            vec![0],
        ),
        (table("", pixels), vec![]),
    ] {
        let inspection = inspect_with(&text, &allowing(&[Objective::Unsupervised]));
        assert_eq!((inspection.num_features, &inspection.labels), (64, &labels));
        let inspection = inspect_with(&text, &either);
        assert_eq!(
            inspection.objective == Objective::Classification,
            !labels.is_empty()
        );
        assert_eq!(inspection.labels, labels);
    }
}

#[test]
fn preprocessing_of_a_version_1_card_is_read_and_written_unchanged() {
    let json = r#"{"columns":[{"name":"a","place":0,"texts":[]}],"label":{"name":"b","place":1,"texts":[]},"width":2,"scale":1.0,"missing":null,"means":[],"deviations":[]}"#;
    let preprocessing: Preprocessing = serde_json::from_str(json).unwrap();
    assert!(preprocessing.is_valid());
    assert_eq!(serde_json::to_string(&preprocessing).unwrap(), json);
}
