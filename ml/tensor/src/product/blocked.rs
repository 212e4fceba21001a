//! The cache-blocked matrix product for AVX2 and AVX-512 (Goto and van de Geijn 2008). A block of
//! the right operand stays in the L2 cache while a few rows of the left operand stay in L1.
//!
//! Only the split of the inner dimension affects rounding, and it depends only on the shapes. All
//! other sizes can therefore follow the instruction set, the caches and the number of threads.

use std::arch::x86_64::{__m256, __m512};
use std::cell::RefCell;

use gemm_common::cache::CACHE_INFO;
use rayon::prelude::*;

use super::kernel::{Tile, multiply_tile};
use super::pack::pack;
use super::raw::{Operand, Product};
use super::vector::{CACHE_LINE, Vector as _};
use crate::threads;

/// The maximum length of a block of the inner dimension. Changing it changes the results.
const MAX_BLOCK_INNER: usize = 512;

/// The number of rows of a transposed left operand that are packed at once.
const BLOCK_ROWS: usize = 48;

/// An operand that spans at most this many values fits in the L1 cache, and is not packed.
const MAX_UNPACKED_LEN: usize = 4096;

/// Computes one tile of a fixed shape.
type Kernel = unsafe fn(&Tile);

/// The tile sizes and kernels of an instruction set.
pub(super) struct Kernels {
    /// The number of values in a register.
    lanes: usize,
    /// The shape of a full tile, whose sums occupy three quarters of the registers.
    rows: usize,
    columns: usize,
    /// The kernels for each tile height, tallest first, indexed by the width in registers minus 1.
    tiles: &'static [(usize, &'static [Kernel])],
    pack_left: unsafe fn(Operand, [usize; 2], *mut f32),
    pack_right: unsafe fn(Operand, [usize; 2], *mut f32),
}

/// Builds [`Kernels`] from the shape of a full tile, the heights of the other tiles and all widths.
macro_rules! kernels {
    (
        $features:literal, $vector:ty, $rows:literal x $columns:literal,
        [$($height:literal),*], $widths:tt
    ) => {{
        #[target_feature(enable = $features)]
        unsafe fn kernel<const ROWS: usize, const VECTORS: usize>(tile: &Tile) {
            let is_full = ROWS == $rows && VECTORS * <$vector>::LANES == $columns;
            // SAFETY: the caller upholds the requirements of `multiply_tile`.
            unsafe { multiply_tile::<$vector, ROWS, VECTORS>(tile, is_full) }
        }
        Kernels {
            lanes: <$vector>::LANES,
            rows: $rows,
            columns: $columns,
            tiles: &[
                kernels!(@height $rows, $widths),
                $(kernels!(@height $height, $widths)),*
            ],
            pack_left: pack::<$rows>,
            pack_right: pack::<$columns>,
        }
    }};
    (@height $height:literal, [$($width:literal),*]) => {
        ($height, &[$(kernel::<$height, $width> as Kernel),*])
    };
}

pub(super) static AVX2: Kernels = kernels!("avx2,fma", __m256, 6 x 16, [4, 2, 1], [1, 2]);
pub(super) static AVX512: Kernels = kernels!("avx512f", __m512, 8 x 48, [4, 2, 1], [1, 2, 3]);

thread_local! {
    /// Space for packed blocks, which is about as large as the L2 cache.
    static PACKED: RefCell<Vec<f32>> = const { RefCell::new(Vec::new()) };
}

/// Returns the length of the blocks that the inner dimension is split into. Each block is summed
/// from zero and then added to the output. The split is the one that `gemm` uses on a CPU with
/// a 32 KiB L1 cache, so the two agree bitwise there.
fn block_inner(product: &Product) -> usize {
    if product.rows.max(product.columns) <= 64 {
        return product.inner.min(MAX_BLOCK_INNER);
    }
    let num_blocks = product.inner.div_ceil(MAX_BLOCK_INNER);
    product.inner.div_ceil(num_blocks)
}

impl Kernels {
    /// Computes a product, on several threads if it is large.
    ///
    /// # Safety
    /// The CPU must support these kernels. The product must be valid, and no size may be 0.
    pub(super) unsafe fn multiply(&self, product: &Product) {
        let block_inner = block_inner(product);
        let rows = product.rows;
        let columns = product.columns;
        if !threads::should_parallelize(rows * product.inner * columns) {
            // SAFETY: the caller's guarantees are passed on.
            return unsafe { self.multiply_part(product, block_inner) };
        }
        let [height, width] = self.part_shape(rows, columns, threads::num_threads());
        let parts_per_row = columns.div_ceil(width);
        let parts = (0..rows.div_ceil(height) * parts_per_row).into_par_iter();
        parts.for_each(|index| {
            let row = index / parts_per_row * height;
            let column = index % parts_per_row * width;
            let part = Product {
                rows: height.min(rows - row),
                columns: width.min(columns - column),
                left: product.left.at(row, 0),
                right: product.right.at(0, column),
                out: product.out.wrapping_add(row * product.out_stride + column),
                bias: product.bias.map(|bias| bias.wrapping_add(column)),
                ..*product
            };
            // SAFETY: the parts are disjoint, non-empty rectangles of a valid product.
            unsafe { self.multiply_part(&part, block_inner) }
        });
    }

    /// Returns the shape of each thread's part of the output. A thread reads and packs in
    /// proportion to the sides of its part, so square parts are best.
    fn part_shape(&self, rows: usize, columns: usize, num_threads: usize) -> [usize; 2] {
        /// The cost of reading one value of an operand, in multiply-adds.
        const READ_COST: usize = 32;
        let shapes = (1..=num_threads).map(|num_rows| {
            let height = rows.div_ceil(num_rows);
            let width = columns.div_ceil(num_threads / num_rows);
            [
                height.next_multiple_of(self.rows),
                width.next_multiple_of(CACHE_LINE),
            ]
        });
        shapes
            .min_by_key(|[height, width]| height * width + READ_COST * (height + width))
            .unwrap_or([rows, columns])
    }

    /// Returns the number of columns in a block of the right operand, which may fill half of the
    /// L2 cache.
    fn block_columns(&self, columns: usize, block_inner: usize) -> usize {
        let max_len = CACHE_INFO[1].cache_bytes.clamp(256 << 10, 2 << 20) / 2 / size_of::<f32>();
        let num_blocks = (columns * block_inner).div_ceil(max_len);
        columns.div_ceil(num_blocks).next_multiple_of(self.columns)
    }

    /// Computes a product on this thread. The requirements are those of [`Self::multiply`].
    unsafe fn multiply_part(&self, product: &Product, block_inner: usize) {
        let &Product {
            rows,
            inner,
            columns,
            left,
            right,
            ..
        } = product;
        let block_columns = self.block_columns(columns, block_inner);
        let packs_left = left.column != 1 && inner * left.column > MAX_UNPACKED_LEN;
        let packs_right = right.column != 1
            || !columns.is_multiple_of(self.lanes)
            || inner * right.row > MAX_UNPACKED_LEN && rows > self.rows;
        PACKED.with_borrow_mut(|buffer| {
            let right_len = (block_inner * block_columns).next_multiple_of(CACHE_LINE);
            buffer.reserve_exact(CACHE_LINE + right_len + block_inner * BLOCK_ROWS);
            let start = buffer.as_mut_ptr();
            let packed_right = start.wrapping_add(start.addr().wrapping_neg() / 4 % CACHE_LINE);
            let packed_left = packed_right.wrapping_add(right_len);
            for (column, width) in blocks(columns, block_columns) {
                for (step, depth) in blocks(inner, block_inner) {
                    let mut right = Panels::in_place(right.at(step, column));
                    if packs_right {
                        // SAFETY: the block is part of the operand, and the buffer has room for it.
                        unsafe { (self.pack_right)(right.first, [depth, width], packed_right) };
                        right = Panels::packed(packed_right, depth, self.columns);
                    }
                    for (row, height) in blocks(rows, BLOCK_ROWS) {
                        let mut left = Panels::in_place(left.at(row, step).transposed());
                        if packs_left {
                            // SAFETY: as above.
                            unsafe { (self.pack_left)(left.first, [depth, height], packed_left) };
                            left = Panels::packed(packed_left, depth, self.rows);
                        }
                        let bias = product.bias.filter(|_| step + depth == inner);
                        let block = Product {
                            rows: height,
                            inner: depth,
                            columns: width,
                            out: product.out.wrapping_add(row * product.out_stride + column),
                            accumulate: product.accumulate || step > 0,
                            bias: bias.map(|bias| bias.wrapping_add(column)),
                            ..*product
                        };
                        // SAFETY: the block is part of the product, and earlier steps have
                        // initialized its output. The right panels consist of whole vectors.
                        unsafe { self.multiply_block(&block, left, right) };
                    }
                }
            }
        });
    }

    /// Computes a block tile by tile. The panels replace the block's own operands.
    unsafe fn multiply_block(&self, block: &Product, left: Panels, right: Panels) {
        for (first_row, height) in blocks(block.rows, self.rows) {
            let panel = left.panel(first_row).transposed();
            for (index, (column, width)) in blocks(block.columns, self.columns).enumerate() {
                // Each of the first tiles prefetches two rows of the next panel.
                let upcoming = if panel.column == 1 && 2 * index < self.rows {
                    [0, 1].map(|row| panel.at(self.rows + 2 * index + row, 0).start)
                } else {
                    [panel.start; 2]
                };
                let mut tile = Tile {
                    inner: block.inner,
                    columns: width,
                    left: panel,
                    right: right.panel(column),
                    out: block
                        .out
                        .wrapping_add(first_row * block.out_stride + column),
                    out_stride: block.out_stride,
                    accumulate: block.accumulate,
                    bias: block.bias.map(|bias| bias.wrapping_add(column)),
                    upcoming,
                };
                let mut remaining = height;
                let last_vector = (width - 1) >> self.lanes.trailing_zeros();
                for &(rows, kernels) in self.tiles {
                    if rows <= remaining {
                        // SAFETY: the tile lies within the block, and the kernel has its shape.
                        unsafe { kernels[last_vector](&tile) };
                        tile.left = tile.left.at(rows, 0);
                        tile.out = tile.out.wrapping_add(rows * block.out_stride);
                        remaining -= rows;
                    }
                }
            }
        }
    }
}

/// A block of shape `[inner, columns]`, divided into panels that are one tile wide.
#[derive(Clone, Copy)]
struct Panels {
    first: Operand,
    /// The distance between panels, divided by their width.
    stride: usize,
}

impl Panels {
    fn in_place(first: Operand) -> Self {
        Self {
            first,
            stride: first.column,
        }
    }

    fn packed(start: *const f32, inner: usize, width: usize) -> Self {
        let first = Operand {
            start,
            row: width,
            column: 1,
        };
        Self {
            first,
            stride: inner,
        }
    }

    /// Returns the panel that starts at `column`.
    fn panel(self, column: usize) -> Operand {
        let start = self.first.start.wrapping_add(column * self.stride);
        Operand {
            start,
            ..self.first
        }
    }
}

/// Splits `0..len` into blocks of at most `size`, and returns the start and length of each.
fn blocks(len: usize, size: usize) -> impl Iterator<Item = (usize, usize)> {
    std::iter::successors(Some(0), move |start| Some(start + size))
        .take_while(move |start| *start < len)
        .map(move |start| (start, size.min(len - start)))
}
