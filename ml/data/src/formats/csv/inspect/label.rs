//! Detects a table's label column and its classes.

use std::collections::HashMap;
use std::path::Path;

use super::columns::{ColumnProfile, MAX_CLASSES, Table, Typing, ValueStats};
use super::dialect::Dialect;
use super::header::LABEL_NAMES;
use crate::error::{DataError, quoted};
use crate::formats::csv::cell::{self, fold_case};
use crate::formats::csv::names::name_key;
use crate::formats::csv::options::{Label, Options};
use crate::formats::csv::settings::Separator;
use crate::humanize::format_count;
use crate::keys;
use crate::parser_version::ParserVersion;

/// Less reliable names for the label column. They are used only for JSON Lines, where the label
/// cannot be chosen by position.
pub(super) const WEAK_LABEL_NAMES: [&str; 5] = ["kind", "type", "category", "result", "y"];

/// Column names that suggest a label in parser version 2, provided that the column holds classes.
const POSSIBLE_NAMES: [&str; 12] = [
    "y", "response", "result", "status", "churn", "default", "purchase", "choice", "category",
    "kind", "type", "quality",
];

/// The candidates for the label column, determined before the full pass over the rows.
pub(super) struct Candidates {
    /// The preferred candidates. The first one that holds classes is the label.
    pub(super) preferred: Vec<usize>,
    /// The columns whose names only suggest a label, most reliable first.
    pub(super) possible: Vec<usize>,
    /// Whether the user specified the column.
    is_explicit: bool,
    /// Whether column order is meaningful. The order of JSON keys is not.
    pub(super) has_order: bool,
    /// The last column that may hold classes.
    last: usize,
}

impl Candidates {
    pub(super) fn new(
        path: &Path,
        dialect: &Dialect,
        options: &Options<'_>,
    ) -> Result<Self, DataError> {
        let names = dialect.names.as_deref();
        let has_order = dialect.separator != Separator::JsonLines;
        let last = dialect.last_filled.min(dialect.width.saturating_sub(2));
        if let Some(label) = options.label {
            let position = explicit_column(dialect, label);
            let preferred = vec![position.map_err(|problem| DataError::label(path, problem))?];
            return Ok(Self {
                preferred,
                possible: Vec::new(),
                is_explicit: true,
                has_order,
                last,
            });
        }
        // A name match counts only if it is unique.
        let find_unique = |label_names: &[&str]| {
            let is_match = |name: &String| label_names.contains(&name.to_lowercase().trim());
            let mut matches = (0..)
                .zip(names.unwrap_or_default())
                .filter(|(_, name)| is_match(name));
            matches
                .next()
                .filter(|_| matches.next().is_none())
                .map(|(index, _)| index)
                .filter(|index| dialect.namesakes(*index).is_none())
        };
        let weak_match = if has_order {
            None
        } else {
            find_unique(&WEAK_LABEL_NAMES)
        };
        let find_each = |label_names: &[&str]| -> Vec<usize> {
            label_names
                .iter()
                .filter_map(|name| find_unique(&[*name]))
                .collect()
        };
        let (preferred, possible) = if should_guess_from_contents(options) {
            (find_each(&LABEL_NAMES), find_each(&POSSIBLE_NAMES))
        } else {
            (
                find_unique(&LABEL_NAMES)
                    .or(weak_match)
                    .into_iter()
                    .collect(),
                Vec::new(),
            )
        };
        Ok(Self {
            preferred,
            possible,
            is_explicit: false,
            has_order,
            last,
        })
    }

    /// Whether a column could be the label, so its values must be tracked. The last columns may
    /// turn out to be empty or constant, so the columns before them are included too.
    pub(super) fn contains(&self, index: usize) -> bool {
        index == 0
            || self.preferred.contains(&index)
            || self.possible.contains(&index)
            || (!self.is_explicit && self.has_order && index >= self.last)
    }
}

/// Whether the label is guessed from the contents of the columns. If the number of classes is
/// known, [`choose`] relies on that stronger evidence instead.
pub(super) fn should_guess_from_contents(options: &Options<'_>) -> bool {
    options.version >= ParserVersion::V2 && options.label.is_none() && options.num_classes.is_none()
}

/// Returns the index of the column that the user specified in the setting `key`.
pub(in crate::formats::csv) fn find_column(
    names: Option<&[String]>,
    width: usize,
    key: &str,
    name: &str,
) -> Result<usize, String> {
    let names = names.unwrap_or_default();
    let mut duplicates = (1..).zip(names).filter(|(_, header)| *header == name);
    if let (Some((first, _)), Some((second, _))) = (duplicates.next(), duplicates.next()) {
        let problem = format!(
            "{key} refers to column {}, but columns {first} and {second} both have that \
             name; use a column's number, or make the names unique",
            quoted(name)
        );
        return Err(problem);
    }
    let found = names.iter().position(|header| header == name).or_else(|| {
        let folded_name = fold_case(name);
        let mut folded_matches = names
            .iter()
            .enumerate()
            .filter(|(_, header)| fold_case(header) == folded_name);
        folded_matches
            .next()
            .filter(|_| folded_matches.next().is_none())
            .map(|(index, _)| index)
    });
    if let Some(found) = found {
        return Ok(found);
    }
    if let Ok(number) = name.parse::<usize>()
        && (1..=width).contains(&number)
    {
        return Ok(number - 1);
    }
    let expected = if names.is_empty() {
        format!("the table has no header; expected a number from 1 to {width}")
    } else {
        const MAX_LISTED: usize = 20;
        let listed: Vec<String> = names
            .iter()
            .take(MAX_LISTED)
            .map(|name| quoted(name))
            .collect();
        let ellipsis = if names.len() > MAX_LISTED {
            ", ..."
        } else {
            ""
        };
        format!("expected one of {}{ellipsis}", listed.join(", "))
    };
    let problem = format!(
        "{key} refers to column {}, which does not exist; {expected}",
        quoted(name)
    );
    Err(problem)
}

/// Like [`find_column`], for a column to predict. A name that several columns share is ambiguous.
pub(super) fn find_label(dialect: &Dialect, key: &str, name: &str) -> Result<usize, String> {
    let index = find_column(dialect.names.as_deref(), dialect.width, key, name)?;
    match dialect.namesakes(index) {
        Some(&[first, second, ..]) if name.parse() != Ok(index + 1) => Err(format!(
            "{key} refers to column {}, but columns {} and {} both have that name; select the \
             first by its number, or the second as {}",
            quoted(name),
            first + 1,
            second + 1,
            dialect.column_name(second)
        )),
        _ => Ok(index),
    }
}

fn explicit_column(dialect: &Dialect, label: &Label) -> Result<usize, String> {
    let width = dialect.width;
    match label {
        Label::First => Ok(0),
        Label::Last => Ok(width - 1),
        Label::Number(number) => find_column(None, width, keys::LABEL.path(), &number.to_string()),
        Label::Name(name) => find_label(dialect, keys::LABEL.path(), name),
    }
}

/// Chooses the label column by name or position: the first candidate that may hold classes.
pub(super) fn choose(
    path: &Path,
    table: &Table,
    candidates: &Candidates,
    options: &Options<'_>,
) -> Result<usize, DataError> {
    if let (true, [column]) = (candidates.is_explicit, &candidates.preferred[..]) {
        return Ok(*column);
    }
    let last = table.last_varying_column();
    // If the job sets the number of classes, the first column is a candidate only if it has exactly
    // that many distinct values. It is also ruled out if the last column has the same nonzero class
    // index in every row.
    let may_be_first = options.num_classes.is_none_or(|expected| {
        let column = &table.columns[last];
        let is_class = column.values.len() == 1 && has_class_indices(column, expected);
        table.columns[0].values.len() == expected as usize && !(is_class && column.max > 0.0)
    });
    let by_order = [Some(last), may_be_first.then_some(0)]
        .into_iter()
        .flatten();
    let by_order = by_order.filter(|_| candidates.has_order);
    let mut found = candidates.preferred.iter().copied().chain(by_order);
    let found = found.find(|index| may_be_label(&table.columns[*index], table.num_rows, options));
    found.ok_or_else(|| {
        if !candidates.has_order {
            let problem = "no key has a typical label name; select the label key with data.label, e.g. \
                 label = \"species\"";
            return DataError::label(path, problem);
        }
        let description = describe(&table.columns[last]);
        let problem = format!(
            "neither the last column ({description}) nor the first one looks like a label; select \
             the column with data.label, e.g. label = \"species\" or label = 5"
        );
        DataError::label(path, problem)
    })
}

pub(super) fn describe(column: &ColumnProfile) -> String {
    match column.values.len() {
        _ if column.is_empty() => "empty".to_owned(),
        1 => "only one value".to_owned(),
        num_values if num_values > MAX_CLASSES => "too many distinct values".to_owned(),
        num_values if column.num_strings == 0 && !column.is_integer => {
            format!("{num_values} distinct decimals")
        }
        num_values => format!("{num_values} distinct values"),
    }
}

/// Whether a column could be the label: it has few distinct values, and most of them repeat.
pub(super) fn may_be_label(column: &ColumnProfile, num_rows: u64, options: &Options<'_>) -> bool {
    let num_values = column.values.len();
    if !(2..=MAX_CLASSES).contains(&num_values) || (column.num_strings == 0 && !column.is_integer) {
        return false;
    }
    match options.num_classes {
        Some(expected) => {
            num_values == expected as usize
                || has_class_indices(column, expected)
                || has_few_invalid_rows(column, expected, num_rows)
        }
        None => num_values as u64 * 2 <= num_rows || column.num_strings > 0 && num_rows < 8,
    }
}

/// Whether all values are valid 0-based class indices.
fn has_class_indices(column: &ColumnProfile, num_classes: u32) -> bool {
    let range = 0.0..f64::from(num_classes);
    column.num_strings == 0
        && column.is_integer
        && range.contains(&column.min)
        && range.contains(&column.max)
}

/// Whether all but a few rows hold a valid class index, or one of `num_classes` names. Such a
/// column is the label, and the invalid rows are rejected later.
fn has_few_invalid_rows(column: &ColumnProfile, num_classes: u32, num_rows: u64) -> bool {
    if column.num_strings > 0 && column.num_numbers == 0 {
        let mut sizes: Vec<u64> = column.values.values().map(|value| value.num_rows).collect();
        sizes.sort_unstable_by_key(|num_rows| std::cmp::Reverse(*num_rows));
        let rare_rows: u64 = sizes.iter().skip(num_classes as usize).sum();
        return sizes.len() > num_classes as usize && rare_rows * 20 <= num_rows;
    }
    let is_valid = |name: &str| name.parse().is_ok_and(|class: u32| class < num_classes);
    let valid_values = column.values.iter().filter(|(name, _)| is_valid(name));
    let (num_valid, valid_rows) = valid_values.fold((0, 0), |(num_valid, num_rows), (_, value)| {
        (num_valid + 1, num_rows + value.num_rows)
    });
    num_valid == num_classes && (num_rows - valid_rows) * 20 <= num_rows
}

/// The classes of a label.
#[derive(Default)]
pub(super) struct Classes {
    /// The class names in order. Empty if the classes are 0-based indices.
    pub(super) names: Vec<String>,
    /// The number of classes.
    pub(super) count: u32,
    /// The name in the file and the row count of each class.
    pub(super) counts: Vec<(String, u64)>,
}

/// Extracts the classes from the label column.
pub(super) fn extract_classes(
    path: &Path,
    column: &ColumnProfile,
    options: &Options<'_>,
) -> Result<Classes, DataError> {
    let mut values = column.values_in_order();
    let bad_label = |problem: String| DataError::label(path, problem);
    let is_rejected = options.version >= ParserVersion::V2
        && options.num_classes.is_none()
        && column.has_mostly_unique_values();
    if values.len() > MAX_CLASSES || (column.num_strings == 0 && !column.is_integer) || is_rejected
    {
        if column.has_codes && column.typing == Typing::Codes {
            return Err(bad_label(format!(
                "the file stores the label as text, so it is read as classes, but it has {} in {}; \
                 to predict a number, set data.objective = \"regression\" (--objective \
                 regression), or else select the label column with data.label",
                describe(column),
                format_count(column.num_strings, "row")
            )));
        }
        return Err(bad_label(format!(
            "the label has {} rather than classes; select the label column with data.label, or \
             set data.objective = \"regression\" to predict a number",
            describe(column)
        )));
    }
    if values.is_empty() {
        return Err(bad_label(
            "the label is empty in all rows; select the label column with data.label".to_owned(),
        ));
    }
    if let [(name, value)] = values[..] {
        return Err(bad_label(format!(
            "the label is {} in all {} rows, but training needs at least two classes; \
             select the label column with data.label",
            quoted(name),
            value.num_rows
        )));
    }
    let as_number = |name: &str| cell::parse_any_number(name).unwrap_or(f64::MAX);
    if column.num_strings == 0 || column.has_codes {
        // Numeric classes are ordered by value rather than by first appearance.
        values.sort_by(|(a, _), (b, _)| as_number(a).total_cmp(&as_number(b)));
    }
    if column.num_strings == 0
        && let Some(count) = count_indexed_classes(column, &values, options)
    {
        return Ok(Classes {
            names: Vec::new(),
            count,
            counts: row_counts(&values),
        });
    }
    check_classes(path, column, &values, options)?;
    let names = values.iter().map(|(name, _)| (*name).to_owned()).collect();
    Ok(Classes {
        names,
        count: values.len() as u32,
        counts: row_counts(&values),
    })
}

type NamedValue<'a> = (&'a str, ValueStats);

fn row_counts(values: &[NamedValue<'_>]) -> Vec<(String, u64)> {
    values
        .iter()
        .map(|(name, value)| ((*name).to_owned(), value.num_rows))
        .collect()
}

/// Returns the number of classes if the values of a numeric label are 0-based class indices.
fn count_indexed_classes(
    column: &ColumnProfile,
    values: &[NamedValue<'_>],
    options: &Options<'_>,
) -> Option<u32> {
    let is_zero_based = values.len() as f64 == column.max + 1.0 && column.min == 0.0;
    // Class indices are printed as plain integers, so classes with another spelling, such as
    // `1.0`, are stored by name. If some classes have no rows, their names are unknown, so
    // indices are used anyway.
    let is_plain = |name: &str| {
        name.parse()
            .is_ok_and(|index: u32| index.to_string() == name)
    };
    let are_plain = values.iter().all(|(name, _)| is_plain(name));
    match options.num_classes {
        Some(count) => {
            let has_gaps = values.len() < count as usize
                && values.iter().all(|(name, _)| is_plain(&name_key(name)));
            (has_class_indices(column, count) && (are_plain || has_gaps)).then_some(count)
        }
        None => (is_zero_based && are_plain).then_some(values.len() as u32),
    }
}

/// Checks the number of named classes against `data.num_classes`. If that is unset, rejects classes
/// that look like typos.
fn check_classes(
    path: &Path,
    column: &ColumnProfile,
    values: &[NamedValue<'_>],
    options: &Options<'_>,
) -> Result<(), DataError> {
    let count = values.len();
    if let Some(expected) = options.num_classes
        && expected as usize != count
    {
        let (rarest, value) = values
            .iter()
            .min_by_key(|(_, value)| value.num_rows)
            .copied()
            .expect("there are at least two classes");
        let spelling_note = find_similar_spellings(values).map_or_else(String::new, |(a, b)| {
            format!(", and {} is spelled like {}", quoted(b.0), quoted(a.0))
        });
        let problem = format!(
            "the label has {count} classes, but data.num_classes is {expected}; the rarest \
             is {} ({} of the rows){spelling_note}",
            quoted(rarest),
            value.num_rows
        );
        return Err(DataError::row(path, value.line, problem));
    }
    if options.num_classes.is_none()
        && let Some((outlier, line, others)) = find_type_outlier(column, values)
    {
        let problem = format!(
            "the label is {} here but {others} in all other rows; fix it, or set \
             data.num_classes = {count} to accept it as a class",
            quoted(outlier)
        );
        return Err(DataError::row(path, line, problem));
    }
    if options.num_classes.is_none()
        && let Some((a, b)) = find_similar_spellings(values)
    {
        let problem = format!(
            "the class {} is spelled like {} on line {}; use one spelling, or set \
             data.num_classes = {count} to keep them separate",
            quoted(b.0),
            quoted(a.0),
            a.1.line
        );
        return Err(DataError::row(path, b.1.line, problem));
    }
    Ok(())
}

/// Finds a single string among numbers, or a single number among strings, which is a typo or an
/// undetected header. Returns the value, its line, and a description of the other values.
fn find_type_outlier<'a>(
    column: &ColumnProfile,
    values: &[NamedValue<'a>],
) -> Option<(&'a str, u64, &'static str)> {
    let (is_number, others) = match (column.num_numbers, column.num_strings) {
        (3.., 1) => (false, "a number"),
        (1, 3..) => (true, "text"),
        _ => return None,
    };
    let outlier = values
        .iter()
        .find(|(name, _)| cell::parse_number(name, false).is_some() == is_number)?;
    Some((outlier.0, outlier.1.line, others))
}

/// Finds two classes that may be spellings of the same word, and returns the earlier one first.
fn find_similar_spellings<'a>(
    values: &[NamedValue<'a>],
) -> Option<(NamedValue<'a>, NamedValue<'a>)> {
    let mut seen: HashMap<String, NamedValue<'a>> = HashMap::new();
    for &(name, value) in values {
        if let Some(&other) = seen.get(&fold_case(name)) {
            return Some((other, (name, value)));
        }
        seen.insert(fold_case(name), (name, value));
    }
    None
}
