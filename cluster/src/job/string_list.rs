//! Reads the lists of strings that a job's table stores as text.

/// Parses a TOML array of strings.
#[must_use]
pub fn parse_strings(text: &str) -> Option<Vec<String>> {
    let value = text.parse::<toml_edit::Value>().ok()?;
    let items = value.as_array()?.iter();
    items.map(|item| item.as_str().map(str::to_owned)).collect()
}
