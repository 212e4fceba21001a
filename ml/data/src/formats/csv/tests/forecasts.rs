//! Tests for the forecasts of parser version 3.

use super::objectives::{assert_rejected, convert, detecting, read_new, sample, strings};
use super::*;
use crate::{Reference, Row};

fn windowed(window: u32, horizon: u32) -> DataHints {
    DataHints {
        window: Some(window),
        horizon: Some(horizon),
        standardize: true,
        ..detecting()
    }
}

/// Returns one of the first 60 days of 2024.
pub(super) fn day(index: usize) -> String {
    format!("2024-{:02}-{:02}", 1 + index / 31, 1 + index % 31)
}

/// Returns three series of 20 days. `place` maps a row to its shop and day.
fn shops(place: fn(usize) -> (usize, usize)) -> String {
    table("shop,date,units", |row| {
        let (shop, index) = place(row);
        let name = ["north", "south", "east"][shop];
        format!(
            "{name},{},{}.5",
            day(index),
            1000 * shop + index * (shop + 1)
        )
    })
}

#[test]
fn trend_becomes_the_same_exact_change_in_every_window() {
    let text = table("date,meter", |row| {
        format!("{},{}", day(row), 1_700_000_000 + 3 * row)
    });
    let samples = convert(&text, &windowed(3, 2)).unwrap();
    for index in [0, 55] {
        let (features, label) = sample(&samples, index);
        assert_eq!(label, Some(vec![6.0]));
        // The features are differences of standardized f32 values.
        assert!(features[0] == 0.0 && features[1..].iter().all(|x| (x - 1.0).abs() < 1e-4));
    }
    // The window ends at row 12 and forecasts row 14, which is a week after row 7.
    let expected = Reference {
        origin: 1_700_000_036.0,
        baselines: [Some(1_700_000_036.0), Some(1_700_000_021.0)],
    };
    assert_eq!(Vec::from_iter(samples.references(10)), [expected]);
}

#[test]
fn several_series_are_split_by_time_and_read_alike_in_inference() {
    for text in [
        shops(|row| (row / 20, row % 20)),
        shops(|row| (row % 3, row / 3)),
    ] {
        let inspection = inspect_with(&text, &detecting());
        assert_eq!(
            (inspection.series_columns, inspection.labels),
            (vec![0], vec![2])
        );
        let samples = convert(&text, &windowed(4, 2)).unwrap();
        assert_eq!(
            (samples.training().len(), samples.validation().len()),
            (36, 9)
        );
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, &text).unwrap();
        let mut reader = open_samples(file.path(), samples.preprocessing().unwrap(), &[]).unwrap();
        let mut index = 0;
        for row in 0..60 {
            let mut features = Vec::new();
            let mut label = Vec::new();
            if reader.read(&mut features).unwrap() != Some(Row::Read)
                || !reader.read_label(&mut label).unwrap()
            {
                continue;
            }
            let shop = (reader.references()[0].origin / 1000.0).floor() as f32;
            let change = 2.0 * (shop + 1.0);
            assert_eq!(label, [change.to_bits()]);
            assert_eq!(sample(&samples, index), (features, Some(vec![change])));
            assert_eq!(
                Vec::from_iter(samples.references(index)),
                reader.references()
            );
            assert_eq!(samples.last_row(index), row);
            assert_eq!(
                samples.validation().contains(&index),
                reader.field(1) >= "2024-01-16"
            );
            index += 1;
        }
        assert_eq!((index, reader.warnings()), (45, Vec::new()));
    }
}

#[test]
fn series_columns_are_detected_in_pairs_and_checked() {
    let text = table("date,store,item,sales", |row| {
        format!("{},{},{},{row}.5", day(row / 6), row % 2, row % 3)
    });
    assert_eq!(inspect_with(&text, &detecting()).series_columns, [1, 2]);
    let hints = DataHints {
        series_columns: Some(strings(&["date"])),
        ..detecting()
    };
    assert_rejected(&text, &hints, "data.series includes \"date\"");
    let short = text + "2024-01-01,9,9,1.5\n";
    assert_warns(
        &inspect_with(&short, &detecting()),
        "left out 1 of 7 series",
    );
    assert_rejected(
        &shops(|row| (row % 3, 20 - row / 3)),
        &detecting(),
        "is earlier",
    );
}

#[test]
fn spelled_out_dates_are_ordered() {
    for pattern in [
        "\"Friday, MONTH DAY, 2024\"",
        "Tue DAYth of MONTH 2024",
        "Mon MONTH DAY 08:00:00 CET 2024",
    ] {
        let line = |row: usize| {
            let date = pattern.replace("MONTH", ["January", "Feb"][row / 31]);
            format!(
                "{},{row}.5",
                date.replace("DAY", &(1 + row % 31).to_string())
            )
        };
        let inspection = inspect_with(&table("when,close", line), &detecting());
        assert_eq!(inspection.season, Some(7), "{pattern}");
        assert_rejected(
            &table("when,close", |row| line(59 - row)),
            &windowed(6, 1),
            "is earlier",
        );
    }
}

#[test]
fn season_follows_the_spacing() {
    let season = |header: &str, time: fn(usize) -> String| {
        let text = table(&format!("{header},level"), |row| {
            format!("{},{row}.5", time(row))
        });
        inspect_with(&text, &detecting()).season
    };
    assert_eq!(
        season("date", |row| format!(
            "01/{:02}/{}",
            1 + row % 12,
            2000 + row / 12
        )),
        Some(12)
    );
    assert_eq!(
        season("year,quarter", |row| format!(
            "{},{}",
            2000 + row / 4,
            1 + row % 4
        )),
        Some(4)
    );
    assert_eq!(
        season("dteday,hr", |row| format!("{},{}", day(row / 24), row % 24)),
        Some(24)
    );
    assert_eq!(season("date", |row| day(row).replace('-', "")), Some(7));
    assert_eq!(season("year", |row| (1900 + row).to_string()), None);
}

#[test]
fn small_daily_counts_are_guessed_to_be_a_series() {
    let counts = |header| {
        inspect_with(
            &table(header, |row| {
                format!("{},{},{}", day(row), row % 2, row % 9)
            }),
            &detecting(),
        )
    };
    assert_warns(
        &counts("date,promo,orders"),
        "guessed that the table is a time series",
    );
    assert_eq!(
        counts("date,promo,label").objective,
        Objective::Classification
    );
}

#[test]
fn rows_at_irregular_times_are_independent() {
    let text = table("date,area,price", |row| {
        format!("{} {}:00,{},{row}.5", day(row), row * row % 23, row % 7)
    });
    let inspection = inspect_with(&text, &detecting());
    assert_eq!(inspection.series, None);
    assert_warns(&inspection, "unevenly spaced");
}

#[test]
fn window_with_a_missing_target_has_no_forecast() {
    let hints = DataHints {
        missing: Some(MissingValues::Mean),
        ..windowed(2, 1)
    };
    let text = table("year,rain,level", |row| {
        format!("{},{},{row}.5", 1900 + row, ["1", "2", ""][row % 3])
    });
    let samples = convert(&text, &hints).unwrap();
    let rows = read_new(&samples, "rain,level\n1,1\n1,2\n1,\n1,4\n1,5\n").unwrap();
    assert_eq!(
        Vec::from_iter(rows.iter().map(Option::is_some)),
        [false, true, false, false, true]
    );
}

#[test]
fn series_of_very_different_sizes_get_a_warning() {
    let text = table("date,shop,sales", |row| {
        format!("{},{},{}.5", day(row / 2), row % 2, row * [1, 100][row % 2])
    });
    assert_warns(&inspect_with(&text, &detecting()), "less in 1 of 2 series");
}

#[test]
fn linear_path_continues_a_wave_on_a_trend_in_training_and_inference() {
    let value = |row: usize| 1e6 + 2.0 * row as f64 + 10.0 * (0.7 * row as f64).sin();
    let text = table("date,level", |row| format!("{},{}", day(row), value(row)));
    let mut hints = windowed(5, 2);
    hints.table.has_linear_path = true;
    let samples = convert(&text, &hints).unwrap();
    let new = read_new(&samples, &text).unwrap();
    for &index in samples.validation() {
        let origin = samples.references(index).next().unwrap().origin;
        // The series follows a linear recurrence, so only the smallest penalty causes an error.
        assert!(
            (origin - value(index as usize + 6)).abs() < 1e-4,
            "{origin}"
        );
        assert_eq!(new[index as usize + 4], Some(sample(&samples, index)));
    }
}

#[test]
fn gap_takes_the_previous_value_of_its_own_series() {
    let complete = shops(|row| (row % 3, row / 3));
    let with_gaps = complete.replace(",1010.5", ",").replace(",2000.5", ",");
    let filled = complete
        .replace(",1010.5", ",1008.5")
        .replace("east,2024-01-01,2000.5\n", "");
    let mut hints = windowed(3, 1);
    assert!(
        convert(&with_gaps, &hints)
            .unwrap_err()
            .contains("data.gaps")
    );
    hints.table.fills_gaps = true;
    let [actual, expected] = [&with_gaps, &filled].map(|text| convert(text, &hints).unwrap());
    let all = |samples| Vec::from_iter((0..50).map(|index| sample(samples, index)));
    assert_eq!(all(&actual), all(&expected));
    let new = read_new(&actual, &with_gaps).unwrap().into_iter().flatten();
    assert_eq!(Vec::from_iter(new.take(50)), all(&expected));
}
