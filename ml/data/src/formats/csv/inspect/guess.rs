//! Guesses the label column from the names and contents of the columns, and explains the guess.

use std::path::Path;

use super::columns::{ColumnProfile, Table};
use super::dialect::Dialect;
use super::label::{Candidates, describe, may_be_label};
use crate::error::DataError;
use crate::formats::csv::options::Options;
use crate::formats::csv::settings::Separator;
use crate::humanize::format_count;

/// A numeric column with at most this many distinct values may hold classes, even if the values are
/// not consecutive indices.
const MAX_NUMERIC_CLASSES: usize = 20;
/// A text column with at most this many distinct values is more likely to hold classes than
/// personal names or dates.
const MAX_CLASS_NAMES: usize = 50;
/// The minimum number of columns in a table of images, which often has the label first.
pub(super) const MIN_IMAGE_COLUMNS: usize = 64;

/// The kind of values in a column, from most to least likely to be a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ColumnKind {
    /// A few distinct strings that repeat.
    ClassNames,
    /// Two integers that are close together, such as 0 and 1.
    Binary,
    /// Consecutive integers from 0 or 1.
    Indices,
    /// Any other small set of integers, or many distinct strings that repeat.
    OtherClasses,
    /// Measurements, amounts or counts.
    Quantity,
    /// Constants, identifiers or free text.
    Other,
}

impl ColumnKind {
    pub(super) fn from_profile(column: &ColumnProfile, num_rows: u64) -> Self {
        let num_values = column.values.len();
        let range = column.max - column.min;
        if column.holds_dates {
            return Self::Other;
        }
        if column.num_strings > 0 {
            return if may_be_label(column, num_rows, &Options::default()) {
                if num_values <= MAX_CLASS_NAMES {
                    Self::ClassNames
                } else {
                    Self::OtherClasses
                }
            } else {
                Self::Other
            };
        }
        // Distinct numbers are tracked only for label candidates. For other columns, the range
        // gives an upper bound on their count.
        let is_tracked = num_values > 0;
        let has_classes = if is_tracked {
            may_be_label(column, num_rows, &Options::default())
        } else {
            column.is_integer && (1.0..10.0).contains(&range)
        };
        if has_classes {
            if range == 1.0 || num_values == 2 && range == 2.0 {
                Self::Binary
            } else if num_values as f64 == range + 1.0 && (0.0..=1.0).contains(&column.min) {
                Self::Indices
            } else if num_values <= MAX_NUMERIC_CLASSES {
                Self::OtherClasses
            } else {
                Self::Quantity
            }
        } else if range > 0.0 {
            Self::Quantity
        } else {
            Self::Other
        }
    }

    pub(super) fn holds_classes(self) -> bool {
        self <= Self::OtherClasses
    }
}

/// Guesses the label column.
///
/// # Errors
/// Returns an error that lists the candidate columns if none of them is clearly the label.
pub(super) fn choose(
    path: &Path,
    dialect: &Dialect,
    table: &Table,
    candidates: &Candidates,
) -> Result<usize, DataError> {
    let kind_of = |index: usize| ColumnKind::from_profile(&table.columns[index], table.num_rows);
    let reject = |reason: String| {
        // With so few rows, the contents of a column cannot be classified.
        if table.num_rows < 4 {
            let num_rows = format_count(table.num_rows, "row");
            let problem = format!("the table has only {num_rows}; add rows, or set data.label");
            return DataError::label(path, problem);
        }
        let choices = match list_alternatives(dialect, table, None, None) {
            Some(list) => format!("these columns hold classes: {list}"),
            None => "no column seems to hold classes".to_owned(),
        };
        let problem = format!("{reason}; {choices}; select the label column with data.label");
        DataError::label(path, problem)
    };
    let reject_quantity = |role: &str, index: usize| {
        reject(format!(
            "{role} ({}) is a quantity with {}, which needs data.objective = \"regression\"",
            dialect.column_name(index),
            describe(&table.columns[index])
        ))
    };
    let mut named = candidates.preferred.iter().copied();
    let has_classes =
        |index: &usize| may_be_label(&table.columns[*index], table.num_rows, &Options::default());
    if let Some(index) = named.clone().find(has_classes) {
        return Ok(index);
    }
    if let Some(index) = named.find(|index| kind_of(*index) == ColumnKind::Quantity) {
        return Err(reject_quantity("the likely label", index));
    }
    let mut possible = candidates.possible.iter().copied();
    let possible = possible.find(|index| kind_of(*index).holds_classes());
    if !candidates.has_order {
        return possible.ok_or_else(|| reject("no key has a typical label name".to_owned()));
    }
    let last = table.last_varying_column();
    if kind_of(last) == ColumnKind::ClassNames {
        return Ok(last);
    }
    possible
        .or_else(|| choose_by_position(dialect, table, last))
        .ok_or_else(|| match kind_of(last) {
            ColumnKind::Quantity => reject_quantity("the last column", last),
            _ => reject("neither the last column nor the first one looks like a label".to_owned()),
        })
}

/// Chooses between the first and last columns, given that the last holds no class names.
fn choose_by_position(dialect: &Dialect, table: &Table, last: usize) -> Option<usize> {
    let kind_of = |index: usize| ColumnKind::from_profile(&table.columns[index], table.num_rows);
    let num_values = |index: usize| table.columns[index].values.len();
    // A label may follow a column of identifiers.
    let is_id = table.columns[0].has_mostly_unique_values()
        && (table.columns[0].num_strings > 0 || table.columns[0].is_integer);
    let first = usize::from(is_id && last > 1 && kind_of(1) == ColumnKind::ClassNames);
    let is_wide = dialect.width >= MIN_IMAGE_COLUMNS;
    let is_first = match (kind_of(first), kind_of(last)) {
        (_, ColumnKind::Binary) => false,
        // A first column with only two distinct strings is often a feature, such as sex.
        (ColumnKind::ClassNames, ColumnKind::Indices | ColumnKind::OtherClasses) => {
            first == 0 && num_values(first) > 2
        }
        (ColumnKind::Binary | ColumnKind::Indices, ColumnKind::Indices) => {
            is_wide && num_values(last) > num_values(first).max(MAX_NUMERIC_CLASSES)
        }
        (ColumnKind::Binary | ColumnKind::Indices, ColumnKind::OtherClasses) => is_wide,
        (_, ColumnKind::Indices | ColumnKind::OtherClasses) => false,
        (ColumnKind::ClassNames | ColumnKind::Binary, _) => true,
        // In a narrow table with a header, a count followed by a quantity (such as rooms and price)
        // suggests a regression task, so the count is not chosen.
        (ColumnKind::Indices, ColumnKind::Quantity) if is_wide || dialect.names.is_none() => true,
        (ColumnKind::Indices | ColumnKind::OtherClasses, ColumnKind::Other) => true,
        _ => return None,
    };
    Some(if is_first { first } else { last })
}

/// Returns a message that says that `label` was guessed, and lists the alternatives. Returns `None`
/// if the job or the column's name identifies the label.
pub(super) fn describe_guess(
    dialect: &Dialect,
    table: &Table,
    label: usize,
    options: &Options<'_>,
) -> Option<String> {
    let name = dialect
        .names
        .as_ref()
        .map(|names| names[label].to_lowercase());
    if options.label.is_some() || matches!(name.as_deref(), Some("label" | "labels" | "target")) {
        return None;
    }
    let alternatives = match list_alternatives(dialect, table, Some(label), options.num_classes) {
        Some(list) => format!("other candidates: {list}"),
        None if options.num_classes.is_some() => return None,
        None => "no other column seems to hold classes".to_owned(),
    };
    let last = table.last_varying_column();
    let is_regression = label != last
        && dialect.names.is_some()
        && dialect.separator != Separator::JsonLines
        && ColumnKind::from_profile(&table.columns[last], table.num_rows) == ColumnKind::Quantity;
    let warning = if is_regression {
        format!(
            "; the last column ({}) is a quantity, which data.objective = \"regression\" would predict",
            dialect.column_name(last)
        )
    } else {
        String::new()
    };
    let name = dialect.column_name(label);
    Some(format!(
        "guessed that the label is {name} ({alternatives}){warning}"
    ))
}

/// Lists the columns other than `label` that hold classes, most likely first.
fn list_alternatives(
    dialect: &Dialect,
    table: &Table,
    label: Option<usize>,
    num_classes: Option<u32>,
) -> Option<String> {
    const MAX_LISTED: usize = 8;
    let mut columns: Vec<(ColumnKind, usize)> = (0..)
        .zip(&table.columns)
        .filter(|(_, column)| num_classes.is_none_or(|count| column.values.len() == count as usize))
        .map(|(index, column)| (ColumnKind::from_profile(column, table.num_rows), index))
        .filter(|(kind, index)| kind.holds_classes() && Some(*index) != label)
        .collect();
    columns.sort_unstable();
    let listed = columns.iter().take(MAX_LISTED);
    let listed: Vec<String> = listed
        .map(|(_, index)| dialect.column_name(*index))
        .collect();
    match columns.len() - listed.len() {
        0 => (!listed.is_empty()).then(|| listed.join(", ")),
        num_omitted => Some(format!("{} and {num_omitted} more", listed.join(", "))),
    }
}
