//! The preprocessing that turns table rows into model inputs. A model stores it so that new rows
//! are processed identically.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::error::quoted;
use crate::forecast::Forecast;
use crate::objective::Objective;
use crate::series::Series;
use crate::source::Layout;

/// The maximum feature count for which preprocessing is stored, because a model file's header has
/// limited size.
pub const MAX_PREPROCESSED_FEATURES: usize = 1 << 18;

/// The conversion of fields to features: `(number / scale - mean) / deviation`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Preprocessing {
    /// The feature columns, in feature order.
    pub columns: Vec<Field>,
    /// The objective of the model.
    #[serde(default, skip_serializing_if = "is_classification")]
    pub objective: Objective,
    /// The class column, or the label column that unsupervised learning left out.
    pub label: Option<Field>,
    /// The regression targets, in output order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<Field>,
    /// The windows, if the rows form a time series.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub series: Option<Series>,
    /// The settings of a series whose labels are changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<Forecast>,
    /// The time column of a series.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Field>,
    /// The layout of the training file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<Layout>,
    /// The names that were given to each group of columns that share a name in the training file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repeated_names: Vec<Vec<String>>,
    /// The sheet of new data that the user asked for.
    #[serde(skip)]
    pub requested_sheet: Option<String>,
    /// The encoding of new data that the user asked for.
    #[serde(skip)]
    pub requested_encoding: Option<String>,
    /// The number of columns in the table, including unused ones.
    pub width: usize,
    /// The divisor applied to numbers.
    pub scale: f64,
    /// The handling of missing values.
    pub missing: Option<MissingValues>,
    /// The mean of each feature. Empty if no means were needed.
    pub means: Vec<f64>,
    /// The standard deviation of each feature. Empty if features are not standardized, in which
    /// case the mean is not subtracted either.
    pub deviations: Vec<f64>,
}

fn is_classification(objective: &Objective) -> bool {
    *objective == Objective::Classification
}

/// A column of the table that a model was trained on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Field {
    /// The name in the header. Empty if there is no header.
    pub name: String,
    /// The 0-based column index.
    #[serde(rename = "place")]
    pub index: usize,
    /// The categories, each of which is a one-hot feature unless the column is embedded. Empty for
    /// a numeric column.
    #[serde(rename = "texts")]
    pub categories: Vec<String>,
    /// A number that is subtracted from both the values and their mean before they are rounded to
    /// f32. It affects only the precision of a feature, but must be added to a predicted target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<f64>,
    /// The thousands separator of the numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thousands: Option<char>,
    /// Whether the training file declared durations, which are in seconds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_duration: bool,
    /// Whether the categories or classes are codes, so that `1.10` is not `1.1`, nor `007` `7`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_codes: bool,
    /// Whether the column is one feature: the 1-based index of its category, or 0 if it has none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_embedded: bool,
}

/// The handling of missing values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MissingValues {
    /// Uses the feature's mean over the training set.
    Mean,
    /// Uses this constant.
    Value(f64),
    /// Drops rows that have any missing value.
    Drop,
}

impl Field {
    /// Returns the number of features that the column becomes.
    pub(crate) fn num_features(&self) -> usize {
        if self.is_embedded {
            1
        } else {
            self.categories.len().max(1)
        }
    }

    /// Returns the feature for a number, before standardization.
    pub(crate) fn feature(&self, value: f64, scale: f64) -> f32 {
        ((value - self.offset.unwrap_or(0.0)) / scale) as f32
    }

    pub(crate) fn display_name(&self) -> String {
        match self.name.as_str() {
            "" => format!("column {}", self.index.saturating_add(1)),
            name => quoted(name),
        }
    }
}

impl Preprocessing {
    /// Returns the number of features per row.
    #[must_use]
    pub fn num_features(&self) -> usize {
        self.columns.iter().map(Field::num_features).sum()
    }

    /// Returns the columns that the model embeds, in feature order.
    pub fn embedded_columns(&self) -> impl Iterator<Item = &Field> {
        self.columns.iter().filter(|column| column.is_embedded)
    }

    /// Whether the model embeds any column.
    #[must_use]
    pub fn has_embeddings(&self) -> bool {
        self.embedded_columns().next().is_some()
    }

    /// Returns the label column or the target columns.
    pub(crate) fn label_fields(&self) -> impl Iterator<Item = &Field> {
        self.label.iter().chain(&self.targets)
    }

    /// Returns the columns that identify a series.
    pub(crate) fn series_columns(&self) -> impl Iterator<Item = &Field> {
        self.forecast
            .iter()
            .flat_map(|forecast| &forecast.series_columns)
    }

    /// Returns the column of each feature.
    pub(crate) fn feature_columns(&self) -> impl Iterator<Item = &Field> {
        let columns = self.columns.iter();
        columns.flat_map(|column| std::iter::repeat_n(column, column.num_features()))
    }

    /// Whether the model's outputs are changes or offsets, or its numbers have thousands separators.
    /// A build without parser version 3 would misread such a model.
    #[must_use]
    pub fn needs_parser_version_3(&self) -> bool {
        let mut fields = self.columns.iter().chain(&self.targets);
        self.forecast.is_some()
            || self.targets.iter().any(|target| target.offset.is_some())
            || fields.any(|field| field.thousands.is_some())
    }

    /// Returns the scaled offset of each feature.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = f64> {
        self.feature_columns()
            .map(|column| column.offset.map_or(0.0, |offset| offset / self.scale))
    }

    /// Returns the means of the values that [`Field::feature`] produces.
    pub(crate) fn centered_means(&self) -> Vec<f64> {
        let means = self.means.iter().zip(self.offsets());
        means.map(|(mean, offset)| mean - offset).collect()
    }

    /// Whether the struct's fields are consistent. It is loaded from a file, so it must be checked.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_feature = |label: &Field| {
            self.columns
                .iter()
                .any(|column| column.index == label.index)
        };
        let mut fields = self
            .columns
            .iter()
            .chain(self.label_fields())
            .chain(&self.time);
        let has_labels = match self.objective {
            Objective::Classification => self.label.is_some() && self.targets.is_empty(),
            Objective::Regression => self.label.is_none() && !self.targets.is_empty(),
            Objective::Unsupervised => self.targets.is_empty(),
        };
        [0, self.num_features()].contains(&self.means.len())
            && [0, self.means.len()].contains(&self.deviations.len())
            && has_labels
            && fields.all(|field| field.index < self.width)
            && self.series.is_none_or(Series::is_valid)
            && self.forecast.as_ref().is_none_or(|forecast| {
                self.series.is_some() && forecast.is_valid(self.width, self.num_features())
            })
            && self
                .label_fields()
                .all(|label| is_feature(label) == self.series.is_some())
    }

    /// Whether every column has a unique name.
    pub(crate) fn has_names(&self) -> bool {
        let mut seen = HashSet::new();
        self.columns
            .iter()
            .all(|column| !column.name.is_empty() && seen.insert(&column.name))
    }
}
