//! Plots curves as text for a terminal. [`svg`] plots them as an image, [`chart`] draws the
//! small charts of an HTML page, and [`map`] draws a self-organizing map.

pub(crate) mod chart;
pub(crate) mod map;
pub(crate) mod svg;

use std::io::IsTerminal as _;

use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Rect};
use ratatui::style::{Color, Style};
use ratatui::symbols::Marker;
use ratatui::widgets::{Axis, Chart, Dataset, GraphType, Widget as _};

use crate::render::output::escape_control_chars;

/// The default plot size in columns and rows.
const DEFAULT_SIZE: (u16, u16) = (80, 18);

/// The style of each curve. The markers distinguish curves if colors are disabled.
const STYLES: [(Color, Marker); 5] = [
    (Color::Cyan, Marker::Braille),
    (Color::Yellow, Marker::Dot),
    (Color::Green, Marker::Custom('x')),
    (Color::Magenta, Marker::Custom('o')),
    (Color::Red, Marker::Custom('+')),
];

/// A curve's name and points.
pub(crate) type Curve = (String, Vec<(f64, f64)>);

/// Plots curves over steps at the terminal's width. Uses colors only if stdout is a terminal.
pub(crate) fn plot(curves: &[Curve]) -> String {
    let is_terminal = std::io::stdout().is_terminal();
    let size = is_terminal
        .then(|| ratatui::crossterm::terminal::size().ok())
        .flatten();
    let width = size.map_or(DEFAULT_SIZE.0, |(width, _)| width.clamp(40, 160));
    let is_colored = is_terminal && std::env::var_os("NO_COLOR").is_none();
    draw(curves, (width, DEFAULT_SIZE.1), is_colored)
}

fn draw(curves: &[Curve], (width, height): (u16, u16), is_colored: bool) -> String {
    let styles = STYLES.iter().cycle();
    let datasets = curves
        .iter()
        .zip(styles)
        .map(|((name, points), (color, marker))| {
            let name = escape_control_chars(name);
            let (marker, name) = match (is_colored, marker) {
                (true, _) | (_, Marker::Braille) => (Marker::Braille, name),
                (false, Marker::Custom(symbol)) => (*marker, format!("{symbol} {name}")),
                (false, _) => (*marker, format!("• {name}")),
            };
            let dataset = Dataset::default().name(name).data(points).marker(marker);
            dataset
                .graph_type(GraphType::Line)
                .style(Style::new().fg(*color))
        });
    let Some([[first, last], [min, max]]) = bounds(curves) else {
        return "no steps completed yet".to_owned();
    };
    let area = Rect::new(0, 0, width, height);
    let mut buffer = Buffer::empty(area);
    Chart::new(datasets.collect())
        .x_axis(
            Axis::default()
                .bounds([first, last])
                .labels([format!("{first:.0}"), format!("{last:.0}")]),
        )
        .y_axis(
            Axis::default()
                .bounds([min, max])
                .labels([number(min), number(max)]),
        )
        .hidden_legend_constraints((Constraint::Ratio(2, 3), Constraint::Ratio(2, 3)))
        .render(area, &mut buffer);
    buffer_to_text(&buffer, is_colored)
}

/// Returns the ranges of the steps and values, or `None` if there are no points.
fn bounds(curves: &[Curve]) -> Option<[[f64; 2]; 2]> {
    let range = |coordinate: fn(&(f64, f64)) -> f64| {
        let values = || curves.iter().flat_map(|(_, points)| points).map(coordinate);
        let min = values().reduce(f64::min)?;
        let max = values().reduce(f64::max)?;
        // Add a margin if all values are equal.
        let margin = if min < max {
            0.0
        } else {
            0.1 * min.abs().max(0.1)
        };
        Some([min - margin, max + margin])
    };
    Some([range(|point| point.0)?, range(|point| point.1)?])
}

/// Formats a number compactly, in scientific notation if it is very small or large.
pub(crate) fn number(value: f64) -> String {
    match value.abs() {
        0.001..10_000.0 => format!("{value:.4}"),
        0.0 => "0".to_owned(),
        _ => format!("{value:.2e}"),
    }
}

fn buffer_to_text(buffer: &Buffer, is_colored: bool) -> String {
    let code = |color: Color| match color {
        Color::Red => 31,
        Color::Green => 32,
        Color::Yellow => 33,
        Color::Magenta => 35,
        Color::Cyan => 36,
        _ => 0,
    };
    let mut lines = Vec::new();
    for y in 0..buffer.area.height {
        let mut line = String::new();
        let mut last_code = 0;
        for x in 0..buffer.area.width {
            let cell = &buffer[(x, y)];
            let color_code = code(cell.fg);
            if is_colored && color_code != last_code {
                line.push_str(&format!("\x1b[{color_code}m"));
                last_code = color_code;
            }
            line.push_str(cell.symbol());
        }
        let reset = if last_code == 0 { "" } else { "\x1b[0m" };
        lines.push(line.trim_end().to_owned() + reset);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_fits_its_area_and_works_without_colors() {
        let decay = (0..100).map(|step| (f64::from(step), 1.0 / f64::from(step + 1)));
        let curves = [
            ("a".to_owned(), decay.collect::<Vec<_>>()),
            ("b".to_owned(), vec![(0.0, 0.5), (99.0, 0.5)]),
        ];
        let rendered = draw(&curves, (60, 12), false);
        let lines: Vec<&str> = rendered.lines().collect();
        assert_eq!(lines.len(), 12);
        assert!(
            lines.iter().all(|line| line.chars().count() <= 60),
            "{rendered}"
        );
        assert!(
            rendered.contains('•') && rendered.contains("1.0000"),
            "{rendered}"
        );
        assert!(!rendered.contains('\x1b'));
        assert!(draw(&curves, (60, 12), true).contains("\x1b[36m"));
        assert_eq!(draw(&[], (60, 12), true), "no steps completed yet");
        let single_point = [("a".to_owned(), vec![(1.0, 2.0)])];
        assert!(draw(&single_point, (60, 12), false).contains("2.2"));
    }
}
