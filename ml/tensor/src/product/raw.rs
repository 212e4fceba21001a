//! The description of a matrix product in pointers and strides, which all implementations share.

/// A matrix as the address of its first element and two strides.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operand {
    pub(super) start: *const f32,
    pub(super) row: usize,
    pub(super) column: usize,
}

impl Operand {
    /// Returns the submatrix that starts at the given element.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    pub(super) fn at(self, row: usize, column: usize) -> Self {
        let offset = row * self.row + column * self.column;
        Self {
            start: self.start.wrapping_add(offset),
            ..self
        }
    }

    #[inline(always)]
    pub(super) fn transposed(self) -> Self {
        Self {
            row: self.column,
            column: self.row,
            ..self
        }
    }
}

/// The product of `left` (`[rows, inner]`) and `right` (`[inner, columns]`). It is *valid* if all
/// elements of the operands can be read, and nothing else accesses the elements of the output.
#[derive(Clone, Copy, Debug)]
pub(super) struct Product {
    pub(super) rows: usize,
    pub(super) inner: usize,
    pub(super) columns: usize,
    pub(super) left: Operand,
    pub(super) right: Operand,
    /// The output, whose rows are contiguous and `out_stride` apart.
    pub(super) out: *mut f32,
    pub(super) out_stride: usize,
    /// Whether the product is added to the output. Otherwise the output may be uninitialized.
    pub(super) accumulate: bool,
    /// One value per column, which is added last.
    pub(super) bias: Option<*const f32>,
}

// SAFETY: a `Product` only holds addresses. Threads that share one write disjoint parts of the
// output.
unsafe impl Sync for Product {}
