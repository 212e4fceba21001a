//! Streaming of table rows as inputs to a trained model. The features are bitwise identical to
//! those that training would produce from the same rows.

mod positions;

use std::collections::HashMap;
use std::fmt;
use std::path::Path;

use self::positions::Positions;
use super::cell::{Cell, class_name, may_be_thousands, normalize_nfc, parse_cell, parse_number};
use super::options::Fill;
use super::preprocessing::Preprocessing;
use super::records::{Record, Records};
use super::settings::Separator;
use crate::error::{DataError, quoted, quoted_list};
use crate::humanize::counted;
use crate::table::preprocess_feature;

/// A reader that converts table rows to model inputs.
pub struct InferenceRows<'a> {
    path: &'a Path,
    preprocessing: &'a Preprocessing,
    classes: CategoryIndex<'a>,
    /// The known strings of each model column.
    categories: Vec<CategoryIndex<'a>>,
    positions: Positions,
    records: Records,
    record: Record,
    /// Whether the comma in `1,234` is known to be a decimal comma.
    has_decimal_commas: bool,
    num_filled: u64,
    num_empty: u64,
}

/// The outcome of reading a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Row {
    /// The row's features were appended.
    Read,
    /// The row was skipped because it has a missing value. Training skipped such rows too.
    Dropped,
}

struct CategoryIndex<'a>(&'a [String], HashMap<&'a str, u32>);

impl<'a> CategoryIndex<'a> {
    fn new(categories: &'a [String]) -> Self {
        Self(
            categories,
            categories.iter().map(String::as_str).zip(0..).collect(),
        )
    }

    /// Returns the index of a string, or `None` for a missing value.
    fn index_of(&self, text: &str) -> Result<Option<u32>, String> {
        let lookup = |name: &str| self.1.get(name).copied();
        let as_number = || lookup(&class_name(parse_cell(text, text.contains(',')))?);
        match lookup(&normalize_nfc(text)).or_else(as_number) {
            None if parse_cell(text, false) != Cell::Missing => Err(format!(
                "is {}, which the model has never seen; expected one of {}",
                quoted(text),
                quoted_list(self.0)
            )),
            index => Ok(index),
        }
    }
}

impl fmt::Debug for InferenceRows<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewRows({})", self.path.display())
    }
}

impl<'a> InferenceRows<'a> {
    /// Opens a table in any supported dialect.
    ///
    /// # Errors
    /// Returns an error if the file is not a table or is missing required columns.
    pub fn open(
        path: &'a Path,
        preprocessing: &'a Preprocessing,
        classes: &'a [String],
    ) -> Result<Self, DataError> {
        let (settings, positions) = positions::locate_columns(path, preprocessing)?;
        Ok(Self {
            path,
            preprocessing,
            classes: CategoryIndex::new(classes),
            categories: preprocessing
                .columns
                .iter()
                .map(|column| CategoryIndex::new(&column.texts))
                .collect(),
            positions,
            records: super::write::open_records(path, &settings)?,
            record: Record::default(),
            num_filled: 0,
            num_empty: 0,
            has_decimal_commas: settings.separator == Separator::Semicolon,
        })
    }

    /// Checks that the table has the label column.
    ///
    /// # Errors
    /// Returns an error that names the missing column.
    pub fn expect_labels(&self) -> Result<(), DataError> {
        let problem = format!(
            "the table is missing the label needed for evaluation, {}; add that column, or \
             use muster predict",
            self.preprocessing.label.display_name()
        );
        self.positions
            .label
            .map(drop)
            .ok_or_else(|| DataError::unsuitable(self.path, problem))
    }

    /// Appends the features of the next row. Returns `None` after the last row.
    ///
    /// # Errors
    /// Returns an error with the line number if the row is not a valid input. Nothing is appended
    /// in that case.
    pub fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError> {
        loop {
            if !self.records.read_next(&mut self.record)? {
                return Ok(None);
            }
            // In a single-column table, an empty line is a missing value.
            if !self.record.is_empty() || [self.positions.width, self.record.len()] == [1, 1] {
                break;
            }
            self.num_empty += u64::from(self.record.len() > 1);
        }
        let start = features.len();
        let row = self.convert(features);
        if row != Ok(Row::Read) {
            features.truncate(start);
        }
        let Preprocessing {
            means, deviations, ..
        } = self.preprocessing;
        for (index, (feature, mean)) in features[start..].iter_mut().zip(means).enumerate() {
            *feature = preprocess_feature(*feature, *mean, deviations.get(index).copied());
        }
        row.map(Some)
            .map_err(|problem| DataError::row(self.path, self.record.line, problem))
    }

    /// Returns one-sentence warnings about the rows read so far.
    pub fn remarks(&self) -> impl Iterator<Item = String> {
        let counts = [
            ("missing values filled in", self.num_filled),
            (
                "rows skipped because they contain only separators",
                self.num_empty,
            ),
        ];
        counts
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(description, count)| format!("{description}: {count}"))
    }

    /// Returns the class of the last row read, if it has one.
    ///
    /// # Errors
    /// Returns an error if the model does not have that class.
    pub fn label(&self) -> Result<Option<u32>, DataError> {
        let index = self.positions.label.map_or(Ok(None), |position| {
            self.classes.index_of(self.record.field(position))
        });
        index.map_err(|problem| {
            DataError::row(self.path, self.record.line, format!("the class {problem}"))
        })
    }

    fn convert(&mut self, features: &mut Vec<f32>) -> Result<Row, String> {
        let (record, preprocessing, width) =
            (&self.record, self.preprocessing, self.positions.width);
        if record.len() != width {
            let num_fields = counted(record.len() as u64, "field");
            return Err(format!(
                "{num_fields}, expected {width} as in the other rows; fix the row"
            ));
        }
        let columns = preprocessing.columns.iter().zip(&self.categories);
        for ((column, categories), position) in columns.zip(&self.positions.columns) {
            let (text, is_number) = (record.field(*position), column.texts.is_empty());
            let not_a_number = || {
                format!(
                    "{} is {}, expected a finite number; fix the value",
                    column.display_name(),
                    quoted(text)
                )
            };
            if is_number {
                let value = match parse_cell(text, false) {
                    Cell::Number(value) => Some(value),
                    Cell::Missing => None,
                    Cell::Text(_) => {
                        self.has_decimal_commas |= !may_be_thousands(text);
                        Some(parse_number(text, self.has_decimal_commas).ok_or_else(not_a_number)?)
                    }
                };
                if let Some(value) = value {
                    let feature = Some((value / preprocessing.scale) as f32)
                        .filter(|feature| feature.is_finite());
                    features.push(feature.ok_or_else(not_a_number)?);
                    continue;
                }
            } else if let Some(category) = categories
                .index_of(text)
                .map_err(|problem| format!("{} {problem}", column.display_name()))?
            {
                features.extend(
                    (0..)
                        .take(column.texts.len())
                        .map(|index: u32| f32::from(index == category)),
                );
                continue;
            }
            let fill_value = match preprocessing.missing {
                Some(Fill::Drop) => return Ok(Row::Dropped),
                Some(Fill::Value(value)) if is_number => (value / preprocessing.scale) as f32,
                Some(Fill::Value(_)) => 0.0,
                Some(Fill::Mean) if !preprocessing.means.is_empty() => f32::NAN,
                _ => {
                    return Err(format!(
                        "{} is missing, but the model was trained without missing values; \
                         fill it in, or remove the row",
                        column.display_name()
                    ));
                }
            };
            self.num_filled += 1;
            features.extend(std::iter::repeat_n(fill_value, column.texts.len().max(1)));
        }
        Ok(Row::Read)
    }
}

#[cfg(test)]
mod tests;
