//! Recognizes numbers with a unit, such as `12 kg`, `$5` and `5%`, to name them in messages.

use super::cell::parse_any_number;
use crate::error::quoted;

const CURRENCY_SIGNS: [char; 9] = ['$', '€', '£', '¥', '₹', '₩', '₽', '₺', '¢'];
const CURRENCY_CODES: [&str; 8] = ["USD", "EUR", "GBP", "JPY", "CHF", "CNY", "INR", "Rs"];
const MAX_UNIT_CHARS: usize = 8;

/// Returns the currency before a number, or else the unit after it.
pub(super) fn find_unit(text: &str) -> Option<&str> {
    if parse_any_number(text).is_some() {
        return None;
    }
    let (prefix, rest) = text.split_at(text.find(|character: char| character.is_ascii_digit())?);
    let prefix = prefix.trim_matches(|character: char| {
        character.is_whitespace() || "+-\u{2212}.".contains(character)
    });
    let suffix = rest.trim_start_matches(|character: char| {
        character.is_ascii_digit() || character.is_whitespace() || ".,'".contains(character)
    });
    let is_short = |unit: &str| unit.chars().count() <= MAX_UNIT_CHARS && !unit.contains(' ');
    if !prefix.is_empty() {
        let is_currency = prefix.ends_with(CURRENCY_SIGNS) || CURRENCY_CODES.contains(&prefix);
        return (is_currency && is_short(prefix)).then_some(prefix);
    }
    let mut characters = suffix.chars();
    let first = characters.next()?;
    // A unit may end with a power, as `m2` does.
    characters.next_back();
    let is_unit =
        (first.is_alphabetic() || CURRENCY_SIGNS.contains(&first) || "%‰°".contains(first))
            && !characters.any(|character| character.is_ascii_digit());
    (is_unit && is_short(suffix)).then_some(suffix)
}

/// Describes the value `text` of the target with the quoted `name`, if it has a unit.
pub(super) fn target_problem(name: &str, text: &str) -> Option<String> {
    Some(format!(
        "the target {name} is {}, a number with the unit {}; remove the units from this column, \
         and write all its values in the same unit",
        quoted(text),
        quoted(find_unit(text)?)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_found_before_and_after_numbers() {
        for (text, unit) in [
            ("12 kg", "kg"),
            ("12,5\u{a0}km/h", "km/h"),
            ("-3.5°C", "°C"),
            ("80 m2", "m2"),
            ("5%", "%"),
            ("1 200,50 €", "€"),
            ("-$1,200.50", "$"),
            ("R$ 5", "R$"),
            ("USD 5", "USD"),
        ] {
            assert_eq!(find_unit(text), Some(unit));
        }
        for text in [
            "1e5",
            "oak",
            "A12",
            "2024-01-02",
            "3f9a2c",
            "1.2.3",
            "12 Main St",
            "",
        ] {
            assert_eq!(find_unit(text), None, "{text}");
        }
    }
}
