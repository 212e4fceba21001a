//! Files as people, Windows and spreadsheets save them: each is read like the clean table, or refused
//! with the reason.

mod forms;

use super::reading::Reading;
use super::*;
use crate::look::Found;
use crate::testing::find_in;

/// Two features and three classes, as numbers from 0.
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

fn refusal(text: &str, hints: &DataHints) -> String {
    find_in("rows.csv", text.as_bytes(), hints).expect_err("no table")
}

fn reading(found: &Found) -> Reading {
    crate::reading::of_text(&found.reading).expect("its own text")
}

#[test]
fn a_clean_table_has_the_plain_form() {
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

/// Each way to write the table adds only the necessary settings to the reading of the clean table.
#[test]
fn each_form_adds_what_is_needed_to_read_it_and_no_more() {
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
        ("blanks after commas", clean.replace(',', ", "), ""),
        ("quotes", quoted, ""),
        ("header", header, r#"{"first_line":2}"#),
        ("pandas", pandas, r#"{"first_line":2}"#),
        (
            "semicolons",
            clean.replace(',', ";"),
            r#"{"separator":";"}"#,
        ),
        ("tabs", clean.replace(',', "\t"), r#"{"separator":"\t"}"#),
        ("blanks", clean.replace(',', "   "), r#"{"separator":" "}"#),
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
            "what Excel reads",
            format!("sep=;\n{}", clean.replace(',', ";")),
            r#"{"separator":";","first_line":2}"#,
        ),
        (
            "a separator behind each row",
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
fn a_first_column_that_counts_the_rows_is_no_feature() {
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
            .ends_with("; a header, without column 1, which counts the rows"),
        "{}",
        found_in.summary
    );
    // R names its rows, and not that column.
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
    // A job that says how many features it has is believed.
    let wide = DataHints {
        num_features: Some(3),
        ..hints()
    };
    let found = find_in("rows.csv", numbered.as_bytes(), &wide).expect("a table");
    assert_eq!((found.num_features, reading(&found).features), (3, vec![]));
}

#[test]
fn classes_have_the_order_of_their_numbers_or_of_their_rows() {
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
    // An accent that a Mac keeps apart is the same letter.
    let text = named(["\u{e9}lan", "ash", "elm"]).replacen('\u{e9}', "e\u{301}", 1);
    assert_eq!(classes(&text), ["\u{e9}lan", "ash", "elm"]);
    let text = named(["oak", "ash", "elm"]).replacen("oak", "Oak", 1);
    assert_eq!(
        refusal(&text, &hints()),
        "rows.csv:4: the class \"oak\" is spelled like \"Oak\" of line 1; write both in one way, or say with \
         data.num_classes = 4 that they differ"
    );
    let asked = DataHints {
        num_classes: Some(3),
        ..hints()
    };
    let one_too_many = refusal(&text, &asked);
    assert!(
        one_too_many
            .starts_with("rows.csv:1: the label has 4 classes, and data.num_classes says 3"),
        "{one_too_many}"
    );
}

#[test]
fn the_label_is_found_or_named() {
    // Pictures as their usual files have them: the label in front, and a corner that is always black.
    let pictures: String = (0..30)
        .map(|row| format!("{},{},7,0\n", row % 3, row * 8))
        .collect();
    assert_eq!(reading(&found(&pictures)).label, Some(0));
    let species = format!("species,length,size\n{pictures}").replace("7,0\n", "7\n");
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
        refusal(&species, &asked(Label::Name("kind".to_owned()))),
        "rows.csv: data.label names a column \"kind\", which is not there; expected one of \"species\", \"length\", \
         \"size\""
    );
    let one = refusal(&pictures, &asked(Label::Last));
    assert!(
        one.starts_with(
            "rows.csv: the label is \"0\" in all 30 rows: with one class there is nothing"
        ),
        "{one}"
    );
    let decimals: String = (0..30)
        .map(|row| format!("{row}.25,{}.5\n", row * 2))
        .collect();
    let none = refusal(&decimals, &hints());
    assert!(
        none.contains("neither the last column (30 different decimals) nor the first one"),
        "{none}"
    );
    let twice: String = (0..30)
        .map(|row| format!("{},{},{}\n", row * 7 % 4, row % 3, row % 3))
        .collect();
    let same = refusal(&twice, &hints());
    assert!(
        same.starts_with("rows.csv: column 2 is the same as the label in every row"),
        "{same}"
    );
}

#[test]
fn texts_are_features_where_they_are_few() {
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
        refusal(&format!("name,age,class\n{named}"), &hints()),
        "rows.csv: \"name\" has 30 different texts, which is no feature to learn from; name those that are, e.g. \
         data.columns = [\"age\"]"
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
fn missing_values_are_refused_with_their_place_or_filled() {
    let text = clean().replacen("0.0,", "?,", 1);
    let fault = refusal(&text, &hints());
    assert!(
        fault.starts_with("rows.csv:1: field 1 is \"?\"; fill it in, or say with data.missing"),
        "{fault}"
    );
    for fill in [Fill::Mean, Fill::Drop, Fill::Value(0.0)] {
        let filled = DataHints {
            missing: Some(fill),
            ..hints()
        };
        let found_in = find_in("rows.csv", text.as_bytes(), &filled).expect("a table");
        assert_eq!(reading(&found_in).missing, Some(fill));
        // Where nothing is missing the plain form stays.
        assert_eq!(
            find_in("rows.csv", clean().as_bytes(), &filled)
                .expect("a table")
                .reading,
            ""
        );
    }
}

#[test]
fn what_is_wrong_in_a_row_is_named_there() {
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
            "rows.csv:1: 4 fields, expected 3 as in the other rows; mend the row",
        ),
        (
            format!("{clean}\"open,1,2\n"),
            "rows.csv:31: a quote is opened here and never closed",
        ),
        (
            format!("{}1.234;5,5;0\n", clean.replace(',', ";")),
            "rows.csv:31: \"5,5\" has a comma where line ",
        ),
        (
            String::new(),
            "rows.csv: the file is empty; did what wrote it end well?",
        ),
        (
            "one\ntwo\nthree\n".to_owned(),
            "rows.csv: no rows with two or more fields were found",
        ),
    ] {
        let fault = refusal(&text, &hints());
        assert!(fault.starts_with(expected), "{fault}\nexpected {expected}");
    }
}

#[test]
fn features_of_very_different_sizes_are_a_warning() {
    let text: String = (0..30)
        .map(|row| format!("{},{},{}\n", row * 90_000, f64::from(row) / 60.0, row % 3))
        .collect();
    let found_in = found(&text);
    assert_eq!(
        found_in.warnings,
        [
            "column 1 goes up to 2610000 and column 2 to 4.833e-1, and the larger one drowns the other; \
          data.standardize = true gives all the same weight"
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
fn lines_of_json_are_rows_of_a_table() {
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
fn code_pages_are_found_by_what_they_spell() {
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
    // One byte of a code page in a text that is UTF-8 is a slip, and no code page.
    let mut slip = text.into_bytes();
    let place = slip
        .windows(2)
        .position(|pair| pair == "ß".as_bytes())
        .expect("a sharp s");
    slip.splice(place..place + 2, [0xdf]);
    let fault = find_in("rows.csv", &slip, &hints()).expect_err("a slip");
    assert!(
        fault.starts_with("rows.csv:3: a byte of this line is no UTF-8, which the rest"),
        "{fault}"
    );
}

#[test]
fn what_is_no_table_is_named_as_what_it_is() {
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
            "rows.csv:1: this is JSON, and expected was an object in each line",
        ),
        (b"{}\n{}\n", "rows.csv: no line has a key with a value; "),
        (
            &[0, 1, 2, 3, 0, 0, 7, 8, 1, 1],
            "rows.csv: this is no text; ",
        ),
    ] {
        let fault = find_in("rows.csv", bytes, &hints()).expect_err("no table");
        assert!(fault.starts_with(expected), "{fault}");
    }
}
