//! Tests for format detection and for the classification of inspection errors.

use super::*;

#[test]
fn first_matching_format_is_detected() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("data");
    for (bytes, expected) in [
        (&b"1.5,2,0\n2.5,1,1\n3.5,0,1\n"[..], "csv"),
        (b"It was the best of times,\nit was the worst\n", "text"),
        (&[7, 0, 1, 0, 3, 4, 5, 6, 9, 1], "tokens"),
    ] {
        std::fs::write(&path, bytes).expect("writable");
        let format = format_of(&path, None).expect("readable");
        assert_eq!(format.name, expected);
    }
}

#[test]
fn text_that_is_cut_off_within_a_character_is_detected() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let text = "It was the best of times,\nit was the worst\n".repeat(4_000);
    std::fs::write(&file, [text.as_bytes(), b"caf\xc3"].concat()).expect("writable");
    let format = format_of(file.path(), Some("utf-8")).expect("readable");
    assert_eq!(format.name, "text");
}

#[test]
fn error_is_a_label_error_exactly_when_it_mentions_the_label_key() {
    use crate::formats::csv::{FORMAT, Label};

    let table = "a,b,c\n1.5,7,0\n2.5,7,1\n3.5,7,0\n4.5,7,1\n";
    let repeated_name = table.replace("a,b", "a,a");
    let empty_column = table.replace(",7,", ",,");
    let named = |name: &str| Some(Label::Name(name.to_owned()));
    let folder = tempfile::tempdir().expect("create a temporary folder");
    let path = folder.path().join("rows.csv");
    for (text, label, column, expected) in [
        (table, named("unknown"), None, true),
        (table, Some(Label::Number(9)), None, true),
        (&repeated_name, named("a"), None, true),
        (table, named("a"), None, true),
        (table, named("b"), None, true),
        (&empty_column, named("b"), None, true),
        (table, None, Some("c"), true),
        ("1.5,2.5\n3.5,4.5\n5.5,6.5\n", None, None, true),
        ("{\"a\": 1, \"b\": 2}\n", None, None, true),
        (table, None, Some("unknown"), false),
        (&repeated_name, None, Some("a"), false),
        ("1,2,0\n1,2,1\n1,2\n", None, None, false),
        ("", None, None, false),
    ] {
        std::fs::write(&path, text).expect("write the file");
        let hints = DataHints {
            label,
            columns: column.map(str::to_owned).into_iter().collect(),
            ..DataHints::for_format(&FORMAT)
        };
        let error = find(&path, &hints).expect_err(text);
        assert_eq!(error.concerns_label(), expected, "{error}");
        assert_eq!(
            error.to_string().contains("data.label"),
            expected,
            "{error}"
        );
    }
}
