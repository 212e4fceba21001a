//! Small SVG charts to embed in an HTML page: lines, a scatter plot and a histogram.

use super::svg::{COLORS, downsample, text, ticks};
use super::{Curve, bounds};

/// The pixel bounds of the plot area, from the lowest value to the highest.
const X_PIXELS: [f64; 2] = [72.0, 440.0];
const Y_PIXELS: [f64; 2] = [250.0, 30.0];
const NUM_BINS: usize = 40;

/// A chart with linear axes.
struct Chart {
    ranges: [[f64; 2]; 2],
    parts: Vec<String>,
}

/// Draws curves with a legend. `marker` is the position of a dashed vertical line.
pub(crate) fn lines(curves: &[Curve], labels: [&str; 2], marker: Option<f64>) -> String {
    let [xs, [min, max]] = bounds(curves).unwrap_or([[0.0, 1.0]; 2]);
    let margin = 0.04 * (max - min);
    let mut chart = Chart::new([xs, [min - margin, max + margin]], labels);
    if let Some(x) = marker.filter(|x| (xs[0]..=xs[1]).contains(x)) {
        chart.dashed_line([(x, min - margin), (x, max + margin)]);
    }
    let lengths = curves.iter().map(|(_, points)| points.len());
    let max_len = lengths.max().unwrap_or_default();
    let mut legend_x = X_PIXELS[0];
    for ((name, points), color) in curves.iter().zip(COLORS) {
        let line = downsample(points).map(|point| chart.position(point));
        let line: Vec<String> = line.map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        // A dense curve, such as the loss of every step, must not hide the others.
        let (width, opacity) = if points.len() > 200 && points.len() == max_len {
            (1.0, 0.55)
        } else {
            (2.0, 1.0)
        };
        chart.parts.push(format!(
            r#"<polyline points="{}" fill="none" stroke="{color}" stroke-width="{width}" stroke-opacity="{opacity}" stroke-linejoin="round"/>"#,
            line.join(" ")
        ));
        if points.len() <= 12 {
            chart.dots(points, color, 1.0);
        }
        if curves.len() > 1 {
            chart.parts.push(format!(
                r#"<path d="M{legend_x} 12h18" stroke="{color}" stroke-width="3"/>"#
            ));
            chart.parts.push(text(legend_x + 24.0, 12.0, "start", name));
            legend_x += 44.0 + 7.0 * name.chars().count() as f64;
        }
    }
    chart.finish()
}

/// Draws `(actual, predicted)` points, and the diagonal on which a perfect prediction lies.
pub(crate) fn scatter(points: &[(f64, f64)]) -> String {
    let [min, max] = range(points.iter().flat_map(|(x, y)| [*x, *y]));
    let [min, max] = [min - 0.04 * (max - min), max + 0.04 * (max - min)];
    let mut chart = Chart::new([[min, max]; 2], ["actual", "predicted"]);
    chart.dashed_line([(min, min), (max, max)]);
    let opacity = (15.0 / (points.len() as f64).sqrt()).clamp(0.15, 0.6);
    chart.dots(points, COLORS[0], opacity);
    chart.finish()
}

pub(crate) fn histogram(values: &[f64], label: &str) -> String {
    let [min, max] = range(values.iter().copied());
    let mut counts = [0_u32; NUM_BINS];
    let bin_width = (max - min) / NUM_BINS as f64;
    for value in values {
        counts[(((value - min) / bin_width) as usize).min(NUM_BINS - 1)] += 1;
    }
    // A range of at least 8 keeps the ticks at whole numbers.
    let top = f64::from(counts.into_iter().max().unwrap_or_default().max(8));
    let mut chart = Chart::new([[min, max], [0.0, 1.04 * top]], [label, "rows"]);
    for (bin, count) in counts.into_iter().enumerate().filter(|(_, n)| *n > 0) {
        let (x, y) = chart.position((min + bin_width * bin as f64, count.into()));
        let width = (X_PIXELS[1] - X_PIXELS[0]) / NUM_BINS as f64 - 1.0;
        // A single outlier must stay visible beside the tallest bar.
        let y = y.min(Y_PIXELS[0] - 2.0);
        chart.parts.push(format!(
            r#"<path d="M{x:.1} {y:.1}h{width:.1}V{}H{x:.1}z" fill="{}"/>"#,
            Y_PIXELS[0], COLORS[0]
        ));
    }
    chart.finish()
}

/// Returns a non-empty range that contains all values.
fn range(values: impl Iterator<Item = f64>) -> [f64; 2] {
    let curve = (String::new(), values.map(|value| (value, 0.0)).collect());
    bounds(&[curve]).map_or([0.0, 1.0], |[range, _]| range)
}

impl Chart {
    fn new(ranges: [[f64; 2]; 2], [x_label, y_label]: [&str; 2]) -> Self {
        let [left, right] = X_PIXELS;
        let [bottom, top] = Y_PIXELS;
        let mut chart = Self {
            ranges,
            parts: Vec::new(),
        };
        for (value, label) in ticks(ranges[1]) {
            let (_, y) = chart.position((0.0, value));
            let line = format!(r##"<path d="M{left} {y:.1}H{right}" stroke="#e6e8eb"/>"##);
            chart
                .parts
                .extend([line, text(left - 6.0, y, "end", &label)]);
        }
        let x_ticks: Vec<_> = ticks(ranges[0]).collect();
        let is_crowded = x_ticks
            .iter()
            .map(|(_, label)| label.len() + 2)
            .sum::<usize>()
            > 48;
        for (value, label) in x_ticks.into_iter().step_by(1 + usize::from(is_crowded)) {
            let (x, _) = chart.position((value, 0.0));
            let tick = format!(r#"<path d="M{x:.1} {bottom}v4" stroke="gray"/>"#);
            chart
                .parts
                .extend([tick, text(x, bottom + 14.0, "middle", &label)]);
        }
        let y_label = text(-(bottom + top) / 2.0, 8.0, "middle", y_label);
        chart.parts.extend([
            format!(r#"<path d="M{left} {top}V{bottom}H{right}" fill="none" stroke="gray"/>"#),
            text((left + right) / 2.0, bottom + 34.0, "middle", x_label),
            format!(r#"<g transform="rotate(-90)">{y_label}</g>"#),
        ]);
        chart
    }

    fn position(&self, (x, y): (f64, f64)) -> (f64, f64) {
        let to_pixel = |value: f64, [min, max]: [f64; 2], [from, to]: [f64; 2]| {
            from + (to - from) * (value - min) / (max - min)
        };
        let [xs, ys] = self.ranges;
        (to_pixel(x, xs, X_PIXELS), to_pixel(y, ys, Y_PIXELS))
    }

    fn dashed_line(&mut self, ends: [(f64, f64); 2]) {
        let [(x1, y1), (x2, y2)] = ends.map(|point| self.position(point));
        self.parts.push(format!(
            r#"<path d="M{x1:.1} {y1:.1}L{x2:.1} {y2:.1}" stroke="gray" stroke-dasharray="4 4"/>"#
        ));
    }

    fn dots(&mut self, points: &[(f64, f64)], color: &str, opacity: f64) {
        let dots = points.iter().map(|point| {
            let (x, y) = self.position(*point);
            format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="3"/>"#)
        });
        let dots: String = dots.collect();
        self.parts.push(format!(
            r#"<g fill="{color}" fill-opacity="{opacity:.2}">{dots}</g>"#
        ));
    }

    fn finish(self) -> String {
        let parts = self.parts.join("\n");
        format!(r#"<svg viewBox="0 0 464 296" role="img">{parts}</svg>"#)
    }
}
