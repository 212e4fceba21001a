//! Tests that rows read for inference match the training samples.

use super::*;
use crate::cache::Cache;
use crate::formats::csv::FORMAT;
use crate::{DataHints, DataSpec, Samples, digest_file, look};

const TREES: &str =
    "height,soil,species\n1.5,clay,oak\n,sand,fir\n3.25,,oak\n4,sand,fir\n2,sand,oak\n7,clay,fir\n";

/// Builds the samples of a job. If `pretrained` is set, the job fine-tunes a model that was trained
/// on those samples.
fn build_samples(
    text: &str,
    missing: Fill,
    pretrained: Option<&Samples>,
) -> Result<Samples, DataError> {
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("rows.csv");
    std::fs::write(&source, text).unwrap();
    let hints = DataHints {
        missing: Some(missing),
        standardize: true,
        ..DataHints::for_format(&FORMAT)
    };
    let mut found = look::find(&source, &hints)?;
    if let Some(pretrained) = pretrained {
        pretrained.preprocessing().unwrap().align_with_model(
            &pretrained.table_stats().classes,
            &source,
            &mut found,
        )?;
    }
    let spec = DataSpec {
        digest: digest_file(&source)?,
        source,
        format: &FORMAT,
        shape: vec![found.num_features as u32],
        num_classes: found.num_classes,
        scale: 3.0,
        holdout: 0.2,
        reading: found.reading,
    };
    Samples::open_in(&Cache::new(folder.path()), &spec)
}

fn all_rows(samples: &Samples) -> (Vec<f32>, Vec<u32>) {
    let (mut features, mut labels) = (Vec::new(), Vec::new());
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
    let (mut features, mut labels) = (Vec::new(), Vec::new());
    while let Some(row) = rows.read(&mut features)? {
        labels.extend(rows.label()?.filter(|_| row == Row::Read));
    }
    Ok((features, labels))
}

#[test]
fn rows_match_their_training_samples() {
    for missing in [Fill::Mean, Fill::Value(7.0), Fill::Drop] {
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
    let trained = build_samples(TREES, Fill::Mean, None).unwrap();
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
    let trained = build_samples(TREES, Fill::Mean, None).unwrap();
    for (text, expected) in [
        ("width,soil\n1,clay\n2,sand\n", "is missing \"height\""),
        (
            "height,height,soil\n1,2,clay\n",
            "several columns are named \"height\"",
        ),
        ("1,2,3,4\n", "rows have 4 fields; expected 3"),
        ("height,soil\n1,clay\n2\n", ":3: 1 field, expected 2"),
        ("height,soil\n1,peat\n", ":2: \"soil\" is \"peat\""),
        ("height,soil\n\"1,234\",clay\n", "expected a finite number"),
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
    let trained = build_samples(TREES, Fill::Mean, None).unwrap();
    let other = "height,soil,species\n40.5,sand,fir\n50,clay,oak\n60,sand,oak\n70,clay,fir\n";
    let fine_tuned = build_samples(other, Fill::Mean, Some(&trained)).unwrap();
    assert_eq!(
        all_rows(&fine_tuned),
        read_for_inference(&trained, other).unwrap()
    );
    let swapped = "soil,height,species\nsand,4.5,fir\nclay,5,oak\nsand,6,oak\n";
    let error_text = build_samples(swapped, Fill::Mean, Some(&trained))
        .unwrap_err()
        .to_string();
    assert!(
        error_text.contains("\"soil\" is in the position where"),
        "{error_text}"
    );
}

#[test]
fn other_columns_do_not_get_the_statistics_of_a_saved_model() {
    let (trained, other) = (
        build_samples(TREES, Fill::Mean, None).unwrap(),
        TREES.replace("height", "age").replace("1.5", "90"),
    );
    let [fine_tuned, from_scratch] = [Some(&trained), None]
        .map(|pretrained| all_rows(&build_samples(&other, Fill::Mean, pretrained).unwrap()));
    assert_eq!(fine_tuned, from_scratch);
}

#[test]
fn row_count_is_exact_for_one_column_or_numeric_names() {
    let single_column =
        build_samples("age,species\n1,oak\n,fir\n3,oak\n", Fill::Mean, None).unwrap();
    assert_eq!(
        read_for_inference(&single_column, "age\n1\n\"\"\n3\n")
            .unwrap()
            .0,
        all_rows(&single_column).0
    );
    let rows = "1.5,2.5,3.5,oak\n4.5,1.5,2.5,fir\n".repeat(6);
    let spectra = build_samples(&format!("400,500,600,species\n{rows}"), Fill::Mean, None).unwrap();
    assert_eq!(
        read_for_inference(&spectra, "600,400,500\n3.5,1.5,2.5\n")
            .unwrap()
            .0,
        all_rows(&spectra).0[..3]
    );
}
