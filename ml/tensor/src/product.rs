//! Products of matrices, by the `gemm` library.
//!
//! Its results depend on the sizes of the factors, on their strides, and on the size of the processor's caches,
//! and not on the number of threads.
#![allow(
    unsafe_code,
    reason = "the library takes addresses and strides of memory"
)]

use std::mem::MaybeUninit;

use gemm_common::Parallelism;

use crate::array::Array;
use crate::threads;

/// Values, and the strides of a matrix among them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Matrix<'a> {
    pub(crate) values: &'a [f32],
    pub(crate) row: usize,
    pub(crate) column: usize,
}

impl<'a> Matrix<'a> {
    /// Row by row, each `width` long.
    pub(crate) fn rows(values: &'a [f32], width: usize) -> Self {
        Self {
            values,
            row: width,
            column: 1,
        }
    }

    /// Column by column, each `height` long.
    pub(crate) fn columns(values: &'a [f32], height: usize) -> Self {
        Self {
            values,
            row: 1,
            column: height,
        }
    }

    /// Whether all elements of so many rows and columns are there.
    fn has(&self, rows: usize, columns: usize) -> bool {
        rows * columns == 0
            || (rows - 1) * self.row + (columns - 1) * self.column < self.values.len()
    }
}

/// Room for an element of a product, which need not hold a number before.
pub(crate) trait Element {}
impl Element for f32 {}
impl Element for MaybeUninit<f32> {}

/// Writes the product of a matrix `[rows, inner]` and one `[inner, columns]` to `out`, row by row.
pub(crate) fn multiply(
    out: &mut [impl Element],
    sizes: [usize; 3],
    left: Matrix<'_>,
    right: Matrix<'_>,
) {
    product(out, false, sizes, left, right);
}

/// Adds that product to `out`.
pub(crate) fn multiply_onto(
    out: &mut [f32],
    sizes: [usize; 3],
    left: Matrix<'_>,
    right: Matrix<'_>,
) {
    product(out, true, sizes, left, right);
}

fn product(
    out: &mut [impl Element],
    adds: bool,
    [rows, inner, columns]: [usize; 3],
    left: Matrix<'_>,
    right: Matrix<'_>,
) {
    assert_eq!(out.len(), rows * columns, "room for the product");
    assert!(
        left.has(rows, inner) && right.has(inner, columns),
        "whole factors"
    );
    let parallelism = match threads::are_worth(rows * inner * columns) {
        true => Parallelism::Rayon(0),
        false => Parallelism::None,
    };
    let stride = |stride: usize| stride as isize;
    // The library's kernels write columns: rows are written as the columns of the transposed product.
    let (sizes, strides, [one, other]) = if columns > 1 {
        let [one, other] = [right, left].map(|factor| Matrix {
            row: factor.column,
            column: factor.row,
            ..factor
        });
        ([columns, rows], [columns, 1], [one, other])
    } else {
        ([rows, columns], [1, 1], [left, right])
    };
    let gemm = gemm_f32::gemm::f32::get_gemm_fn();
    // SAFETY: all elements that the library reads and writes are in the three slices, as asserted above, and
    // `out` is borrowed from nobody else, has the layout of f32, and is read before it is written only
    // for `multiply_onto`, whose elements are numbers.
    unsafe {
        gemm(
            sizes[0],
            sizes[1],
            inner,
            out.as_mut_ptr().cast(),
            stride(strides[0]),
            stride(strides[1]),
            adds,
            one.values.as_ptr(),
            stride(one.column),
            stride(one.row),
            other.values.as_ptr(),
            stride(other.column),
            stride(other.row),
            f32::from(adds),
            1.0,
            false,
            false,
            false,
            parallelism,
        );
    }
}

impl Array {
    /// The products of the matrices that the last two dimensions are. All other dimensions are the same in both.
    pub(crate) fn matmul(self, other: Self) -> Self {
        let is_bf16 = self.is_bf16();
        let [left, right] =
            [self, other].map(|factor| if is_bf16 { factor.contiguous() } else { factor });
        let mut shape = left.shape();
        let rank = shape.len();
        let [rows, inner] = [shape[rank - 2], shape[rank - 1]];
        let columns = right.shape()[rank - 1];
        assert!(
            shape[..rank - 2] == right.shape()[..rank - 2] && right.shape()[rank - 2] == inner,
            "a product of {shape:?} and {:?}",
            right.shape()
        );
        shape[rank - 1] = columns;
        let len = shape.iter().product();
        let mut products = Vec::with_capacity(len);
        let matrix = |array: &'_ Self, mut number: usize| {
            let layout = array.layout();
            let mut start = layout.start;
            for dim in (0..rank - 2).rev() {
                start += number % layout.shape[dim] * layout.strides[dim];
                number /= layout.shape[dim];
            }
            (start, layout.strides[rank - 2], layout.strides[rank - 1])
        };
        let size = rows * columns;
        let room = &mut products.spare_capacity_mut()[..len];
        threads::each_part(room, size, size * inner, |number, product| {
            let [one, other] = [&left, &right].map(|array| {
                let (start, row, column) = matrix(array, number);
                Matrix {
                    values: array.memory().get(start..).unwrap_or_default(),
                    row,
                    column,
                }
            });
            multiply(product, [rows, inner, columns], one, other);
        });
        // SAFETY: the parts are all of these elements, and `multiply` has written each.
        unsafe { products.set_len(len) };
        let products = Self::new(products, shape);
        if is_bf16 {
            products.into_bf16()
        } else {
            products
        }
    }
}
