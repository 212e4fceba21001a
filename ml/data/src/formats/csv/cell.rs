//! Parses one table field as a number, a string or a missing value.

use std::borrow::Cow;

use unicode_normalization::{IsNormalized, UnicodeNormalization as _, is_nfc_quick};

/// The value of a field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Cell<'a> {
    Number(f64),
    Text(&'a str),
    Missing,
}

/// Common placeholders for a missing value.
const MISSING_PLACEHOLDERS: [&str; 9] = ["?", "NA", "N/A", "#N/A", "NAN", "NULL", "NONE", ".", "-"];

/// Whether a missing-value placeholder could be a real value, such as the class `None`, or the
/// class `-` in a column that also has `+`.
pub(super) fn may_be_text(field: &str) -> bool {
    field == "-" || field.eq_ignore_ascii_case("none")
}

/// Parses a field, which must already be trimmed.
pub(super) fn parse_cell(field: &str, decimal_comma: bool) -> Cell<'_> {
    if let Some(number) = parse_number(field, decimal_comma) {
        return Cell::Number(number);
    }
    // Placeholders are case-insensitive and at most four characters long.
    let is_missing = field.len() <= 4
        && MISSING_PLACEHOLDERS
            .iter()
            .any(|word| field.eq_ignore_ascii_case(word));
    if field.is_empty() || is_missing {
        Cell::Missing
    } else {
        Cell::Text(field)
    }
}

/// Parses a finite number. Thousands separators are not accepted, because `1,234` is ambiguous.
pub(super) fn parse_number(field: &str, decimal_comma: bool) -> Option<f64> {
    let bytes = field.as_bytes();
    // Fast path: most fields in most tables are short integers.
    if (1..=9).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_digit) {
        let value = bytes
            .iter()
            .fold(0_u32, |value, digit| value * 10 + u32::from(digit - b'0'));
        return Some(f64::from(value));
    }
    let first = bytes.first()?;
    // Rust's parser would also accept "inf", "nan" and "infinity".
    let has_numeric_start =
        first.is_ascii_digit() || b"+-.,".contains(first) || field.starts_with('\u{2212}');
    if !has_numeric_start || !bytes.iter().any(u8::is_ascii_digit) {
        return None;
    }
    let mut text = Cow::Borrowed(field);
    if let Some(rest) = field.strip_prefix('\u{2212}') {
        text = Cow::Owned(format!("-{rest}"));
    }
    if decimal_comma {
        if text.contains('.') {
            return None;
        }
        text = Cow::Owned(text.replacen(',', ".", 1));
    }
    text.parse().ok().filter(|value: &f64| value.is_finite())
}

/// Parses a finite number with either a decimal point or a decimal comma.
pub(super) fn parse_any_number(field: &str) -> Option<f64> {
    parse_number(field, false).or_else(|| parse_number(field, true))
}

/// Parses a number with a decimal point or comma, without knowing the table's dialect. Returns
/// `None` for a comma that could separate thousands.
#[must_use]
pub fn parse_unambiguous_number(field: &str) -> Option<f64> {
    let with_comma = || parse_number(field, true).filter(|_| !may_be_thousands(field));
    parse_number(field, false).or_else(with_comma)
}

/// Whether a trimmed field is empty, or a placeholder for a missing value.
#[must_use]
pub fn is_missing(field: &str) -> bool {
    parse_cell(field, false) == Cell::Missing
}

/// Whether the point or comma in a number could be a thousands separator.
pub(super) fn may_be_thousands(text: &str) -> bool {
    let (integer_part, fraction) = text.split_once([',', '.']).unwrap_or((text, ""));
    let integer_part = integer_part.trim_start_matches(['-', '+', '\u{2212}']);
    fraction.len() == 3 && (1..=3).contains(&integer_part.len()) && !integer_part.starts_with('0')
}

/// Normalizes a string to Unicode NFC for comparison, because some systems store an accent as a
/// separate character.
pub(super) fn normalize_nfc(text: &str) -> Cow<'_, str> {
    if text.is_ascii() || is_nfc_quick(text.chars()) == IsNormalized::Yes {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(text.nfc().collect())
    }
}

/// Normalizes a word so that variants such as `Oak`, `OAK.` and full-width letters compare equal.
pub(super) fn fold_case(text: &str) -> String {
    let lowercase: String = text.nfkc().flat_map(char::to_lowercase).collect();
    lowercase.trim().trim_end_matches('.').to_owned()
}

/// Returns the class name for a cell in parser version 1, which writes a number in its shortest
/// form.
pub(super) fn class_name(cell: Cell<'_>) -> Option<Cow<'_, str>> {
    match cell {
        Cell::Number(number) => Some(Cow::Owned(format!("{}", number + 0.0))),
        Cell::Text(text) => Some(normalize_nfc(text)),
        Cell::Missing => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_parse_in_common_notations() {
        for (field, decimal_comma, expected) in [
            ("7", false, Some(7.0)),
            ("007", false, Some(7.0)),
            ("4294967296", false, Some(4_294_967_296.0)),
            ("-0.5", false, Some(-0.5)),
            ("+.5e-3", false, Some(0.0005)),
            ("\u{2212}3.5", false, Some(-3.5)),
            ("12,5", true, Some(12.5)),
            ("-12,5", true, Some(-12.5)),
            ("12,5", false, None),
            ("1.234,5", true, None),
            ("1,234,567", true, None),
            ("inf", false, None),
            ("1e999", false, None),
            ("about 3", false, None),
            ("3 kg", false, None),
            ("-", false, None),
            ("", false, None),
        ] {
            assert_eq!(parse_number(field, decimal_comma), expected, "{field:?}");
        }
    }

    #[test]
    fn placeholders_parse_as_missing() {
        for field in ["", "?", "NA", "n/a", "nan", "NaN", "null", "#N/A", "."] {
            assert_eq!(parse_cell(field, false), Cell::Missing, "{field:?}");
        }
        assert_eq!(parse_cell("nana", false), Cell::Text("nana"));
        assert_eq!(parse_cell("#DIV/0!", false), Cell::Text("#DIV/0!"));
    }

    #[test]
    fn folding_merges_only_variants_of_the_same_word() {
        for variant in ["OAK", "Oak.", "\u{ff4f}\u{ff41}\u{ff4b}", " oak "] {
            assert_eq!(fold_case(variant), "oak");
        }
        assert_ne!(fold_case("<=50K"), fold_case(">50K"));
        assert_eq!(normalize_nfc("e\u{301}"), "\u{e9}");
    }

    #[test]
    fn numeric_class_names_are_normalized() {
        let name = |field| class_name(parse_cell(field, false)).map(Cow::into_owned);
        assert_eq!(name("3.0").as_deref(), Some("3"));
        assert_eq!(name("-0").as_deref(), Some("0"));
        assert_eq!(name("oak").as_deref(), Some("oak"));
        assert_eq!(name("?"), None);
    }
}
