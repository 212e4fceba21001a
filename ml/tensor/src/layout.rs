//! Strided memory layouts, and iteration over their elements in row-major order.

use std::fmt;
use std::ops::{Deref, DerefMut, Range};

/// Maximum number of dimensions of an array.
pub(crate) const MAX_RANK: usize = 4;

/// One number per dimension: a shape or a set of strides.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dims {
    values: [usize; MAX_RANK],
    rank: usize,
}

impl<const D: usize> From<[usize; D]> for Dims {
    fn from(dims: [usize; D]) -> Self {
        let mut values = [0; MAX_RANK];
        values[..D].copy_from_slice(&dims);
        Self { values, rank: D }
    }
}

impl Deref for Dims {
    type Target = [usize];

    fn deref(&self) -> &[usize] {
        &self.values[..self.rank]
    }
}

impl DerefMut for Dims {
    fn deref_mut(&mut self) -> &mut [usize] {
        &mut self.values[..self.rank]
    }
}

impl fmt::Debug for Dims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.deref().fmt(f)
    }
}

/// An array's shape, strides and start offset, which together locate each element in the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) shape: Dims,
    pub(crate) strides: Dims,
    pub(crate) start: usize,
}

impl Layout {
    /// Returns the contiguous row-major layout of `shape`.
    pub(crate) fn contiguous(shape: Dims) -> Self {
        let mut strides = shape;
        let mut stride = 1;
        for (size, dim_stride) in shape.iter().zip(strides.iter_mut()).rev() {
            *dim_stride = stride;
            stride *= size;
        }
        Self {
            shape,
            strides,
            start: 0,
        }
    }

    /// Returns the number of elements.
    pub(crate) fn len(&self) -> usize {
        self.shape.iter().product()
    }

    /// Whether the layout is contiguous and row-major. A dimension of size 1 may have any stride.
    pub(crate) fn is_contiguous(&self) -> bool {
        let mut expected = 1;
        let mut dims = self.shape.iter().zip(self.strides.iter()).rev();
        dims.all(|(&size, &stride)| {
            let fits = size == 1 || stride == expected;
            expected *= size;
            fits
        }) || self.len() == 0
    }

    pub(crate) fn swap_dims(mut self, dim0: usize, dim1: usize) -> Self {
        self.shape.swap(dim0, dim1);
        self.strides.swap(dim0, dim1);
        self
    }

    /// Restricts dimension `dim` to `range`.
    pub(crate) fn slice_dim(mut self, dim: usize, range: &Range<usize>) -> Self {
        assert!(
            range.start <= range.end && range.end <= self.shape[dim],
            "{range:?} is out of bounds for dimension {dim} of {:?}",
            self.shape
        );
        self.start += range.start * self.strides[dim];
        self.shape[dim] = range.len();
        self
    }

    /// Broadcasts to `shape` by repeating elements along dimensions of size 1.
    pub(crate) fn broadcast(mut self, shape: Dims) -> Self {
        assert_eq!(
            self.shape.len(),
            shape.len(),
            "cannot broadcast arrays with different numbers of dimensions"
        );
        for (dim, &size) in shape.iter().enumerate() {
            if self.shape[dim] != size {
                assert_eq!(
                    self.shape[dim], 1,
                    "cannot broadcast {:?} to {shape:?}",
                    self.shape
                );
                self.strides[dim] = 0;
            }
        }
        self.shape = shape;
        self
    }
}

/// Returns the shape that two shapes broadcast to.
pub(crate) fn common_shape(left: Dims, right: Dims) -> Dims {
    let mut shape = left;
    for (size, &right) in shape.iter_mut().zip(right.iter()) {
        if *size == 1 {
            *size = right;
        }
    }
    shape
}

/// A row-major traversal of `N` arrays of the same shape in lockstep. It visits the elements in
/// *spans*: the longest stretches over which every array has a constant stride.
#[derive(Debug)]
pub(crate) struct StridedSpans<const N: usize> {
    /// The size of each dimension and its stride in each array, innermost first.
    dims: [(usize, [usize; N]); MAX_RANK],
    rank: usize,
    starts: [usize; N],
}

impl<const N: usize> StridedSpans<N> {
    pub(crate) fn new(layouts: [&Layout; N]) -> Self {
        let mut spans = Self {
            dims: [(1, [0; N]); MAX_RANK],
            rank: 0,
            starts: layouts.map(|layout| layout.start),
        };
        let shape = layouts[0].shape;
        for (dim, &size) in shape.iter().enumerate().rev() {
            if size == 1 {
                continue;
            }
            let strides = layouts.map(|layout| layout.strides[dim]);
            if spans.rank > 0 {
                let (len, inner) = &mut spans.dims[spans.rank - 1];
                let continues = strides
                    .iter()
                    .zip(&*inner)
                    .all(|(stride, dim_stride)| *stride == dim_stride * *len);
                if continues {
                    *len *= size;
                    continue;
                }
            }
            spans.dims[spans.rank] = (size, strides);
            spans.rank += 1;
        }
        spans
    }

    /// Calls `visit` with each span's start offsets, length and strides.
    #[inline(always)]
    pub(crate) fn for_each(&self, mut visit: impl FnMut([usize; N], usize, [usize; N])) {
        let (len, strides) = self.dims[0];
        let outer = &self.dims[1..self.rank.max(1)];
        let num_spans: usize = outer.iter().map(|(size, _)| size).product();
        if len == 0 {
            return;
        }
        let mut counts = [0; MAX_RANK];
        let mut offsets = self.starts;
        for _ in 0..num_spans {
            visit(offsets, len, strides);
            for ((size, strides), count) in outer.iter().zip(&mut counts) {
                *count += 1;
                let continues = *count < *size;
                for (offset, stride) in offsets.iter_mut().zip(strides) {
                    *offset = if continues {
                        *offset + stride
                    } else {
                        *offset - stride * (*size - 1)
                    };
                }
                if continues {
                    break;
                }
                *count = 0;
            }
        }
    }
}
