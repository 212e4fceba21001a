//! Matrix multiplication using the `gemm` library.
//!
//! Results depend on the sizes and strides of the operands and on the CPU's cache sizes, but not on
//! the number of threads.
#![allow(unsafe_code, reason = "the gemm kernels take raw pointers and strides")]

use std::mem::MaybeUninit;

use gemm_common::Parallelism;

use crate::array::Array;
use crate::threads;

/// A matrix view: a slice with a row stride and a column stride.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Matrix<'a> {
    pub(crate) values: &'a [f32],
    pub(crate) row: usize,
    pub(crate) column: usize,
}

impl<'a> Matrix<'a> {
    /// Creates a row-major view with rows of length `width`.
    pub(crate) fn rows(values: &'a [f32], width: usize) -> Self {
        Self {
            values,
            row: width,
            column: 1,
        }
    }

    /// Creates a column-major view with columns of length `height`.
    pub(crate) fn columns(values: &'a [f32], height: usize) -> Self {
        Self {
            values,
            row: 1,
            column: height,
        }
    }

    /// Whether every element of a `rows` by `columns` matrix is within the slice.
    fn covers(&self, rows: usize, columns: usize) -> bool {
        rows * columns == 0
            || (rows - 1) * self.row + (columns - 1) * self.column < self.values.len()
    }
}

/// An element of an output buffer, which may be uninitialized.
pub(crate) trait Element {}
impl Element for f32 {}
impl Element for MaybeUninit<f32> {}

/// Writes the product of `left` (`[rows, inner]`) and `right` (`[inner, columns]`) to `out` in
/// row-major order.
pub(crate) fn multiply(
    out: &mut [impl Element],
    sizes: [usize; 3],
    left: Matrix<'_>,
    right: Matrix<'_>,
) {
    product(out, false, sizes, left, right);
}

/// Like [`multiply`], but adds the product to `out`.
pub(crate) fn multiply_accumulate(
    out: &mut [f32],
    sizes: [usize; 3],
    left: Matrix<'_>,
    right: Matrix<'_>,
) {
    product(out, true, sizes, left, right);
}

fn product(
    out: &mut [impl Element],
    accumulate: bool,
    [rows, inner, columns]: [usize; 3],
    left: Matrix<'_>,
    right: Matrix<'_>,
) {
    assert_eq!(
        out.len(),
        rows * columns,
        "the output must have the size of the product"
    );
    assert!(
        left.covers(rows, inner) && right.covers(inner, columns),
        "an operand is too short for its shape"
    );
    let parallelism = match threads::should_parallelize(rows * inner * columns) {
        true => Parallelism::Rayon(0),
        false => Parallelism::None,
    };
    let stride = |stride: usize| stride as isize;
    // The `gemm` kernels write column by column, so compute the transposed product to get row-major
    // output.
    let (sizes, strides, [lhs, rhs]) = if columns > 1 {
        let [lhs, rhs] = [right, left].map(|factor| Matrix {
            row: factor.column,
            column: factor.row,
            ..factor
        });
        ([columns, rows], [columns, 1], [lhs, rhs])
    } else {
        ([rows, columns], [1, 1], [left, right])
    };
    let gemm = gemm_f32::gemm::f32::get_gemm_fn();
    // SAFETY: every element that `gemm` reads or writes is within the three slices, as asserted
    // above. `out` is borrowed exclusively and has the layout of f32. It is read before being
    // written only for `multiply_accumulate`, whose elements are initialized.
    unsafe {
        gemm(
            sizes[0],
            sizes[1],
            inner,
            out.as_mut_ptr().cast(),
            stride(strides[0]),
            stride(strides[1]),
            accumulate,
            lhs.values.as_ptr(),
            stride(lhs.column),
            stride(lhs.row),
            rhs.values.as_ptr(),
            stride(rhs.column),
            stride(rhs.row),
            f32::from(accumulate),
            1.0,
            false,
            false,
            false,
            parallelism,
        );
    }
}

impl Array {
    /// Computes a batched matrix product over the last two dimensions. All other dimensions must
    /// match.
    pub(crate) fn matmul(self, rhs: Self) -> Self {
        let is_bf16 = self.is_bf16();
        let [left, right] =
            [self, rhs].map(|factor| if is_bf16 { factor.contiguous() } else { factor });
        let mut shape = left.shape();
        let rank = shape.len();
        let [rows, inner] = [shape[rank - 2], shape[rank - 1]];
        let columns = right.shape()[rank - 1];
        assert!(
            shape[..rank - 2] == right.shape()[..rank - 2] && right.shape()[rank - 2] == inner,
            "cannot multiply matrices of shapes {shape:?} and {:?}",
            right.shape()
        );
        shape[rank - 1] = columns;
        let len = shape.iter().product();
        let mut products = Vec::with_capacity(len);
        let matrix = |array: &'_ Self, mut batch_index: usize| {
            let layout = array.layout();
            let mut start = layout.start;
            for dim in (0..rank - 2).rev() {
                start += batch_index % layout.shape[dim] * layout.strides[dim];
                batch_index /= layout.shape[dim];
            }
            (start, layout.strides[rank - 2], layout.strides[rank - 1])
        };
        let size = rows * columns;
        let output = &mut products.spare_capacity_mut()[..len];
        threads::for_each_chunk(output, size, size * inner, |batch_index, product| {
            let [lhs, rhs] = [&left, &right].map(|array| {
                let (start, row, column) = matrix(array, batch_index);
                Matrix {
                    values: array.buffer().get(start..).unwrap_or_default(),
                    row,
                    column,
                }
            });
            multiply(product, [rows, inner, columns], lhs, rhs);
        });
        // SAFETY: the parts cover all `len` elements, and `multiply` has initialized every part.
        unsafe { products.set_len(len) };
        let products = Self::new(products, shape);
        if is_bf16 {
            products.into_bf16()
        } else {
            products
        }
    }
}
