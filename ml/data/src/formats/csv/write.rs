//! Turns the rows of a text into samples as ranks read them: the features of each row as f32, followed by its
//! class. What depends on all rows, such as means, is computed once they are written ([`crate::table`]).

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

/// Opens the rows of a table.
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
/// When a row is no sample, with its line; and when the system refuses.
pub(super) fn write(
    settings: &Conversion<'_>,
    out: &File,
    out_error: OutError<'_>,
) -> Result<Metadata, DataError> {
    let path = settings.source;
    let reading: Reading =
        crate::reading::of_text(settings.reading).map_err(|fault| DataError::unfit(path, fault))?;
    let mut rows = RowReader::new(settings, &reading);
    let mut records = records(path, &reading)?;
    let mut record = Record::default();
    let mut writer = BufWriter::with_capacity(1 << 20, out);
    let mut num_rows = 0;
    while records.read(&mut record)? {
        let is_kept = rows
            .read(&record)
            .map_err(|fault| DataError::row(path, record.line, fault))?;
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

/// A field that has features.
enum FeatureField {
    /// The field with this number is one feature.
    Number(usize),
    /// The field with this number has one feature for each text, at the place given with it.
    Texts(usize, HashMap<String, usize>),
}

/// Turns the fields of rows into samples.
struct RowReader<'a> {
    reading: &'a Reading,
    settings: &'a Conversion<'a>,
    num_features: usize,
    width: usize,
    label: usize,
    columns: Vec<FeatureField>,
    /// The numbers of the classes by their names; empty where classes have none.
    classes: HashMap<&'a str, u32>,
    /// The features of the row that was read last, followed by the bits of its class.
    row: Vec<f32>,
}

impl<'a> RowReader<'a> {
    fn new(settings: &'a Conversion<'a>, reading: &'a Reading) -> Self {
        // A product that is too large for any file is refused with the first row.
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

    /// The fields that have features. Called only after a whole row was read, so that no memory is
    /// taken for a width that the file does not have.
    fn columns(&self) -> Result<Vec<FeatureField>, String> {
        if self.label >= self.width {
            let number = self.label.saturating_add(1);
            return Err(format!(
                "data.reading has the label in field {number}, and there are {}; leave it out, and it is found out anew",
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
                let places = texts.iter().enumerate();
                FeatureField::Texts(field, places.map(|(at, text)| (text.clone(), at)).collect())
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
                "the table gives {given} features, and data.shape says {}; mend data.shape, or name the columns \
                 with data.columns",
                self.num_features
            ));
        }
        Ok(columns)
    }

    /// What was made of the rows, once they are read.
    fn preparation(&self, (means, deviations): Statistics) -> Preparation {
        // Names decide no sample, so that a reading has none.
        let path = self.settings.source;
        let encoding = encoding::named(path, self.reading.encoding.as_deref().unwrap_or("utf-8"));
        let dialect = encoding.and_then(|encoding| dialect::find(path, encoding));
        let names = dialect
            .ok()
            .and_then(|dialect| dialect.names)
            .unwrap_or_default();
        let field = |place: usize| Field {
            name: names.get(place).cloned().unwrap_or_default(),
            place,
            texts: self.reading.texts.get(&place).cloned().unwrap_or_default(),
        };
        let places = self
            .columns
            .iter()
            .map(|(FeatureField::Number(place) | FeatureField::Texts(place, _))| *place);
        Preparation {
            columns: places.map(field).collect(),
            label: field(self.label),
            width: self.width,
            scale: self.settings.scale,
            missing: self.reading.missing,
            means,
            deviations,
        }
    }

    /// Reads a row; `false` where it must be left out.
    fn read(&mut self, record: &Record) -> Result<bool, String> {
        let Reading {
            missing,
            decimal_comma,
            ..
        } = self.reading;
        if record.len() != self.width {
            return Err(self.fault_of_width(record));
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
                            None => return Err(fault_of_missing(*field, text)),
                        },
                        Cell::Text(_) => return Err(no_number(*field, text)),
                    };
                    // A feature is used as f32, and must be finite as such.
                    let feature = (value / self.settings.scale) as f32;
                    if !feature.is_finite() {
                        return Err(no_number(*field, text));
                    }
                    self.row.push(feature);
                }
                FeatureField::Texts(field, texts) => {
                    let text = record.field(*field);
                    let found = cell(text, *decimal_comma);
                    let known = texts.get(&*composed(text)).copied();
                    // Categories may be named by numbers, which can be written in different ways.
                    let by_name = || texts.get(&*class_name(found)?).copied();
                    let place = match (known.or_else(by_name), found, missing) {
                        (Some(place), ..) => Some(place),
                        (None, Cell::Missing, Some(Fill::Drop)) => return Ok(false),
                        (None, Cell::Missing, Some(_)) => None,
                        (None, Cell::Missing, None) => return Err(fault_of_missing(*field, text)),
                        (None, ..) => {
                            return Err(format!(
                                "field {} is {}, which data.reading does not have",
                                field + 1,
                                quoted(text)
                            ));
                        }
                    };
                    let absent = match (place, missing) {
                        (None, Some(Fill::Mean)) => f32::NAN,
                        _ => 0.0,
                    };
                    let start = self.row.len();
                    self.row.resize(start + texts.len(), absent);
                    if let Some(place) = place {
                        self.row[start + place] = 1.0;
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

    /// The number of a class; `None` where the row must be left out.
    fn class(&self, text: &str) -> Result<Option<u32>, String> {
        if let Some(class) = self.classes.get(&*composed(text)) {
            return Ok(Some(*class));
        }
        let found = cell(text, self.reading.decimal_comma);
        if found == Cell::Missing {
            return match self.reading.missing {
                Some(Fill::Drop) => Ok(None),
                _ => Err(fault_of_missing_label(text)),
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
                    "the label is {}, expected a whole number from 0 to {last}",
                    quoted(text)
                )),
            };
        }
        let name = class_name(found).unwrap_or_default();
        match self.classes.get(&*name) {
            Some(class) => Ok(Some(*class)),
            None => Err(format!(
                "the label is {}, which is none of the job's classes",
                quoted(text)
            )),
        }
    }

    fn fault_of_width(&self, record: &Record) -> String {
        let found = record.len();
        if self.reading.width.is_some() {
            return format!(
                "{found} fields, expected {} as in the other rows; mend the row",
                self.width
            );
        }
        let separator = match self.reading.separator {
            Separator::Comma => "",
            other => &format!(" between {}", other.words()),
        };
        format!(
            "{found} fields{separator}, expected {} features and a label; mend the row, or data.shape",
            self.num_features
        )
    }
}

fn no_number(field: usize, text: &str) -> String {
    format!(
        "field {} is {}, expected a finite number",
        field + 1,
        quoted(text)
    )
}

pub(super) fn fault_of_missing_label(text: &str) -> String {
    let found = if text.is_empty() {
        "missing".to_owned()
    } else {
        format!("{}, which stands for nothing", quoted(text))
    };
    format!("the label is {found}; fill it in, or leave such rows out with data.missing = \"drop\"")
}

pub(super) fn fault_of_missing(field: usize, text: &str) -> String {
    let found = if text.is_empty() {
        "empty".to_owned()
    } else {
        quoted(text)
    };
    format!(
        "field {} is {found}; fill it in, or say with data.missing what takes its place: \"mean\", a number, \
         or \"drop\" to leave such rows out",
        field + 1
    )
}
