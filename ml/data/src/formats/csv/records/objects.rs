//! Reads a line that is a JSON object as the fields of a row.

use serde_json::{Map, Value};

use crate::error::quoted;

/// Reads the values of a line in the alphabetical order of `keys`, which are those of the first line.
/// Where a key is not there, its value is missing.
///
/// # Errors
/// When the line is no flat object, or has a key that the first line does not have.
pub(super) fn read(
    line: &[u8],
    keys: &mut Vec<String>,
    text: &mut Vec<u8>,
    fields: &mut Vec<(usize, usize)>,
) -> Result<(), String> {
    let object: Map<String, Value> = serde_json::from_slice(line).map_err(|error| {
        format!(
            "this is JSON, and expected was an object in each line, such as {{\"length\": 3.5, \"kind\": \"oak\"}}: \
             {error}"
        )
    })?;
    if keys.is_empty() {
        keys.extend(object.keys().cloned());
        keys.sort_unstable();
    }
    if let Some(new) = object.keys().find(|key| keys.binary_search(key).is_err()) {
        return Err(format!(
            "the key {} is not in the first line; write all keys there",
            quoted(new)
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
                    "{} holds several values; expected one number or text",
                    quoted(key)
                ));
            }
        }
        fields.push((start, text.len()));
    }
    Ok(())
}
