//! Converts table rows to cached samples: each row's features as f32, followed by its label.
//! Statistics over all rows, such as means, are computed after the rows are written
//! ([`crate::table`]).

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use super::inspect::dialect;
use super::records::{MAX_FIELDS, Record};
use super::rows::{RowReader, open_records};
use super::settings::ParseSettings;
use crate::conversion::{Conversion, Metadata};
use crate::encoding;
use crate::error::{DataError, MapWriteError};
use crate::holdout::Holdout;
use crate::objective::Objective;
use crate::preprocessing::{Field, MAX_PREPROCESSED_FEATURES, MissingValues, Preprocessing};
use crate::table::{RowFile, TableStats};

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
    let mut num_rows = 0;
    reader.for_each_sample(|row| {
        num_rows += 1;
        writer
            .write_all(bytemuck::cast_slice(row))
            .map_err(write_error)
    })?;
    writer.flush().map_err(write_error)?;
    drop(writer);
    let holdout = match settings.series {
        Some(series) => series.validation_rows(num_rows, conversion.holdout),
        None => Holdout::new(num_rows, conversion.holdout),
    };
    let num_features = reader.num_features;
    let row_file = RowFile::new(out, num_features, reader.label_len, num_rows);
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
        Objective::Regression => {
            let first_row = settings.series.map_or(0, |series| series.label_row(0));
            let constant = row_file.constant_target(&holdout, first_row);
            if let Some((position, value)) = constant.map_err(write_error)? {
                let problem = format!(
                    "the target {} is {value} in all training rows as a 32-bit float, so there is \
                     nothing to learn; add rows, lower data.holdout, or subtract its mean if its \
                     differences are tiny",
                    preprocessing.targets[position].display_name()
                );
                return Err(DataError::unsuitable(path, problem));
            }
        }
        Objective::Unsupervised => {}
    }
    if settings.missing == Some(MissingValues::Mean) || settings.standardize {
        (preprocessing.means, preprocessing.deviations) = match settings.statistics.clone() {
            Some(saved) => saved,
            None => {
                let (mut means, deviations) = row_file
                    .statistics(&holdout, settings.standardize)
                    .map_err(write_error)?;
                for (mean, offset) in means.iter_mut().zip(preprocessing.offsets()) {
                    *mean += offset;
                }
                (means, deviations)
            }
        };
        let statistics = (
            preprocessing.centered_means(),
            preprocessing.deviations.clone(),
        );
        row_file.fill_and_scale(&statistics).map_err(write_error)?;
        if settings.standardize {
            stats.means.clone_from(&preprocessing.means);
            stats.deviations.clone_from(&preprocessing.deviations);
        }
    }
    Ok(Metadata {
        preprocessing: stores_preprocessing.then_some(preprocessing),
        series: settings.series,
        count: num_rows,
        token_bytes: 0,
        stats,
        absent_classes,
    })
}

/// Adds the column names from the table's header. They do not affect the samples, so
/// [`ParseSettings`] does not store them.
fn add_column_names(preprocessing: &mut Preprocessing, path: &Path, settings: &ParseSettings) {
    let encoding = encoding::lookup(path, settings.encoding.as_deref().unwrap_or("utf-8"));
    let dialect =
        encoding.and_then(|encoding| dialect::detect_any_width(path, encoding, MAX_FIELDS));
    let names = dialect.ok().and_then(|mut dialect| {
        if settings.first_line > dialect.first_line {
            dialect.accept_likely_header();
        }
        dialect.names
    });
    let names = names.unwrap_or_default();
    let fields = preprocessing.columns.iter_mut();
    let labels = preprocessing
        .label
        .iter_mut()
        .chain(&mut preprocessing.targets);
    for field in fields.chain(labels).chain(&mut preprocessing.time) {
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
    // A series with gaps is rejected, so it has no dropped rows.
    if settings.missing != Some(MissingValues::Drop) || settings.series.is_some() {
        return Ok(0);
    }
    let (mut records, mut record) = (open_records(path, &settings)?, Record::default());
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
