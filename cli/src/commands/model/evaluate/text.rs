//! Formats an evaluation report for a terminal.

use muster_inference::Objective;

use super::report::Report;
use super::tables::{self, Table};
use crate::render::output::escape_control_chars;
use crate::render::show;

pub(super) fn render(report: &Report<'_>) -> String {
    let metrics = report.summary().into_iter();
    let metrics: Vec<String> = metrics
        .map(|(name, value)| format!("{name} {value}"))
        .collect();
    let mut summary = format!("{}: {}", report.describe_samples(), metrics.join(", "));
    if report.is_language_model() {
        return summary;
    }
    summary.extend(report.describe_skipped().map(|text| format!("; {text}")));
    let mut tables = match report.model.objective() {
        Objective::Classification => vec![tables::classes(report), tables::confusion(report)],
        Objective::Regression => vec![tables::targets(report)],
        Objective::Unsupervised => Vec::new(),
    };
    tables.extend(tables::worst(report));
    tables.extend(tables::groups(report));
    tables.extend(tables::importance(report));
    tables.extend(tables::noise(report));
    let parts = [summary].into_iter().chain(tables.iter().map(render_table));
    parts.collect::<Vec<_>>().join("\n\n")
}

fn render_table(table: &Table) -> String {
    let header: Vec<&str> = table.header.iter().map(String::as_str).collect();
    let mut lines = vec![show::table(&header, &table.rows)];
    if !table.title.is_empty() {
        lines.insert(0, format!("{}:", escape_control_chars(&table.title)));
    }
    lines.extend(table.notes.iter().map(|note| escape_control_chars(note)));
    lines.join("\n")
}
