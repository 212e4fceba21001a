//! Table inspection: detects the dialect, objective, label and features, and builds the
//! [`ParseSettings`] with which every training process reads the file.

mod columns;
pub(super) mod dialect;
mod features;
mod guess;
mod header;
pub(super) mod label;
mod problems;
mod series;
mod summary;
mod targets;
mod task;
pub(super) mod unsupported;
mod warnings;

use std::path::Path;

use encoding_rs::Encoding;

use self::columns::Table;
use self::dialect::MAX_COLUMNS;
use self::label::Candidates;
use self::problems::{feature_count_problem, feature_problem, label_problem, width_problem};
use self::series::Timeline;
use self::task::{Evidence, Task};
use super::cell::parse_any_number;
use super::options::{Options, ParserVersion};
use super::records::MAX_FIELDS;
use super::settings::{MAX_SETTINGS_BYTES, ParseSettings};
use super::write::count_rows;
use crate::conversion::Conversion;
use crate::encoding::detect_encoding;
use crate::error::DataError;
use crate::findings::Inspection;
use crate::head::FileHead;
use crate::humanize::format_count;
use crate::objective::Objective;
use crate::preprocessing::MissingValues;

/// Whether a file is a single column of numbers. Format detection reports such a file as text, but
/// it can also be read as a time series.
#[must_use]
pub fn is_single_column(path: &Path) -> bool {
    detect_encoding(path).is_ok_and(|encoding| dialect::single_column(path, encoding).is_some())
}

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
    let mut dialect =
        match options.allows(Objective::Regression) || options.allows(Objective::Unsupervised) {
            true => dialect::detect_any_width(path, encoding, max_columns)?,
            false => dialect::detect(path, encoding, max_columns)?,
        };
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
    let (dialect, table) = (&dialect, &table);
    let evidence = Evidence {
        path,
        dialect,
        table,
        candidates: &candidates,
        options,
    };
    let mut task = evidence.choose()?;
    let listed = features::listed(path, dialect, options)?;
    let mut timeline = None;
    if task.objective == Objective::Regression && options.allows_series() {
        let timeline = timeline.insert(Timeline::read(
            path,
            dialect,
            table,
            &settings,
            &task.labels,
        )?);
        settings.series = timeline.series(table, task.labels.len(), options);
    }
    let series = timeline.as_ref().zip(settings.series);
    let time_columns = series.map(|(timeline, _)| &timeline.columns[..]);
    settings.time = time_columns.and_then(<[usize]>::first).copied();
    let mut selection = features::select(&evidence, &task, listed, time_columns)?;
    let features = &selection.columns;
    if table.num_empty_rows > 0 {
        let rows = format_count(table.num_empty_rows, "empty row");
        selection.notes.push(format!("ignoring {rows}"));
    }
    // The targets of a series are among its features.
    let labels = if series.is_some() {
        &[]
    } else {
        task.predicted()
    }
    .to_vec();
    let used_columns = [&labels[..], features].concat();
    let decimal_separators = table.decimal_separators(used_columns.iter().copied());
    settings.decimal_comma = decimal_separators.uses_comma(path)?;
    let mut problem = (task.predicted().iter())
        .find_map(|&index| match task.objective {
            Objective::Regression => {
                targets::problem(dialect, table, index, series.is_some(), options)
            }
            _ => label_problem(&table.columns[index], options),
        })
        .or_else(|| {
            let (timeline, series) = series?;
            timeline.problem(dialect, table, series, features, options)
        })
        .or_else(|| {
            (features.iter())
                .find_map(|&index| feature_problem(dialect, table, index, &labels, options))
        });
    let has_missing = used_columns
        .iter()
        .any(|index| table.columns[*index].num_missing > 0);
    settings.missing = options.missing.filter(|_| has_missing);
    record_columns(&mut settings, table, &task, features, options);
    let num_one_hot: usize = settings.categories.values().map(Vec::len).sum();
    let row_features = features.len() - settings.categories.len() + num_one_hot;
    let window = settings.series.map_or(1, |series| series.window as usize);
    let num_features = row_features * window;
    if let Some(expected) = options.num_features
        && expected != num_features
    {
        let message = match series {
            Some(_) => format!(
                "a window has the shape [{window}, {row_features}], but data.shape has {expected} \
                 values; remove data.shape"
            ),
            None => feature_count_problem(dialect, features, num_features, expected),
        };
        problem.get_or_insert((0, message));
    }
    let parse_settings = crate::settings::serialize(&settings);
    if parse_settings.len() > MAX_SETTINGS_BYTES {
        let message = "the class names and text values are too many or too long to store in the job; list \
             fewer columns in data.columns, or shorten the values";
        problem.get_or_insert((0, message.to_owned()));
    }
    let mut num_rows = table.num_rows;
    if settings.missing == Some(MissingValues::Drop) && problem.is_none() {
        num_rows = recount_rows(path, &settings, num_features, &mut task)?;
        if num_rows == 0 {
            let message = "every row has a missing value; set data.missing = \"mean\", or exclude \
                 the incomplete columns with data.columns";
            problem = Some((0, message.to_owned()));
        }
    }
    let num_dropped = table.num_rows - num_rows;
    let class_column = (task.objective == Objective::Classification).then(|| task.labels[0]);
    let label_warning = match class_column {
        Some(label) => warnings::label(dialect, table, label, &task.classes, options),
        None if task.replaces_classification => {
            targets::codes_warning(dialect, table, task.labels[0])
        }
        None if task.labels.is_empty() && options.columns.is_empty() => {
            warnings::label_among_features(dialect, table, features)
        }
        None => None,
    };
    let warnings = warnings::dropped_rows(dialect, table, &used_columns, num_dropped)
        .into_iter()
        .chain(label_warning)
        .chain(selection.warning)
        .chain(
            timeline
                .as_ref()
                .and_then(|timeline| timeline.warning(dialect, series.is_some())),
        )
        .chain(warnings::names(dialect, table, class_column, &settings))
        .chain(decimal_separators.thousands_warning(settings.separator))
        .chain(warnings::precision_loss(
            dialect, table, features, &settings,
        ))
        .chain(warnings::scales(dialect, table, features, options))
        .collect();
    let notes = [
        summary::dialect_notes(dialect, head.compression, &settings),
        selection.notes,
    ]
    .concat();
    Ok(Inspection {
        parse_settings,
        num_features,
        num_classes: task.num_outputs(),
        objective: task.objective,
        replaces_classification: task.replaces_classification,
        series: settings.series,
        summary: summary::format(
            &evidence,
            &task,
            (num_rows, row_features),
            settings.series,
            &notes,
        ),
        warnings,
        label_guess: summary::describe_guess(&evidence, &task, features),
        num_dropped,
        count: num_rows,
        columns: (0..dialect.width)
            .map(|index| {
                summary::describe_column(dialect, table, index, &task, features, &settings)
            })
            .collect(),
        classes: task.classes.counts,
        labels: task.labels,
        unsuitable_columns: features::unsuitable(dialect, table, features, &labels),
        max_pixel_value: features::max_pixel_value(table, features),
        unusable_reason: problem,
    })
}

/// Records the roles, categories and offsets of the columns.
fn record_columns(
    settings: &mut ParseSettings,
    table: &Table,
    task: &Task,
    features: &[usize],
    options: &Options<'_>,
) {
    settings.categories = features::categories_by_column(table, features);
    if options.version >= ParserVersion::V2 && options.standardize {
        let columns = features
            .iter()
            .map(|index| (*index, &table.columns[*index]));
        let imprecise = columns.filter(|(_, column)| column.loses_precision());
        settings.offsets = imprecise
            .map(|(index, column)| (index, column.min))
            .collect();
    }
    let (width, label) = (table.columns.len(), task.labels.first().copied());
    let has_classes = task.objective == Objective::Classification;
    if !has_classes || features.len() + 1 < width || !settings.categories.is_empty() {
        settings.width = Some(width);
        settings.features = features::to_ranges(features);
    }
    match task.objective {
        Objective::Classification => settings.label = label.filter(|label| label + 1 != width),
        Objective::Regression => settings.targets.clone_from(&task.labels),
        Objective::Unsupervised => settings.label = label,
    }
    settings.classes.clone_from(&task.classes.names);
}

/// Removes the dropped rows from the class counts, and returns the number of remaining rows.
fn recount_rows(
    path: &Path,
    settings: &ParseSettings,
    num_features: usize,
    task: &mut Task,
) -> Result<u64, DataError> {
    let conversion = Conversion {
        objective: task.objective,
        source: path,
        parse_settings: "",
        num_features,
        num_classes: task.num_outputs(),
        // This pass only counts rows. The maximum divisor keeps large values from overflowing.
        scale: f64::MAX,
        holdout: 0.0,
    };
    let (counts, classes) = (count_rows(&conversion, settings)?, &mut task.classes);
    for (position, (name, rows)) in classes.counts.iter_mut().enumerate() {
        // Without class names, the label value is the class index.
        let index = parse_any_number(name).filter(|_| classes.names.is_empty());
        *rows = counts[index.map_or(position, |index| index as usize)];
    }
    Ok(counts.iter().sum())
}
