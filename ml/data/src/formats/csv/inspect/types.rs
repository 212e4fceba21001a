//! The column types that the job lists or the file declares, which replace the guess from values.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use muster_tables::{Declarations, DeclaredType};

use super::columns::{Table, Typing};
use super::dialect::Dialect;
use super::label::{Candidates, find_column};
use super::targets;
use super::text_columns::TextColumns;
use crate::error::{DataError, quoted};
use crate::formats::csv::options::Options;
use crate::formats::csv::table_hints::ColumnType;
use crate::keys;

/// A text column with at most this many distinct decimals holds codes, if they repeat.
const MAX_DECIMAL_CODES: usize = 20;

/// The known types, by column index.
#[derive(Default)]
pub(super) struct Types {
    listed: BTreeMap<usize, ColumnType>,
    /// The columns whose numbers are codes, according to the file.
    pub(super) declared_categories: BTreeSet<usize>,
}

impl Types {
    /// Looks up the columns in `data.types`.
    pub(super) fn listed(
        path: &Path,
        dialect: &Dialect,
        options: &Options<'_>,
    ) -> Result<Self, DataError> {
        let mut types = Self::default();
        for (name, kind) in &options.table.types {
            let index = find_column(
                dialect.names.as_deref(),
                dialect.width,
                keys::TYPES.path(),
                name,
            )
            .map_err(|problem| DataError::unsuitable(path, problem))?;
            types.listed.insert(index, *kind);
        }
        Ok(types)
    }

    pub(super) fn of(&self, index: usize) -> Typing {
        match self.listed.get(&index) {
            Some(ColumnType::Number) => Typing::Number,
            Some(ColumnType::Category) => Typing::Category,
            None if self.declared_categories.contains(&index) => Typing::Codes,
            None => Typing::Detected,
        }
    }

    pub(super) fn is_category(&self, index: usize) -> bool {
        self.of(index).is_text()
    }

    /// Adds the file's types for the columns with numbers, and returns a warning for each choice.
    pub(super) fn add_declared(
        &mut self,
        declared: &Declarations,
        dialect: &Dialect,
        table: &Table,
        candidates: &Candidates,
        options: &Options<'_>,
    ) -> Vec<String> {
        let labels = match options.label {
            Some(_) => candidates.preferred.clone(),
            None => targets::find(dialect, options.targets).unwrap_or_default(),
        };
        let mut amounts = BTreeSet::new();
        for (index, column) in table.columns.iter().enumerate() {
            if column.num_numbers == 0 || self.listed.contains_key(&index) {
                continue;
            }
            let decimals = table.decimal_separators([index].into_iter());
            // Exports often store amounts as text. A code has no sign and no decimals.
            let is_amount = column.min < 0.0 || decimals.point.or(decimals.comma).is_some();
            match declared.column(index).kind {
                // The objective decides whether a label holds classes.
                Some(DeclaredType::Text) if labels.contains(&index) => {}
                Some(DeclaredType::Text) if is_amount => {
                    amounts.extend((column.num_strings == 0).then_some(index));
                }
                Some(DeclaredType::Text | DeclaredType::Category) => {
                    self.declared_categories.insert(index);
                }
                _ => {}
            }
        }
        self.warnings(dialect, &amounts)
    }

    /// Like [`Self::add_declared`], by the rules of parser version 5. A label is read as text unless
    /// the job asks for a regression. `profile` reads the table again with other types.
    pub(super) fn add_declared_text(
        &mut self,
        text_columns: &TextColumns,
        dialect: &Dialect,
        candidates: &Candidates,
        profile: impl FnOnce(&Self) -> Result<Table, DataError>,
    ) -> Result<Vec<String>, DataError> {
        let unlisted = |columns: &[usize]| -> BTreeSet<usize> {
            let columns = columns.iter().copied();
            columns
                .filter(|index| !self.listed.contains_key(index))
                .collect()
        };
        let mut amounts = unlisted(&text_columns.targets);
        let undecided = unlisted(&text_columns.undecided);
        self.declared_categories = &unlisted(&text_columns.codes) | &undecided;
        if !undecided.is_empty() {
            let as_text = profile(self)?;
            for index in undecided {
                let column = &as_text.columns[index];
                let has_codes = column.has_repeating_values()
                    && (column.values.len() <= MAX_DECIMAL_CODES
                        || column.find_equal_numbers().is_some()
                        || candidates.preferred.contains(&index));
                if !has_codes {
                    self.declared_categories.remove(&index);
                    amounts.insert(index);
                }
            }
        }
        amounts.retain(|index| !text_columns.mixed.contains(index));
        Ok(self.warnings(dialect, &amounts))
    }

    fn warnings(&self, dialect: &Dialect, amounts: &BTreeSet<usize>) -> Vec<String> {
        let warning = |columns: &BTreeSet<usize>, reading: &str, other: &str| {
            Some(format!(
                "read {} {reading}; to undo this, set {}",
                dialect.column_names(columns.iter().copied()),
                dialect.type_setting(*columns.first()?, other)
            ))
        };
        let codes = warning(
            &self.declared_categories,
            "as categories, as the file declares",
            "number",
        );
        let amounts = warning(
            amounts,
            "as numbers, although the file stores text",
            "category",
        );
        codes.into_iter().chain(amounts).collect()
    }

    /// Rejects text in a column that the job lists as a number.
    pub(super) fn check_numbers(
        &self,
        path: &Path,
        dialect: &Dialect,
        table: &Table,
    ) -> Result<(), DataError> {
        for (index, kind) in &self.listed {
            if let (ColumnType::Number, Some((line, text))) =
                (kind, &table.columns[*index].first_text)
            {
                let problem = format!(
                    "{} is {}, but data.types says that it is a number; fix the value",
                    dialect.column_name(*index),
                    quoted(text)
                );
                return Err(DataError::row(path, *line, problem));
            }
        }
        Ok(())
    }
}
