//! Finds the label of a table, which is the column with the classes, and the classes themselves.

use std::collections::HashMap;
use std::path::Path;

use super::columns::{MAX_CLASSES, Profile, Table};
use super::dialect::Dialect;
use crate::error::{DataError, quoted};
use crate::formats::csv::cell::{self, folded};
use crate::formats::csv::options::{Label, Options};
use crate::formats::csv::reading::Separator;

/// Names that the column with the classes usually has.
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

/// Less certain names, which count only where the columns have no order that speaks for another one.
const WEAK_NAMES: [&str; 5] = ["kind", "type", "category", "result", "y"];

/// The columns that may be the label, before all rows are read.
pub(super) struct Candidates {
    /// The columns that are tried first: the first of them that holds classes is the label.
    pub(super) first: Vec<usize>,
    /// Whether the user named the column.
    is_asked_for: bool,
    /// Whether the order of the columns has a meaning; that of keys in JSON has none.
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
            let place = asked_for(names, dialect.width, label);
            let first = vec![place.map_err(|fault| DataError::label(path, fault))?];
            return Ok(Self {
                first,
                is_asked_for: true,
                has_order,
                last,
            });
        }
        // Where several columns have such names, none of them counts.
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
            is_asked_for: false,
            has_order,
            last,
        })
    }

    /// Whether the values of a column must be kept, because it may be the label. The last columns may
    /// turn out to be empty, or to have the same text in all rows, so those before them are kept, too.
    pub(super) fn include(&self, at: usize) -> bool {
        at == 0
            || self.first.contains(&at)
            || (!self.is_asked_for && self.has_order && at >= self.last)
    }
}

/// A warning where only the order of the columns speaks for `label`, and the first column may hold the
/// classes, too.
pub(super) fn alternative(
    table: &Table,
    candidates: &Candidates,
    label: usize,
    options: &Options<'_>,
) -> Option<String> {
    let first = &table.columns[0];
    let is_by_order = !candidates.first.contains(&label) && label > 0;
    // At most as many classes as there are letters.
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
            "column 1 may hold the classes, too ({}{rest}): if it does, say data.label = \"first\"",
            shown.join(", ")
        )
    })
}

/// The field of the column that the user named in the setting `key`.
pub(super) fn column(
    names: Option<&[String]>,
    width: usize,
    key: &str,
    name: &str,
) -> Result<usize, String> {
    let names = names.unwrap_or_default();
    let mut same = (1..).zip(names).filter(|(_, known)| *known == name);
    if let (Some((first, _)), Some((second, _))) = (same.next(), same.next()) {
        let fault = format!(
            "{key} names the column {}, and columns {first} and {second} are called so; give each a name of its own",
            quoted(name)
        );
        return Err(fault);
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
        format!("the table names none; expected a number from 1 to {width}")
    } else {
        const MAX: usize = 20;
        let shown: Vec<String> = names.iter().take(MAX).map(|name| quoted(name)).collect();
        let rest = if names.len() > MAX { ", ..." } else { "" };
        format!("expected one of {}{rest}", shown.join(", "))
    };
    let fault = format!(
        "{key} names a column {}, which is not there; {known}",
        quoted(name)
    );
    Err(fault)
}

fn asked_for(names: Option<&[String]>, width: usize, label: &Label) -> Result<usize, String> {
    match label {
        Label::First => Ok(0),
        Label::Last => Ok(width - 1),
        Label::Number(number) => column(None, width, "data.label", &number.to_string()),
        Label::Name(name) => column(names, width, "data.label", name),
    }
}

/// Which of the candidates is the label.
pub(super) fn choose(
    path: &Path,
    table: &Table,
    candidates: &Candidates,
    options: &Options<'_>,
) -> Result<usize, DataError> {
    if let (true, [only]) = (candidates.is_asked_for, &candidates.first[..]) {
        return Ok(*only);
    }
    // Separators at the end of rows make an empty column, which is no label. Neither is a text that all
    // rows have.
    let last = table
        .columns
        .iter()
        .rposition(|column| !column.is_empty() && !column.is_constant_text())
        .unwrap_or(0);
    // Where the job gives the number of classes, the first column must have exactly that many, and the
    // last one must not be a class that all rows have.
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
            let fault = "no key is called as a class mostly is; name the one with the classes in data.label, e.g. \
                         label = \"species\"";
            return DataError::label(path, fault);
        }
        let about = describe(&table.columns[last]);
        let fault = format!(
            "neither the last column ({about}) nor the first one looks like a class; name the column with \
             data.label, e.g. label = \"species\" or label = 5"
        );
        DataError::label(path, fault)
    })
}

fn describe(column: &Profile) -> String {
    match column.values.len() {
        _ if column.is_empty() => "empty".to_owned(),
        1 => "one value alone".to_owned(),
        number if number > MAX_CLASSES => "too many different values".to_owned(),
        number if column.texts == 0 && !column.is_whole => format!("{number} different decimals"),
        number => format!("{number} different values"),
    }
}

/// Whether a column may hold classes: it has few values, and most of them in several rows.
fn may_be_label(column: &Profile, rows: u64, options: &Options<'_>) -> bool {
    let number = column.values.len();
    if !(2..=MAX_CLASSES).contains(&number) || (column.texts == 0 && !column.is_whole) {
        return false;
    }
    match options.num_classes {
        Some(expected) => {
            number == expected as usize
                || is_plain(column, expected)
                || has_faulty_rows(column, expected, rows)
        }
        None => number as u64 * 2 <= rows || column.texts > 0 && rows < 8,
    }
}

/// Whether all values are class numbers from 0.
fn is_plain(column: &Profile, num_classes: u32) -> bool {
    let range = 0.0..f64::from(num_classes);
    column.texts == 0
        && column.is_whole
        && range.contains(&column.lowest)
        && range.contains(&column.highest)
}

/// Whether a column holds the class numbers from 0, or as many names as there are classes, in all but a
/// few rows. Such a column is the label, and the few rows are refused later.
fn has_faulty_rows(column: &Profile, num_classes: u32, rows: u64) -> bool {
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
    /// The names of the classes in their order; empty where classes are the numbers from 0.
    pub(super) names: Vec<String>,
    /// The number of classes.
    pub(super) number: u32,
    /// Each class as the file names it, with its number of rows.
    pub(super) counts: Vec<(String, u64)>,
}

/// The classes of a column.
pub(super) fn classes(
    path: &Path,
    column: &Profile,
    options: &Options<'_>,
) -> Result<Classes, DataError> {
    let mut values = column.in_order();
    let bad_label = |fault: String| DataError::label(path, fault);
    if values.len() > MAX_CLASSES || (column.texts == 0 && !column.is_whole) {
        return Err(bad_label(format!(
            "the label has {}, and no classes; name the column with the classes in data.label, or make classes of \
             its ranges",
            describe(column)
        )));
    }
    if values.is_empty() {
        return Err(bad_label(
            "the label is empty in all rows; name the column with the classes in data.label"
                .to_owned(),
        ));
    }
    if let [(only, value)] = values[..] {
        return Err(bad_label(format!(
            "the label is {} in all {} rows: with one class there is nothing to learn; name the column with the \
             classes in data.label",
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
        // Numbers are in their own order, and not in that of the rows.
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
            .expect("two at least");
        let like = spelled_alike(&values).map_or_else(String::new, |(a, b)| {
            format!(", and {} is spelled like {}", quoted(b.0), quoted(a.0))
        });
        let fault = format!(
            "the label has {number} classes, and data.num_classes says {expected}; the rarest is {} ({} of the \
             rows){like}",
            quoted(rare),
            value.rows
        );
        return Err(DataError::row(path, value.line, fault));
    }
    if options.num_classes.is_none()
        && let Some((odd, line, others)) = odd_one_out(column, &values)
    {
        let fault = format!(
            "the label is {} here and {others} in all other rows; mend it, or say with data.num_classes = {number} \
             that it is a class",
            quoted(odd)
        );
        return Err(DataError::row(path, line, fault));
    }
    if options.num_classes.is_none()
        && let Some((a, b)) = spelled_alike(&values)
    {
        let fault = format!(
            "the class {} is spelled like {} of line {}; write both in one way, or say with data.num_classes = \
             {number} that they differ",
            quoted(b.0),
            quoted(a.0),
            a.1.line
        );
        return Err(DataError::row(path, b.1.line, fault));
    }
    let names = values.iter().map(|(name, _)| (*name).to_owned()).collect();
    Ok(Classes {
        names,
        number: number as u32,
        counts: counted(&values),
    })
}

type NamedValue<'a> = (&'a str, super::columns::Value);

/// A single text among numbers, or a single number among texts, which is a mistake or a header that was not
/// recognised; with its line, and the kind of the others in words.
fn odd_one_out<'a>(
    column: &Profile,
    values: &[NamedValue<'a>],
) -> Option<(&'a str, u64, &'static str)> {
    let (is_number, others) = match (column.numbers, column.texts) {
        (3.., 1) => (false, "a number"),
        (1, 3..) => (true, "a text"),
        _ => return None,
    };
    let odd = values
        .iter()
        .find(|(name, _)| cell::number(name, false).is_some() == is_number)?;
    Some((odd.0, odd.1.line, others))
}

/// Two classes that may be spellings of one word, the earlier one first.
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
