//! The results of inspecting a data file, in the same form for every format.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::error::DataError;

/// The results of the inspection of a data file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Found {
    /// The text of the job's `data.reading`; empty where the file has the plain form.
    pub reading: String,
    /// The number of values in one sample of a table.
    pub num_features: usize,
    /// The number of classes; of tokens, one more than the largest id.
    pub num_classes: u32,
    /// A summary of the file in one line, without its name.
    pub summary: String,
    /// Advice on settings that the user may want to change, a line each.
    pub warnings: Vec<String>,
    /// The number of a table's rows, or of tokens.
    pub number: u64,
    /// The columns of a table.
    pub columns: Vec<Column>,
    /// The classes of a table, each with its number of rows.
    pub classes: Vec<(String, u64)>,
    /// The columns, from 0, that a job has to leave out: names, codes, or the label once more.
    pub unfit: Vec<usize>,
    /// The highest value, where all features may be pixels.
    pub brightest: Option<u8>,
    /// Why no job can learn from the file as it is, with the line at fault, or 0 where no line is.
    pub fault: Option<(u64, String)>,
}

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// The column's name in the header, or its number from 1.
    pub name: String,
    /// The column's use in a job.
    pub role: Role,
    /// The number of rows without a value.
    pub missing: u64,
    /// The range of the column's numbers, or its texts; empty where it has no value.
    pub values: String,
}

/// The use of a column in a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A numeric feature.
    Number,
    /// A column of texts, each of which is a feature that is 0 or 1.
    Text,
    /// The class of each row.
    Label,
    /// Not used.
    Unused,
}

impl Role {
    /// The role in words, for people.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Role::Number => "number",
            Role::Text => "text",
            Role::Label => "label",
            Role::Unused => "not used",
        }
    }
}

impl Found {
    /// The results, if a job can learn from the file.
    ///
    /// # Errors
    /// The fault of the file.
    pub fn without_fault(self, path: &Path) -> Result<Self, DataError> {
        match self.fault {
            None => Ok(self),
            Some((0, fault)) => Err(DataError::unfit(path, fault)),
            Some((line, fault)) => Err(DataError::row(path, line, fault)),
        }
    }
}
