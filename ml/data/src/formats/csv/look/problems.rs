//! Checks for tables that are unusable for training, with error messages that suggest a fix.

use super::columns::{MAX_TEXTS, Profile, Table};
use super::dialect::Dialect;
use super::{is_index, name_of};
use crate::error::quoted;
use crate::formats::csv::cell::number;
use crate::formats::csv::options::{Fill, Options};
use crate::formats::csv::write::{missing_label_problem, missing_value_problem};
use crate::humanize::{counted, grouped};

pub(super) fn width_problem(dialect: &Dialect, options: &Options<'_>, found: usize) -> String {
    match options.num_features {
        Some(features) if features + 1 == dialect.width => {
            format!(
                "{found} fields, expected {features} features and a label; fix the row or \
                 data.shape"
            )
        }
        _ => {
            let found = counted(found as u64, "field");
            format!(
                "{found}, expected {} as in the other rows; fix the row",
                dialect.width
            )
        }
    }
}

/// Reports a label that is missing in some rows, with the first such line.
pub(super) fn label_problem(column: &Profile, options: &Options<'_>) -> Option<(u64, String)> {
    let (line, text) = column.first_missing.as_ref()?;
    let other = match options.label {
        Some(_) => "",
        None => "; or select the label column with data.label",
    };
    (options.missing != Some(Fill::Drop))
        .then(|| (*line, format!("{}{other}", missing_label_problem(text))))
}

/// Reports a feature that mixes numbers and strings, has too many distinct strings, has missing
/// values, or duplicates the label. Returns the offending line, or 0 for the whole column.
pub(super) fn feature_problem(
    dialect: &Dialect,
    table: &Table,
    at: usize,
    label: usize,
    options: &Options<'_>,
) -> Option<(u64, String)> {
    let column = &table.columns[at];
    let name = name_of(dialect, at);
    if column.numbers > 0
        && !column.is_category()
        && let Some((line, text)) = &column.first_text
    {
        let what = format!(
            "field {} is {}, expected a finite number",
            at + 1,
            quoted(text)
        );
        let problem = match column.numbers > column.texts {
            true => what,
            false => format!(
                "{what}, as in other rows of {name}; fix it, or exclude the column with \
                 data.columns"
            ),
        };
        return Some((*line, problem));
    }
    let is_amount =
        |text: &String| number(text, false).is_some() || has_unit(text) || has_thousands(text);
    if let Some((line, text)) = &column.first_text
        && column.values.keys().all(is_amount)
    {
        let problem = format!(
            "field {} is {}, expected a number without units, quotes or thousands \
             separators; fix every value in {name}, or exclude it with data.columns",
            at + 1,
            quoted(text)
        );
        return Some((*line, problem));
    }
    let different = column.values.len();
    if column.texts > 0 && different > MAX_TEXTS {
        return Some((
            0,
            too_many_values_problem(dialect, table, at, label, "more than 1,000"),
        ));
    }
    // Strings that are unique to most rows are identifiers.
    if column.texts > 20 && different as u64 * 2 > column.texts {
        let number = grouped(different as u64);
        return Some((
            0,
            too_many_values_problem(dialect, table, at, label, &number),
        ));
    }
    if options.missing.is_none()
        && let Some((line, text)) = &column.first_missing
    {
        return Some((*line, missing_value_problem(at, text)));
    }
    let classes = &table.columns[label];
    let is_same = column.hash == classes.hash && table.rows > 2;
    // With few rows this can be a coincidence. If both columns are numeric, the feature may be a
    // real measurement.
    let is_renamed = column.groups == classes.groups
        && different > 0
        && column.texts + classes.texts > 0
        && table.rows > 20;
    (column.missing == 0 && (is_same || is_renamed)).then(|| {
        let what = if is_same {
            "is the same as the label"
        } else {
            "maps one-to-one to the label"
        };
        let problem = format!(
            "{name} {what} in every row, so a model would learn nothing else; exclude it \
             with data.columns"
        );
        (0, problem)
    })
}

/// Whether a string is a number with a unit or stray quotes: `7%`, `$1,200.50`, `'3'`, `5"`.
fn has_unit(text: &str) -> bool {
    let plain = text.trim_matches(|sign: char| "%$€£¥'\"".contains(sign) || sign.is_whitespace());
    plain.len() < text.len() && number(&plain.replace(',', ""), false).is_some()
}

/// Whether a string is a number with thousands separators: `1 200`, `1'200,50`, `1,234,567`.
fn has_thousands(text: &str) -> bool {
    let text = text.trim_start_matches(['-', '+', '\u{2212}']);
    let first = text.chars().find(|sign| !sign.is_ascii_digit());
    let is_known = |sign: &char| " \u{a0}\u{202f}'\u{2019},".contains(*sign);
    let Some(separator) = first.filter(is_known) else {
        return false;
    };
    let whole = |group: &str| group.find(['.', ',']).unwrap_or(group.len());
    let mut lengths = text.split(separator).map(whole);
    let joined = text.replace(separator, "").replace(',', ".");
    lengths
        .next()
        .is_some_and(|digits| (1..=3).contains(&digits))
        && lengths.all(|digits| digits == 3)
        && number(&joined, false).is_some()
}

fn too_many_values_problem(
    dialect: &Dialect,
    table: &Table,
    at: usize,
    label: usize,
    number: &str,
) -> String {
    let is_good = |other: &usize| {
        let column = &table.columns[*other];
        let is_feature = column.texts == 0 || column.numbers == 0 && column.values.len() <= 20;
        *other != label && !column.is_empty() && is_feature && !is_index(dialect, table, *other)
    };
    let good = (0..dialect.width)
        .filter(is_good)
        .map(|other| match &dialect.names {
            Some(names) if !names[other].is_empty() => quoted(&names[other]),
            _ => format!("\"{}\"", other + 1),
        });
    let good: Vec<String> = good.collect();
    let example = match good[..] {
        [] => String::new(),
        _ => format!(", e.g. data.columns = [{}]", good.join(", ")),
    };
    format!(
        "{} has {number} distinct text values, too many for a feature; list the columns to \
         use{example}",
        name_of(dialect, at)
    )
}

pub(super) fn feature_count_problem(
    dialect: &Dialect,
    features: &[usize],
    found: usize,
    expected: usize,
) -> String {
    let from = match found == features.len() {
        true => String::new(),
        false => format!(
            " (from {} columns, with one feature per distinct text value)",
            features.len()
        ),
    };
    format!(
        "{} fields, expected {expected} features and a label: the table has {found} \
         features{from}; fix data.shape, or select the columns with data.columns",
        dialect.width
    )
}
