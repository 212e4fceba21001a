//! Selects a table's feature columns.

use std::collections::BTreeMap;
use std::path::Path;

use super::columns::{ColumnProfile, Table, Typing};
use super::dialect::Dialect;
use super::evidence::Evidence;
use super::label::find_column;
use super::problems::{category_advice, feature_problem, is_index};
use super::series::{Timeline, find_time_column};
use super::task::Task;
use crate::error::DataError;
use crate::formats::csv::options::Options;
use crate::keys;
use crate::objective::Objective;
use crate::parser_version::ParserVersion;
use crate::preprocessing::MissingValues;

/// The feature columns of a table.
pub(super) struct Selection {
    /// The indices of the columns, in ascending order.
    pub(super) columns: Vec<usize>,
    /// Notes for the summary on the columns that are ignored.
    pub(super) notes: Vec<String>,
    /// Warnings about columns that were left out as unusable.
    pub(super) warnings: Vec<String>,
}

/// Returns the indices of the columns in `data.columns`.
pub(super) fn listed(
    path: &Path,
    dialect: &Dialect,
    options: &Options<'_>,
) -> Result<Vec<usize>, DataError> {
    let names = dialect.names.as_deref();
    let find = |name: &String| find_column(names, dialect.width, keys::COLUMNS.path(), name);
    let columns: Result<_, _> = options.columns.iter().map(find).collect();
    columns.map_err(|problem| DataError::unsuitable(path, problem))
}

/// Selects the `listed` columns, or else all usable ones. `timeline` is set for a time series,
/// whose targets are features too.
pub(super) fn select(
    evidence: &Evidence<'_>,
    task: &Task,
    listed: Vec<usize>,
    timeline: Option<&Timeline>,
) -> Result<Selection, DataError> {
    let &Evidence {
        path,
        dialect,
        table,
        options,
        ..
    } = evidence;
    let is_series = timeline.is_some();
    let mut columns = listed;
    let mut notes = Vec::new();
    let mut warnings = Vec::new();
    if let Some(label) = task.labels.iter().find(|label| columns.contains(label))
        && !is_series
    {
        let name = dialect.column_name(*label);
        return Err(match options.targets {
            [] => DataError::label(
                path,
                format!(
                    "data.columns includes {name}, which is the label; remove it, or choose another \
                 label with data.label"
                ),
            ),
            _ => DataError::unsuitable(
                path,
                format!(
                    "{name} is in both data.columns and data.targets; remove it from one of them"
                ),
            ),
        });
    }
    let time_columns = timeline.map_or(&[][..], |timeline| &timeline.columns);
    let ignoring = |index: &usize, reason: &str| {
        format!("ignoring {} ({reason})", dialect.column_name(*index))
    };
    let unlisted = time_columns.iter().filter(|index| !columns.contains(index));
    notes.extend(unlisted.map(|index| ignoring(index, "time")));
    if task.objective == Objective::Unsupervised {
        notes.extend(task.labels.iter().map(|index| ignoring(index, "label")));
    }
    if columns.is_empty() {
        let is_free = |index: &usize| {
            !task.labels.contains(index) && !timeline.is_some_and(|timeline| timeline.uses(*index))
        };
        columns = (0..dialect.width).filter(is_free).collect();
        if is_series {
            columns.retain(|index| {
                let column = &table.columns[*index];
                !column.is_empty()
                    && !column.is_constant_text()
                    && !is_index(dialect, table, *index)
            });
        } else {
            remove_uninformative(dialect, table, options, &mut columns, &mut notes);
        }
        let dates = columns.extract_if(.., |index| table.columns[*index].holds_dates);
        warnings.extend(dates.map(|index| {
            format!(
                "left out the dates in {}; to use them, derive columns such as the month",
                dialect.column_name(index)
            )
        }));
        if options.version >= ParserVersion::V4 && options.num_features != Some(columns.len()) {
            warnings.extend(remove_identifiers(evidence, &mut columns));
        }
        // A classification job leaves out only the columns that `data.columns` omits.
        if task.objective != Objective::Classification
            && options.num_features != Some(columns.len())
        {
            let labels = if is_series { &[] } else { task.predicted() };
            warnings.extend(remove_unusable(evidence, labels, &mut columns));
        }
    }
    if is_series {
        columns.extend(&task.labels);
    }
    columns.sort_unstable();
    columns.dedup();
    if columns.is_empty() {
        let advice = match task.objective {
            Objective::Regression => {
                ", or set data.window to forecast the label from its past values"
            }
            _ => "",
        };
        let problem = format!(
            "no feature columns remain; expected at least one in addition to the label{advice}"
        );
        return Err(DataError::unsuitable(path, problem));
    }
    Ok(Selection {
        columns,
        notes,
        warnings,
    })
}

/// Removes the integers that number the rows, and returns a warning that names them.
fn remove_identifiers(evidence: &Evidence<'_>, fields: &mut Vec<usize>) -> Option<String> {
    let &Evidence {
        dialect,
        table,
        declared,
        sample,
        ..
    } = evidence;
    let time = find_time_column(dialect, table, &[]);
    let numbers_rows = |&index: &usize| {
        let column = &table.columns[index];
        if column.typing != Typing::Detected
            || column.num_strings > 0
            || !column.is_integer
            || time == Some(index)
        {
            return false;
        }
        let is_index = declared.column(index).is_index;
        let has_index_name =
            dialect
                .names
                .as_ref()
                .is_some_and(|names| match names[index].as_str() {
                    "" => is_index || index == 0,
                    name => name.starts_with("Unnamed: 0") || name.starts_with("__index_level_"),
                });
        has_index_name
            || is_identifier(dialect, table, index)
            || (is_index || sample.expects_repeats(column)) && sample.is_distinct(index)
    };
    let (removed, kept): (Vec<usize>, Vec<usize>) = fields.iter().copied().partition(numbers_rows);
    let first = *removed.first().filter(|_| !kept.is_empty())?;
    *fields = kept;
    Some(format!(
        "left out the identifiers in {}; to undo this, set {}",
        dialect.column_names(removed.into_iter()),
        dialect.type_setting(first, "number")
    ))
}

/// Removes free text, identifiers and copies of the labels, and returns a warning that names them.
fn remove_unusable(
    evidence: &Evidence<'_>,
    labels: &[usize],
    fields: &mut Vec<usize>,
) -> Option<String> {
    let &Evidence {
        dialect,
        table,
        options,
        ..
    } = evidence;
    let unsuitable = unsuitable(dialect, table, fields, labels);
    let is_unusable = |index: &mut usize| {
        unsuitable.binary_search(index).is_ok() || is_identifier(dialect, table, *index)
    };
    let removed: Vec<usize> = fields.extract_if(.., is_unusable).collect();
    let advice = removed.iter().find_map(|&index| {
        let column = &table.columns[index];
        if column.needs_declaration() {
            Some(category_advice(dialect, column, index, options.version))
        } else {
            let name = dialect.column_name(index);
            let is_usable = unsuitable.binary_search(&index).is_err();
            is_usable.then(|| format!("to use {name}, list all features in data.columns"))
        }
    });
    let names = dialect.column_names(removed.into_iter());
    (!names.is_empty()).then(|| {
        format!(
            "left out {names} as free text, identifiers or copies of the label{}",
            advice.map_or_else(String::new, |advice| format!("; {advice}"))
        )
    })
}

/// Whether a column is named like `CustomerID`, and its integers could all be distinct.
fn is_identifier(dialect: &Dialect, table: &Table, index: usize) -> bool {
    let column = &table.columns[index];
    let name = dialect.names.as_ref().map_or("", |names| &names[index]);
    let last_word = name.rsplit(['_', ' ', '-', '.']).next().unwrap_or_default();
    let stem = name.strip_suffix("ID").or_else(|| name.strip_suffix("Id"));
    let is_named = last_word.eq_ignore_ascii_case("id")
        || stem.is_some_and(|stem| stem.ends_with(char::is_lowercase));
    is_named
        && column.typing != Typing::Number
        && column.num_strings == 0
        && column.is_integer
        && column.max - column.min + 1.0 >= table.num_rows as f64
}

/// Returns the feature columns that are unusable. A numeric column with only a few strings is not
/// included, because those strings are typos for the user to fix.
pub(super) fn unsuitable(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
    labels: &[usize],
) -> Vec<usize> {
    let fill_options = Options {
        missing: Some(MissingValues::Mean),
        ..Options::default()
    };
    let is_unsuitable = |index: &usize| {
        let column = &table.columns[*index];
        let is_mixed = column.num_numbers > 0 && column.num_strings > 1 + column.num_numbers / 20;
        feature_problem(dialect, table, *index, labels, &fill_options)
            .is_some_and(|(line, _)| line == 0 || is_mixed)
    };
    features.iter().copied().filter(is_unsuitable).collect()
}

/// Returns the maximum value if the features look like pixels: all values fit in a byte, and at
/// least half of the features come close to the maximum.
pub(super) fn max_pixel_value(table: &Table, features: &[usize]) -> Option<u8> {
    let columns = || features.iter().map(|index| &table.columns[*index]);
    let max = columns().map(|column| column.max).fold(0.0, f64::max);
    let are_non_negative_integers = columns().all(|column| {
        column.num_numbers == table.num_rows && column.is_integer && column.min >= 0.0
    });
    let have_similar_range =
        2 * columns().filter(|column| column.max >= 0.9 * max).count() >= features.len();
    (are_non_negative_integers && have_similar_range && (15.0..=255.0).contains(&max))
        .then_some(max as u8)
}

/// Removes the empty and constant columns and the row index, and adds a note for each.
fn remove_uninformative(
    dialect: &Dialect,
    table: &Table,
    options: &Options<'_>,
    fields: &mut Vec<usize>,
    notes: &mut Vec<String>,
) {
    // Skip empty columns, such as the one created by a trailing separator on each row.
    let empty: Vec<usize> = fields
        .iter()
        .copied()
        .filter(|index| table.columns[*index].is_empty())
        .collect();
    if options.num_features != Some(fields.len()) && empty.len() < fields.len() {
        fields.retain(|index| empty.binary_search(index).is_err());
        let named_columns = empty.iter().filter(|index| {
            dialect
                .names
                .as_ref()
                .is_some_and(|names| !names[**index].is_empty())
        });
        notes.extend(
            named_columns.map(|index| format!("ignoring {} (empty)", dialect.column_name(*index))),
        );
        let constant: Vec<usize> = fields
            .iter()
            .copied()
            .filter(|index| {
                table.columns[*index].is_constant_text() && table.columns[*index].num_missing == 0
            })
            .collect();
        if constant.len() < fields.len() {
            fields.retain(|index| constant.binary_search(index).is_err());
            notes.extend(
                constant
                    .iter()
                    .map(|index| format!("ignoring {} (constant)", dialect.column_name(*index))),
            );
        }
    }
    if let [first, _, ..] = fields[..]
        && is_index(dialect, table, first)
        && options.num_features != Some(fields.len())
    {
        fields.remove(0);
        let kind = if table.columns[first].is_row_counter {
            "numbers"
        } else {
            "names"
        };
        notes.push(format!(
            "ignoring {} (row {kind})",
            dialect.column_name(first)
        ));
    }
}

/// Returns the distinct strings of each one-hot feature, keyed by column index.
pub(super) fn categories_by_column(
    table: &Table,
    features: &[usize],
) -> BTreeMap<usize, Vec<String>> {
    let categorical = features.iter().filter(|index| {
        let column = &table.columns[**index];
        column.num_strings > 0 && !column.holds_ids()
    });
    let sorted_categories = |column: &ColumnProfile| {
        column
            .values_in_order()
            .iter()
            .map(|(text, _)| (*text).to_owned())
            .collect()
    };
    categorical
        .map(|index| (*index, sorted_categories(&table.columns[*index])))
        .collect()
}

/// Compresses ascending indices into inclusive ranges.
pub(super) fn to_ranges(fields: &[usize]) -> Vec<(usize, usize)> {
    let groups = fields.chunk_by(|a, b| a + 1 == *b);
    groups
        .filter_map(|group| Some((*group.first()?, *group.last()?)))
        .collect()
}
