//! Streams table rows as inputs to a trained model. The features are bitwise identical to those
//! that training would produce from the same rows.

mod keys;
mod notation;
mod positions;
mod reader;
mod table;
pub(super) mod windows;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use self::notation::Notation;
use self::positions::Positions;
use super::cell::{Cell, may_be_thousands, parse_cell, parse_number};
use super::decimals::DecimalSeparators;
use super::gaps::GapFiller;
use super::names::NameIndex;
use super::records::{Record, Records};
use super::settings::Separator;
use super::time::BLANK_LINE_PROBLEM;
use super::units;
use crate::error::{DataError, quoted, quoted_list};
use crate::forecast::Reference;
use crate::humanize::format_count;
use crate::objective::Objective;
use crate::preprocessing::{Field, MissingValues, Preprocessing};
use crate::reader::Row;
use crate::table::preprocess_feature;

/// A reader that converts table rows to model inputs.
pub struct InferenceRows<'a> {
    path: &'a Path,
    preprocessing: &'a Preprocessing,
    classes: NameIndex<'a>,
    /// The known categories of each of the model's input columns.
    categories: Vec<NameIndex<'a>>,
    positions: Positions,
    records: Records,
    record: Record,
    separator: Separator,
    decimal_separators: DecimalSeparators,
    notation: Notation,
    gaps: Option<GapFiller>,
    /// See [`Preprocessing::centered_means`].
    means: Vec<f64>,
    /// The warnings about the lines before the first row.
    initial_notices: Vec<String>,
    references: Vec<Reference>,
    /// The number of unseen categories and the first of them, by the index of the model's column.
    unseen: BTreeMap<usize, (u64, String)>,
    num_imputed: u64,
    num_dropped: u64,
    num_empty: u64,
    /// The number of blank lines that precede a row.
    num_blank: u64,
}

/// Returns the index of a class, or `None` for a missing value.
fn index_of(names: &NameIndex<'_>, text: &str) -> Result<Option<u32>, String> {
    match names.find(text) {
        None if parse_cell(text, false) != Cell::Missing => Err(format!(
            "is {}, which the model has never seen; expected one of {}",
            quoted(text),
            quoted_list(names.names)
        )),
        index => Ok(index),
    }
}

impl fmt::Debug for InferenceRows<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InferenceRows({})", self.path.display())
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
        let table = table::find(path, preprocessing, classes)?;
        let records = table.open(path)?;
        let notation = Notation::detect(path, &table, preprocessing)?;
        let positions = table.positions;
        let fills_gaps = preprocessing
            .forecast
            .as_ref()
            .is_some_and(|forecast| forecast.fills_gaps);
        let targets = positions.labels.clone().filter(|_| fills_gaps);
        let gaps = targets.map(|targets| GapFiller::new(targets, positions.series.clone()));
        Ok(Self {
            path,
            preprocessing,
            classes: match &preprocessing.label {
                Some(label) => NameIndex::for_field(classes, label),
                None => NameIndex::new(classes),
            },
            categories: preprocessing
                .columns
                .iter()
                .map(|column| NameIndex::for_field(&column.categories, column))
                .collect(),
            positions,
            records,
            record: Record::default(),
            separator: table.settings.separator,
            decimal_separators: DecimalSeparators::default(),
            notation,
            gaps,
            means: preprocessing.centered_means(),
            initial_notices: table.notices,
            references: (preprocessing.targets.iter())
                .map(|target| Reference::for_row(target.offset))
                .collect(),
            unseen: BTreeMap::new(),
            num_imputed: 0,
            num_dropped: 0,
            num_empty: 0,
            num_blank: 0,
        })
    }

    /// Whether the table has the label column or all target columns of the training data.
    #[must_use]
    pub fn has_label_columns(&self) -> bool {
        self.positions.labels.is_some()
    }

    /// Checks that the table has the columns that the model predicts.
    ///
    /// # Errors
    /// Returns an error that names the missing columns.
    pub fn expect_labels(&self) -> Result<(), DataError> {
        if self.has_label_columns() || self.preprocessing.objective == Objective::Unsupervised {
            return Ok(());
        }
        let names: Vec<String> =
            (self.preprocessing.label_fields().map(Field::display_name)).collect();
        let (subject, columns) = match names.len() {
            1 => ("the label", "that column"),
            _ => ("some of the targets", "those columns"),
        };
        let problem = format!(
            "the table is missing {subject} needed for evaluation, {}; add {columns}, or use \
             muster predict",
            names.join(", ")
        );
        Err(DataError::unsuitable(self.path, problem))
    }

    /// Appends the features of the next row. Returns `None` after the last row.
    ///
    /// # Errors
    /// Returns an error with the line number if the row is not a valid input. Nothing is appended
    /// in that case.
    pub fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError> {
        // In a single-column table, an empty line is a missing value.
        let is_single_column = self.positions.width == 1;
        let is_series = self.preprocessing.series.is_some();
        let mut num_blank = 0;
        let first_line = self.records.next_line();
        loop {
            if !self.records.read_next(&mut self.record)? {
                return Ok(None);
            }
            if self.record.is_total {
                return Ok(Some(Row::Dropped));
            }
            if !self.record.is_blank_line()
                || is_single_column && !is_series && self.record.len() == 1
            {
                break;
            }
            num_blank += 1;
        }
        if is_single_column && is_series && num_blank > 0 {
            return Err(DataError::row(self.path, first_line, BLANK_LINE_PROBLEM));
        }
        self.num_blank += num_blank;
        if self.record.is_empty() && self.record.len() > 1 {
            self.num_empty += 1;
            return Ok(Some(Row::Dropped));
        }
        if let Some(gaps) = &mut self.gaps
            && self.record.len() == self.positions.width
            && !gaps.fill(&mut self.record)
        {
            return Ok(Some(Row::Dropped));
        }
        let start = features.len();
        let row = self
            .convert(features)
            .map_err(|problem| DataError::row(self.path, self.record.line, problem))
            .and_then(|row| {
                self.decimal_separators
                    .thousands_error(self.path)
                    .map_or(Ok(row), Err)
            });
        if !matches!(row, Ok(Row::Read)) {
            features.truncate(start);
            self.num_dropped += 1;
        }
        let deviations = &self.preprocessing.deviations;
        for (index, (feature, mean)) in features[start..].iter_mut().zip(&self.means).enumerate() {
            *feature = preprocess_feature(*feature, *mean, deviations.get(index).copied());
        }
        row.map(Some)
    }

    /// Returns one-sentence warnings about the rows read so far.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        let counts = [
            ("missing values filled in", self.num_imputed),
            (
                "rows with a missing value get no prediction, because data.missing was \"drop\"",
                self.num_dropped,
            ),
            (
                "gaps filled with the previous value",
                self.gaps.as_ref().map_or(0, |gaps| gaps.num_filled),
            ),
            ("rows without any value get no prediction", self.num_empty),
            ("blank lines are not counted as rows", self.num_blank),
        ];
        let counts = counts.into_iter().filter(|(_, count)| *count > 0);
        let unseen = self.unseen.iter().map(|(column, (count, first))| {
            format!(
                "categories of {} that the model has never seen are treated as unknown: {} \
                 (first {first})",
                self.preprocessing.columns[*column].display_name(),
                format_count(*count, "row")
            )
        });
        (self.initial_notices.iter().cloned())
            .chain(unseen)
            .chain(self.notation.warning())
            .chain(counts.map(|(description, count)| format!("{description}: {count}")))
            .chain(self.decimal_separators.thousands_warning(self.separator))
    }

    /// Returns the class of the last row read, if it has one.
    ///
    /// # Errors
    /// Returns an error if the model does not have that class.
    pub fn label(&self) -> Result<Option<u32>, DataError> {
        // An empty row may have fewer fields than the table.
        let has_classes = self.preprocessing.objective == Objective::Classification;
        let position = self.positions.labels.iter().flatten().next().copied();
        let position = position.filter(|position| has_classes && *position < self.record.len());
        let index = position.map_or(Ok(None), |position| {
            index_of(&self.classes, self.record.field(position))
        });
        index.map_err(|problem| {
            DataError::row(self.path, self.record.line, format!("the class {problem}"))
        })
    }

    /// Returns the targets of the last row read, unless any is missing.
    fn targets(&self) -> Result<Option<Vec<f64>>, DataError> {
        let Some(positions) = &self.positions.labels else {
            return Ok(None);
        };
        let mut values = Vec::new();
        for (target, position) in self.preprocessing.targets.iter().zip(positions) {
            let text = (*position < self.record.len()).then(|| self.record.field(*position));
            let text = &*self.notation.ungroup(text.unwrap_or_default(), target);
            let value = match parse_cell(text, false) {
                Cell::Missing => return Ok(None),
                Cell::Number(value) => Some(value),
                Cell::Text(_) => parse_number(text, self.is_decimal_comma(text)),
            };
            let value = value.filter(|value| (*value as f32).is_finite());
            let value = value.ok_or_else(|| {
                let name = target.display_name();
                let problem = units::target_problem(&name, text).unwrap_or_else(|| {
                    let text = quoted(text);
                    format!("the target {name} is {text}, expected a finite number; fix the value")
                });
                DataError::row(self.path, self.record.line, problem)
            })?;
            values.push(value);
        }
        Ok(Some(values))
    }

    /// Whether a comma in a number is a decimal comma rather than a thousands separator.
    fn is_decimal_comma(&self, text: &str) -> bool {
        self.separator == Separator::Semicolon
            || self.decimal_separators.has_unambiguous_comma
            || !may_be_thousands(text)
    }

    fn convert(&mut self, features: &mut Vec<f32>) -> Result<Row, String> {
        let record = &self.record;
        let preprocessing = self.preprocessing;
        let width = self.positions.width;
        if record.len() != width {
            let num_fields = format_count(record.len() as u64, "field");
            return Err(format!(
                "{num_fields}, expected {width} as in the other rows; fix the row"
            ));
        }
        let columns = preprocessing.columns.iter().zip(&self.categories);
        for (index, (column, categories)) in columns.enumerate() {
            let text = &*self
                .notation
                .ungroup(record.field(self.positions.columns[index]), column);
            let is_number = column.categories.is_empty() && !column.is_embedded;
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
                        let is_decimal_comma = self.is_decimal_comma(text);
                        Some(parse_number(text, is_decimal_comma).ok_or_else(not_a_number)?)
                    }
                };
                if let Some(value) = value {
                    self.decimal_separators.record(record.line, text);
                    let feature = Some(column.feature(value, preprocessing.scale))
                        .filter(|feature| feature.is_finite());
                    features.push(feature.ok_or_else(not_a_number)?);
                    continue;
                }
            } else if let Some(category) = categories.find(text) {
                if column.is_embedded {
                    features.push((category + 1) as f32);
                } else {
                    let indices = (0..).take(column.categories.len());
                    features.extend(indices.map(|index: u32| f32::from(index == category)));
                }
                continue;
            } else if parse_cell(text, false) != Cell::Missing {
                let first = || (0, format!("{} on line {}", quoted(text), record.line));
                self.unseen.entry(index).or_insert_with(first).0 += 1;
                // NaN is replaced by the mean, so that the model's inputs are 0 in either case.
                let unknown = if preprocessing.deviations.is_empty() {
                    0.0
                } else {
                    f32::NAN
                };
                features.extend(std::iter::repeat_n(unknown, column.num_features()));
                continue;
            }
            let fill_value = match preprocessing.missing {
                Some(MissingValues::Drop) => return Ok(Row::Dropped),
                Some(MissingValues::Value(value)) if is_number => {
                    column.feature(value, preprocessing.scale)
                }
                Some(MissingValues::Value(_)) => 0.0,
                Some(MissingValues::Mean) if column.is_embedded => 0.0,
                Some(MissingValues::Mean) if !preprocessing.means.is_empty() => f32::NAN,
                _ => {
                    return Err(format!(
                        "{} is missing, but the model was trained without missing values; \
                         fill it in, or remove the row",
                        column.display_name()
                    ));
                }
            };
            self.num_imputed += 1;
            features.extend(std::iter::repeat_n(fill_value, column.num_features()));
        }
        Ok(Row::Read)
    }
}

#[cfg(test)]
mod tests;
