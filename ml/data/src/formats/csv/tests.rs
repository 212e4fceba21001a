//! Tests with tables as saved by hand, on Windows and by spreadsheets. Each is either read like the
//! clean table or rejected with a reason.

mod dialects;

use super::reading::Reading;
use super::*;
use crate::look::Found;
use crate::testing::find_in;

/// Returns a table with two features and three classes numbered from 0.
fn clean() -> String {
    let rows = (0..30).map(|row| {
        let (class, part) = (row % 3, f64::from(row) / 8.0);
        format!("{:?},{:?},{class}\n", part + f64::from(class), 3.5 - part)
    });
    rows.collect()
}

fn hints() -> DataHints {
    DataHints::of(&FORMAT)
}

fn found(text: &str) -> Found {
    find_in("rows.csv", text.as_bytes(), &hints()).expect("a table")
}

fn error_text(text: &str, hints: &DataHints) -> String {
    find_in("rows.csv", text.as_bytes(), hints).expect_err("no table")
}

fn reading(found: &Found) -> Reading {
    crate::reading::from_text(&found.reading).expect("valid data.reading")
}

#[test]
fn clean_table_has_default_settings() {
    let found = found(&clean());
    assert_eq!(found.reading, "");
    assert_eq!(
        (found.num_features, found.num_classes, found.number),
        (2, 3, 30)
    );
    assert_eq!(
        found.summary,
        "30 rows, 2 features, 3 classes in column 3 (0: 10, 1: 10, 2: 10)"
    );
    assert_eq!(found.warnings, [""; 0]);
}

/// Each variant of the clean table adds only the settings that it needs to `data.reading`.
#[test]
fn each_dialect_adds_only_the_settings_it_needs() {
    let clean = clean();
    let crlf = clean.replace('\n', "\r\n");
    let mac = clean.replace('\n', "\r");
    let header = format!("length,width,kind\n{clean}");
    let quoted: String = clean
        .lines()
        .map(|line| format!("\"{}\"\n", line.replace(',', "\",\"")))
        .collect();
    let comma = clean.replace(',', ";").replace('.', ",");
    let pandas = format!("0,1,2\n{clean}").replace("0,1,2\n", "a,b,target\n");
    for (what, text, expected) in [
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
        assert_eq!(found(&text).reading, expected, "{what}");
    }
    let utf16: Vec<u8> = format!("\u{feff}{clean}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let found = find_in("rows.csv", &utf16, &hints()).expect("a table");
    assert_eq!(found.reading, r#"{"encoding":"utf-16le"}"#);
}

#[test]
fn leading_row_number_column_is_not_a_feature() {
    let body: Vec<String> = clean()
        .lines()
        .enumerate()
        .map(|(row, line)| format!("{row},{line}\n"))
        .collect();
    let numbered = format!(",length,width,kind\n{}", body.concat());
    let found_in = found(&numbered);
    assert_eq!(reading(&found_in).features, [(1, 2)]);
    assert!(
        found_in
            .summary
            .ends_with("; a header, ignoring column 1 (row numbers)"),
        "{}",
        found_in.summary
    );
    // R writes row names but no header for that column.
    let rows: Vec<String> = clean()
        .lines()
        .enumerate()
        .map(|(row, line)| format!("\"{}\" {}\n", row + 1, line.replace(',', " ")))
        .collect();
    let table = format!("\"length\" \"width\" \"kind\"\n{}", rows.concat());
    let found_in = found(&table);
    assert_eq!(
        (reading(&found_in).features, found_in.num_features),
        (vec![(1, 2)], 2)
    );
    // An explicit feature count overrides the heuristic.
    let wide = DataHints {
        num_features: Some(3),
        ..hints()
    };
    let found = find_in("rows.csv", numbered.as_bytes(), &wide).expect("a table");
    assert_eq!((found.num_features, reading(&found).features), (3, vec![]));
}

#[test]
fn classes_are_ordered_by_value_or_first_appearance() {
    let clean = clean();
    let named = |names: [&str; 3]| {
        let line = |line: &str| {
            let (features, class) = line.rsplit_once(',').expect("three fields");
            format!(
                "{features},{}\n",
                names[class.parse::<usize>().expect("a class")]
            )
        };
        clean.lines().map(line).collect::<String>()
    };
    let classes = |text: &str| reading(&found(text)).classes;
    assert_eq!(
        classes(&named(["oak", "ash", "elm"])),
        ["oak", "ash", "elm"]
    );
    assert_eq!(classes(&named(["3", "1", "2"])), ["1", "2", "3"]);
    assert_eq!(classes(&named(["10", "9", "11.0"])), ["9", "10", "11"]);
    assert_eq!(classes(&named(["0.0", "1.0", "2.0"])), [""; 0]);
    assert_eq!(
        classes(&named(["<=50K", ">50K", "?-"])),
        ["<=50K", ">50K", "?-"]
    );
    // A decomposed accent, as macOS writes it, is the same letter.
    let text = named(["\u{e9}lan", "ash", "elm"]).replacen('\u{e9}', "e\u{301}", 1);
    assert_eq!(classes(&text), ["\u{e9}lan", "ash", "elm"]);
    let text = named(["oak", "ash", "elm"]).replacen("oak", "Oak", 1);
    assert_eq!(
        error_text(&text, &hints()),
        "rows.csv:4: the class \"oak\" is spelled like \"Oak\" on line 1; use one spelling, \
         or set data.num_classes = 4 to keep them separate"
    );
    let asked = DataHints {
        num_classes: Some(3),
        ..hints()
    };
    let one_too_many = error_text(&text, &asked);
    assert!(
        one_too_many.starts_with("rows.csv:1: the label has 4 classes, but data.num_classes is 3"),
        "{one_too_many}"
    );
}

#[test]
fn label_is_detected_or_specified() {
    // A typical image table: the label comes first, and the corner pixel is always black.
    let images: String = (0..30)
        .map(|row| format!("{},{},7,0\n", row % 3, row * 8))
        .collect();
    assert_eq!(reading(&found(&images)).label, Some(0));
    let species = format!("species,length,size\n{images}").replace("7,0\n", "7\n");
    assert_eq!(reading(&found(&species)).label, Some(0));
    let asked = |label| DataHints {
        label: Some(label),
        ..hints()
    };
    for label in [
        Label::Name("Species".to_owned()),
        Label::Number(1),
        Label::First,
    ] {
        let found = find_in("rows.csv", species.as_bytes(), &asked(label)).expect("a table");
        assert_eq!(reading(&found).label, Some(0));
    }
    assert_eq!(
        error_text(&species, &asked(Label::Name("kind".to_owned()))),
        "rows.csv: data.label refers to column \"kind\", which does not exist; expected one \
         of \"species\", \"length\", \"size\""
    );
    let one = error_text(&images, &asked(Label::Last));
    assert!(
        one.starts_with(
            "rows.csv: the label is \"0\" in all 30 rows, but training needs at least two \
             classes"
        ),
        "{one}"
    );
    let decimals: String = (0..30)
        .map(|row| format!("{row}.25,{}.5\n", row * 2))
        .collect();
    let none = error_text(&decimals, &hints());
    assert!(
        none.contains("neither the last column (30 distinct decimals) nor the first one"),
        "{none}"
    );
    let twice: String = (0..30)
        .map(|row| format!("{},{},{}\n", row * 7 % 4, row % 3, row % 3))
        .collect();
    let same = error_text(&twice, &hints());
    assert!(
        same.starts_with("rows.csv: column 2 is the same as the label in every row"),
        "{same}"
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
    let found_in = found(&format!("sex,age,class\n{text}"));
    assert_eq!(found_in.num_features, 3);
    assert_eq!(reading(&found_in).texts[&0], ["male", "female"]);
    let named: String = (0..30)
        .map(|row| format!("Mr. {row},{},{}\n", row * 3 % 7, row % 3))
        .collect();
    assert_eq!(
        error_text(&format!("name,age,class\n{named}"), &hints()),
        "rows.csv: \"name\" has 30 distinct text values, too many for a feature; list the \
         columns to use, e.g. data.columns = [\"age\"]"
    );
    let some = DataHints {
        columns: vec!["age".to_owned()],
        ..hints()
    };
    let found = find_in(
        "rows.csv",
        format!("name,age,class\n{named}").as_bytes(),
        &some,
    )
    .expect("a table");
    assert_eq!(
        (found.num_features, reading(&found).features),
        (1, vec![(1, 1)])
    );
}

#[test]
fn missing_values_are_filled_or_reported_with_their_line() {
    let text = clean().replacen("0.0,", "?,", 1);
    let problem = error_text(&text, &hints());
    assert!(
        problem.starts_with("rows.csv:1: field 1 is \"?\"; fill it in, or set data.missing"),
        "{problem}"
    );
    for fill in [Fill::Mean, Fill::Drop, Fill::Value(0.0)] {
        let filled = DataHints {
            missing: Some(fill),
            ..hints()
        };
        let found_in = find_in("rows.csv", text.as_bytes(), &filled).expect("a table");
        assert_eq!(reading(&found_in).missing, Some(fill));
        // If no value is missing, the settings stay at their defaults.
        assert_eq!(
            find_in("rows.csv", clean().as_bytes(), &filled)
                .expect("a table")
                .reading,
            ""
        );
    }
}

#[test]
fn row_errors_report_their_line() {
    let clean = clean();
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
    let found_in = found(&text);
    assert_eq!(
        found_in.warnings,
        [
            "column 1 reaches 2610000 but column 2 only 4.833e-1, so the larger feature \
             will dominate; set data.standardize = true to weight all features equally"
        ]
    );
    let standard = DataHints {
        standardize: true,
        ..hints()
    };
    let found = find_in("rows.csv", text.as_bytes(), &standard).expect("a table");
    assert_eq!(
        (found.warnings.len(), found.reading.as_str()),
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
    let found_in = found(&(0..30).map(line).collect::<String>());
    assert_eq!(
        found_in.reading,
        r#"{"separator":"{","label":0,"classes":["oak","ash","elm"]}"#
    );
    let names: Vec<&str> = found_in
        .columns
        .iter()
        .map(|column| column.name.as_str())
        .collect();
    assert_eq!(names, ["kind", "length", "width"]);
    assert!(
        found_in.summary.ends_with("; JSON Lines"),
        "{}",
        found_in.summary
    );
}

#[test]
fn code_page_is_detected_from_the_content() {
    let text: String = (0..30)
        .map(|row| {
            format!(
                "{},{},{}\n",
                row * 3 % 7,
                row * 5 % 11,
                ["Buche", "Eiche", "Weißdorn-Gebüsch"][row % 3]
            )
        })
        .collect();
    let latin = encoding_rs::WINDOWS_1252.encode(&text).0.into_owned();
    let found_in = find_in("rows.csv", &latin, &hints()).expect("a table");
    assert_eq!(reading(&found_in).classes[2], "Weißdorn-Gebüsch");
    // A single code-page byte in a UTF-8 file is an error, not evidence of that code page.
    let mut bytes = text.into_bytes();
    let position = bytes
        .windows(2)
        .position(|pair| pair == "ß".as_bytes())
        .expect("a sharp s");
    bytes.splice(position..position + 2, [0xdf]);
    let problem = find_in("rows.csv", &bytes, &hints()).expect_err("an invalid byte");
    assert!(
        problem.starts_with("rows.csv:3: this line has an invalid byte in an otherwise UTF-8 file"),
        "{problem}"
    );
}

#[test]
fn unsupported_files_are_reported_by_type() {
    for (bytes, expected) in [
        (
            &b"PAR1\x15\x04\x15"[..],
            "rows.csv: this is a Parquet file; save the table as CSV",
        ),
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
        let problem = find_in("rows.csv", bytes, &hints()).expect_err("no table");
        assert!(problem.starts_with(expected), "{problem}");
    }
}
