//! Streams windows over a time series as inputs to a trained model.

use std::collections::VecDeque;
use std::path::Path;

use super::InferenceRows;
use crate::error::DataError;
use crate::formats::csv::time::{
    SUBDIVISION_NAMES, TIME_NAMES, TimeOrder, WEAK_TIME_NAMES, invalid_time_problem, is_date,
};
use crate::humanize::format_count;
use crate::preprocessing::Preprocessing;
use crate::reader::{Input, Row, SampleReader};
use crate::series::Series;

/// Opens a table as inputs to a model: its rows, or windows over them for a forecasting model.
///
/// # Errors
/// Returns an error if the file is not a table or is missing required columns.
pub fn open_samples<'a>(
    path: &'a Path,
    preprocessing: &'a Preprocessing,
    classes: &'a [String],
) -> Result<Box<dyn SampleReader + 'a>, DataError> {
    let rows = InferenceRows::open(path, preprocessing, classes)?;
    Ok(match preprocessing.series {
        Some(series) => Box::new(Windows::new(rows, series)),
        None => Box::new(rows),
    })
}

/// A reader that yields, for each row, the window that ends with that row. Its label comes from
/// `horizon` rows later, so the last windows of a file have none.
struct Windows<'a> {
    rows: InferenceRows<'a>,
    series: Series,
    /// The features of up to `window` consecutive rows, ending with the current one.
    history: VecDeque<Vec<f32>>,
    /// The fields of the current row.
    fields: Vec<String>,
    /// The rows that were read beyond the current one. `None` is a row without any value, which
    /// training does not count as a time step.
    ahead: VecDeque<Option<Step>>,
    num_steps_ahead: u32,
    num_steps: u64,
    order: TimeOrder,
    /// The field indices of the columns that subdivide the time.
    subdivisions: Vec<usize>,
    /// Whether the time column is more than a row index, so that every row needs a valid time.
    is_named_or_dated: bool,
}

/// One row of the series.
struct Step {
    /// `None` if the model drops the row because of a missing value.
    features: Option<Vec<f32>>,
    label: Option<Vec<u32>>,
    fields: Vec<String>,
}

impl<'a> Windows<'a> {
    fn new(rows: InferenceRows<'a>, series: Series) -> Self {
        let positions = &rows.positions;
        let names = positions.names.as_deref().unwrap_or_default();
        let targets = positions.labels.as_deref().unwrap_or_default();
        let subdivisions = (SUBDIVISION_NAMES.iter())
            .filter_map(|part| {
                names
                    .iter()
                    .position(|name| name.eq_ignore_ascii_case(part))
            })
            .filter(|index| Some(*index) != positions.time && !targets.contains(index))
            .collect();
        let is_named = rows.preprocessing.time.as_ref().is_some_and(|time| {
            let mut names = TIME_NAMES.iter().chain(&WEAK_TIME_NAMES);
            names.any(|name| time.name.eq_ignore_ascii_case(name))
        });
        Self {
            rows,
            series,
            history: VecDeque::new(),
            fields: Vec::new(),
            ahead: VecDeque::new(),
            num_steps_ahead: 0,
            num_steps: 0,
            order: TimeOrder::default(),
            subdivisions,
            is_named_or_dated: is_named,
        }
    }

    /// Reads until the next step and the one with its label are queued, or the file ends.
    fn read_ahead(&mut self) -> Result<(), DataError> {
        while self.num_steps_ahead <= self.series.horizon {
            let (mut features, mut label) = (Vec::new(), Vec::new());
            let Some(row) = self.rows.read(&mut features)? else {
                break;
            };
            if self.rows.record.is_empty() {
                self.ahead.push_back(None);
                continue;
            }
            self.record_time()?;
            self.ahead.push_back(Some(Step {
                features: (row == Row::Read).then_some(features),
                label: self.rows.read_label(&mut label)?.then_some(label),
                fields: self.rows.record.fields().map(str::to_owned).collect(),
            }));
            self.num_steps_ahead += 1;
            self.num_steps += 1;
        }
        Ok(())
    }

    /// Records the time of the last row read, and rejects a row without one, as training does.
    fn record_time(&mut self) -> Result<(), DataError> {
        let (rows, record) = (&self.rows, &self.rows.record);
        let Some((index, field)) = rows.positions.time.zip(rows.preprocessing.time.as_ref()) else {
            return Ok(());
        };
        let time = record.field(index);
        self.is_named_or_dated |= self.num_steps == 0 && is_date(time);
        let parts = self.subdivisions.iter().map(|part| record.field(*part));
        self.order.record(record.line, time, parts);
        match self.order.steps().first_invalid {
            Some(line) if self.is_named_or_dated => {
                let problem = invalid_time_problem(&field.display_name());
                Err(DataError::row(rows.path, line, problem))
            }
            _ => Ok(()),
        }
    }

    fn window(&self) -> usize {
        self.series.window as usize
    }
}

impl SampleReader for Windows<'_> {
    fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError> {
        self.read_ahead()?;
        self.fields.clear();
        let step = match self.ahead.pop_front() {
            Some(Some(step)) => step,
            Some(None) => return Ok(Some(Row::Dropped)),
            None if self.num_steps >= u64::from(self.series.window) => return Ok(None),
            None => {
                let problem = format!(
                    "the series has {}, but the model needs the last {} (data.window) for a \
                     forecast; add earlier rows",
                    format_count(self.num_steps, "row"),
                    self.series.window
                );
                return Err(DataError::unsuitable(self.rows.path, problem));
            }
        };
        self.num_steps_ahead -= 1;
        self.fields = step.fields;
        if self.history.len() == self.window() {
            self.history.pop_front();
        }
        match step.features {
            Some(row) => self.history.push_back(row),
            None => self.history.clear(),
        }
        if self.history.len() < self.window() {
            return Ok(Some(Row::Dropped));
        }
        features.extend(self.history.iter().flatten());
        Ok(Some(Row::Read))
    }

    fn read_label(&self, labels: &mut Vec<u32>) -> Result<bool, DataError> {
        // Reading ahead stops at the row with the label, unless the file ends before it.
        let last = self.ahead.back().and_then(Option::as_ref);
        let last = last.filter(|_| self.num_steps_ahead == self.series.horizon);
        let label = last.and_then(|step| step.label.as_ref());
        labels.extend(label.into_iter().flatten());
        Ok(label.is_some())
    }

    fn expect_labels(&self) -> Result<(), DataError> {
        self.rows.expect_labels()
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.rows.warnings();
        let steps = self.order.steps();
        warnings.extend(steps.first_backward.map(|line| {
            format!(
                "the time goes back on line {line}, but rows are read as consecutive steps of one \
                 series; sort them from oldest to newest"
            )
        }));
        // Subdivisions are found by name, so a file that lacks the header may only seem to repeat.
        let lacks_header = self.rows.positions.names.is_none()
            && (self.rows.preprocessing.time.as_ref()).is_some_and(|time| !time.name.is_empty());
        warnings.extend(steps.first_repeat.filter(|_| !lacks_header).map(|line| {
            format!(
                "the time repeats on line {line}, but rows are read as consecutive steps of one \
                 series; keep one row per time"
            )
        }));
        warnings
    }

    fn find_column(&self, name: &str) -> Result<usize, DataError> {
        self.rows.find_column(name)
    }

    fn field(&self, column: usize) -> &str {
        self.fields.get(column).map_or("", String::as_str)
    }

    fn inputs(&self) -> Vec<Input> {
        let row_len = self.rows.preprocessing.num_features();
        let mut inputs = self.rows.inputs();
        for input in &mut inputs {
            let in_row = std::mem::take(&mut input.features);
            for step in 0..self.window() {
                (input.features).extend(in_row.iter().map(|index| step * row_len + index));
            }
        }
        inputs
    }

    fn feature_names(&self) -> Vec<String> {
        let names = self.rows.feature_names();
        let lags = (0..self.window()).rev();
        let names = lags.flat_map(|lag| {
            names.iter().map(move |name| match lag {
                0 => format!("{name}[t]"),
                lag => format!("{name}[t-{lag}]"),
            })
        });
        names.collect()
    }

    fn feature_units(&self) -> Vec<(f64, f64)> {
        self.rows.feature_units().repeat(self.window())
    }
}
