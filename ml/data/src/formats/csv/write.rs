//! Conversion of table rows to cached samples: each row's features as f32, followed by its class.
//! Statistics over all rows, such as means, are computed after the rows are written
//! ([`crate::table`]).

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use super::cell::{Cell, class_name, normalize_nfc, parse_cell};
use super::inspect::dialect;
use super::options::Fill;
use super::preprocessing::{Field, MAX_PREPROCESSED_FEATURES, Preprocessing};
use super::records::{Record, Records};
use super::settings::{ParseSettings, Separator};
use crate::conversion::{Conversion, Metadata};
use crate::decompress;
use crate::encoding::{self, Lines, TextDecoder};
use crate::error::{DataError, MapWriteError, quoted};
use crate::holdout::Holdout;
use crate::table::{RowFile, Statistics, TableStats};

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
    let settings: ParseSettings = crate::settings::deserialize(conversion.reading)
        .map_err(|problem| DataError::unsuitable(path, problem))?;
    let mut reader = RowReader::new(conversion, &settings);
    let mut records = open_records(path, &settings)?;
    let mut record = Record::default();
    let mut writer = BufWriter::with_capacity(1 << 20, out);
    let mut num_rows = 0;
    while records.read(&mut record)? {
        let is_retained = reader
            .convert(&record)
            .map_err(|problem| DataError::row(path, record.line, problem))?;
        if is_retained {
            writer
                .write_all(bytemuck::cast_slice(&reader.row))
                .map_err(write_error)?;
            num_rows += 1;
        }
    }
    writer.flush().map_err(write_error)?;
    drop(writer);
    let mut stats = TableStats {
        classes: settings.classes.clone(),
        ..TableStats::default()
    };
    let holdout = Holdout::new(num_rows, conversion.holdout);
    let row_file = RowFile::new(out, reader.num_features, num_rows);
    let absent_classes = row_file
        .absent_classes(&holdout, conversion.num_classes)
        .map_err(write_error)?;
    let mut statistics = Statistics::default();
    if settings.missing == Some(Fill::Mean) || settings.standardize {
        statistics = match settings.statistics.clone() {
            Some(saved) => saved,
            None => row_file
                .statistics(&holdout, settings.standardize)
                .map_err(write_error)?,
        };
        row_file.fill_and_scale(&statistics).map_err(write_error)?;
        if settings.standardize {
            (stats.means, stats.deviations) = statistics.clone();
        }
    }
    Ok(Metadata {
        preprocessing: (reader.num_features <= MAX_PREPROCESSED_FEATURES)
            .then(|| reader.preprocessing(statistics)),
        count: num_rows,
        token_bytes: 0,
        stats,
        absent_classes,
    })
}

/// A field that produces features.
enum FeatureField {
    /// A numeric field, by index, which produces one feature.
    Number(usize),
    /// A categorical field, by index, with the one-hot offset of each string.
    Categorical(usize, HashMap<String, usize>),
}

/// Converts rows to samples.
struct RowReader<'a> {
    settings: &'a ParseSettings,
    conversion: &'a Conversion<'a>,
    num_features: usize,
    width: usize,
    label: usize,
    columns: Vec<FeatureField>,
    /// Class indices by name. Empty if the classes are unnamed.
    classes: HashMap<&'a str, u32>,
    /// The features of the last row read, followed by its class index stored as f32 bits.
    row: Vec<f32>,
}

impl<'a> RowReader<'a> {
    fn new(conversion: &'a Conversion<'a>, settings: &'a ParseSettings) -> Self {
        // An impossibly large feature count is rejected at the first row.
        let num_features = conversion.num_features;
        let width = settings.width.unwrap_or(num_features.saturating_add(1));
        let label = settings.label.unwrap_or(width.saturating_sub(1));
        let classes = settings
            .classes
            .iter()
            .map(String::as_str)
            .zip(0..)
            .collect();
        Self {
            settings,
            conversion,
            num_features,
            width,
            label,
            columns: Vec::new(),
            classes,
            row: Vec::new(),
        }
    }

    /// Returns the feature fields. Called only after a complete row has been read, so that no
    /// memory is allocated for a width that the file does not have.
    fn feature_fields(&self) -> Result<Vec<FeatureField>, String> {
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
        let column = |field: usize| match self.settings.texts.get(&field) {
            Some(categories) => {
                let positions = categories.iter().enumerate();
                FeatureField::Categorical(
                    field,
                    positions
                        .map(|(index, text)| (text.clone(), index))
                        .collect(),
                )
            }
            None => FeatureField::Number(field),
        };
        let columns: Vec<FeatureField> = fields
            .filter(|field| *field != self.label)
            .map(column)
            .collect();
        let num_features = columns.iter().map(|column| match column {
            FeatureField::Number(_) => 1,
            FeatureField::Categorical(_, categories) => categories.len(),
        });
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

    /// Returns the preprocessing that was applied. Call this after reading all rows.
    fn preprocessing(&self, (means, deviations): Statistics) -> Preprocessing {
        // Column names do not affect the samples, so `ParseSettings` does not store them.
        let path = self.conversion.source;
        let encoding = encoding::lookup(path, self.settings.encoding.as_deref().unwrap_or("utf-8"));
        let dialect = encoding.and_then(|encoding| dialect::detect(path, encoding));
        let names = dialect
            .ok()
            .and_then(|dialect| dialect.names)
            .unwrap_or_default();
        let field = |position: usize| Field {
            name: names.get(position).cloned().unwrap_or_default(),
            index: position,
            texts: self
                .settings
                .texts
                .get(&position)
                .cloned()
                .unwrap_or_default(),
        };
        let positions = self.columns.iter().map(
            |(FeatureField::Number(position) | FeatureField::Categorical(position, _))| *position,
        );
        Preprocessing {
            columns: positions.map(field).collect(),
            label: field(self.label),
            width: self.width,
            scale: self.conversion.scale,
            missing: self.settings.missing,
            means,
            deviations,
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
            match column {
                FeatureField::Number(field) => {
                    let text = record.field(*field);
                    let value = match parse_cell(text, *decimal_comma) {
                        Cell::Number(value) => value,
                        Cell::Missing => match missing {
                            Some(Fill::Drop) => return Ok(false),
                            Some(Fill::Value(value)) => *value,
                            Some(Fill::Mean) => {
                                self.row.push(f32::NAN);
                                continue;
                            }
                            None => return Err(missing_value_problem(*field, text)),
                        },
                        Cell::Text(_) => return Err(not_a_number(*field, text)),
                    };
                    // Features are stored as f32, so they must be finite after the conversion.
                    let feature = (value / self.conversion.scale) as f32;
                    if !feature.is_finite() {
                        return Err(not_a_number(*field, text));
                    }
                    self.row.push(feature);
                }
                FeatureField::Categorical(field, categories) => {
                    let text = record.field(*field);
                    let parsed = parse_cell(text, *decimal_comma);
                    let exact_match = categories.get(&*normalize_nfc(text)).copied();
                    // A numeric category name can be written in several ways.
                    let by_name = || categories.get(&*class_name(parsed)?).copied();
                    let position = match (exact_match.or_else(by_name), parsed, missing) {
                        (Some(position), ..) => Some(position),
                        (None, Cell::Missing, Some(Fill::Drop)) => return Ok(false),
                        (None, Cell::Missing, Some(_)) => None,
                        (None, Cell::Missing, None) => {
                            return Err(missing_value_problem(*field, text));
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
                        (None, Some(Fill::Mean)) => f32::NAN,
                        _ => 0.0,
                    };
                    let start = self.row.len();
                    self.row.resize(start + categories.len(), fill_value);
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
        if let Some(class) = self.classes.get(&*normalize_nfc(text)) {
            return Ok(Some(*class));
        }
        let parsed = parse_cell(text, self.settings.decimal_comma);
        if parsed == Cell::Missing {
            return match self.settings.missing {
                Some(Fill::Drop) => Ok(None),
                _ => Err(missing_label_problem(text)),
            };
        }
        if self.classes.is_empty() {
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
        let name = class_name(parsed).unwrap_or_default();
        match self.classes.get(&*name) {
            Some(class) => Ok(Some(*class)),
            None => Err(format!(
                "the label is {}, which is not one of the job's classes",
                quoted(text)
            )),
        }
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
