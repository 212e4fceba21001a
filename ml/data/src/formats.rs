//! The registry of data formats. Each format has one module and one entry in [`FORMATS`]. The
//! module contains everything specific to the format: its job keys, file inspection, and conversion
//! to samples. The keys of tables, and those that formats share, are in [`crate::keys`].
//!
//! To add a format, write a module that defines a [`Format`] and add it to the list. If the format
//! has its own hints (job keys that guide file inspection), also add fields to [`DataHints`].
//!
//! Code shared by several formats is in the crate's top-level modules.

pub mod csv;
pub mod images;
pub mod text;
pub mod tokens;

use std::fmt;
use std::fs::File;
use std::path::Path;

use encoding_rs::Encoding;
use muster_cluster::job::{JobDraft, Key, TypedKey};
use serde::Serialize;

use self::csv::{Label, MissingValues, ParserVersion, TableHints};
use self::tokens::TokenType;
use crate::conversion::{Conversion, Metadata};
use crate::error::{DataError, MapWriteError};
use crate::findings::Inspection;
use crate::head::FileHead;
use crate::keys;
use crate::objective::Objective;

/// All formats that a job file can specify. The first is the default. If `muster data` is given
/// only a file, it uses the first format that matches; the last one matches any file.
pub static FORMATS: [&Format; 4] = [
    &csv::FORMAT,
    &images::FORMAT,
    &text::FORMAT,
    &tokens::FORMAT,
];

/// A data file format. Formats are compared by name.
pub struct Format {
    /// The name used in job files.
    pub name: &'static str,
    /// A short description for `muster job-reference`.
    pub about: &'static str,
    /// The keys that the format adds to `[data]`. The hints among them are marked
    /// `Affects::Nothing`, which means that the key does not directly affect results.
    pub keys: &'static [Key],
    /// See [`Format::is_tokens`].
    pub(crate) has_tokens: bool,
    /// Checks whether a file could have this format, given its encoding if it is text.
    pub(crate) could_match: fn(&Path, Option<&'static Encoding>) -> bool,
    /// Reads the format's own hints, and returns errors for values that are invalid for any file.
    /// Unknown keys and values of the wrong type have already been rejected.
    pub(crate) hints: fn(&JobDraft, &mut DataHints) -> Vec<KeyError>,
    /// Inspects a file to determine its layout and contents.
    pub(crate) inspect: fn(&FileHead<'_>, &DataHints) -> Result<Inspection, DataError>,
    /// Writes a job's samples to a file, in the layout described in [`crate::samples`].
    pub(crate) write: fn(&Conversion<'_>, &File, MapWriteError<'_>) -> Result<Metadata, DataError>,
}

/// The path of a key in `[data]`, and the reason that its value is invalid.
pub(crate) type KeyError = (&'static str, String);

impl Format {
    /// Looks up a format by name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        FORMATS.into_iter().find(|format| format.name == name)
    }

    /// Whether samples are windows of a token sequence rather than table rows.
    #[must_use]
    pub fn is_tokens(&self) -> bool {
        self.has_tokens
    }

    /// Whether the data is a folder of images rather than a single file.
    #[must_use]
    pub fn is_images(&self) -> bool {
        *self == images::FORMAT
    }

    /// Returns the key that sets the number of classes, which for tokens is the vocabulary size.
    pub(crate) fn num_classes_key(&self) -> TypedKey<u32> {
        if self.has_tokens {
            keys::VOCABULARY
        } else {
            keys::NUM_CLASSES
        }
    }
}

impl fmt::Debug for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Format {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Format {}

/// The job settings that guide the inspection of a data file. Every hint is optional.
///
/// The JSON form is hashed into the names of cached inspection results, so a new field must be
/// omitted when it is unset.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DataHints {
    /// The format to read the file as.
    #[serde(skip)]
    pub format: &'static Format,
    /// The objectives that the inspection chooses from. Empty means classification.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub objectives: Vec<Objective>,
    /// Whether any label that looks like a quantity selects regression. Otherwise a label that
    /// can be read as classes is classified, unless its values rarely repeat.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prefers_regression: bool,
    /// The regression targets, by name or number. Empty means the label column.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<String>,
    /// The number of rows in a window over a time series, or 0 if the rows are independent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u32>,
    /// The number of rows that a forecast looks ahead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub horizon: Option<u32>,
    /// The columns that identify a series, by name or number. Empty if the table is one series.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub series_columns: Option<Vec<String>>,
    /// The number of rows in a season, or 0 if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub season: Option<u32>,
    /// Whether a table that looks like a time series is read as one, if `window` is unset.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub detects_series: bool,
    /// The label of a text file's encoding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// The label column.
    pub label: Option<Label>,
    /// The feature columns, by name or number. Empty means all except the label.
    pub columns: Vec<String>,
    /// The handling of missing values.
    pub missing: Option<MissingValues>,
    /// Whether to scale features to mean 0 and standard deviation 1.
    pub standardize: bool,
    /// The version of the heuristics for inspecting a table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parser_version: Option<ParserVersion>,
    /// Whether that version is a default, and not the job's choice. The objective is then chosen
    /// as for a job without a version.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_default_version: bool,
    /// The hints that need parser version 4.
    #[serde(skip_serializing_if = "TableHints::is_default")]
    pub table: TableHints,
    /// The shape that images are converted to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_shape: Option<[usize; 3]>,
    /// The integer type of token ids.
    pub token_type: Option<TokenType>,
    /// The number of values in one sample.
    pub num_features: Option<usize>,
    /// The number of classes, or for tokens the vocabulary size.
    pub num_classes: Option<u32>,
}

impl DataHints {
    /// Creates hints that specify only the format.
    #[must_use]
    pub fn for_format(format: &'static Format) -> Self {
        Self {
            format,
            objectives: Vec::new(),
            prefers_regression: false,
            targets: Vec::new(),
            window: None,
            horizon: None,
            series_columns: None,
            season: None,
            detects_series: false,
            encoding: None,
            label: None,
            columns: Vec::new(),
            missing: None,
            standardize: false,
            parser_version: None,
            has_default_version: false,
            table: TableHints::default(),
            image_shape: None,
            token_type: None,
            num_features: None,
            num_classes: None,
        }
    }
}
