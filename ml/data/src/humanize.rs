//! Formats numbers, counts and names for messages.

pub(crate) use muster_cluster::text::{format_count, format_integer};

/// Formats notes as a suffix for a summary: `; one, two`. Empty if there are no notes.
pub(crate) fn notes_suffix(notes: &[String]) -> String {
    match notes {
        [] => String::new(),
        notes => format!("; {}", notes.join(", ")),
    }
}

/// Truncates a name from a file and escapes its control characters.
pub(crate) fn printable(text: &str) -> String {
    const MAX_CHARS: usize = 24;
    let prefix: String = text.chars().take(MAX_CHARS).collect();
    let ellipsis = if prefix.len() < text.len() { "..." } else { "" };
    format!("{}{ellipsis}", prefix.escape_debug())
}

/// Formats a number, rounding it to four significant digits if it is long.
pub(crate) fn format_rounded(number: f64) -> String {
    let text = format!("{number}");
    if text.len() <= 8 {
        text
    } else {
        format!("{number:.3e}")
    }
}
