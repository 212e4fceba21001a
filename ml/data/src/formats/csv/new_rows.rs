//! Streaming of table rows as inputs to a trained model. The features are bitwise identical to
//! those that training would produce from the same rows.

mod positions;

use std::collections::HashMap;
use std::fmt;
use std::path::Path;

use self::positions::Positions;
use super::cell::{Cell, cell, class_name, composed, may_be_thousands, number};
use super::options::Fill;
use super::preparation::Preparation;
use super::reading::Separator;
use super::records::{Record, Records};
use crate::error::{DataError, quoted, quoted_list};
use crate::humanize::counted;
use crate::table::prepared;

/// A reader that converts table rows to model inputs.
pub struct NewRows<'a> {
    path: &'a Path,
    preparation: &'a Preparation,
    classes: Texts<'a>,
    /// The known strings of each model column.
    texts: Vec<Texts<'a>>,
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
    /// The row has a missing value, and the model was trained with such rows dropped.
    LeftOut,
}

struct Texts<'a>(&'a [String], HashMap<&'a str, u32>);

impl<'a> Texts<'a> {
    fn new(texts: &'a [String]) -> Self {
        Self(texts, texts.iter().map(String::as_str).zip(0..).collect())
    }

    /// Returns the index of a string, or `None` for a missing value.
    fn find(&self, text: &str) -> Result<Option<u32>, String> {
        let known = |name: &str| self.1.get(name).copied();
        let as_number = || known(&class_name(cell(text, text.contains(',')))?);
        match known(&composed(text)).or_else(as_number) {
            None if cell(text, false) != Cell::Missing => Err(format!(
                "is {}, which the model has never seen; expected one of {}",
                quoted(text),
                quoted_list(self.0)
            )),
            found => Ok(found),
        }
    }
}

impl fmt::Debug for NewRows<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewRows({})", self.path.display())
    }
}

impl<'a> NewRows<'a> {
    /// Opens a table in any supported dialect.
    ///
    /// # Errors
    /// Returns an error if the file is not a table or is missing required columns.
    pub fn open(
        path: &'a Path,
        preparation: &'a Preparation,
        classes: &'a [String],
    ) -> Result<Self, DataError> {
        let (reading, positions) = positions::find(path, preparation)?;
        Ok(Self {
            path,
            preparation,
            classes: Texts::new(classes),
            texts: preparation
                .columns
                .iter()
                .map(|column| Texts::new(&column.texts))
                .collect(),
            positions,
            records: super::write::records(path, &reading)?,
            record: Record::default(),
            num_filled: 0,
            num_empty: 0,
            has_decimal_commas: reading.separator == Separator::Semicolon,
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
            self.preparation.label.display_name()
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
        let Preparation {
            means, deviations, ..
        } = self.preparation;
        for (at, (feature, mean)) in features[start..].iter_mut().zip(means).enumerate() {
            *feature = prepared(*feature, *mean, deviations.get(at).copied());
        }
        row.map(Some)
            .map_err(|problem| DataError::row(self.path, self.record.line, problem))
    }

    /// Returns one-sentence warnings about the rows read so far.
    pub fn remarks(&self) -> impl Iterator<Item = String> {
        let all = [
            ("missing values filled in", self.num_filled),
            (
                "rows skipped because they contain only separators",
                self.num_empty,
            ),
        ];
        all.into_iter()
            .filter(|(_, number)| *number > 0)
            .map(|(what, number)| format!("{what}: {number}"))
    }

    /// Returns the class of the last row read, if it has one.
    ///
    /// # Errors
    /// Returns an error if the model does not have that class.
    pub fn label(&self) -> Result<Option<u32>, DataError> {
        let found = self.positions.label.map_or(Ok(None), |position| {
            self.classes.find(self.record.field(position))
        });
        found.map_err(|problem| {
            DataError::row(self.path, self.record.line, format!("the class {problem}"))
        })
    }

    fn convert(&mut self, features: &mut Vec<f32>) -> Result<Row, String> {
        let (record, preparation, width) = (&self.record, self.preparation, self.positions.width);
        if record.len() != width {
            let found = counted(record.len() as u64, "field");
            return Err(format!(
                "{found}, expected {width} as in the other rows; fix the row"
            ));
        }
        let columns = preparation.columns.iter().zip(&self.texts);
        for ((column, texts), position) in columns.zip(&self.positions.columns) {
            let (text, is_number) = (record.field(*position), column.texts.is_empty());
            let not_a_number = || {
                format!(
                    "{} is {}, expected a finite number; fix the value",
                    column.display_name(),
                    quoted(text)
                )
            };
            if is_number {
                let value = match cell(text, false) {
                    Cell::Number(value) => Some(value),
                    Cell::Missing => None,
                    Cell::Text(_) => {
                        self.has_decimal_commas |= !may_be_thousands(text);
                        Some(number(text, self.has_decimal_commas).ok_or_else(not_a_number)?)
                    }
                };
                if let Some(value) = value {
                    let feature =
                        Some((value / preparation.scale) as f32).filter(|one| one.is_finite());
                    features.push(feature.ok_or_else(not_a_number)?);
                    continue;
                }
            } else if let Some(found) = texts
                .find(text)
                .map_err(|problem| format!("{} {problem}", column.display_name()))?
            {
                features.extend(
                    (0..)
                        .take(column.texts.len())
                        .map(|at: u32| f32::from(at == found)),
                );
                continue;
            }
            let filling = match preparation.missing {
                Some(Fill::Drop) => return Ok(Row::LeftOut),
                Some(Fill::Value(value)) if is_number => (value / preparation.scale) as f32,
                Some(Fill::Value(_)) => 0.0,
                Some(Fill::Mean) if !preparation.means.is_empty() => f32::NAN,
                _ => {
                    return Err(format!(
                        "{} is missing, but the model was trained without missing values; \
                         fill it in, or remove the row",
                        column.display_name()
                    ));
                }
            };
            self.num_filled += 1;
            features.extend(std::iter::repeat_n(filling, column.texts.len().max(1)));
        }
        Ok(Row::Read)
    }
}

#[cfg(test)]
mod tests;
