//! Tests with tables that were typed by hand, saved on Windows or exported from spreadsheets. Each
//! table must either be read like its clean equivalent or be rejected with a reason.
//!
//! Hints are the optional job keys that guide inspection. Inspection returns the detected parse
//! settings in `parse_settings`, as JSON. The string is empty if the defaults apply.

mod dialects;
mod forecasts;
mod headers;
mod ids;
mod labels;
mod objectives;
mod preprocessing;
mod reports;
mod series;
mod spellings;
mod versions;

use super::settings::ParseSettings;
use super::*;
use crate::inspection::Inspection;
use crate::testing::inspect_bytes;

/// Returns a table with two features and three classes numbered from 0.
fn clean_table() -> String {
    let rows = (0..30).map(|row| {
        let class = row % 3;
        let part = f64::from(row) / 8.0;
        format!("{:?},{:?},{class}\n", part + f64::from(class), 3.5 - part)
    });
    rows.collect()
}

fn hints() -> DataHints {
    DataHints::for_format(&FORMAT)
}

fn latest_hints() -> DataHints {
    DataHints {
        parser_version: Some(ParserVersion::LATEST),
        ..hints()
    }
}

/// Builds a table of 60 rows from a function of the row index. An empty header is omitted.
fn table(header: &str, fields: impl Fn(usize) -> String) -> String {
    let lines = [header.to_owned()].into_iter().chain((0..60).map(fields));
    lines
        .filter(|line| !line.is_empty())
        .map(|line| line + "\n")
        .collect()
}

fn inspect_with(text: &str, hints: &DataHints) -> Inspection {
    inspect_bytes("rows.csv", text.as_bytes(), hints).expect("a table")
}

#[track_caller]
fn assert_warns(inspection: &Inspection, expected: &str) {
    let warnings = &inspection.warnings;
    assert!(
        warnings.iter().any(|text| text.contains(expected)),
        "{warnings:?}"
    );
}

fn inspect(text: &str) -> Inspection {
    inspect_with(text, &hints())
}

fn error_text(text: &str, hints: &DataHints) -> String {
    inspect_bytes("rows.csv", text.as_bytes(), hints).expect_err("no table")
}

fn settings(inspection: &Inspection) -> ParseSettings {
    crate::settings::deserialize(&inspection.parse_settings).expect("valid data.reading")
}

#[test]
fn clean_table_has_default_settings() {
    let inspection = inspect(&clean_table());
    assert_eq!(inspection.parse_settings, "");
    assert_eq!(
        (
            inspection.num_features,
            inspection.num_classes,
            inspection.count
        ),
        (2, 3, 30)
    );
    assert_eq!(
        inspection.summary,
        "30 rows, 2 features, 3 classes in column 3 (0: 10, 1: 10, 2: 10)"
    );
    assert_eq!(inspection.warnings, [""; 0]);
}

/// Each dialect variant of the clean table adds only the settings that it needs to `data.reading`.
#[test]
fn each_dialect_adds_only_the_settings_it_needs() {
    let clean = clean_table();
    let crlf = clean.replace('\n', "\r\n");
    let mac = clean.replace('\n', "\r");
    let header = format!("length,width,kind\n{clean}");
    let quoted: String = clean
        .lines()
        .map(|line| format!("\"{}\"\n", line.replace(',', "\",\"")))
        .collect();
    let comma = clean.replace(',', ";").replace('.', ",");
    let pandas = format!("0,1,2\n{clean}").replace("0,1,2\n", "a,b,target\n");
    for (description, text, expected) in [
        ("windows", crlf, ""),
        ("old mac", mac, ""),
        ("byte-order mark", format!("\u{feff}{clean}"), ""),
        ("blank lines", clean.replace('\n', "\n\n"), ""),
        ("bare separators", format!("{clean},,\n,,\n"), ""),
        ("spaces after commas", clean.replace(',', ", "), ""),
        ("quotes", quoted, ""),
        ("header", header, r#"{"first_line":2}"#),
        ("pandas", pandas, r#"{"first_line":2}"#),
        (
            "semicolons",
            clean.replace(',', ";"),
            r#"{"separator":";"}"#,
        ),
        ("tabs", clean.replace(',', "\t"), r#"{"separator":"\t"}"#),
        ("spaces", clean.replace(',', "   "), r#"{"separator":" "}"#),
        (
            "decimal commas",
            comma,
            r#"{"separator":";","decimal_comma":true}"#,
        ),
        (
            "a title",
            format!("Trees of 2024\n\nlength,width,kind\n{clean}"),
            r#"{"first_line":4}"#,
        ),
        (
            "Excel's sep= line",
            format!("sep=;\n{}", clean.replace(',', ";")),
            r#"{"separator":";","first_line":2}"#,
        ),
        (
            "trailing separator on each row",
            clean.replace('\n', ",\n"),
            r#"{"width":4,"label":2,"features":[[0,1]]}"#,
        ),
    ] {
        assert_eq!(inspect(&text).parse_settings, expected, "{description}");
    }
    let utf16: Vec<u8> = format!("\u{feff}{clean}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let inspection = inspect_bytes("rows.csv", &utf16, &hints()).expect("a table");
    assert_eq!(inspection.parse_settings, r#"{"encoding":"utf-16le"}"#);
}

#[test]
fn leading_row_number_column_is_not_a_feature() {
    let body: Vec<String> = clean_table()
        .lines()
        .enumerate()
        .map(|(row, line)| format!("{row},{line}\n"))
        .collect();
    let numbered = format!(",length,width,kind\n{}", body.concat());
    let inspection = inspect(&numbered);
    assert_eq!(settings(&inspection).features, [(1, 2)]);
    assert!(
        inspection
            .summary
            .ends_with("; a header, ignoring column 1 (row numbers)"),
        "{}",
        inspection.summary
    );
    // R writes row names but no header for that column.
    let rows: Vec<String> = clean_table()
        .lines()
        .enumerate()
        .map(|(row, line)| format!("\"{}\" {}\n", row + 1, line.replace(',', " ")))
        .collect();
    let table = format!("\"length\" \"width\" \"kind\"\n{}", rows.concat());
    let inspection = inspect(&table);
    assert_eq!(
        (settings(&inspection).features, inspection.num_features),
        (vec![(1, 2)], 2)
    );
    // An explicit feature count overrides the heuristic.
    let hints_with_shape = DataHints {
        num_features: Some(3),
        ..hints()
    };
    let inspection =
        inspect_bytes("rows.csv", numbered.as_bytes(), &hints_with_shape).expect("a table");
    assert_eq!(
        (inspection.num_features, settings(&inspection).features),
        (3, vec![])
    );
}

#[test]
fn classes_are_ordered_by_value_or_first_appearance() {
    let clean = clean_table();
    let with_classes = |names: [&str; 3]| {
        let line = |line: &str| {
            let (features, class) = line.rsplit_once(',').expect("three fields");
            format!(
                "{features},{}\n",
                names[class.parse::<usize>().expect("a class")]
            )
        };
        clean.lines().map(line).collect::<String>()
    };
    let classes = |text: &str| settings(&inspect(text)).classes;
    assert_eq!(
        classes(&with_classes(["oak", "ash", "elm"])),
        ["oak", "ash", "elm"]
    );
    assert_eq!(classes(&with_classes(["3", "1", "2"])), ["1", "2", "3"]);
    assert_eq!(
        classes(&with_classes(["10", "9", "11.0"])),
        ["9", "10", "11"]
    );
    assert_eq!(classes(&with_classes(["0.0", "1.0", "2.0"])), [""; 0]);
    assert_eq!(
        classes(&with_classes(["<=50K", ">50K", "?-"])),
        ["<=50K", ">50K", "?-"]
    );
    // A decomposed accent, as macOS writes it, is the same letter.
    let text = with_classes(["\u{e9}lan", "ash", "elm"]).replacen('\u{e9}', "e\u{301}", 1);
    assert_eq!(classes(&text), ["\u{e9}lan", "ash", "elm"]);
    let text = with_classes(["oak", "ash", "elm"]).replacen("oak", "Oak", 1);
    assert_eq!(
        error_text(&text, &hints()),
        "rows.csv:4: the class \"oak\" is spelled like \"Oak\" on line 1; use one spelling, \
         or set data.num_classes = 4 to keep them separate"
    );
    let explicit_hints = DataHints {
        num_classes: Some(3),
        ..hints()
    };
    let problem = error_text(&text, &explicit_hints);
    assert!(
        problem.starts_with("rows.csv:1: the label has 4 classes, but data.num_classes is 3"),
        "{problem}"
    );
}

#[test]
fn label_is_detected_or_specified() {
    // A typical image table: the label comes first, and the corner pixel is always black.
    let images: String = (0..30)
        .map(|row| format!("{},{},7,0\n", row % 3, row * 8))
        .collect();
    assert_eq!(settings(&inspect(&images)).label, Some(0));
    let species = format!("species,length,size\n{images}").replace("7,0\n", "7\n");
    assert_eq!(settings(&inspect(&species)).label, Some(0));
    let explicit_hints = |label| DataHints {
        label: Some(label),
        ..hints()
    };
    for label in [
        Label::Name("Species".to_owned()),
        Label::Number(1),
        Label::First,
    ] {
        let inspection =
            inspect_bytes("rows.csv", species.as_bytes(), &explicit_hints(label)).expect("a table");
        assert_eq!(settings(&inspection).label, Some(0));
    }
    assert_eq!(
        error_text(&species, &explicit_hints(Label::Name("kind".to_owned()))),
        "rows.csv: data.label refers to column \"kind\", which does not exist; expected one \
         of \"species\", \"length\", \"size\""
    );
    let problem = error_text(&images, &explicit_hints(Label::Last));
    assert!(
        problem.starts_with(
            "rows.csv: the label is \"0\" in all 30 rows, but training needs at least two \
             classes"
        ),
        "{problem}"
    );
    let decimals: String = (0..30)
        .map(|row| format!("{row}.25,{}.5\n", row * 2))
        .collect();
    let problem = error_text(&decimals, &hints());
    assert!(
        problem.contains("neither the last column (30 distinct decimals) nor the first one"),
        "{problem}"
    );
    let duplicated_label: String = (0..30)
        .map(|row| format!("{},{},{}\n", row * 7 % 4, row % 3, row % 3))
        .collect();
    let problem = error_text(&duplicated_label, &hints());
    assert!(
        problem.starts_with("rows.csv: column 2 is the same as the label in every row"),
        "{problem}"
    );
}

#[test]
fn column_with_few_distinct_strings_is_categorical() {
    let row = |row: u32| {
        format!(
            "{},{},{}\n",
            ["male", "female"][row as usize % 2],
            row * 3 % 7,
            row % 3
        )
    };
    let text: String = (0..30).map(row).collect();
    let inspection = inspect(&format!("sex,age,class\n{text}"));
    assert_eq!(inspection.num_features, 3);
    assert_eq!(settings(&inspection).categories[&0], ["male", "female"]);
    let rows_with_names: String = (0..30)
        .map(|row| format!("Mr. {row},{},{}\n", row * 3 % 7, row % 3))
        .collect();
    assert_eq!(
        error_text(&format!("name,age,class\n{rows_with_names}"), &hints()),
        "rows.csv: \"name\" is free text or an identifier (30 distinct values), which cannot be a \
         feature; list the columns to use, e.g. data.columns = [\"age\"]; or, to use \"name\" as \
         a category, add \"name=category\" to data.types, and set data.parser_version = 6"
    );
    let selected_columns = DataHints {
        columns: vec!["age".to_owned()],
        ..hints()
    };
    let inspection = inspect_bytes(
        "rows.csv",
        format!("name,age,class\n{rows_with_names}").as_bytes(),
        &selected_columns,
    )
    .expect("a table");
    assert_eq!(
        (inspection.num_features, settings(&inspection).features),
        (1, vec![(1, 1)])
    );
}

#[test]
fn missing_values_are_filled_or_reported_with_their_line() {
    let text = clean_table().replacen("0.0,", "?,", 1);
    let problem = error_text(&text, &hints());
    assert!(
        problem.starts_with("rows.csv:1: field 1 is \"?\"; fill it in, or set data.missing"),
        "{problem}"
    );
    for fill in [
        MissingValues::Mean,
        MissingValues::Drop,
        MissingValues::Value(0.0),
    ] {
        let fill_hints = DataHints {
            missing: Some(fill),
            ..hints()
        };
        let inspection = inspect_bytes("rows.csv", text.as_bytes(), &fill_hints).expect("a table");
        assert_eq!(settings(&inspection).missing, Some(fill));
        // If no value is missing, the settings stay at their defaults.
        assert_eq!(
            inspect_bytes("rows.csv", clean_table().as_bytes(), &fill_hints)
                .expect("a table")
                .parse_settings,
            ""
        );
    }
}

#[test]
fn row_errors_report_their_line() {
    let clean = clean_table();
    for (text, expected) in [
        (
            clean.replacen("0.0,", "about 0.0,", 1),
            "rows.csv:1: field 1 is \"about 0.0\", expected a finite number",
        ),
        (
            clean.replacen("0.0,", "#DIV/0!,", 1),
            "rows.csv:1: field 1 is \"#DIV/0!\", expected a finite number",
        ),
        (
            clean.replacen('\n', ",5\n", 1),
            "rows.csv:1: 4 fields, expected 3 as in the other rows; fix the row",
        ),
        (
            format!("{clean}\"open,1,2\n"),
            "rows.csv:31: a quote is opened here and never closed",
        ),
        (
            format!("{}1.234;5,5;0\n", clean.replace(',', ";")),
            "rows.csv:31: \"5,5\" uses a decimal comma, but ",
        ),
        (
            String::new(),
            "rows.csv: the file is empty; check that it was written successfully",
        ),
        (
            "one\ntwo\nthree\n".to_owned(),
            "rows.csv: no rows with two or more fields were found",
        ),
    ] {
        let problem = error_text(&text, &hints());
        assert!(
            problem.starts_with(expected),
            "{problem}\nexpected {expected}"
        );
    }
}

#[test]
fn very_different_feature_scales_cause_a_warning() {
    let text: String = (0..30)
        .map(|row| format!("{},{},{}\n", row * 90_000, f64::from(row) / 60.0, row % 3))
        .collect();
    let inspection = inspect(&text);
    assert_eq!(
        inspection.warnings,
        [
            "column 1 reaches 2610000 but column 2 only 4.833e-1, so the larger feature \
             will dominate; set data.standardize = true to weight all features equally"
        ]
    );
    let standardize_hints = DataHints {
        standardize: true,
        ..hints()
    };
    let inspection =
        inspect_bytes("rows.csv", text.as_bytes(), &standardize_hints).expect("a table");
    assert_eq!(
        (
            inspection.warnings.len(),
            inspection.parse_settings.as_str()
        ),
        (0, r#"{"standardize":true}"#)
    );
}

#[test]
fn json_lines_are_read_as_a_table() {
    let line = |row: usize| {
        let kind = ["oak", "ash", "elm"][row % 3];
        format!(
            "{{\"width\": {}, \"length\": {:?}, \"kind\": \"{kind}\"}}\n",
            row * 7 % 5,
            row as f64 / 8.0
        )
    };
    let inspection = inspect(&(0..30).map(line).collect::<String>());
    assert_eq!(
        inspection.parse_settings,
        r#"{"separator":"{","label":0,"classes":["oak","ash","elm"]}"#
    );
    let names: Vec<&str> = inspection
        .columns
        .iter()
        .map(|column| column.name.as_str())
        .collect();
    assert_eq!(names, ["kind", "length", "width"]);
    assert!(
        inspection.summary.ends_with("; JSON Lines"),
        "{}",
        inspection.summary
    );
}

#[test]
fn code_page_is_refused_unless_the_job_names_it() {
    for (encoding, name) in [
        (encoding_rs::WINDOWS_1252, "Weißdorn"),
        (encoding_rs::SHIFT_JIS, "さくら"),
    ] {
        let text = table("", |row| {
            let class = ["Buche", "Eiche", name][row % 3];
            format!("{},{},{class}", row * 3 % 7, row * 5 % 11)
        });
        let bytes = encoding.encode(&text).0;
        assert_eq!(
            inspect_bytes("rows.csv", &bytes, &hints()).expect_err("a code page"),
            "rows.csv:3: this line is not valid UTF-8; save the file as UTF-8, or name its \
             encoding with --set data.encoding=LABEL (--encoding with init, predict and evaluate): \
             windows-1252 for Western European text, windows-1251 for Cyrillic, gbk for Simplified \
             Chinese, big5 for Traditional Chinese, or shift_jis for Japanese"
        );
        let named = DataHints {
            encoding: Some(encoding.name().to_owned()),
            ..hints()
        };
        let inspection = inspect_bytes("rows.csv", &bytes, &named).expect("a table");
        assert_eq!(settings(&inspection).classes[2], name);
        let marked = inspect_with(&format!("\u{feff}{text}"), &named);
        assert_eq!(settings(&marked).classes[2], name);
    }
}

#[test]
fn invalid_line_is_counted_across_chunks() {
    for ending in ["\n", "\r\n", "\r"] {
        let rows = format!("1,2,é{ending}").repeat(20_000);
        let bytes = [rows.as_bytes(), b"1,2,\xe9,"].concat();
        let problem = inspect_bytes("rows.csv", &bytes, &hints()).expect_err("an invalid byte");
        assert!(problem.starts_with("rows.csv:20001: "), "{problem}");
    }
}

#[test]
fn unsupported_files_are_reported_by_type() {
    for (bytes, expected) in [
        (&b"PAR1\x15\x04\x15"[..], "rows.csv: the file is damaged ("),
        (
            b"\x93NUMPY\x01\0v\0{'descr'",
            "rows.csv: this is a NumPy array; ",
        ),
        (b"[{\"a\": 1, \"b\": 2}]\n", "rows.csv: this is JSON; "),
        (
            b"{\n \"a\": [1, 2]\n}\n",
            "rows.csv:1: this looks like JSON, but expected one object per line",
        ),
        (b"{}\n{}\n", "rows.csv: no line contains a key and value; "),
        (
            &[0, 1, 2, 3, 0, 0, 7, 8, 1, 1],
            "rows.csv: this is not a text file; ",
        ),
    ] {
        let problem = inspect_bytes("rows.csv", bytes, &hints()).expect_err("no table");
        assert!(problem.starts_with(expected), "{problem}");
    }
}
