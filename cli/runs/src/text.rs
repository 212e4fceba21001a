//! Makes untrusted text safe for a message or a shell.

/// Escapes the control characters in untrusted text, so that it is safe to print to a terminal.
#[must_use]
pub fn escape_control_chars(text: &str) -> String {
    let escaped = |c: char| {
        if c.is_control() {
            c.escape_debug().to_string()
        } else {
            c.to_string()
        }
    };
    text.chars().map(escaped).collect()
}

/// Quotes a string as a single shell word.
#[must_use]
pub fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
