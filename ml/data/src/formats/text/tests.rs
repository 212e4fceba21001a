//! Tests for the inspection of text files.

use super::*;
use crate::testing::inspect_bytes;

#[test]
fn text_is_decoded_unless_it_is_plain_utf8() {
    let hints = DataHints::for_format(&FORMAT);
    let parse_settings = |bytes: &[u8]| {
        inspect_bytes("a.txt", bytes, &hints).map(|inspection| inspection.parse_settings)
    };
    let text = "Ein Märchen. Es war einmal eine süße Dirne, die hatte jedermann lieb. ".repeat(9);
    assert_eq!(parse_settings(text.as_bytes()), Ok(String::new()));
    assert_eq!(
        parse_settings(format!("\u{feff}{text}").as_bytes()),
        Ok(r#"{"encoding":"utf-8"}"#.to_owned())
    );
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(
        parse_settings(&utf16),
        Ok(r#"{"encoding":"utf-16le"}"#.to_owned())
    );
    let latin = encoding_rs::WINDOWS_1252.encode(&text).0;
    assert_eq!(
        parse_settings(&latin),
        Ok(r#"{"encoding":"windows-1252"}"#.to_owned())
    );
    // Text truncated mid-character is accepted: tokens are bytes, so an invalid one is harmless.
    let truncated = inspect_bytes(
        "a.txt",
        &text.as_bytes()[..=text.rfind('ä').expect("one")],
        &hints,
    )
    .expect("a text");
    assert_eq!(
        (truncated.parse_settings.as_str(), &truncated.warnings[..]),
        (
            "",
            &[
                "line 1 has an invalid byte in an otherwise UTF-8 file; the byte is used unchanged"
                    .to_owned()
            ][..]
        )
    );
    let with_bom = inspect_bytes(
        "a.txt",
        &[&b"\xef\xbb\xbfIt was\nca"[..], &[0xc3]].concat(),
        &hints,
    );
    assert_eq!(with_bom.map(|inspection| inspection.warnings.len()), Ok(1));
    let problem = parse_settings(&[7, 0, 1, 200, 3, 4, 5, 6, 9, 1]).expect_err("binary data");
    assert!(
        problem.starts_with("a.txt: this is not a text file"),
        "{problem}"
    );
}

#[test]
fn html_and_json_are_accepted_as_text() {
    assert_eq!(describe_unsupported(b"<html><body>"), None);
    assert_eq!(describe_unsupported(b"[1, 2]"), None);
}
