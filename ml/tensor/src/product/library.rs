//! Matrix products from the `gemm` library, for CPUs without AVX2 and for degenerate shapes.

use gemm_common::Parallelism;

use super::raw::Product;
use crate::threads;

/// Whether `gemm` has a dedicated loop for this product: dot products for a small output, outer
/// products, or a matrix-vector product. These loops do not depend on the CPU's cache sizes, and
/// they use AVX2 even if the CPU has AVX-512.
#[cfg(target_arch = "x86_64")]
pub(super) fn is_degenerate(product: &Product) -> bool {
    let &Product {
        rows,
        inner,
        columns,
        left,
        right,
        ..
    } = product;
    let has_dot_products = left.column == 1 && right.row == 1;
    rows * columns == 0
        || inner <= 2
        || has_dot_products && (rows * columns <= 256 || rows == 1 || columns == 1)
        || rows == 1 && right.column == 1
        || columns == 1 && left.row == 1 && product.out_stride == 1
}

/// Computes a product.
///
/// # Safety
/// The product must be valid.
pub(super) unsafe fn multiply(product: &Product) {
    let &Product {
        rows,
        inner,
        columns,
        left,
        right,
        out,
        out_stride,
        accumulate,
        bias,
    } = product;
    let parallelism = if threads::should_parallelize(rows * inner * columns) {
        Parallelism::Rayon(0)
    } else {
        Parallelism::None
    };
    let stride = |stride: usize| stride as isize;
    // The `gemm` kernels write column by column, so compute the transposed product to get row-major
    // output.
    let (sizes, strides, [lhs, rhs]) = if columns > 1 {
        let factors = [right.transposed(), left.transposed()];
        ([columns, rows], [out_stride, 1], factors)
    } else {
        ([rows, columns], [1, out_stride], [left, right])
    };
    let gemm = gemm_f32::gemm::f32::get_gemm_fn();
    // SAFETY: the product is valid. `gemm` reads the output only if `accumulate` is set, and
    // initializes it before the bias is added.
    unsafe {
        gemm(
            sizes[0],
            sizes[1],
            inner,
            out,
            stride(strides[0]),
            stride(strides[1]),
            accumulate,
            lhs.start,
            stride(lhs.column),
            stride(lhs.row),
            rhs.start,
            stride(rhs.column),
            stride(rhs.row),
            f32::from(accumulate),
            1.0,
            false,
            false,
            false,
            parallelism,
        );
        if let Some(bias) = bias {
            for row in 0..rows {
                for column in 0..columns {
                    *out.add(row * out_stride + column) += *bias.add(column);
                }
            }
        }
    }
}
