//! Tests for the preprocessing of independent rows in parser version 3.

use super::forecasts::day;
use super::objectives::{assert_rejected, convert, detecting, read_new, sample, strings};
use super::*;

fn in_version(version: ParserVersion) -> DataHints {
    DataHints {
        parser_version: Some(version),
        standardize: true,
        window: Some(0),
        ..detecting()
    }
}

#[test]
fn categories_are_unscaled_and_unseen_ones_are_zero() {
    let text = table("soil,price", |row| {
        format!("{},{row}.5", ["clay", "sand", "sand"][row % 3])
    });
    for (version, is_unscaled) in [(ParserVersion::V2, false), (ParserVersion::V3, true)] {
        let samples = convert(&text, &in_version(version)).unwrap();
        assert_eq!(sample(&samples, 0).0 == [1.0, 0.0], is_unscaled);
        let rows = read_new(&samples, "soil,price\nclay,0.5\nloam,2\n").unwrap();
        assert_eq!(
            rows,
            [sample(&samples, 0), (vec![0.0; 2], Some(vec![2.0]))].map(Some)
        );
    }
}

#[test]
fn large_target_is_exact() {
    let text = table("a,y", |row| format!("{row}.5,{}", 1_700_000_001 + row));
    let samples = convert(&text, &in_version(ParserVersion::V3)).unwrap();
    let label = sample(&samples, 7).1.unwrap()[0];
    assert_eq!(
        samples.references(7).next().unwrap().value(label),
        1_700_000_008.0
    );
    assert_eq!(
        read_new(&samples, &text).unwrap()[7],
        Some(sample(&samples, 7))
    );
    assert_warns(
        &inspect_with(&text, &in_version(ParserVersion::V2)),
        "32-bit floats",
    );
}

#[test]
fn thousands_separators_are_read() {
    for (number, expected) in [
        (",502.25", 1502.25),
        (".502,25", 1502.25),
        (" 502", 1502.0),
        (",502", 1502.0),
        (",50,222", 150_222.0),
    ] {
        let text = table("a,sales", |row| {
            format!("{},\"{}{number}\"", row * 7, row + 1)
        });
        let samples = convert(&text, &in_version(ParserVersion::V3)).unwrap();
        assert_eq!(sample(&samples, 0).1, Some(vec![expected]));
        let plain = read_new(&samples, "a,sales\n0,502.125\n").unwrap();
        assert_eq!(plain[0].as_ref().unwrap().1, Some(vec![502.125]));
        assert_eq!(
            read_new(&samples, &text).unwrap()[0],
            Some(sample(&samples, 0))
        );
    }
}

#[test]
fn dates_are_never_categories() {
    let hints = in_version(ParserVersion::V3);
    let text = table("sold,area,price", |row| {
        format!("{},{row},{row}.5", day(row % 4))
    });
    assert_warns(
        &inspect_with(&text, &hints),
        "left out the dates in \"sold\"",
    );
    assert_rejected(
        &text,
        &DataHints {
            columns: strings(&["sold"]),
            ..hints
        },
        "holds dates",
    );
    for text in [
        "10-19",
        "1.2.3",
        "market 5",
        "May",
        "Monday",
        "1st",
        "Q1",
        "Jan-Mar",
        "10:10:10",
        "10.1.2.30",
    ] {
        assert!(!time::calendar::is_calendar_date(text), "{text}");
    }
}

#[test]
fn duplicates_are_counted_despite_their_row_numbers() {
    let text = table("id,a,price", |row| {
        format!("{row},{}.25,{}.5", row % 40, row % 20)
    });
    assert_warns(
        &inspect_with(&text, &detecting()),
        "duplicates of an earlier row: 20 of 60 rows",
    );
}

#[test]
fn header_is_found_above_grouped_numbers() {
    for prefixes in [["", "1,", "2,"], ["1,"; 3]] {
        let text = table("date,sales", |row| {
            format!("{},\"{}5{row:02}.25\"", day(row), prefixes[row % 3])
        });
        assert_eq!(
            convert(&text, &detecting()).unwrap().table_stats().targets,
            ["sales"]
        );
    }
}
