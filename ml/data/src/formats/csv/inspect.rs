//! Table inspection: detects the dialect, label and features, and builds the [`ParseSettings`] with
//! which every training process reads the file.

mod columns;
pub(super) mod dialect;
mod guess;
mod header;
mod label;
mod problems;
pub(super) mod unsupported;
mod warnings;

use std::collections::BTreeMap;
use std::path::Path;

use encoding_rs::Encoding;

use self::columns::{ColumnProfile, MAX_CLASSES, Table};
use self::dialect::{Dialect, MAX_COLUMNS};
use self::label::{Candidates, Classes};
use self::problems::{feature_count_problem, feature_problem, label_problem, width_problem};
use super::cell::parse_any_number;
use super::options::{MissingValues, Options, ParserVersion};
use super::records::MAX_FIELDS;
use super::settings::{MAX_SETTINGS_BYTES, ParseSettings, Separator};
use super::write::count_classes;
use crate::conversion::Conversion;
use crate::encoding::detect_encoding;
use crate::error::DataError;
use crate::findings::{Column, Inspection, Role};
use crate::head::FileHead;
use crate::humanize::{format_count, format_integer, format_rounded, notes_suffix, printable};

/// Whether a file could be a table.
pub(super) fn could_be_table(path: &Path, encoding: Option<&'static Encoding>) -> bool {
    let Some(encoding) = encoding else {
        return false;
    };
    // A file with an invalid row still counts as a table.
    !matches!(
        dialect::detect(path, encoding, MAX_COLUMNS),
        Err(DataError::Unsuitable { .. })
    )
}

/// Inspects a table.
pub(super) fn inspect(head: &FileHead<'_>, options: &Options<'_>) -> Result<Inspection, DataError> {
    let path = head.path;
    if let Some(problem) = unsupported::describe_file_type(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let encoding = detect_encoding(path)?;
    let is_v2 = options.version >= ParserVersion::V2;
    let max_columns = if is_v2 { MAX_COLUMNS } else { MAX_FIELDS };
    let mut dialect = dialect::detect(path, encoding, max_columns)?;
    if is_v2 {
        dialect.accept_likely_header();
    }
    let mut settings = ParseSettings {
        encoding: (encoding != encoding_rs::UTF_8).then(|| encoding.name().to_lowercase()),
        separator: dialect.separator,
        first_line: if dialect.first_line > 1 {
            dialect.first_line
        } else {
            0
        },
        standardize: options.standardize,
        ..ParseSettings::default()
    };
    let candidates = Candidates::new(path, &dialect, options)?;
    let width_problem = |num_fields: usize| width_problem(&dialect, options, num_fields);
    let profile = |tracks_numbers: &dyn Fn(usize) -> bool| {
        let version = options.version;
        columns::profile(
            path,
            &dialect,
            &settings,
            version,
            tracks_numbers,
            width_problem,
        )
    };
    let mut table = profile(&|index| candidates.contains(index))?;
    let mixed_columns = table.mixed_columns();
    if !mixed_columns.is_empty() {
        // Profile again to collect the distinct numbers of the mixed columns. The first pass does
        // not collect them for most columns, because a large file may have millions.
        table = profile(&|index| candidates.contains(index) || mixed_columns.contains(&index))?;
    }
    let label = match label::should_guess_from_contents(options) {
        true => guess::choose(path, &dialect, &table, &candidates)?,
        false => label::choose(path, &table, &candidates, options)?,
    };
    let mut classes = label::extract_classes(path, &table.columns[label], options)?;
    let mut ignored_notes = Vec::new();
    let features = select_features(path, &dialect, &table, label, options, &mut ignored_notes)?;
    if table.num_empty_rows > 0 {
        ignored_notes.push(format!(
            "ignoring {}",
            format_count(table.num_empty_rows, "empty row")
        ));
    }
    let used_columns: Vec<usize> = [label]
        .into_iter()
        .chain(features.iter().copied())
        .collect();
    let decimal_separators = table.decimal_separators(used_columns.iter().copied());
    settings.decimal_comma = decimal_separators.uses_comma(path)?;
    let notes = [
        dialect_notes(&dialect, head.compression, &settings),
        ignored_notes,
    ]
    .concat();
    let mut problem = label_problem(&table.columns[label], options).or_else(|| {
        let mut problems = features
            .iter()
            .map(|&index| feature_problem(&dialect, &table, index, label, options));
        problems.find_map(|problem| problem)
    });
    let has_missing = used_columns
        .iter()
        .any(|index| table.columns[*index].num_missing > 0);
    settings.missing = options.missing.filter(|_| has_missing);
    settings.categories = categories_by_column(&table, &features);
    if is_v2 && options.standardize {
        let columns = features
            .iter()
            .map(|index| (*index, &table.columns[*index]));
        let imprecise = columns.filter(|(_, column)| column.loses_precision());
        settings.offsets = imprecise
            .map(|(index, column)| (index, column.min))
            .collect();
    }
    let num_one_hot: usize = settings.categories.values().map(Vec::len).sum();
    let num_features = features.len() - settings.categories.len() + num_one_hot;
    if let Some(expected) = options.num_features
        && expected != num_features
    {
        problem.get_or_insert((
            0,
            feature_count_problem(&dialect, &features, num_features, expected),
        ));
    }
    if features.len() + 1 < dialect.width || !settings.categories.is_empty() {
        settings.width = Some(dialect.width);
        settings.features = to_ranges(&features);
    }
    settings.label = (label + 1 != dialect.width).then_some(label);
    settings.classes.clone_from(&classes.names);
    let columns: Vec<Column> = (0..dialect.width)
        .map(|index| describe_column(&dialect, &table, index, label, &features, &settings))
        .collect();
    let parse_settings = crate::settings::serialize(&settings);
    if parse_settings.len() > MAX_SETTINGS_BYTES {
        let message = "the class names and text values are too many or too long to store in the job; list \
             fewer columns in data.columns, or shorten the values";
        problem.get_or_insert((0, message.to_owned()));
    }
    let mut num_samples = table.num_rows;
    if settings.missing == Some(MissingValues::Drop) && problem.is_none() {
        num_samples = recount_classes(path, &settings, num_features, &mut classes)?;
        if num_samples == 0 {
            let message = "every row has a missing value; set data.missing = \"mean\", or exclude \
                 the incomplete columns with data.columns";
            problem = Some((0, message.to_owned()));
        }
    }
    let num_dropped = table.num_rows - num_samples;
    let warnings = warnings::dropped_rows(&dialect, &table, &used_columns, num_dropped)
        .into_iter()
        .chain(warnings::label(&dialect, &table, label, &classes, options))
        .chain(warnings::names(&dialect, &table, label, &settings))
        .chain(decimal_separators.thousands_warning(settings.separator))
        .chain(warnings::precision_loss(
            &dialect, &table, &features, &settings,
        ))
        .chain(warnings::scales(&dialect, &table, &features, options))
        .collect();
    Ok(Inspection {
        parse_settings,
        num_features,
        num_classes: classes.count,
        summary: format_summary(&dialect, num_samples, label, num_features, &classes, &notes),
        warnings,
        label_guess: guess::describe_guess(&dialect, &table, label, options),
        num_dropped,
        count: num_samples,
        columns,
        classes: classes.counts,
        unsuitable_columns: unsuitable_columns(&dialect, &table, &features, label),
        max_pixel_value: max_pixel_value(&table, &features),
        unusable_reason: problem,
    })
}

/// Removes the dropped rows from the class counts, and returns the number of remaining rows.
fn recount_classes(
    path: &Path,
    settings: &ParseSettings,
    num_features: usize,
    classes: &mut Classes,
) -> Result<u64, DataError> {
    let conversion = Conversion {
        objective: crate::Objective::Classification,
        source: path,
        parse_settings: "",
        num_features,
        num_classes: classes.count,
        // This pass only counts rows. The maximum divisor keeps large values from overflowing.
        scale: f64::MAX,
        holdout: 0.0,
    };
    let counts = count_classes(&conversion, settings)?;
    for (position, (name, rows)) in classes.counts.iter_mut().enumerate() {
        // Without class names, the label value is the class index.
        let index = parse_any_number(name).filter(|_| classes.names.is_empty());
        *rows = counts[index.map_or(position, |index| index as usize)];
    }
    Ok(counts.iter().sum())
}

/// Returns the feature columns that are unusable. A numeric column with only a few strings is not
/// included, because those strings are typos for the user to fix.
fn unsuitable_columns(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
    label: usize,
) -> Vec<usize> {
    let fill_options = Options {
        missing: Some(MissingValues::Mean),
        ..Options::default()
    };
    let is_unsuitable = |index: &usize| {
        let column = &table.columns[*index];
        let is_mixed = column.num_numbers > 0 && column.num_strings > 1 + column.num_numbers / 20;
        feature_problem(dialect, table, *index, label, &fill_options)
            .is_some_and(|(line, _)| line == 0 || is_mixed)
    };
    features.iter().copied().filter(is_unsuitable).collect()
}

/// Returns the maximum value if the features look like pixels: all values fit in a byte, and at
/// least half of the features come close to the maximum.
fn max_pixel_value(table: &Table, features: &[usize]) -> Option<u8> {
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

/// Returns the indices of the feature columns in ascending order.
fn select_features(
    path: &Path,
    dialect: &Dialect,
    table: &Table,
    label: usize,
    options: &Options<'_>,
    notes: &mut Vec<String>,
) -> Result<Vec<usize>, DataError> {
    if !options.columns.is_empty() {
        let names = dialect.names.as_deref();
        let find = |name: &String| label::find_column(names, dialect.width, "data.columns", name);
        let mut fields = options
            .columns
            .iter()
            .map(find)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|problem| DataError::unsuitable(path, problem))?;
        fields.sort_unstable();
        fields.dedup();
        if fields.contains(&label) {
            let problem = format!(
                "data.columns includes {}, which is the label; remove it, or choose another \
                 label with data.label",
                dialect.column_name(label)
            );
            return Err(DataError::label(path, problem));
        }
        return Ok(fields);
    }
    let mut fields: Vec<usize> = (0..dialect.width).filter(|index| *index != label).collect();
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
    if fields.is_empty() {
        let problem = "no feature columns remain; expected at least one in addition to the label";
        return Err(DataError::unsuitable(path, problem));
    }
    Ok(fields)
}

/// Whether a column is a row index: the first column, containing row names or row numbers.
fn is_index(dialect: &Dialect, table: &Table, index: usize) -> bool {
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
        && (table.num_rows > 2 && column.is_row_counter
            || is_unnamed
                && (column.num_strings == table.num_rows && are_distinct
                    || is_only_unnamed && holds_numbers)
            || is_id && table.num_rows > 20 && holds_numbers && are_distinct)
}

/// Returns the distinct strings of each categorical feature, keyed by column index.
fn categories_by_column(table: &Table, features: &[usize]) -> BTreeMap<usize, Vec<String>> {
    let categorical = features
        .iter()
        .filter(|index| table.columns[**index].num_strings > 0);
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
fn to_ranges(fields: &[usize]) -> Vec<(usize, usize)> {
    let groups = fields.chunk_by(|a, b| a + 1 == *b);
    groups
        .filter_map(|group| Some((*group.first()?, *group.last()?)))
        .collect()
}

/// Returns notes on the file's dialect for the summary.
fn dialect_notes(
    dialect: &Dialect,
    compression: Option<&str>,
    settings: &ParseSettings,
) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(compression.map(str::to_owned));
    notes.extend(
        settings
            .encoding
            .as_ref()
            .map(|encoding| encoding.to_uppercase()),
    );
    if dialect.separator == Separator::JsonLines {
        notes.push("JSON Lines".to_owned());
        return notes;
    }
    if dialect.names.is_some() {
        notes.push("a header".to_owned());
    }
    if dialect.has_title {
        notes.push(format!("rows from line {}", dialect.first_line));
    }
    if dialect.separator != Separator::Comma {
        notes.push(format!("separated by {}", dialect.separator.display_name()));
    }
    if settings.decimal_comma {
        notes.push("decimal commas".to_owned());
    }
    notes
}

fn format_summary(
    dialect: &Dialect,
    num_samples: u64,
    label: usize,
    num_features: usize,
    classes: &Classes,
    notes: &[String],
) -> String {
    const MAX_LISTED: usize = 6;
    let listed = classes.counts.iter().take(MAX_LISTED);
    let mut listed: Vec<String> = listed
        .map(|(name, rows)| format!("{}: {}", printable(name), format_integer(*rows)))
        .collect();
    if classes.counts.len() > MAX_LISTED {
        listed.push("...".to_owned());
    }
    format!(
        "{}, {}, {} in {} ({}){}",
        format_count(num_samples, "row"),
        format_count(num_features as u64, "feature"),
        format_count(u64::from(classes.count), "class"),
        dialect.column_name(label),
        listed.join(", "),
        notes_suffix(notes)
    )
}

fn describe_column(
    dialect: &Dialect,
    table: &Table,
    index: usize,
    label: usize,
    features: &[usize],
    settings: &ParseSettings,
) -> Column {
    let column = &table.columns[index];
    let role = if index == label {
        Role::Label
    } else if features.binary_search(&index).is_err() {
        Role::Unused
    } else if settings.categories.contains_key(&index) {
        Role::Text
    } else {
        Role::Number
    };
    let values = if column.is_empty() {
        String::new()
    } else if column.num_strings == 0 {
        format!(
            "{} to {}",
            format_rounded(column.min),
            format_rounded(column.max)
        )
    } else {
        const MAX_LISTED: usize = 4;
        let categories = column.values_in_order();
        let listed: Vec<String> = categories
            .iter()
            .take(MAX_LISTED)
            .map(|(text, _)| printable(text))
            .collect();
        let ellipsis = if categories.len() > MAX_LISTED {
            format!(", ... ({} values)", categories.len())
        } else {
            String::new()
        };
        format!("{}{ellipsis}", listed.join(", "))
    };
    let names = dialect
        .names
        .as_ref()
        .map(|names| names[index].clone())
        .filter(|name| !name.is_empty());
    Column {
        name: names.unwrap_or_else(|| (index + 1).to_string()),
        role,
        missing: column.num_missing,
        values,
    }
}
