//! Conversion of table rows to cached samples: each row's features as f32, followed by its class.
//! Statistics over all rows, such as means, are computed after the rows are written
//! ([`crate::table`]).

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use super::cell::{Cell, cell, class_name, composed};
use super::look::dialect;
use super::options::Fill;
use super::preparation::{Field, MAX_PREPARED, Preparation};
use super::reading::{Reading, Separator};
use super::records::{Record, Records};
use crate::conversion::{Conversion, Metadata};
use crate::encoding::{self, Decoded, Lines};
use crate::error::{DataError, OutError, quoted};
use crate::holdout::Holdout;
use crate::table::{Facts, RowFile, Statistics};
use crate::unpack;

/// Opens a table and skips to its first row.
pub(super) fn records(path: &Path, reading: &Reading) -> Result<Records, DataError> {
    let encoding = encoding::named(path, reading.encoding.as_deref().unwrap_or("utf-8"))?;
    let text = Decoded::new(unpack::open(path)?.bytes, encoding);
    let mut records = Records::new(path, Lines::new(text), reading.separator);
    records.skip_to(reading.first_line)?;
    Ok(records)
}

/// Writes the samples of a table to `out`.
///
/// # Errors
/// Returns an error with the line number if a row is invalid, or an error if IO fails.
pub(super) fn write(
    settings: &Conversion<'_>,
    out: &File,
    out_error: OutError<'_>,
) -> Result<Metadata, DataError> {
    let path = settings.source;
    let reading: Reading = crate::reading::from_text(settings.reading)
        .map_err(|problem| DataError::unsuitable(path, problem))?;
    let mut rows = RowReader::new(settings, &reading);
    let mut records = records(path, &reading)?;
    let mut record = Record::default();
    let mut writer = BufWriter::with_capacity(1 << 20, out);
    let mut num_rows = 0;
    while records.read(&mut record)? {
        let is_kept = rows
            .read(&record)
            .map_err(|problem| DataError::row(path, record.line, problem))?;
        if is_kept {
            writer
                .write_all(bytemuck::cast_slice(&rows.row))
                .map_err(out_error)?;
            num_rows += 1;
        }
    }
    writer.flush().map_err(out_error)?;
    drop(writer);
    let mut facts = Facts {
        classes: reading.classes.clone(),
        ..Facts::default()
    };
    let holdout = Holdout::of(num_rows, settings.holdout);
    let row_file = RowFile::new(out, rows.num_features, num_rows);
    let absent = row_file
        .absent_classes(&holdout, settings.num_classes)
        .map_err(out_error)?;
    let mut statistics = Statistics::default();
    if reading.missing == Some(Fill::Mean) || reading.standardize {
        statistics = match reading.statistics.clone() {
            Some(given) => given,
            None => row_file
                .statistics(&holdout, reading.standardize)
                .map_err(out_error)?,
        };
        row_file.fill_and_scale(&statistics).map_err(out_error)?;
        if reading.standardize {
            (facts.means, facts.deviations) = statistics.clone();
        }
    }
    Ok(Metadata {
        preparation: (rows.num_features <= MAX_PREPARED).then(|| rows.preparation(statistics)),
        number: num_rows,
        width: 0,
        facts,
        absent,
    })
}

/// A field that produces features.
enum FeatureField {
    /// A numeric field, by index, which produces one feature.
    Number(usize),
    /// A categorical field, by index, with the one-hot offset of each string.
    Texts(usize, HashMap<String, usize>),
}

/// Converts rows to samples.
struct RowReader<'a> {
    reading: &'a Reading,
    settings: &'a Conversion<'a>,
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
    fn new(settings: &'a Conversion<'a>, reading: &'a Reading) -> Self {
        // An impossibly large feature count is rejected at the first row.
        let num_features = settings.num_features;
        let width = reading.width.unwrap_or(num_features.saturating_add(1));
        let label = reading.label.unwrap_or(width.saturating_sub(1));
        let classes = reading
            .classes
            .iter()
            .map(String::as_str)
            .zip(0..)
            .collect();
        Self {
            reading,
            settings,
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
    fn columns(&self) -> Result<Vec<FeatureField>, String> {
        if self.label >= self.width {
            let number = self.label.saturating_add(1);
            return Err(format!(
                "data.reading puts the label in field {number}, but rows have {}; remove it \
                 to detect the settings again",
                self.width
            ));
        }
        let all = [(0, self.width - 1)];
        let runs = match &self.reading.features[..] {
            [] => &all[..],
            runs => runs,
        };
        let fields = runs
            .iter()
            .flat_map(|&(first, last)| first..=last.min(self.width - 1));
        let column = |field: usize| match self.reading.texts.get(&field) {
            Some(texts) => {
                let positions = texts.iter().enumerate();
                FeatureField::Texts(
                    field,
                    positions.map(|(at, text)| (text.clone(), at)).collect(),
                )
            }
            None => FeatureField::Number(field),
        };
        let columns: Vec<FeatureField> = fields
            .filter(|field| *field != self.label)
            .map(column)
            .collect();
        let given = columns.iter().map(|column| match column {
            FeatureField::Number(_) => 1,
            FeatureField::Texts(_, texts) => texts.len(),
        });
        let given = given.sum::<usize>();
        if given != self.num_features {
            return Err(format!(
                "the table has {given} features, but data.shape specifies {}; fix \
                 data.shape, or select the columns with data.columns",
                self.num_features
            ));
        }
        Ok(columns)
    }

    /// Returns the preprocessing that was applied. Call this after reading all rows.
    fn preparation(&self, (means, deviations): Statistics) -> Preparation {
        // Column names do not affect the samples, so `Reading` does not store them.
        let path = self.settings.source;
        let encoding = encoding::named(path, self.reading.encoding.as_deref().unwrap_or("utf-8"));
        let dialect = encoding.and_then(|encoding| dialect::find(path, encoding));
        let names = dialect
            .ok()
            .and_then(|dialect| dialect.names)
            .unwrap_or_default();
        let field = |position: usize| Field {
            name: names.get(position).cloned().unwrap_or_default(),
            place: position,
            texts: self
                .reading
                .texts
                .get(&position)
                .cloned()
                .unwrap_or_default(),
        };
        let positions = self
            .columns
            .iter()
            .map(|(FeatureField::Number(position) | FeatureField::Texts(position, _))| *position);
        Preparation {
            columns: positions.map(field).collect(),
            label: field(self.label),
            width: self.width,
            scale: self.settings.scale,
            missing: self.reading.missing,
            means,
            deviations,
        }
    }

    /// Converts a row. Returns `false` if the row must be dropped.
    fn read(&mut self, record: &Record) -> Result<bool, String> {
        let Reading {
            missing,
            decimal_comma,
            ..
        } = self.reading;
        if record.len() != self.width {
            return Err(self.width_problem(record));
        }
        if self.columns.is_empty() {
            self.columns = self.columns()?;
        }
        self.row.clear();
        for column in &self.columns {
            match column {
                FeatureField::Number(field) => {
                    let text = record.field(*field);
                    let value = match cell(text, *decimal_comma) {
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
                    let feature = (value / self.settings.scale) as f32;
                    if !feature.is_finite() {
                        return Err(not_a_number(*field, text));
                    }
                    self.row.push(feature);
                }
                FeatureField::Texts(field, texts) => {
                    let text = record.field(*field);
                    let found = cell(text, *decimal_comma);
                    let known = texts.get(&*composed(text)).copied();
                    // A numeric category name can be written in several ways.
                    let by_name = || texts.get(&*class_name(found)?).copied();
                    let position = match (known.or_else(by_name), found, missing) {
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
                    let absent = match (position, missing) {
                        (None, Some(Fill::Mean)) => f32::NAN,
                        _ => 0.0,
                    };
                    let start = self.row.len();
                    self.row.resize(start + texts.len(), absent);
                    if let Some(position) = position {
                        self.row[start + position] = 1.0;
                    }
                }
            }
        }
        let Some(label) = self.class(record.field(self.label))? else {
            return Ok(false);
        };
        self.row.push(f32::from_bits(label));
        Ok(true)
    }

    /// Returns the class index, or `None` if the row must be dropped.
    fn class(&self, text: &str) -> Result<Option<u32>, String> {
        if let Some(class) = self.classes.get(&*composed(text)) {
            return Ok(Some(*class));
        }
        let found = cell(text, self.reading.decimal_comma);
        if found == Cell::Missing {
            return match self.reading.missing {
                Some(Fill::Drop) => Ok(None),
                _ => Err(missing_label_problem(text)),
            };
        }
        if self.classes.is_empty() {
            let last = self.settings.num_classes.saturating_sub(1);
            return match found {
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
        let name = class_name(found).unwrap_or_default();
        match self.classes.get(&*name) {
            Some(class) => Ok(Some(*class)),
            None => Err(format!(
                "the label is {}, which is not one of the job's classes",
                quoted(text)
            )),
        }
    }

    fn width_problem(&self, record: &Record) -> String {
        let found = record.len();
        if self.reading.width.is_some() {
            return format!(
                "{found} fields, expected {} as in the other rows; fix the row",
                self.width
            );
        }
        let separator = match self.reading.separator {
            Separator::Comma => "",
            other => &format!(" separated by {}", other.display_name()),
        };
        format!(
            "{found} fields{separator}, expected {} features and a label; fix the row or \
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
    let found = if text.is_empty() {
        "missing".to_owned()
    } else {
        format!("{}, which denotes a missing value", quoted(text))
    };
    format!("the label is {found}; fill it in, or set data.missing = \"drop\" to skip such rows")
}

pub(super) fn missing_value_problem(field: usize, text: &str) -> String {
    let found = if text.is_empty() {
        "empty".to_owned()
    } else {
        quoted(text)
    };
    format!(
        "field {} is {found}; fill it in, or set data.missing to \"mean\", a number, or \
         \"drop\" to skip such rows",
        field + 1
    )
}
