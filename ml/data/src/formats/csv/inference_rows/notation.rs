//! Checks whether a new table has the thousands separators of a model's training data.

use std::path::Path;

use super::positions::open_table;
use crate::error::DataError;
use crate::formats::csv::cell::parse_any_number;
use crate::formats::csv::decimals::DecimalSeparators;
use crate::formats::csv::records::Record;
use crate::formats::csv::settings::Separator;
use crate::formats::csv::thousands::find_separator;
use crate::preprocessing::Preprocessing;

/// Returns the characters that are decimal separators in a table, although they may separate
/// thousands in the training data. Otherwise `502.125` could be read as 502,125.
pub(super) fn decimal_marks(
    path: &Path,
    model: &Preprocessing,
    classes: &[String],
) -> Result<Vec<char>, DataError> {
    if (model.columns.iter().chain(&model.targets)).all(|field| field.thousands.is_none()) {
        return Ok(Vec::new());
    }
    let mut table = open_table(path, model, classes)?;
    let mut record = Record::default();
    let mut seen = DecimalSeparators::default();
    let mut groups_by_point = false;
    let positions = &table.positions;
    // An unreadable row is reported when its turn comes.
    while table.records.read(&mut record).unwrap_or(false) {
        let used = positions
            .columns
            .iter()
            .chain(positions.labels.iter().flatten());
        for index in used.filter(|index| **index < record.len()) {
            let text = record.field(*index);
            match parse_any_number(text) {
                Some(_) => seen.record(record.line, text),
                None => groups_by_point |= find_separator(text) == Some('.'),
            }
        }
    }
    let trusts_points = matches!(table.separator, Separator::Comma | Separator::JsonLines);
    let uses_comma = seen.has_unambiguous_comma || groups_by_point;
    let uses_point = seen.has_unambiguous_point || trusts_points && !uses_comma;
    Ok(uses_point
        .then_some('.')
        .into_iter()
        .chain(uses_comma.then_some(','))
        .collect())
}
