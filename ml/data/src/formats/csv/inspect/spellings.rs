//! Explains labels whose spelling hides what they are: quantities with units, and codes that look
//! like decimals.

use super::columns::{ColumnProfile, Typing};
use super::evidence::Evidence;
use super::targets::TARGET_NAMES;
use super::task::Task;
use crate::error::{DataError, quoted};
use crate::formats::csv::units::{find_unit, target_problem};
use crate::objective::Objective;

impl Evidence<'_> {
    /// Returns the error for a table without a usable label, if units in the likely one explain it.
    pub(super) fn units_error(&self) -> Option<DataError> {
        let by_name = || (TARGET_NAMES.iter()).find_map(|name| self.dialect.find_name(name));
        let index = (self.candidates.preferred.first().copied())
            .or_else(by_name)
            .unwrap_or_else(|| self.table.last_varying_column());
        let column = &self.table.columns[index];
        let is_class =
            self.options.allows(Objective::Classification) && !column.has_mostly_unique_values();
        let (line, text) = first_with_unit(column).filter(|_| !is_class)?;
        let problem = target_problem(&self.dialect.column_name(index), text)?;
        Some(match self.options.label {
            Some(_) => DataError::row(self.path, line, problem),
            None => DataError::label(
                self.path,
                format!("on line {line}, {problem}; or select another column with data.label"),
            ),
        })
    }

    /// Warns if the objective was chosen from a label that may mean the other one.
    pub(super) fn spelling_warning(&self, task: &Task) -> Option<String> {
        let options = self.options;
        if !options.allows(Objective::Classification) || !options.allows(Objective::Regression) {
            return None;
        }
        let index = *task.predicted().first()?;
        let column = &self.table.columns[index];
        let name = self.dialect.column_name(index);
        if column.typing != Typing::Detected {
            return None;
        }
        if task.objective == Objective::Regression {
            let equal = column.find_equal_numbers();
            let [a, b] = equal.filter(|_| column.has_repeating_values())?.map(quoted);
            return Some(format!(
                "{a} and {b} in the target {name} are read as the same number; if they are codes, \
                 set {} and data.objective = \"classification\"",
                self.dialect.type_setting(index, "category")
            ));
        }
        let (_, text) = first_with_unit(column)?;
        let unit = find_unit(text)?;
        let mut values = column.values.keys();
        values.all(|value| find_unit(value) == Some(unit)).then(|| {
            format!(
                "{name} is read as classes, because its values have the unit {}, as in {}; to \
                 predict a number, remove the units",
                quoted(unit),
                quoted(text)
            )
        })
    }
}

/// Returns the line and text of the first value with a unit, if most values that are not plain
/// numbers have one.
fn first_with_unit(column: &ColumnProfile) -> Option<(u64, &str)> {
    if column.holds_dates || !column.most_strings_are(|text| find_unit(text).is_some()) {
        return None;
    }
    let mut values = column.values_in_order().into_iter();
    values.find_map(|(text, value)| find_unit(text).map(|_| (value.line, text)))
}
