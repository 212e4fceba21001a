//! Plots curves as an SVG image.

use super::{Curve, bounds};
use crate::render::output::escape_markup;

/// The pixel bounds of the plot area, from the lowest value to the highest.
const X_PIXELS: [f64; 2] = [70.0, 770.0];
const Y_PIXELS: [f64; 2] = [380.0, 20.0];
pub(super) const COLORS: [&str; 7] = [
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000",
];
const DASHES: [&str; 3] = ["none", "6 3", "2 2"];

pub(crate) fn draw(curves: &[Curve]) -> String {
    let [steps, values] = bounds(curves).unwrap_or([[0.0, 1.0]; 2]);
    let to_pixel = |value: f64, [min, max]: [f64; 2], [from, to]: [f64; 2]| {
        from + (to - from) * (value - min) / (max - min)
    };
    let [left, right] = X_PIXELS;
    let [bottom, top] = Y_PIXELS;
    let height = 440 + 20 * curves.len();
    let mut parts = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="800" height="{height}" viewBox="0 0 800 {height}" font-family="sans-serif" font-size="13">"#
        ),
        r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned(),
        format!(r#"<path d="M{left} {top}V{bottom}H{right}" fill="none" stroke="gray"/>"#),
        text((left + right) / 2.0, bottom + 36.0, "middle", "step"),
    ];
    for (step, label) in ticks(steps) {
        parts.push(text(
            to_pixel(step, steps, X_PIXELS),
            bottom + 16.0,
            "middle",
            &label,
        ));
    }
    for (value, label) in ticks(values) {
        let y = to_pixel(value, values, Y_PIXELS);
        parts.push(format!(
            r#"<path d="M{left} {y:.1}H{right}" stroke="gainsboro"/>"#
        ));
        parts.push(text(left - 8.0, y, "end", &label));
    }
    for (index, (name, points)) in curves.iter().enumerate() {
        let color = COLORS[index % COLORS.len()];
        let dashes = DASHES[index / COLORS.len() % DASHES.len()];
        let style = format!(
            r#"fill="none" stroke="{color}" stroke-dasharray="{dashes}" stroke-linecap="round""#
        );
        let line = downsample(points).map(|(step, value)| {
            format!(
                "{:.1},{:.1}",
                to_pixel(step, steps, X_PIXELS),
                to_pixel(value, values, Y_PIXELS)
            )
        });
        let line = line.collect::<Vec<_>>().join(" ");
        let width = if points.len() == 1 { 8.0 } else { 1.5 };
        parts.push(format!(
            r#"<polyline points="{line}" stroke-width="{width}" {style}/>"#
        ));
        let y = bottom + 60.0 + 20.0 * index as f64;
        parts.push(format!(
            r#"<path d="M{left} {y}h24" stroke-width="2" {style}/>"#
        ));
        parts.push(text(left + 32.0, y, "start", name));
    }
    parts.join("\n") + "\n</svg>"
}

/// Returns a text element that is centered vertically at `y`.
pub(super) fn text(x: f64, y: f64, anchor: &str, text: &str) -> String {
    let text = escape_markup(text);
    format!(r#"<text x="{x:.1}" y="{y:.1}" dy="4" text-anchor="{anchor}">{text}</text>"#)
}

/// Downsamples to the minimum and maximum of each pixel column, which preserves spikes in long
/// runs.
pub(super) fn downsample(points: &[(f64, f64)]) -> impl Iterator<Item = (f64, f64)> {
    points
        .chunks(
            points
                .len()
                .div_ceil((X_PIXELS[1] - X_PIXELS[0]) as usize)
                .max(1),
        )
        .flat_map(|part| {
            let order = |a: &&(f64, f64), b: &&(f64, f64)| a.1.total_cmp(&b.1);
            [part.iter().min_by(order), part.iter().max_by(order)]
                .into_iter()
                .flatten()
                .copied()
        })
}

/// Returns round tick values in a range, with their labels.
pub(super) fn ticks([min, max]: [f64; 2]) -> impl Iterator<Item = (f64, String)> {
    let min_spacing = (max - min) / 8.0;
    let power = 10_f64.powf(min_spacing.log10().floor());
    let spacing = [1.0, 2.0, 5.0]
        .map(|factor| factor * power)
        .into_iter()
        .find(|spacing| *spacing >= min_spacing)
        .unwrap_or(10.0 * power);
    let digits = (-spacing.log10().floor()).max(0.0) as usize;
    let values = (0..10).map(move |index| ((min / spacing).ceil() + f64::from(index)) * spacing);
    values
        .filter(move |value| *value <= max)
        .map(move |value| match format!("{value:.digits$}") {
            label if label.len() > 8 => (value, format!("{value:.2e}")),
            label => (value, label),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downsampling_preserves_spikes_and_names_are_escaped() {
        let points = (0..=100_000).map(|step| (f64::from(step), f64::from(step == 50_000)));
        let rendered = draw(&[("<b>&".to_owned(), points.collect())]);
        assert!(rendered.len() < 30_000);
        for part in ["420.0,20.0", ">&lt;b&gt;&amp;<", ">0.6<", ">80000<"] {
            assert!(rendered.contains(part), "{part}");
        }
    }
}
