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

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, Key, Kind};

use self::options::{Options, RegressionRule};
use super::{DataHints, Format, KeyError, hint};
use crate::encoding;
use crate::error::DataError;
use crate::objective::{MAX_TARGETS, Objective};
use crate::series::MAX_WINDOW;
use crate::source::Layout;

pub use self::cell::{is_missing, parse_unambiguous_number};
pub use self::ids::{IdFeature, MAX_ONE_HOT_CATEGORIES, id_features};
pub use self::inference_rows::InferenceRows;
pub use self::inference_rows::windows::open_samples;
pub use self::inspect::{is_grouped_table, is_single_column};
pub use self::options::{Label, ParserVersion};
pub use self::table_hints::{ColumnType, TableHints};
pub use self::write::count_dropped_rows;
pub use crate::preprocessing::{Field, MAX_PREPROCESSED_FEATURES, MissingValues, Preprocessing};

/// The registry entry for this format.
pub static FORMAT: Format = Format {
    name: "csv",
    about: "a table, as text with one row per line, Parquet, xlsx, xls or ods",
    keys: &KEYS,
    has_tokens: false,
    could_match: inspect::could_be_table,
    hints: parse_hints,
    inspect: |head, hints| inspect::inspect(head, &table_options(hints)),
    write: write::write,
};

const KEYS: [Key; 21] = [
    Key::integers("shape", 3, 1 << 24, "[1, 8, 8]").about(
        "The shape of one sample, [channels, height, width] or [features]; default: the \
         file's feature count, arranged as a square for images.",
    ),
    Key::integer("num_classes", 2, 1 << 16, "10")
        .optional()
        .about("The number of classes; default: the number found in the file."),
    hint(Key::of("label", Kind::TextOrNumber, "\"species\"")).about(
        "The column to predict, which unsupervised learning leaves out: a name, a 1-based number, \
         \"first\" or \"last\"; default: guessed from the file.",
    ),
    hint(Key::of(
        "targets",
        Kind::TextList,
        "[\"weight\", \"pulse\"]",
    ))
    .about("Regression only: several columns to predict, by name or number, instead of label."),
    hint(Key::integer("window", 0, MAX_WINDOW as u64, "24")).about(
        "Reads the table as a time series, with this many consecutive rows in a sample; 0 reads \
         independent rows; default: detected for recurrent families, otherwise 0.",
    ),
    hint(Key::integer("horizon", 1, MAX_WINDOW as u64, "1"))
        .about("The number of rows ahead that a time series is forecast; default: 1."),
    hint(Key::of("series", Kind::TextList, "[\"shop\"]")).about(
        "The columns that identify each of several time series in the table, or [] for one \
         series; default: detected.",
    ),
    hint(Key::integer("season", 0, MAX_WINDOW as u64, "12")).about(
        "The number of rows in a season, for the seasonal baseline of a forecast, or 0 for none; \
         default: detected from the dates.",
    ),
    hint(Key::of(
        "columns",
        Kind::TextList,
        "[\"length\", \"width\"]",
    ))
    .about("The feature columns, by name or number; default: all except the label."),
    hint(Key::of("missing", Kind::TextOrNumber, "\"mean\"")).about(
        "The replacement for missing values: \"mean\", a number, or \"drop\" to skip the \
         row; default: a missing value is an error.",
    ),
    hint(Key::choice(
        "unlabelled",
        "rule for unlabelled rows",
        &["reject", "drop"],
        "\"drop\"",
    ))
    .about(
        "Whether to \"drop\" or \"reject\" a row without a label; default: \"reject\", unless \
         missing is \"drop\".",
    ),
    hint(Key::choice(
        "gaps",
        "rule for gaps",
        &["reject", "previous"],
        "\"previous\"",
    ))
    .about(
        "Whether a missing target in a time series takes the \"previous\" value; default: \
         \"reject\".",
    ),
    hint(Key::of("linear_path", Kind::Flag, "true")).about(
        "If true, a forecast starts from a ridge regression on the target's past values, which \
         the model learns to correct; default: it starts from the last value.",
    ),
    hint(Key::of("types", Kind::TextList, "[\"postcode=category\"]")).about(
        "Columns to read as a \"category\" or a \"number\"; default: as the file declares, or \
         else as the values suggest. A category with over 1,000 values gets an embedding.",
    ),
    hint(encoding::KEY),
    hint(Key::of("sheet", Kind::Text, "\"Sales\""))
        .about("The sheet of a workbook; default: the first one with the label."),
    hint(Key::integer("header_line", 0, 1000, "3"))
        .about("The line with the column names, or 0 if there is none; default: detected."),
    hint(Key::of("keep", Kind::TextList, "[\"totals\"]")).about(
        "The parts of a table to read as they are stored: \"totals\", \"notes\", \"errors\" or \
         \"merged\" cells; default: none.",
    ),
    hint(Key::of("standardize", Kind::Flag, "false")).about(
        "If true, scales every feature to mean 0 and standard deviation 1 over the training \
             samples.",
    ),
    hint(Key::integer(
        "parser_version",
        1,
        ParserVersion::LATEST as u64,
        "6",
    ))
    .about(
        "The version of the rules for reading the table; default: 6, or the version that a resumed \
         job started with.",
    ),
    Key::positive("scale", "1.0")
        .default_to_example()
        .about("Features are divided by this value."),
];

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
    hints.label = match draft.value("data.label") {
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
            key_errors.push(("label", format!("data.label is {actual}; {expected}")));
            None
        }
        None => None,
    };
    hints.missing = match draft.value("data.missing") {
        Some(Value::Text(name)) if name == "mean" => Some(MissingValues::Mean),
        Some(Value::Text(name)) if name == "drop" => Some(MissingValues::Drop),
        Some(Value::Integer(value)) => Some(MissingValues::Value(*value as f64)),
        Some(Value::Number(value)) => Some(MissingValues::Value(*value + 0.0)),
        Some(other) => {
            let actual = other.describe();
            let expected = "expected \"mean\", a number, or \"drop\" to skip such rows";
            key_errors.push(("missing", format!("data.missing is {actual}; {expected}")));
            None
        }
        None => None,
    };
    if let Some(Value::TextList(columns)) = draft.value("data.columns") {
        hints.columns.clone_from(columns);
    }
    hints.standardize = matches!(draft.value("data.standardize"), Some(Value::Flag(true)));
    hints.parser_version = match draft.value("data.parser_version") {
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
        Err(problem) => key_errors.push(("encoding", problem)),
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
    hints.window = integer("data.window");
    hints.horizon = integer("data.horizon");
    if let Some(Value::TextList(targets)) = draft.value("data.targets") {
        hints.targets.clone_from(targets);
        if !(1..=MAX_TARGETS as usize).contains(&targets.len()) {
            let count = targets.len();
            let message = format!("data.targets has {count} columns; list 1 to {MAX_TARGETS}");
            key_errors.push(("targets", message));
        }
        if hints.label.is_some() {
            let message = "both data.label and data.targets are set; remove one of them";
            key_errors.push(("targets", message.to_owned()));
        }
    }
    hints.season = integer("data.season");
    hints.series_columns = draft.value("data.series").map(|value| match value {
        Value::TextList(columns) => columns.clone(),
        _ => Vec::new(),
    });
    if hints.window == Some(0) && hints.horizon.is_some() {
        let message = "data.horizon needs a time series, but data.window is 0; remove one of them";
        key_errors.push(("horizon", message.to_owned()));
    }
    if let [objective] = hints.objectives[..]
        && objective != Objective::Regression
    {
        let keys = [
            ("targets", !hints.targets.is_empty()),
            ("window", hints.window.is_some_and(|window| window > 0)),
            ("horizon", hints.horizon.is_some()),
        ];
        for (key, _) in keys.into_iter().filter(|(_, is_set)| *is_set) {
            let message = format!(
                "data.{key} applies only to regression, but the objective is \"{objective}\"; \
                 remove it, or use objective = \"regression\" with a family such as \"mlp\" or \"gru\""
            );
            key_errors.push((key, message));
        }
    }
    key_errors
}

#[cfg(test)]
mod tests;
