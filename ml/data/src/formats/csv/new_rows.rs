//! The rows of any table as inputs of a trained model, one after the other: to the bit what they would have been in
//! its training.

mod places;

use std::collections::HashMap;
use std::fmt;
use std::path::Path;

use self::places::Places;
use super::cell::{Cell, cell, class_name, composed, may_be_thousands, number};
use super::options::Fill;
use super::preparation::Preparation;
use super::reading::Separator;
use super::records::{Record, Records};
use crate::error::{DataError, listed, quoted};
use crate::humanize::counted;
use crate::table::prepared;

/// A table that is being read for a model.
pub struct NewRows<'a> {
    path: &'a Path,
    preparation: &'a Preparation,
    classes: Texts<'a>,
    /// By the model's columns.
    texts: Vec<Texts<'a>>,
    places: Places,
    records: Records,
    record: Record,
    /// Whether `1,234` is known to be no thousand.
    has_decimal_commas: bool,
    num_filled: u64,
    num_empty: u64,
}

/// What came of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Row {
    /// Its features were appended.
    Read,
    /// It lacks a value, and the model's job left such rows out.
    LeftOut,
}

struct Texts<'a>(&'a [String], HashMap<&'a str, u32>);

impl<'a> Texts<'a> {
    fn new(texts: &'a [String]) -> Self {
        Self(texts, texts.iter().map(String::as_str).zip(0..).collect())
    }

    /// The number of a text; `None` for a missing value.
    fn find(&self, text: &str) -> Result<Option<u32>, String> {
        let known = |name: &str| self.1.get(name).copied();
        let as_number = || known(&class_name(cell(text, text.contains(',')))?);
        match known(&composed(text)).or_else(as_number) {
            None if cell(text, false) != Cell::Missing => Err(format!(
                "is {}, which the model has never seen; expected one of {}",
                quoted(text),
                listed(self.0)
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
    /// Opens a table, however it is written.
    ///
    /// # Errors
    /// Where it is none, or lacks columns.
    pub fn open(
        path: &'a Path,
        preparation: &'a Preparation,
        classes: &'a [String],
    ) -> Result<Self, DataError> {
        let (reading, places) = places::find(path, preparation)?;
        Ok(Self {
            path,
            preparation,
            classes: Texts::new(classes),
            texts: preparation
                .columns
                .iter()
                .map(|column| Texts::new(&column.texts))
                .collect(),
            places,
            records: super::write::records(path, &reading)?,
            record: Record::default(),
            num_filled: 0,
            num_empty: 0,
            has_decimal_commas: reading.separator == Separator::Semicolon,
        })
    }

    /// Refuses a table without classes.
    ///
    /// # Errors
    /// With the column that is missing.
    pub fn expect_labels(&self) -> Result<(), DataError> {
        let fault = format!(
            "the table lacks the classes to compare with, {}; add that column, or use muster predict",
            self.preparation.label.words()
        );
        self.places
            .label
            .map(drop)
            .ok_or_else(|| DataError::unfit(self.path, fault))
    }

    /// Appends the features of the next row; `None` behind the last one.
    ///
    /// # Errors
    /// With the line of a row that the model cannot take; nothing is appended then.
    pub fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError> {
        loop {
            if !self.records.read_next(&mut self.record)? {
                return Ok(None);
            }
            // In a table of one column an empty line is a missing value.
            if !self.record.is_empty() || [self.places.width, self.record.len()] == [1, 1] {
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
            .map_err(|fault| DataError::row(self.path, self.record.line, fault))
    }

    /// What a person should know of the rows so far, a sentence each.
    pub fn remarks(&self) -> impl Iterator<Item = String> {
        let all = [
            ("missing values that were filled in", self.num_filled),
            (
                "rows of bare separators, which are not counted",
                self.num_empty,
            ),
        ];
        all.into_iter()
            .filter(|(_, number)| *number > 0)
            .map(|(what, number)| format!("{what}: {number}"))
    }

    /// The class of the row that was read last, if it has one.
    ///
    /// # Errors
    /// Where it is none of the model's.
    pub fn label(&self) -> Result<Option<u32>, DataError> {
        let found = self.places.label.map_or(Ok(None), |place| {
            self.classes.find(self.record.field(place))
        });
        found.map_err(|fault| {
            DataError::row(self.path, self.record.line, format!("the class {fault}"))
        })
    }

    fn convert(&mut self, features: &mut Vec<f32>) -> Result<Row, String> {
        let (record, preparation, width) = (&self.record, self.preparation, self.places.width);
        if record.len() != width {
            let found = counted(record.len() as u64, "field");
            return Err(format!(
                "{found}, expected {width} as in the other rows; mend the row"
            ));
        }
        let columns = preparation.columns.iter().zip(&self.texts);
        for ((column, texts), place) in columns.zip(&self.places.columns) {
            let (text, is_number) = (record.field(*place), column.texts.is_empty());
            let no_number = || {
                format!(
                    "{} is {}, expected a finite number; mend it",
                    column.words(),
                    quoted(text)
                )
            };
            if is_number {
                let value = match cell(text, false) {
                    Cell::Number(value) => Some(value),
                    Cell::Missing => None,
                    Cell::Text(_) => {
                        self.has_decimal_commas |= !may_be_thousands(text);
                        Some(number(text, self.has_decimal_commas).ok_or_else(no_number)?)
                    }
                };
                if let Some(value) = value {
                    let feature =
                        Some((value / preparation.scale) as f32).filter(|one| one.is_finite());
                    features.push(feature.ok_or_else(no_number)?);
                    continue;
                }
            } else if let Some(found) = texts
                .find(text)
                .map_err(|fault| format!("{} {fault}", column.words()))?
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
                        "{} has no value, and the model's data lacked none; fill it in, or leave the row out",
                        column.words()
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
