//! Converts table rows to cached samples: each row's features as f32, followed by its label.
//! Statistics over all rows, such as means, are computed after the rows are written
//! ([`crate::table`]).

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use muster_tables::DeclaredType;

use super::inspect::dialect;
use super::records::{MAX_FIELDS, Record};
use super::repeated_names;
use super::rows::{RowReader, open_records};
use super::settings::ParseSettings;
use crate::binary_table::declarations;
use crate::conversion::{Conversion, Metadata};
use crate::encoding;
use crate::error::{DataError, MapWriteError};
use crate::holdout::Holdout;
use crate::objective::Objective;
use crate::preprocessing::{Field, MAX_PREPROCESSED_FEATURES, MissingValues, Preprocessing};
use crate::series::{SeriesIndex, row_tail};
use crate::source::Source;
use crate::table::{RowFile, TableStats};

/// A forecast sees the changes of a standardized target if their root mean square is below this
/// limit, that is, if differencing reduces the variance.
const MAX_TARGET_CHANGE: f32 = 1.0;

/// The limit for other features. It is lower, so that cycles such as the hour keep their levels.
const MAX_FEATURE_CHANGE: f32 = 0.5;

/// Writes the samples of a table to `out`.
///
/// # Errors
/// Returns an error with the line number if a row is invalid, or an error if IO fails.
pub(super) fn write(
    conversion: &Conversion<'_>,
    out: &File,
    write_error: MapWriteError<'_>,
) -> Result<Metadata, DataError> {
    let path = conversion.source;
    let settings: ParseSettings = crate::settings::deserialize(conversion.parse_settings)
        .map_err(|problem| DataError::unsuitable(path, problem))?;
    if settings.series.is_some_and(|series| !series.is_valid()) {
        let problem = "data.reading has an invalid window; remove it to detect the settings again";
        return Err(DataError::unsuitable(path, problem));
    }
    let mut reader = RowReader::new(conversion, &settings);
    let mut writer = BufWriter::with_capacity(1 << 20, out);
    let forecast = settings.forecast.as_ref();
    let width = settings.width.unwrap_or(0);
    if forecast.is_some_and(|forecast| {
        settings.series.is_none() || !forecast.is_valid(width, reader.num_features)
    }) || settings.series.is_some() && conversion.objective != Objective::Regression
    {
        let problem = "data.reading has an invalid forecast; remove it to detect it again";
        return Err(DataError::unsuitable(path, problem));
    }
    let has_several_series = forecast.is_some_and(|forecast| !forecast.series_columns.is_empty());
    let mut num_rows = 0;
    let mut series_ids = Vec::new();
    reader.for_each_sample(|row| {
        series_ids.extend(has_several_series.then(|| row_tail::series(row)));
        num_rows += 1;
        writer
            .write_all(bytemuck::cast_slice(row))
            .map_err(write_error)
    })?;
    writer.flush().map_err(write_error)?;
    drop(writer);
    let holdout = match settings.series {
        Some(series) if has_several_series => {
            SeriesIndex::new(series, series_ids.into_iter(), conversion.holdout)
                .validation_rows(series)
        }
        Some(series) => series.validation_rows(num_rows, conversion.holdout),
        None => Holdout::new(num_rows, conversion.holdout),
    };
    let num_features = reader.num_features;
    let tail_len = forecast.map_or(reader.label_len, |_| row_tail::len(reader.label_len));
    let row_file = RowFile::new(out, num_features, tail_len, num_rows);
    let mut preprocessing = reader.into_preprocessing();
    let stores_preprocessing = num_features <= MAX_PREPROCESSED_FEATURES;
    if stores_preprocessing || !preprocessing.targets.is_empty() {
        add_column_names(&mut preprocessing, path, &settings);
    }
    let target_name = |target: &Field| match target.name.as_str() {
        "" => target.display_name(),
        name => name.to_owned(),
    };
    let mut stats = TableStats {
        classes: settings.classes.clone(),
        targets: preprocessing.targets.iter().map(target_name).collect(),
        ..TableStats::default()
    };
    let mut absent_classes = Vec::new();
    match conversion.objective {
        Objective::Classification => {
            absent_classes = row_file
                .absent_classes(&holdout, conversion.num_classes)
                .map_err(write_error)?;
        }
        Objective::Regression if forecast.is_none() => {
            let first_row = settings.series.map_or(0, |series| series.label_row(0));
            let constant = row_file.constant_target(&holdout, first_row);
            if let Some((position, value)) = constant.map_err(write_error)? {
                let value = value + preprocessing.targets[position].offset.unwrap_or(0.0) as f32;
                let problem = format!(
                    "the target {} is {value} in all training rows as a 32-bit float, so there is \
                     nothing to learn; add rows, lower data.holdout, or subtract its mean if its \
                     differences are tiny",
                    preprocessing.targets[position].display_name()
                );
                return Err(DataError::unsuitable(path, problem));
            }
        }
        Objective::Regression | Objective::Unsupervised => {}
    }
    if settings.missing == Some(MissingValues::Mean) || settings.standardize {
        fill_and_scale(&row_file, &holdout, &settings, &mut preprocessing).map_err(write_error)?;
        if settings.standardize {
            stats.means.clone_from(&preprocessing.means);
            stats.deviations.clone_from(&preprocessing.deviations);
        }
    }
    if let Some((forecast, series)) = preprocessing.forecast.as_mut().zip(settings.series)
        && settings.fits_linear_paths
    {
        let paths =
            (0..stats.targets.len()).map(|target| row_file.linear_path(&holdout, series, target));
        forecast.linear_paths = paths.collect::<Result<_, _>>().map_err(write_error)?;
    }
    Ok(Metadata {
        forecast: preprocessing.forecast.clone(),
        split: None,
        preprocessing: stores_preprocessing.then_some(preprocessing),
        series: settings.series,
        count: num_rows,
        token_bytes: 0,
        stats,
        absent_classes,
    })
}

/// Imputes and standardizes the features, and records their statistics in `preprocessing`.
fn fill_and_scale(
    row_file: &RowFile<'_>,
    holdout: &Holdout,
    settings: &ParseSettings,
    preprocessing: &mut Preprocessing,
) -> io::Result<()> {
    (preprocessing.means, preprocessing.deviations) = match settings.statistics.clone() {
        Some(saved) => saved,
        None => {
            let (mut means, mut deviations) = row_file.statistics(holdout, settings.standardize)?;
            for (mean, offset) in means.iter_mut().zip(preprocessing.offsets()) {
                *mean += offset;
            }
            let statistics = means.iter_mut().zip(&mut deviations);
            for ((mean, deviation), column) in statistics.zip(preprocessing.feature_columns()) {
                let is_one_hot = !column.categories.is_empty();
                if column.is_embedded || settings.unscaled_categories && is_one_hot {
                    *mean = 0.0;
                    *deviation = 1.0;
                }
            }
            (means, deviations)
        }
    };
    row_file.fill_and_scale(&(
        preprocessing.centered_means(),
        preprocessing.deviations.clone(),
    ))?;
    // A job that starts from a saved model keeps that model's scales.
    let needs_scales = settings.standardize
        && settings.statistics.is_none()
        && settings.series.is_some_and(|series| series.window > 1);
    if let Some(mut forecast) = preprocessing.forecast.take_if(|_| needs_scales) {
        forecast.change_scales = row_file.typical_changes(holdout)?;
        for (scale, column) in forecast
            .change_scales
            .iter_mut()
            .zip(preprocessing.feature_columns())
        {
            let limit = if settings.targets.contains(&column.index) {
                MAX_TARGET_CHANGE
            } else {
                MAX_FEATURE_CHANGE
            };
            if *scale >= limit || !column.categories.is_empty() {
                *scale = 0.0;
            }
        }
        preprocessing.forecast = Some(forecast);
    }
    Ok(())
}

/// Adds the names and units of the columns. They do not affect the samples, so
/// [`ParseSettings`] does not store them.
fn add_column_names(preprocessing: &mut Preprocessing, path: &Path, settings: &ParseSettings) {
    let encoding = encoding::lookup(path, settings.encoding.as_deref().unwrap_or("utf-8"));
    let source = Source::new(path, settings.layout.as_ref());
    let declared = declarations(source).unwrap_or_default();
    let dialect =
        encoding.and_then(|encoding| dialect::detect_any_width(source, encoding, MAX_FIELDS));
    let names = dialect.ok().and_then(|mut dialect| {
        if settings.first_line > dialect.first_line {
            dialect.accept_any_header();
        }
        dialect.names
    });
    let mut names = names.unwrap_or_default();
    if (source.layout).is_some_and(|layout| layout.distinguishes_repeated_names) {
        let groups = repeated_names::rename(&mut names).into_iter();
        preprocessing.repeated_names = groups
            .map(|group| group.iter().map(|index| names[*index].clone()).collect())
            .collect();
    }
    let fields = preprocessing.columns.iter_mut();
    let labels = preprocessing
        .label
        .iter_mut()
        .chain(&mut preprocessing.targets);
    let series_columns =
        (preprocessing.forecast.iter_mut()).flat_map(|forecast| &mut forecast.series_columns);
    for field in fields
        .chain(labels)
        .chain(series_columns)
        .chain(&mut preprocessing.time)
    {
        field.is_duration = declared.column(field.index).kind == Some(DeclaredType::Duration);
        field.name = names.get(field.index).cloned().unwrap_or_default();
    }
}

/// Returns the number of table rows that a job dropped because of missing values, given the job's
/// `data.reading` and sample count.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub fn count_dropped_rows(
    path: &Path,
    parse_settings: &str,
    num_samples: u64,
) -> Result<u64, DataError> {
    let settings: ParseSettings = crate::settings::deserialize(parse_settings)
        .map_err(|problem| DataError::unsuitable(path, problem))?;
    // The samples of a series are windows, not rows.
    if !settings.drops_rows() || settings.series.is_some() {
        return Ok(0);
    }
    let mut records = open_records(path, &settings)?;
    let mut record = Record::default();
    let mut num_rows = 0_u64;
    while records.read(&mut record)? {
        num_rows += 1;
    }
    Ok(num_rows.saturating_sub(num_samples))
}

/// Returns the row count of each class, excluding dropped rows. Other objectives have one count.
pub(super) fn count_rows(
    conversion: &Conversion<'_>,
    settings: &ParseSettings,
) -> Result<Vec<u64>, DataError> {
    let has_classes = conversion.objective == Objective::Classification;
    let mut counts = vec![
        0;
        if has_classes {
            conversion.num_classes as usize
        } else {
            1
        }
    ];
    RowReader::new(conversion, settings).for_each_sample(|row| {
        let class = row.last().filter(|_| has_classes);
        counts[class.map_or(0, |class| class.to_bits() as usize)] += 1;
        Ok(())
    })?;
    Ok(counts)
}
