//! Describes an inspected table for the user.

use super::columns::Table;
use super::dialect::Dialect;
use super::evidence::Evidence;
use super::guess;
use super::task::Task;
use crate::findings::{Column, Role};
use crate::formats::csv::settings::{ParseSettings, Separator};
use crate::humanize::{format_count, format_integer, format_rounded, notes_suffix, printable};
use crate::objective::Objective;
use crate::series::Series;

/// Returns notes on the file's dialect for the summary.
pub(super) fn dialect_notes(
    dialect: &Dialect,
    compression: Option<&str>,
    settings: &ParseSettings,
) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(compression.map(str::to_owned));
    notes.extend(
        settings
            .encoding
            .as_ref()
            .map(|encoding| encoding.to_uppercase()),
    );
    if dialect.separator == Separator::JsonLines {
        notes.push("JSON Lines".to_owned());
        return notes;
    }
    if dialect.names.is_some() {
        notes.push("a header".to_owned());
    }
    if dialect.has_title {
        notes.push(format!("rows from line {}", dialect.first_line));
    }
    if dialect.separator != Separator::Comma && dialect.width > 1 {
        notes.push(format!("separated by {}", dialect.separator.display_name()));
    }
    if settings.decimal_comma {
        notes.push("decimal commas".to_owned());
    }
    notes
}

/// Returns the one-line summary of a table with this many rows and features per row.
pub(super) fn format(
    evidence: &Evidence<'_>,
    task: &Task,
    (num_rows, num_features): (u64, usize),
    series: Option<Series>,
    notes: &[String],
) -> String {
    let name = |index: usize| evidence.dialect.column_name(index);
    let labels = match task.objective {
        Objective::Classification => {
            let counts = task.classes.counts.iter();
            format!(
                "{} in {} ({})",
                format_count(u64::from(task.classes.count), "class"),
                name(task.labels[0]),
                abbreviate(counts.map(|(name, rows)| format!(
                    "{}: {}",
                    printable(name),
                    format_integer(*rows)
                )))
            )
        }
        Objective::Regression => {
            let targets = task.labels.iter().map(|index| {
                let column = &evidence.table.columns[*index];
                let [min, max] = [column.min, column.max].map(format_target);
                match column.num_numbers {
                    0 => name(*index),
                    _ => format!("{} ({min} to {max})", name(*index)),
                }
            });
            format!("regression of {}", abbreviate(targets))
        }
        Objective::Unsupervised => "unsupervised".to_owned(),
    };
    let windows = series.map_or_else(String::new, |series| {
        format!(
            ", forecast {} ahead from windows of {}",
            format_count(series.horizon.into(), "row"),
            format_count(series.window.into(), "row")
        )
    });
    format!(
        "{}, {}, {labels}{windows}{}",
        format_count(num_rows, "row"),
        format_count(num_features as u64, "feature"),
        notes_suffix(notes)
    )
}

/// Formats a target's value with four significant digits, or all digits of a short number.
fn format_target(value: f64) -> String {
    let text = format_rounded(value);
    text.parse().map_or(text, format_rounded)
}

/// Joins the first few items.
fn abbreviate(mut items: impl Iterator<Item = String>) -> String {
    const MAX_LISTED: usize = 6;
    let mut listed: Vec<String> = items.by_ref().take(MAX_LISTED).collect();
    listed.extend(items.next().map(|_| "...".to_owned()));
    listed.join(", ")
}

/// Returns a message that says that the label was guessed. Returns `None` if the job or the column's
/// name identifies it, or no other column could be the label.
pub(super) fn describe_guess(
    evidence: &Evidence<'_>,
    task: &Task,
    features: &[usize],
) -> Option<String> {
    let dialect = evidence.dialect;
    let options = evidence.options;
    let label = *task.labels.first()?;
    let is_named = |name| dialect.find_name(name) == Some(label);
    let is_certain = options.label.is_some()
        || !options.targets.is_empty()
        || ["label", "labels", "target"].into_iter().any(is_named)
        || features == [label];
    let name = dialect.column_name(label);
    match task.objective {
        Objective::Classification => guess::describe_guess(dialect, evidence.table, label, options),
        _ if is_certain => None,
        Objective::Regression => Some(format!("guessed that the regression target is {name}")),
        Objective::Unsupervised => Some(format!(
            "guessed that {name} is a label, and left it out of the features"
        )),
    }
}

/// Describes one column's role and values.
pub(super) fn describe_column(
    dialect: &Dialect,
    table: &Table,
    index: usize,
    task: &Task,
    features: &[usize],
    settings: &ParseSettings,
) -> Column {
    let column = &table.columns[index];
    let role = if task.predicted().contains(&index) {
        Role::Label
    } else if features.binary_search(&index).is_err() {
        Role::Unused
    } else if settings.categories.contains_key(&index) || column.holds_ids() {
        Role::Text
    } else {
        Role::Number
    };
    let values = if column.is_empty() {
        String::new()
    } else if column.num_strings == 0 {
        format!(
            "{} to {}",
            format_rounded(column.min),
            format_rounded(column.max)
        )
    } else {
        const MAX_LISTED: usize = 4;
        let categories = column.values_in_order();
        let listed: Vec<String> = categories
            .iter()
            .take(MAX_LISTED)
            .map(|(text, _)| printable(text))
            .collect();
        let ellipsis = if categories.len() > MAX_LISTED {
            format!(", ... ({} values)", categories.len())
        } else {
            String::new()
        };
        format!("{}{ellipsis}", listed.join(", "))
    };
    let names = dialect
        .names
        .as_ref()
        .map(|names| names[index].clone())
        .filter(|name| !name.is_empty());
    Column {
        name: names.unwrap_or_else(|| (index + 1).to_string()),
        role,
        missing: column.num_missing,
        values,
    }
}
