//! The cells of a table that are not data.

use serde::{Deserialize, Serialize};

/// The errors of spreadsheet programs, apart from `#N/A`, which is always a missing value.
const ERRORS: &str = "#VALUE! #DIV/0! #REF! #NAME? #NUM! #NULL! #SPILL! #CALC! #DATA! #BLOCKED! \
     #UNKNOWN! #FIELD! #CONNECT! #BUSY! #PYTHON! #ERROR!";

/// The cells that a reader treats as empty or missing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Cleanup {
    /// The lines of totals and subtotals, in ascending order.
    pub(super) total_lines: Vec<u64>,
    /// The 0-based indices of the fields beside the table.
    pub(super) note_columns: Vec<usize>,
    /// The first line of the notes below the table.
    pub(super) end_line: Option<u64>,
    /// Whether the table has spreadsheet errors, which are missing values.
    pub(super) has_errors: bool,
}

impl Cleanup {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

pub(super) fn is_spreadsheet_error(field: &str) -> bool {
    field.starts_with('#') && ERRORS.split(' ').any(|error| error == field)
}
