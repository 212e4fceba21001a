//! Detects a time series and its time column, and checks that the table can be cut into windows.

use std::path::Path;

use super::columns::{MAX_DISTINCT_STRINGS, Table};
use super::dialect::Dialect;
use super::problems::is_index;
use crate::error::DataError;
use crate::formats::csv::options::Options;
use crate::formats::csv::records::Record;
use crate::formats::csv::rows::open_records;
use crate::formats::csv::settings::ParseSettings;
use crate::formats::csv::time::{
    BLANK_LINE_PROBLEM, SUBDIVISION_NAMES, Steps, TIME_NAMES, TimeOrder, WEAK_TIME_NAMES,
    invalid_time_problem, is_date,
};
use crate::humanize::{format_count, format_integer};
use crate::preprocessing::MissingValues;
use crate::series::Series;

/// A shorter table with several features is not detected as a series.
const MIN_DETECTED_ROWS: u64 = 30;

/// The default window is a twentieth of the series, up to this length.
const MAX_DEFAULT_WINDOW: u64 = 24;

/// The time axis of a table.
pub(super) struct Timeline {
    /// The time column, followed by the columns that subdivide it. Empty if there is none.
    pub(super) columns: Vec<usize>,
    /// Whether the time column is more than a row index, which any table may have.
    is_named_or_dated: bool,
    steps: Steps,
    /// The first blank line between the values of a single column.
    first_blank: Option<u64>,
}

/// Returns the column that holds dates or has the name of a time, unless it is a target.
pub(super) fn find_time_column(
    dialect: &Dialect,
    table: &Table,
    targets: &[usize],
) -> Option<usize> {
    let holds_dates = |index: usize| {
        let first = table.columns[index].first_text.as_ref();
        first.is_some_and(|(_, text)| is_date(text))
    };
    // Categories such as the age group `10-19` also look like dates, but they repeat.
    let min_distinct = table.num_rows.min(MAX_DISTINCT_STRINGS as u64) / 2;
    let dated = (0..dialect.width).filter(|index| {
        holds_dates(*index) && table.columns[*index].values.len() as u64 > min_distinct
    });
    let find_named = |name: &&str| {
        let index = dialect.find_name(name)?;
        (table.columns[index].num_strings == 0 || holds_dates(index)).then_some(index)
    };
    let first = &table.columns[0];
    let holds_years = first.is_integer
        && (1000.0..3000.0).contains(&first.min)
        && first.max - first.min + 1.0 == table.num_rows as f64;
    let mut candidates = (TIME_NAMES.iter().filter_map(find_named))
        .chain(dated)
        .chain(WEAK_TIME_NAMES.iter().filter_map(find_named))
        .chain(holds_years.then_some(0));
    candidates.find(|index| dialect.width > 1 && !targets.contains(index))
}

impl Timeline {
    /// Finds the time column among those that are not `targets`, and reads the file to check its order.
    pub(super) fn read(
        path: &Path,
        dialect: &Dialect,
        table: &Table,
        settings: &ParseSettings,
        targets: &[usize],
    ) -> Result<Self, DataError> {
        let time = find_time_column(dialect, table, targets);
        let is_counter = is_index(dialect, table, 0) && !targets.contains(&0);
        let mut columns = Vec::from_iter(time.or(is_counter.then_some(0)));
        let subdivisions: Vec<usize> = (SUBDIVISION_NAMES.iter())
            .filter_map(|name| dialect.find_name(name))
            .filter(|index| !columns.contains(index) && !targets.contains(index))
            .collect();
        let (mut records, mut record) = (open_records(path, settings)?, Record::default());
        let (mut order, mut blank, mut first_blank) = (TimeOrder::default(), None, None);
        while (dialect.width == 1 || !columns.is_empty()) && records.read_next(&mut record)? {
            if record.is_empty() {
                blank = blank.or(Some(record.line)).filter(|_| dialect.width == 1);
                continue;
            }
            first_blank = blank;
            if let Some(index) = columns.first().filter(|index| **index < record.len()) {
                let parts = subdivisions.iter().filter(|part| **part < record.len());
                let parts = parts.map(|part| record.field(*part));
                order.record(record.line, record.field(*index), parts);
            }
        }
        if order.needs_subdivisions() {
            columns.extend(subdivisions);
        }
        Ok(Self {
            columns,
            is_named_or_dated: time.is_some(),
            steps: order.steps(),
            first_blank,
        })
    }

    /// Returns the windows that the job asks for, or the default ones if the table looks like a
    /// series.
    pub(super) fn series(
        &self,
        table: &Table,
        num_targets: usize,
        options: &Options<'_>,
    ) -> Option<Series> {
        let is_used = |index: &usize| {
            let column = &table.columns[*index];
            !self.columns.contains(index) && !column.is_empty() && !column.is_constant_text()
        };
        let has_only_targets = (0..table.columns.len()).filter(is_used).count() == num_targets;
        // A table that is sorted newest first is detected too, so that it is rejected.
        let is_sorted = (self.steps.num_backward == 0) != (self.steps.num_forward == 0)
            && self.steps.first_repeat.is_none();
        let is_series = options.requires_series()
            || has_only_targets
            || self.is_named_or_dated && is_sorted && table.num_rows >= MIN_DETECTED_ROWS;
        let default_window = (table.num_rows / 20).clamp(2, MAX_DEFAULT_WINDOW) as u32;
        // One feature that happens to be called "time" or "year" does not make a series.
        let is_shuffled = self.steps.num_forward > 0 && self.is_mostly_unsorted();
        (is_series && (options.requires_series() || !is_shuffled)).then(|| Series {
            window: options.window.unwrap_or(default_window),
            horizon: options.horizon.unwrap_or(1),
        })
    }

    /// Returns the names of the time columns for use in messages.
    fn name(&self, dialect: &Dialect) -> String {
        let names = self.columns.iter().map(|index| dialect.column_name(*index));
        names.collect::<Vec<_>>().join("/")
    }

    /// Whether time goes back too often for a change of clocks or a typo.
    fn is_mostly_unsorted(&self) -> bool {
        self.steps.num_backward * 10 > self.steps.num_forward
    }

    /// Warns if the time column does not increase in every row.
    pub(super) fn warning(&self, dialect: &Dialect, is_series: bool) -> Option<String> {
        let name = self.name(dialect);
        let (line, change) = match self.steps.first_backward {
            Some(line) => (line, "goes back"),
            None => (self.steps.first_repeat?, "repeats"),
        };
        match is_series {
            true => Some(format!(
                "the time in {name} {change} on line {line}, but rows are read as consecutive \
                 steps of one series; sort the rows, and keep one row per time"
            )),
            false => self.is_named_or_dated.then(|| {
                format!(
                    "the table is not read as a time series, because {name} {change} on line \
                     {line}; to forecast, sort the rows and set data.window"
                )
            }),
        }
    }

    /// Reports a series that is unsorted, too short or has gaps. Returns the offending line, or 0.
    pub(super) fn problem(
        &self,
        dialect: &Dialect,
        table: &Table,
        series: Series,
        features: &[usize],
        options: &Options<'_>,
    ) -> Option<(u64, String)> {
        if let Some(line) = self.steps.first_backward
            && self.is_mostly_unsorted()
        {
            let name = self.name(dialect);
            let problem = format!(
                "the time in {name} is earlier than in the row before; sort the rows from oldest \
                 to newest, or set data.window = 0 if the table is not a time series"
            );
            return Some((line, problem));
        }
        // A counter or a list of row names need not be a time.
        if let Some(line) = self.steps.first_invalid.filter(|_| self.is_named_or_dated) {
            let name = dialect.column_name(*self.columns.first()?);
            return Some((line, invalid_time_problem(&name)));
        }
        // One sample for training and one for validation.
        if series.num_samples(table.num_rows) < 2 {
            let problem = format!(
                "the series has {}, but data.window = {} and data.horizon = {} need at least {}; \
                 use a shorter window or a longer series",
                format_count(table.num_rows, "row"),
                series.window,
                series.horizon,
                format_integer(series.label_row(2))
            );
            return Some((0, problem));
        }
        if let Some(line) = self.first_blank {
            return Some((line, BLANK_LINE_PROBLEM.to_owned()));
        }
        let gaps = features.iter().filter_map(|index| {
            let (line, _) = table.columns[*index].first_missing.as_ref()?;
            Some((*line, *index))
        });
        let drops_rows = options.missing == Some(MissingValues::Drop);
        let (line, index) = gaps.min().filter(|_| drops_rows)?;
        let problem = format!(
            "{} is missing, and data.missing = \"drop\" would leave a gap in the time series; \
             fill it in, or set data.missing to \"mean\" or a number",
            dialect.column_name(index)
        );
        Some((line, problem))
    }
}
