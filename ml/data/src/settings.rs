//! Serializes the parse settings that a job stores in `data.reading`, as JSON, or as an empty
//! string for the defaults. Each format defines its own settings.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Serializes parse settings.
pub(crate) fn serialize<T: Serialize + Default + PartialEq>(parse_settings: &T) -> String {
    if *parse_settings == T::default() {
        return String::new();
    }
    serde_json::to_string(parse_settings)
        .expect("map keys serialize as strings and numbers are finite")
}

/// Deserializes the parse settings stored in a job.
///
/// # Errors
/// Returns a message for the user if the string is invalid.
pub(crate) fn deserialize<T: DeserializeOwned + Default>(text: &str) -> Result<T, String> {
    if text.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_str(text).map_err(|error| {
        format!("data.reading is invalid ({error}); remove it to detect the settings again")
    })
}
