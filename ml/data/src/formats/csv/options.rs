//! The job settings that guide the inspection of a table.

use serde::{Deserialize, Serialize};

/// The hints that apply to a table. See [`crate::DataHints`] for the fields.
#[derive(Default)]
pub(super) struct Options<'a> {
    pub(super) label: Option<&'a Label>,
    pub(super) columns: &'a [String],
    pub(super) missing: Option<Fill>,
    pub(super) standardize: bool,
    pub(super) num_features: Option<usize>,
    pub(super) num_classes: Option<u32>,
}

/// The location of a table's label column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Label {
    /// The first column.
    First,
    /// The last column.
    Last,
    /// The column with this 1-based number.
    Number(usize),
    /// The column with this name.
    Name(String),
}

/// The handling of missing values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fill {
    /// Uses the feature's mean over the training set.
    Mean,
    /// Uses this constant.
    Value(f64),
    /// Drops rows that have any missing value.
    Drop,
}
