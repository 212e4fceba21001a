//! Gradient clipping by global norm, like PyTorch's `clip_grad_norm_`. The norm is deterministic
//! because its summation order is fixed: each block of 64 Ki elements has [`LANES`] partial sums.

use std::ops::Range;

use crate::flat_params::{Group, Layout};

/// The block length, in elements. Changing it changes the results.
pub const BLOCK: usize = 64 * 1024;

/// The number of partial sums per block: the square of element `i` goes to sum `i % LANES`.
/// Changing it changes the results. CPUs process the lanes with SIMD, and GPUs use one thread per
/// lane.
pub const LANES: usize = 256;

/// The constant that PyTorch adds to the norm before dividing by it.
const EPSILON: f64 = 1e-6;

/// Returns the L2 norm of `sum / divisor`, excluding buffers. Squares are accumulated in f64 in
/// [`LANES`] partial sums per block. The lanes are then added in order, and then the blocks.
///
/// # Panics
/// Panics if the length of `sum` differs from the layout's.
#[must_use]
pub fn global_norm(layout: &Layout, sum: &[f32], divisor: f32) -> f64 {
    assert_eq!(
        sum.len(),
        layout.len(),
        "the gradient must have the layout's length"
    );
    let blocks = sum.chunks(BLOCK).enumerate();
    let squares = blocks
        .map(|(block_index, block)| block_squares(layout, block_index * BLOCK, block, divisor));
    squares.fold(0.0, |sum, squares| sum + squares).sqrt()
}

/// Returns the sum of squares of `block / divisor`. `start` is the block's offset in the gradient.
#[must_use]
pub fn block_squares(layout: &Layout, start: usize, block: &[f32], divisor: f32) -> f64 {
    let mut lanes = [0.0_f64; LANES];
    let entries = layout.entries_in(start..start + block.len());
    for (_, overlap) in entries.filter(|(entry, _)| entry.group != Group::Buffer) {
        let mut index = overlap.start - start;
        let end = overlap.end - start;
        while index < end {
            // Stop at the end of a row of lanes, so that lanes and values line up.
            let row_end = end.min((index / LANES + 1) * LANES);
            let lanes = &mut lanes[index % LANES..];
            muster_tensor::vectorized(
                #[inline(always)]
                || {
                    for (lane, &value) in lanes.iter_mut().zip(&block[index..row_end]) {
                        let value = f64::from(value / divisor);
                        *lane += value * value;
                    }
                },
            );
            index = row_end;
        }
    }
    lanes.iter().fold(0.0, |sum, lane| sum + lane)
}

/// Sets `mean` to `sums / divisor`.
pub fn mean(sums: &[f32], divisor: f32, mean: &mut [f32]) {
    let factor = 1.0 / divisor;
    let pairs = mean.iter_mut().zip(sums);
    // Each element is rounded once. If the reciprocal is exact, multiplying gives the same result
    // as dividing, and is several times faster.
    if factor.is_normal() && divisor.to_bits().trailing_zeros() >= f32::MANTISSA_DIGITS - 1 {
        pairs.for_each(|(mean, sum)| *mean = sum * factor);
    } else {
        pairs.for_each(|(mean, sum)| *mean = sum / divisor);
    }
}

/// Returns the sum of squares, for reporting only. Use [`global_norm`] if the norm affects training
/// results.
#[must_use]
pub fn squares(values: &[f32]) -> f64 {
    // Independent accumulators hide the latency of each addition. Only a few additions are done in
    // f32 before accumulating in f64.
    const NUM_ACCUMULATORS: usize = 16;
    let (rows, rest) = values.as_chunks::<NUM_ACCUMULATORS>();
    let mut total = 0.0_f64;
    for rows in rows.chunks(16) {
        let mut sums = [0.0_f32; NUM_ACCUMULATORS];
        for row in rows {
            for index in 0..NUM_ACCUMULATORS {
                sums[index] += row[index] * row[index];
            }
        }
        total += sums.iter().map(|sum| f64::from(*sum)).sum::<f64>();
    }
    let squares_f64 =
        |values: &[f32]| -> f64 { values.iter().map(|value| f64::from(*value).powi(2)).sum() };
    total += squares_f64(rest);
    if total.is_normal() && total > f64::from(f32::MIN_POSITIVE) {
        return total;
    }
    // The squares overflowed or underflowed f32.
    squares_f64(values)
}

/// Returns the factor that scales a gradient with `norm` down to `max_norm`, or `None` if no
/// clipping is needed.
#[must_use]
pub fn factor(norm: f64, max_norm: f64) -> Option<f32> {
    let factor = max_norm / (norm + EPSILON);
    (factor < 1.0).then_some(factor as f32)
}

/// Scales `part`, the elements in `range` of a gradient. Buffers are left unchanged.
///
/// # Panics
/// Panics if `part` and `range` differ in length.
pub fn scale(layout: &Layout, part: &mut [f32], range: Range<usize>, factor: f32) {
    for (_, overlap) in layout
        .entries_in(range.clone())
        .filter(|(entry, _)| entry.group != Group::Buffer)
    {
        part[overlap.start - range.start..overlap.end - range.start]
            .iter_mut()
            .for_each(|value| *value *= factor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout() -> Layout {
        let mut layout = Layout::default();
        layout.push("a", [3, 40_000], Group::Weight);
        layout.push("mean", [7], Group::Buffer);
        layout.push("b", [20_000], Group::Bias);
        layout
    }

    #[test]
    fn norm_sums_squares_block_by_block_without_buffers() {
        let layout = layout();
        let gradient: Vec<f32> = (0..layout.len())
            .map(|i| ((i * 37 % 101) as f32 - 50.0) / 7.0)
            .collect();
        let mut expected = 0.0_f64;
        for (block_index, block) in gradient.chunks(BLOCK).enumerate() {
            let mut sums = vec![0.0_f64; LANES];
            for (i, &value) in block.iter().enumerate() {
                let index = block_index * BLOCK + i;
                sums[i % LANES] += if (120_000..120_007).contains(&index) {
                    0.0
                } else {
                    f64::from(value).powi(2)
                };
            }
            expected += sums.iter().fold(0.0, |sum, lane| sum + lane);
        }
        assert_eq!(
            global_norm(&layout, &gradient, 1.0).to_bits(),
            expected.sqrt().to_bits()
        );
    }

    #[test]
    fn large_gradients_are_clipped_and_buffers_are_unchanged() {
        let layout = layout();
        let mut gradient = vec![0.5_f32; layout.len()];
        // Closed form: sqrt(140000 / 4).
        let norm = global_norm(&layout, &gradient, 1.0);
        assert_eq!(norm, 35_000.0_f64.sqrt());
        assert_eq!(global_norm(&layout, &gradient, 2.0), norm / 2.0);
        let factor = factor(norm, 2.0).expect("the norm exceeds the limit");
        // Scale in two parts, as ranks with sharded optimizer state do.
        for range in [0..50_000, 50_000..layout.len()] {
            scale(&layout, &mut gradient[range.clone()], range, factor);
        }
        // The factor and each product are rounded once, for a relative error of 2^-23.
        assert!(
            (global_norm(&layout, &gradient, 1.0) - 2.0 * norm / (norm + 1e-6)).abs()
                < 2.0 * 1.2e-7
        );
        assert_eq!(gradient[120_003], 0.5, "buffers must not be clipped");
        assert!(gradient[0] < 0.5 && gradient[139_000] < 0.5);
    }

    #[test]
    fn mean_rounds_once_and_squares_handles_any_magnitude() {
        let sums: Vec<f32> = (0..37).map(|i| i as f32).collect();
        let mut means = vec![9.0; sums.len()];
        for divisor in [1.0, 2.0, 4096.0] {
            mean(&sums, divisor, &mut means);
            let expected: Vec<f32> = sums.iter().map(|sum| sum / divisor).collect();
            assert_eq!(means, expected, "{divisor}");
        }
        mean(&sums, 3.0, &mut means);
        let squares_of_means = squares(&means);
        let expected: Vec<f32> = sums.iter().map(|sum| sum / 3.0).collect();
        assert_eq!(means, expected);
        // The squares of 0..=36 sum to 16206. Each mean, square and sum has a relative error of at
        // most 2^-24.
        let is_close = |actual: f64, expected: f64| (actual / expected - 1.0).abs() < 3e-7;
        assert!(
            is_close(squares_of_means, 16_206.0 / 9.0),
            "{squares_of_means}"
        );
        for size in [1e-30, 1e30] {
            let actual = squares(&[size; 1000]);
            assert!(
                is_close(actual, f64::from(size).powi(2) * 1000.0),
                "{actual}"
            );
        }
    }

    #[test]
    fn smaller_gradients_are_not_scaled() {
        let layout = layout();
        let gradient = vec![1e-3_f32; layout.len()];
        assert_eq!(factor(global_norm(&layout, &gradient, 1.0), 1.0), None);
    }
}
