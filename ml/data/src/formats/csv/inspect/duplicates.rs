//! Counts duplicate rows, which a random split puts into both the training and the validation set.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::evidence::Evidence;
use crate::error::DataError;
use crate::formats::csv::records::Record;
use crate::formats::csv::rows::open_records;
use crate::formats::csv::settings::ParseSettings;
use crate::humanize::{format_count, format_integer};

/// The number of hashes in memory. The duplicates of a longer table are estimated.
const MAX_HASHES: u64 = 1 << 20;

/// Warns if at least 1 % of the rows repeat an earlier row in all of `columns`.
pub(super) fn warning(
    evidence: &Evidence<'_>,
    settings: &ParseSettings,
    columns: &[usize],
) -> Result<Option<String>, DataError> {
    let mut records = open_records(evidence.path, settings)?;
    let mut record = Record::default();
    let num_rows = evidence.table.num_rows;
    let stride = num_rows.div_ceil(MAX_HASHES).max(1);
    let mut seen = HashSet::new();
    while records.read(&mut record)? {
        let mut hasher = DefaultHasher::new();
        for index in columns.iter().filter(|index| **index < record.len()) {
            record.field(*index).hash(&mut hasher);
        }
        seen.extend(Some(hasher.finish()).filter(|hash| hash.is_multiple_of(stride)));
    }
    let num_duplicates = num_rows.saturating_sub(seen.len() as u64 * stride);
    Ok((num_duplicates * 100 >= num_rows.max(1)).then(|| {
        format!(
            "duplicates of an earlier row: {}{} of {}; copies fall on both sides of the split and \
             inflate the validation metrics, so remove them unless they are separate observations",
            if stride > 1 { "about " } else { "" },
            format_integer(num_duplicates),
            format_count(num_rows, "row")
        )
    }))
}
