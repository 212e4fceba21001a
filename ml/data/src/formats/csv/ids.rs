//! Columns of ids: categories with too many values for one-hot encoding, which a model embeds.
//!
//! A sample holds such a value as one feature, its 1-based index in order of first appearance. The
//! index 0 stands for a missing or unknown value. A job stores only the number of values, because
//! the values themselves would exceed the size of a job. Each conversion finds them again.

use std::collections::HashMap;

use super::cell::normalize_nfc;
use super::names::category_key;
use super::settings::ParseSettings;

/// The maximum number of values of a category that is one-hot encoded.
pub const MAX_ONE_HOT_CATEGORIES: usize = 1000;

/// The maximum number of ids in a column. Every index is exact as an f32.
pub(super) const MAX_IDS: usize = 1_000_000;

/// The maximum size of all ids in a model file's header, which safetensors limits to 100 MB.
pub(super) const MAX_ID_BYTES: usize = 64 << 20;

/// A feature that holds the index of an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdFeature {
    /// The 0-based position of the feature in a sample.
    pub position: usize,
    /// The 0-based index of its column in the table.
    pub column: usize,
    /// The highest possible index.
    pub num_ids: u32,
}

/// Returns the features that hold ids, in ascending order, given a job's `data.reading`. Settings
/// that are invalid or belong to another format have none.
#[must_use]
pub fn id_features(parse_settings: &str) -> Vec<IdFeature> {
    let settings: ParseSettings = crate::settings::deserialize(parse_settings).unwrap_or_default();
    let feature = |(&column, &num_ids): (&usize, &u32)| {
        let ranges = settings.features.iter();
        let earlier_columns =
            ranges.map(|&(first, last)| last.saturating_add(1).min(column).saturating_sub(first));
        let one_hot = settings.categories.range(..column);
        let further_features = one_hot.map(|(_, names)| names.len().saturating_sub(1));
        IdFeature {
            position: (earlier_columns.chain(further_features)).fold(0, usize::saturating_add),
            column,
            num_ids,
        }
    };
    settings.num_ids.iter().map(feature).collect()
}

/// Returns the size of an id in a model file, whose header holds the card's JSON as a JSON string.
pub(super) fn stored_bytes(id: &str) -> usize {
    const DELIMITERS: &str = r#"\"\","#;
    let escaped = id.bytes().map(|byte| match byte {
        b'"' | b'\\' => r#"\\\""#.len(),
        ..b' ' => r"\\u0000".len(),
        _ => 1,
    });
    DELIMITERS.len() + escaped.sum::<usize>()
}

/// The ids that a conversion has found in a column.
#[derive(Default)]
pub(super) struct IdCollector {
    names: Vec<String>,
    indices: HashMap<String, u32>,
}

impl IdCollector {
    /// Returns the index of an id, and adds it if it is new.
    pub(super) fn index(&mut self, text: &str, has_codes: bool) -> u32 {
        let key = category_key(text, has_codes);
        if let Some(index) = self.indices.get(&*key) {
            return *index;
        }
        self.names.push(normalize_nfc(text).into_owned());
        let index = self.names.len() as u32;
        self.indices.insert(key.into_owned(), index);
        index
    }

    /// Returns the ids in the order of their indices.
    pub(super) fn into_names(self) -> Vec<String> {
        self.names
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_size_is_that_of_json_in_json() {
        for id in ["", "42", "é", "a\"b\\", "\u{1}"] {
            let card = serde_json::to_string(id).unwrap() + ",";
            let header = serde_json::to_string(&card).unwrap();
            assert_eq!(stored_bytes(id), header.len() - 2, "{id:?}");
        }
    }
}
