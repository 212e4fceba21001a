//! Tests of the types and ranges that files declare, and of Parquet folders.

use std::fs;

use super::*;
use crate::formats::csv::{ColumnType, Label};
use crate::{Keep, Objective};

fn prices(sheet: Option<&str>) -> DataHints {
    let mut hints = latest_hints();
    hints.objectives = vec![Objective::Regression];
    hints.label = Some(Label::Name("price".to_owned()));
    hints.table.layout.sheet = sheet.map(str::to_owned);
    hints
}

fn lines(path: &Path) -> Result<Vec<String>, DataError> {
    let stream = crate::decompress::open(Source::new(path, Some(&Layout::default())))?;
    let text = io::read_to_string(stream.bytes).unwrap();
    Ok(text.lines().map(str::to_owned).collect())
}

#[test]
fn durations_are_seconds_and_periods_are_dates_from_version_4() {
    let file = test_file("times.parquet");
    assert_eq!(
        lines(&file).unwrap()[1],
        "90,90,90,90,1969,1969Q4,1969-11,1969-11-13,1969-11-15,1969-11-15 08:00:00"
    );
    assert!(convert(&file).unwrap().0.contains("\n90,90000,90000000,"));
}

#[test]
fn text_codes_are_categories_and_an_index_is_no_feature() {
    let mut hints = prices(None);
    let inputs = |hints: &DataHints| {
        let samples = open_samples("houses.parquet", hints);
        let columns = samples.preprocessing().unwrap().columns.iter();
        Vec::from_iter(columns.map(|column| column.categories.join(" ")))
    };
    assert_eq!(inputs(&hints), ["north south", "10001 02134", ""]);
    hints.table.types = ["1", "postcode"]
        .map(|name| (name.to_owned(), ColumnType::Number))
        .to_vec();
    assert_eq!(inputs(&hints), ["", "north south", "", ""]);
}

#[test]
fn sheets_with_totals_notes_and_merged_cells_equal_the_plain_table() {
    let expected = training_samples("houses.parquet", &prices(None));
    for sheet in [None, Some("report")] {
        assert_eq!(training_samples("houses.xlsx", &prices(sheet)), expected);
    }
    assert!(lines(&test_file("merged.ods")).unwrap()[3].starts_with("north,02134,"));
    let mut hints = prices(Some("Report"));
    hints.table.layout.keep = vec![Keep::Totals, Keep::Merged];
    let stored = find(&test_file("houses.xlsx"), &hints).unwrap();
    assert_eq!((stored.count, stored.columns[0].missing), (41, 20));
    let error = find(&test_file("houses.xlsx"), &prices(Some("Data"))).unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with(r#"["Notes", "Table", "Report"]"#)
    );
}

#[test]
fn model_finds_its_columns_on_any_sheet() {
    let samples = open_samples("houses.parquet", &prices(None));
    let read = |name: &str| {
        let path = test_file(name);
        let mut reader = csv::open_samples(&path, samples.preprocessing().unwrap(), &[]).unwrap();
        let mut features = Vec::new();
        while reader.read(&mut features).unwrap().is_some() {}
        (features, reader.warnings().concat())
    };
    assert_eq!(read("houses.xlsx").0, read("houses.parquet").0);
    assert!(read("merged.ods").1.contains("\"wait\" as a duration"));
}

#[test]
fn parquet_folder_is_one_table_with_its_partitions_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    let add = |partition: &str, name: &str| {
        fs::create_dir(root.join(partition)).unwrap();
        fs::copy(test_file(name), root.join(partition).join("part-0")).unwrap();
    };
    for partition in ["k=10", "k=2", "k=a%2Fb", "k=__HIVE_DEFAULT_PARTITION__"] {
        add(partition, "times.parquet");
    }
    let digest = digest_file(root).unwrap();
    fs::write(root.join("_SUCCESS"), "").unwrap();
    assert_eq!(digest_file(root).unwrap(), digest);
    let rows = lines(root).unwrap();
    let keys = Vec::from_iter(rows.iter().filter_map(|row| row.split(',').next()));
    assert_eq!(keys, ["\"k\"", "2", "10", "", "a/b"]);
    add("k=z", "houses.parquet");
    assert_ne!(digest_file(root).unwrap(), digest);
    assert!(
        lines(root)
            .unwrap_err()
            .to_string()
            .contains("\"k=z/part-0\": its columns are")
    );
    fs::write(root.join("cat.png"), "").unwrap();
    assert!(format_of(root, None).unwrap().is_images());
}
