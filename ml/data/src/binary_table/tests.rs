//! Reads tables that pandas and other libraries wrote, with `ml/tables/testdata/generate.py`.

mod declared;
mod text;

use super::*;
use crate::formats::csv::{self, MissingValues, ParserVersion};
use crate::inspection::{find, format_of};
use crate::{DataHints, DataSpec, Samples, digest_file};

fn test_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tables/testdata")
        .join(name)
}

/// Returns a file's CSV text and warnings.
fn convert(path: &Path) -> Result<(String, Vec<String>), DataError> {
    let folder = tempfile::tempdir().expect("a folder");
    let table = BinaryTable::detect(path).expect("a binary table");
    let to_error = |error| DataError::io(path, error);
    let entry = Cache::new(folder.path()).get("table", to_error, |file| {
        table.write_entry(path.into(), file, &to_error)
    })?;
    let Converted { text, declarations } = read_entry(entry).expect("intact");
    Ok((
        io::read_to_string(text).expect("UTF-8"),
        declarations.warnings,
    ))
}

fn latest_hints() -> DataHints {
    DataHints {
        missing: Some(MissingValues::Mean),
        parser_version: Some(ParserVersion::LATEST),
        ..DataHints::for_format(&csv::FORMAT)
    }
}

fn open_samples(name: &str, hints: &DataHints) -> Samples {
    let source = test_file(name);
    assert_eq!(format_of(&source, None).expect(name), &csv::FORMAT);
    let inspection = find(&source, hints).expect(name);
    let spec = DataSpec {
        digest: digest_file(&source).expect(name),
        source,
        format: &csv::FORMAT,
        shape: vec![inspection.num_features as u32],
        objective: inspection.objective,
        num_classes: inspection.num_classes,
        scale: 1.0,
        holdout: 0.2,
        parse_settings: inspection.parse_settings,
    };
    let folder = tempfile::tempdir().expect("a folder");
    Samples::open_in(&Cache::new(folder.path()), &spec).expect(name)
}

fn training_samples(name: &str, hints: &DataHints) -> (Vec<f32>, Vec<u32>) {
    let samples = open_samples(name, hints);
    let mut features = Vec::new();
    let mut labels = Vec::new();
    for row in samples.training() {
        samples.read_row(*row, &mut features, &mut labels);
    }
    (features, labels)
}

#[test]
fn one_table_gives_the_same_samples_in_every_format() {
    let expected = training_samples("trees.csv", &latest_hints());
    assert_eq!(expected.1.len(), 32);
    for name in [
        "trees-snappy.parquet",
        "trees-zstd.parquet",
        "trees-lz4.parquet",
        "trees.xlsx",
        "trees.xls",
        "trees.ods",
    ] {
        for version in [ParserVersion::V3, ParserVersion::V4, ParserVersion::V5] {
            let hints = DataHints {
                parser_version: Some(version),
                ..latest_hints()
            };
            assert_eq!(training_samples(name, &hints), expected, "{name}");
        }
    }
}

#[test]
fn parquet_types_become_text_and_nested_columns_are_skipped() {
    let (text, warnings) = convert(&test_file("types.parquet")).expect("valid");
    assert_eq!(
        Vec::from_iter(text.lines().skip(1)),
        [
            r#"0.1,18446744073709551615,True,-0.05,1969-12-31,2024-02-29 08:30:00.000500000,23:59:01,"a ""b""""#,
            ",0,,1234.50,,2024-03-01,,"
        ]
    );
    assert!(
        warnings[0].contains("binary data: \"tags\";"),
        "{warnings:?}"
    );
}

#[test]
fn workbook_gives_its_first_visible_table_and_the_results_of_formulas() {
    let (text, warnings) = convert(&test_file("sheets.xlsx")).expect("valid");
    assert_eq!(
        text,
        "\n\"day\",clock,flag\n1850-01-02,08:30:00,True\n2024-02-29 13:00:01,,#N/A\n"
    );
    assert!(
        warnings[0].contains("only \"table\" is read"),
        "{warnings:?}"
    );
    let formula = convert(&test_file("formula.xlsx")).expect("valid");
    assert_eq!(formula, ("6\n".to_owned(), Vec::new()));
}

#[test]
fn unusable_tables_are_explained() {
    for (name, expected) in [
        ("brotli.parquet", "BROTLI compression is not supported"),
        ("huge.parquet", "expands to more than 256 MiB"),
        ("huge.xlsx", "expands to more than 256 MiB"),
        (
            "uncomputed.xlsx",
            "row 2, column 2 of \"table\" has no stored result",
        ),
    ] {
        let error = convert(&test_file(name)).expect_err(name).to_string();
        assert!(error.contains(expected), "{error}");
    }
    let as_text = DataHints::for_format(&crate::formats::text::FORMAT);
    let error = find(&test_file("trees.xlsx"), &as_text).expect_err("a table");
    assert!(error.to_string().contains("this is a table"), "{error}");
}

#[test]
fn corrupt_bytes_give_an_error_or_a_table() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    for name in [
        "trees-snappy.parquet",
        "trees-zstd.parquet",
        "trees-lz4.parquet",
        "trees.xlsx",
    ] {
        let original = std::fs::read(test_file(name)).expect("readable");
        let intact = convert(&test_file(name)).expect("valid");
        let mut num_rejected = 0;
        for index in (5..original.len() / 2).step_by(97) {
            let mut bytes = original.clone();
            bytes[index] ^= 0x41;
            std::fs::write(file.path(), bytes).expect("writable");
            match convert(file.path()) {
                // Only a workbook always has checksums.
                Ok(table) => assert!(table == intact || name.ends_with("parquet"), "{index}"),
                Err(DataError::Unsuitable { .. }) => num_rejected += 1,
                Err(error) => panic!("{name}: {error}"),
            }
        }
        assert!(num_rejected > 0, "{name}");
    }
}
