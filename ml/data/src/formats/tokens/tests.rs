//! Ids of tokens: what they are taken for.

use super::*;
use crate::testing::find_in;

fn ids<const N: usize>(id: impl Fn(u32) -> [u8; N]) -> Vec<u8> {
    (0..4000_u32)
        .map(|i| i * i % 397)
        .flat_map(|value| id(value).to_vec())
        .collect()
}

#[test]
fn tokens_are_of_the_only_type_that_makes_sense() {
    let hints = DataHints {
        num_classes: Some(400),
        ..DataHints::of(&FORMAT)
    };
    let reading = |bytes: &[u8]| find_in("a.bin", bytes, &hints).map(|found| found.reading);
    assert_eq!(
        reading(&ids(|id| (id as u16).to_le_bytes())),
        Ok(String::new())
    );
    assert_eq!(
        reading(&ids(u32::to_le_bytes)),
        Ok(r#"{"token_type":"u32"}"#.to_owned())
    );
    assert_eq!(
        reading(&ids(|id| u64::from(id).to_le_bytes())),
        Ok(r#"{"token_type":"i64"}"#.to_owned())
    );
    // Zeros alone may be anything.
    let fault = reading(&[0; 64]).expect_err("ambiguous");
    assert!(fault.ends_with("say which with data.token_type"), "{fault}");
    let said = DataHints {
        token_type: Some(TokenType::U32),
        ..hints.clone()
    };
    assert_eq!(
        find_in("a.bin", &[0; 64], &said).map(|found| found.number),
        Ok(16)
    );
    let large = DataHints {
        num_classes: Some(50_257),
        ..hints
    };
    let found = find_in("a.bin", &ids(u32::to_le_bytes), &large).expect("tokens");
    assert_eq!(
        found.warnings,
        [
            "data.vocabulary is 50,257, and the largest token is 396: is it the vocabulary of this file?"
        ]
    );
}

/// Halves of ids make sense as ids, too, wherever the vocabulary has 65,536 tokens or more.
#[test]
fn ids_that_make_sense_as_halves_keep_their_type() {
    for vocabulary in [100_000, 128_256] {
        keep_their_type(vocabulary);
    }
}

fn keep_their_type(vocabulary: u32) {
    let hints = DataHints {
        num_classes: Some(vocabulary),
        ..DataHints::of(&FORMAT)
    };
    let ids = (0..4000_u32).map(|at| at * 7919 % 128_256);
    let four: Vec<u8> = ids.clone().flat_map(u32::to_le_bytes).collect();
    let eight: Vec<u8> = ids.flat_map(|id| u64::from(id).to_le_bytes()).collect();
    for (bytes, reading) in [
        (four, r#"{"token_type":"u32"}"#),
        (eight, r#"{"token_type":"i64"}"#),
    ] {
        let found = find_in("a.bin", &bytes, &hints).expect("tokens");
        assert_eq!((found.reading.as_str(), found.number), (reading, 4000));
    }
    let two: Vec<u8> = (0..4000_u32)
        .flat_map(|at| ((at * 7919 % 65_536) as u16).to_le_bytes())
        .collect();
    let found = find_in("a.bin", &two, &hints).expect("tokens");
    assert_eq!((found.reading.as_str(), found.number), ("", 4000));
}

#[test]
fn what_is_no_array_of_ids_is_named_as_what_it_is() {
    let hints = DataHints::of(&FORMAT);
    let refusal = |bytes: &[u8]| find_in("a.bin", bytes, &hints).expect_err("no ids");
    let array = refusal(b"\x93NUMPY\x01\0v\0{'descr': '<f4'");
    assert!(array.contains("not of u16"), "{array}");
    let workbook = refusal(b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1");
    assert!(workbook.contains("an old Excel workbook"), "{workbook}");
    // Ids may begin with any two bytes, and eight bytes each with a brace.
    let pickle = [0x80, 2, 7, 0];
    let eight_bytes_each = [9, 0, 0, 0, 0, 0, 0, 0, b'{', b'"', 0, 0, 0, 0, 0, 0];
    for bytes in [&pickle[..], &eight_bytes_each] {
        assert_eq!(look::unsupported(bytes), None);
    }
}
