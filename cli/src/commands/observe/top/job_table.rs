//! The table of jobs in `muster top`.

use ratatui::layout::Constraint;
use ratatui::style::{Style, Stylize as _};
use ratatui::widgets::{Cell, Row, Table};
use serde_json::Value;

use crate::render::queue::{self, Column};

/// The widths of the first columns. With the queue's columns, they shrink to their contents.
const WIDTHS: [usize; 5] = [20, 11, 13, 7, 9];

/// The index of the column STATE.
const STATE: usize = 1;

/// Returns the table of `jobs`. `state_cell` formats a job's state.
pub(super) fn table(
    jobs: &[Value],
    now_s: u64,
    state_cell: fn(&str) -> Cell<'static>,
) -> Table<'static> {
    let column = |title, cell: fn(&Value) -> String| Column {
        title,
        cells: jobs.iter().map(cell).collect(),
    };
    let mut columns = vec![
        column("JOB", |job| job["job"].as_str().unwrap_or_default().into()),
        column("STATE", |job| {
            job["status"].as_str().unwrap_or_default().into()
        }),
        column("STEPS", steps),
        column("RANKS", |job| {
            format!("{}/{}", job["live_ranks"], job["workers"]["max"])
        }),
        column("LOSS", |job| {
            let loss = job["loss"].as_f64().filter(|loss| *loss != 0.0);
            loss.map(|loss| format!("{loss:.4}")).unwrap_or_default()
        }),
    ];
    columns.extend(queue::columns(jobs, now_s));
    let widths = if columns.len() == WIDTHS.len() {
        WIDTHS.to_vec()
    } else {
        columns.iter().map(content_width).collect()
    };
    let widths = widths
        .into_iter()
        .map(|width| Constraint::Length(width as u16));
    columns.push(column("REASON", queue::reason));
    let rows = (0..jobs.len()).map(|job| {
        Row::new(
            columns
                .iter()
                .enumerate()
                .map(|(index, column)| match index {
                    STATE => state_cell(&column.cells[job]),
                    _ => Cell::from(column.cells[job].clone()),
                }),
        )
    });
    Table::new(rows, widths.chain([Constraint::Fill(1)]))
        .header(Row::new(columns.iter().map(|column| column.title)).dim())
        .row_highlight_style(Style::new().reversed())
}

/// Returns the width of a column's widest cell, up to the usual width of a job's name.
fn content_width(column: &Column) -> usize {
    let widths = column.cells.iter().map(|cell| cell.chars().count());
    widths.fold(column.title.len(), usize::max).min(WIDTHS[0])
}

fn steps(job: &Value) -> String {
    let number = |name: &str| job[name].as_u64().unwrap_or_default();
    match (number("step"), number("total_steps")) {
        (0, 0) => String::new(),
        (step, 0) => step.to_string(),
        (step, total) => format!("{step}/{total}"),
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    use super::*;

    #[test]
    fn all_queue_columns_fit_80_columns() {
        let job = json!({
            "job": "resnet-50", "state": "queued", "status": "queued", "step": 400, "total_steps": 9000,
            "live_ranks": 0, "workers": { "max": 8 }, "loss": 0.25, "reason": "0 free",
            "team": "vision", "priority": 5, "time_limit_s": 7200.0, "run_time_s": 725.0,
            "position": 1, "estimated_start": 300,
        });
        let table = table(&[job], 0, |state| Cell::from(state.to_owned()));
        let mut terminal = Terminal::new(TestBackend::new(80, 2)).unwrap();
        let frame = terminal.draw(|frame| frame.render_widget(table, frame.area()));
        frame.unwrap();
        let rendered = terminal.backend().to_string();
        let lines = rendered.lines().map(|line| line.trim_matches(['"', ' ']));
        let expected = [
            "JOB       STATE  STEPS    RANKS LOSS   TEAM   PRIO TIME   POS START REASON",
            "resnet-50 queued 400/9000 0/8   0.2500 vision 5    12m/2h 1   in 5m 0 free",
        ];
        assert_eq!(lines.collect::<Vec<_>>(), expected);
    }
}
