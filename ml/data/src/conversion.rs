//! The settings for converting a data file to cached samples, and the metadata of the result.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::objective::Objective;
use crate::preprocessing::Preprocessing;
use crate::series::Series;
use crate::table::TableStats;

/// The job settings that a format needs to convert a file. See [`crate::DataSpec`] for the fields.
pub(crate) struct Conversion<'a> {
    pub(crate) source: &'a Path,
    pub(crate) parse_settings: &'a str,
    /// The product of the sample's dimensions.
    pub(crate) num_features: usize,
    pub(crate) objective: Objective,
    pub(crate) num_classes: u32,
    pub(crate) scale: f64,
    pub(crate) holdout: f64,
}

/// The metadata of converted samples, stored as JSON at the end of the sample file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Metadata {
    /// The number of rows or tokens.
    #[serde(rename = "number")]
    pub(crate) count: u64,
    /// The size of a token in bytes, or 0 for a table.
    #[serde(rename = "width")]
    pub(crate) token_bytes: usize,
    #[serde(rename = "facts")]
    pub(crate) stats: TableStats,
    #[serde(rename = "preparation")]
    pub(crate) preprocessing: Option<Preprocessing>,
    /// The classes that appear in no training row.
    #[serde(rename = "absent")]
    pub(crate) absent_classes: Vec<u32>,
    /// The windows that the rows are read in, if they form a time series.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) series: Option<Series>,
}

impl Metadata {
    /// Returns the number of features in a stored row, given the number in a sample.
    pub(crate) fn row_features(&self, num_features: usize) -> usize {
        num_features
            / self
                .series
                .map_or(1, |series| series.window.max(1) as usize)
    }
}
