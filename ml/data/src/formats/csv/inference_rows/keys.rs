//! The columns that say which series and which time a forecast is for.

use super::positions::Positions;
use crate::formats::csv::time::future::extrapolate;

/// The field indices of a table's series and time.
#[derive(Default)]
pub(super) struct KeyColumns {
    series: Vec<usize>,
    /// The time, followed by its subdivisions.
    times: Vec<usize>,
}

impl KeyColumns {
    pub(super) fn new(positions: &Positions, subdivisions: &[usize]) -> Self {
        let times = positions.time.map(|time| [&[time], subdivisions].concat());
        Self {
            series: positions.series.clone(),
            times: times.unwrap_or_default(),
        }
    }

    /// Returns the names of the series, of the window's last time, and of the time that is forecast.
    pub(super) fn names(&self, header: &[String]) -> Vec<String> {
        let name = |index: &usize, default: &str| {
            header
                .get(*index)
                .filter(|name| !name.is_empty())
                .cloned()
                .unwrap_or_else(|| default.to_owned())
        };
        let series = self.series.iter().map(|index| name(index, "series"));
        let times = self.times.iter().map(|index| name(index, "time"));
        series
            .chain(times.clone().map(|name| format!("last_{name}")))
            .chain(times)
            .collect()
    }

    /// Returns the values of [`Self::names`], given the fields of both rows.
    pub(super) fn values(&self, last: &[String], future: &[String]) -> Vec<String> {
        let known = self
            .series
            .iter()
            .chain(&self.times)
            .map(|index| last.get(*index));
        let future = self.times.iter().map(|index| future.get(*index));
        known
            .chain(future)
            .map(|field| field.cloned().unwrap_or_default())
            .collect()
    }

    /// Returns a row that has only the time `horizon` steps after the `recent` ones, if that is known.
    pub(super) fn future_row(&self, recent: &[String], horizon: u32) -> Vec<String> {
        let mut fields = vec![String::new(); self.times.first().copied().unwrap_or(0)];
        fields.extend(extrapolate(recent, horizon.into()));
        fields
    }
}
