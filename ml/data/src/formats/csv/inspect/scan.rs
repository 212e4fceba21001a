//! Reads the times of a table's rows, and finds the columns that divide it into several series.

use super::evidence::Evidence;
use crate::error::DataError;
use crate::formats::csv::cell::parse_any_number;
use crate::formats::csv::records::Record;
use crate::formats::csv::rows::open_records;
use crate::formats::csv::series_ids::SeriesIds;
use crate::formats::csv::settings::ParseSettings;
use crate::formats::csv::thousands::ungroup;
use crate::formats::csv::time::calendar::{Spacing, simplify};
use crate::formats::csv::time::{Steps, TimeOrder};
use crate::parser_version::ParserVersion;

/// Groups of rows that are shorter on average are not detected as series.
const MIN_MEAN_LENGTH: u64 = 8;

/// The number of columns that are tried as the identifier of a series, and as part of one.
const MAX_CANDIDATES: usize = 8;
const MAX_COMBINED: usize = 4;

/// The number of rows of the first series from which the spacing is measured.
const NUM_SPACING_ROWS: usize = 1000;

/// The order in time of the rows within each series.
#[derive(Default)]
pub(super) struct Scan {
    /// The columns that identify a series.
    pub(super) series_columns: Vec<usize>,
    /// The number of rows in each series.
    pub(super) lengths: Vec<u64>,
    /// The minimum and maximum of the first target in each series.
    pub(super) ranges: Vec<(f64, f64)>,
    pub(super) steps: Steps,
    pub(super) needs_subdivisions: bool,
    pub(super) spacing: Spacing,
    /// The first blank line between the values of a single column.
    pub(super) first_blank: Option<u64>,
    /// The number of rows whose series differs from that of the row before.
    num_switches: usize,
}

/// A reader of the times of a table.
pub(super) struct Scanner<'a> {
    pub(super) evidence: &'a Evidence<'a>,
    pub(super) settings: &'a ParseSettings,
    pub(super) time: Option<usize>,
    pub(super) subdivisions: &'a [usize],
    pub(super) targets: &'a [usize],
}

impl Scanner<'_> {
    /// Reads all rows.
    pub(super) fn scan(&self, series_columns: Vec<usize>) -> Result<Scan, DataError> {
        let table = self.evidence.table;
        if self.time.is_none() && series_columns.is_empty() && table.columns.len() > 1 {
            return Ok(Scan {
                lengths: vec![table.num_rows],
                ..Scan::default()
            });
        }
        Ok(self
            .scan_while(series_columns, |_, _| true)?
            .unwrap_or_default())
    }

    /// Reads the table as one series. If its times are then out of order, looks for columns that
    /// divide it into sorted series.
    pub(super) fn detect_series(&self) -> Result<Scan, DataError> {
        let whole = self.scan(Vec::new())?;
        let num_rows = self.evidence.table.num_rows;
        if whole.steps.is_monotonic() {
            return Ok(whole);
        }
        let is_plausible = |id: usize, order: &TimeOrder| {
            (id as u64) < num_rows / MIN_MEAN_LENGTH && order.steps().is_monotonic()
        };
        // Almost any column separates the few repeated times of a single series.
        let shares_times = 3 * (whole.steps.num_forward + whole.steps.num_backward) < 2 * num_rows;
        for columns in self.candidates() {
            if let Some(scan) = self.scan_while(columns, is_plausible)?
                && (shares_times || scan.num_switches < scan.lengths.len())
            {
                return Ok(scan);
            }
        }
        Ok(whole)
    }

    /// Returns the sets of columns that could identify a series: smaller sets first, and text
    /// before integers.
    fn candidates(&self) -> Vec<Vec<usize>> {
        let profiles = &self.evidence.table.columns;
        let is_candidate = |index: &usize| {
            let column = &profiles[*index];
            let varies = match column.num_strings {
                0 => column.is_integer && column.min < column.max,
                _ => !column.is_constant_text() && !column.holds_dates,
            };
            let mut taken = self
                .time
                .iter()
                .chain(self.subdivisions)
                .chain(self.targets);
            varies && column.num_missing == 0 && !taken.any(|other| other == index)
        };
        let mut columns: Vec<usize> = (0..profiles.len()).filter(is_candidate).collect();
        columns.sort_by_key(|index| profiles[*index].num_strings == 0);
        let mut sets: Vec<Vec<usize>> = Vec::new();
        for (position, column) in columns.into_iter().take(MAX_CANDIDATES).enumerate() {
            if position < MAX_COMBINED {
                let combined = sets.iter().map(|set| [&set[..], &[column]].concat());
                sets.extend(combined.collect::<Vec<_>>());
            }
            sets.push(vec![column]);
        }
        sets.sort_by_key(Vec::len);
        sets
    }

    fn first_target(&self, record: &Record) -> Option<f64> {
        let index = self
            .targets
            .first()
            .filter(|index| **index < record.len())?;
        let separator = self.settings.thousands.get(index).copied();
        parse_any_number(&ungroup(record.field(*index), separator))
    }

    /// Returns `None` as soon as `is_plausible` rejects the number or the order of a row's series.
    fn scan_while(
        &self,
        series_columns: Vec<usize>,
        is_plausible: impl Fn(usize, &TimeOrder) -> bool,
    ) -> Result<Option<Scan>, DataError> {
        let &Evidence {
            path,
            dialect,
            options,
            ..
        } = self.evidence;
        let knows_calendar = options.version >= ParserVersion::V3;
        let mut records = open_records(path, self.settings)?;
        let mut record = Record::default();
        let mut ids = SeriesIds::new(series_columns.clone());
        let mut orders = Vec::new();
        let mut scan = Scan {
            series_columns,
            ..Scan::default()
        };
        let mut blank = None;
        let mut previous_id = 0;
        let mut times = Vec::<Vec<String>>::new();
        while records.read_next(&mut record)? {
            if record.is_empty() {
                blank = blank.or(Some(record.line)).filter(|_| dialect.width == 1);
                continue;
            }
            scan.first_blank = blank;
            let id = ids.of(&record);
            if id == orders.len() {
                orders.push(TimeOrder::default());
                scan.lengths.push(0);
                scan.ranges.push((f64::INFINITY, f64::NEG_INFINITY));
            }
            scan.lengths[id] += 1;
            scan.num_switches += usize::from(id != previous_id);
            previous_id = id;
            if let Some(value) = self.first_target(&record) {
                let (min, max) = scan.ranges[id];
                scan.ranges[id] = (min.min(value), max.max(value));
            }
            let Some(index) = self.time.filter(|_| record.len() == dialect.width) else {
                continue;
            };
            let time = if knows_calendar {
                simplify(record.field(index))
            } else {
                record.field(index).into()
            };
            let parts = self.subdivisions.iter().map(|part| record.field(*part));
            orders[id].record(record.line, &time, parts.clone());
            if !is_plausible(id, &orders[id]) {
                return Ok(None);
            }
            if knows_calendar && id == 0 && times.len() < NUM_SPACING_ROWS {
                times.push(
                    [&*time]
                        .into_iter()
                        .chain(parts)
                        .map(str::to_owned)
                        .collect(),
                );
            }
        }
        scan.steps = TimeOrder::total(orders.iter());
        scan.needs_subdivisions = orders.iter().any(TimeOrder::needs_subdivisions);
        if !scan.needs_subdivisions {
            times.iter_mut().for_each(|fields| fields.truncate(1));
        }
        scan.spacing = Spacing::measure(&times);
        Ok(Some(scan))
    }
}
