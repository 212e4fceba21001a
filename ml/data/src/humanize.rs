//! Numbers, counts and names for messages.

pub(crate) use muster_cluster::text::{counted, grouped};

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
