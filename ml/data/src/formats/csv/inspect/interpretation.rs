//! Decides how a profiled table is read for training, and reports the result with its problems and
//! warnings.

use super::columns::{ColumnProfile, Table, Typing};
use super::evidence::Evidence;
use super::features::{self, Selection};
use super::problems::{feature_count_problem, feature_problem, is_index, label_problem};
use super::series::Timeline;
use super::task::Task;
use super::{duplicates, summary, targets, warnings};
use crate::conversion::Conversion;
use crate::error::DataError;
use crate::findings::Inspection;
use crate::formats::csv::cell::parse_any_number;
use crate::formats::csv::decimals::DecimalSeparators;
use crate::formats::csv::ids::{MAX_ID_BYTES, MAX_ONE_HOT_CATEGORIES, stored_bytes};
use crate::formats::csv::options::Options;
use crate::formats::csv::settings::{MAX_SETTINGS_BYTES, ParseSettings};
use crate::formats::csv::write::count_rows;
use crate::humanize::{format_count, format_integer};
use crate::objective::Objective;
use crate::parser_version::ParserVersion;
use crate::preprocessing::MissingValues;

/// The reason why a table is unusable: the offending line, or 0 if there is none, and a message.
type Problem = (u64, String);

/// The objective and the column roles that were chosen for a table, and the parse settings that
/// record them.
pub(super) struct Interpretation<'a> {
    evidence: &'a Evidence<'a>,
    task: Task,
    /// The order of the rows in time, if the table could be a time series.
    timeline: Option<Timeline>,
    features: Selection,
    /// The predicted columns, except in a time series, whose targets are among its features.
    labels: Vec<usize>,
    /// The labels, followed by the features.
    used_columns: Vec<usize>,
    /// The decimal separators in the used columns.
    decimal_separators: DecimalSeparators,
    pub(super) settings: ParseSettings,
}

impl<'a> Interpretation<'a> {
    /// Chooses the objective and the columns, and adds them to `settings`, which holds the dialect.
    pub(super) fn choose(
        evidence: &'a Evidence<'a>,
        mut settings: ParseSettings,
    ) -> Result<Self, DataError> {
        let &Evidence {
            path,
            dialect,
            table,
            options,
            ..
        } = evidence;
        let task = evidence.choose(&settings).map_err(|error| {
            let cause = evidence.units_error().filter(|_| error.concerns_label());
            cause.unwrap_or(error)
        })?;
        let listed = features::listed(path, dialect, options)?;
        let mut timeline = None;
        if task.objective == Objective::Regression && options.allows_series() {
            let found = Timeline::read(evidence, &settings, &task.labels)?;
            settings.series = found.series(table, task.labels.len(), options);
            settings.forecast = settings.series.and(found.forecast(options));
            timeline = Some(found);
        }
        if options.has_forecast_keys() && settings.forecast.is_none() {
            let problem = "data.series and data.season need a regression with data.parser_version \
                 = 3 and a data.window other than 0; change those keys, or remove these";
            return Err(DataError::unsuitable(path, problem));
        }
        let is_series = settings.series.is_some();
        let series_timeline = timeline.as_ref().filter(|_| is_series);
        let time_columns = series_timeline.map(|timeline| &timeline.columns[..]);
        settings.time = time_columns.and_then(<[usize]>::first).copied();
        let features = features::select(evidence, &task, listed, series_timeline)?;
        let labels = if is_series {
            Vec::new()
        } else {
            task.predicted().to_vec()
        };
        let used_columns = [&labels[..], &features.columns].concat();
        let decimal_separators = table.decimal_separators(used_columns.iter().copied());
        settings.decimal_comma = decimal_separators.uses_comma(path)?;
        settings
            .thousands
            .retain(|index, _| used_columns.contains(index));
        let has_missing = used_columns
            .iter()
            .any(|index| table.columns[*index].num_missing > 0);
        settings.missing = options.missing.filter(|_| has_missing);
        settings.drops_unlabelled = options.table.drops_unlabelled
            && labels
                .iter()
                .any(|index| table.columns[*index].num_missing > 0);
        settings.fits_linear_paths = options.table.has_linear_path && is_series;
        record_columns(&mut settings, table, &task, &features.columns, options);
        Ok(Self {
            evidence,
            task,
            timeline,
            features,
            labels,
            used_columns,
            decimal_separators,
            settings,
        })
    }

    /// Returns the number of features in a row. A one-hot column has one for each category.
    fn row_features(&self) -> usize {
        let categories = &self.settings.categories;
        let num_one_hot: usize = categories.values().map(Vec::len).sum();
        self.features.columns.len() - categories.len() + num_one_hot
    }

    /// Returns the number of features in a sample, which is a row or a window of rows.
    fn num_features(&self) -> usize {
        let window = self.settings.series.map_or(1, |series| series.window);
        self.row_features() * window as usize
    }

    /// Returns the first reason why the table is unusable for training.
    pub(super) fn problem(&self) -> Option<Problem> {
        self.column_problem()
            .or_else(|| self.ids_problem())
            .or_else(|| self.shape_problem())
            .or_else(|| self.settings_size_problem())
    }

    /// Checks the predicted columns, then the time columns, then the features.
    fn column_problem(&self) -> Option<Problem> {
        let &Evidence {
            dialect,
            table,
            options,
            ..
        } = self.evidence;
        let series = self.settings.series;
        let mut features = self.features.columns.clone();
        if options.table.fills_gaps {
            features.retain(|index| !self.task.labels.contains(index));
        }
        let in_predicted = |&index: &usize| match self.task.objective {
            Objective::Regression => {
                targets::problem(dialect, table, index, series.is_some(), options)
            }
            _ => label_problem(&table.columns[index], options),
        };
        let in_time = || {
            let timeline = self.timeline.as_ref()?;
            timeline.problem(dialect, table, series?, &features, options)
        };
        let in_feature =
            |&index: &usize| feature_problem(dialect, table, index, &self.labels, options);
        (self.task.predicted().iter().find_map(in_predicted))
            .or_else(in_time)
            .or_else(|| features.iter().find_map(in_feature))
    }

    /// Checks that the columns of ids can be embedded, and that their values fit in a model file.
    fn ids_problem(&self) -> Option<Problem> {
        let &Evidence { dialect, table, .. } = self.evidence;
        let first = *self.settings.num_ids.keys().next()?;
        if self.settings.series.is_some() {
            let message = format!(
                "{} exceeds the limit of {} values in a category of a time series; leave it out \
                 with data.columns, or set data.window = 0 if the rows are independent",
                dialect.column_name(first),
                format_integer(MAX_ONE_HOT_CATEGORIES as u64)
            );
            return Some((0, message));
        }
        let columns = self.settings.num_ids.keys().copied();
        let ids = (columns.clone()).flat_map(|index| table.columns[index].values.keys());
        (ids.map(|id| stored_bytes(id)).sum::<usize>() > MAX_ID_BYTES).then(|| {
            let message = format!(
                "the values of {} exceed the limit of {} MiB in a model file; shorten them, or \
                 leave a column out with data.columns",
                dialect.column_names(columns),
                MAX_ID_BYTES >> 20
            );
            (0, message)
        })
    }

    /// Compares the number of features with `data.shape`.
    fn shape_problem(&self) -> Option<Problem> {
        let expected = self.evidence.options.num_features?;
        let actual = self.num_features();
        if expected == actual {
            return None;
        }
        let message = match self.settings.series {
            Some(series) => format!(
                "a window has the shape [{}, {}], but data.shape has {expected} values; remove \
                 data.shape",
                series.window,
                self.row_features()
            ),
            None => feature_count_problem(
                self.evidence.dialect,
                &self.features.columns,
                actual,
                expected,
            ),
        };
        Some((0, message))
    }

    fn settings_size_problem(&self) -> Option<Problem> {
        let message = "the class names and text values are too many or too long to store in the job; \
             list fewer columns in data.columns, or shorten the values";
        let is_too_large = crate::settings::serialize(&self.settings).len() > MAX_SETTINGS_BYTES;
        is_too_large.then(|| (0, message.to_owned()))
    }

    /// Removes the dropped rows from the class counts, and returns the number of remaining rows.
    pub(super) fn recount_rows(&mut self) -> Result<u64, DataError> {
        let conversion = Conversion {
            objective: self.task.objective,
            source: self.evidence.path,
            parse_settings: "",
            num_features: self.num_features(),
            num_classes: self.task.num_outputs(),
            // This pass only counts rows. The maximum divisor keeps large values from overflowing.
            scale: f64::MAX,
            holdout: 0.0,
        };
        let counts = count_rows(&conversion, &self.settings)?;
        let classes = &mut self.task.classes;
        for (position, (name, rows)) in classes.counts.iter_mut().enumerate() {
            // Without class names, the label value is the class index.
            let index = parse_any_number(name).filter(|_| classes.names.is_empty());
            *rows = counts[index.map_or(position, |index| index as usize)];
        }
        Ok(counts.iter().sum())
    }

    /// Warns about duplicates among independent rows, from parser version 3 on. Rows that differ in a
    /// column of names or ids are separate observations, even if that column is not a feature.
    pub(super) fn duplicates_warning(&self) -> Result<Option<String>, DataError> {
        let &Evidence {
            dialect,
            table,
            options,
            ..
        } = self.evidence;
        if options.version < ParserVersion::V3 || self.settings.series.is_some() {
            return Ok(None);
        }
        let unsuitable = features::unsuitable(dialect, table, &self.features.columns, &self.labels);
        if unsuitable == self.features.columns {
            return Ok(None);
        }
        let mut columns = self.used_columns.clone();
        columns.retain(|index| unsuitable.binary_search(index).is_err());
        columns.extend((0..dialect.width).filter(|index| {
            let column = &table.columns[*index];
            let has_names = column.typing == Typing::Category || column.needs_declaration();
            has_names && !is_index(dialect, table, *index)
        }));
        duplicates::warning(self.evidence, &self.settings, &columns)
    }

    fn warnings(&self, num_dropped: u64) -> Vec<String> {
        let &Evidence {
            dialect,
            table,
            options,
            ..
        } = self.evidence;
        let task = &self.task;
        let features = &self.features.columns;
        let settings = &self.settings;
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
        let time_warnings = (self.timeline.iter())
            .flat_map(|timeline| timeline.warnings(dialect, settings.series, options));
        let required = match settings.missing {
            Some(MissingValues::Drop) => &self.used_columns,
            _ => &self.labels,
        };
        let mut usable = features.clone();
        let unsuitable = features::unsuitable(dialect, table, features, &self.labels);
        usable.retain(|index| unsuitable.binary_search(index).is_err());
        let leaks = self.labels.iter().filter_map(|label| {
            self.evidence
                .sample
                .leak_warning(dialect, &usable, *label, task.objective)
        });
        warnings::dropped_rows(dialect, table, required, num_dropped)
            .into_iter()
            .chain(warnings::filled_gaps(table, settings))
            .chain(leaks)
            .chain(label_warning)
            .chain(self.evidence.spelling_warning(task))
            .chain(warnings::repeated_names(dialect))
            .chain(self.features.warnings.clone())
            .chain(time_warnings)
            .chain(warnings::thousands(dialect, settings))
            .chain(warnings::names(dialect, table, class_column, settings))
            .chain(
                self.decimal_separators
                    .thousands_warning(settings.separator),
            )
            .chain(warnings::precision_loss(
                dialect, table, features, settings, options,
            ))
            .chain(warnings::imprecise_target(dialect, table, settings))
            .chain(warnings::scales(dialect, table, features, options))
            .collect()
    }

    /// Builds the result of the inspection. `num_rows` excludes the dropped rows.
    pub(super) fn into_inspection(
        self,
        compression: Option<&str>,
        num_rows: u64,
        problem: Option<Problem>,
    ) -> Inspection {
        let evidence = self.evidence;
        let dialect = evidence.dialect;
        let table = evidence.table;
        let task = &self.task;
        let features = &self.features.columns;
        let settings = &self.settings;
        let num_dropped = table.num_rows - num_rows;
        let mut notes = summary::dialect_notes(dialect, compression, settings);
        let timeline = self.timeline.as_ref().filter(|_| settings.series.is_some());
        notes.extend(timeline.and_then(|timeline| timeline.note(dialect)));
        notes.extend_from_slice(&self.features.notes);
        notes.extend(settings.num_ids.iter().map(|(index, count)| {
            let ids = format_count((*count).into(), "value");
            format!("embedding the {ids} of {}", dialect.column_name(*index))
        }));
        if table.num_empty_rows > 0 {
            let rows = format_count(table.num_empty_rows, "empty row");
            notes.push(format!("ignoring {rows}"));
        }
        let size = (num_rows, self.row_features());
        let unsuitable_columns = features::unsuitable(dialect, table, features, &self.labels);
        let mut possible_categories = unsuitable_columns.clone();
        possible_categories.retain(|index| table.columns[*index].needs_declaration());
        Inspection {
            parse_settings: crate::settings::serialize(settings),
            num_features: self.num_features(),
            num_classes: task.num_outputs(),
            objective: task.objective,
            replaces_classification: task.replaces_classification,
            series: settings.series,
            series_columns: timeline
                .map_or_else(Vec::new, |timeline| timeline.scan.series_columns.clone()),
            season: settings
                .forecast
                .as_ref()
                .and_then(|forecast| forecast.season),
            sheet: evidence.declared.sheet.clone(),
            summary: summary::format(evidence, task, size, settings.series, &notes),
            warnings: self.warnings(num_dropped),
            label_guess: summary::describe_guess(evidence, task, features),
            num_dropped,
            count: num_rows,
            columns: (0..dialect.width)
                .map(|index| {
                    summary::describe_column(dialect, table, index, task, features, settings)
                })
                .collect(),
            repeated_columns: dialect.repeated.concat(),
            unsuitable_columns,
            possible_categories,
            max_pixel_value: features::max_pixel_value(table, features),
            classes: self.task.classes.counts,
            labels: self.task.labels,
            unusable_reason: problem,
        }
    }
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
    settings.num_ids = (features
        .iter()
        .map(|index| (*index, &table.columns[*index])))
    .filter(|(_, column)| column.holds_ids())
    .map(|(index, column)| (index, column.values.len() as u32))
    .collect();
    let is_v3 = options.version >= ParserVersion::V3;
    let offsets = |indices: &[usize]| {
        let needs_offset =
            |column: &ColumnProfile| column.loses_precision() || is_v3 && column.is_far_from_zero();
        let columns = indices.iter().map(|index| (*index, &table.columns[*index]));
        let imprecise = columns.filter(|(_, column)| needs_offset(column));
        imprecise
            .map(|(index, column)| (index, column.min))
            .collect()
    };
    if options.version >= ParserVersion::V2 && options.standardize {
        settings.offsets = offsets(features);
    }
    if is_v3 && task.objective == Objective::Regression && settings.series.is_none() {
        settings.target_offsets = offsets(&task.labels);
    }
    settings.unscaled_categories = is_v3 && options.standardize && !settings.categories.is_empty();
    let width = table.columns.len();
    let label = task.labels.first().copied();
    let has_classes = task.objective == Objective::Classification;
    let has_categories = !settings.categories.is_empty() || !settings.num_ids.is_empty();
    if !has_classes || features.len() + 1 < width || has_categories {
        settings.width = Some(width);
        settings.features = features::to_ranges(features);
    }
    match task.objective {
        Objective::Classification => settings.label = label.filter(|label| label + 1 != width),
        Objective::Regression => settings.targets.clone_from(&task.labels),
        Objective::Unsupervised => settings.label = label,
    }
    settings.classes.clone_from(&task.classes.names);
    let used = task.predicted().iter().chain(features).copied();
    settings.codes = used
        .filter(|index| table.columns[*index].has_codes)
        .collect();
}
