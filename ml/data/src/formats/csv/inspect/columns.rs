//! Column profiles: statistics gathered in one pass over all rows of a table.

use std::collections::HashMap;
use std::path::Path;

use super::dialect::Dialect;
use crate::error::{DataError, quoted};
use crate::formats::csv::cell::{
    Cell, class_name, may_be_text, may_be_thousands, parse_cell, parse_number,
};
use crate::formats::csv::records::Record;
use crate::formats::csv::settings::{ParseSettings, Separator};
use crate::formats::csv::write;

/// The maximum number of distinct strings in a feature. A column with more holds identifiers, such
/// as names, ticket numbers or addresses.
pub(super) const MAX_DISTINCT_STRINGS: usize = 1000;
/// A column that mixes strings and numbers is categorical if it has at most this many distinct
/// values.
const MAX_MIXED_CATEGORIES: usize = 20;
/// The maximum number of classes.
pub(super) const MAX_CLASSES: usize = 1 << 16;

/// The line number and text of the first field of some kind in a column, if there is one.
pub(super) type Occurrence = Option<(u64, String)>;

/// The profile of a column. The `num_*` fields count rows.
#[derive(Clone, Debug, Default)]
pub(super) struct Profile {
    pub(super) num_numbers: u64,
    pub(super) num_texts: u64,
    pub(super) num_missing: u64,
    pub(super) first_text: Occurrence,
    pub(super) first_missing: Occurrence,
    pub(super) min: f64,
    pub(super) max: f64,
    /// Whether all numbers are integers.
    pub(super) is_integer: bool,
    /// The distinct values: strings for every column, numbers only for label candidates. Stops
    /// growing once there are too many for a feature or a label.
    pub(super) values: HashMap<String, ValueStats>,
    decimals: DecimalSigns,
    /// A hash of all values in row order.
    pub(super) hash: u64,
    /// A hash of how the values partition the rows. It is equal for columns that form the same
    /// groups under different names. Only meaningful if the distinct values are tracked.
    pub(super) partition_hash: u64,
    /// Whether the values are 0, 1, 2, ... or 1, 2, 3, ...
    pub(super) is_row_counter: bool,
}

/// One distinct value of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValueStats {
    /// The value's index in order of first appearance.
    pub(super) order: usize,
    /// The number of rows that have the value.
    pub(super) rows: u64,
    /// The first line that has the value.
    pub(super) line: u64,
}

/// The profiles of all columns of a table.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) rows: u64,
    pub(super) columns: Vec<Profile>,
}

/// Profiles all rows. Tracks distinct numbers only in columns for which `may_be_label` is true.
pub(super) fn profile(
    path: &Path,
    dialect: &Dialect,
    settings: &ParseSettings,
    may_be_label: impl Fn(usize) -> bool,
    width_problem: impl Fn(usize) -> String,
) -> Result<Table, DataError> {
    let mut records = write::open_records(path, settings)?;
    let mut record = Record::default();
    let tracked: Vec<bool> = (0..dialect.width).map(may_be_label).collect();
    let empty_profile = Profile {
        min: f64::INFINITY,
        max: f64::NEG_INFINITY,
        is_integer: true,
        is_row_counter: true,
        ..Profile::default()
    };
    let mut columns = vec![empty_profile; dialect.width];
    let mut rows = 0;
    while records.read(&mut record)? {
        if record.len() != dialect.width {
            return Err(DataError::row(
                path,
                record.line,
                width_problem(record.len()),
            ));
        }
        let contains_rows = |text: &str| contains_rows(text, settings.separator, dialect.width);
        if record.is_multiline() && record.fields().any(contains_rows) {
            let problem = "a quote opened here encloses the following rows; close it, or write \"\" for a \
                 quote inside a quoted field";
            return Err(DataError::row(path, record.line, problem));
        }
        for ((column, text), is_tracked) in columns.iter_mut().zip(record.fields()).zip(&tracked) {
            let mut parsed = parse_cell(text, false);
            if let Cell::Text(text) = parsed
                && let Some(value) = parse_number(text, true)
            {
                column.decimals.record_comma(record.line, text);
                parsed = Cell::Number(value);
            } else if matches!(parsed, Cell::Number(_))
                && column.decimals.point.is_none()
                && text.contains('.')
            {
                column.decimals.point = Some((record.line, text.to_owned()));
            }
            column.add(rows, (record.line, text), parsed, *is_tracked);
        }
        rows += 1;
    }
    for column in &mut columns {
        column.resolve_ambiguous();
    }
    Ok(Table { rows, columns })
}

/// Whether a quoted field contains entire rows. This happens if an unclosed quote pairs up with a
/// quote in a later row.
fn contains_rows(text: &str, separator: Separator, width: usize) -> bool {
    if !text.contains('\n') || width < 3 {
        return false;
    }
    let separator = char::from(separator.byte());
    let num_lines = text.matches('\n').count();
    let num_separators = text.matches(separator).count();
    let parts = text.split([separator, '\n']);
    num_separators == num_lines * (width - 1)
        && parts
            .filter(|part| parse_number(part.trim(), false).is_some())
            .count()
            >= num_lines
}

impl Table {
    /// Returns the columns that have numbers and a few strings. They may be categorical if they
    /// also have few distinct numbers.
    pub(super) fn mixed_columns(&self) -> Vec<usize> {
        let columns = self.columns.iter().enumerate();
        let mixed = columns.filter(|(_, column)| {
            column.num_numbers > 0
                && column.num_texts > 1
                && column.values.len() <= MAX_MIXED_CATEGORIES
        });
        mixed.map(|(index, _)| index).collect()
    }

    /// Whether the numbers in these columns use a decimal comma.
    pub(super) fn has_decimal_commas(
        &self,
        path: &Path,
        columns: impl Iterator<Item = usize>,
    ) -> Result<bool, DataError> {
        let signs = columns.map(|index| self.columns[index].decimals.clone());
        signs
            .fold(DecimalSigns::default(), DecimalSigns::merge)
            .uses_comma(path)
    }
}

/// The decimal separators seen in numbers.
#[derive(Clone, Debug, Default)]
struct DecimalSigns {
    point: Occurrence,
    comma: Occurrence,
    /// Whether some number has a comma that cannot be a thousands separator.
    has_unambiguous_comma: bool,
}

impl DecimalSigns {
    fn record_comma(&mut self, line: u64, text: &str) {
        self.has_unambiguous_comma = self.has_unambiguous_comma || !may_be_thousands(text);
        if self.comma.is_none() {
            self.comma = Some((line, text.to_owned()));
        }
    }

    fn merge(self, other: Self) -> Self {
        let earliest = |a: Occurrence, b: Occurrence| match (a, b) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        Self {
            point: earliest(self.point, other.point),
            comma: earliest(self.comma, other.comma),
            has_unambiguous_comma: self.has_unambiguous_comma || other.has_unambiguous_comma,
        }
    }

    /// Whether the decimal separator is a comma.
    ///
    /// # Errors
    /// Returns an error if both separators occur, or if every comma could be a thousands separator.
    fn uses_comma(self, path: &Path) -> Result<bool, DataError> {
        let Some((line, comma)) = self.comma else {
            return Ok(false);
        };
        let comma = quoted(&comma);
        if let Some((point_line, point)) = self.point {
            let point = quoted(&point);
            let problem = format!(
                "{comma} uses a decimal comma, but {point} on line {point_line} uses a decimal \
                 point; use one notation for all numbers"
            );
            return Err(DataError::row(path, line, problem));
        }
        if !self.has_unambiguous_comma {
            let problem = format!(
                "the comma in {comma} could be a thousands separator or a decimal comma; \
                 write numbers with a decimal point and without thousands separators"
            );
            return Err(DataError::row(path, line, problem));
        }
        Ok(true)
    }
}

impl Profile {
    fn add(
        &mut self,
        row: u64,
        (line, raw_text): (u64, &str),
        parsed: Cell<'_>,
        tracks_numbers: bool,
    ) {
        match parsed {
            Cell::Number(value) => {
                self.num_numbers += 1;
                self.min = self.min.min(value);
                self.max = self.max.max(value);
                self.is_integer &= value.fract() == 0.0;
                let row_index = row as f64;
                self.is_row_counter &=
                    value == self.min + row_index && (0.0..=1.0).contains(&self.min);
                self.hash_word(value.to_bits());
            }
            Cell::Text(text) => {
                self.num_texts += 1;
                self.is_row_counter = false;
                if self.first_text.is_none() {
                    self.first_text = Some((line, text.to_owned()));
                }
                self.hash_text(text);
            }
            // `resolve_ambiguous` classifies these after all rows have been read.
            Cell::Missing if may_be_text(raw_text) => {
                self.is_row_counter = false;
                self.hash_text(raw_text);
            }
            Cell::Missing => {
                self.num_missing += 1;
                self.is_row_counter = false;
                if self.first_missing.is_none() {
                    self.first_missing = Some((line, raw_text.to_owned()));
                }
                self.hash_word(u64::MAX);
            }
        }
        let parsed = match parsed {
            Cell::Missing if may_be_text(raw_text) => Cell::Text(raw_text),
            parsed => parsed,
        };
        let is_text = matches!(parsed, Cell::Text(_));
        if !(is_text || tracks_numbers) {
            return;
        }
        let Some(name) = class_name(parsed) else {
            return;
        };
        let max_values = if tracks_numbers {
            MAX_CLASSES
        } else {
            MAX_DISTINCT_STRINGS
        };
        let mut order = self.values.len();
        if let Some(value) = self.values.get_mut(&*name) {
            value.rows += 1;
            order = value.order;
        } else if order <= max_values || may_be_text(raw_text) {
            let value = ValueStats {
                order,
                rows: 1,
                line,
            };
            self.values.insert(name.into_owned(), value);
        }
        self.partition_hash = fold_hash(self.partition_hash, order as u64);
    }

    /// Classifies ambiguous placeholders as strings or missing values. `None` is a string if the
    /// column has other strings and no numbers, and `-` is a string if the column has `+`.
    fn resolve_ambiguous(&mut self) {
        let has_plus = self.values.contains_key("+");
        let has_texts = self.num_texts > 0 && self.num_numbers == 0;
        let is_text = |word: &str| if word == "-" { has_plus } else { has_texts };
        let mut num_placeholder_strings = 0;
        let mut missing = Vec::new();
        self.values.retain(|word, value| {
            let is_retained = !may_be_text(word) || is_text(word);
            if !is_retained {
                missing.push((value.line, word.clone(), value.rows));
            } else if may_be_text(word) {
                num_placeholder_strings += value.rows;
            }
            is_retained
        });
        self.num_texts += num_placeholder_strings;
        missing.sort_unstable();
        for (line, word, rows) in missing {
            self.num_missing += rows;
            let earliest = self.first_missing.get_or_insert((line, word.clone()));
            if line < earliest.0 {
                *earliest = (line, word);
            }
        }
    }

    fn hash_word(&mut self, word: u64) {
        self.hash = fold_hash(self.hash, word);
    }

    fn hash_text(&mut self, text: &str) {
        for part in text.as_bytes().chunks(8) {
            let mut word = [0; 8];
            word[..part.len()].copy_from_slice(part);
            self.hash_word(u64::from_le_bytes(word));
        }
    }

    /// Whether no row has a value.
    pub(super) fn is_empty(&self) -> bool {
        self.num_numbers + self.num_texts == 0
    }

    /// Whether all non-missing values are the same string.
    pub(super) fn is_constant_text(&self) -> bool {
        self.num_texts > 0 && self.num_numbers == 0 && self.values.len() == 1
    }

    /// Whether the column is categorical with some numeric category names, such as `4`, `front` and
    /// `rear`. A value that occurs only once is treated as a typo.
    pub(super) fn is_category(&self) -> bool {
        let mut rows = self.values.values().map(|value| value.rows);
        self.num_texts > 0
            && self.num_numbers > 0
            && self.values.len() <= MAX_MIXED_CATEGORIES
            && rows.clone().sum::<u64>() == self.num_numbers + self.num_texts
            && rows.all(|rows| rows > 1)
    }

    /// Returns the distinct values in order of first appearance.
    pub(super) fn values_in_order(&self) -> Vec<(&str, ValueStats)> {
        let mut values: Vec<(&str, ValueStats)> = self
            .values
            .iter()
            .map(|(name, value)| (name.as_str(), *value))
            .collect();
        values.sort_unstable_by_key(|(_, value)| value.order);
        values
    }
}

/// Mixes a word into a hash, using Firefox's hash function (`FxHash`).
fn fold_hash(hash: u64, word: u64) -> u64 {
    (hash.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95)
}
