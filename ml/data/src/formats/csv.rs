//! The `csv` format: a text table with one sample per row, consisting of features and a label.
//!
//! `inspect` detects the table's dialect and column types, and records them as parse settings
//! (`settings`). `write` converts `rows` to samples using only those settings. Both split rows with
//! `records`, and parse fields with `cell`, `decimals` and `names`. A trained model stores its
//! [`Preprocessing`], which `inference_rows` applies to new tables at inference time, and
//! `fine_tuning` to a job that starts from the model. `time` checks the order of a time series.
//! `survey` finds the totals, notes and errors that a reader's `cleanup` removes.
//! `ids` numbers the values of the categories that a model embeds.
//! `repeated_names` tells apart columns of the same name, and `units` recognizes `12 kg`.
//!
//! A *hint* is an optional job key that guides the inspection, such as `data.label`.

mod cell;
mod cleanup;
mod decimals;
mod fine_tuning;
mod gaps;
mod ids;
mod inference_rows;
mod inspect;
mod names;
mod options;
mod records;
mod repeated_names;
mod rows;
mod series_ids;
mod settings;
mod survey;
mod table_hints;
mod thousands;
mod time;
mod units;
mod write;

use std::path::Path;

use muster_cluster::job::JobDraft;
use muster_cluster::job::draft::Value;

use self::options::{Options, RegressionRule};
use super::{DataHints, Format, KeyError};
use crate::error::DataError;
use crate::objective::{MAX_TARGETS, Objective};
use crate::source::Layout;
use crate::{encoding, keys};

pub use self::cell::{is_missing, parse_unambiguous_number};
pub use self::ids::{IdFeature, MAX_ONE_HOT_CATEGORIES, id_features};
pub use self::inference_rows::InferenceRows;
pub use self::inference_rows::windows::open_samples;
pub use self::inspect::{is_grouped_table, is_single_column};
pub use self::options::Label;
pub use self::table_hints::{ColumnType, TableHints};
pub use self::write::count_dropped_rows;
pub use crate::parser_version::ParserVersion;
pub use crate::preprocessing::{Field, MAX_PREPROCESSED_FEATURES, MissingValues, Preprocessing};

/// The registry entry for this format.
pub static FORMAT: Format = Format {
    name: "csv",
    about: "a table, as text with one row per line, Parquet, xlsx, xls or ods",
    keys: keys::CSV_KEYS,
    has_tokens: false,
    could_match: inspect::could_be_table,
    hints: parse_hints,
    inspect: |head, hints| inspect::inspect(head, &table_options(hints)),
    write: write::write,
};

/// Returns the layout by which a job reads its file, if it has one.
pub(crate) fn choose_layout(path: &Path, hints: &DataHints) -> Result<Option<Layout>, DataError> {
    if *hints.format != FORMAT {
        return Ok(None);
    }
    inspect::choose_layout(path, &table_options(hints))
}

fn table_options(hints: &DataHints) -> Options<'_> {
    Options {
        objectives: &hints.objectives,
        regression_rule: match (hints.prefers_regression, hints.parser_version) {
            (true, _) => RegressionRule::Quantities,
            (false, Some(_)) if !hints.has_default_version => RegressionRule::Rejected,
            (false, _) => RegressionRule::RareValues,
        },
        targets: &hints.targets,
        window: hints.window,
        horizon: hints.horizon,
        series_columns: hints.series_columns.as_deref(),
        season: hints.season,
        detects_series: hints.detects_series,
        encoding: hints.encoding.as_deref(),
        label: hints.label.as_ref(),
        columns: &hints.columns,
        missing: hints.missing,
        standardize: hints.standardize,
        version: hints.parser_version.unwrap_or_default(),
        table: hints.table.clone(),
        num_features: hints.num_features,
        num_classes: hints.num_classes,
    }
}

fn parse_hints(draft: &JobDraft, hints: &mut DataHints) -> Vec<KeyError> {
    let mut key_errors = Vec::new();
    hints.label = match draft.value(keys::LABEL) {
        Some(Value::Text(name)) => match name.as_str() {
            "first" => Some(Label::First),
            "last" => Some(Label::Last),
            name => Some(Label::Name(name.to_owned())),
        },
        Some(Value::Integer(number @ 1..)) => Some(Label::Number(
            usize::try_from(*number).unwrap_or(usize::MAX),
        )),
        Some(other) => {
            let actual = other.describe();
            let expected =
                "expected a column number starting at 1, or a column name if the file has a header";
            key_errors.push((
                keys::LABEL.path(),
                format!("data.label is {actual}; {expected}"),
            ));
            None
        }
        None => None,
    };
    hints.missing = match draft.value(keys::MISSING) {
        Some(Value::Text(name)) if name == "mean" => Some(MissingValues::Mean),
        Some(Value::Text(name)) if name == "drop" => Some(MissingValues::Drop),
        Some(Value::Integer(value)) => Some(MissingValues::Value(*value as f64)),
        Some(Value::Number(value)) => Some(MissingValues::Value(*value + 0.0)),
        Some(other) => {
            let actual = other.describe();
            let expected = "expected \"mean\", a number, or \"drop\" to skip such rows";
            key_errors.push((
                keys::MISSING.path(),
                format!("data.missing is {actual}; {expected}"),
            ));
            None
        }
        None => None,
    };
    if let Some(Value::TextList(columns)) = draft.value(keys::COLUMNS) {
        hints.columns.clone_from(columns);
    }
    hints.standardize = matches!(draft.value(keys::STANDARDIZE), Some(Value::Flag(true)));
    hints.parser_version = match draft.value(keys::PARSER_VERSION) {
        Some(Value::Integer(1)) => Some(ParserVersion::V1),
        Some(Value::Integer(2)) => Some(ParserVersion::V2),
        Some(Value::Integer(3)) => Some(ParserVersion::V3),
        Some(Value::Integer(4)) => Some(ParserVersion::V4),
        Some(Value::Integer(5)) => Some(ParserVersion::V5),
        Some(Value::Integer(6)) => Some(ParserVersion::V6),
        _ => None,
    };
    match encoding::parse_hint(draft) {
        Ok(label) => hints.encoding = label,
        Err(problem) => key_errors.push((keys::ENCODING.path(), problem)),
    }
    match TableHints::parse(draft) {
        Ok(table) => hints.table = table,
        Err(error) => key_errors.push(error),
    }
    key_errors.extend(parse_regression_hints(draft, hints));
    key_errors
}

/// Reads the hints that apply only to regression.
fn parse_regression_hints(draft: &JobDraft, hints: &mut DataHints) -> Vec<KeyError> {
    let mut key_errors = Vec::new();
    let integer = |key| match draft.value(key) {
        Some(Value::Integer(number)) => u32::try_from(*number).ok(),
        _ => None,
    };
    hints.window = integer(keys::WINDOW);
    hints.horizon = integer(keys::HORIZON);
    if let Some(Value::TextList(targets)) = draft.value(keys::TARGETS) {
        hints.targets.clone_from(targets);
        if !(1..=MAX_TARGETS as usize).contains(&targets.len()) {
            let count = targets.len();
            let message = format!("data.targets has {count} columns; list 1 to {MAX_TARGETS}");
            key_errors.push((keys::TARGETS.path(), message));
        }
        if hints.label.is_some() {
            let message = "both data.label and data.targets are set; remove one of them";
            key_errors.push((keys::TARGETS.path(), message.to_owned()));
        }
    }
    hints.season = integer(keys::SEASON);
    hints.series_columns = draft.value(keys::SERIES).map(|value| match value {
        Value::TextList(columns) => columns.clone(),
        _ => Vec::new(),
    });
    if hints.window == Some(0) && hints.horizon.is_some() {
        let message = "data.horizon needs a time series, but data.window is 0; remove one of them";
        key_errors.push((keys::HORIZON.path(), message.to_owned()));
    }
    if let [objective] = hints.objectives[..]
        && objective != Objective::Regression
    {
        let regression_keys = [
            (keys::TARGETS.path(), !hints.targets.is_empty()),
            (
                keys::WINDOW.path(),
                hints.window.is_some_and(|window| window > 0),
            ),
            (keys::HORIZON.path(), hints.horizon.is_some()),
        ];
        for (key, _) in regression_keys.into_iter().filter(|(_, is_set)| *is_set) {
            let message = format!(
                "{key} applies only to regression, but the objective is \"{objective}\"; \
                 remove it, or use objective = \"regression\" with a family such as \"mlp\" or \"gru\""
            );
            key_errors.push((key, message));
        }
    }
    key_errors
}

#[cfg(test)]
mod tests;
