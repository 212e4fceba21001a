//! Finds and checks the target columns of a regression.

use super::columns::{MIN_ROWS_PER_CLASS, Table};
use super::dialect::Dialect;
use super::guess::ColumnKind;
use super::header::LABEL_NAMES;
use super::label::find_label;
use super::series::find_time_column;
use crate::error::quoted;
use crate::formats::csv::options::Options;
use crate::formats::csv::settings::Separator;
use crate::formats::csv::units;
use crate::humanize::format_rounded;
use crate::keys;
use crate::parser_version::ParserVersion;

/// Common names for a quantity that is predicted, most reliable first.
pub(super) const TARGET_NAMES: [&str; 12] = [
    "y",
    "response",
    "price",
    "saleprice",
    "sale_price",
    "charges",
    "cost",
    "sales",
    "salary",
    "medv",
    "medhouseval",
    "median_house_value",
];

/// The names that identify a column of class codes, even if the codes are not consecutive.
const CLASS_NAMES: [&str; 4] = ["label", "labels", "class", "classes"];

/// Whether a column holds numbers, apart from a few strings that may be typos.
fn is_numeric(table: &Table, index: usize) -> bool {
    let column = &table.columns[index];
    column.num_numbers > 4 * column.num_strings
}

/// Whether a column holds measurements or amounts rather than classes.
pub(super) fn is_continuous(table: &Table, index: usize) -> bool {
    let column = &table.columns[index];
    let is_quantity = match column.num_strings {
        0 => ColumnKind::from_profile(column, table.num_rows) == ColumnKind::Quantity,
        _ => !column.is_integer && !column.is_category() || column.has_mostly_unique_values(),
    };
    // In a tiny table, even class indices rarely repeat.
    let has_few_integers = column.is_integer && (1..=5).contains(&column.values.len());
    is_numeric(table, index) && is_quantity && !has_few_integers
}

/// Whether a label candidate is continuous, and has too few rows per value to learn them as classes.
pub(super) fn has_rare_values(table: &Table, index: usize) -> bool {
    let column = &table.columns[index];
    is_continuous(table, index)
        && column.values.len() as u64 * MIN_ROWS_PER_CLASS > column.num_numbers
}

/// Whether a column holds integers that repeat as often as classes do.
fn may_hold_codes(table: &Table, index: usize) -> bool {
    let column = &table.columns[index];
    // Distinct numbers are tracked only for label candidates.
    column.is_integer && !column.values.is_empty() && !has_rare_values(table, index)
}

/// Whether a label candidate is continuous, and is not a column of class codes by its name.
pub(super) fn is_quantity(dialect: &Dialect, table: &Table, index: usize) -> bool {
    let has_class_name = (CLASS_NAMES.iter()).any(|name| dialect.find_name(name) == Some(index));
    is_continuous(table, index) && !(has_class_name && may_hold_codes(table, index))
}

/// Warns if the target that was preferred to a classification may hold class codes.
pub(super) fn codes_warning(dialect: &Dialect, table: &Table, index: usize) -> Option<String> {
    may_hold_codes(table, index).then(|| {
        format!(
            "{} is read as a quantity, but its {} distinct integers repeat as classes do; if they \
             are classes, set data.objective = \"classification\" (--objective classification)",
            dialect.column_name(index),
            table.columns[index].values.len()
        )
    })
}

/// Returns the continuous column with the most typical name for a target.
pub(super) fn find_named(dialect: &Dialect, table: &Table) -> Option<usize> {
    let names = LABEL_NAMES.iter().chain(&TARGET_NAMES);
    let mut named = names.filter_map(|name| dialect.find_name(name));
    named.find(|index| is_continuous(table, *index))
}

/// Guesses the target: a column with a typical name, or else the last one that is not a time.
pub(super) fn guess(dialect: &Dialect, table: &Table) -> Option<usize> {
    let by_name = find_named(dialect, table).or_else(|| {
        let mut named = LABEL_NAMES
            .iter()
            .filter_map(|name| dialect.find_name(name));
        named.find(|index| is_numeric(table, *index))
    });
    by_name.or_else(|| {
        let time = find_time_column(dialect, table, &[]);
        let mut columns = (0..=table.last_varying_column()).filter(|index| Some(*index) != time);
        let has_order = dialect.separator != Separator::JsonLines;
        let last = columns.next_back()?;
        ((has_order || columns.next().is_none()) && is_numeric(table, last)).then_some(last)
    })
}

/// Returns the last numeric column that is not the time.
pub(super) fn last_numeric(dialect: &Dialect, table: &Table) -> Option<usize> {
    let time = find_time_column(dialect, table, &[]);
    (0..dialect.width).rfind(|index| Some(*index) != time && is_numeric(table, *index))
}

/// Looks up the columns in `data.targets`.
pub(super) fn find(dialect: &Dialect, names: &[String]) -> Result<Vec<usize>, String> {
    let mut targets = Vec::new();
    for name in names {
        let index = find_label(dialect, keys::TARGETS.path(), name)?;
        if targets.contains(&index) {
            let name = dialect.column_name(index);
            return Err(format!(
                "data.targets lists {name} twice; remove one of them"
            ));
        }
        targets.push(index);
    }
    Ok(targets)
}

/// Reports a target that is text, missing, too large or constant. Returns the offending line, or 0
/// for the whole column.
pub(super) fn problem(
    dialect: &Dialect,
    table: &Table,
    index: usize,
    is_series: bool,
    options: &Options<'_>,
) -> Option<(u64, String)> {
    let column = &table.columns[index];
    let name = dialect.column_name(index);
    let choose_another = match options.targets {
        [] => "select another column with data.label",
        _ => "remove it from data.targets",
    };
    if let Some((line, text)) = &column.first_text {
        if let Some(problem) = units::target_problem(&name, text) {
            return Some((*line, problem));
        }
        let advice = if is_numeric(table, index) {
            "fix the value".to_owned()
        } else {
            format!(
                "{choose_another}, or set data.objective = \"classification\" to predict classes"
            )
        };
        let text = quoted(text);
        let problem = format!("the target {name} is {text}, expected a finite number; {advice}");
        return Some((*line, problem));
    }
    if column.is_empty() {
        let problem = format!("the target {name} is empty in all rows; {choose_another}");
        return Some((0, problem));
    }
    let mut extremes = [column.min, column.max].into_iter();
    if let Some(value) = extremes.find(|value| !(*value as f32).is_finite()) {
        let problem = format!(
            "the target {name} reaches {value:e}, which exceeds the range of 32-bit floats; fix \
             the value, or use a larger unit"
        );
        return Some((0, problem));
    }
    if column.min == column.max {
        let problem = format!(
            "the target {name} is {} in all rows, so there is nothing to learn; {choose_another}",
            format_rounded(column.min)
        );
        return Some((0, problem));
    }
    let (line, _) = column.first_missing.as_ref()?;
    let is_handled = if is_series {
        options.table.fills_gaps
    } else {
        options.drops_unlabelled()
    };
    let advice = match (is_series, options.version >= ParserVersion::V4) {
        _ if is_handled => return None,
        (true, true) => {
            "a time series cannot have gaps, so fill it in, or set data.gaps = \"previous\" (--gaps \
             previous) to repeat the previous value"
        }
        (true, false) => {
            "a time series cannot have gaps, so fill it in, for example by interpolation"
        }
        (false, true) => "fill it in, or set data.unlabelled = \"drop\" to skip such rows",
        (false, false) => "fill it in, or set data.missing = \"drop\" to skip such rows",
    };
    Some((*line, format!("the target {name} is missing; {advice}")))
}
