//! Detects a time series and its time column, and checks that the table can be cut into windows.

use super::columns::{MAX_DISTINCT_STRINGS, Table, Typing};
use super::dialect::Dialect;
use super::evidence::Evidence;
use super::label::find_column;
use super::problems::is_index;
use super::scan::{Scan, Scanner};
use crate::error::DataError;
use crate::forecast::Forecast;
use crate::formats::csv::options::Options;
use crate::formats::csv::settings::ParseSettings;
use crate::formats::csv::time::{
    BLANK_LINE_PROBLEM, TIME_NAMES, WEAK_TIME_NAMES, invalid_time_problem, is_date,
    subdivision_names,
};
use crate::humanize::{format_count, format_integer};
use crate::keys;
use crate::parser_version::ParserVersion;
use crate::preprocessing::{Field, MissingValues};
use crate::series::Series;

/// A shorter table with several features is not detected as a series.
const MIN_DETECTED_ROWS: u64 = 30;

/// The default window is a twentieth of the series, up to this length.
const MAX_DEFAULT_WINDOW: u64 = 24;

/// From parser version 3 on, the default window of a short series grows towards this length.
const MIN_DEFAULT_WINDOW: u64 = 8;

/// From parser version 3 on, the default window covers a season of up to this length.
const MAX_COVERED_SEASON: u64 = 64;

/// A series whose range is this many times below the widest has almost no weight in the loss.
const MAX_RANGE_RATIO: f64 = 20.0;

/// The time axis of a table.
pub(super) struct Timeline {
    /// The time column, followed by the columns that subdivide it. Empty if there is none.
    pub(super) columns: Vec<usize>,
    /// Whether the time column is more than a row index, which any table may have.
    is_named_or_dated: bool,
    pub(super) scan: Scan,
}

/// Returns the column that holds dates or has the name of a time, unless it is a target.
pub(super) fn find_time_column(
    dialect: &Dialect,
    table: &Table,
    targets: &[usize],
) -> Option<usize> {
    let holds_dates = |index: usize| {
        let column = &table.columns[index];
        let first = column.first_text.as_ref();
        !column.has_unit_sign && first.is_some_and(|(_, text)| is_date(text))
    };
    // Categories such as the age group `10-19` also look like dates, but they repeat.
    let min_distinct = table.num_rows.min(MAX_DISTINCT_STRINGS as u64) / 2;
    let dated = (0..dialect.width).filter(|index| {
        let column = &table.columns[*index];
        holds_dates(*index) && !column.may_hold_ids && column.values.len() as u64 > min_distinct
    });
    let find_named = |name: &&str| {
        let index = dialect.find_name(name)?;
        let column = &table.columns[index];
        (column.num_strings == 0 || column.typing == Typing::Codes || holds_dates(index))
            .then_some(index)
    };
    let first = &table.columns[0];
    let holds_years = first.is_integer
        && (1000.0..3000.0).contains(&first.min)
        && first.max - first.min + 1.0 == table.num_rows as f64;
    let named = TIME_NAMES.iter().filter_map(|name| dialect.find_name(name));
    // A date such as the opening of each shop has fewer values than the time.
    let mut by_variety = Vec::from_iter(0..dialect.width);
    by_variety.sort_by_key(|index| std::cmp::Reverse(table.columns[*index].values.len()));
    let mut calendars: Vec<usize> = named.chain(by_variety).collect();
    calendars.retain(|index| {
        let column = &table.columns[*index];
        column.holds_dates && !column.is_constant_text()
    });
    let mut candidates = calendars
        .into_iter()
        .chain(TIME_NAMES.iter().filter_map(find_named))
        .chain(dated)
        .chain(WEAK_TIME_NAMES.iter().filter_map(find_named))
        .chain(holds_years.then_some(0));
    candidates.find(|index| dialect.width > 1 && !targets.contains(index))
}

impl Timeline {
    /// Finds the time column among those that are not `targets`, and reads the file to check its order.
    pub(super) fn read(
        evidence: &Evidence<'_>,
        settings: &ParseSettings,
        targets: &[usize],
    ) -> Result<Self, DataError> {
        let &Evidence {
            path,
            dialect,
            table,
            options,
            ..
        } = evidence;
        let is_v3 = options.version >= ParserVersion::V3;
        let time = find_time_column(dialect, table, targets);
        let is_counter = is_index(dialect, table, 0) && !targets.contains(&0);
        let mut columns = Vec::from_iter(time.or(is_counter.then_some(0)));
        let subdivisions: Vec<usize> = subdivision_names(is_v3)
            .filter_map(|name| dialect.find_name(name))
            .filter(|index| !columns.contains(index) && !targets.contains(index))
            .collect();
        let scanner = Scanner {
            evidence,
            settings,
            time: columns.first().copied(),
            subdivisions: &subdivisions,
            targets,
        };
        let find_series_column = |name: &String| {
            let index = find_column(
                dialect.names.as_deref(),
                dialect.width,
                keys::SERIES.path(),
                name,
            )?;
            if targets.contains(&index) || time == Some(index) {
                Err(format!(
                    "data.series includes {}, which is the time or a target; list the columns \
                     that name a series, such as a shop",
                    dialect.column_name(index)
                ))
            } else {
                Ok(index)
            }
        };
        let scan = match options.series_columns {
            Some(names) => {
                let listed: Result<_, String> = names.iter().map(find_series_column).collect();
                scanner.scan(listed.map_err(|problem| DataError::unsuitable(path, problem))?)?
            }
            None if is_v3 && time.is_some() => scanner.detect_series()?,
            None => scanner.scan(Vec::new())?,
        };
        if scan.needs_subdivisions {
            columns.extend(subdivisions);
        }
        Ok(Self {
            columns,
            is_named_or_dated: time.is_some(),
            scan,
        })
    }

    /// Whether a column holds the time or identifies a series.
    pub(super) fn uses(&self, index: usize) -> bool {
        self.columns.contains(&index) || self.scan.series_columns.contains(&index)
    }

    /// Whether the table has no features besides its targets.
    pub(super) fn has_only_targets(&self, table: &Table, num_targets: usize) -> bool {
        let is_used = |index: &usize| {
            let column = &table.columns[*index];
            !self.uses(*index) && !column.is_empty() && !column.is_constant_text()
        };
        (0..table.columns.len()).filter(is_used).count() == num_targets
    }

    /// Returns the settings for forecasting changes, if the job's parser version does that.
    pub(super) fn forecast(&self, options: &Options<'_>) -> Option<Forecast> {
        let field = |index: &usize| Field {
            index: *index,
            ..Field::default()
        };
        (options.version >= ParserVersion::V3).then(|| Forecast {
            series_columns: self.scan.series_columns.iter().map(field).collect(),
            season: options
                .season
                .or(self.scan.spacing.season)
                .filter(|season| *season > 0),
            fills_gaps: options.table.fills_gaps,
            ..Forecast::default()
        })
    }

    fn default_window(&self, table: &Table, options: &Options<'_>) -> u32 {
        let len = table.num_rows / self.scan.lengths.len().max(1) as u64;
        let mut window = (len / 20).clamp(2, MAX_DEFAULT_WINDOW);
        if let Some(forecast) = self.forecast(options) {
            window = window.max(MIN_DEFAULT_WINDOW.min(len / 6));
            let season = forecast.season.map_or(0, u64::from);
            if season <= MAX_COVERED_SEASON.min(len / 3) {
                // The change into the season's first row needs the row before it.
                window = window.max(season + 1);
            }
        }
        window as u32
    }

    /// Returns the windows that the job asks for, or the default ones if the table looks like a
    /// series.
    pub(super) fn series(
        &self,
        table: &Table,
        num_targets: usize,
        options: &Options<'_>,
    ) -> Option<Series> {
        // A table that is sorted newest first is detected too, so that it is rejected.
        let is_sorted = (self.scan.steps.num_backward == 0) != (self.scan.steps.num_forward == 0)
            && self.scan.steps.first_repeat.is_none();
        let is_series = options.requires_series()
            || self.has_only_targets(table, num_targets)
            || self.is_named_or_dated
                && is_sorted
                && !self.scan.spacing.is_irregular
                && table.num_rows >= MIN_DETECTED_ROWS;
        let default_window = self.default_window(table, options);
        // One feature that happens to be called "time" or "year" does not make a series.
        let is_shuffled = self.scan.steps.num_forward > 0 && self.is_mostly_unsorted();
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
        self.scan.steps.num_backward * 10 > self.scan.steps.num_forward
    }

    /// Returns the warnings about reading the table as `series`, or as independent rows.
    pub(super) fn warnings(
        &self,
        dialect: &Dialect,
        series: Option<Series>,
        options: &Options<'_>,
    ) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.order_warning(dialect, series.is_some()));
        if warnings.is_empty() && self.is_named_or_dated && self.scan.spacing.is_irregular {
            let consequence = match series {
                Some(_) => "but rows are read as equal steps; resample them to one interval",
                None => "so rows are read as independent; to forecast, set data.window (--window)",
            };
            let name = self.name(dialect);
            warnings.push(format!(
                "the times in {name} are unevenly spaced, {consequence}"
            ));
        }
        let Some(series) = series.filter(|_| options.version >= ParserVersion::V3) else {
            return warnings;
        };
        if !options.requires_series() {
            let guess = "guessed that the table is a time series; if its rows are independent, \
                 set data.window = 0 (--window 0)";
            warnings.push(guess.to_owned());
        }
        if self.columns.is_empty() && dialect.width > 1 {
            let unchecked = "no time column was recognized, so check that the rows are sorted \
                 from oldest to newest";
            warnings.push(unchecked.to_owned());
        }
        let lengths = &self.scan.lengths;
        let ranges = self.scan.ranges.iter().map(|(min, max)| max - min);
        let limit = ranges.clone().fold(0.0, f64::max) / MAX_RANGE_RATIO;
        if let num_small @ 1.. = ranges.filter(|range| *range < limit).count() {
            warnings.push(format!(
                "the target varies over {MAX_RANGE_RATIO} times less in {num_small} of {} series \
                 than in the largest, which dominates training and the metrics; check each series \
                 with muster evaluate --by, or train the small ones separately",
                lengths.len()
            ));
        }
        let num_short = lengths
            .iter()
            .filter(|len| series.num_samples(**len) == 0)
            .count();
        if (1..lengths.len()).contains(&num_short) {
            warnings.push(format!(
                "left out {num_short} of {} series for having fewer than {} rows; to use them, \
                 shorten data.window",
                lengths.len(),
                series.label_row(1)
            ));
        }
        warnings
    }

    /// Returns a note for the summary, if columns identify the series.
    pub(super) fn note(&self, dialect: &Dialect) -> Option<String> {
        let columns = self.scan.series_columns.iter();
        let names: Vec<String> = columns.map(|index| dialect.column_name(*index)).collect();
        let count = format_integer(self.scan.lengths.len() as u64);
        (!names.is_empty()).then(|| format!("{count} series by {}", names.join("/")))
    }

    /// Warns if the time column does not increase in every row.
    fn order_warning(&self, dialect: &Dialect, is_series: bool) -> Option<String> {
        let name = self.name(dialect);
        let (line, change) = match self.scan.steps.first_backward {
            Some(line) => (line, "goes back"),
            None => (self.scan.steps.first_repeat?, "repeats"),
        };
        if is_series {
            Some(format!(
                "the time in {name} {change} on line {line}, but rows are read as consecutive \
                 steps of one series; sort the rows, and keep one row per time or set data.series"
            ))
        } else {
            self.is_named_or_dated.then(|| {
                format!(
                    "the table is not read as a time series, because {name} {change} on line \
                     {line}; to forecast, sort the rows and set data.window, and data.series if \
                     there are several series"
                )
            })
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
        if let Some(line) = self.scan.steps.first_backward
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
        if let Some(line) = self
            .scan
            .steps
            .first_invalid
            .filter(|_| self.is_named_or_dated)
        {
            let name = dialect.column_name(*self.columns.first()?);
            return Some((line, invalid_time_problem(&name)));
        }
        // One sample for training and one for validation.
        let longest = self.scan.lengths.iter().copied().max().unwrap_or(0);
        if series.num_samples(longest) < 2 {
            let problem = format!(
                "the {}series has {}, but data.window = {} and data.horizon = {} need at least {}; \
                 use a shorter window or a longer series",
                if self.scan.lengths.len() > 1 {
                    "longest "
                } else {
                    ""
                },
                format_count(longest, "row"),
                series.window,
                series.horizon,
                format_integer(series.label_row(2))
            );
            return Some((0, problem));
        }
        if let Some(line) = self.scan.first_blank {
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
