//! Recognizes and removes the thousands separators of numbers.

use std::borrow::Cow;

const SEPARATORS: &str = ",. '\u{a0}\u{202f}\u{2019}";

/// Returns the separator of a number whose digits could be grouped, such as `1,502.22`, `1.502,22`,
/// `1 502` or the Indian `1,50,222`.
pub(super) fn find_separator(text: &str) -> Option<char> {
    let text = text.strip_prefix(['-', '+', '\u{2212}']).unwrap_or(text);
    let separator = text.chars().find(|letter| !letter.is_ascii_digit());
    let separator = separator.filter(|separator| SEPARATORS.contains(*separator))?;
    let is_decimal = |letter: char| letter != separator && matches!(letter, '.' | ',');
    let (integer, fraction) = text.split_once(is_decimal).unwrap_or((text, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let mut groups = integer.split(separator);
    let is_grouped = is_digits(fraction)
        && groups.clone().all(is_digits)
        && groups
            .next()
            .is_some_and(|first| first.len() <= 3 && !first.starts_with('0'))
        && groups.next_back()?.len() == 3
        && groups.all(|group| group.len() == 3 || group.len() == 2 && separator == ',');
    is_grouped.then_some(separator)
}

/// Removes a column's separator from a number that is grouped with it.
pub(super) fn ungroup(text: &str, separator: Option<char>) -> Cow<'_, str> {
    match separator.filter(|_| find_separator(text) == separator) {
        Some(separator) => text.replace(separator, "").into(),
        None => text.into(),
    }
}
