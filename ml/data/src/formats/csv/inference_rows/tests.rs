//! Tests that rows read for inference match the training samples.

use super::*;
use crate::cache::Cache;
use crate::formats::csv::{FORMAT, ParserVersion};
use crate::{DataHints, DataSpec, Samples, digest_file, inspection};

const TREES: &str =
    "height,soil,species\n1.5,clay,oak\n,sand,fir\n3.25,,oak\n4,sand,fir\n2,sand,oak\n7,clay,fir\n";

/// Builds the samples of a job. If `pretrained` is set, the job fine-tunes a model that was trained
/// on those samples.
fn build_samples(
    text: &str,
    missing: MissingValues,
    pretrained: Option<&Samples>,
) -> Result<Samples, DataError> {
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("rows.csv");
    std::fs::write(&source, text).unwrap();
    let hints = DataHints {
        missing: Some(missing),
        standardize: true,
        parser_version: Some(ParserVersion::LATEST),
        ..DataHints::for_format(&FORMAT)
    };
    let mut inspection = inspection::find(&source, &hints)?;
    if let Some(pretrained) = pretrained {
        pretrained.preprocessing().unwrap().align_with_model(
            &pretrained.table_stats().classes,
            &source,
            &mut inspection,
        )?;
    }
    let spec = DataSpec {
        digest: digest_file(&source)?,
        source,
        format: &FORMAT,
        shape: vec![inspection.num_features as u32],
        objective: crate::Objective::Classification,
        num_classes: inspection.num_classes,
        scale: 3.0,
        holdout: 0.2,
        parse_settings: inspection.parse_settings,
    };
    Samples::open_in(&Cache::new(folder.path()), &spec)
}

fn all_rows(samples: &Samples) -> (Vec<f32>, Vec<u32>) {
    let mut features = Vec::new();
    let mut labels = Vec::new();
    for row in 0..samples.training().len() + samples.validation().len() {
        samples.read_row(row as u64, &mut features, &mut labels);
    }
    (features, labels)
}

fn read_for_inference(trained: &Samples, text: &str) -> Result<(Vec<f32>, Vec<u32>), DataError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let mut rows = InferenceRows::open(
        file.path(),
        trained.preprocessing().unwrap(),
        &trained.table_stats().classes,
    )?;
    let mut features = Vec::new();
    let mut labels = Vec::new();
    while let Some(row) = rows.read(&mut features)? {
        labels.extend(rows.label()?.filter(|_| row == Row::Read));
    }
    Ok((features, labels))
}

#[test]
fn rows_match_their_training_samples() {
    for missing in [
        MissingValues::Mean,
        MissingValues::Value(7.0),
        MissingValues::Drop,
    ] {
        let trained = build_samples(TREES, missing, None).unwrap();
        assert_eq!(
            read_for_inference(&trained, TREES).unwrap(),
            all_rows(&trained),
            "{missing:?}"
        );
    }
}

#[test]
fn single_row_is_read_in_any_dialect() {
    let trained = build_samples(TREES, MissingValues::Mean, None).unwrap();
    for text in [
        "1.5,clay",
        "1.5,clay,oak\n",
        "height,soil\n1.5,clay\n",
        "\u{feff}Soil;note;HEIGHT\r\nclay;a, b;1,5\r\n",
        "New trees\n\nspecies\tsoil\theight\n\tclay\t1.5\n",
        "{\"soil\": \"clay\", \"height\": 1.5}\n",
    ] {
        assert_eq!(
            read_for_inference(&trained, text).expect(text).0,
            all_rows(&trained).0[..3],
            "{text:?}"
        );
    }
}

#[test]
fn invalid_input_is_reported() {
    let trained = build_samples(TREES, MissingValues::Mean, None).unwrap();
    for (text, expected) in [
        ("width,soil\n1,clay\n2,sand\n", "is missing \"height\""),
        (
            "height,height,soil\n1,2,clay\n",
            "several columns are named \"height\"",
        ),
        ("1,2,3,4\n", "rows have 4 fields; expected 3"),
        ("height,soil\n1,clay\n2\n", ":3: 1 field, expected 2"),
        ("height,soil\n\"1,23,4\",clay\n", "expected a finite number"),
        ("height,soil\n1e300,clay\n", "expected a finite number"),
        (
            "height,soil,species\n1,clay,elm\n",
            ":2: the class is \"elm\"",
        ),
        ("", "empty"),
    ] {
        let error_text = read_for_inference(&trained, text)
            .expect_err(text)
            .to_string();
        assert!(error_text.contains(expected), "{error_text}");
    }
}

#[test]
fn fine_tuning_uses_the_preprocessing_of_the_saved_model() {
    let trained = build_samples(TREES, MissingValues::Mean, None).unwrap();
    let other = "height,soil,species\n40.5,sand,fir\n50,clay,oak\n60,sand,oak\n70,clay,fir\n";
    let fine_tuned = build_samples(other, MissingValues::Mean, Some(&trained)).unwrap();
    assert_eq!(
        all_rows(&fine_tuned),
        read_for_inference(&trained, other).unwrap()
    );
    let swapped = "soil,height,species\nsand,4.5,fir\nclay,5,oak\nsand,6,oak\n";
    let error_text = build_samples(swapped, MissingValues::Mean, Some(&trained))
        .unwrap_err()
        .to_string();
    assert!(
        error_text.contains("\"soil\" is in the position where"),
        "{error_text}"
    );
}

#[test]
fn other_columns_do_not_get_the_statistics_of_a_saved_model() {
    let trained = build_samples(TREES, MissingValues::Mean, None).unwrap();
    let other = TREES.replace("height", "age").replace("1.5", "90");
    let [fine_tuned, from_scratch] = [Some(&trained), None].map(|pretrained| {
        all_rows(&build_samples(&other, MissingValues::Mean, pretrained).unwrap())
    });
    assert_eq!(fine_tuned, from_scratch);
}

#[test]
fn row_count_is_exact_for_one_column_or_numeric_names() {
    let single_column = build_samples(
        "age,species\n1,oak\n,fir\n3,oak\n",
        MissingValues::Mean,
        None,
    )
    .unwrap();
    assert_eq!(
        read_for_inference(&single_column, "age\n1\n\"\"\n3\n")
            .unwrap()
            .0,
        all_rows(&single_column).0
    );
    let rows = "1.5,2.5,3.5,oak\n4.5,1.5,2.5,fir\n".repeat(6);
    let spectra = build_samples(
        &format!("400,500,600,species\n{rows}"),
        MissingValues::Mean,
        None,
    )
    .unwrap();
    assert_eq!(
        read_for_inference(&spectra, "600,400,500\n3.5,1.5,2.5\n")
            .unwrap()
            .0,
        all_rows(&spectra).0[..3]
    );
}

/// Returns `r` for each row that was read and `-` for each that was dropped, and the warnings.
fn row_outcomes(trained: &Samples, text: &str) -> (String, Vec<String>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let model = trained.preprocessing().unwrap();
    let classes = &trained.table_stats().classes;
    let mut rows = InferenceRows::open(file.path(), model, classes).expect(text);
    let mut outcomes = String::new();
    while let Some(row) = rows.read(&mut Vec::new()).expect(text) {
        outcomes.push(if row == Row::Read { 'r' } else { '-' });
    }
    (outcomes, rows.notices().collect())
}

#[test]
fn every_input_row_is_either_read_or_dropped() {
    let trained = build_samples(TREES, MissingValues::Mean, None).unwrap();
    for (text, expected, notice) in [
        ("3,\n3,clay\n4,sand\n", "rrr", "missing values filled in: 1"),
        (
            "3,,\n5,,\n4,sand,fir\n",
            "rrr",
            "missing values filled in: 2",
        ),
        (
            ",\n3,clay\n,\n",
            "-r-",
            "without any value get no prediction: 2",
        ),
        (
            "height,soil\n,\n3,clay\n,,,\n",
            "-r-",
            "without any value get no prediction: 2",
        ),
        (
            "height,soil\n3,clay\n\n4,sand\n\n",
            "rr",
            "blank lines are not counted as rows: 1",
        ),
        (
            "\"a\nb\",height,soil\nx,,clay\n",
            "r",
            "missing values filled in: 1",
        ),
        (
            "Trees,\n3,clay\n4,sand\n",
            "rr",
            "skipped line 1 as a title",
        ),
        ("3\n3,clay\n4,sand\n", "rr", "skipped line 1 as a title"),
        (
            "3,clay\nheight,soil\n4,sand\n",
            "r",
            "skipped line 1 as a title",
        ),
        (
            "{}\n{\"height\": 3}\n\n{\"height\": null}\n{\"soil\": \"clay\"}\n",
            "-r-r",
            "missing values filled in: 2",
        ),
    ] {
        let (outcomes, notices) = row_outcomes(&trained, text);
        assert_eq!(outcomes, expected, "{text:?}");
        assert!(
            notices.iter().any(|text| text.contains(notice)),
            "{text:?}: {notices:?}"
        );
    }
    assert_eq!(
        row_outcomes(&trained, "height,soil\n3,clay\n\n"),
        ("r".into(), vec![])
    );
}

#[test]
fn first_row_of_known_categories_is_not_a_header() {
    let rows = "red,large,oak\nblue,small,fir\nred,small,fir\nblue,large,oak\n".repeat(2);
    for header in ["", "colour,size,species\n"] {
        let trained = build_samples(&format!("{header}{rows}"), MissingValues::Mean, None).unwrap();
        assert_eq!(
            row_outcomes(&trained, "red,large\nblue,small\n"),
            ("rr".into(), vec![])
        );
    }
    let unnamed = build_samples(&rows, MissingValues::Mean, None).unwrap();
    let (outcomes, notices) = row_outcomes(&unnamed, "colour,size\nblue,small\n");
    assert_eq!(outcomes, "r");
    assert!(
        notices[1].contains("\"colour\", \"size\" are matched by position"),
        "{notices:?}"
    );
}

#[test]
fn possible_thousands_separators_are_rejected_or_reported() {
    let text = "age,income,label\n20,900,no\n30,8000,yes\n40,700,no\n50,9000,yes\n";
    let trained = build_samples(text, MissingValues::Mean, None).unwrap();
    for rows in ["30,5;8.000\n", "30;8.000\n40,5;900\n"] {
        let error = read_for_inference(&trained, &format!("age;income\n{rows}")).unwrap_err();
        assert!(error.to_string().contains("use one notation"), "{error}");
    }
    let (_, notices) = row_outcomes(&trained, "age;income\n30.5;8,000\n");
    assert_eq!(notices, ["',' is read as a thousands separator"]);
    for rows in ["30;8.000\n", "30;8,000\n"] {
        let (_, notices) = row_outcomes(&trained, &format!("age;income\n{rows}"));
        assert!(
            notices[0].contains("is read as a decimal fraction"),
            "{notices:?}"
        );
    }
    assert_eq!(
        row_outcomes(&trained, "age;income\n30,5;8.5\n"),
        ("r".into(), vec![])
    );
}

#[test]
fn boolean_categories_match_case_insensitively() {
    let text = "member,x,label\nTrue,1.5,a\nFalse,2.5,a\nTrue,3.5,b\nFalse,0.5,b\n";
    let trained = build_samples(text, MissingValues::Mean, None).unwrap();
    for text in ["x,member\n1.5,TRUE\n", "{\"x\": 1.5, \"member\": true}\n"] {
        assert_eq!(
            read_for_inference(&trained, text).unwrap().0,
            all_rows(&trained).0[..3]
        );
    }
}

#[test]
fn timestamps_give_the_same_features_as_small_numbers() {
    let table = |start: u32| {
        let rows = (0..60).map(|row| {
            format!(
                "{},{}\n",
                start + row * 7 % 60,
                ["a", "b"][row as usize % 2]
            )
        });
        format!("time,label\n,a\n{}", rows.collect::<String>())
    };
    let [small, large] = [0, 1_700_000_000]
        .map(|start| build_samples(&table(start), MissingValues::Mean, None).unwrap());
    for (small, large) in all_rows(&small).0.iter().zip(all_rows(&large).0) {
        // The stored mean is an f64 near 6e8, which is rounded to about 1e-7.
        assert!((small - large).abs() < 1e-6, "{small} != {large}");
    }
    let text = table(1_700_000_000);
    assert_eq!(read_for_inference(&large, &text).unwrap(), all_rows(&large));
    let fine_tuned = build_samples(&text, MissingValues::Mean, Some(&large)).unwrap();
    assert_eq!(all_rows(&fine_tuned), all_rows(&large));
}

#[test]
fn repeated_names_are_matched_in_their_order() {
    let text = "x,y,x,x\n1,5,2,oak\n2,6,4,fir\n3,5,7,oak\n9,8,1,fir\n5,9,3,oak\n2,1,8,fir\n";
    let trained = build_samples(text, MissingValues::Mean, None).unwrap();
    assert_eq!(
        read_for_inference(&trained, text).unwrap(),
        all_rows(&trained)
    );
    let first = all_rows(&trained).0[..3].to_vec();
    for text in [
        "y,x,x\n5,1,2\n",
        "x.1,y,x\n2,5,1\n",
        "x\tz\tx\ty\n1\t0\t2\t5\n",
    ] {
        assert_eq!(
            read_for_inference(&trained, text).unwrap().0,
            first,
            "{text}"
        );
    }
    for text in ["x,y\n1,5\n", "x,y,x,x,x\n1,5,2,3,4\n"] {
        assert!(read_for_inference(&trained, text).is_err(), "{text}");
    }
    let trees = build_samples(TREES, MissingValues::Mean, None).unwrap();
    let error = read_for_inference(&trees, "height,soil,height\n1,clay,2\n").unwrap_err();
    assert!(
        error.to_string().contains("several columns are named"),
        "{error}"
    );
}
