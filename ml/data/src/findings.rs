//! The result types of data file inspection, shared by all formats.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::error::DataError;
use crate::objective::Objective;
use crate::series::Series;

/// The results of inspecting a data file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Inspection {
    /// The detected parse settings, serialized for the job's `data.reading` key. Empty if the
    /// format's defaults apply.
    #[serde(rename = "reading")]
    pub parse_settings: String,
    /// The number of values in one sample of a table.
    pub num_features: usize,
    /// The number of classes or regression targets, or for tokens the largest id plus one.
    pub num_classes: u32,
    /// The objective, among those that the hints allow.
    pub objective: Objective,
    /// Whether regression was chosen although the rules for classification accept the table.
    pub replaces_classification: bool,
    /// The 0-based indices of the class column or the target columns. For unsupervised learning, the
    /// label column that is left out, if there is one.
    pub labels: Vec<usize>,
    /// The windows, if a table is read as a time series.
    pub series: Option<Series>,
    /// The 0-based indices of the columns that identify a series, if the table has several.
    pub series_columns: Vec<usize>,
    /// The number of rows in a season of a time series.
    pub season: Option<u32>,
    /// The sheet that was read, if a workbook has several.
    pub sheet: Option<String>,
    /// A one-line summary of the file, without its name.
    pub summary: String,
    /// One-line warnings about settings that the user may want to change.
    ///
    /// Muster cannot tell whether such a reading is the intended one. One that is known to be wrong
    /// is an error instead.
    pub warnings: Vec<String>,
    /// A sentence that names the guessed label column and the alternatives. `None` if the job or a
    /// conventional column name identifies the label.
    pub label_guess: Option<String>,
    /// The number of rows that are dropped for a missing value or label.
    pub num_dropped: u64,
    /// The number of rows or tokens, excluding dropped rows.
    #[serde(rename = "number")]
    pub count: u64,
    /// The columns of a table.
    pub columns: Vec<Column>,
    /// The 0-based indices of the columns that share their name with another one in the file.
    pub repeated_columns: Vec<usize>,
    /// The name and row count of each class of a table.
    pub classes: Vec<(String, u64)>,
    /// The 0-based indices of columns that a job must exclude: identifiers, such as names, or
    /// copies of the label.
    #[serde(rename = "unfit")]
    pub unsuitable_columns: Vec<usize>,
    /// Those of the unsuitable columns that become features if the job declares them as categories.
    pub possible_categories: Vec<usize>,
    /// The maximum feature value, if all features look like pixels.
    #[serde(rename = "brightest")]
    pub max_pixel_value: Option<u8>,
    /// The offending line number and the reason, if the file is unusable for training. The line
    /// number is 0 if no single line is at fault.
    #[serde(rename = "fault")]
    pub unusable_reason: Option<(u64, String)>,
}

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// The name in the header, or else the 1-based column number.
    pub name: String,
    /// The column's role in training.
    pub role: Role,
    /// The number of rows with a missing value.
    pub missing: u64,
    /// The column's numeric range or its string values, for display. Empty if the column has no
    /// values.
    pub values: String,
}

/// The role of a column in training.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A numeric feature.
    Number,
    /// A categorical feature, one-hot encoded or embedded.
    Text,
    /// The class of each row, or a regression target.
    Label,
    /// A column that training ignores.
    Unused,
}

impl Role {
    /// Returns the role's name for display.
    #[must_use]
    pub fn display_name(self) -> &'static str {
        match self {
            Role::Number => "number",
            Role::Text => "text",
            Role::Label => "label",
            Role::Unused => "not used",
        }
    }
}

impl Inspection {
    /// Returns the results if the file is usable for training.
    ///
    /// # Errors
    /// Returns the problem recorded in [`Inspection::unusable_reason`], if there is one.
    pub fn into_usable(self, path: &Path) -> Result<Self, DataError> {
        match self.unusable_reason {
            None => Ok(self),
            Some((0, problem)) => Err(DataError::unsuitable(path, problem)),
            Some((line, problem)) => Err(DataError::row(path, line, problem)),
        }
    }
}
