//! Tests for the inspection of text files.

use super::*;
use crate::testing::inspect_bytes;

const TEXT: &str = "Es war einmal\neine süße Dirne.\n";

fn inspect_as(label: Option<&str>, bytes: &[u8]) -> Result<Inspection, String> {
    let hints = DataHints {
        encoding: label.map(str::to_owned),
        ..DataHints::for_format(&FORMAT)
    };
    inspect_bytes("a.txt", bytes, &hints)
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn windows_1252() -> Vec<u8> {
    encoding_rs::WINDOWS_1252.encode(TEXT).0.into_owned()
}

#[test]
fn encoding_comes_from_the_mark_and_then_from_the_job() {
    let marked = format!("\u{feff}{TEXT}");
    for (label, bytes, expected) in [
        (None, Vec::from(TEXT), None),
        (Some("UTF8"), Vec::from(TEXT), None),
        (None, Vec::from(marked.as_str()), Some("utf-8")),
        (Some("latin1"), Vec::from(marked.as_str()), Some("utf-8")),
        (None, utf16(&marked), Some("utf-16le")),
        (Some("utf-16le"), utf16(TEXT), Some("utf-16le")),
        (Some("latin1"), windows_1252(), Some("windows-1252")),
    ] {
        let settings = inspect_as(label, &bytes).expect("a text").parse_settings;
        assert_eq!(crate::stored_encoding(&settings).as_deref(), expected);
    }
}

#[test]
fn other_bytes_are_refused_with_the_cause() {
    for (bytes, expected) in [
        (windows_1252(), "a.txt:2: this line is not valid UTF-8; "),
        (utf16(TEXT), "a.txt:1: the file looks like UTF-16 without"),
        (vec![7, 0, 1, 200, 3, 4], "a.txt: this is not a text file"),
    ] {
        let problem = inspect_as(None, &bytes).expect_err(expected);
        assert!(problem.starts_with(expected), "{problem}");
    }
}

#[test]
fn invalid_bytes_are_tokens_if_the_job_names_utf8() {
    let truncated = b"It was\nca\xc3";
    let problem = inspect_as(None, truncated).expect_err("an invalid byte");
    assert!(problem.contains("the encoding utf-8 keeps"), "{problem}");
    let inspection = inspect_as(Some("utf-8"), truncated).expect("a text");
    assert_eq!(inspection.parse_settings, "");
    assert_eq!(
        inspection.warnings,
        ["line 2 is not valid UTF-8; its bytes are used unchanged"]
    );
}

#[test]
fn html_and_json_are_accepted_as_text() {
    assert_eq!(describe_unsupported(b"<html><body>"), None);
    assert_eq!(describe_unsupported(b"[1, 2]"), None);
}
