//! Inspects a table: finds its dialect, its label and its features, and makes the [`Reading`] by which
//! every rank reads it.

mod columns;
pub(super) mod dialect;
mod faults;
mod label;
pub(super) mod unsupported;

use std::collections::BTreeMap;
use std::path::Path;

use encoding_rs::Encoding;

use self::columns::{MAX_CLASSES, Profile, Table};
use self::dialect::Dialect;
use self::faults::{fault_of_feature, fault_of_features, fault_of_label, fault_of_width};
use self::label::{Candidates, Classes};
use super::options::{Fill, Options};
use super::reading::{MAX_READING, Reading, Separator};
use crate::encoding::encoding_of;
use crate::error::{DataError, quoted};
use crate::findings::{Column, Found, Role};
use crate::head::Head;
use crate::humanize::{counted, grouped, printable, rounded, suffix};

/// Features are learnt at very different speeds where their largest values differ by more than this factor.
const MAX_RATIO: f64 = 1000.0;

/// Whether a text may be a table.
pub(super) fn fits(path: &Path, encoding: Option<&'static Encoding>) -> bool {
    let Some(encoding) = encoding else {
        return false;
    };
    // A table with a fault in a row is one all the same.
    !matches!(dialect::find(path, encoding), Err(DataError::Unfit { .. }))
}

/// Inspects a table.
pub(super) fn find(head: &Head<'_>, options: &Options<'_>) -> Result<Found, DataError> {
    let path = head.path;
    if let Some(fault) = unsupported::type_of(head.bytes) {
        return Err(DataError::unfit(path, fault));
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
    let fault_of_width = |found: usize| fault_of_width(&dialect, options, found);
    let table = columns::read(
        path,
        &dialect,
        &reading,
        |at| candidates.include(at),
        fault_of_width,
    )?;
    let mut table = table;
    let mixed = table.mixed_columns();
    if !mixed.is_empty() {
        // The first pass does not keep the different numbers of most columns, as a large file has millions.
        let is_kept = |at: usize| candidates.include(at) || mixed.contains(&at);
        table = columns::read(path, &dialect, &reading, is_kept, fault_of_width)?;
    }
    let label = label::choose(path, &table, &candidates, options)?;
    let classes = label::classes(path, &table.columns[label], options)?;
    let mut left_out = Vec::new();
    let features = features(path, &dialect, &table, label, options, &mut left_out)?;
    let used = features.iter().copied().chain([label]);
    reading.decimal_comma = table.has_decimal_commas(path, used)?;
    let notes = [notes_of_dialect(&dialect, head.packing, &reading), left_out].concat();
    let mut fault = fault_of_label(&table.columns[label], options).or_else(|| {
        let mut faults = features
            .iter()
            .map(|&at| fault_of_feature(&dialect, &table, at, label, options));
        faults.find_map(|fault| fault)
    });
    let is_used = |at: usize| at == label || features.binary_search(&at).is_ok();
    let has_missing = (0..dialect.width).any(|at| is_used(at) && table.columns[at].missing > 0);
    reading.missing = options.missing.filter(|_| has_missing);
    reading.texts = texts(&table, &features);
    let of_texts: usize = reading.texts.values().map(Vec::len).sum();
    let num_features = features.len() - reading.texts.len() + of_texts;
    if let Some(expected) = options.num_features
        && expected != num_features
    {
        fault.get_or_insert((
            0,
            fault_of_features(&dialect, &features, num_features, expected),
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
        let what = "its classes and texts are too many or too long for a job, which carries them; name fewer columns in \
                    data.columns, or shorten them";
        fault.get_or_insert((0, what.to_owned()));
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
        unfit: unfit(&dialect, &table, &features, label),
        brightest: brightest(&table, &features),
        fault,
    })
}

/// The features that are none. A few texts among numbers are mistakes, and for a person to mend.
fn unfit(dialect: &Dialect, table: &Table, features: &[usize], label: usize) -> Vec<usize> {
    let filled = Options {
        missing: Some(Fill::Mean),
        ..Options::default()
    };
    let is_unfit = |at: &usize| {
        let column = &table.columns[*at];
        let is_mixed = column.numbers > 0 && column.texts > 1 + column.numbers / 20;
        fault_of_feature(dialect, table, *at, label, &filled)
            .is_some_and(|(line, _)| line == 0 || is_mixed)
    };
    features.iter().copied().filter(is_unfit).collect()
}

/// The highest value of features that may be pixels: bytes, half of which come near it.
fn brightest(table: &Table, features: &[usize]) -> Option<u8> {
    let columns = || features.iter().map(|at| &table.columns[*at]);
    let highest = columns().map(|one| one.highest).fold(0.0, f64::max);
    let are_counts =
        columns().all(|one| one.numbers == table.rows && one.is_whole && one.lowest >= 0.0);
    let are_alike =
        2 * columns().filter(|one| one.highest >= 0.9 * highest).count() >= features.len();
    (are_counts && are_alike && (15.0..=255.0).contains(&highest)).then_some(highest as u8)
}

/// The name of a column in messages.
fn name_of(dialect: &Dialect, at: usize) -> String {
    let name = dialect
        .names
        .as_ref()
        .map(|names| names[at].as_str())
        .filter(|name| !name.is_empty());
    name.map_or_else(|| format!("column {}", at + 1), quoted)
}

/// The fields with features, in ascending order.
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
            .map_err(|fault| DataError::unfit(path, fault))?;
        fields.sort_unstable();
        fields.dedup();
        if fields.contains(&label) {
            let fault = format!(
                "data.columns names {}, which is the label; leave it out, or name another label in data.label",
                name_of(dialect, label)
            );
            return Err(DataError::label(path, fault));
        }
        return Ok(fields);
    }
    let mut fields: Vec<usize> = (0..dialect.width).filter(|at| *at != label).collect();
    // An empty column, such as that of a separator at the end of each row, is no feature.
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
        notes.extend(named.map(|at| format!("without {}, which is empty", name_of(dialect, *at))));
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
                    .map(|at| format!("without {}, the same in all rows", name_of(dialect, *at))),
            );
        }
    }
    if let [first, _, ..] = fields[..]
        && is_index(dialect, table, first)
        && options.num_features != Some(fields.len())
    {
        fields.remove(0);
        let does = if table.columns[first].counts_rows {
            "counts"
        } else {
            "names"
        };
        notes.push(format!(
            "without {}, which {does} the rows",
            name_of(dialect, first)
        ));
    }
    if fields.is_empty() {
        let fault = "no column is left for features; expected some beside the label";
        return Err(DataError::unfit(path, fault));
    }
    Ok(fields)
}

/// Whether the first column names or counts the rows.
fn is_index(dialect: &Dialect, table: &Table, at: usize) -> bool {
    let column = &table.columns[at];
    let names = dialect.names.as_deref().unwrap_or_default();
    // pandas writes an index without a name, and gives it this one when it reads the file.
    let is_unnamed = names
        .get(at)
        .is_some_and(|name| name.is_empty() || name == "Unnamed: 0");
    let is_alone = !names.iter().skip(at + 1).any(String::is_empty);
    let differ = column.values.len() as u64 == table.rows.min(MAX_CLASSES as u64 + 1);
    // The numbers need not be in order, as rows may have been shuffled.
    let holds_numbers = column.numbers == table.rows && column.is_whole;
    let is_id = names
        .get(at)
        .is_some_and(|name| name.eq_ignore_ascii_case("id"));
    at == 0
        && (table.rows > 2 && column.counts_rows
            || is_unnamed && (column.texts == table.rows && differ || is_alone && holds_numbers)
            || is_id && table.rows > 20 && holds_numbers && differ)
}

/// The texts of each feature that has texts, by its field.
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

/// Ascending numbers as runs of neighbours.
fn runs(fields: &[usize]) -> Vec<(usize, usize)> {
    let runs = fields.chunk_by(|a, b| a + 1 == *b);
    runs.filter_map(|run| Some((*run.first()?, *run.last()?)))
        .collect()
}

/// Notes for the summary on how the file is written.
fn notes_of_dialect(dialect: &Dialect, packing: Option<&str>, reading: &Reading) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(packing.map(str::to_owned));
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
        notes.push(format!("separated by {}", dialect.separator.words()));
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
                "{} goes up to {} and {} to {}, and the larger one drowns the other; data.standardize = true gives \
                 all the same weight",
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
            format!(", ... ({} texts)", texts.len())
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
