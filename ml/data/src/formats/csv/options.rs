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

/// Where the classes of a table are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Label {
    /// In the first column.
    First,
    /// In the last column.
    Last,
    /// In this one, from 1.
    Number(usize),
    /// In the column of this name.
    Name(String),
}

/// What takes the place of missing values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fill {
    /// The mean of the feature over the training part.
    Mean,
    /// This number.
    Value(f64),
    /// Rows that lack anything are left out.
    Drop,
}
