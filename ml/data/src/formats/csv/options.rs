//! The job settings that guide the inspection of a table.

use serde::Serialize;

use super::table_hints::TableHints;
use crate::objective::Objective;
use crate::parser_version::ParserVersion;
use crate::preprocessing::MissingValues;

/// The optional settings that apply to a table. See [`crate::DataHints`] for the fields.
#[derive(Clone, Default)]
pub(super) struct Options<'a> {
    pub(super) objectives: &'a [Objective],
    pub(super) regression_rule: RegressionRule,
    pub(super) targets: &'a [String],
    pub(super) window: Option<u32>,
    pub(super) horizon: Option<u32>,
    pub(super) series_columns: Option<&'a [String]>,
    pub(super) season: Option<u32>,
    pub(super) detects_series: bool,
    pub(super) encoding: Option<&'a str>,
    pub(super) label: Option<&'a Label>,
    pub(super) columns: &'a [String],
    pub(super) missing: Option<MissingValues>,
    pub(super) standardize: bool,
    pub(super) version: ParserVersion,
    pub(super) table: TableHints,
    pub(super) num_features: Option<usize>,
    pub(super) num_classes: Option<u32>,
}

impl Options<'_> {
    /// Whether rows without a label are dropped.
    pub(super) fn drops_unlabelled(&self) -> bool {
        self.table.drops_unlabelled || self.missing == Some(MissingValues::Drop)
    }

    /// Whether the job asks for a time series.
    pub(super) fn requires_series(&self) -> bool {
        let is_implied = self.horizon.is_some() || self.has_forecast_keys();
        self.window.map_or(is_implied, |window| window > 0)
    }

    /// Whether the job names series columns or a season.
    pub(super) fn has_forecast_keys(&self) -> bool {
        self.series_columns.is_some_and(|names| !names.is_empty())
            || self.season.is_some_and(|season| season > 0)
    }

    /// Whether the table may be read as a time series. A job that sets the shape of its samples has
    /// one sample per row, unless it asks for a series.
    pub(super) fn allows_series(&self) -> bool {
        self.requires_series()
            || self.detects_series && self.window.is_none() && self.num_features.is_none()
    }

    /// Whether the job's settings are compatible with an objective.
    pub(super) fn allows(&self, objective: Objective) -> bool {
        match self.objectives {
            [only] => objective == *only,
            _ if !self.targets.is_empty() || self.requires_series() => {
                objective == Objective::Regression
            }
            several if several.is_empty() || self.num_classes.is_some() => {
                objective == Objective::Classification
            }
            several => several.contains(&objective),
        }
    }
}

/// The numeric labels that select regression, if a job allows classification too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RegressionRule {
    /// Only labels that the parser version rejects as classes.
    #[default]
    Rejected,
    /// Also quantities whose values rarely repeat.
    RareValues,
    /// All quantities, except repeated integers in a column with a name such as `label`.
    Quantities,
}

/// The location of a table's label column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Label {
    /// The first column.
    First,
    /// The last column.
    Last,
    /// The column with this 1-based number.
    Number(usize),
    /// The column with this name.
    Name(String),
}
