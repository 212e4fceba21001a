//! A data file, together with the choices that locate a table in it.

use std::path::Path;

use muster_tables::Rules;
use serde::{Deserialize, Serialize};

/// The choices that locate a table in its file. Jobs and models have a layout from parser version 4
/// on, and are then read by that version's rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Layout {
    /// The sheet of a workbook.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sheet: Option<String>,
    /// The line with the column names, or 0 if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header_line: Option<u64>,
    /// The parts that are read as they are stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keep: Vec<Keep>,
    /// Whether columns of the same name are told apart, as they are from parser version 5 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub distinguishes_repeated_names: bool,
}

/// A part of a table that is left out or reinterpreted, unless it is in `data.keep`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Keep {
    /// Totals and subtotals.
    Totals,
    /// Cells beside or below the table.
    Notes,
    /// Spreadsheet errors, such as `#VALUE!`.
    Errors,
    /// The empty cells of merged ranges.
    Merged,
}

impl Layout {
    pub(crate) fn keeps(&self, part: Keep) -> bool {
        self.keep.contains(&part)
    }
}

/// A file that is read as text.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) path: &'a Path,
    pub(crate) layout: Option<&'a Layout>,
}

impl<'a> Source<'a> {
    pub(crate) fn new(path: &'a Path, layout: Option<&'a Layout>) -> Self {
        Self { path, layout }
    }

    /// Returns the rules for converting a binary table.
    pub(crate) fn rules(self) -> Rules<'a> {
        self.layout.map_or(Rules::Stored, |layout| Rules::Declared {
            sheet: layout.sheet.as_deref(),
            fills_merged_cells: !layout.keeps(Keep::Merged),
            distinguishes_repeated_names: layout.distinguishes_repeated_names,
        })
    }
}

impl<'a, P: AsRef<Path> + ?Sized> From<&'a P> for Source<'a> {
    fn from(path: &'a P) -> Self {
        Self::new(path.as_ref(), None)
    }
}
