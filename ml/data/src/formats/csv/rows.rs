//! Converts the fields of each table row to features and a label, as the parse settings specify.

use std::collections::BTreeMap;
use std::path::Path;

use super::cell::{Cell, parse_cell};
use super::gaps::GapFiller;
use super::ids::IdCollector;
use super::names::NameIndex;
use super::records::{Record, Records};
use super::series_ids::SeriesIds;
use super::settings::{ParseSettings, Separator};
use super::thousands::ungroup;
use crate::conversion::Conversion;
use crate::decompress;
use crate::encoding::{self, Lines, TextDecoder};
use crate::error::{DataError, quoted};
use crate::objective::Objective;
use crate::preprocessing::{Field, MissingValues, Preprocessing};
use crate::series::row_tail;
use crate::source::Source;

/// Opens a table and skips to its first row.
pub(super) fn open_records(path: &Path, settings: &ParseSettings) -> Result<Records, DataError> {
    let encoding = encoding::lookup(path, settings.encoding.as_deref().unwrap_or("utf-8"))?;
    let source = Source::new(path, settings.layout.as_ref());
    let text = TextDecoder::new(decompress::open(source)?.bytes, encoding);
    let mut records = Records::new(path, Lines::new(text), settings.separator);
    records.cleanup.clone_from(&settings.cleanup);
    records.skip_to(settings.first_line)?;
    Ok(records)
}

/// Converts rows to samples.
pub(super) struct RowReader<'a> {
    settings: &'a ParseSettings,
    conversion: &'a Conversion<'a>,
    /// The number of features in a row, which for a series is less than in a sample.
    pub(super) num_features: usize,
    pub(super) label_len: usize,
    width: usize,
    /// The fields of the class or the targets, or the label field that is left out.
    labels: Vec<usize>,
    /// The feature columns, without their names.
    columns: Vec<Field>,
    /// The categories of the categorical columns, by column index.
    categories: BTreeMap<usize, NameIndex<'a>>,
    /// The ids of the embedded columns, by column index.
    ids: BTreeMap<usize, IdCollector>,
    /// The class names. Empty if the classes are unnamed.
    classes: NameIndex<'a>,
    series_ids: SeriesIds,
    /// The features of the last row read, followed by its targets or its class index as f32 bits.
    row: Vec<f32>,
}

impl<'a> RowReader<'a> {
    pub(super) fn new(conversion: &'a Conversion<'a>, settings: &'a ParseSettings) -> Self {
        // An impossibly large feature count is rejected at the first row.
        let window = settings.series.map_or(1, |series| series.window as usize);
        let num_features = conversion.num_features / window;
        let label_len = conversion
            .objective
            .label_len(conversion.num_classes as usize);
        let width = settings
            .width
            .unwrap_or(num_features.saturating_add(label_len));
        let labels = match (conversion.objective, settings.label) {
            (Objective::Regression, _) if !settings.targets.is_empty() => settings.targets.clone(),
            (_, Some(label)) => vec![label],
            (_, None) => (width.saturating_sub(label_len)..width).collect(),
        };
        let categories = settings.categories.iter();
        let series_columns = settings
            .forecast
            .iter()
            .flat_map(|forecast| &forecast.series_columns);
        Self {
            settings,
            conversion,
            num_features,
            label_len,
            width,
            labels,
            columns: Vec::new(),
            categories: categories
                .map(|(index, names)| (*index, NameIndex::new(names)))
                .collect(),
            ids: BTreeMap::new(),
            classes: NameIndex::new(&settings.classes),
            series_ids: SeriesIds::new(series_columns.map(|column| column.index).collect()),
            row: Vec::new(),
        }
    }

    /// Converts all rows, and calls `visit` for each one that is not dropped.
    pub(super) fn for_each_sample(
        &mut self,
        mut visit: impl FnMut(&[f32]) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let path = self.conversion.source;
        let mut records = open_records(path, self.settings)?;
        let mut record = Record::default();
        let forecast = self.settings.forecast.as_ref();
        let mut gaps = forecast
            .filter(|forecast| forecast.fills_gaps)
            .map(|forecast| {
                let series = forecast.series_columns.iter().map(|column| column.index);
                GapFiller::new(self.labels.clone(), series.collect())
            });
        while records.read(&mut record)? {
            if gaps.as_mut().is_some_and(|gaps| !gaps.fill(&mut record)) {
                continue;
            }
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
        if let Some(label) = self.labels.iter().find(|label| **label >= self.width) {
            let field_number = label.saturating_add(1);
            return Err(format!(
                "data.reading puts the label in field {field_number}, but rows have {}; remove it \
                 to detect the settings again",
                self.width
            ));
        }
        if self.label_len > 0 && self.labels.len() != self.label_len {
            return Err(format!(
                "data.reading lists {} label fields, but the job has {}; remove it to detect the \
                 settings again",
                self.labels.len(),
                self.label_len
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
            thousands: self.settings.thousands.get(&index).copied(),
            is_duration: false,
            has_codes: self.settings.codes.contains(&index),
            is_embedded: self.settings.num_ids.contains_key(&index),
        };
        let columns: Vec<Field> = fields
            .filter(|field| self.settings.series.is_some() || !self.labels.contains(field))
            .map(column)
            .collect();
        let num_features = columns.iter().map(Field::num_features).sum::<usize>();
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
    pub(super) fn into_preprocessing(mut self) -> Preprocessing {
        for column in &mut self.columns {
            if let Some(ids) = self.ids.remove(&column.index) {
                column.categories = ids.into_names();
            }
        }
        let field = |index: &usize| Field {
            index: *index,
            offset: self.settings.target_offsets.get(index).copied(),
            thousands: self.settings.thousands.get(index).copied(),
            has_codes: self.settings.codes.contains(index),
            ..Field::default()
        };
        let objective = self.conversion.objective;
        let (label, targets) = match objective {
            Objective::Regression => (None, self.labels.iter().map(field).collect()),
            _ => (self.labels.first().map(field), Vec::new()),
        };
        Preprocessing {
            columns: self.columns,
            objective,
            label,
            targets,
            series: self.settings.series,
            forecast: self.settings.forecast.clone(),
            time: self.settings.time.as_ref().map(field),
            layout: self.settings.layout.clone(),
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
            let field = column.index;
            let text = &*ungroup(record.field(field), column.thousands);
            if let Some(num_ids) = self.settings.num_ids.get(&field) {
                let index = match (parse_cell(text, false), missing) {
                    (Cell::Missing, Some(MissingValues::Drop)) => return Ok(false),
                    (Cell::Missing, Some(_)) => 0,
                    (Cell::Missing, None) => return Err(missing_value_problem(field, text)),
                    _ => (self.ids.entry(field).or_default()).index(text, column.has_codes),
                };
                if index > *num_ids {
                    return Err(format!(
                        "field {} has more than the {num_ids} values in data.reading; remove it to \
                         detect the settings again",
                        field + 1
                    ));
                }
                self.row.push(index as f32);
                continue;
            }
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
        for field in &self.labels[..self.label_len] {
            let separator = self.settings.thousands.get(field).copied();
            let text = &*ungroup(record.field(*field), separator);
            if self.conversion.objective != Objective::Regression {
                let Some(class) = self.class_index(text)? else {
                    return Ok(false);
                };
                self.row.push(f32::from_bits(class));
                continue;
            }
            let offset = self.settings.target_offsets.get(field).unwrap_or(&0.0);
            match (self.target(*field, text)?, &self.settings.forecast) {
                (None, _) => return Ok(false),
                (Some(value), Some(_)) => row_tail::push_target(&mut self.row, value),
                (Some(value), None) => self.row.push((value - offset) as f32),
            }
        }
        if self.settings.forecast.is_some() {
            row_tail::push_series(&mut self.row, self.series_ids.of(record));
        }
        Ok(true)
    }

    /// Returns the value of a target, or `None` if the row must be dropped.
    fn target(&self, field: usize, text: &str) -> Result<Option<f64>, String> {
        match parse_cell(text, self.settings.decimal_comma) {
            Cell::Number(value) if (value as f32).is_finite() => Ok(Some(value)),
            Cell::Missing if self.settings.drops_rows() => Ok(None),
            Cell::Missing => Err(missing_label_problem(text)),
            _ => Err(not_a_number(field, text)),
        }
    }

    /// Returns the class index, or `None` if the row must be dropped.
    fn class_index(&self, text: &str) -> Result<Option<u32>, String> {
        let is_named = !self.settings.classes.is_empty();
        if is_named && let Some(class) = self.classes.find(text) {
            return Ok(Some(class));
        }
        let parsed = parse_cell(text, self.settings.decimal_comma);
        if parsed == Cell::Missing {
            return if self.settings.drops_rows() {
                Ok(None)
            } else {
                Err(missing_label_problem(text))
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
