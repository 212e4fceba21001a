//! Detection of a table's label column and its classes.

use std::collections::HashMap;
use std::path::Path;

use super::columns::{MAX_CLASSES, Profile, Table};
use super::dialect::Dialect;
use crate::error::{DataError, quoted};
use crate::formats::csv::cell::{self, folded};
use crate::formats::csv::options::{Label, Options};
use crate::formats::csv::reading::Separator;

/// Common names for the label column.
const NAMES: [&str; 9] = [
    "label",
    "labels",
    "class",
    "classes",
    "target",
    "species",
    "outcome",
    "survived",
    "diagnosis",
];

/// Weaker matches, used only if the columns have no order that could suggest another label.
const WEAK_NAMES: [&str; 5] = ["kind", "type", "category", "result", "y"];

/// The candidates for the label column, determined before the full pass over the rows.
pub(super) struct Candidates {
    /// The preferred candidates. The first one that holds classes is the label.
    pub(super) first: Vec<usize>,
    /// Whether the user specified the column.
    is_explicit: bool,
    /// Whether column order is meaningful. The order of JSON keys is not.
    has_order: bool,
    /// The last column that may hold classes.
    last: usize,
}

impl Candidates {
    pub(super) fn of(
        path: &Path,
        dialect: &Dialect,
        options: &Options<'_>,
    ) -> Result<Self, DataError> {
        let names = dialect.names.as_deref();
        let has_order = dialect.separator != Separator::Objects;
        let last = dialect.last_filled.min(dialect.width.saturating_sub(2));
        if let Some(label) = options.label {
            let position = explicit_column(names, dialect.width, label);
            let first = vec![position.map_err(|problem| DataError::label(path, problem))?];
            return Ok(Self {
                first,
                is_explicit: true,
                has_order,
                last,
            });
        }
        // A name match counts only if it is unique.
        let only = |known: &[&str]| {
            let named = |name: &String| known.contains(&name.to_lowercase().trim());
            let mut called = (0..)
                .zip(names.unwrap_or_default())
                .filter(|(_, name)| named(name));
            called
                .next()
                .filter(|_| called.next().is_none())
                .map(|(at, _)| at)
        };
        let weak = if has_order { None } else { only(&WEAK_NAMES) };
        let first = only(&NAMES).or(weak).into_iter().collect();
        Ok(Self {
            first,
            is_explicit: false,
            has_order,
            last,
        })
    }

    /// Whether a column could be the label, so its values must be tracked. The last columns may
    /// turn out to be empty or constant, so the columns before them are included too.
    pub(super) fn include(&self, at: usize) -> bool {
        at == 0
            || self.first.contains(&at)
            || (!self.is_explicit && self.has_order && at >= self.last)
    }
}

/// Returns a warning if `label` was chosen only by position and the first column could also be the
/// label.
pub(super) fn alternative(
    table: &Table,
    candidates: &Candidates,
    label: usize,
    options: &Options<'_>,
) -> Option<String> {
    let first = &table.columns[0];
    let is_by_order = !candidates.first.contains(&label) && label > 0;
    // Allow at most one class per letter of the alphabet.
    let is_one = (2..=26).contains(&first.values.len())
        && first.numbers == 0
        && may_be_label(first, table.rows, options);
    (is_by_order && is_one).then(|| {
        let values = first.in_order();
        let shown: Vec<String> = values
            .iter()
            .take(3)
            .map(|(text, _)| quoted(text))
            .collect();
        let rest = if values.len() > 3 { ", ..." } else { "" };
        format!(
            "column 1 could also be the label ({}{rest}); if it is, set data.label = \"first\"",
            shown.join(", ")
        )
    })
}

/// Returns the index of the column that the user specified in the setting `key`.
pub(super) fn column(
    names: Option<&[String]>,
    width: usize,
    key: &str,
    name: &str,
) -> Result<usize, String> {
    let names = names.unwrap_or_default();
    let mut same = (1..).zip(names).filter(|(_, known)| *known == name);
    if let (Some((first, _)), Some((second, _))) = (same.next(), same.next()) {
        let problem = format!(
            "{key} refers to column {}, but columns {first} and {second} both have that \
             name; make the names unique",
            quoted(name)
        );
        return Err(problem);
    }
    let found = names.iter().position(|known| known == name).or_else(|| {
        let wanted = folded(name);
        let mut near = names
            .iter()
            .enumerate()
            .filter(|(_, known)| folded(known) == wanted);
        near.next()
            .filter(|_| near.next().is_none())
            .map(|(at, _)| at)
    });
    if let Some(found) = found {
        return Ok(found);
    }
    if let Ok(number) = name.parse::<usize>()
        && (1..=width).contains(&number)
    {
        return Ok(number - 1);
    }
    let known = if names.is_empty() {
        format!("the table has no header; expected a number from 1 to {width}")
    } else {
        const MAX: usize = 20;
        let shown: Vec<String> = names.iter().take(MAX).map(|name| quoted(name)).collect();
        let rest = if names.len() > MAX { ", ..." } else { "" };
        format!("expected one of {}{rest}", shown.join(", "))
    };
    let problem = format!(
        "{key} refers to column {}, which does not exist; {known}",
        quoted(name)
    );
    Err(problem)
}

fn explicit_column(names: Option<&[String]>, width: usize, label: &Label) -> Result<usize, String> {
    match label {
        Label::First => Ok(0),
        Label::Last => Ok(width - 1),
        Label::Number(number) => column(None, width, "data.label", &number.to_string()),
        Label::Name(name) => column(names, width, "data.label", name),
    }
}

/// Chooses the label column from the candidates.
pub(super) fn choose(
    path: &Path,
    table: &Table,
    candidates: &Candidates,
    options: &Options<'_>,
) -> Result<usize, DataError> {
    if let (true, [only]) = (candidates.is_explicit, &candidates.first[..]) {
        return Ok(*only);
    }
    // Skip constant strings, and the empty column that trailing separators create.
    let last = table
        .columns
        .iter()
        .rposition(|column| !column.is_empty() && !column.is_constant_text())
        .unwrap_or(0);
    // If the job sets the number of classes, the first column must have exactly that many, and the
    // last column must not be a valid class shared by all rows.
    let may_be_first = options.num_classes.is_none_or(|expected| {
        let column = &table.columns[last];
        let is_class = column.values.len() == 1 && is_plain(column, expected);
        table.columns[0].values.len() == expected as usize && !(is_class && column.highest > 0.0)
    });
    let by_order = [Some(last), may_be_first.then_some(0)]
        .into_iter()
        .flatten();
    let by_order = by_order.filter(|_| candidates.has_order);
    let mut found = candidates.first.iter().copied().chain(by_order);
    let found = found.find(|at| may_be_label(&table.columns[*at], table.rows, options));
    found.ok_or_else(|| {
        if !candidates.has_order {
            let problem = "no key has a typical label name; select the label key with data.label, e.g. \
                 label = \"species\"";
            return DataError::label(path, problem);
        }
        let about = describe(&table.columns[last]);
        let problem = format!(
            "neither the last column ({about}) nor the first one looks like a label; select \
             the column with data.label, e.g. label = \"species\" or label = 5"
        );
        DataError::label(path, problem)
    })
}

fn describe(column: &Profile) -> String {
    match column.values.len() {
        _ if column.is_empty() => "empty".to_owned(),
        1 => "only one value".to_owned(),
        number if number > MAX_CLASSES => "too many distinct values".to_owned(),
        number if column.texts == 0 && !column.is_integer => format!("{number} distinct decimals"),
        number => format!("{number} distinct values"),
    }
}

/// Whether a column could be the label: it has few distinct values, and most of them repeat.
fn may_be_label(column: &Profile, rows: u64, options: &Options<'_>) -> bool {
    let number = column.values.len();
    if !(2..=MAX_CLASSES).contains(&number) || (column.texts == 0 && !column.is_integer) {
        return false;
    }
    match options.num_classes {
        Some(expected) => {
            number == expected as usize
                || is_plain(column, expected)
                || has_few_invalid_rows(column, expected, rows)
        }
        None => number as u64 * 2 <= rows || column.texts > 0 && rows < 8,
    }
}

/// Whether all values are valid 0-based class indices.
fn is_plain(column: &Profile, num_classes: u32) -> bool {
    let range = 0.0..f64::from(num_classes);
    column.texts == 0
        && column.is_integer
        && range.contains(&column.lowest)
        && range.contains(&column.highest)
}

/// Whether all but a few rows hold a valid class index, or one of `num_classes` names. Such a
/// column is the label, and the invalid rows are rejected later.
fn has_few_invalid_rows(column: &Profile, num_classes: u32, rows: u64) -> bool {
    if column.texts > 0 && column.numbers == 0 {
        let mut sizes: Vec<u64> = column.values.values().map(|value| value.rows).collect();
        sizes.sort_unstable_by_key(|rows| std::cmp::Reverse(*rows));
        let rare_rows: u64 = sizes.iter().skip(num_classes as usize).sum();
        return sizes.len() > num_classes as usize && rare_rows * 20 <= rows;
    }
    let is_good = |name: &str| name.parse().is_ok_and(|class: u32| class < num_classes);
    let good = column.values.iter().filter(|(name, _)| is_good(name));
    let (number, good_rows) = good.fold((0, 0), |(number, rows), (_, value)| {
        (number + 1, rows + value.rows)
    });
    number == num_classes && (rows - good_rows) * 20 <= rows
}

/// The classes of a label.
pub(super) struct Classes {
    /// The class names in order. Empty if the classes are 0-based indices.
    pub(super) names: Vec<String>,
    /// The number of classes.
    pub(super) number: u32,
    /// The name in the file and the row count of each class.
    pub(super) counts: Vec<(String, u64)>,
}

/// Extracts the classes from the label column.
pub(super) fn classes(
    path: &Path,
    column: &Profile,
    options: &Options<'_>,
) -> Result<Classes, DataError> {
    let mut values = column.in_order();
    let bad_label = |problem: String| DataError::label(path, problem);
    if values.len() > MAX_CLASSES || (column.texts == 0 && !column.is_integer) {
        return Err(bad_label(format!(
            "the label has {} rather than classes; select the label column with data.label, \
             or bin its values into classes",
            describe(column)
        )));
    }
    if values.is_empty() {
        return Err(bad_label(
            "the label is empty in all rows; select the label column with data.label".to_owned(),
        ));
    }
    if let [(only, value)] = values[..] {
        return Err(bad_label(format!(
            "the label is {} in all {} rows, but training needs at least two classes; \
             select the label column with data.label",
            quoted(only),
            value.rows
        )));
    }
    let counted = |values: &[(&str, super::columns::Value)]| -> Vec<(String, u64)> {
        values
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.rows))
            .collect()
    };
    let as_number = |name: &str| name.parse::<f64>().unwrap_or(f64::MAX);
    if column.texts == 0 {
        // Numeric classes are ordered by value rather than by first appearance.
        values.sort_by(|(a, _), (b, _)| as_number(a).total_cmp(&as_number(b)));
        let from_zero = values.len() as f64 == column.highest + 1.0 && column.lowest == 0.0;
        let plain = match options.num_classes {
            Some(number) => is_plain(column, number).then_some(number),
            None => from_zero.then_some(values.len() as u32),
        };
        if let Some(number) = plain {
            return Ok(Classes {
                names: Vec::new(),
                number,
                counts: counted(&values),
            });
        }
    }
    let number = values.len();
    if let Some(expected) = options.num_classes
        && expected as usize != number
    {
        let (rare, value) = values
            .iter()
            .min_by_key(|(_, value)| value.rows)
            .copied()
            .expect("there are at least two classes");
        let like = spelled_alike(&values).map_or_else(String::new, |(a, b)| {
            format!(", and {} is spelled like {}", quoted(b.0), quoted(a.0))
        });
        let problem = format!(
            "the label has {number} classes, but data.num_classes is {expected}; the rarest \
             is {} ({} of the rows){like}",
            quoted(rare),
            value.rows
        );
        return Err(DataError::row(path, value.line, problem));
    }
    if options.num_classes.is_none()
        && let Some((odd, line, others)) = odd_one_out(column, &values)
    {
        let problem = format!(
            "the label is {} here but {others} in all other rows; fix it, or set \
             data.num_classes = {number} to accept it as a class",
            quoted(odd)
        );
        return Err(DataError::row(path, line, problem));
    }
    if options.num_classes.is_none()
        && let Some((a, b)) = spelled_alike(&values)
    {
        let problem = format!(
            "the class {} is spelled like {} on line {}; use one spelling, or set \
             data.num_classes = {number} to keep them separate",
            quoted(b.0),
            quoted(a.0),
            a.1.line
        );
        return Err(DataError::row(path, b.1.line, problem));
    }
    let names = values.iter().map(|(name, _)| (*name).to_owned()).collect();
    Ok(Classes {
        names,
        number: number as u32,
        counts: counted(&values),
    })
}

type NamedValue<'a> = (&'a str, super::columns::Value);

/// Finds a single string among numbers, or a single number among strings, which is a typo or an
/// undetected header. Returns the value, its line, and a description of the other values.
fn odd_one_out<'a>(
    column: &Profile,
    values: &[NamedValue<'a>],
) -> Option<(&'a str, u64, &'static str)> {
    let (is_number, others) = match (column.numbers, column.texts) {
        (3.., 1) => (false, "a number"),
        (1, 3..) => (true, "text"),
        _ => return None,
    };
    let odd = values
        .iter()
        .find(|(name, _)| cell::number(name, false).is_some() == is_number)?;
    Some((odd.0, odd.1.line, others))
}

/// Finds two classes that may be spellings of the same word, and returns the earlier one first.
fn spelled_alike<'a>(values: &[NamedValue<'a>]) -> Option<(NamedValue<'a>, NamedValue<'a>)> {
    let mut seen: HashMap<String, NamedValue<'a>> = HashMap::new();
    for &(name, value) in values {
        if let Some(&other) = seen.get(&folded(name)) {
            return Some((other, (name, value)));
        }
        seen.insert(folded(name), (name, value));
    }
    None
}
