//! Column profiles: statistics gathered in one pass over all rows of a table.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::path::Path;

use super::dialect::Dialect;
use crate::error::DataError;
use crate::formats::csv::cell::{
    Cell, class_name, may_be_text, normalize_nfc, parse_any_number, parse_cell, parse_number,
};
use crate::formats::csv::decimals::{DecimalSeparators, Occurrence};
use crate::formats::csv::ids::{MAX_IDS, MAX_ONE_HOT_CATEGORIES};
use crate::formats::csv::names::{category_key, name_key};
use crate::formats::csv::records::Record;
use crate::formats::csv::rows::open_records;
use crate::formats::csv::settings::{ParseSettings, Separator};
use crate::formats::csv::thousands::{find_separator, ungroup};
use crate::formats::csv::time::calendar::is_calendar_date;
use crate::formats::csv::units::find_unit;
use crate::humanize::format_integer;
use crate::parser_version::ParserVersion;

/// The maximum number of distinct strings in a feature. A column with more is assumed to hold
/// identifiers, such as names, ticket numbers or addresses, unless the job declares a category.
pub(super) const MAX_DISTINCT_STRINGS: usize = MAX_ONE_HOT_CATEGORIES;
/// A column that mixes strings and numbers is categorical if it has at most this many distinct
/// values.
const MAX_MIXED_CATEGORIES: usize = 20;
pub(super) const MAX_CLASSES: usize = 1 << 16;
/// Classes usually have at least this many rows each, on average.
pub(super) const MIN_ROWS_PER_CLASS: u64 = 5;

/// The profile of a column. The `num_*` fields count rows.
#[derive(Clone, Debug, Default)]
pub(super) struct ColumnProfile {
    pub(super) num_numbers: u64,
    pub(super) num_strings: u64,
    pub(super) num_missing: u64,
    pub(super) first_text: Occurrence,
    pub(super) first_missing: Occurrence,
    pub(super) min: f64,
    pub(super) max: f64,
    /// Whether all numbers are integers.
    pub(super) is_integer: bool,
    /// The distinct values: strings for every column, numbers only for label candidates. The map
    /// stops growing once there are too many for a feature or a label.
    pub(super) values: HashMap<String, ValueStats>,
    /// The name of each distinct value, in order of first appearance.
    value_names: Vec<String>,
    /// The number of distinct values that may be missing values, until all rows have been read.
    num_placeholders: usize,
    /// The first value that parser version 1 rewrites, such as `01`, which it stores as `1`.
    pub(super) first_normalized: Occurrence,
    decimals: DecimalSeparators,
    /// A hash of all values in row order.
    pub(super) hash: u64,
    /// A hash of how the values partition the rows. It is equal for columns that form the same
    /// groups under different names. Only meaningful if the distinct values are tracked.
    pub(super) partition_hash: u64,
    /// Whether the values are 0, 1, 2, ... or 1, 2, 3, ...
    pub(super) is_row_counter: bool,
    /// Whether the values are dates. Parser versions before 3 do not check this.
    pub(super) holds_dates: bool,
    /// Whether the first string is a number with a sign such as `$` or `%`, and so is not a date.
    /// Parser versions before 5 do not check this.
    pub(super) has_unit_sign: bool,
    pub(super) typing: Typing,
    /// Whether the column has numbers that are codes, which differ if their spellings do. Parser
    /// versions before 5 read `2` and `2.0` as one category.
    pub(super) has_codes: bool,
    /// Whether the job declares a category, which may then have up to [`MAX_IDS`] values. Parser
    /// versions before 6 limit it like any other column.
    pub(super) may_hold_ids: bool,
}

/// The type of a column, as far as it is known before its values are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Typing {
    #[default]
    Detected,
    /// Text according to the file, which may still be an identifier.
    Codes,
    /// A category according to the job.
    Category,
    /// A quantity according to the job.
    Number,
}

impl Typing {
    pub(super) fn is_text(self) -> bool {
        matches!(self, Self::Codes | Self::Category)
    }
}

/// One distinct value of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValueStats {
    /// The value's index in order of first appearance.
    pub(super) order: usize,
    /// The number of rows with this value.
    pub(super) num_rows: u64,
    /// The first line with this value.
    pub(super) line: u64,
}

/// The profiles of all columns of a table.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) num_rows: u64,
    /// The number of rows that consist only of separators, which `num_rows` does not include.
    pub(super) num_empty_rows: u64,
    pub(super) columns: Vec<ColumnProfile>,
}

/// Profiles all rows. Tracks distinct numbers only in columns for which `may_be_label` is true.
pub(super) fn profile(
    path: &Path,
    dialect: &Dialect,
    settings: &ParseSettings,
    version: ParserVersion,
    may_be_label: impl Fn(usize) -> bool,
    typing: impl Fn(usize) -> Typing,
    width_problem: impl Fn(usize) -> String,
) -> Result<Table, DataError> {
    let mut records = open_records(path, settings)?;
    let mut record = Record::default();
    let tracked: Vec<bool> = (0..dialect.width).map(may_be_label).collect();
    let empty_profile = ColumnProfile {
        min: f64::INFINITY,
        max: f64::NEG_INFINITY,
        is_integer: true,
        is_row_counter: true,
        ..ColumnProfile::default()
    };
    let mut columns = vec![empty_profile; dialect.width];
    for (index, column) in columns.iter_mut().enumerate() {
        column.typing = typing(index);
        column.may_hold_ids = version >= ParserVersion::V6 && column.typing == Typing::Category;
    }
    let mut num_rows = 0;
    let mut num_empty_rows = 0;
    while records.read_next(&mut record)? {
        if record.is_empty() {
            num_empty_rows += u64::from(!record.is_blank_line() && !record.is_total);
            continue;
        }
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
        for (index, (column, is_tracked)) in columns.iter_mut().zip(&tracked).enumerate() {
            let text = &*ungroup(record.field(index), settings.thousands.get(&index).copied());
            let mut parsed = parse_cell(text, false);
            if let Cell::Text(text) = parsed
                && let Some(value) = parse_number(text, true)
            {
                parsed = Cell::Number(value);
            }
            if column.typing.is_text() && parsed != Cell::Missing {
                column.has_codes |=
                    version >= ParserVersion::V5 && matches!(parsed, Cell::Number(_));
                parsed = Cell::Text(text);
            }
            if matches!(parsed, Cell::Number(_)) {
                column.decimals.record(record.line, text);
            }
            column.add(num_rows, (record.line, text), parsed, *is_tracked, version);
            if column.has_too_many_ids() {
                let problem = format!(
                    "{} exceeds the limit of {} values in a category; replace its rare values with \
                     a common one, or remove it from data.types",
                    dialect.column_name(index),
                    format_integer(MAX_IDS as u64)
                );
                return Err(DataError::row(path, record.line, problem));
            }
        }
        num_rows += 1;
    }
    for column in &mut columns {
        column.resolve_ambiguous();
        column.holds_dates = version >= ParserVersion::V3
            && column.typing != Typing::Category
            && column.num_strings > column.num_numbers
            && column.most_strings_are(is_calendar_date);
        let unit = (column.first_text.as_ref()).and_then(|(_, text)| find_unit(text));
        column.has_unit_sign = version >= ParserVersion::V5
            && unit.is_some_and(|unit| !unit.starts_with(char::is_alphabetic));
    }
    Ok(Table {
        num_rows,
        num_empty_rows,
        columns,
    })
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
    /// Returns the last column that is neither a constant string nor empty. Trailing separators
    /// produce empty columns.
    pub(super) fn last_varying_column(&self) -> usize {
        let is_varying = |column: &ColumnProfile| !column.is_empty() && !column.is_constant_text();
        self.columns.iter().rposition(is_varying).unwrap_or(0)
    }

    /// Returns the columns that have numbers and a few strings. They may be categorical if they
    /// also have few distinct numbers.
    pub(super) fn mixed_columns(&self) -> Vec<usize> {
        let columns = self.columns.iter().enumerate();
        let mixed = columns.filter(|(_, column)| {
            column.num_numbers > 0
                && column.num_strings > 1
                && column.values.len() <= MAX_MIXED_CATEGORIES
        });
        mixed.map(|(index, _)| index).collect()
    }

    /// Returns the thousands separator of each column that has one.
    pub(super) fn thousands_separators(&self, separator: Separator) -> BTreeMap<usize, char> {
        let evident: Vec<_> = self
            .columns
            .iter()
            .map(ColumnProfile::evident_thousands)
            .collect();
        // The rest of the table decides whether `1,502` or `1.502` is an integer.
        let all = self.decimal_separators(0..self.columns.len());
        let uses_point = all.has_unambiguous_point || evident.contains(&Some(','));
        let uses_comma = all.has_unambiguous_comma || evident.contains(&Some('.'));
        let implied = |decimals: &DecimalSeparators| match (uses_point, uses_comma) {
            (_, false) if uses_point || separator == Separator::Comma => {
                decimals.comma.as_ref().map(|_| ',')
            }
            (false, true) if evident.contains(&Some('.')) => decimals.point.as_ref().map(|_| '.'),
            _ => None,
        };
        let columns = self.columns.iter().zip(&evident).enumerate();
        let separators = columns.filter_map(|(index, (column, evident))| {
            let implied = implied(&column.decimals).filter(|_| column.num_strings == 0);
            Some((index, evident.or(implied)?))
        });
        separators.collect()
    }

    /// Returns the decimal separators in these columns.
    pub(super) fn decimal_separators(
        &self,
        columns: impl Iterator<Item = usize>,
    ) -> DecimalSeparators {
        let separators = columns.map(|index| self.columns[index].decimals.clone());
        separators.fold(DecimalSeparators::default(), DecimalSeparators::merge)
    }
}

impl ColumnProfile {
    fn add(
        &mut self,
        row: u64,
        (line, raw_text): (u64, &str),
        parsed: Cell<'_>,
        tracks_numbers: bool,
        version: ParserVersion,
    ) {
        let is_ambiguous = parsed == Cell::Missing
            && (may_be_text(raw_text) || version >= ParserVersion::V2 && raw_text == "NA");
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
                self.num_strings += 1;
                self.is_row_counter = false;
                if self.first_text.is_none() {
                    self.first_text = Some((line, text.to_owned()));
                }
                self.hash_text(text);
            }
            // `resolve_ambiguous` classifies these after all rows have been read.
            Cell::Missing if is_ambiguous => {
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
            Cell::Missing if is_ambiguous => Cell::Text(raw_text),
            parsed => parsed,
        };
        let is_text = matches!(parsed, Cell::Text(_));
        if !(is_text || tracks_numbers) {
            return;
        }
        let name = match version {
            ParserVersion::V1 => class_name(parsed),
            _ => (parsed != Cell::Missing).then(|| self.key(raw_text)),
        };
        let Some(name) = name else {
            return;
        };
        if self.first_normalized.is_none()
            && !is_text
            && name != raw_text
            && name != name_key(raw_text)
        {
            self.first_normalized = Some((line, raw_text.to_owned()));
        }
        let max_values = if self.may_hold_ids {
            usize::MAX
        } else if tracks_numbers {
            MAX_CLASSES
        } else {
            MAX_DISTINCT_STRINGS
        };
        let mut order = self.values.len();
        if let Some(value) = self.values.get_mut(&*name) {
            value.num_rows += 1;
            order = value.order;
        } else if order <= max_values || is_ambiguous {
            let value = ValueStats {
                order,
                num_rows: 1,
                line,
            };
            self.value_names.push(match version {
                ParserVersion::V1 => name.to_string(),
                _ => normalize_nfc(raw_text).into_owned(),
            });
            self.values.insert(name.into_owned(), value);
            self.num_placeholders += usize::from(is_ambiguous);
        }
        self.partition_hash = fold_hash(self.partition_hash, order as u64);
    }

    /// Returns the key of a field in `values`.
    pub(super) fn key<'a>(&self, text: &'a str) -> Cow<'a, str> {
        category_key(text, self.has_codes)
    }

    /// Classifies ambiguous placeholders as strings or missing values. `None` is a string if the
    /// column has other strings and no numbers, `-` is a string if the column has `+`, and `NA` is
    /// a string among other two-letter codes. Among ids, all of them are missing values.
    fn resolve_ambiguous(&mut self) {
        let has_plus = self.values.contains_key("+");
        let has_strings = self.num_strings > 0 && self.num_numbers == 0;
        let is_code =
            |word: &String| word.len() == 2 && word.bytes().all(|byte| byte.is_ascii_uppercase());
        let has_codes = has_strings && self.values.keys().all(is_code);
        let holds_ids = self.holds_ids();
        let is_text = |word: &str| match word {
            _ if holds_ids => false,
            "-" => has_plus,
            "NA" => has_codes,
            _ => has_strings,
        };
        let mut num_placeholder_strings = 0;
        let mut missing = Vec::new();
        self.values.retain(|word, value| {
            let is_retained = !is_placeholder(word) || is_text(word);
            if !is_retained {
                missing.push((value.line, word.clone(), value.num_rows));
            } else if is_placeholder(word) {
                num_placeholder_strings += value.num_rows;
            }
            is_retained
        });
        self.num_strings += num_placeholder_strings;
        missing.sort_unstable();
        for (line, word, num_rows) in missing {
            self.num_missing += num_rows;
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

    /// Whether nine in ten of the strings pass a test, which allows for totals and typos.
    pub(super) fn most_strings_are(&self, test: impl Fn(&str) -> bool) -> bool {
        let mut num_passed = 0;
        let mut num_failed = 0;
        for (text, value) in &self.values {
            match parse_any_number(text) {
                Some(_) => {}
                None if test(text) => num_passed += value.num_rows,
                None => num_failed += value.num_rows,
            }
        }
        num_passed >= (9 * num_failed).max(1)
    }

    /// Returns the thousands separator, if the column's strings are numbers that have one.
    fn evident_thousands(&self) -> Option<char> {
        let (_, first) = self.first_text.as_ref()?;
        let separator = find_separator(first)?;
        let has_other_meaning = match separator {
            ',' => self.decimals.has_unambiguous_comma,
            '.' => self.decimals.has_unambiguous_point || first.parse::<Ipv4Addr>().is_ok(),
            _ => false,
        };
        let is_grouped = |text: &str| find_separator(text) == Some(separator);
        (!has_other_meaning && self.most_strings_are(is_grouped)).then_some(separator)
    }

    /// Whether the numbers are so far from 0 that f32 would lose over four bits of their differences.
    pub(super) fn is_far_from_zero(&self) -> bool {
        let range = self.max - self.min;
        self.num_strings == 0 && range > 0.0 && 16.0 * range < self.min.abs()
    }

    /// Whether the column is a declared category with too many values for one-hot encoding.
    pub(super) fn holds_ids(&self) -> bool {
        self.may_hold_ids && self.values.len() > MAX_ONE_HOT_CATEGORIES
    }

    fn has_too_many_ids(&self) -> bool {
        self.values.len() - self.num_placeholders > MAX_IDS
    }

    /// Whether the column has too many distinct strings to be a feature.
    pub(super) fn has_too_many_strings(&self) -> bool {
        self.num_strings > 0 && self.values.len() > MAX_DISTINCT_STRINGS && !self.may_hold_ids
    }

    /// Whether the column's strings keep it from being a feature, unless it is declared a category.
    pub(super) fn needs_declaration(&self) -> bool {
        let is_mixed = self.num_strings > 0 && self.num_numbers > 0 && !self.is_category();
        !self.holds_dates && (self.has_too_many_strings() || self.is_free_text() || is_mixed)
    }

    /// Whether no row has a value.
    pub(super) fn is_empty(&self) -> bool {
        self.num_numbers + self.num_strings == 0
    }

    /// Whether all non-missing values are the same string.
    pub(super) fn is_constant_text(&self) -> bool {
        self.num_strings > 0 && self.num_numbers == 0 && self.values.len() == 1
    }

    /// Whether the numbers lose noticeable precision as f32, because they are large but close
    /// together. Such a column has at most 4,096 distinct f32 values.
    pub(super) fn loses_precision(&self) -> bool {
        let magnitude = self.max.abs().max(self.min.abs());
        let range = self.max - self.min;
        let is_exact = self.is_integer && magnitude <= f64::from(1 << f32::MANTISSA_DIGITS);
        self.num_strings == 0 && !is_exact && range > 0.0 && range * 4096.0 < magnitude
    }

    /// Whether a label candidate has too few rows per distinct value to be a class label.
    pub(super) fn has_mostly_unique_values(&self) -> bool {
        let num_values = self.values.len() as u64;
        num_values > 5 && num_values * 2 > self.num_numbers + self.num_strings
    }

    /// Whether all distinct values are known, and they repeat as often as classes do.
    pub(super) fn has_repeating_values(&self) -> bool {
        (1..=MAX_DISTINCT_STRINGS).contains(&self.values.len())
            && self.values.len() as u64 * MIN_ROWS_PER_CLASS <= self.num_numbers + self.num_strings
    }

    /// Finds two values that spell the same number, such as `1.1` and `1.10`.
    pub(super) fn find_equal_numbers(&self) -> Option<[&str; 2]> {
        let mut seen = HashMap::new();
        self.values_in_order().into_iter().find_map(|(name, _)| {
            let earlier = seen.insert(parse_any_number(name)?.to_bits(), name)?;
            Some([earlier, name])
        })
    }

    /// Whether the column has many distinct strings, most of which occur once.
    pub(super) fn is_free_text(&self) -> bool {
        self.typing != Typing::Category
            && self.num_strings > 20
            && self.values.len() as u64 * 2 > self.num_strings
    }

    /// Whether the column is categorical with some numeric category names, such as `4`, `front` and
    /// `rear`. A value that occurs only once is treated as a typo.
    pub(super) fn is_category(&self) -> bool {
        let mut counts = self.values.values().map(|value| value.num_rows);
        self.num_strings > 0
            && self.num_numbers > 0
            && self.values.len() <= MAX_MIXED_CATEGORIES
            && counts.clone().sum::<u64>() == self.num_numbers + self.num_strings
            && counts.all(|num_rows| num_rows > 1)
    }

    /// Returns the distinct values in order of first appearance.
    pub(super) fn values_in_order(&self) -> Vec<(&str, ValueStats)> {
        let mut values: Vec<(&str, ValueStats)> = self
            .values
            .values()
            .map(|value| (self.value_names[value.order].as_str(), *value))
            .collect();
        values.sort_unstable_by_key(|(_, value)| value.order);
        values
    }
}

/// Whether a word is a missing value in some columns, and a category in others.
fn is_placeholder(word: &str) -> bool {
    may_be_text(word) || word == "NA"
}

/// Mixes a word into a hash, using Firefox's hash function (`FxHash`).
fn fold_hash(hash: u64, word: u64) -> u64 {
    (hash.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95)
}
