//! The job keys for a table's layout, column types and missing labels.

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, TypedKey};
use serde::Serialize;

use crate::error::quoted;
use crate::keys;
use crate::source::{Keep, Layout};

/// The hints that need parser version 4.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct TableHints {
    /// The position of the table in its file.
    pub layout: Layout,
    /// The types of columns, by name or number.
    pub types: Vec<(String, ColumnType)>,
    /// Whether rows without a label are dropped.
    pub drops_unlabelled: bool,
    /// Whether a missing target takes the previous value of its series.
    pub fills_gaps: bool,
    /// Whether a forecast starts from an autoregression.
    pub has_linear_path: bool,
}

/// A type in `data.types`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum ColumnType {
    /// A quantity.
    Number,
    /// Names or codes, even if they consist of digits.
    Category,
}

impl TableHints {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Reads the hints, or returns an invalid key and the reason.
    pub(super) fn parse(draft: &JobDraft) -> Result<Self, (&'static str, String)> {
        Ok(Self {
            layout: Layout {
                sheet: draft.text(keys::SHEET).map(str::to_owned),
                header_line: match draft.value(keys::HEADER_LINE) {
                    Some(Value::Integer(line)) => u64::try_from(*line).ok(),
                    _ => None,
                },
                keep: parse_list(
                    draft,
                    keys::KEEP,
                    parse_keep,
                    "totals, notes, errors or merged",
                )?,
                ..Layout::default()
            },
            types: parse_list(
                draft,
                keys::TYPES,
                parse_type,
                "COLUMN=category or COLUMN=number",
            )?,
            drops_unlabelled: draft.text(keys::UNLABELLED) == Some("drop"),
            fills_gaps: draft.text(keys::GAPS) == Some("previous"),
            has_linear_path: draft.value(keys::LINEAR_PATH) == Some(&Value::Flag(true)),
        })
    }
}

fn parse_list<T>(
    draft: &JobDraft,
    key: TypedKey<Vec<String>>,
    parse: fn(&str) -> Option<T>,
    expected: &str,
) -> Result<Vec<T>, (&'static str, String)> {
    let Some(Value::TextList(items)) = draft.value(key) else {
        return Ok(Vec::new());
    };
    let problem = |item: &str| format!("{key} has {}; expected {expected}", quoted(item));
    items
        .iter()
        .map(|item| parse(item).ok_or_else(|| (key.path(), problem(item))))
        .collect()
}

fn parse_keep(name: &str) -> Option<Keep> {
    serde_json::from_value(name.into()).ok()
}

fn parse_type(pair: &str) -> Option<(String, ColumnType)> {
    let (column, name) = pair.rsplit_once('=')?;
    let kind = match name.trim() {
        "number" => ColumnType::Number,
        "category" => ColumnType::Category,
        _ => return None,
    };
    Some((column.trim().to_owned(), kind))
}
