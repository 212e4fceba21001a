//! Messages for tables from which no model can learn, each with advice for the user.

use super::columns::{MAX_TEXTS, Profile, Table};
use super::dialect::Dialect;
use super::{is_index, name_of};
use crate::error::quoted;
use crate::formats::csv::cell::number;
use crate::formats::csv::options::{Fill, Options};
use crate::formats::csv::write::{fault_of_missing, fault_of_missing_label};
use crate::humanize::{counted, grouped};

pub(super) fn fault_of_width(dialect: &Dialect, options: &Options<'_>, found: usize) -> String {
    match options.num_features {
        Some(features) if features + 1 == dialect.width => {
            format!(
                "{found} fields, expected {features} features and a label; mend the row, or data.shape"
            )
        }
        _ => {
            let found = counted(found as u64, "field");
            format!(
                "{found}, expected {} as in the other rows; mend the row",
                dialect.width
            )
        }
    }
}

/// The fault of a label that is missing in some rows, with the first such line.
pub(super) fn fault_of_label(column: &Profile, options: &Options<'_>) -> Option<(u64, String)> {
    let (line, text) = column.first_missing.as_ref()?;
    let other = match options.label {
        Some(_) => "",
        None => "; or name the column with the classes in data.label",
    };
    (options.missing != Some(Fill::Drop))
        .then(|| (*line, format!("{}{other}", fault_of_missing_label(text))))
}

/// The fault of a feature that has numbers and texts, too many texts, missing values, or the same
/// values as the label; with the line at fault, or 0.
pub(super) fn fault_of_feature(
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
        let fault = match column.numbers > column.texts {
            true => what,
            false => format!(
                "{what}, as in other rows of {name}; mend it, or leave the column out with data.columns"
            ),
        };
        return Some((*line, fault));
    }
    let is_amount =
        |text: &String| number(text, false).is_some() || has_sign(text) || has_thousands(text);
    if let Some((line, text)) = &column.first_text
        && column.values.keys().all(is_amount)
    {
        let fault = format!(
            "field {} is {}, expected a number without a sign around it or separators of thousands; mend all of \
             {name}, or leave it out with data.columns",
            at + 1,
            quoted(text)
        );
        return Some((*line, fault));
    }
    let different = column.values.len();
    if column.texts > 0 && different > MAX_TEXTS {
        return Some((
            0,
            fault_of_texts(dialect, table, at, label, "more than 1,000"),
        ));
    }
    // Texts that differ in most rows are names of the rows.
    if column.texts > 20 && different as u64 * 2 > column.texts {
        let number = grouped(different as u64);
        return Some((0, fault_of_texts(dialect, table, at, label, &number)));
    }
    if options.missing.is_none()
        && let Some((line, text)) = &column.first_missing
    {
        return Some((*line, fault_of_missing(at, text)));
    }
    let classes = &table.columns[label];
    let is_same = column.hash == classes.hash && table.rows > 2;
    // In a few rows this may be by chance. Where both columns are numbers, the feature may be a measurement.
    let is_renamed = column.groups == classes.groups
        && different > 0
        && column.texts + classes.texts > 0
        && table.rows > 20;
    (column.missing == 0 && (is_same || is_renamed)).then(|| {
        let what = if is_same {
            "is the same as the label"
        } else {
            "is the label in other words"
        };
        let fault = format!(
            "{name} {what} in every row: a model would learn nothing else; leave it out with data.columns"
        );
        (0, fault)
    })
}

/// Whether a text is a number with its unit or in quotes of another kind: `7%`, `$1,200.50`, `'3'`, `5"`.
fn has_sign(text: &str) -> bool {
    let plain = text.trim_matches(|sign: char| "%$€£¥'\"".contains(sign) || sign.is_whitespace());
    plain.len() < text.len() && number(&plain.replace(',', ""), false).is_some()
}

/// Whether a text is a number with separators of thousands: `1 200`, `1'200,50`, `1,234,567`.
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

fn fault_of_texts(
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
        "{} has {number} different texts, which is no feature to learn from; name those that are{example}",
        name_of(dialect, at)
    )
}

pub(super) fn fault_of_features(
    dialect: &Dialect,
    features: &[usize],
    found: usize,
    expected: usize,
) -> String {
    let from = match found == features.len() {
        true => String::new(),
        false => format!(
            " (from {} columns: each text of a column is one)",
            features.len()
        ),
    };
    format!(
        "{} fields, expected {expected} features and a label: the table has {found} features{from}; mend \
         data.shape, or name the columns with data.columns",
        dialect.width
    )
}
