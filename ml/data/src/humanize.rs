//! Numbers, counts and names for messages.

/// `1234567` as `1,234,567`.
pub(crate) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// `1 row`, `2 rows`.
pub(crate) fn counted(number: u64, one: &str) -> String {
    let ending = match (number, one) {
        (1, _) => "",
        (_, "class") => "es",
        _ => "s",
    };
    format!("{} {one}{ending}", grouped(number))
}

/// Notes behind a summary, if there are any: `; one, two`.
pub(crate) fn suffix(notes: &[String]) -> String {
    match notes {
        [] => String::new(),
        notes => format!("; {}", notes.join(", ")),
    }
}

/// A name from a file, shortened and with control characters escaped.
pub(crate) fn printable(text: &str) -> String {
    const MAX: usize = 24;
    let shown: String = text.chars().take(MAX).collect();
    let rest = if shown.len() < text.len() { "..." } else { "" };
    format!("{}{rest}", shown.escape_debug())
}

/// A number, rounded to four digits where it is long.
pub(crate) fn rounded(number: f64) -> String {
    let text = format!("{number}");
    if text.len() <= 8 {
        text
    } else {
        format!("{number:.3e}")
    }
}
