//! Table inspection: detects the dialect, label and features, and builds the [`Reading`] (parse
//! settings) that every rank uses.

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
use super::reading::{MAX_READING, Reading, Separator};
use crate::encoding::encoding_of;
use crate::error::{DataError, quoted};
use crate::findings::{Column, Found, Role};
use crate::head::Head;
use crate::humanize::{counted, grouped, printable, rounded, suffix};

/// Features whose maximum values differ by more than this factor train at very different rates.
const MAX_RATIO: f64 = 1000.0;

/// Whether a file could be a table.
pub(super) fn fits(path: &Path, encoding: Option<&'static Encoding>) -> bool {
    let Some(encoding) = encoding else {
        return false;
    };
    // A file with an invalid row still counts as a table.
    !matches!(
        dialect::find(path, encoding),
        Err(DataError::Unsuitable { .. })
    )
}

/// Inspects a table.
pub(super) fn find(head: &Head<'_>, options: &Options<'_>) -> Result<Found, DataError> {
    let path = head.path;
    if let Some(problem) = unsupported::type_of(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let encoding = encoding_of(path)?;
    let dialect = dialect::find(path, encoding)?;
    let mut reading = Reading {
        encoding: (encoding != encoding_rs::UTF_8).then(|| encoding.name().to_lowercase()),
        separator: dialect.separator,
        first_line: if dialect.first_line > 1 {
            dialect.first_line
        } else {
            0
        },
        standardize: options.standardize,
        ..Reading::default()
    };
    let candidates = Candidates::of(path, &dialect, options)?;
    let width_problem = |found: usize| width_problem(&dialect, options, found);
    let table = columns::read(
        path,
        &dialect,
        &reading,
        |at| candidates.include(at),
        width_problem,
    )?;
    let mut table = table;
    let mixed = table.mixed_columns();
    if !mixed.is_empty() {
        // The first pass skips the distinct numbers of most columns, as a large file has millions.
        let is_kept = |at: usize| candidates.include(at) || mixed.contains(&at);
        table = columns::read(path, &dialect, &reading, is_kept, width_problem)?;
    }
    let label = label::choose(path, &table, &candidates, options)?;
    let classes = label::classes(path, &table.columns[label], options)?;
    let mut left_out = Vec::new();
    let features = features(path, &dialect, &table, label, options, &mut left_out)?;
    let used = features.iter().copied().chain([label]);
    reading.decimal_comma = table.has_decimal_commas(path, used)?;
    let notes = [
        dialect_notes(&dialect, head.compression, &reading),
        left_out,
    ]
    .concat();
    let mut problem = label_problem(&table.columns[label], options).or_else(|| {
        let mut problems = features
            .iter()
            .map(|&at| feature_problem(&dialect, &table, at, label, options));
        problems.find_map(|problem| problem)
    });
    let is_used = |at: usize| at == label || features.binary_search(&at).is_ok();
    let has_missing = (0..dialect.width).any(|at| is_used(at) && table.columns[at].missing > 0);
    reading.missing = options.missing.filter(|_| has_missing);
    reading.texts = texts(&table, &features);
    let num_one_hot: usize = reading.texts.values().map(Vec::len).sum();
    let num_features = features.len() - reading.texts.len() + num_one_hot;
    if let Some(expected) = options.num_features
        && expected != num_features
    {
        problem.get_or_insert((
            0,
            feature_count_problem(&dialect, &features, num_features, expected),
        ));
    }
    if features.len() + 1 < dialect.width || !reading.texts.is_empty() {
        reading.width = Some(dialect.width);
        reading.features = runs(&features);
    }
    reading.label = (label + 1 != dialect.width).then_some(label);
    reading.classes.clone_from(&classes.names);
    let columns: Vec<Column> = (0..dialect.width)
        .map(|at| describe(&dialect, &table, at, label, &features, &reading))
        .collect();
    let reading = crate::reading::to_text(&reading);
    if reading.len() > MAX_READING {
        let what = "the class names and text values are too many or too long to store in the job; list \
             fewer columns in data.columns, or shorten the values";
        problem.get_or_insert((0, what.to_owned()));
    }
    let mut warnings = warnings(&dialect, &table, &features, options);
    warnings.extend(label::alternative(&table, &candidates, label, options));
    Ok(Found {
        reading,
        num_features,
        num_classes: classes.number,
        summary: summary(&dialect, &table, label, num_features, &classes, &notes),
        warnings,
        number: table.rows,
        columns,
        classes: classes.counts,
        unfit: unsuitable_columns(&dialect, &table, &features, label),
        brightest: brightest(&table, &features),
        fault: problem,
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
    let filled = Options {
        missing: Some(Fill::Mean),
        ..Options::default()
    };
    let is_unsuitable = |at: &usize| {
        let column = &table.columns[*at];
        let is_mixed = column.numbers > 0 && column.texts > 1 + column.numbers / 20;
        feature_problem(dialect, table, *at, label, &filled)
            .is_some_and(|(line, _)| line == 0 || is_mixed)
    };
    features.iter().copied().filter(is_unsuitable).collect()
}

/// Returns the maximum value if the features look like pixels: all are bytes, and at least half of
/// them come close to the maximum.
fn brightest(table: &Table, features: &[usize]) -> Option<u8> {
    let columns = || features.iter().map(|at| &table.columns[*at]);
    let highest = columns().map(|one| one.highest).fold(0.0, f64::max);
    let are_counts =
        columns().all(|one| one.numbers == table.rows && one.is_integer && one.lowest >= 0.0);
    let are_alike =
        2 * columns().filter(|one| one.highest >= 0.9 * highest).count() >= features.len();
    (are_counts && are_alike && (15.0..=255.0).contains(&highest)).then_some(highest as u8)
}

/// Returns a column's name for use in messages.
fn name_of(dialect: &Dialect, at: usize) -> String {
    let name = dialect
        .names
        .as_ref()
        .map(|names| names[at].as_str())
        .filter(|name| !name.is_empty());
    name.map_or_else(|| format!("column {}", at + 1), quoted)
}

/// Returns the indices of the feature columns in ascending order.
fn features(
    path: &Path,
    dialect: &Dialect,
    table: &Table,
    label: usize,
    options: &Options<'_>,
    notes: &mut Vec<String>,
) -> Result<Vec<usize>, DataError> {
    if !options.columns.is_empty() {
        let names = dialect.names.as_deref();
        let find = |name: &String| label::column(names, dialect.width, "data.columns", name);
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
                name_of(dialect, label)
            );
            return Err(DataError::label(path, problem));
        }
        return Ok(fields);
    }
    let mut fields: Vec<usize> = (0..dialect.width).filter(|at| *at != label).collect();
    // Skip empty columns, such as the one created by a trailing separator on each row.
    let empty: Vec<usize> = fields
        .iter()
        .copied()
        .filter(|at| table.columns[*at].is_empty())
        .collect();
    if options.num_features != Some(fields.len()) && empty.len() < fields.len() {
        fields.retain(|at| empty.binary_search(at).is_err());
        let named = empty.iter().filter(|at| {
            dialect
                .names
                .as_ref()
                .is_some_and(|names| !names[**at].is_empty())
        });
        notes.extend(named.map(|at| format!("ignoring {} (empty)", name_of(dialect, *at))));
        let constant: Vec<usize> = fields
            .iter()
            .copied()
            .filter(|at| table.columns[*at].is_constant_text() && table.columns[*at].missing == 0)
            .collect();
        if constant.len() < fields.len() {
            fields.retain(|at| constant.binary_search(at).is_err());
            notes.extend(
                constant
                    .iter()
                    .map(|at| format!("ignoring {} (constant)", name_of(dialect, *at))),
            );
        }
    }
    if let [first, _, ..] = fields[..]
        && is_index(dialect, table, first)
        && options.num_features != Some(fields.len())
    {
        fields.remove(0);
        let kind = if table.columns[first].counts_rows {
            "numbers"
        } else {
            "names"
        };
        notes.push(format!("ignoring {} (row {kind})", name_of(dialect, first)));
    }
    if fields.is_empty() {
        let problem = "no feature columns remain; expected at least one in addition to the label";
        return Err(DataError::unsuitable(path, problem));
    }
    Ok(fields)
}

/// Whether a column is a row index: the first column, containing row names or row numbers.
fn is_index(dialect: &Dialect, table: &Table, at: usize) -> bool {
    let column = &table.columns[at];
    let names = dialect.names.as_deref().unwrap_or_default();
    // pandas writes its index without a name, and calls it "Unnamed: 0" when reading it back.
    let is_unnamed = names
        .get(at)
        .is_some_and(|name| name.is_empty() || name == "Unnamed: 0");
    let is_alone = !names.iter().skip(at + 1).any(String::is_empty);
    let differ = column.values.len() as u64 == table.rows.min(MAX_CLASSES as u64 + 1);
    // The numbers need not be in order, as rows may have been shuffled.
    let holds_numbers = column.numbers == table.rows && column.is_integer;
    let is_id = names
        .get(at)
        .is_some_and(|name| name.eq_ignore_ascii_case("id"));
    at == 0
        && (table.rows > 2 && column.counts_rows
            || is_unnamed && (column.texts == table.rows && differ || is_alone && holds_numbers)
            || is_id && table.rows > 20 && holds_numbers && differ)
}

/// Returns the distinct strings of each categorical feature, keyed by column index.
fn texts(table: &Table, features: &[usize]) -> BTreeMap<usize, Vec<String>> {
    let with_texts = features.iter().filter(|at| table.columns[**at].texts > 0);
    let texts = |column: &Profile| {
        column
            .in_order()
            .iter()
            .map(|(text, _)| (*text).to_owned())
            .collect()
    };
    with_texts
        .map(|at| (*at, texts(&table.columns[*at])))
        .collect()
}

/// Compresses ascending indices into inclusive ranges.
fn runs(fields: &[usize]) -> Vec<(usize, usize)> {
    let runs = fields.chunk_by(|a, b| a + 1 == *b);
    runs.filter_map(|run| Some((*run.first()?, *run.last()?)))
        .collect()
}

/// Returns notes on the file's dialect for the summary.
fn dialect_notes(dialect: &Dialect, compression: Option<&str>, reading: &Reading) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(compression.map(str::to_owned));
    notes.extend(
        reading
            .encoding
            .as_ref()
            .map(|encoding| encoding.to_uppercase()),
    );
    if dialect.separator == Separator::Objects {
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
    if reading.decimal_comma {
        notes.push("decimal commas".to_owned());
    }
    notes
}

fn summary(
    dialect: &Dialect,
    table: &Table,
    label: usize,
    num_features: usize,
    classes: &Classes,
    notes: &[String],
) -> String {
    const MAX: usize = 6;
    let shown = classes.counts.iter().take(MAX);
    let mut shown: Vec<String> = shown
        .map(|(name, rows)| format!("{}: {}", printable(name), grouped(*rows)))
        .collect();
    if classes.counts.len() > MAX {
        shown.push("...".to_owned());
    }
    format!(
        "{}, {}, {} in {} ({}){}",
        counted(table.rows, "row"),
        counted(num_features as u64, "feature"),
        counted(u64::from(classes.number), "class"),
        name_of(dialect, label),
        shown.join(", "),
        suffix(notes)
    )
}

fn warnings(
    dialect: &Dialect,
    table: &Table,
    features: &[usize],
    options: &Options<'_>,
) -> Vec<String> {
    let size = |at: &usize| {
        let column = &table.columns[*at];
        let largest = column.highest.abs().max(column.lowest.abs());
        (column.numbers > 0 && column.texts == 0 && largest > 0.0).then_some((largest, *at))
    };
    let sizes: Vec<(f64, usize)> = features.iter().filter_map(size).collect();
    let by_size = |a: &&(f64, usize), b: &&(f64, usize)| a.0.total_cmp(&b.0);
    let (smallest, largest) = (sizes.iter().min_by(by_size), sizes.iter().max_by(by_size));
    match (smallest, largest) {
        (Some((small, first)), Some((large, second)))
            if large / small > MAX_RATIO && !options.standardize =>
        {
            vec![format!(
                "{} reaches {} but {} only {}, so the larger feature will dominate; set \
                 data.standardize = true to weight all features equally",
                name_of(dialect, *second),
                rounded(*large),
                name_of(dialect, *first),
                rounded(*small)
            )]
        }
        _ => Vec::new(),
    }
}

fn describe(
    dialect: &Dialect,
    table: &Table,
    at: usize,
    label: usize,
    features: &[usize],
    reading: &Reading,
) -> Column {
    let column = &table.columns[at];
    let role = if at == label {
        Role::Label
    } else if features.binary_search(&at).is_err() {
        Role::Unused
    } else if reading.texts.contains_key(&at) {
        Role::Text
    } else {
        Role::Number
    };
    let values = if column.is_empty() {
        String::new()
    } else if column.texts == 0 {
        format!("{} to {}", rounded(column.lowest), rounded(column.highest))
    } else {
        const MAX: usize = 4;
        let texts = column.in_order();
        let shown: Vec<String> = texts
            .iter()
            .take(MAX)
            .map(|(text, _)| printable(text))
            .collect();
        let rest = if texts.len() > MAX {
            format!(", ... ({} values)", texts.len())
        } else {
            String::new()
        };
        format!("{}{rest}", shown.join(", "))
    };
    let names = dialect
        .names
        .as_ref()
        .map(|names| names[at].clone())
        .filter(|name| !name.is_empty());
    Column {
        name: names.unwrap_or_else(|| (at + 1).to_string()),
        role,
        missing: column.missing,
        values,
    }
}
