//! The innermost loop of the matrix product, which computes one tile of the output in registers.

use std::hint::black_box;

use super::raw::Operand;
use super::vector::{CACHE_LINE, Vector, prefetch, prefetch_l2};

/// The number of steps along the inner dimension per loop iteration.
const UNROLL: usize = 4;

/// The number of registers' worth of the right operand by which prefetches lead the loads.
const PREFETCH_VECTORS: usize = 16;

/// The operands of one tile.
#[derive(Clone, Copy)]
pub(super) struct Tile {
    pub(super) inner: usize,
    pub(super) columns: usize,
    pub(super) left: Operand,
    /// Has contiguous rows, which are padded to whole vectors.
    pub(super) right: Operand,
    pub(super) out: *mut f32,
    pub(super) out_stride: usize,
    /// Whether the product is added to the output instead of replacing it.
    pub(super) accumulate: bool,
    /// One value per column, which is added last.
    pub(super) bias: Option<*const f32>,
    /// Two addresses from which later tiles will read `inner` values each.
    pub(super) upcoming: [*const f32; 2],
}

/// Computes a tile of `ROWS` rows that is `VECTORS` registers wide. Each element is a chain of
/// fused multiply-adds in the order of the inner dimension, whatever the shape of the tile.
/// `is_full` enables the optimizations that are worth their code size only for the largest tile.
///
/// # Safety
/// The CPU must support `V`. The tile's pointers must be valid for its sizes, except for
/// `upcoming`, and its columns must need exactly `VECTORS` registers.
#[inline(always)]
pub(super) unsafe fn multiply_tile<V: Vector, const ROWS: usize, const VECTORS: usize>(
    tile: &Tile,
    is_full: bool,
) {
    let left = tile.left;
    let width = VECTORS * V::LANES;
    // If the compiler knew that the offsets are multiples of one stride, it would add the stride
    // before every load instead of keeping them in registers.
    let cursor = Cursor {
        left: left.start,
        left_offsets: black_box(std::array::from_fn(|row| row * left.row)),
        left_step: left.column,
        right: tile.right.start,
        right_step: tile.right.row,
    };
    // SAFETY: the cursors stay within the operands, and the loads and stores of the output cover
    // `ROWS` by `columns` elements.
    unsafe {
        // The common layouts get their own copies of the loop, in which strides are constants.
        let is_packed = is_full && tile.right.row == width;
        let mut sums: [[V; VECTORS]; ROWS] = if is_packed && left.column == 1 {
            Cursor {
                left_step: 1,
                right_step: width,
                ..cursor
            }
            .sum_with_prefetches(tile)
        } else if is_packed && [left.row, left.column] == [1, ROWS] {
            let left_offsets = std::array::from_fn(|row| row);
            Cursor {
                left_offsets,
                left_step: ROWS,
                right_step: width,
                ..cursor
            }
            .sum_with_prefetches(tile)
        } else {
            let mut cursor = cursor;
            let mut sums = [[V::splat(0.0); VECTORS]; ROWS];
            for _ in 0..tile.inner {
                cursor.advance(1, &mut sums);
            }
            sums
        };
        let last_len = tile.columns - (VECTORS - 1) * V::LANES;
        if tile.accumulate {
            add_rows(&mut sums, tile.out, tile.out_stride, last_len);
        }
        if let Some(bias) = tile.bias {
            add_rows(&mut sums, bias, 0, last_len);
        }
        for (row, sums) in sums.iter().enumerate() {
            for (index, sum) in sums.iter().enumerate() {
                let out = tile.out.add(row * tile.out_stride + index * V::LANES);
                if index + 1 < VECTORS || last_len == V::LANES {
                    sum.store(out);
                } else {
                    sum.store_first(out, last_len);
                }
            }
        }
    }
}

/// A position along the inner dimension in both operands.
#[derive(Clone, Copy)]
struct Cursor<const ROWS: usize> {
    left: *const f32,
    /// The distance from `left` to each row.
    left_offsets: [usize; ROWS],
    left_step: usize,
    right: *const f32,
    right_step: usize,
}

impl<const ROWS: usize> Cursor<ROWS> {
    /// Returns the tile's sums. Meanwhile prefetches its output and the upcoming rows, a few lines
    /// per iteration, so that the prefetches do not wait for each other.
    #[inline(always)]
    unsafe fn sum_with_prefetches<V: Vector, const VECTORS: usize>(
        mut self,
        tile: &Tile,
    ) -> [[V; VECTORS]; ROWS] {
        // SAFETY: the loops take `tile.inner` steps in total.
        unsafe {
            let mut sums = [[V::splat(0.0); VECTORS]; ROWS];
            let iterations = tile.inner / UNROLL;
            let num_rows = ROWS.min(iterations);
            for row in 0..num_rows {
                let out = tile.out.wrapping_add(row * tile.out_stride);
                for line in 0..VECTORS * V::LANES / CACHE_LINE {
                    prefetch(out.wrapping_add(line * CACHE_LINE));
                }
                self.advance(UNROLL, &mut sums);
            }
            let num_lines = (tile.inner / CACHE_LINE).min(iterations - num_rows);
            for line in 0..num_lines {
                for address in tile.upcoming {
                    prefetch_l2(address.wrapping_add(line * CACHE_LINE));
                }
                self.advance(UNROLL, &mut sums);
            }
            for _ in num_rows + num_lines..iterations {
                self.advance(UNROLL, &mut sums);
            }
            for _ in 0..tile.inner % UNROLL {
                self.advance(1, &mut sums);
            }
            sums
        }
    }

    /// Adds the products of the next `num_steps` steps to `sums`.
    #[inline(always)]
    unsafe fn advance<V: Vector, const VECTORS: usize>(
        &mut self,
        num_steps: usize,
        sums: &mut [[V; VECTORS]; ROWS],
    ) {
        for _ in 0..num_steps {
            // SAFETY: the caller guarantees that both operands have that many more steps.
            unsafe {
                let mut factors = [V::splat(0.0); VECTORS];
                for (index, factor) in factors.iter_mut().enumerate() {
                    *factor = V::load(self.right.add(index * V::LANES));
                }
                for line in 0..VECTORS * V::LANES / CACHE_LINE {
                    prefetch(
                        self.right
                            .wrapping_add(PREFETCH_VECTORS * V::LANES + line * CACHE_LINE),
                    );
                }
                for (sums, offset) in sums.iter_mut().zip(&self.left_offsets) {
                    let value = V::splat(*self.left.add(*offset));
                    for (sum, factor) in sums.iter_mut().zip(&factors) {
                        *sum = value.mul_add(*factor, *sum);
                    }
                }
            }
            self.left = self.left.wrapping_add(self.left_step);
            self.right = self.right.wrapping_add(self.right_step);
        }
    }
}

/// Adds the rows at `source` to `sums`. The last register of each row has `last_len` values.
#[inline(always)]
unsafe fn add_rows<V: Vector, const ROWS: usize, const VECTORS: usize>(
    sums: &mut [[V; VECTORS]; ROWS],
    source: *const f32,
    stride: usize,
    last_len: usize,
) {
    for (row, sums) in sums.iter_mut().enumerate() {
        for (index, sum) in sums.iter_mut().enumerate() {
            // SAFETY: the caller guarantees that the rows are valid.
            unsafe {
                let source = source.add(row * stride + index * V::LANES);
                *sum = sum.add(if index + 1 < VECTORS {
                    V::load(source)
                } else {
                    V::load_first(source, last_len)
                });
            }
        }
    }
}
