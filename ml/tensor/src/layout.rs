//! Where the elements of an array lie in its memory, and how to walk over them in their order.

use std::fmt;
use std::ops::{Deref, DerefMut, Range};

/// Arrays have at most this many dimensions.
pub(crate) const MAX_RANK: usize = 4;

/// A number for each dimension: sizes, or strides.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dims {
    numbers: [usize; MAX_RANK],
    rank: usize,
}

impl<const D: usize> From<[usize; D]> for Dims {
    fn from(dims: [usize; D]) -> Self {
        let mut numbers = [0; MAX_RANK];
        numbers[..D].copy_from_slice(&dims);
        Self { numbers, rank: D }
    }
}

impl Deref for Dims {
    type Target = [usize];

    fn deref(&self) -> &[usize] {
        &self.numbers[..self.rank]
    }
}

impl DerefMut for Dims {
    fn deref_mut(&mut self) -> &mut [usize] {
        &mut self.numbers[..self.rank]
    }
}

impl fmt::Debug for Dims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.deref().fmt(f)
    }
}

/// The shape of an array, and the place of each element: `start` and a stride for each step along a dimension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) shape: Dims,
    pub(crate) strides: Dims,
    pub(crate) start: usize,
}

impl Layout {
    /// Row by row, without gaps.
    pub(crate) fn contiguous(shape: Dims) -> Self {
        let mut strides = shape;
        let mut stride = 1;
        for (size, own) in shape.iter().zip(strides.iter_mut()).rev() {
            *own = stride;
            stride *= size;
        }
        Self {
            shape,
            strides,
            start: 0,
        }
    }

    /// The number of elements.
    pub(crate) fn len(&self) -> usize {
        self.shape.iter().product()
    }

    /// Whether the elements lie row by row without gaps. A dimension of one element may have any stride.
    pub(crate) fn is_contiguous(&self) -> bool {
        let mut expected = 1;
        let mut dims = self.shape.iter().zip(self.strides.iter()).rev();
        dims.all(|(&size, &stride)| {
            let fits = size == 1 || stride == expected;
            expected *= size;
            fits
        }) || self.len() == 0
    }

    pub(crate) fn swap_dims(mut self, one: usize, other: usize) -> Self {
        self.shape.swap(one, other);
        self.strides.swap(one, other);
        self
    }

    /// The elements `range` of a dimension.
    pub(crate) fn slice_dim(mut self, dim: usize, range: &Range<usize>) -> Self {
        assert!(
            range.start <= range.end && range.end <= self.shape[dim],
            "{range:?} is beyond dimension {dim} of {:?}",
            self.shape
        );
        self.start += range.start * self.strides[dim];
        self.shape[dim] = range.len();
        self
    }

    /// The same elements in a larger shape, along whose other dimensions they repeat.
    pub(crate) fn broadcast(mut self, shape: Dims) -> Self {
        assert_eq!(self.shape.len(), shape.len(), "arrays of different ranks");
        for (dim, &size) in shape.iter().enumerate() {
            if self.shape[dim] != size {
                assert_eq!(
                    self.shape[dim], 1,
                    "{:?} does not repeat to {shape:?}",
                    self.shape
                );
                self.strides[dim] = 0;
            }
        }
        self.shape = shape;
        self
    }
}

/// The shape that two shapes repeat to.
pub(crate) fn common_shape(one: Dims, other: Dims) -> Dims {
    let mut shape = one;
    for (size, &other) in shape.iter_mut().zip(other.iter()) {
        if *size == 1 {
            *size = other;
        }
    }
    shape
}

/// The elements of arrays of one shape in their order, in runs as long as possible.
#[derive(Debug)]
pub(crate) struct Runs<const N: usize> {
    /// From the innermost dimension to the outermost: its size, and the stride in each array.
    dims: [(usize, [usize; N]); MAX_RANK],
    rank: usize,
    starts: [usize; N],
}

impl<const N: usize> Runs<N> {
    pub(crate) fn new(layouts: [&Layout; N]) -> Self {
        let mut runs = Self {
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
            if runs.rank > 0 {
                let (len, inner) = &mut runs.dims[runs.rank - 1];
                let goes_on = strides
                    .iter()
                    .zip(&*inner)
                    .all(|(one, own)| *one == own * *len);
                if goes_on {
                    *len *= size;
                    continue;
                }
            }
            runs.dims[runs.rank] = (size, strides);
            runs.rank += 1;
        }
        runs
    }

    /// Calls `run` with the places of a run's first elements, its length, and its strides.
    #[inline(always)]
    pub(crate) fn each(&self, mut run: impl FnMut([usize; N], usize, [usize; N])) {
        let (len, strides) = self.dims[0];
        let outer = &self.dims[1..self.rank.max(1)];
        let num_runs: usize = outer.iter().map(|(size, _)| size).product();
        if len == 0 {
            return;
        }
        let mut counts = [0; MAX_RANK];
        let mut places = self.starts;
        for _ in 0..num_runs {
            run(places, len, strides);
            for ((size, strides), count) in outer.iter().zip(&mut counts) {
                *count += 1;
                let goes_on = *count < *size;
                for (place, stride) in places.iter_mut().zip(strides) {
                    *place = if goes_on {
                        *place + stride
                    } else {
                        *place - stride * (*size - 1)
                    };
                }
                if goes_on {
                    break;
                }
                *count = 0;
            }
        }
    }
}
