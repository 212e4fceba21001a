//! How a file is read, as the text that a job carries in `data.reading`: JSON, or nothing for the plain form.
//! What it says is for each form of data to know.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The text of a reading.
pub(crate) fn to_text<T: Serialize + Default + PartialEq>(reading: &T) -> String {
    if *reading == T::default() {
        return String::new();
    }
    serde_json::to_string(reading).expect("maps have texts as keys, and numbers are finite")
}

/// The reading that a job carries.
///
/// # Errors
/// When the text is none; the error is a message for the user.
pub(crate) fn of_text<T: DeserializeOwned + Default>(text: &str) -> Result<T, String> {
    if text.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_str(text).map_err(|error| {
        format!("data.reading is not understood ({error}); leave it out, and it is found out anew")
    })
}
