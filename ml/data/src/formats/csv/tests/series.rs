//! Tests for windows over a time series in parser version 2, whose results must not change.

use super::objectives::{
    self, allowing, assert_rejected, convert, convert_with_shape, read_new, sample, strings,
};
use super::*;
use crate::Series;

fn detecting() -> DataHints {
    DataHints {
        parser_version: Some(ParserVersion::V2),
        ..objectives::detecting()
    }
}

fn windowed(window: u32, horizon: u32) -> DataHints {
    DataHints {
        window: Some(window),
        horizon: Some(horizon),
        parser_version: Some(ParserVersion::V2),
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

#[test]
fn listed_time_column_is_a_feature_and_is_still_checked() {
    let listing = DataHints {
        columns: strings(&["year"]),
        ..windowed(12, 1)
    };
    let newest_first = table("year,sales", |row| format!("{},{}.5", 2000 - row, row % 9));
    assert_rejected(
        &newest_first,
        &listing,
        "rows.csv:3: the time in \"year\" is earlier",
    );
    let inspection = inspect_with(&levels(), &listing);
    assert_eq!(inspection.num_features, 12 * 2);
    assert!(!inspection.summary.contains("ignoring"), "{inspection:?}");
}

/// Returns a table with twelve rows per year.
fn monthly(month: impl Fn(usize) -> usize) -> String {
    table("year,month,sqft,price", |row| {
        format!(
            "{},{},{}.5,{}.5",
            2000 + row / 12,
            month(row % 12),
            row % 7,
            row * 7 % 23
        )
    })
}

#[test]
fn subdivided_time_is_checked_as_a_whole() {
    for (text, expected) in [
        (
            monthly(|row| 1 + row / 4),
            "\"year\"/\"month\" repeats on line 3",
        ),
        (
            monthly(|row| 12 - row),
            "\"year\"/\"month\" goes back on line 3",
        ),
    ] {
        let inspection = inspect_with(&text, &detecting());
        assert_eq!(inspection.series, None);
        assert_warns(&inspection, expected);
    }
    let text = monthly(|row| 1 + row / 4);
    assert_warns(&inspect_with(&text, &windowed(3, 1)), "repeats on line 3");
}

#[test]
fn inference_rejects_a_row_without_a_time() {
    let dated = table("when,level", |row| {
        format!("{}-01,{}.5", 1900 + row, row % 9)
    });
    for (text, total) in [(dated, "Total,12345\n"), (levels(), "Total,90,12345\n")] {
        let samples = convert(&text, &windowed(3, 1)).unwrap();
        let problem = read_new(&samples, &(text + total)).unwrap_err();
        assert!(problem.contains(":62: the time in"), "{problem}");
    }
    let row_names = table(",level", |row| format!("row {row},{}.5", row % 9));
    let samples = convert(&row_names, &windowed(3, 1)).unwrap();
    assert_eq!(read_new(&samples, &row_names).unwrap().len(), 60);
}

#[test]
fn inference_warns_if_the_whole_time_repeats() {
    let sorted = monthly(|row| 1 + row);
    let samples = convert(&sorted, &windowed(3, 1)).unwrap();
    let warnings = |text: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let mut reader = open_samples(file.path(), samples.preprocessing().unwrap(), &[]).unwrap();
        while reader.read(&mut Vec::new()).unwrap().is_some() {}
        reader.warnings().join("\n")
    };
    assert_eq!(warnings(&sorted), "");
    assert!(!warnings(sorted.split_once('\n').unwrap().1).contains("repeats"));
    assert!(warnings(&monthly(|row| 1 + row / 4)).contains("the time repeats on line 3"));
}

#[test]
fn dates_are_preferred_to_a_feature_with_the_name_of_a_time() {
    let text = table("T,when,level", |row| {
        format!("{}.5,{}-01,{}.5", row * 7 % 23, 1900 + row, row % 9)
    });
    let inspection = inspect_with(&text, &detecting());
    assert_eq!(
        (settings(&inspection).time, inspection.num_features),
        (Some(1), 3 * 2)
    );
}

#[test]
fn twelve_hour_clock_is_ordered() {
    for minutes in [":30:00 ", ""] {
        let text = table("date,level", |row| {
            let day = 1 + row / 24;
            let hour = (row + 11) % 12 + 1;
            let marker = ["AM", "PM"][row / 12 % 2];
            format!("1/{day}/2024 {hour}{minutes}{marker},{}.5", row % 9)
        });
        let inspection = inspect_with(&text, &detecting());
        assert!(inspection.series.is_some());
        assert_eq!(inspection.warnings, [""; 0]);
    }
}

#[test]
fn transposed_shape_of_a_window_is_rejected() {
    let with_shape = |shape| convert_with_shape(&levels(), &windowed(8, 1), Some(shape));
    assert_eq!(with_shape(vec![8, 2]).unwrap().validation().len(), 10);
    let problem = with_shape(vec![2, 8]).unwrap_err();
    assert!(
        problem.contains("the shape [8, 2], but data.shape is [2, 8]"),
        "{problem}"
    );
}
