//! Tests for windows over a time series.

use super::objectives::{allowing, assert_rejected, convert, detecting, read_new, sample};
use super::*;
use crate::Series;

fn windowed(window: u32, horizon: u32) -> DataHints {
    DataHints {
        window: Some(window),
        horizon: Some(horizon),
        ..allowing(&[Objective::Regression])
    }
}

/// Returns a series whose level is ten times its 0-based row.
fn levels() -> String {
    table("year,rain,level", |row| {
        format!("{},{},{}", 1900 + row, row % 4, row * 10)
    })
}

#[test]
fn windows_predict_later_rows_and_the_end_is_held_out() {
    let samples = convert(&levels(), &windowed(3, 2)).unwrap();
    let features = vec![1.0, 50.0, 2.0, 60.0, 3.0, 70.0];
    assert_eq!(sample(&samples, 5), (features, Some(vec![90.0])));
    // 56 windows, of which 11 are held out.
    assert_eq!(samples.training(), Vec::from_iter(0..45));
    assert_eq!(samples.validation(), Vec::from_iter(45..56));
    let standardized = DataHints {
        standardize: true,
        ..windowed(3, 2)
    };
    // The validation period starts at row 49, so the mean is that of 0, 10, ..., 480.
    let samples = convert(&levels(), &standardized).unwrap();
    assert_eq!(samples.table_stats().means[1], 240.0);
}

#[test]
fn inference_yields_the_training_windows_and_then_forecasts() {
    let hints = DataHints {
        standardize: true,
        ..windowed(3, 2)
    };
    let samples = convert(&levels(), &hints).unwrap();
    let rows = read_new(&samples, &levels()).unwrap();
    assert_eq!(rows[..2], [None, None]);
    let expected: Vec<_> = (0..56).map(|row| Some(sample(&samples, row))).collect();
    assert_eq!(rows[2..58], expected);
    let forecasts = rows[58..].iter().flatten();
    assert_eq!(forecasts.filter(|(_, label)| label.is_none()).count(), 2);
    let last = read_new(&samples, "1,570\n2,580\n,\n3,590\n").unwrap();
    assert_eq!(last, [None, None, None, rows[59].clone()]);
    let problem = read_new(&samples, "rain,level\n2,580\n3,590\n").unwrap_err();
    assert!(
        problem.contains("has 2 rows, but the model needs the last 3"),
        "{problem}"
    );
}

#[test]
fn series_is_detected_from_its_time_column_or_its_single_column() {
    let level = |row: usize| format!("{}.5", row * 7 % 23);
    let expected = Some(Series {
        window: 3,
        horizon: 1,
    });
    for (text, series, row_features) in [
        (levels(), expected, 2),
        (table("", level), expected, 1),
        (table("sun spots", level), expected, 1),
        (
            table(",level", |row| format!("{row},{}", level(row))),
            expected,
            1,
        ),
        (
            table("level,when", |row| {
                format!("{},{}-{:02}", level(row), 1949 + row / 12, row % 12 + 1)
            }),
            expected,
            1,
        ),
        (
            table("year,quarter,rate,gdp", |row| {
                format!("{},{},{row}.25,{}", 1959 + row / 4, row % 4 + 1, level(row))
            }),
            expected,
            2,
        ),
        (
            table("year,area,worth", |row| {
                format!("{},{row},{}", 1990 + row * 7 % 20, level(row))
            }),
            None,
            2,
        ),
        (
            table(",area,worth", |row| {
                format!("{row},{},{}", row % 9, level(row))
            }),
            None,
            1,
        ),
    ] {
        let inspection = inspect_with(&text, &detecting());
        let num_features = row_features * series.map_or(1, |series| series.window as usize);
        assert_eq!(
            (inspection.series, inspection.num_features),
            (series, num_features),
            "{text}"
        );
    }
    let independent = DataHints {
        window: Some(0),
        ..detecting()
    };
    assert_eq!(inspect_with(&levels(), &independent).series, None);
}

#[test]
fn unusable_series_is_rejected_with_advice() {
    let newest_first = table("year,level", |row| format!("{},{}.5", 2000 - row, row % 9));
    assert_rejected(
        &newest_first,
        &detecting(),
        "rows.csv:3: the time in \"year\" is earlier",
    );
    assert_rejected(
        &levels(),
        &windowed(59, 1),
        "the series has 60 rows, but data.window = 59 and data.horizon = 1 need at least 61",
    );
    let dropping = DataHints {
        missing: Some(MissingValues::Drop),
        ..windowed(3, 1)
    };
    let no_rain = levels().replace("1903,3,", "1903,,");
    assert_rejected(
        &no_rain,
        &dropping,
        "rows.csv:5: \"rain\" is missing, and data.missing",
    );
    let no_level = levels().replace("1903,3,30", "1903,3,");
    assert_rejected(
        &no_level,
        &dropping,
        "rows.csv:5: the target \"level\" is missing; a time",
    );
    let blank = table("level", |row| format!("{row}.5")).replace("\n3.5\n", "\n\n");
    assert_rejected(
        &blank,
        &detecting(),
        "rows.csv:5: a blank line leaves a gap",
    );
    let dated = table("date,level,unit", |row| {
        format!("{}-01,{}.5,m", 1900 + row, row % 9)
    });
    assert_rejected(
        &(dated + "Total,270,m\n"),
        &detecting(),
        "rows.csv:62: the time in \"date\" is neither",
    );
    let typo = levels().replace("1903,", "1803,");
    assert_warns(
        &inspect_with(&typo, &windowed(3, 1)),
        "\"year\" goes back on line 5",
    );
}
