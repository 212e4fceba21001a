//! Scales an image to cover a given size, and crops it around the center.
//!
//! The filter is a triangle that widens when the image shrinks (antialiased bilinear interpolation,
//! as in Pillow). Its weights are fixed-point numbers, so the results are the same on every machine.

use super::image::Image;

/// The number of fractional bits in a weight. A weighted sum of 8-bit values fits in 32 bits.
const WEIGHT_BITS: u32 = 22;

/// The consecutive input positions that contribute to one output position.
struct Taps {
    start: usize,
    weights: Vec<u32>,
}

impl Taps {
    /// Returns the weighted sum of `values[position * stride]` over the input positions.
    fn apply(&self, values: &[u8], stride: usize) -> u8 {
        let mut sum = 1 << (WEIGHT_BITS - 1);
        let mut index = self.start * stride;
        for weight in &self.weights {
            sum += weight * u32::from(values[index]);
            index += stride;
        }
        (sum >> WEIGHT_BITS).min(255) as u8
    }
}

/// Resizes the largest central region with the target's aspect ratio to `height` by `width`.
/// Returns the values as `[channels, height, width]`.
pub(super) fn fit(image: &Image, height: usize, width: usize) -> Vec<u8> {
    let divide = |a: usize, b: usize| ((a + b / 2) / b).max(1);
    let region_height = divide(image.width * height, width).min(image.height);
    let region_width = divide(image.height * width, height).min(image.width);
    let mut rows = taps(image.height, region_height, height);
    let columns = taps(image.width, region_width, width);
    // Only the input rows that the second pass reads are resized horizontally.
    let top = rows.first().map_or(0, |taps| taps.start);
    let bottom = rows
        .last()
        .map_or(0, |taps| taps.start + taps.weights.len());
    rows.iter_mut().for_each(|taps| taps.start -= top);
    let mut output = Vec::with_capacity(image.channels * height * width);
    for channel in 0..image.channels {
        let mut narrow = Vec::with_capacity((bottom - top) * width);
        for y in top..bottom {
            let row = &image.pixels[y * image.width * image.channels + channel..];
            narrow.extend(columns.iter().map(|taps| taps.apply(row, image.channels)));
        }
        for taps in &rows {
            output.extend((0..width).map(|x| taps.apply(&narrow[x..], width)));
        }
    }
    output
}

/// Computes the filter that maps the central `region_len` of `input_len` positions to `output_len`.
fn taps(input_len: usize, region_len: usize, output_len: usize) -> Vec<Taps> {
    let offset = ((input_len - region_len) / 2) as f64;
    let scale = region_len as f64 / output_len as f64;
    let radius = scale.max(1.0);
    let taps_at = |position: usize| {
        let center = offset + (position as f64 + 0.5) * scale;
        let start = (center - radius + 0.5).max(0.0) as usize;
        let end = ((center + radius + 0.5) as usize).min(input_len);
        let triangle = |x: usize| (1.0 - ((x as f64 + 0.5 - center) / radius).abs()).max(0.0);
        let total: f64 = (start..end).map(triangle).sum();
        let to_fixed = |x| (triangle(x) / total * f64::from(1_u32 << WEIGHT_BITS) + 0.5) as u32;
        Taps {
            start,
            weights: (start..end).map(to_fixed).collect(),
        }
    };
    (0..output_len).map(taps_at).collect()
}
