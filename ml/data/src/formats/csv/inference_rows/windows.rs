//! Streams windows over a time series as inputs to a trained model.

use std::collections::VecDeque;
use std::path::Path;

use super::InferenceRows;
use super::keys::KeyColumns;
use crate::error::DataError;
use crate::forecast::Reference;
use crate::formats::csv::series_ids::SeriesIds;
use crate::formats::csv::time::calendar::simplify;
use crate::formats::csv::time::future::NUM_RECENT_TIMES;
use crate::formats::csv::time::{
    TIME_NAMES, TimeOrder, WEAK_TIME_NAMES, invalid_time_problem, is_date, subdivision_names,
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
        Some(series) => Box::new(Windows::new(rows, series)?),
        None => Box::new(rows),
    })
}

/// A reader that yields, for each row, the window that ends with that row. Its label comes from
/// `horizon` rows later in its series, so the last windows of a series have none.
struct Windows<'a> {
    rows: InferenceRows<'a>,
    series: Series,
    ids: SeriesIds,
    tracks: Vec<Track>,
    /// The series of each row that was read beyond the current one. `None` is a row without any
    /// value, which training does not count as a time step.
    ahead: VecDeque<Option<usize>>,
    /// The fields of the current row.
    fields: Vec<String>,
    /// The fields of the row that is forecast.
    future_fields: Vec<String>,
    /// Empty before parser version 4, so that the output of older models keeps its columns.
    key_columns: KeyColumns,
    references: Vec<Reference>,
    label: Option<Vec<u32>>,
    num_missing_targets: u64,
    /// The field indices of the columns that subdivide the time.
    subdivisions: Vec<usize>,
    /// Whether the time column is more than a row index, so that every row needs a valid time.
    is_named_or_dated: bool,
}

/// The state of one series.
#[derive(Default)]
struct Track {
    /// The number of rows, if the table has several series. Without it, the last rows of a series
    /// would wait for their labels until the end of the file.
    len: Option<u64>,
    num_read: u64,
    /// The rows that were read beyond the current one.
    ahead: VecDeque<Step>,
    /// The features of up to `window` consecutive rows, ending with the current one.
    history: VecDeque<Vec<f32>>,
    /// The targets of the window and back to the previous season, newest first.
    past_targets: VecDeque<Option<Vec<f64>>>,
    /// The latest times, ending with that of the current row.
    recent_times: Vec<String>,
    order: TimeOrder,
}

/// One row of a series.
struct Step {
    /// `None` if the model drops the row because of a missing value.
    features: Option<Vec<f32>>,
    targets: Option<Vec<f64>>,
    fields: Vec<String>,
}

impl<'a> Windows<'a> {
    fn new(rows: InferenceRows<'a>, series: Series) -> Result<Self, DataError> {
        let positions = &rows.positions;
        let names = positions.names.as_deref().unwrap_or_default();
        let targets = positions.labels.as_deref().unwrap_or_default();
        let subdivisions: Vec<usize> = subdivision_names(rows.preprocessing.forecast.is_some())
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
        let key_columns = match rows.preprocessing.layout {
            Some(_) => KeyColumns::new(positions, &subdivisions),
            None => KeyColumns::default(),
        };
        let mut ids = SeriesIds::new(positions.series.clone());
        let mut tracks = Vec::new();
        if !positions.series.is_empty() {
            let mut all = InferenceRows::open(rows.path, rows.preprocessing, &[])?;
            // An unreadable row is reported when its turn comes.
            while all.records.read(&mut all.record).unwrap_or(false) {
                *track_mut(&mut tracks, ids.of(&all.record))
                    .len
                    .get_or_insert(0) += 1;
            }
        }
        Ok(Self {
            rows,
            series,
            ids,
            tracks,
            ahead: VecDeque::new(),
            fields: Vec::new(),
            future_fields: Vec::new(),
            key_columns,
            references: Vec::new(),
            label: None,
            num_missing_targets: 0,
            subdivisions,
            is_named_or_dated: is_named,
        })
    }

    /// Whether the next row is queued, along with the row of its label if there is one.
    fn has_next(&self) -> bool {
        let is_ready = |id: usize| {
            let track = &self.tracks[id];
            track.ahead.len() > self.series.horizon as usize || track.len == Some(track.num_read)
        };
        self.ahead.front().is_some_and(|id| id.is_none_or(is_ready))
    }

    fn read_ahead(&mut self) -> Result<(), DataError> {
        while !self.has_next() {
            let mut features = Vec::new();
            let Some(row) = self.rows.read(&mut features)? else {
                break;
            };
            if self.rows.record.is_empty() {
                self.ahead.push_back(None);
                continue;
            }
            let id = self.ids.of(&self.rows.record);
            self.record_time(id)?;
            let targets = self.rows.targets()?;
            // A change from an imputed mean would be far from the truth.
            let is_gap = targets.is_none() && self.rows.preprocessing.forecast.is_some();
            self.num_missing_targets += u64::from(is_gap);
            let track = track_mut(&mut self.tracks, id);
            track.ahead.push_back(Step {
                features: (row == Row::Read && !is_gap).then_some(features),
                targets,
                fields: self.rows.record.fields().map(str::to_owned).collect(),
            });
            track.num_read += 1;
            self.ahead.push_back(Some(id));
        }
        Ok(())
    }

    /// Moves to the next row of a series, and appends its window if that is complete.
    fn advance(&mut self, id: usize, features: &mut Vec<f32>) -> Row {
        let window = self.window();
        let preprocessing = self.rows.preprocessing;
        let track = &mut self.tracks[id];
        let forecast = preprocessing.forecast.as_ref();
        let step = track
            .ahead
            .pop_front()
            .expect("invariant: the row is queued");
        let lag = forecast.and_then(|forecast| forecast.seasonal_lag(self.series));
        track.past_targets.truncate(lag.unwrap_or(0).max(window));
        track.past_targets.push_front(step.targets);
        self.fields = step.fields;
        if track.recent_times.len() == NUM_RECENT_TIMES {
            track.recent_times.remove(0);
        }
        let time = self
            .rows
            .positions
            .time
            .and_then(|index| self.fields.get(index));
        track.recent_times.extend(time.cloned());
        if track.history.len() == window {
            track.history.pop_front();
        }
        match step.features {
            Some(row) => track.history.push_back(row),
            None => track.history.clear(),
        }
        if track.history.len() < window {
            return Row::Dropped;
        }
        let start = features.len();
        features.extend(track.history.iter().flatten());
        if let Some(forecast) = forecast {
            forecast.difference(&mut features[start..]);
        }
        let reference = |target: usize| {
            let past = |lag: usize| Some(track.past_targets.get(lag)?.as_ref()?[target]);
            Reference::for_window(forecast, self.series, target, past)
        };
        self.references = (0..preprocessing.targets.len()).map(reference).collect();
        let future = track.ahead.get(self.series.horizon as usize - 1);
        self.future_fields = match future {
            Some(step) => step.fields.clone(),
            None => self
                .key_columns
                .future_row(&track.recent_times, self.series.horizon),
        };
        let future = future.and_then(|step| step.targets.as_ref());
        self.label = future.map(|values| Reference::labels(&self.references, values));
        Row::Read
    }

    /// Checks that some series had enough rows for a forecast.
    fn check_length(&self) -> Result<(), DataError> {
        let lengths = self.tracks.iter().map(|track| track.num_read);
        let longest = lengths.max().unwrap_or(0);
        if longest >= self.series.window.into() {
            return Ok(());
        }
        let problem = format!(
            "the {}series has {}, but the model needs the last {} (data.window) for a forecast; \
             add earlier rows",
            if self.tracks.len() > 1 {
                "longest "
            } else {
                ""
            },
            format_count(longest, "row"),
            self.series.window
        );
        Err(DataError::unsuitable(self.rows.path, problem))
    }

    /// Records the time of the last row read, and rejects a row without one, as training does.
    fn record_time(&mut self, id: usize) -> Result<(), DataError> {
        let rows = &self.rows;
        let record = &self.rows.record;
        let Some((index, field)) = rows.positions.time.zip(rows.preprocessing.time.as_ref()) else {
            return Ok(());
        };
        let time = &*simplify(record.field(index));
        let track = track_mut(&mut self.tracks, id);
        self.is_named_or_dated |= track.num_read == 0 && is_date(time);
        let parts = self.subdivisions.iter().map(|part| record.field(*part));
        track.order.record(record.line, time, parts);
        match track.order.steps().first_invalid {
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

/// Returns the state of a series, which is added if it is new.
fn track_mut(tracks: &mut Vec<Track>, id: usize) -> &mut Track {
    tracks.resize_with(tracks.len().max(id + 1), Track::default);
    &mut tracks[id]
}

impl SampleReader for Windows<'_> {
    fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError> {
        self.read_ahead()?;
        self.fields.clear();
        self.future_fields.clear();
        self.label = None;
        match self.ahead.pop_front() {
            Some(Some(id)) => Ok(Some(self.advance(id, features))),
            Some(None) => Ok(Some(Row::Dropped)),
            None => self.check_length().map(|()| None),
        }
    }

    fn read_label(&self, labels: &mut Vec<u32>) -> Result<bool, DataError> {
        labels.extend(self.label.iter().flatten());
        Ok(self.label.is_some())
    }

    fn references(&self) -> &[Reference] {
        &self.references
    }

    fn expect_labels(&self) -> Result<(), DataError> {
        self.rows.expect_labels()
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.rows.warnings();
        let is_short = |track: &&Track| track.num_read < self.series.window.into();
        if let count @ 1.. = self.tracks.iter().filter(is_short).count() {
            warnings.push(format!(
                "series that are shorter than the window get no forecast: {count}"
            ));
        }
        if let count @ 1.. = self.num_missing_targets {
            warnings.push(format!(
                "windows with a missing target get no forecast; rows without one: {count}"
            ));
        }
        if self.rows.positions.series.len() < self.rows.preprocessing.series_columns().count() {
            warnings.push(
                "the table lacks a column of data.series; add it if there are several series"
                    .to_owned(),
            );
        }
        let steps = TimeOrder::total(self.tracks.iter().map(|track| &track.order));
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

    fn key_names(&self) -> Vec<String> {
        self.key_columns
            .names(self.rows.positions.names.as_deref().unwrap_or_default())
    }

    fn keys(&self) -> Vec<String> {
        self.key_columns.values(&self.fields, &self.future_fields)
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
