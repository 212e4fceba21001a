//! Warnings about tables that are usable, but may not be read as the user expects.

use std::collections::HashMap;

use super::columns::{ColumnProfile, Table};
use super::dialect::Dialect;
use super::guess::ColumnKind;
use super::label::Classes;
use crate::error::quoted;
use crate::formats::csv::cell::fold_case;
use crate::formats::csv::options::Options;
use crate::formats::csv::settings::ParseSettings;
use crate::humanize::{format_count, format_integer, format_rounded};
use crate::parser_version::ParserVersion;

/// Features whose maximum values differ by more than this factor train at very different rates.
const MAX_SCALE_RATIO: f64 = 1000.0;

/// Reports the number of dropped rows, and the columns and placeholders that caused them.
pub(super) fn dropped_rows(
    dialect: &Dialect,
    table: &Table,
    used_columns: &[usize],
    num_dropped: u64,
) -> Option<String> {
    const MAX_LISTED: usize = 4;
    let mut causes = used_columns.iter().filter_map(|index| {
        let column = &table.columns[*index];
        let (line, text) = column.first_missing.as_ref()?;
        Some(format!(
            "{} in {} (first {} on line {line})",
            format_integer(column.num_missing),
            dialect.column_name(*index),
            quoted(text)
        ))
    });
    let mut listed: Vec<String> = causes.by_ref().take(MAX_LISTED).collect();
    listed.extend(causes.next().map(|_| "...".to_owned()));
    (num_dropped > 0).then(|| {
        format!(
            "dropped {} of {} because of missing values: {}",
            format_integer(num_dropped),
            format_count(table.num_rows, "row"),
            listed.join(", ")
        )
    })
}

/// Reports the missing targets of a series whose gaps are filled.
pub(super) fn filled_gaps(table: &Table, settings: &ParseSettings) -> Option<String> {
    let targets = settings.targets.iter();
    let count: u64 = targets.map(|index| table.columns[*index].num_missing).sum();
    (settings.forecast.as_ref()?.fills_gaps && count > 0).then(|| {
        format!(
            "repeated the previous value for {}, as data.gaps says; the metrics include these rows",
            format_count(count, "missing target")
        )
    })
}

/// Warns if a class seems to come from a header, or if the label does not look like classes.
pub(super) fn label(
    dialect: &Dialect,
    table: &Table,
    label: usize,
    classes: &Classes,
    options: &Options<'_>,
) -> Option<String> {
    let column = &table.columns[label];
    let first_line = dialect.first_line;
    let name = dialect.column_name(label);
    if dialect.likely_header.is_some() {
        return Some(format!(
            "line {first_line} looks like a header, but is read as a sample; set \
             data.parser_version = 2 to read it as a header"
        ));
    }
    let is_quantity = column.num_strings == 0
        && ColumnKind::from_profile(column, table.num_rows) == ColumnKind::Quantity;
    if options.num_classes.is_none()
        && (column.has_mostly_unique_values() || is_quantity && classes.count > 20)
    {
        return Some(format!(
            "the label, {name}, has {} in {}; if it is a quantity, set data.objective = \
             \"regression\"",
            format_count(u64::from(classes.count), "distinct value"),
            format_count(table.num_rows, "row")
        ));
    }
    let values = column.values_in_order();
    if let Some(names) = &dialect.names {
        let (_, value) = values.iter().find(|(class, _)| *class == names[label])?;
        // Concatenated files may repeat the header.
        return (value.num_rows * 20 < table.num_rows).then(|| {
            format!(
                "line {} looks like a repeated header, but is read as a sample of class {name}; \
                 remove it",
                value.line
            )
        });
    }
    let (class, value) = values.first()?;
    let is_only_in_first_row = value.line == first_line && value.num_rows == 1;
    (is_only_in_first_row && table.num_rows >= 4 * values.len() as u64).then(|| {
        format!(
            "line {first_line} is the only row of class {}; if it is a header, give the columns \
             names that are not numbers",
            quoted(class)
        )
    })
}

/// Warns if unsupervised learning uses a last column that could be a label.
pub(super) fn label_among_features(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
) -> Option<String> {
    let kind_of = |index: usize| ColumnKind::from_profile(&table.columns[index], table.num_rows);
    let (last, others) = features.split_last()?;
    let stands_out = kind_of(*last).holds_classes()
        && !others.is_empty()
        && others.iter().all(|index| !kind_of(*index).holds_classes());
    stands_out.then(|| {
        format!(
            "{} is a feature, but looks like a label; to leave it out, select it with data.label",
            dialect.column_name(*last)
        )
    })
}

/// Warns about the classes and categories whose spelling is changed or ambiguous.
pub(super) fn names(
    dialect: &Dialect,
    table: &Table,
    label: Option<usize>,
    settings: &ParseSettings,
) -> Vec<String> {
    const MAX_WARNINGS: usize = 4;
    let warning = |index: usize| {
        let column = &table.columns[index];
        let name = dialect.column_name(index);
        if let Some((line, text)) = &column.first_normalized {
            return Some(format!(
                "{} in {name} on line {line} is read as a number, which renames it and may merge \
                 it with other values; set data.parser_version = 2 to keep its spelling",
                quoted(text)
            ));
        }
        if let Some(value) = column.values.get("NA") {
            return Some(format!(
                "\"NA\" in {name} ({}) is read as a code like the other values; if it means a \
                 missing value, leave those fields empty",
                format_count(value.num_rows, "row")
            ));
        }
        let [a, b] = find_lookalikes(column)?.map(quoted);
        Some(format!(
            "{a} and {b} in {name} are read as different values; if they are the same, use one \
             spelling"
        ))
    };
    let columns = label.into_iter().chain(settings.categories.keys().copied());
    columns.filter_map(warning).take(MAX_WARNINGS).collect()
}

/// Reports the names that were given to the columns that share one.
pub(super) fn repeated_names(dialect: &Dialect) -> Option<String> {
    let first = dialect.repeated.first()?;
    let others = match dialect.repeated.len() as u64 - 1 {
        0 => String::new(),
        count => format!(", and likewise for {}", format_count(count, "other name")),
    };
    Some(format!(
        "{} columns have the name {}, and are read as {}{others}",
        first.len(),
        dialect.column_name(first[0]),
        dialect.column_names(first.iter().copied())
    ))
}

/// Finds two values that differ only in case, a final period or leading zeros.
fn find_lookalikes(column: &ColumnProfile) -> Option<[&str; 2]> {
    let mut seen = HashMap::new();
    column.values_in_order().into_iter().find_map(|(name, _)| {
        let earlier = seen.insert(fold_case(name.trim_start_matches('0')), name)?;
        Some([earlier, name])
    })
}

/// Warns about a feature whose values are indistinguishable as f32.
pub(super) fn precision_loss(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
    settings: &ParseSettings,
    options: &Options<'_>,
) -> Option<String> {
    let index = *features.iter().find(|index| {
        table.columns[**index].loses_precision() && !settings.offsets.contains_key(index)
    })?;
    let column = &table.columns[index];
    let version = if options.version < ParserVersion::V3 {
        " and data.parser_version = 3"
    } else {
        ""
    };
    Some(format!(
        "{} ranges from {} to {}, so 32-bit floats lose most of its differences; set \
         data.standardize = true{version} to keep them",
        dialect.column_name(index),
        column.min,
        column.max
    ))
}

/// Warns about a target that an earlier parser version rounds too coarsely.
pub(super) fn imprecise_target(
    dialect: &Dialect,
    table: &Table,
    settings: &ParseSettings,
) -> Option<String> {
    let index = *settings.targets.iter().find(|index| {
        settings.forecast.is_none()
            && table.columns[**index].loses_precision()
            && !settings.target_offsets.contains_key(index)
    })?;
    Some(format!(
        "32-bit floats lose most of the differences in the target {}; set data.parser_version = 3 \
         to keep them",
        dialect.column_name(index)
    ))
}

/// Names the columns whose numbers are read with thousands separators.
pub(super) fn thousands(dialect: &Dialect, settings: &ParseSettings) -> Option<String> {
    let (index, separator) = settings.thousands.first_key_value()?;
    let others = match settings.thousands.len() as u64 - 1 {
        0 => String::new(),
        count => format!(" and {}", format_count(count, "other column")),
    };
    Some(format!(
        "{separator:?} in {}{others} is read as a thousands separator; if it is not one, write \
         the numbers with only a decimal point",
        dialect.column_name(*index)
    ))
}

/// Warns about features of very different magnitudes.
pub(super) fn scales(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
    options: &Options<'_>,
) -> Option<String> {
    let magnitude = |index: &usize| {
        let column = &table.columns[*index];
        let largest = column.max.abs().max(column.min.abs());
        (column.num_numbers > 0 && column.num_strings == 0 && largest > 0.0)
            .then_some((largest, *index))
    };
    let magnitudes: Vec<(f64, usize)> = features.iter().filter_map(magnitude).collect();
    let by_magnitude = |a: &&(f64, usize), b: &&(f64, usize)| a.0.total_cmp(&b.0);
    let smallest = magnitudes.iter().min_by(by_magnitude);
    let largest = magnitudes.iter().max_by(by_magnitude);
    match (smallest, largest) {
        (Some((min, min_column)), Some((max, max_column)))
            if max / min > MAX_SCALE_RATIO && !options.standardize =>
        {
            Some(format!(
                "{} reaches {} but {} only {}, so the larger feature will dominate; set \
                 data.standardize = true to weight all features equally",
                dialect.column_name(*max_column),
                format_rounded(*max),
                dialect.column_name(*min_column),
                format_rounded(*min)
            ))
        }
        _ => None,
    }
}
