//! Parses one JSON Lines object into the fields of a row.

use serde_json::{Map, Value};

use crate::error::quoted;

/// Reads a line's values in the order of `keys`, which are the sorted keys of the first line. An
/// absent key is a missing value.
///
/// # Errors
/// Returns an error if the line is not a flat object, or has a key that the first line lacks.
pub(super) fn parse_object(
    line: &[u8],
    keys: &mut Vec<String>,
    text: &mut Vec<u8>,
    fields: &mut Vec<(usize, usize)>,
) -> Result<(), String> {
    let object: Map<String, Value> = serde_json::from_slice(line).map_err(|error| {
        format!(
            "this looks like JSON, but expected one object per line, such as {{\"length\": \
             3.5, \"kind\": \"oak\"}}: {error}"
        )
    })?;
    if keys.is_empty() {
        keys.extend(object.keys().cloned());
        keys.sort_unstable();
    }
    if let Some(unknown_key) = object.keys().find(|key| keys.binary_search(key).is_err()) {
        return Err(format!(
            "the key {} is not in the first line; include all keys in the first line",
            quoted(unknown_key)
        ));
    }
    for key in keys {
        let start = text.len();
        match object.get(key) {
            None | Some(Value::Null) => {}
            Some(Value::String(value)) => text.extend_from_slice(value.as_bytes()),
            Some(value @ (Value::Number(_) | Value::Bool(_))) => {
                text.extend(value.to_string().into_bytes());
            }
            Some(Value::Array(_) | Value::Object(_)) => {
                return Err(format!(
                    "{} contains several values; expected a single number or string",
                    quoted(key)
                ));
            }
        }
        fields.push((start, text.len()));
    }
    Ok(())
}
