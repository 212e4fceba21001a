//! Sorts the columns that a file declares as text, but whose values look like numbers, by the rules
//! of parser version 5.

use std::collections::BTreeMap;

use muster_tables::{Declarations, DeclaredType};

use super::columns::Table;
use super::dialect::Dialect;
use super::label::Candidates;
use super::targets;
use crate::formats::csv::options::Options;
use crate::objective::Objective;

/// The indices of the text columns that have numbers.
#[derive(Default)]
pub(super) struct TextColumns {
    /// The targets of a job that asks for a regression.
    pub(super) targets: Vec<usize>,
    /// The label, the declared categories, and the columns of plain digits.
    pub(super) codes: Vec<usize>,
    /// The other columns with decimals, signs or thousands separators. Exports often store amounts
    /// as text, so the distinct values decide.
    pub(super) undecided: Vec<usize>,
    /// Those among all these columns that also have words.
    pub(super) mixed: Vec<usize>,
}

impl TextColumns {
    /// Sorts the columns of a table that was profiled without its declared types.
    pub(super) fn new(
        declared: &Declarations,
        dialect: &Dialect,
        table: &Table,
        thousands: &BTreeMap<usize, char>,
        candidates: &Candidates,
        options: &Options<'_>,
    ) -> Self {
        let is_regression =
            options.allows(Objective::Regression) && !options.allows(Objective::Classification);
        let labels = match (options.label, options.targets) {
            (Some(_), _) => candidates.preferred.clone(),
            (None, []) if is_regression => Vec::from_iter(targets::guess(dialect, table)),
            (None, names) => targets::find(dialect, names).unwrap_or_default(),
        };
        let mut columns = Self::default();
        for (index, column) in table.columns.iter().enumerate() {
            let is_grouped = thousands.contains_key(&index);
            if !is_text(declared, index) || column.num_numbers == 0 && !is_grouped {
                continue;
            }
            let decimals = table.decimal_separators([index].into_iter());
            let may_be_amount = declared.column(index).kind == Some(DeclaredType::Text)
                && (is_grouped || column.min < 0.0 || decimals.point.or(decimals.comma).is_some());
            let is_label = labels.contains(&index);
            if is_label && is_regression {
                columns.targets.push(index);
            } else if may_be_amount && !is_label {
                columns.undecided.push(index);
            } else {
                columns.codes.push(index);
            }
            if column.num_strings > 0 && !is_grouped {
                columns.mixed.push(index);
            }
        }
        columns
    }
}

/// Whether the file declares a column as strings or as categories.
pub(super) fn is_text(declared: &Declarations, index: usize) -> bool {
    matches!(
        declared.column(index).kind,
        Some(DeclaredType::Text | DeclaredType::Category)
    )
}
