//! Tests for the inspection of token files.

use super::*;
use crate::testing::inspect_bytes;

fn encode_ids<const N: usize>(id: impl Fn(u32) -> [u8; N]) -> Vec<u8> {
    (0..4000_u32)
        .map(|i| i * i % 397)
        .flat_map(|value| id(value).to_vec())
        .collect()
}

#[test]
fn only_plausible_token_type_is_inferred() {
    let hints = DataHints {
        num_classes: Some(400),
        ..DataHints::for_format(&FORMAT)
    };
    let parse_settings = |bytes: &[u8]| {
        inspect_bytes("a.bin", bytes, &hints).map(|inspection| inspection.parse_settings)
    };
    assert_eq!(
        parse_settings(&encode_ids(|id| (id as u16).to_le_bytes())),
        Ok(String::new())
    );
    assert_eq!(
        parse_settings(&encode_ids(u32::to_le_bytes)),
        Ok(r#"{"token_type":"u32"}"#.to_owned())
    );
    assert_eq!(
        parse_settings(&encode_ids(|id| u64::from(id).to_le_bytes())),
        Ok(r#"{"token_type":"i64"}"#.to_owned())
    );
    // A file of zeros is valid as any type.
    let problem = parse_settings(&[0; 64]).expect_err("ambiguous");
    assert!(
        problem.ends_with("specify it with data.token_type"),
        "{problem}"
    );
    let explicit = DataHints {
        token_type: Some(TokenType::U32),
        ..hints.clone()
    };
    assert_eq!(
        inspect_bytes("a.bin", &[0; 64], &explicit).map(|inspection| inspection.count),
        Ok(16)
    );
    let large_vocabulary = DataHints {
        num_classes: Some(50_257),
        ..hints
    };
    let inspection =
        inspect_bytes("a.bin", &encode_ids(u32::to_le_bytes), &large_vocabulary).expect("tokens");
    assert_eq!(
        inspection.warnings,
        [
            "data.vocabulary is 50,257, but the largest token is 396; check that the \
             vocabulary matches this file"
        ]
    );
}

/// With a vocabulary of 65,536 or more, the halves of wide ids are also valid ids.
#[test]
fn wide_ids_with_valid_halves_keep_their_type() {
    for vocabulary in [100_000, 128_256] {
        assert_types_are_preserved(vocabulary);
    }
}

fn assert_types_are_preserved(vocabulary: u32) {
    let hints = DataHints {
        num_classes: Some(vocabulary),
        ..DataHints::for_format(&FORMAT)
    };
    let ids = (0..4000_u32).map(|index| index * 7919 % 128_256);
    let u32_bytes: Vec<u8> = ids.clone().flat_map(u32::to_le_bytes).collect();
    let u64_bytes: Vec<u8> = ids.flat_map(|id| u64::from(id).to_le_bytes()).collect();
    for (bytes, parse_settings) in [
        (u32_bytes, r#"{"token_type":"u32"}"#),
        (u64_bytes, r#"{"token_type":"i64"}"#),
    ] {
        let inspection = inspect_bytes("a.bin", &bytes, &hints).expect("tokens");
        assert_eq!(
            (inspection.parse_settings.as_str(), inspection.count),
            (parse_settings, 4000)
        );
    }
    let u16_bytes: Vec<u8> = (0..4000_u32)
        .flat_map(|index| ((index * 7919 % 65_536) as u16).to_le_bytes())
        .collect();
    let inspection = inspect_bytes("a.bin", &u16_bytes, &hints).expect("tokens");
    assert_eq!(
        (inspection.parse_settings.as_str(), inspection.count),
        ("", 4000)
    );
}

#[test]
fn unsupported_files_are_reported_by_type() {
    let hints = DataHints::for_format(&FORMAT);
    let error_text =
        |bytes: &[u8]| inspect_bytes("a.bin", bytes, &hints).expect_err("not token ids");
    let array = error_text(b"\x93NUMPY\x01\0v\0{'descr': '<f4'");
    assert!(array.contains("its type is not u16"), "{array}");
    let workbook = error_text(b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1");
    assert!(workbook.contains("this is a table (xls)"), "{workbook}");
    // Valid ids can start like a pickle, or like a safetensors length followed by a brace.
    let pickle = [0x80, 2, 7, 0];
    let safetensors_prefix = [9, 0, 0, 0, 0, 0, 0, 0, b'{', b'"', 0, 0, 0, 0, 0, 0];
    for bytes in [&pickle[..], &safetensors_prefix] {
        assert_eq!(inspect::describe_unsupported(bytes), None);
    }
}
