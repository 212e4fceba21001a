//! Tests of parser version 4, with tables that were laid out for people to read.

use super::objectives::{Sample, convert, detecting, read_new, sample};
use super::*;
use crate::Keep;

const HEADER: &str = "kind,area,rooms,price\n";

fn prices() -> DataHints {
    DataHints {
        label: Some(Label::Name("price".to_owned())),
        missing: Some(MissingValues::Mean),
        ..detecting()
    }
}

fn numbers(row: usize) -> [usize; 3] {
    [30 + row * 37 % 53, 1 + row % 5, 1000 + row * row % 101]
}

fn rows(range: std::ops::Range<usize>) -> String {
    let line = |row| {
        let [area, rooms, price] = numbers(row);
        let kind = ["Total loss", "intact"][row % 2];
        format!("{kind},{area},{rooms},{price}\n")
    };
    range.map(line).collect()
}

fn total(caption: &str, range: std::ops::Range<usize>) -> String {
    let sum: usize = range.map(|row| numbers(row)[2]).sum();
    format!("{caption},,,{sum}\n")
}

fn plain() -> String {
    HEADER.to_owned() + &rows(0..120)
}

fn with_column(name: &str, value: impl Fn(usize) -> usize) -> String {
    let line = |row| format!("{},{}\n", rows(row..row + 1).trim(), value(row));
    format!("{},{name}\n", HEADER.trim()) + &String::from_iter((0..120).map(line))
}

fn all_samples(text: &str, hints: &DataHints) -> Vec<Sample> {
    let samples = convert(text, hints).unwrap();
    (0..inspect_with(text, hints).count)
        .map(|row| sample(&samples, row))
        .collect()
}

#[test]
fn surroundings_are_left_out_and_reported_in_training_and_inference() {
    let plain = plain();
    assert_eq!(inspect_with(&plain, &prices()).warnings, [""; 0]);
    let expected = all_samples(&plain, &prices());
    assert_eq!(expected.len(), 120);
    let model = convert(&plain, &prices()).unwrap();
    let groups = [0..3, 3..120].map(|group| rows(group.clone()) + &total("Subtotal", group));
    for (text, warning) in [
        (
            plain.clone() + &total("Yhteensä", 0..120),
            "totals on line 122;",
        ),
        (
            HEADER.to_owned() + &groups.concat() + &total("Total", 0..120),
            "totals on lines 5, 123, 124;",
        ),
        (
            format!("Houses,,,\nYear,2024,,\n,,,\n{plain}"),
            "lines 1 to 2 as a title",
        ),
        (
            format!("{HEADER},m2,,EUR\n{}", rows(0..120)),
            "lines 1 to 2 as one header",
        ),
        (
            format!("kind,Size,,\n,area,rooms,price\n{}", rows(0..120)),
            "lines 1 to 2 as one header",
        ),
        (
            format!("{HEADER},-,-,$\n{}", rows(0..120)),
            "lines 1 to 2 as one header",
        ),
        (
            format!("what,size,size,sale\n{plain}"),
            "lines 1 to 2 as one header",
        ),
        (
            format!(",size,,sale\n,area,rooms,price\nkind,,,\n{}", rows(0..120)),
            "lines 2 to 3 as one header",
        ),
        (
            plain.clone() + "\nSource: a survey\n",
            "1 row below the table",
        ),
        (
            plain
                .replace('\n', ",,\n")
                .replacen("1004,,", "1004,,check", 1),
            "1 cell beside the table",
        ),
        (
            with_column("customer_id", |row| row * 1009),
            "identifiers in \"customer_id\"",
        ),
        (
            with_column("ticket", |row| 500 + row * 7 % 127),
            "identifiers in \"ticket\"",
        ),
    ] {
        let warnings = inspect_with(&text, &prices()).warnings;
        assert!(
            warnings.concat().contains(warning),
            "{warning}: {warnings:?}"
        );
        assert_eq!(all_samples(&text, &prices()), expected, "{warning}");
        let new = read_new(&model, &text).unwrap().into_iter().flatten();
        assert_eq!(Vec::from_iter(new), expected, "{warning}");
    }
}

#[test]
fn total_stays_if_it_is_kept_or_wrong_or_the_version_is_older() {
    let text = plain() + &total("Total", 0..120);
    let mut hints = prices();
    hints.table.layout.keep = vec![Keep::Totals];
    assert_eq!(inspect_with(&text, &hints).count, 121);
    hints.parser_version = Some(ParserVersion::V3);
    assert!(
        convert(&text, &hints)
            .unwrap_err()
            .contains("parser_version = 4")
    );
    hints.table = TableHints::default();
    assert_eq!(inspect_with(&text, &hints).count, 121);
    let wrong = inspect_with(&(plain() + &total("Total", 0..90)), &prices());
    assert!(wrong.warnings.concat().contains("line 122 is not the sum"));
}

#[test]
fn error_cells_are_filled_in_and_only_unlabelled_rows_are_dropped() {
    let mut hints = prices();
    hints.table.drops_unlabelled = true;
    let text = plain() + "intact,40,#VALUE!,1001\nintact,41,#VALUE!,1002\nintact,42,2,#REF!\n";
    let expected = plain() + "intact,40,,1001\nintact,41,,1002\n";
    assert_eq!(
        all_samples(&text, &hints),
        all_samples(&expected, &prices())
    );
}

#[test]
fn feature_that_gives_away_the_label_is_reported() {
    for (label, text) in [
        ("price", with_column("tax", |row| numbers(row)[2] / 3)),
        ("kind", with_column("tax", |row| row % 2 * 50 + row % 7)),
    ] {
        let hints = DataHints {
            label: Some(Label::Name(label.to_owned())),
            ..prices()
        };
        let warnings = inspect_with(&text, &hints).warnings.concat();
        assert!(warnings.contains("from \"tax\" alone"), "{warnings}");
    }
}

#[test]
fn new_data_may_have_thousands_separators_that_training_lacked() {
    let model = convert(&plain(), &prices()).unwrap();
    let expected = read_new(&model, "kind,area,rooms\nintact,1502.5,1200\n").unwrap();
    for text in [
        "kind,area,rooms\nintact,\"1,502.5\",\"1,200\"\n",
        "kind,area,rooms\nintact,1502.5,\"1,200\"\n",
        "kind;area;rooms\nintact;1.502,5;1.200\n",
        "kind;area;rooms\nintact;1 502,5;1'200\n",
    ] {
        assert_eq!(read_new(&model, text).unwrap(), expected, "{text}");
    }
}
