//! Quoting for the CSV files that Muster writes.

/// Returns `text` as a CSV cell, quoted if it contains a comma, a quote or a line break.
#[must_use]
pub fn csv_cell(text: &str) -> String {
    if text.contains([',', '"', '\n', '\r']) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text.to_owned()
    }
}
