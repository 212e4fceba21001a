//! Detects tables that are unusable for training, and builds error messages that suggest a fix.

use super::columns::{ColumnProfile, MAX_CLASSES, MAX_DISTINCT_STRINGS, Table, Typing};
use super::dialect::Dialect;
use crate::error::quoted;
use crate::formats::csv::cell::parse_number;
use crate::formats::csv::options::Options;
use crate::formats::csv::rows::{missing_label_problem, missing_value_problem};
use crate::humanize::{format_count, format_integer};
use crate::parser_version::ParserVersion;

pub(super) fn width_problem(dialect: &Dialect, options: &Options<'_>, actual: usize) -> String {
    match options.num_features {
        Some(features) if features + 1 == dialect.width => {
            format!(
                "{actual} fields, expected {features} features and a label; fix the row or \
                 data.shape"
            )
        }
        _ => {
            let actual = format_count(actual as u64, "field");
            format!(
                "{actual}, expected {} as in the other rows; fix the row",
                dialect.width
            )
        }
    }
}

/// Reports a label that is missing in some rows, with the first such line.
pub(super) fn label_problem(
    column: &ColumnProfile,
    options: &Options<'_>,
) -> Option<(u64, String)> {
    let (line, text) = column.first_missing.as_ref()?;
    let hint = match options.label {
        Some(_) => "",
        None => "; or select the label column with data.label",
    };
    (!options.drops_unlabelled()).then(|| (*line, format!("{}{hint}", missing_label_problem(text))))
}

/// Reports a feature that mixes numbers and strings, has too many distinct strings, has missing
/// values, or duplicates the label. Returns the offending line, or 0 for the whole column.
pub(super) fn feature_problem(
    dialect: &Dialect,
    table: &Table,
    index: usize,
    labels: &[usize],
    options: &Options<'_>,
) -> Option<(u64, String)> {
    let column = &table.columns[index];
    let name = dialect.column_name(index);
    if column.holds_dates {
        let problem = format!(
            "{name} holds dates, which cannot be a feature, because no later date would be known; \
             remove it from data.columns, or derive columns such as the month from it"
        );
        return Some((0, problem));
    }
    // Free text is reported below, even if some of it happens to be numeric.
    let is_free_text = column.is_free_text() && column.num_strings > column.num_numbers;
    if column.num_numbers > 0
        && !column.is_category()
        && !is_free_text
        && let Some((line, text)) = &column.first_text
    {
        let mismatch = format!(
            "field {} is {}, expected a finite number",
            index + 1,
            quoted(text)
        );
        let problem = if column.num_numbers > column.num_strings {
            mismatch
        } else {
            format!(
                "{mismatch}, as in other rows of {name}; fix it, or exclude the column with \
                 data.columns"
            )
        };
        return Some((*line, problem));
    }
    let is_amount = |text: &String| {
        parse_number(text, false).is_some() || has_unit(text) || has_thousands(text)
    };
    if let Some((line, text)) = &column.first_text
        && !column.typing.is_text()
        && column.values.keys().all(is_amount)
    {
        let problem = format!(
            "field {} is {}, expected a number without units, quotes or thousands \
             separators; fix every value in {name}, or exclude it with data.columns",
            index + 1,
            quoted(text)
        );
        return Some((*line, problem));
    }
    // A column of mostly unique strings holds identifiers.
    if column.has_too_many_strings() || column.is_free_text() {
        let problem = too_many_values_problem(dialect, table, index, labels, options.version);
        return Some((0, problem));
    }
    if options.missing.is_none()
        && let Some((line, text)) = &column.first_missing
    {
        return Some((*line, missing_value_problem(index, text)));
    }
    (labels.iter()).find_map(|label| copy_problem(&name, column, &table.columns[*label], table))
}

/// Reports a feature that determines a label column.
fn copy_problem(
    name: &str,
    column: &ColumnProfile,
    label_column: &ColumnProfile,
    table: &Table,
) -> Option<(u64, String)> {
    let is_duplicate = column.hash == label_column.hash && table.num_rows > 2;
    // A column with a value for each row matches every label that never repeats.
    let names_rows = column.may_hold_ids && column.has_mostly_unique_values();
    // With few rows, a one-to-one match with the label can be a coincidence. If both columns are
    // numeric, the feature may be a real measurement.
    let is_one_to_one = column.partition_hash == label_column.partition_hash
        && !column.values.is_empty()
        && !names_rows
        && !label_column.values.is_empty()
        && column.num_strings + label_column.num_strings > 0
        && table.num_rows > 20;
    (column.num_missing == 0 && (is_duplicate || is_one_to_one)).then(|| {
        let relation = if is_duplicate {
            "is the same as the label"
        } else {
            "maps one-to-one to the label"
        };
        let problem = format!(
            "{name} {relation} in every row, so a model would learn nothing else; exclude it \
             with data.columns"
        );
        (0, problem)
    })
}

/// Whether a string is a number with a unit or stray quotes: `7%`, `$1,200.50`, `'3'`, `5"`.
fn has_unit(text: &str) -> bool {
    let stripped = text.trim_matches(|character: char| {
        "%$€£¥'\"".contains(character) || character.is_whitespace()
    });
    stripped.len() < text.len() && parse_number(&stripped.replace(',', ""), false).is_some()
}

/// Whether a string is a number with thousands separators: `1 200`, `1'200,50`, `1,234,567`.
fn has_thousands(text: &str) -> bool {
    let text = text.trim_start_matches(['-', '+', '\u{2212}']);
    let first = text.chars().find(|character| !character.is_ascii_digit());
    let is_separator = |character: &char| " \u{a0}\u{202f}'\u{2019},".contains(*character);
    let Some(separator) = first.filter(is_separator) else {
        return false;
    };
    let integer_len = |group: &str| group.find(['.', ',']).unwrap_or(group.len());
    let mut lengths = text.split(separator).map(integer_len);
    let digits_only = text.replace(separator, "").replace(',', ".");
    lengths
        .next()
        .is_some_and(|digits| (1..=3).contains(&digits))
        && lengths.all(|digits| digits == 3)
        && parse_number(&digits_only, false).is_some()
}

fn too_many_values_problem(
    dialect: &Dialect,
    table: &Table,
    index: usize,
    labels: &[usize],
    version: ParserVersion,
) -> String {
    let column = &table.columns[index];
    let name = dialect.column_name(index);
    let declaration = category_advice(dialect, column, index, version);
    if column.typing == Typing::Category {
        return format!("{name} has too many values; {declaration}");
    }
    let count = if column.has_too_many_strings() {
        format!("more than {}", format_integer(MAX_DISTINCT_STRINGS as u64))
    } else {
        format_integer(column.values.len() as u64)
    };
    let is_usable = |other: &usize| {
        let column = &table.columns[*other];
        let is_feature =
            column.num_strings == 0 || column.num_numbers == 0 && column.values.len() <= 20;
        !labels.contains(other)
            && !column.is_empty()
            && is_feature
            && !is_index(dialect, table, *other)
    };
    let usable_columns = (0..dialect.width)
        .filter(is_usable)
        .map(|other| match &dialect.names {
            Some(names) if !names[other].is_empty() => quoted(&names[other]),
            _ => format!("\"{}\"", other + 1),
        });
    let usable_columns: Vec<String> = usable_columns.collect();
    let advice = match usable_columns[..] {
        [] => "convert it to numbers, such as word counts or embeddings".to_owned(),
        _ => format!(
            "list the columns to use, e.g. data.columns = [{}]",
            usable_columns.join(", ")
        ),
    };
    format!(
        "{name} is free text or an identifier ({count} distinct values), which cannot be a \
         feature; {advice}; or, {declaration}"
    )
}

/// Returns the settings that turn a column into a categorical feature.
pub(super) fn category_advice(
    dialect: &Dialect,
    column: &ColumnProfile,
    index: usize,
    version: ParserVersion,
) -> String {
    let name = dialect.column_name(index);
    let entry = dialect.type_entry(index, "category");
    let declare = format!("to use {name} as a category, add {entry} to data.types");
    if version >= ParserVersion::V6 {
        format!("{declare} (--type)")
    } else if column.typing == Typing::Category {
        format!(
            "parser version {} has a limit of {} values in a category: to use {name}, set \
             data.parser_version = 6",
            version as u8,
            format_integer(MAX_DISTINCT_STRINGS as u64)
        )
    } else {
        format!("{declare}, and set data.parser_version = 6")
    }
}

pub(super) fn feature_count_problem(
    dialect: &Dialect,
    features: &[usize],
    actual: usize,
    expected: usize,
) -> String {
    let origin = if actual == features.len() {
        String::new()
    } else {
        format!(
            " (from {} columns, with one feature per distinct text value)",
            features.len()
        )
    };
    format!(
        "{} fields, expected {expected} features and a label: the table has {actual} \
         features{origin}; fix data.shape, or select the columns with data.columns",
        dialect.width
    )
}

/// Whether a column is a row index: the first column, containing row names or row numbers.
pub(super) fn is_index(dialect: &Dialect, table: &Table, index: usize) -> bool {
    let column = &table.columns[index];
    let names = dialect.names.as_deref().unwrap_or_default();
    // pandas writes its index without a name, and calls it "Unnamed: 0" when reading it back.
    let is_unnamed = names
        .get(index)
        .is_some_and(|name| name.is_empty() || name == "Unnamed: 0");
    let is_only_unnamed = !names.iter().skip(index + 1).any(String::is_empty);
    let are_distinct = column.values.len() as u64 == table.num_rows.min(MAX_CLASSES as u64 + 1);
    // The numbers need not be in order, as rows may have been shuffled.
    let holds_numbers = column.num_numbers == table.num_rows && column.is_integer;
    let is_id = names
        .get(index)
        .is_some_and(|name| name.eq_ignore_ascii_case("id"));
    index == 0
        && column.typing != Typing::Number
        && !column.may_hold_ids
        && (table.num_rows > 2 && column.is_row_counter
            || is_unnamed
                && (column.num_strings == table.num_rows && are_distinct
                    || is_only_unnamed && holds_numbers)
            || is_id && table.num_rows > 20 && holds_numbers && are_distinct)
}
