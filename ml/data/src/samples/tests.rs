//! Tests for reading samples, splitting them, and reporting invalid rows.

use std::fs;
use std::path::Path;

use super::*;
use crate::digest::digest_file;
use crate::formats::{csv, text, tokens};

struct Fixture {
    folder: tempfile::TempDir,
    cache: Cache,
    spec: DataSpec,
}

/// Creates a file with the given name and contents, and a spec with two features and three classes.
fn fixture(name: &str, bytes: &[u8]) -> Fixture {
    let folder = tempfile::tempdir().expect("a folder");
    let source = folder.path().join(name);
    fs::write(&source, bytes).expect("writable");
    let digest = digest_file(&source).expect("readable");
    let spec = DataSpec {
        source,
        format: &csv::FORMAT,
        shape: vec![1, 2],
        objective: crate::Objective::Classification,
        num_classes: 3,
        scale: 4.0,
        holdout: 0.25,
        digest,
        parse_settings: String::new(),
    };
    let cache = Cache::new(&folder.path().join("cache"));
    Fixture {
        folder,
        cache,
        spec,
    }
}

impl Fixture {
    fn open(&self) -> Result<Samples, DataError> {
        Samples::open_in(&self.cache, &self.spec)
    }

    /// Returns all rows in file order.
    fn rows(&self) -> Vec<(Vec<f32>, u32)> {
        let samples = self.open().expect("good rows");
        let mut rows: Vec<u64> = [samples.training(), samples.validation()].concat();
        rows.sort_unstable();
        let row = |row| {
            let mut features = Vec::new();
            let mut classes = Vec::new();
            samples.read_row(row, &mut features, &mut classes);
            (features, classes[0])
        };
        rows.into_iter().map(row).collect()
    }

    fn error_text(&self) -> String {
        let text = self.open().expect_err("bad data").to_string();
        text.replace(&format!("{}/", self.folder.path().display()), "")
    }
}

fn error_text(bytes: &[u8]) -> String {
    fixture("rows.csv", bytes).error_text()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(text.as_bytes()).expect("memory");
    encoder.finish().expect("memory")
}

fn rows(count: u32) -> String {
    (0..count)
        .map(|i| format!("{i},{},{}\n", i * 2, i % 3))
        .collect()
}

#[test]
fn every_row_is_read_once_scaled_and_in_order() {
    let fixture = fixture("rows.csv", rows(12).as_bytes());
    let samples = fixture.open().expect("good rows");
    assert_eq!(
        (samples.training().len(), samples.validation().len()),
        (9, 3)
    );
    let expected = (0..12_u32).map(|row| (vec![row as f32 / 4.0, row as f32 / 2.0], row % 3));
    assert_eq!(fixture.rows(), expected.collect::<Vec<_>>());
}

#[test]
fn gzip_is_detected_regardless_of_file_name() {
    let plain = fixture("rows.csv.gz", rows(12).as_bytes());
    let compressed = fixture("rows.csv", &gzip(&rows(12)));
    assert_eq!(plain.rows(), compressed.rows());
}

#[test]
fn spaces_blank_lines_and_a_missing_last_newline_are_accepted() {
    let fixture = fixture("rows.csv", b"1, 2 ,0\r\n\r\n-3,4e0,1\n,,\n 5,6,2.0");
    let expected = vec![
        (vec![0.25, 0.5], 0),
        (vec![-0.75, 1.0], 1),
        (vec![1.25, 1.5], 2),
    ];
    assert_eq!(fixture.rows(), expected);
}

#[test]
fn invalid_rows_are_reported_with_file_and_line() {
    let hint =
        "fill it in, or set data.missing to \"mean\", a number, or \"drop\" to skip such rows";
    let cases: [(&[u8], String); 8] = [
        (
            b"1,2,0\n1,2\n",
            "rows.csv:2: 2 fields, expected 2 features and a label; fix the row or data.shape"
                .to_owned(),
        ),
        (
            b"1,2,0\n\n\n1,2,0,5\n",
            "rows.csv:4: 4 fields, expected 2 features and a label; fix the row or data.shape"
                .to_owned(),
        ),
        (
            b"1,2,0\n1,x,0\n",
            "rows.csv:2: field 2 is \"x\", expected a finite number".to_owned(),
        ),
        (
            b"1,2,0\nnan,2,0\n",
            format!("rows.csv:2: field 1 is \"nan\"; {hint}"),
        ),
        (
            b"1,2,0\n1,1e300,0\n",
            "rows.csv:2: field 2 is \"1e300\", expected a finite number".to_owned(),
        ),
        (
            b"1,2,0\n1,,0\n",
            format!("rows.csv:2: field 2 is empty; {hint}"),
        ),
        (
            b"1,2,0\n1,2,3\n",
            "rows.csv:2: the label is \"3\", expected an integer from 0 to 2".to_owned(),
        ),
        (
            b"1,2,0\n1,2,-1\n",
            "rows.csv:2: the label is \"-1\", expected an integer from 0 to 2".to_owned(),
        ),
    ];
    for (bytes, expected) in cases {
        assert_eq!(error_text(bytes), expected);
    }
    let long = [&b"1,2,0\n1,\x1b[2J\xc3\xa9"[..], &[b'y'; 100], b",0\n"].concat();
    let text = error_text(&long);
    assert!(
        text.starts_with("rows.csv:2: field 2 is \"\\u{1b}[2J\u{e9}yyy"),
        "{text}"
    );
    assert!(
        text.contains("y\"..., expected") && text.len() < 120,
        "{text}"
    );
}

#[test]
fn parse_settings_determine_the_samples() {
    let mut fixture = fixture(
        "rows.csv",
        "Trees of 2024\nhigh;kind;wide;what\n1,5;a;7;oak\n?;b;8;ash\n3,5;a;9;oak\n".as_bytes(),
    );
    let parse_settings = r#"{"separator":";","decimal_comma":true,"first_line":3,"width":4,"features":[[0,1]],
        "texts":{"1":["a","b"]},"classes":["oak","ash"],"missing":{"value":8.0}}"#;
    parse_settings.clone_into(&mut fixture.spec.parse_settings);
    fixture.spec.shape = vec![3];
    let expected = [
        (vec![0.375, 1.0, 0.0], 0),
        (vec![2.0, 0.0, 1.0], 1),
        (vec![0.875, 1.0, 0.0], 0),
    ];
    assert_eq!(fixture.rows(), expected);
    assert_eq!(
        fixture.open().expect("good rows").table_stats().classes,
        ["oak", "ash"]
    );
    fixture.spec.parse_settings = parse_settings.replace("{\"value\":8.0}", "\"drop\"");
    assert_eq!(fixture.rows(), [expected[0].clone(), expected[2].clone()]);
    fixture.spec.parse_settings = parse_settings.replace("\"width\":4", "\"width\":4,\"label\":4");
    assert!(
        fixture
            .error_text()
            .contains("data.reading puts the label in field 5, but rows have 4"),
        "{}",
        fixture.error_text()
    );
}

#[test]
fn filling_and_scaling_use_only_training_statistics() {
    let text: String = (0..40)
        .map(|row| match row % 4 {
            3 => format!(",{row},{}\n", row % 3),
            _ => format!("{},{row},{}\n", row * 10, row % 3),
        })
        .collect();
    let mut fixture = fixture("rows.csv", text.as_bytes());
    fixture.spec.parse_settings = r#"{"missing":"mean","standardize":true}"#.to_owned();
    let samples = fixture.open().expect("good rows");
    let mut training = Vec::new();
    let mut classes = Vec::new();
    for &row in samples.training() {
        samples.read_row(row, &mut training, &mut classes);
    }
    for feature in 0..2 {
        let values = training
            .iter()
            .skip(feature)
            .step_by(2)
            .map(|value| f64::from(*value));
        let count = samples.training().len() as f64;
        let mean = values.clone().sum::<f64>() / count;
        let variance = values.map(|value| (value - mean).powi(2)).sum::<f64>() / count;
        // Values are rounded to f32 when they are written.
        assert!(
            mean.abs() < 1e-6 && (variance - 1.0).abs() < 1e-6,
            "{mean} {variance}"
        );
    }
    let table_stats = samples.table_stats();
    // Compute the expected mean from the training rows whose first field is not empty.
    let present: Vec<f64> = samples
        .training()
        .iter()
        .filter(|row| *row % 4 != 3)
        .map(|row| *row as f64 * 10.0 / 4.0)
        .collect();
    assert!(
        (table_stats.means[0] - present.iter().sum::<f64>() / present.len() as f64).abs() < 1e-9
    );
    let mut filled = Vec::new();
    let mut classes = Vec::new();
    samples.read_row(3, &mut filled, &mut classes);
    assert_eq!(
        filled[0], 0.0,
        "a value filled with the mean standardizes to 0"
    );
}

#[test]
fn corrupt_and_missing_files_are_reported_by_name() {
    let compressed = gzip(&rows(500));
    assert_eq!(
        error_text(&compressed[..compressed.len() / 2]),
        "could not read data file rows.csv"
    );
    let text = digest_file(Path::new("/nowhere/rows.csv"))
        .expect_err("missing")
        .to_string();
    assert_eq!(text, "could not read data file /nowhere/rows.csv");
    let error = digest_file(Path::new("/nowhere/my\u{a0}rows.csv")).expect_err("missing");
    assert!(error.to_string().ends_with("invisible character U+00A0"));
}

#[test]
fn changed_file_is_rejected_unless_its_samples_are_cached() {
    let fixture = fixture("rows.csv", rows(12).as_bytes());
    fs::write(&fixture.spec.source, rows(13)).expect("writable");
    let error = fixture.open().expect_err("a changed file");
    let DataError::WrongDigest {
        expected, found, ..
    } = error
    else {
        panic!("{error}")
    };
    assert_eq!(expected, fixture.spec.digest);
    assert_eq!(found, digest_file(&fixture.spec.source).expect("readable"));
    // Cached samples of the original file remain usable.
    fs::write(&fixture.spec.source, rows(12)).expect("writable");
    let expected_rows = fixture.rows();
    fs::remove_file(&fixture.spec.source).expect("the file exists");
    assert_eq!(fixture.rows(), expected_rows);
}

#[test]
fn corrupt_cache_entries_are_rebuilt() {
    let fixture = fixture("rows.csv", rows(12).as_bytes());
    let expected_rows = fixture.rows();
    for entry in fs::read_dir(fixture.cache.folder())
        .expect("the cache")
        .flatten()
    {
        fs::write(entry.path(), b"half").expect("writable");
    }
    assert_eq!(fixture.rows(), expected_rows);
}

#[test]
fn empty_file_has_no_samples() {
    let fixture = fixture("rows.csv", b"");
    let samples = fixture.open().expect("no bad row");
    assert_eq!(
        (samples.training().len(), samples.validation().len()),
        (0, 0)
    );
}

/// If classes repeat every ten rows, as in the digits data set, the validation set still contains
/// each class in about the right proportion.
#[test]
fn validation_split_is_unbiased_for_periodic_rows() {
    let folder = tempfile::tempdir().expect("a folder");
    let split = Split::open(&Cache::new(folder.path()), 10_000, 0.2, false).expect("a cache");
    let (train, validation) = split.parts();
    assert_eq!((validation.len(), train.len()), (2000, 8000));
    for class in 0..10 {
        let count = validation.iter().filter(|&row| row % 10 == class).count() as f64;
        // Five standard deviations of a hypergeometric draw: sqrt(1000 * 0.2 * 0.8 * 0.9).
        assert!(
            (count - 200.0).abs() < 5.0 * 12.0,
            "{count} of class {class}"
        );
    }
}

#[test]
fn token_windows_are_contiguous_with_next_token_targets() {
    let mut fixture = fixture("a.txt", &(0..=40).collect::<Vec<u8>>());
    fixture.spec.format = &text::FORMAT;
    fixture.spec.shape = vec![4];
    fixture.spec.num_classes = 256;
    let samples = fixture.open().expect("bytes");
    // The validation set is a quarter of the ten windows, rounded.
    assert_eq!(
        (samples.training().len(), samples.validation().len()),
        (7, 3)
    );
    for window in 0..10_u32 {
        let mut inputs = Vec::new();
        let mut targets = Vec::new();
        samples.read_window(u64::from(window), &mut inputs, &mut targets);
        assert!(inputs.into_iter().eq(4 * window..4 * window + 4));
        assert!(targets.into_iter().eq(4 * window + 1..4 * window + 5));
    }
    // The last window needs one token after it.
    for (num_tokens, num_windows) in [(0, 0), (1, 0), (4, 0), (5, 1), (8, 1), (9, 2)] {
        let text = "a".repeat(num_tokens);
        let mut fixture = super::tests::fixture("a.txt", text.as_bytes());
        fixture.spec.format = &text::FORMAT;
        fixture.spec.shape = vec![4];
        let samples = fixture.open().expect("a text");
        let windows = samples.training().len() + samples.validation().len();
        assert_eq!(windows, num_windows, "{num_tokens} tokens");
    }
}

#[test]
fn byte_order_mark_is_skipped_and_invalid_utf8_is_kept() {
    let mut fixture = fixture("a.txt", b"\xef\xbb\xbfab\xe4cd");
    fixture.spec.format = &text::FORMAT;
    fixture.spec.shape = vec![4];
    fixture.spec.num_classes = 256;
    fixture.spec.parse_settings = r#"{"encoding":"utf-8"}"#.to_owned();
    let samples = fixture.open().expect("a text");
    let mut inputs = Vec::new();
    let mut targets = Vec::new();
    samples.read_window(0, &mut inputs, &mut targets);
    assert_eq!(inputs, [97, 98, 0xe4, 99]);
    assert_eq!((samples.num_tokens(), targets[3]), (5, 100));
}

fn read_token_ids(parse_settings: &str, vocabulary: u32, bytes: &[u8]) -> Result<Vec<u32>, String> {
    let mut fixture = fixture("a.tokens", bytes);
    fixture.spec.format = &tokens::FORMAT;
    fixture.spec.shape = vec![1];
    fixture.spec.num_classes = vocabulary;
    parse_settings.clone_into(&mut fixture.spec.parse_settings);
    let folder = format!("{}/", fixture.folder.path().display());
    let samples = fixture
        .open()
        .map_err(|error| error.to_string().replace(&folder, ""))?;
    let mut inputs = Vec::new();
    let mut targets = Vec::new();
    for window in 0..(samples.training().len() + samples.validation().len()) as u64 {
        samples.read_window(window, &mut inputs, &mut targets);
    }
    inputs.extend(targets.last());
    Ok(inputs)
}

#[test]
fn ids_of_any_width_are_the_same_tokens() {
    let ids = [7_u32, 0, 699, 3];
    let u16s: Vec<u8> = ids
        .iter()
        .flat_map(|id| (*id as u16).to_le_bytes())
        .collect();
    let u32s: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
    let i64s: Vec<u8> = ids
        .iter()
        .flat_map(|id| i64::from(*id).to_le_bytes())
        .collect();
    assert_eq!(read_token_ids("", 700, &u16s), Ok(ids.to_vec()));
    assert_eq!(
        read_token_ids(r#"{"token_type":"u32"}"#, 700, &u32s),
        Ok(ids.to_vec())
    );
    assert_eq!(
        read_token_ids(r#"{"token_type":"i32"}"#, 100_000, &u32s),
        Ok(ids.to_vec())
    );
    assert_eq!(
        read_token_ids(r#"{"token_type":"i64"}"#, 700, &i64s),
        Ok(ids.to_vec())
    );
}

#[test]
fn out_of_range_and_truncated_tokens_are_reported_with_their_offset() {
    assert_eq!(
        read_token_ids("", 700, &[1, 0, 0xbb, 2, 0xbc, 2, 2, 0]).expect_err("out of range"),
        "a.tokens: byte 4: token 2 is 700, expected 0 to 699; fix data.vocabulary, \
         data.token_type or the file"
    );
    assert_eq!(
        read_token_ids("", 700, &[1, 0, 2]).expect_err("half a token"),
        "a.tokens: byte 2: 1 bytes are left over, expected 2 per token; check that the file \
         is complete and that data.token_type is correct"
    );
}
