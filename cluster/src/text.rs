//! Formats numbers and counts for messages.

/// Formats `1234567` as `1,234,567`.
#[must_use]
pub fn format_integer(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a count with its noun: `1 row`, `2 rows`, `3 classes`.
#[must_use]
pub fn format_count(number: u64, singular: &str) -> String {
    let suffix = match number {
        1 => "",
        _ if singular.ends_with('s') => "es",
        _ => "s",
    };
    format!("{} {singular}{suffix}", format_integer(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_digit_groups_and_plural_nouns() {
        assert_eq!(format_count(0, "rank"), "0 ranks");
        assert_eq!(format_count(1, "class"), "1 class");
        assert_eq!(format_count(999, "class"), "999 classes");
        assert_eq!(format_count(1_234_567, "row"), "1,234,567 rows");
    }
}
