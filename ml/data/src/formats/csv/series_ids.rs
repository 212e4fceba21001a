//! Numbers the series of a table by the columns that identify them.

use std::collections::HashMap;

use super::names::name_key;
use super::records::Record;

/// The numbers of the series, in order of first appearance.
#[derive(Default)]
pub(super) struct SeriesIds {
    columns: Vec<usize>,
    ids: HashMap<Vec<String>, usize>,
}

impl SeriesIds {
    /// Without `columns`, all rows belong to series 0.
    pub(super) fn new(columns: Vec<usize>) -> Self {
        Self {
            columns,
            ids: HashMap::new(),
        }
    }

    /// Returns the number of a row's series.
    pub(super) fn of(&mut self, record: &Record) -> usize {
        let columns = self.columns.iter().filter(|index| **index < record.len());
        let key = columns.map(|index| name_key(record.field(*index)).into_owned());
        let next = self.ids.len();
        *self.ids.entry(key.collect()).or_insert(next)
    }
}
