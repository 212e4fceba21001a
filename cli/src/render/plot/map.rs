//! Draws the U-matrix of a self-organizing map and its sample counts, as text or as an SVG image.

use muster_inference::Map;

use super::{number, svg};
use crate::render::output::escape_control_chars;

/// The characters for increasing distances.
const SHADES: [char; 5] = ['·', '░', '▒', '▓', '█'];

/// The colors of the lowest and the highest distance.
const COLORS: [[f64; 3]; 2] = [[247.0, 251.0, 255.0], [8.0, 48.0, 107.0]];

/// The maximum width of a line in which the two grids are placed side by side.
const MAX_LINE_LEN: usize = 80;

/// Returns the lowest and highest distance.
fn range(map: &Map) -> [f64; 2] {
    let distances = || map.distances.iter().copied();
    [f64::min, f64::max].map(|select| distances().reduce(select).unwrap_or_default())
}

/// Returns each cell's distance as a fraction of the range of all distances.
fn fractions(map: &Map) -> Vec<f64> {
    let [min, max] = range(map);
    let width = (max - min).max(f64::MIN_POSITIVE);
    let distances = map.distances.iter();
    distances.map(|distance| (distance - min) / width).collect()
}

pub(crate) fn text(map: &Map, title: &str) -> String {
    let shade_width = if map.num_columns > 36 { 1 } else { 2 };
    let shade = |fraction: f64| {
        let index = ((fraction * SHADES.len() as f64) as usize).min(SHADES.len() - 1);
        SHADES[index].to_string().repeat(shade_width)
    };
    let max_count = map.counts.iter().max();
    let count_width = max_count.map_or(0, |count| count.to_string().len() + 1);
    let count = |count: &u64| match count {
        0 => format!("{:>count_width$}", "."),
        count => format!("{count:>count_width$}"),
    };
    let grid = |cells: Vec<String>, heading: String| {
        let rows = cells.chunks(map.num_columns).enumerate();
        let rows = rows.map(|(index, row)| format!("{index:>3} {}", row.concat()));
        [heading].into_iter().chain(rows).collect::<Vec<_>>()
    };
    let shades = fractions(map).into_iter().map(shade).collect();
    let mut lines = grid(shades, "U-matrix".to_owned());
    if max_count.is_some() {
        let heading = format!("{} validation samples", map.counts.iter().sum::<u64>());
        let counts = grid(map.counts.iter().map(count).collect(), heading);
        let left_width = (4 + shade_width * map.num_columns).max(lines[0].len()) + 4;
        if left_width + 4 + count_width * map.num_columns <= MAX_LINE_LEN {
            let pairs = lines.iter().zip(counts);
            let pairs = pairs.map(|(left, right)| format!("{left:left_width$}{right}"));
            lines = pairs.collect();
        } else {
            lines.push(String::new());
            lines.extend(counts);
        }
    }
    let [min, max] = range(map).map(number);
    format!(
        "{}: map of {} x {} cells\n\n{}\n\nmean distance to neighbouring cells: {min} {} {max}",
        escape_control_chars(title),
        map.num_rows(),
        map.num_columns,
        lines.join("\n"),
        String::from_iter(SHADES)
    )
}

pub(crate) fn svg(map: &Map, title: &str) -> String {
    const LEFT: f64 = 44.0;
    const TOP: f64 = 64.0;
    const LEGEND_STEPS: u32 = 40;
    let num_rows = map.num_rows();
    let num_columns = map.num_columns;
    // Cells with counts need room for their digits.
    let max_count = map.counts.iter().max();
    let min_side: f64 = max_count.map_or(4.0, |count| 8.0 * count.to_string().len() as f64 + 8.0);
    let side = (480.0 / num_rows.max(num_columns) as f64).clamp(min_side.min(64.0), 64.0);
    let side = side.floor();
    let position = |index: usize| index as f64;
    let bottom = TOP + side * position(num_rows);
    let width = (LEFT + side * position(num_columns) + 24.0).max(520.0);
    let height = bottom + 100.0;
    let rectangle = |x: f64, y: f64, width: f64, height: f64, fraction: f64| {
        let [r, g, b] = [0, 1, 2].map(|i| COLORS[0][i] + (COLORS[1][i] - COLORS[0][i]) * fraction);
        format!(
            r#"<rect x="{x}" y="{y}" width="{width}" height="{height}" fill="rgb({r:.0},{g:.0},{b:.0})"/>"#
        )
    };
    let mut parts = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="13" shape-rendering="crispEdges">"#
        ),
        r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned(),
        svg::text(LEFT, 22.0, "start", &format!("{title}: U-matrix")),
    ];
    for (cell, fraction) in fractions(map).into_iter().enumerate() {
        let x = LEFT + side * position(cell % num_columns);
        let y = TOP + side * position(cell / num_columns);
        parts.push(rectangle(x, y, side, side, fraction));
        if let Some(count @ 1..) = map.counts.get(cell).copied() {
            let color = if fraction > 0.55 { "white" } else { "black" };
            let label = svg::text(x + side / 2.0, y + side / 2.0, "middle", &count.to_string());
            parts.push(format!(r#"<g fill="{color}">{label}</g>"#));
        }
    }
    parts.push(r#"<g fill="dimgray">"#.to_owned());
    let label_step = (30.0 / side).ceil() as usize;
    for index in (0..num_rows.max(num_columns)).step_by(label_step) {
        let offset = side * (position(index) + 0.5);
        let label = index.to_string();
        parts
            .extend((index < num_rows).then(|| svg::text(LEFT - 8.0, TOP + offset, "end", &label)));
        let top = || svg::text(LEFT + offset, TOP - 12.0, "middle", &label);
        parts.extend((index < num_columns).then(top));
    }
    for step in 0..LEGEND_STEPS {
        let fraction = f64::from(step) / f64::from(LEGEND_STEPS - 1);
        let x = LEFT + 4.0 * f64::from(step);
        parts.push(rectangle(x, bottom + 20.0, 4.0, 14.0, fraction));
    }
    let right = LEFT + 4.0 * f64::from(LEGEND_STEPS);
    let [min, max] = range(map).map(number);
    let meaning = "mean distance to neighbouring cells";
    parts.push(svg::text(right + 12.0, bottom + 27.0, "start", meaning));
    parts.push(svg::text(LEFT, bottom + 46.0, "start", &min));
    parts.push(svg::text(right, bottom + 46.0, "end", &max));
    if max_count.is_some() {
        let total: u64 = map.counts.iter().sum();
        let note = format!("Numbers: validation samples per cell ({total} in all)");
        parts.push(svg::text(LEFT, bottom + 76.0, "start", &note));
    }
    parts.join("\n") + "\n</g>\n</svg>"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_shows_distances_and_counts_and_escapes_its_title() {
        let map = Map {
            num_columns: 2,
            distances: vec![1.0, 2.0, 3.0, 1.0],
            counts: vec![12, 0, 3, 1],
        };
        let rendered = text(&map, "a");
        assert!(rendered.contains("  0 ··▒▒      0  12  .\n  1 ██··      1   3  1\n"));
        let image = svg(&map, "<b>");
        for part in [">&lt;b&gt;: U-matrix<", ">12<", "rgb(8,48,107)"] {
            assert!(image.contains(part), "{part}");
        }
    }
}
