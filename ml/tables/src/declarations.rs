//! The rules of a conversion, and the facts about a table that CSV text cannot express.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The rules by which a table becomes text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules<'a> {
    /// Writes the stored values, as parser versions 1 to 3 expect.
    Stored,
    /// Writes durations in seconds and periods as dates, and returns all [`Declarations`].
    Declared {
        /// The sheet to read, instead of the first one with a table.
        sheet: Option<&'a str>,
        /// Whether each row of a merged range gets the range's value.
        fills_merged_cells: bool,
        /// Whether Parquet columns of the same name each have their own Arrow type.
        distinguishes_repeated_names: bool,
    },
}

/// The structure that a file declares. Lines count from 1 and columns from 0, in the CSV text.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Declarations {
    /// One-line warnings, such as those about skipped columns.
    pub warnings: Vec<String>,
    /// The columns, in order.
    pub columns: Vec<DeclaredColumn>,
    /// The name of the sheet that was read, if the workbook has several.
    pub sheet: Option<String>,
    /// The range that is formatted as a table.
    pub range: Option<TableRange>,
    /// The line and column of cells that summarize their column.
    pub totals: Vec<(u64, usize)>,
    /// The line of each row that got a value from a merged range, in ascending order.
    pub merged_lines: Vec<u64>,
}

/// The declaration of one column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredColumn {
    /// The type, unless the text shows it.
    pub kind: Option<DeclaredType>,
    /// Whether the column belongs to the index of a pandas frame.
    pub is_index: bool,
}

/// A type whose values may look like plain numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeclaredType {
    /// Strings.
    Text,
    /// A categorical or an enum.
    Category,
    /// Durations, which are written in seconds.
    Duration,
}

/// The position of a table in its sheet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableRange {
    /// The line of the header, if the table shows one.
    pub header_line: Option<u64>,
    /// The line after the last row, including the totals.
    pub end_line: u64,
    /// The table's columns.
    pub columns: Range<usize>,
}

impl Declarations {
    /// Returns the declaration of a column, which is empty for a text file.
    #[must_use]
    pub fn column(&self, index: usize) -> DeclaredColumn {
        self.columns.get(index).copied().unwrap_or_default()
    }
}
