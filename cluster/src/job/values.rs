//! Parses the keys whose values have a syntax of their own, such as durations and names.

use super::error::quoted;
use super::resolve::Resolved;
use super::typed_key::TypedKey;

/// Parses an optional key, and records an error if it is invalid.
pub(super) fn parse<T>(
    resolved: &mut Resolved<'_>,
    path: TypedKey<String>,
    parse: fn(&str) -> Result<T, &'static str>,
) -> Option<T> {
    let text = resolved.table.get(path)?;
    let value = parse(text).map_err(|expected| format!("{path} is {}; {expected}", quoted(text)));
    value.map_err(|error| resolved.refuse(path, error)).ok()
}

/// Like [`parse`], for a list of at most `max_len` values.
pub(super) fn parse_list<T>(
    resolved: &mut Resolved<'_>,
    path: TypedKey<Vec<String>>,
    max_len: usize,
    parse: fn(&str) -> Result<T, &'static str>,
) -> Vec<T> {
    let texts = resolved.table.strings(path).unwrap_or_default();
    let parse = |text: &String| {
        parse(text).map_err(|expected| format!("{path} contains {}; {expected}", quoted(text)))
    };
    let values = match texts.len() {
        len if len > max_len => Err(format!("{path} has {len} items; the limit is {max_len}")),
        _ => texts.iter().map(parse).collect(),
    };
    values
        .map_err(|error| resolved.refuse(path, error))
        .unwrap_or_default()
}
