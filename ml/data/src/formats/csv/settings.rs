//! The parse settings of a table, which a job stores in `data.reading`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::cleanup::Cleanup;
use crate::forecast::Forecast;
use crate::preprocessing::MissingValues;
use crate::series::Series;
use crate::source::Layout;

/// The maximum length of `data.reading` in bytes. This is half of the 1 MiB limit on a job file,
/// because escaping can double the length.
pub(super) const MAX_SETTINGS_BYTES: usize = 1 << 19;

/// The settings for converting a table to samples, derived from file inspection and the job's
/// `[data]` keys. The job stores the non-default fields as a string in `data.reading`, and cannot
/// resume if that string changes.
///
/// [`ParseSettings::default`] is comma-separated UTF-8 without a header: numeric features followed
/// by a 0-based class index.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ParseSettings {
    /// The name of the encoding, unless it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) encoding: Option<String>,
    /// The field separator.
    #[serde(skip_serializing_if = "Separator::is_comma")]
    pub(super) separator: Separator,
    /// Whether numbers have a decimal comma instead of a decimal point.
    #[serde(skip_serializing_if = "is_false")]
    pub(super) decimal_comma: bool,
    /// The 1-based line of the first row, or 0 if no other lines precede it.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) first_line: u64,
    /// The number of fields in a row, if some are unused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) width: Option<usize>,
    /// The 0-based index of the label field, unless it is the last one. For unsupervised learning,
    /// the label field that is left out, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) label: Option<usize>,
    /// The 0-based indices of the regression targets, in output order. Empty means the last fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) targets: Vec<usize>,
    /// The windows, if the rows form a time series. The targets are then features too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) series: Option<Series>,
    /// The 0-based index of the time field of a series.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) time: Option<usize>,
    /// The feature fields as inclusive ranges of 0-based indices. Empty means all except the label.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) features: Vec<(usize, usize)>,
    /// The distinct strings of each categorical field. Each string becomes a one-hot feature.
    #[serde(rename = "texts", skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) categories: BTreeMap<usize, Vec<String>>,
    /// The number subtracted from each field that would otherwise lose precision as an f32.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) offsets: BTreeMap<usize, f64>,
    /// The class names in order. Empty if the classes are 0-based indices.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) classes: Vec<String>,
    /// The handling of missing values, if the table has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) missing: Option<MissingValues>,
    /// Whether each feature is scaled to mean 0 and standard deviation 1 over the training set.
    #[serde(skip_serializing_if = "is_false")]
    pub(super) standardize: bool,
    /// The means and standard deviations of a saved model, used instead of the table's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) statistics: Option<crate::table::Statistics>,
    /// The settings of a series whose labels are changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) forecast: Option<Forecast>,
    /// The number subtracted from each target field that would otherwise lose precision as an f32.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) target_offsets: BTreeMap<usize, f64>,
    /// The thousands separator of each field that has one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) thousands: BTreeMap<usize, char>,
    /// Whether `standardize` leaves one-hot features at 0 and 1.
    #[serde(skip_serializing_if = "is_false")]
    pub(super) unscaled_categories: bool,
    /// The position of the table in its file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) layout: Option<Layout>,
    /// The cells that are not data.
    #[serde(skip_serializing_if = "Cleanup::is_empty")]
    pub(super) cleanup: Cleanup,
    /// Whether the table has rows without a label, which `data.unlabelled` drops.
    #[serde(skip_serializing_if = "is_false")]
    pub(super) drops_unlabelled: bool,
    /// Whether the linear paths of the forecast are fitted to this table.
    #[serde(skip_serializing_if = "is_false")]
    pub(super) fits_linear_paths: bool,
    /// The 0-based indices of the fields whose numbers are codes, which keep their spelling.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) codes: Vec<usize>,
    /// The number of distinct values of each field that holds [`ids`](super::ids).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) num_ids: BTreeMap<usize, u32>,
}

impl ParseSettings {
    /// Whether any rows are dropped, which always include those without a label.
    pub(super) fn drops_rows(&self) -> bool {
        self.drops_unlabelled || self.missing == Some(MissingValues::Drop)
    }
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde requires a reference"
)]
fn is_false(value: &bool) -> bool {
    !*value
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde requires a reference"
)]
fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// The separator between the fields of a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Separator {
    /// `,`
    #[default]
    #[serde(rename = ",")]
    Comma,
    /// `;`
    #[serde(rename = ";")]
    Semicolon,
    /// A tab.
    #[serde(rename = "\t")]
    Tab,
    /// `|`
    #[serde(rename = "|")]
    Bar,
    /// Any run of spaces and tabs.
    #[serde(rename = " ")]
    Whitespace,
    /// No separator: each line is a JSON object, whose keys name the columns.
    #[serde(rename = "{")]
    JsonLines,
}

impl Separator {
    /// All separator characters, most likely first.
    pub(super) const ALL: [Self; 5] = [
        Self::Comma,
        Self::Semicolon,
        Self::Tab,
        Self::Bar,
        Self::Whitespace,
    ];

    fn is_comma(&self) -> bool {
        *self == Self::Comma
    }

    /// Returns the delimiter byte for the parser.
    pub(super) fn byte(self) -> u8 {
        match self {
            Self::Comma => b',',
            Self::Semicolon => b';',
            Self::Tab => b'\t',
            Self::Bar => b'|',
            Self::Whitespace | Self::JsonLines => b' ',
        }
    }

    /// Returns the separator's name for messages.
    pub(super) fn display_name(self) -> &'static str {
        match self {
            Self::Comma => "commas",
            Self::Semicolon => "semicolons",
            Self::Tab => "tabs",
            Self::Bar => "pipes",
            Self::Whitespace => "spaces",
            Self::JsonLines => "keys",
        }
    }
}

#[cfg(test)]
mod tests;
