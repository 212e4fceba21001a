//! Matrix multiplication. CPUs with AVX2 or AVX-512 use `blocked`, which is built from `pack`,
//! `kernel` and `vector`. Other CPUs and degenerate shapes use the `gemm` crate (`library`).
//!
//! Results depend on the sizes and strides of the operands, but not on the number of threads. They
//! are the same on all CPUs with AVX2 or AVX-512. On other CPUs, they depend on the cache sizes.
#![allow(unsafe_code, reason = "the kernels take raw pointers and strides")]
#![allow(
    clippy::multiple_unsafe_ops_per_block,
    reason = "one argument about bounds covers all accesses of a loop"
)]

#[cfg(target_arch = "x86_64")]
mod blocked;
#[cfg(target_arch = "x86_64")]
mod kernel;
mod library;
#[cfg(target_arch = "x86_64")]
mod pack;
mod raw;
#[cfg(test)]
mod tests;
#[cfg(target_arch = "x86_64")]
mod vector;

use std::mem::MaybeUninit;

use self::raw::{Operand, Product};
use crate::array::Array;
use crate::simd::InstructionSet;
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

    fn operand(self) -> Operand {
        Operand {
            start: self.values.as_ptr(),
            row: self.row,
            column: self.column,
        }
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
    let set = InstructionSet::current();
    product(set, out, Addend::None, sizes, left, right);
}

/// Like [`multiply`], but adds the product to `out`.
pub(crate) fn multiply_accumulate(
    out: &mut [f32],
    sizes: [usize; 3],
    left: Matrix<'_>,
    right: Matrix<'_>,
) {
    let set = InstructionSet::current();
    product(set, out, Addend::Output, sizes, left, right);
}

/// The values that are added to a product.
#[derive(Clone, Copy, Debug)]
enum Addend<'a> {
    None,
    /// The previous contents of the output, which must be initialized.
    Output,
    /// One value per column.
    Bias(&'a [f32]),
}

fn product(
    set: InstructionSet,
    out: &mut [impl Element],
    addend: Addend<'_>,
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
    let product = Product {
        rows,
        inner,
        columns,
        left: left.operand(),
        right: right.operand(),
        out: out.as_mut_ptr().cast(),
        out_stride: columns,
        accumulate: matches!(addend, Addend::Output),
        bias: match addend {
            Addend::Bias(bias) => Some(bias[..columns].as_ptr()),
            Addend::None | Addend::Output => None,
        },
    };
    // SAFETY: the product is valid, because all of its elements are within the slices, and `out` is
    // borrowed exclusively and has the layout of f32. The CPU supports `set`. A product with a size
    // of 0 is degenerate.
    unsafe {
        match set {
            #[cfg(target_arch = "x86_64")]
            InstructionSet::Avx2 if !library::is_degenerate(&product) => {
                blocked::AVX2.multiply(&product);
            }
            #[cfg(target_arch = "x86_64")]
            InstructionSet::Avx512 if !library::is_degenerate(&product) => {
                blocked::AVX512.multiply(&product);
            }
            _ => library::multiply(&product),
        }
    }
}

impl Array {
    /// Computes a batched matrix product over the last two dimensions. All other dimensions must
    /// match.
    pub(crate) fn matmul(self, rhs: Self) -> Self {
        self.matmul_with(rhs, Addend::None)
    }

    /// Computes `self.matmul(rhs).add(bias)` for a `bias` with a single row. In f32, this takes one
    /// pass over the output.
    pub(crate) fn matmul_add(self, rhs: Self, bias: Self) -> Self {
        let is_row = *bias.shape() == [1, rhs.shape()[1]];
        match bias.as_slice() {
            Some(row) if is_row && !self.is_bf16() => self.matmul_with(rhs, Addend::Bias(row)),
            _ => self.matmul(rhs).add(bias),
        }
    }

    fn matmul_with(self, rhs: Self, addend: Addend<'_>) -> Self {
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
        threads::for_each_chunk(output, size, size * inner, |batch_index, out| {
            let [lhs, rhs] = [&left, &right].map(|array| {
                let (start, row, column) = matrix(array, batch_index);
                Matrix {
                    values: array.buffer().get(start..).unwrap_or_default(),
                    row,
                    column,
                }
            });
            let set = InstructionSet::current();
            product(set, out, addend, [rows, inner, columns], lhs, rhs);
        });
        // SAFETY: the parts cover all `len` elements, and `product` has initialized every part.
        unsafe { products.set_len(len) };
        let products = Self::new(products, shape);
        if is_bf16 {
            products.into_bf16()
        } else {
            products
        }
    }
}
