//! Column profiles: statistics gathered in one pass over all rows of a table.

use std::collections::HashMap;
use std::path::Path;

use super::dialect::Dialect;
use crate::error::{DataError, quoted};
use crate::formats::csv::cell::{Cell, cell, class_name, may_be_text, may_be_thousands, number};
use crate::formats::csv::reading::{Reading, Separator};
use crate::formats::csv::records::Record;
use crate::formats::csv::write;

/// A column with more distinct strings is not a feature: it holds names, tickets or addresses.
pub(super) const MAX_TEXTS: usize = 1000;
/// A column that mixes strings and numbers is categorical if it has at most this many distinct
/// values.
const MAX_CATEGORIES: usize = 20;
/// The maximum number of classes.
pub(super) const MAX_CLASSES: usize = 1 << 16;

/// The line number and field text of the first occurrence of something in a column.
pub(super) type Occurrence = Option<(u64, String)>;

/// The profile of a column. `numbers`, `texts` and `missing` count rows.
#[derive(Clone, Debug, Default)]
pub(super) struct Profile {
    pub(super) numbers: u64,
    pub(super) texts: u64,
    pub(super) missing: u64,
    pub(super) first_text: Occurrence,
    pub(super) first_missing: Occurrence,
    pub(super) lowest: f64,
    pub(super) highest: f64,
    /// Whether all numbers are integers.
    pub(super) is_integer: bool,
    /// The distinct values: strings for every column, numbers only for label candidates. Stops
    /// growing once there are too many for a feature or a label.
    pub(super) values: HashMap<String, Value>,
    decimals: DecimalSigns,
    /// A hash of all values in row order.
    pub(super) hash: u64,
    /// A hash of how the values partition the rows. It is equal for columns that form the same
    /// groups under different names. Only meaningful if the distinct values are tracked.
    pub(super) groups: u64,
    /// Whether the values are 0, 1, 2, ... or 1, 2, 3, ...
    pub(super) counts_rows: bool,
}

/// One distinct value of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Value {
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
pub(super) fn read(
    path: &Path,
    dialect: &Dialect,
    reading: &Reading,
    may_be_label: impl Fn(usize) -> bool,
    width_problem: impl Fn(usize) -> String,
) -> Result<Table, DataError> {
    let mut records = write::records(path, reading)?;
    let mut record = Record::default();
    let kept: Vec<bool> = (0..dialect.width).map(may_be_label).collect();
    let new = Profile {
        lowest: f64::INFINITY,
        highest: f64::NEG_INFINITY,
        is_integer: true,
        counts_rows: true,
        ..Profile::default()
    };
    let mut columns = vec![new; dialect.width];
    let mut rows = 0;
    while records.read(&mut record)? {
        if record.len() != dialect.width {
            return Err(DataError::row(
                path,
                record.line,
                width_problem(record.len()),
            ));
        }
        let holds_rows = |text: &str| holds_rows(text, reading.separator, dialect.width);
        if record.has_lines() && record.fields().any(holds_rows) {
            let problem = "a quote opened here encloses the following rows; close it, or write \"\" for a \
                 quote inside a quoted field";
            return Err(DataError::row(path, record.line, problem));
        }
        for ((column, text), is_kept) in columns.iter_mut().zip(record.fields()).zip(&kept) {
            let mut found = cell(text, false);
            if let Cell::Text(text) = found
                && let Some(value) = number(text, true)
            {
                column.decimals.comma(record.line, text);
                found = Cell::Number(value);
            } else if matches!(found, Cell::Number(_))
                && column.decimals.point.is_none()
                && text.contains('.')
            {
                column.decimals.point = Some((record.line, text.to_owned()));
            }
            column.add(rows, (record.line, text), found, *is_kept);
        }
        rows += 1;
    }
    for column in &mut columns {
        column.resolve_ambiguous();
    }
    Ok(Table { rows, columns })
}

/// Whether a quoted field contains entire rows, because an unclosed quote ran on to a later one.
fn holds_rows(text: &str, separator: Separator, width: usize) -> bool {
    if !text.contains('\n') || width < 3 {
        return false;
    }
    let separator = char::from(separator.byte());
    let num_lines = text.matches('\n').count();
    let num_separators = text.matches(separator).count();
    let parts = text.split([separator, '\n']);
    num_separators == num_lines * (width - 1)
        && parts
            .filter(|part| number(part.trim(), false).is_some())
            .count()
            >= num_lines
}

impl Table {
    /// Returns the columns that have numbers and a few strings. They may be categorical if they
    /// also have few distinct numbers.
    pub(super) fn mixed_columns(&self) -> Vec<usize> {
        let columns = self.columns.iter().enumerate();
        let mixed = columns.filter(|(_, column)| {
            column.numbers > 0 && column.texts > 1 && column.values.len() <= MAX_CATEGORIES
        });
        mixed.map(|(at, _)| at).collect()
    }

    /// Whether the numbers in these columns use a decimal comma.
    pub(super) fn has_decimal_commas(
        &self,
        path: &Path,
        columns: impl Iterator<Item = usize>,
    ) -> Result<bool, DataError> {
        let all = columns.map(|at| self.columns[at].decimals.clone());
        all.fold(DecimalSigns::default(), DecimalSigns::merged)
            .decide_comma(path)
    }
}

/// The decimal separators seen in numbers.
#[derive(Clone, Debug, Default)]
struct DecimalSigns {
    point: Occurrence,
    comma: Occurrence,
    /// Whether some number has a comma that cannot be a thousands separator.
    is_certain: bool,
}

impl DecimalSigns {
    fn comma(&mut self, line: u64, text: &str) {
        self.is_certain = self.is_certain || !may_be_thousands(text);
        if self.comma.is_none() {
            self.comma = Some((line, text.to_owned()));
        }
    }

    fn merged(self, other: Self) -> Self {
        let first = |a: Occurrence, b: Occurrence| match (a, b) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        Self {
            point: first(self.point, other.point),
            comma: first(self.comma, other.comma),
            is_certain: self.is_certain || other.is_certain,
        }
    }

    /// Whether the decimal separator is a comma.
    ///
    /// # Errors
    /// Returns an error if both separators occur, or if every comma could be a thousands separator.
    fn decide_comma(self, path: &Path) -> Result<bool, DataError> {
        let Some((line, comma)) = self.comma else {
            return Ok(false);
        };
        let comma = quoted(&comma);
        if let Some((other, point)) = self.point {
            let point = quoted(&point);
            let problem = format!(
                "{comma} uses a decimal comma, but {point} on line {other} uses a decimal \
                 point; use one notation for all numbers"
            );
            return Err(DataError::row(path, line, problem));
        }
        if !self.is_certain {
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
        (line, written): (u64, &str),
        found: Cell<'_>,
        keeps_numbers: bool,
    ) {
        match found {
            Cell::Number(value) => {
                self.numbers += 1;
                self.lowest = self.lowest.min(value);
                self.highest = self.highest.max(value);
                self.is_integer &= value.fract() == 0.0;
                let counted = row as f64;
                self.counts_rows &=
                    value == self.lowest + counted && (0.0..=1.0).contains(&self.lowest);
                self.hash_word(value.to_bits());
            }
            Cell::Text(text) => {
                self.texts += 1;
                self.counts_rows = false;
                if self.first_text.is_none() {
                    self.first_text = Some((line, text.to_owned()));
                }
                self.hash_text(text);
            }
            // `resolve_ambiguous` classifies these after all rows have been read.
            Cell::Missing if may_be_text(written) => {
                self.counts_rows = false;
                self.hash_text(written);
            }
            Cell::Missing => {
                self.missing += 1;
                self.counts_rows = false;
                if self.first_missing.is_none() {
                    self.first_missing = Some((line, written.to_owned()));
                }
                self.hash_word(u64::MAX);
            }
        }
        let found = match found {
            Cell::Missing if may_be_text(written) => Cell::Text(written),
            found => found,
        };
        let is_text = matches!(found, Cell::Text(_));
        if !(is_text || keeps_numbers) {
            return;
        }
        let Some(name) = class_name(found) else {
            return;
        };
        let most = if keeps_numbers {
            MAX_CLASSES
        } else {
            MAX_TEXTS
        };
        let mut order = self.values.len();
        if let Some(value) = self.values.get_mut(&*name) {
            value.rows += 1;
            order = value.order;
        } else if order <= most || may_be_text(written) {
            let value = Value {
                order,
                rows: 1,
                line,
            };
            self.values.insert(name.into_owned(), value);
        }
        self.groups = fold_hash(self.groups, order as u64);
    }

    /// Classifies ambiguous placeholders as strings or missing values. `None` is a string if the
    /// column has other strings and no numbers, and `-` is a string if the column has `+`.
    fn resolve_ambiguous(&mut self) {
        let has_plus = self.values.contains_key("+");
        let has_texts = self.texts > 0 && self.numbers == 0;
        let is_text = |word: &str| if word == "-" { has_plus } else { has_texts };
        let mut texts = 0;
        let mut missing = Vec::new();
        self.values.retain(|word, value| {
            let stays = !may_be_text(word) || is_text(word);
            if !stays {
                missing.push((value.line, word.clone(), value.rows));
            } else if may_be_text(word) {
                texts += value.rows;
            }
            stays
        });
        self.texts += texts;
        missing.sort_unstable();
        for (line, word, rows) in missing {
            self.missing += rows;
            let position = self.first_missing.get_or_insert((line, word.clone()));
            if line < position.0 {
                *position = (line, word);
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
        self.numbers + self.texts == 0
    }

    /// Whether all non-missing values are the same string.
    pub(super) fn is_constant_text(&self) -> bool {
        self.texts > 0 && self.numbers == 0 && self.values.len() == 1
    }

    /// Whether the column is categorical with some numeric category names, such as `4`, `front` and
    /// `rear`. A value that occurs only once is treated as a typo.
    pub(super) fn is_category(&self) -> bool {
        let mut rows = self.values.values().map(|value| value.rows);
        self.texts > 0
            && self.numbers > 0
            && self.values.len() <= MAX_CATEGORIES
            && rows.clone().sum::<u64>() == self.numbers + self.texts
            && rows.all(|rows| rows > 1)
    }

    /// Returns the distinct values in order of first appearance.
    pub(super) fn in_order(&self) -> Vec<(&str, Value)> {
        let mut values: Vec<(&str, Value)> = self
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
