//! Measures on a sample of the rows whether a column identifies them, or gives away the label.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use super::columns::{ColumnProfile, Table};
use super::dialect::Dialect;
use crate::error::DataError;
use crate::formats::csv::cell::parse_any_number;
use crate::formats::csv::records::Record;
use crate::formats::csv::rows::open_records;
use crate::formats::csv::settings::ParseSettings;
use crate::formats::csv::thousands::ungroup;
use crate::objective::Objective;
use crate::permutation::Permutation;

const MAX_ROWS: usize = 4096;
const MAX_VALUES: usize = 1 << 18;

/// In fewer rows, either pattern can be a coincidence.
const MIN_ROWS: usize = 100;

/// A feature gives away the label if it leaves less than this share of the label's variation.
const MAX_UNEXPLAINED: f64 = 0.01;

/// Rows in a fixed random order. A category is its index, and a missing value is NaN.
#[derive(Default)]
pub(super) struct Sample {
    rows: Vec<Vec<f64>>,
}

impl Sample {
    /// Samples a table. The result is empty before parser version 4.
    pub(super) fn read(
        path: &Path,
        settings: &ParseSettings,
        table: &Table,
    ) -> Result<Self, DataError> {
        if settings.layout.is_none() || table.num_rows == 0 {
            return Ok(Self::default());
        }
        let width = table.columns.len();
        let len = (table.num_rows as usize)
            .min(MAX_ROWS)
            .min(MAX_VALUES / width);
        let order = Permutation::new(0, table.num_rows);
        let slots: HashMap<u64, usize> = (0..len)
            .map(|slot| (order.get(slot as u64), slot))
            .collect();
        let mut rows = vec![vec![f64::NAN; width]; len];
        let mut records = open_records(path, settings)?;
        let mut record = Record::default();
        for row in 0..table.num_rows {
            let (true, Some(slot)) = (records.read(&mut record)?, slots.get(&row)) else {
                continue;
            };
            for (index, (column, text)) in table.columns.iter().zip(record.fields()).enumerate() {
                let value = match column.num_strings {
                    0 => parse_any_number(&ungroup(text, settings.thousands.get(&index).copied())),
                    _ => column
                        .values
                        .get(&*column.key(text))
                        .map(|value| value.order as f64),
                };
                rows[*slot][index] = value.unwrap_or(f64::NAN);
            }
        }
        Ok(Self { rows })
    }

    /// Whether measured integers with a column's range would almost certainly repeat in the sample,
    /// although the range has room for a number per row.
    pub(super) fn expects_repeats(&self, column: &ColumnProfile) -> bool {
        const MIN_EXPECTED_REPEATS: f64 = 20.0;
        let range = column.max - column.min + 1.0;
        let count = column.num_numbers as f64;
        let num_pairs = self.rows.len().pow(2) as f64 / 2.0;
        self.rows.len() >= MIN_ROWS
            && (count..=count.max(num_pairs / MIN_EXPECTED_REPEATS)).contains(&range)
    }

    pub(super) fn is_distinct(&self, column: usize) -> bool {
        let mut seen = HashSet::new();
        self.rows
            .iter()
            .all(|row| seen.insert(row[column].to_bits()))
    }

    /// Warns about the features that each predict the label almost perfectly.
    pub(super) fn leak_warning(
        &self,
        dialect: &Dialect,
        features: &[usize],
        label: usize,
        objective: Objective,
    ) -> Option<String> {
        let rows = Vec::from_iter(self.rows.iter().filter(|row| !row[label].is_nan()));
        if features.len() < 2 || rows.len() < MIN_ROWS {
            return None;
        }
        let mut labels = Vec::from_iter(rows.iter().map(|row| row[label]));
        labels.sort_by(f64::total_cmp);
        // Ranks keep a few extreme targets from dominating.
        let ranked = rows
            .into_iter()
            .map(|row| (row, labels.partition_point(|other| *other < row[label])));
        let ranked = Vec::from_iter(ranked);
        let distance = |pair: &[(&Vec<f64>, usize)]| match objective {
            Objective::Regression => pair[0].1.abs_diff(pair[1].1).pow(2),
            _ => usize::from(pair[0].1 != pair[1].1),
        };
        let by_chance: usize = ranked.windows(2).map(distance).sum();
        labels.dedup();
        // Even a perfect order has a step between two classes.
        let unavoidable = (labels.len() - 1).min(by_chance / 10);
        // Sorting by such a feature puts similar labels next to each other.
        let is_leak = |feature: &usize| {
            let mut sorted = ranked.clone();
            sorted.sort_by(|a, b| a.0[*feature].total_cmp(&b.0[*feature]));
            let remaining: usize = sorted.windows(2).map(distance).sum();
            (remaining.saturating_sub(unavoidable) as f64) < MAX_UNEXPLAINED * by_chance as f64
        };
        let names = dialect.column_names(features.iter().copied().filter(is_leak));
        (!names.is_empty()).then(|| {
            format!(
                "{} follows almost perfectly from {names} alone; if such a feature is not known \
                 before the label is, exclude it with data.columns",
                dialect.column_name(label)
            )
        })
    }
}
