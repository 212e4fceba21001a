//! Texts: what they are taken for.

use super::*;
use crate::testing::find_in;

#[test]
fn texts_are_decoded_where_they_are_no_plain_utf8() {
    let hints = DataHints::of(&FORMAT);
    let reading = |bytes: &[u8]| find_in("a.txt", bytes, &hints).map(|found| found.reading);
    let text = "Ein Märchen. Es war einmal eine süße Dirne, die hatte jedermann lieb. ".repeat(9);
    assert_eq!(reading(text.as_bytes()), Ok(String::new()));
    assert_eq!(
        reading(format!("\u{feff}{text}").as_bytes()),
        Ok(r#"{"encoding":"utf-8"}"#.to_owned())
    );
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(reading(&utf16), Ok(r#"{"encoding":"utf-16le"}"#.to_owned()));
    let latin = encoding_rs::WINDOWS_1252.encode(&text).0;
    assert_eq!(
        reading(&latin),
        Ok(r#"{"encoding":"windows-1252"}"#.to_owned())
    );
    // As a text is cut that was too long: bytes are tokens, and one that spells nothing does no harm.
    let cut = find_in(
        "a.txt",
        &text.as_bytes()[..=text.rfind('ä').expect("one")],
        &hints,
    )
    .expect("a text");
    assert_eq!(
        (cut.reading.as_str(), &cut.warnings[..]),
        (
            "",
            &["line 1 has a byte that is no UTF-8, which the rest of the text is; it is learnt as it is".to_owned()]
                [..]
        )
    );
    let marked = find_in(
        "a.txt",
        &[&b"\xef\xbb\xbfIt was\nca"[..], &[0xc3]].concat(),
        &hints,
    );
    assert_eq!(marked.map(|found| found.warnings.len()), Ok(1));
    let fault = reading(&[7, 0, 1, 200, 3, 4, 5, 6, 9, 1]).expect_err("no text");
    assert!(fault.starts_with("a.txt: this is no text"), "{fault}");
}

#[test]
fn a_text_may_have_any_content() {
    assert_eq!(unsupported(b"<html><body>"), None);
    assert_eq!(unsupported(b"[1, 2]"), None);
}
