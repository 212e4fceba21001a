//! The settings for converting a data file to cached samples, and the metadata of the result.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::forecast::Forecast;
use crate::objective::Objective;
use crate::preprocessing::Preprocessing;
use crate::series::{Series, row_tail};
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
    /// The training rows and the validation rows, if identical images were kept together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) split: Option<[Vec<u64>; 2]>,
    /// The windows that the rows are read in, if they form a time series.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) series: Option<Series>,
    /// The settings of a series whose labels are changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) forecast: Option<Forecast>,
}

impl Metadata {
    /// Returns the number of words in a stored table row, given the size of a sample and its label.
    pub(crate) fn row_len(&self, num_features: usize, label_len: usize) -> usize {
        self.row_features(num_features)
            .saturating_add(match self.forecast {
                Some(_) => row_tail::len(label_len),
                None => label_len,
            })
    }

    /// Returns the number of features in a stored row, given the number in a sample.
    pub(crate) fn row_features(&self, num_features: usize) -> usize {
        num_features
            / self
                .series
                .map_or(1, |series| series.window.max(1) as usize)
    }
}
