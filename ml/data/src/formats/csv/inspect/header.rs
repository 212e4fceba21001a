//! Detects a header row, and lists the conventional names of label columns.

use std::collections::HashSet;

use crate::formats::csv::cell::{Cell, parse_any_number, parse_cell, parse_number};
use crate::formats::csv::thousands::find_separator;

/// Common names for the label column, most reliable first.
pub(super) const LABEL_NAMES: [&str; 9] = [
    "label",
    "labels",
    "target",
    "outcome",
    "survived",
    "diagnosis",
    "class",
    "classes",
    "species",
];

pub(super) fn is_text(field: &str) -> bool {
    matches!(parse_cell(field, true), Cell::Text(_))
}

pub(super) fn is_number(field: &str) -> bool {
    parse_any_number(field).is_some()
}

/// Whether the first row is a header. Any of these conditions indicates a header:
///
/// - It has strings where the other rows have numbers, and shares no string with them.
/// - It numbers the columns, as tools do when they have no column names.
/// - It has an evenly spaced series, such as years or wavelengths, next to strings that no other
///   row has.
pub(super) fn is_header(first: &[String], data_rows: &[&[String]]) -> bool {
    let mut num_strings = 0;
    // The first row's strings that are above a numeric column and do not recur in that column.
    let mut names: HashSet<&String> = HashSet::new();
    // Whether a field of the first row recurs in its non-numeric column, as a class label usually
    // does.
    let mut value_recurs = false;
    // The number of non-numeric columns with few distinct values in which the first row has a
    // string.
    let mut num_novel_strings = 0;
    // The number of columns in which only the first row has no decimal point.
    let mut num_decimals = 0;
    let mut header_numbers: Vec<f64> = Vec::new();
    for (index, field) in first.iter().enumerate() {
        let column_values = data_rows.iter().map(|row| &row[index]);
        let num_numbers = column_values
            .clone()
            .filter(|field| is_number(field.as_str()))
            .count();
        let holds_numbers = num_numbers * 2 > data_rows.len();
        if let (true, Some(value)) = (holds_numbers, parse_number(field, false)) {
            header_numbers.push(value);
            let has_point = |field: &String| field.contains('.');
            num_decimals += usize::from(!has_point(field) && column_values.clone().all(has_point));
        } else if holds_numbers && is_text(field) {
            num_strings += 1;
            if !column_values.clone().any(|other| other == field) {
                names.insert(field);
            }
        } else if !holds_numbers && !field.is_empty() {
            let distinct: HashSet<&String> = column_values.collect();
            value_recurs |= distinct.contains(field);
            num_novel_strings +=
                usize::from(is_text(field) && distinct.len() * 4 <= data_rows.len());
        }
    }
    let is_column_numbering = header_numbers
        .iter()
        .zip(0..)
        .all(|(value, index)| *value == f64::from(index));
    let steps = || header_numbers.windows(2).map(|pair| pair[1] - pair[0]);
    let is_even_series = header_numbers.len() >= 3
        && steps().all(|step| {
            step > 0.0 && (step - (header_numbers[1] - header_numbers[0])).abs() < 1e-6 * step
        });
    let all_are_text = data_rows
        .iter()
        .all(|row| !row.iter().any(|field| is_number(field)));
    // The last field of a data row is usually a label that other rows share.
    let last_field_is_unique = first
        .last()
        .is_some_and(|last| !data_rows.iter().any(|row| row.last() == Some(last)));
    // Many tools write row names in an unnamed column.
    let row_names: Vec<&String> = data_rows.iter().map(|row| &row[0]).collect();
    let numbers = row_names.iter().map(|name| parse_number(name, false));
    // The numbers need not be consecutive, as some rows may have been removed.
    let are_row_numbers = numbers.is_sorted_by(|a, b| a < b)
        && row_names
            .iter()
            .all(|name| name.bytes().all(|byte| byte.is_ascii_digit()));
    let are_distinct = || row_names.iter().collect::<HashSet<_>>().len() == row_names.len();
    let has_row_names = first[0].is_empty()
        && data_rows.len() > 2
        && (are_row_numbers || row_names.iter().all(|name| is_text(name)) && are_distinct());
    // A data row does not match any of these patterns by accident.
    let is_certain = has_row_names
        || num_decimals > 0 && header_numbers.len() > 1 && data_rows.len() > 9
        || header_numbers.len() > 3 && last_field_is_unique
        || header_numbers.len() > 7;
    match (num_strings, header_numbers.len()) {
        // Two different strings above numeric columns are more likely to be names than typos.
        (2.., _) if names.len() == num_strings => true,
        (1.., _) if has_row_names => true,
        _ if value_recurs => false,
        (1.., 0) => true,
        (1.., 3..) => is_column_numbering || is_even_series,
        (0, 1..) => {
            is_column_numbering && is_certain
                || (num_novel_strings > 0 || has_row_names) && is_even_series
        }
        (0, 0) => all_are_text || has_row_names,
        _ => false,
    }
}

/// Whether a first row that [`is_header`] rejects is a header in parser version 2. It must have a
/// string above a column of numbers or repeated values, and none of its strings may recur in their
/// columns. A data row with a rare class has these properties too, so one of these is also
/// required:
///
/// - A field is a common name for the label column.
/// - The row's numbers are ascending years or the sequence 1, 2, 3, ..., or it has no numbers.
pub(super) fn is_likely_header(first: &[String], data_rows: &[&[String]]) -> bool {
    // Concatenated files may repeat the header.
    let other_rows = || data_rows.iter().filter(|row| **row != first);
    let mut has_novel_string = false;
    for (index, field) in first.iter().enumerate().filter(|(_, field)| is_text(field)) {
        let values: HashSet<&String> = other_rows().map(|row| &row[index]).collect();
        if values.is_empty() || values.contains(field) {
            return false;
        }
        has_novel_string |=
            values.len() * 4 <= data_rows.len() || values.iter().all(|value| is_number(value));
    }
    let is_label_name = |field: &String| LABEL_NAMES.contains(&field.to_lowercase().as_str());
    let numbers: Vec<f64> = first
        .iter()
        .filter_map(|field| parse_any_number(field))
        .collect();
    let is_year = |number: &f64| number.fract() == 0.0 && (1800.0..2200.0).contains(number);
    let are_years = numbers.iter().all(is_year) && numbers.is_sorted_by(|a, b| a < b);
    let are_ordinals = numbers
        .iter()
        .zip(1..)
        .all(|(number, count)| *number == f64::from(count));
    // A single year or ordinal is more likely to be a value than a column name.
    let are_names = numbers.len() != 1 && (are_years || are_ordinals);
    has_novel_string && (first.iter().any(is_label_name) || are_names)
}

/// Whether the first row has only names, one of which is above numbers with thousands separators.
pub(super) fn is_grouped_header(first: &[String], data_rows: &[&[String]]) -> bool {
    let is_amount = |field: &String| is_number(field) || find_separator(field).is_some();
    let is_above_amounts = |(index, name): (usize, &String)| {
        let amounts = data_rows.iter().filter(|row| is_amount(&row[index]));
        is_text(name)
            && amounts.count() * 2 > data_rows.len()
            && data_rows
                .iter()
                .any(|row| find_separator(&row[index]).is_some())
    };
    !first.iter().any(is_amount) && first.iter().enumerate().any(is_above_amounts)
}
