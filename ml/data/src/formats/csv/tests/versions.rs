//! Tests for the tables that the two parser versions read differently, and for warnings about
//! values that may be misread.

use super::*;

fn with_classes(names: &[&str]) -> String {
    table("x,label", |row| {
        format!("{}.5,{}", row % 7, names[row % names.len()])
    })
}

fn with_header(header: &str) -> String {
    table(header, |row| {
        format!(
            "{},{},{}",
            20 + row % 31,
            1000 + row * 97,
            ["no", "yes"][row / 30]
        )
    })
}

fn timestamps() -> String {
    table("time,label", |row| {
        format!("{},{}", 1_700_000_000 + row, row / 30)
    })
}

/// The expected settings are those that Muster 0.2.0 stores for the same files. A job cannot
/// resume if they change.
#[test]
fn version_1_keeps_the_settings_of_release_2_and_warns() {
    let hints = DataHints {
        missing: Some(MissingValues::Drop),
        standardize: true,
        ..hints()
    };
    for (text, parse_settings, warning) in [
        (
            with_classes(&["01", "001", "02"]),
            r#"{"first_line":2,"classes":["1","2"],"standardize":true}"#,
            "\"01\" in \"label\" on line 2 is read as a number",
        ),
        (
            with_classes(&["NA", "EU", "AS"]),
            r#"{"first_line":2,"classes":["EU","AS"],"missing":"drop","standardize":true}"#,
            "dropped 20 of 60 rows because of missing values: 20 in \"label\" (first \"NA\" on line 2)",
        ),
        (
            with_header("2019,2020,label"),
            r#"{"classes":["label","no","yes"],"standardize":true}"#,
            "line 1 looks like a header, but is read as a sample",
        ),
        (
            timestamps(),
            r#"{"first_line":2,"standardize":true}"#,
            "\"time\" ranges from 1700000000 to 1700000059, so 32-bit floats lose",
        ),
        (
            table("code,label", |row| {
                format!("{},{}", ["01", "001", "A"][row % 3], row / 30)
            }),
            r#"{"first_line":2,"width":2,"features":[[0,0]],"texts":{"0":["1","A"]},"standardize":true}"#,
            "\"01\" in \"code\" on line 2 is read as a number",
        ),
    ] {
        let inspection = inspect_with(&text, &hints);
        assert_eq!(inspection.parse_settings, parse_settings);
        assert_warns(&inspection, warning);
    }
}

#[test]
fn classes_keep_their_spelling() {
    let long_numbers = ["12345678901234567890", "12345678901234567891"];
    for (written, expected) in [
        (&["01", "001", "02"][..], &["01", "001", "02"][..]),
        (&["00", "01"], &["00", "01"]),
        (&["+1", "-1"], &["-1", "+1"]),
        (&["0.0", "1.0", "1"], &["0.0", "1.0"]),
        (&["1.1", "1.10", "A"], &["1.1", "1.10", "A"]),
        (&["1E2", "10E1"], &["1E2", "10E1"]),
        (&long_numbers, &long_numbers),
        (&["True", "FALSE", "TRUE"], &["True", "FALSE"]),
        (&["NA", "EU", "AS"], &["NA", "EU", "AS"]),
        (&["0", "1"], &[]),
    ] {
        let inspection = inspect_with(&with_classes(written), &latest_hints());
        assert_eq!(settings(&inspection).classes, expected);
        assert_eq!(inspection.count, 60);
    }
}

#[test]
fn ambiguous_values_cause_a_warning() {
    let repeated_header = table("size,label", |row| match row {
        30 => "size,label".to_owned(),
        _ => format!(
            "{},{}",
            ["large", "small"][row % 2],
            ["oak", "elm", "ash"][row % 3]
        ),
    });
    for (text, expected) in [
        (
            with_classes(&["01", "001"]),
            "\"01\" and \"001\" in \"label\" are read as different",
        ),
        (
            with_classes(&["NA", "EU"]),
            "\"NA\" in \"label\" (30 rows) is read as a code",
        ),
        (
            with_header("15,700,answer"),
            "line 1 is the only row of class \"answer\"",
        ),
        (repeated_header, "line 32 looks like a repeated header"),
        (
            table("income;label", |row| {
                format!("{}.{row:03};{}", 1 + row % 9, row / 30)
            }),
            "\"1.000\" on line 2 is read as a decimal fraction",
        ),
        (timestamps(), "32-bit floats lose"),
    ] {
        assert_warns(&inspect_with(&text, &latest_hints()), expected);
    }
    assert_eq!(
        inspect_with(&clean_table(), &latest_hints()),
        Inspection {
            parse_settings: r#"{"layout":{"distinguishes_repeated_names":true}}"#.to_owned(),
            ..inspect(&clean_table())
        }
    );
}

#[test]
fn header_may_consist_of_years_or_counts() {
    for header in [
        "2019,2020,label",
        "2019,2020,answer",
        "1,2,answer",
        "15,700,Class",
    ] {
        let inspection = inspect_with(&with_header(header), &latest_hints());
        assert_eq!(
            (inspection.count, inspection.num_classes),
            (60, 2),
            "{header}"
        );
        let names: Vec<String> = inspection
            .columns
            .into_iter()
            .map(|column| column.name)
            .collect();
        assert_eq!(names.join(","), header);
    }
    assert_eq!(
        inspect_with(&with_header("2019,2020,no"), &latest_hints()).count,
        61
    );
}

#[test]
fn summary_counts_only_the_rows_that_are_used() {
    let text = table("x,y,label", |row| match row {
        0 => "?,,0".to_owned(),
        1..5 => format!("{row},7,NA"),
        5 => ",,".to_owned(),
        _ => format!("{},{row},{}", row % 7, row % 2),
    });
    let hints = DataHints {
        missing: Some(MissingValues::Drop),
        ..latest_hints()
    };
    let inspection = inspect_with(&text, &hints);
    assert_eq!(
        inspection.summary,
        "54 rows, 2 features, 2 classes in \"label\" (0: 27, 1: 27); a header, ignoring 1 empty row"
    );
    assert_eq!(
        inspection.warnings,
        [
            "dropped 5 of 59 rows because of missing values: 4 in \"label\" (first \"NA\" on line 3), \
          1 in \"x\" (first \"?\" on line 2), 1 in \"y\" (first \"\" on line 2)"
        ]
    );
}

#[test]
fn free_text_is_reported_even_if_some_of_it_is_numeric() {
    let text = table("type,text", |row| match row {
        9 => "spam,645".to_owned(),
        _ => format!("{},call me at {row}", ["ham", "spam"][row % 2]),
    });
    let problem = error_text(&text, &latest_hints());
    assert!(
        problem.starts_with("rows.csv: \"text\" is free text"),
        "{problem}"
    );
}

#[test]
fn table_with_too_many_columns_is_rejected_at_its_first_row() {
    let text = format!("{}a\n", "1,".repeat(MAX_PREPROCESSED_FEATURES + 1));
    let problem = error_text(&text, &latest_hints());
    assert!(
        problem.starts_with("rows.csv:1: the row exceeds the limit of 262,145 columns"),
        "{problem}"
    );
}
