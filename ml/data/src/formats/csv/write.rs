//! Converts table rows to cached samples: each row's features as f32, followed by its class.
//! Statistics over all rows, such as means, are computed after the rows are written
//! ([`crate::table`]).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use super::cell::{Cell, parse_cell};
use super::inspect::dialect;
use super::names::NameIndex;
use super::options::MissingValues;
use super::preprocessing::{Field, MAX_PREPROCESSED_FEATURES, Preprocessing};
use super::records::{MAX_FIELDS, Record, Records};
use super::settings::{ParseSettings, Separator};
use crate::conversion::{Conversion, Metadata};
use crate::decompress;
use crate::encoding::{self, Lines, TextDecoder};
use crate::error::{DataError, MapWriteError, quoted};
use crate::holdout::Holdout;
use crate::table::{RowFile, TableStats};

/// Opens a table and skips to its first row.
pub(super) fn open_records(path: &Path, settings: &ParseSettings) -> Result<Records, DataError> {
    let encoding = encoding::lookup(path, settings.encoding.as_deref().unwrap_or("utf-8"))?;
    let text = TextDecoder::new(decompress::open(path)?.bytes, encoding);
    let mut records = Records::new(path, Lines::new(text), settings.separator);
    records.skip_to(settings.first_line)?;
    Ok(records)
}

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
    let mut stats = TableStats {
        classes: settings.classes.clone(),
        ..TableStats::default()
    };
    let holdout = Holdout::new(num_rows, conversion.holdout);
    let row_file = RowFile::new(out, conversion.num_features, num_rows);
    let absent_classes = row_file
        .absent_classes(&holdout, conversion.num_classes)
        .map_err(write_error)?;
    let mut preprocessing = reader.into_preprocessing();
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
        preprocessing: (conversion.num_features <= MAX_PREPROCESSED_FEATURES)
            .then(|| with_column_names(preprocessing, path, &settings)),
        count: num_rows,
        token_bytes: 0,
        stats,
        absent_classes,
    })
}

/// Adds the column names from the table's header. They do not affect the samples, so
/// [`ParseSettings`] does not store them.
fn with_column_names(
    mut preprocessing: Preprocessing,
    path: &Path,
    settings: &ParseSettings,
) -> Preprocessing {
    let encoding = encoding::lookup(path, settings.encoding.as_deref().unwrap_or("utf-8"));
    let dialect = encoding.and_then(|encoding| dialect::detect(path, encoding, MAX_FIELDS));
    let names = dialect.ok().and_then(|mut dialect| {
        if settings.first_line > dialect.first_line {
            dialect.accept_likely_header();
        }
        dialect.names
    });
    let names = names.unwrap_or_default();
    let fields = preprocessing.columns.iter_mut();
    for field in fields.chain([&mut preprocessing.label]) {
        field.name = names.get(field.index).cloned().unwrap_or_default();
    }
    preprocessing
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
    if settings.missing != Some(MissingValues::Drop) {
        return Ok(0);
    }
    let (mut records, mut record) = (open_records(path, &settings)?, Record::default());
    let mut num_rows = 0_u64;
    while records.read(&mut record)? {
        num_rows += 1;
    }
    Ok(num_rows.saturating_sub(num_samples))
}

/// Returns the row count of each class, excluding dropped rows.
pub(super) fn count_classes(
    conversion: &Conversion<'_>,
    settings: &ParseSettings,
) -> Result<Vec<u64>, DataError> {
    let mut counts = vec![0; conversion.num_classes as usize];
    RowReader::new(conversion, settings).for_each_sample(|row| {
        counts[row[conversion.num_features].to_bits() as usize] += 1;
        Ok(())
    })?;
    Ok(counts)
}

/// Converts rows to samples.
struct RowReader<'a> {
    settings: &'a ParseSettings,
    conversion: &'a Conversion<'a>,
    num_features: usize,
    width: usize,
    label: usize,
    /// The feature columns, without their names.
    columns: Vec<Field>,
    /// The categories of the categorical columns, by column index.
    categories: BTreeMap<usize, NameIndex<'a>>,
    /// The class names. Empty if the classes are unnamed.
    classes: NameIndex<'a>,
    /// The features of the last row read, followed by its class index stored as f32 bits.
    row: Vec<f32>,
}

impl<'a> RowReader<'a> {
    fn new(conversion: &'a Conversion<'a>, settings: &'a ParseSettings) -> Self {
        // An impossibly large feature count is rejected at the first row.
        let num_features = conversion.num_features;
        let width = settings.width.unwrap_or(num_features.saturating_add(1));
        let label = settings.label.unwrap_or(width.saturating_sub(1));
        let categories = settings.categories.iter();
        Self {
            settings,
            conversion,
            num_features,
            width,
            label,
            columns: Vec::new(),
            categories: categories
                .map(|(index, names)| (*index, NameIndex::new(names)))
                .collect(),
            classes: NameIndex::new(&settings.classes),
            row: Vec::new(),
        }
    }

    /// Converts all rows, and calls `visit` for each one that is not dropped.
    fn for_each_sample(
        &mut self,
        mut visit: impl FnMut(&[f32]) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let path = self.conversion.source;
        let (mut records, mut record) = (open_records(path, self.settings)?, Record::default());
        while records.read(&mut record)? {
            let is_retained = self
                .convert(&record)
                .map_err(|problem| DataError::row(path, record.line, problem))?;
            if is_retained {
                visit(&self.row)?;
            }
        }
        Ok(())
    }

    /// Returns the feature fields. Called only after a complete row has been read, so that an
    /// incorrect column count cannot cause a large allocation.
    fn feature_fields(&self) -> Result<Vec<Field>, String> {
        if self.label >= self.width {
            let field_number = self.label.saturating_add(1);
            return Err(format!(
                "data.reading puts the label in field {field_number}, but rows have {}; remove it \
                 to detect the settings again",
                self.width
            ));
        }
        let all_fields = [(0, self.width - 1)];
        let ranges = match &self.settings.features[..] {
            [] => &all_fields[..],
            ranges => ranges,
        };
        let fields = ranges
            .iter()
            .flat_map(|&(first, last)| first..=last.min(self.width - 1));
        let column = |index: usize| Field {
            name: String::new(),
            index,
            categories: self
                .settings
                .categories
                .get(&index)
                .cloned()
                .unwrap_or_default(),
            offset: self.settings.offsets.get(&index).copied(),
        };
        let columns: Vec<Field> = fields
            .filter(|field| *field != self.label)
            .map(column)
            .collect();
        let num_features = columns.iter().map(|column| column.categories.len().max(1));
        let num_features = num_features.sum::<usize>();
        if num_features != self.num_features {
            return Err(format!(
                "the table has {num_features} features, but data.shape specifies {}; fix \
                 data.shape, or select the columns with data.columns",
                self.num_features
            ));
        }
        Ok(columns)
    }

    /// Returns the preprocessing, without names and statistics. Call this after reading all rows.
    fn into_preprocessing(self) -> Preprocessing {
        Preprocessing {
            columns: self.columns,
            label: Field {
                index: self.label,
                ..Field::default()
            },
            width: self.width,
            scale: self.conversion.scale,
            missing: self.settings.missing,
            ..Preprocessing::default()
        }
    }

    /// Converts a row. Returns `false` if the row must be dropped.
    fn convert(&mut self, record: &Record) -> Result<bool, String> {
        let ParseSettings {
            missing,
            decimal_comma,
            ..
        } = self.settings;
        if record.len() != self.width {
            return Err(self.width_problem(record));
        }
        if self.columns.is_empty() {
            self.columns = self.feature_fields()?;
        }
        self.row.clear();
        for column in &self.columns {
            let (field, text) = (column.index, record.field(column.index));
            let categories = (!column.categories.is_empty()).then(|| &self.categories[&field]);
            match categories {
                None => {
                    let value = match parse_cell(text, *decimal_comma) {
                        Cell::Number(value) => value,
                        Cell::Missing => match missing {
                            Some(MissingValues::Drop) => return Ok(false),
                            Some(MissingValues::Value(value)) => *value,
                            Some(MissingValues::Mean) => {
                                self.row.push(f32::NAN);
                                continue;
                            }
                            None => return Err(missing_value_problem(field, text)),
                        },
                        Cell::Text(_) => return Err(not_a_number(field, text)),
                    };
                    // Features are stored as f32, so they must be finite after the conversion.
                    let feature = column.feature(value, self.conversion.scale);
                    if !feature.is_finite() {
                        return Err(not_a_number(field, text));
                    }
                    self.row.push(feature);
                }
                Some(categories) => {
                    let parsed = parse_cell(text, *decimal_comma);
                    let position = match (categories.find(text), parsed, missing) {
                        (Some(position), ..) => Some(position as usize),
                        (None, Cell::Missing, Some(MissingValues::Drop)) => return Ok(false),
                        (None, Cell::Missing, Some(_)) => None,
                        (None, Cell::Missing, None) => {
                            return Err(missing_value_problem(field, text));
                        }
                        (None, ..) => {
                            return Err(format!(
                                "field {} is {}, which is not listed in data.reading",
                                field + 1,
                                quoted(text)
                            ));
                        }
                    };
                    let fill_value = match (position, missing) {
                        (None, Some(MissingValues::Mean)) => f32::NAN,
                        _ => 0.0,
                    };
                    let start = self.row.len();
                    self.row.resize(start + column.categories.len(), fill_value);
                    if let Some(position) = position {
                        self.row[start + position] = 1.0;
                    }
                }
            }
        }
        let Some(label) = self.class_index(record.field(self.label))? else {
            return Ok(false);
        };
        self.row.push(f32::from_bits(label));
        Ok(true)
    }

    /// Returns the class index, or `None` if the row must be dropped.
    fn class_index(&self, text: &str) -> Result<Option<u32>, String> {
        let is_named = !self.settings.classes.is_empty();
        if is_named && let Some(class) = self.classes.find(text) {
            return Ok(Some(class));
        }
        let parsed = parse_cell(text, self.settings.decimal_comma);
        if parsed == Cell::Missing {
            return match self.settings.missing {
                Some(MissingValues::Drop) => Ok(None),
                _ => Err(missing_label_problem(text)),
            };
        }
        if !is_named {
            let last = self.conversion.num_classes.saturating_sub(1);
            return match parsed {
                Cell::Number(value)
                    if value >= 0.0 && value <= f64::from(last) && value.fract() == 0.0 =>
                {
                    Ok(Some(value as u32))
                }
                _ => Err(format!(
                    "the label is {}, expected an integer from 0 to {last}",
                    quoted(text)
                )),
            };
        }
        Err(format!(
            "the label is {}, which is not one of the job's classes",
            quoted(text)
        ))
    }

    fn width_problem(&self, record: &Record) -> String {
        let num_fields = record.len();
        if self.settings.width.is_some() {
            return format!(
                "{num_fields} fields, expected {} as in the other rows; fix the row",
                self.width
            );
        }
        let separator = match self.settings.separator {
            Separator::Comma => "",
            other => &format!(" separated by {}", other.display_name()),
        };
        format!(
            "{num_fields} fields{separator}, expected {} features and a label; fix the row or \
             data.shape",
            self.num_features
        )
    }
}

fn not_a_number(field: usize, text: &str) -> String {
    format!(
        "field {} is {}, expected a finite number",
        field + 1,
        quoted(text)
    )
}

pub(super) fn missing_label_problem(text: &str) -> String {
    let description = if text.is_empty() {
        "missing".to_owned()
    } else {
        format!("{}, which denotes a missing value", quoted(text))
    };
    format!(
        "the label is {description}; fill it in, or set data.missing = \"drop\" to skip such rows"
    )
}

pub(super) fn missing_value_problem(field: usize, text: &str) -> String {
    let description = if text.is_empty() {
        "empty".to_owned()
    } else {
        quoted(text)
    };
    format!(
        "field {} is {description}; fill it in, or set data.missing to \"mean\", a number, or \
         \"drop\" to skip such rows",
        field + 1
    )
}
