//! Packing: copies a block of an operand into panels that the kernel reads sequentially.

use super::raw::Operand;
use super::vector::{CACHE_LINE, prefetch_l2, transpose_8x8};

/// The number of rows by which prefetches lead the copy. Hardware prefetchers stop at the end of
/// each page, so they do not follow rows that are far apart.
const PREFETCH_ROWS: usize = 8;

/// Copies `source`, which is `[inner, columns]`, to consecutive row-major panels of shape
/// `[inner, WIDTH]`. The last panel is padded with zeros.
///
/// # Safety
/// The CPU must have AVX2. `source` must be valid for its shape, and `panels` for all panels.
#[target_feature(enable = "avx2")]
pub(super) unsafe fn pack<const WIDTH: usize>(
    source: Operand,
    [inner, columns]: [usize; 2],
    panels: *mut f32,
) {
    let target = |row: usize, column: usize| {
        panels.wrapping_add((column / WIDTH * inner + row) * WIDTH + column % WIDTH)
    };
    let whole_columns = columns / WIDTH * WIDTH;
    // SAFETY: all coordinates are within `[inner, columns]`, or within the last panel's padding
    // for writes.
    unsafe {
        if whole_columns < columns {
            target(0, whole_columns).write_bytes(0, inner * WIDTH);
        }
        if source.column == 1 {
            for row in 0..inner {
                for column in (0..columns).step_by(CACHE_LINE) {
                    prefetch_l2(source.at(row + PREFETCH_ROWS, column).start);
                }
                let mut from = source.at(row, 0).start;
                let mut to = target(row, 0);
                for _ in 0..columns / WIDTH {
                    to.copy_from_nonoverlapping(from, WIDTH);
                    from = from.add(WIDTH);
                    to = to.wrapping_add(inner * WIDTH);
                }
                if whole_columns < columns {
                    to.copy_from_nonoverlapping(from, columns - whole_columns);
                }
            }
            return;
        }
        let [block_rows, block_columns] = if source.row == 1 && WIDTH.is_multiple_of(8) {
            [inner / 8 * 8, columns / 8 * 8]
        } else {
            [0, 0]
        };
        for column in (0..block_columns).step_by(8) {
            let to = target(0, column);
            for row in (0..block_rows).step_by(8) {
                for next in 0..4 {
                    prefetch_l2(source.at(row, column + 8 + row / 8 % 2 * 4 + next).start);
                }
                let from = source.at(row, column).start;
                transpose_8x8(from, source.column, to.add(row * WIDTH), WIDTH);
            }
        }
        for column in 0..columns {
            let first = if column < block_columns {
                block_rows
            } else {
                0
            };
            let to = target(0, column);
            for row in first..inner {
                *to.add(row * WIDTH) = *source.at(row, column).start;
            }
        }
    }
}
