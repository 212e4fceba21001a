//! Table inspection: detects the dialect, label and features, and builds the [`ParseSettings`]
//! that every rank uses.

mod columns;
pub(super) mod dialect;
mod label;
mod problems;
pub(super) mod unsupported;

use std::collections::BTreeMap;
use std::path::Path;

use encoding_rs::Encoding;

use self::columns::{MAX_CLASSES, Profile, Table};
use self::dialect::Dialect;
use self::label::{Candidates, Classes};
use self::problems::{feature_count_problem, feature_problem, label_problem, width_problem};
use super::options::{Fill, Options};
use super::settings::{MAX_SETTINGS_BYTES, ParseSettings, Separator};
use crate::encoding::detect_encoding;
use crate::error::{DataError, quoted};
use crate::findings::{Column, Inspection, Role};
use crate::head::Head;
use crate::humanize::{counted, format_rounded, grouped, notes_suffix, printable};

/// Features whose maximum values differ by more than this factor train at very different rates.
const MAX_SCALE_RATIO: f64 = 1000.0;

/// Whether a file could be a table.
pub(super) fn could_be_table(path: &Path, encoding: Option<&'static Encoding>) -> bool {
    let Some(encoding) = encoding else {
        return false;
    };
    // A file with an invalid row still counts as a table.
    !matches!(
        dialect::detect(path, encoding),
        Err(DataError::Unsuitable { .. })
    )
}

/// Inspects a table.
pub(super) fn inspect(head: &Head<'_>, options: &Options<'_>) -> Result<Inspection, DataError> {
    let path = head.path;
    if let Some(problem) = unsupported::describe_file_type(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let encoding = detect_encoding(path)?;
    let dialect = dialect::detect(path, encoding)?;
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
    let table = columns::profile(
        path,
        &dialect,
        &settings,
        |index| candidates.contains(index),
        width_problem,
    )?;
    let mut table = table;
    let mixed_columns = table.mixed_columns();
    if !mixed_columns.is_empty() {
        // Profile again to collect the distinct numbers of the mixed columns. The first pass skips
        // them for most columns, because a large file has millions.
        let tracks_numbers =
            |index: usize| candidates.contains(index) || mixed_columns.contains(&index);
        table = columns::profile(path, &dialect, &settings, tracks_numbers, width_problem)?;
    }
    let label = label::choose(path, &table, &candidates, options)?;
    let classes = label::extract_classes(path, &table.columns[label], options)?;
    let mut ignored_notes = Vec::new();
    let features = select_features(path, &dialect, &table, label, options, &mut ignored_notes)?;
    let used_columns = features.iter().copied().chain([label]);
    settings.decimal_comma = table.has_decimal_commas(path, used_columns)?;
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
    let is_used = |index: usize| index == label || features.binary_search(&index).is_ok();
    let has_missing =
        (0..dialect.width).any(|index| is_used(index) && table.columns[index].num_missing > 0);
    settings.missing = options.missing.filter(|_| has_missing);
    settings.texts = categories_by_column(&table, &features);
    let num_one_hot: usize = settings.texts.values().map(Vec::len).sum();
    let num_features = features.len() - settings.texts.len() + num_one_hot;
    if let Some(expected) = options.num_features
        && expected != num_features
    {
        problem.get_or_insert((
            0,
            feature_count_problem(&dialect, &features, num_features, expected),
        ));
    }
    if features.len() + 1 < dialect.width || !settings.texts.is_empty() {
        settings.width = Some(dialect.width);
        settings.features = to_ranges(&features);
    }
    settings.label = (label + 1 != dialect.width).then_some(label);
    settings.classes.clone_from(&classes.names);
    let columns: Vec<Column> = (0..dialect.width)
        .map(|index| describe_column(&dialect, &table, index, label, &features, &settings))
        .collect();
    let reading = crate::settings::serialize(&settings);
    if reading.len() > MAX_SETTINGS_BYTES {
        let message = "the class names and text values are too many or too long to store in the job; list \
             fewer columns in data.columns, or shorten the values";
        problem.get_or_insert((0, message.to_owned()));
    }
    let mut warnings = scale_warnings(&dialect, &table, &features, options);
    warnings.extend(label::alternative_warning(
        &table,
        &candidates,
        label,
        options,
    ));
    Ok(Inspection {
        reading,
        num_features,
        num_classes: classes.count,
        summary: format_summary(&dialect, &table, label, num_features, &classes, &notes),
        warnings,
        count: table.rows,
        columns,
        classes: classes.counts,
        unsuitable_columns: unsuitable_columns(&dialect, &table, &features, label),
        max_pixel_value: max_pixel_value(&table, &features),
        unusable_reason: problem,
    })
}

/// Returns the feature columns that are unusable. A numeric column with only a few strings is not
/// included, because those are typos for the user to fix.
fn unsuitable_columns(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
    label: usize,
) -> Vec<usize> {
    let fill_options = Options {
        missing: Some(Fill::Mean),
        ..Options::default()
    };
    let is_unsuitable = |index: &usize| {
        let column = &table.columns[*index];
        let is_mixed = column.num_numbers > 0 && column.num_texts > 1 + column.num_numbers / 20;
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
    let are_counts = columns()
        .all(|column| column.num_numbers == table.rows && column.is_integer && column.min >= 0.0);
    let have_similar_range =
        2 * columns().filter(|column| column.max >= 0.9 * max).count() >= features.len();
    (are_counts && have_similar_range && (15.0..=255.0).contains(&max)).then_some(max as u8)
}

/// Returns a column's name for use in messages.
fn column_name(dialect: &Dialect, index: usize) -> String {
    let name = dialect
        .names
        .as_ref()
        .map(|names| names[index].as_str())
        .filter(|name| !name.is_empty());
    name.map_or_else(|| format!("column {}", index + 1), quoted)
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
                column_name(dialect, label)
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
            named_columns.map(|index| format!("ignoring {} (empty)", column_name(dialect, *index))),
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
                    .map(|index| format!("ignoring {} (constant)", column_name(dialect, *index))),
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
            column_name(dialect, first)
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
    let are_distinct = column.values.len() as u64 == table.rows.min(MAX_CLASSES as u64 + 1);
    // The numbers need not be in order, as rows may have been shuffled.
    let holds_numbers = column.num_numbers == table.rows && column.is_integer;
    let is_id = names
        .get(index)
        .is_some_and(|name| name.eq_ignore_ascii_case("id"));
    index == 0
        && (table.rows > 2 && column.is_row_counter
            || is_unnamed
                && (column.num_texts == table.rows && are_distinct
                    || is_only_unnamed && holds_numbers)
            || is_id && table.rows > 20 && holds_numbers && are_distinct)
}

/// Returns the distinct strings of each categorical feature, keyed by column index.
fn categories_by_column(table: &Table, features: &[usize]) -> BTreeMap<usize, Vec<String>> {
    let categorical = features
        .iter()
        .filter(|index| table.columns[**index].num_texts > 0);
    let sorted_categories = |column: &Profile| {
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
    table: &Table,
    label: usize,
    num_features: usize,
    classes: &Classes,
    notes: &[String],
) -> String {
    const MAX_LISTED: usize = 6;
    let listed = classes.counts.iter().take(MAX_LISTED);
    let mut listed: Vec<String> = listed
        .map(|(name, rows)| format!("{}: {}", printable(name), grouped(*rows)))
        .collect();
    if classes.counts.len() > MAX_LISTED {
        listed.push("...".to_owned());
    }
    format!(
        "{}, {}, {} in {} ({}){}",
        counted(table.rows, "row"),
        counted(num_features as u64, "feature"),
        counted(u64::from(classes.count), "class"),
        column_name(dialect, label),
        listed.join(", "),
        notes_suffix(notes)
    )
}

fn scale_warnings(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
    options: &Options<'_>,
) -> Vec<String> {
    let magnitude = |index: &usize| {
        let column = &table.columns[*index];
        let largest = column.max.abs().max(column.min.abs());
        (column.num_numbers > 0 && column.num_texts == 0 && largest > 0.0)
            .then_some((largest, *index))
    };
    let magnitudes: Vec<(f64, usize)> = features.iter().filter_map(magnitude).collect();
    let by_magnitude = |a: &&(f64, usize), b: &&(f64, usize)| a.0.total_cmp(&b.0);
    let (smallest, largest) = (
        magnitudes.iter().min_by(by_magnitude),
        magnitudes.iter().max_by(by_magnitude),
    );
    match (smallest, largest) {
        (Some((min, min_column)), Some((max, max_column)))
            if max / min > MAX_SCALE_RATIO && !options.standardize =>
        {
            vec![format!(
                "{} reaches {} but {} only {}, so the larger feature will dominate; set \
                 data.standardize = true to weight all features equally",
                column_name(dialect, *max_column),
                format_rounded(*max),
                column_name(dialect, *min_column),
                format_rounded(*min)
            )]
        }
        _ => Vec::new(),
    }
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
    } else if settings.texts.contains_key(&index) {
        Role::Text
    } else {
        Role::Number
    };
    let values = if column.is_empty() {
        String::new()
    } else if column.num_texts == 0 {
        format!(
            "{} to {}",
            format_rounded(column.min),
            format_rounded(column.max)
        )
    } else {
        const MAX_LISTED: usize = 4;
        let texts = column.values_in_order();
        let listed: Vec<String> = texts
            .iter()
            .take(MAX_LISTED)
            .map(|(text, _)| printable(text))
            .collect();
        let ellipsis = if texts.len() > MAX_LISTED {
            format!(", ... ({} values)", texts.len())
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
