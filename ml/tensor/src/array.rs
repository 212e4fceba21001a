//! Strided f32 arrays in host memory, with zero-copy views and elementwise operations.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::layout::{Dims, Layout, StridedSpans, common_shape};
use crate::simd::vectorized;

/// A strided view into a shared buffer.
#[derive(Clone)]
pub(crate) struct Array {
    values: Arc<Vec<f32>>,
    layout: Layout,
    /// Whether every result is rounded to bf16.
    is_bf16: bool,
}

impl fmt::Debug for Array {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Array({:?})", self.layout.shape)
    }
}

impl Array {
    /// Creates an array from values in row-major order.
    pub(crate) fn new(values: Vec<f32>, shape: impl Into<Dims>) -> Self {
        let layout = Layout::contiguous(shape.into());
        assert_eq!(
            values.len(),
            layout.len(),
            "wrong number of values for shape {:?}",
            layout.shape
        );
        Self {
            values: Arc::new(values),
            layout,
            is_bf16: false,
        }
    }

    pub(crate) fn full(value: f32, shape: impl Into<Dims>) -> Self {
        let shape = shape.into();
        Self::new(vec![value; shape.iter().product()], shape)
    }

    pub(crate) fn shape(&self) -> Dims {
        self.layout.shape
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn is_bf16(&self) -> bool {
        self.is_bf16
    }

    pub(crate) fn len(&self) -> usize {
        self.layout.len()
    }

    /// Returns the whole underlying buffer, which must be indexed through the layout.
    pub(crate) fn buffer(&self) -> &[f32] {
        &self.values
    }

    /// Returns the elements in row-major order, or `None` if the array is not contiguous.
    pub(crate) fn as_slice(&self) -> Option<&[f32]> {
        let range = self.layout.start..self.layout.start + self.len();
        self.layout.is_contiguous().then(|| &self.values[range])
    }

    /// Returns a contiguous row-major array, copying only if necessary.
    pub(crate) fn contiguous(self) -> Self {
        if self.layout.is_contiguous() {
            return self;
        }
        self.with_shape(self.to_vec(), self.shape())
    }

    fn to_vec(&self) -> Vec<f32> {
        let mut copy = Vec::with_capacity(self.len());
        StridedSpans::new([&self.layout]).for_each(|[start], len, [stride]| match stride {
            1 => copy.extend_from_slice(&self.values[start..start + len]),
            _ => copy.extend((0..len).map(|index| self.values[start + index * stride])),
        });
        copy
    }

    /// Returns the elements in row-major order.
    pub(crate) fn into_vec(self) -> Vec<f32> {
        if self.layout.is_contiguous() && self.len() == self.values.len() {
            return Arc::try_unwrap(self.values).unwrap_or_else(|shared| shared.to_vec());
        }
        self.to_vec()
    }

    /// Returns the elements as a mutable slice, if they are contiguous and fill an unshared buffer.
    fn unique_mut(&mut self) -> Option<&mut [f32]> {
        let fills_buffer = self.layout.is_contiguous() && self.len() == self.values.len();
        let values = Arc::get_mut(&mut self.values).filter(|_| fills_buffer)?;
        Some(values)
    }

    pub(crate) fn reshape(self, shape: impl Into<Dims>) -> Self {
        let shape = shape.into();
        let array = self.contiguous();
        let layout = Layout {
            start: array.layout.start,
            ..Layout::contiguous(shape)
        };
        assert_eq!(
            layout.len(),
            array.len(),
            "cannot reshape {:?} to {shape:?}",
            array.layout.shape
        );
        Self { layout, ..array }
    }

    pub(crate) fn swap_dims(mut self, dim0: usize, dim1: usize) -> Self {
        self.layout = self.layout.swap_dims(dim0, dim1);
        self
    }

    pub(crate) fn slice_dim(mut self, dim: usize, range: &Range<usize>) -> Self {
        self.layout = self.layout.slice_dim(dim, range);
        self
    }

    /// Applies `function` to each element.
    #[inline(always)]
    pub(crate) fn map(mut self, function: impl Fn(f32) -> f32) -> Self {
        if let Some(values) = self.unique_mut() {
            vectorized(
                #[inline(always)]
                || {
                    for value in values {
                        *value = function(*value);
                    }
                },
            );
            return self.round_to_precision();
        }
        let mut results = Vec::with_capacity(self.len());
        let values = &self.values[..];
        vectorized(
            #[inline(always)]
            || {
                StridedSpans::new([&self.layout]).for_each(
                    #[inline(always)]
                    |[start], len, [stride]| match stride {
                        1 => {
                            let span = &values[start..start + len];
                            results.extend(span.iter().map(|x| function(*x)));
                        }
                        _ => {
                            results.extend(
                                (0..len).map(|index| function(values[start + index * stride])),
                            );
                        }
                    },
                );
            },
        );
        self.with_shape(results, self.shape()).round_to_precision()
    }

    /// Applies `function` to each pair of elements, broadcasting dimensions of size 1.
    #[inline(always)]
    pub(crate) fn zip(mut self, mut other: Self, function: impl Fn(f32, f32) -> f32) -> Self {
        let shape = common_shape(self.shape(), other.shape());
        let layouts = [&self, &other].map(|array| array.layout.broadcast(shape));
        let spans = StridedSpans::new([&layouts[0], &layouts[1]]);
        if self.shape() == shape
            && let Some(values) = self.unique_mut()
        {
            vectorized(
                #[inline(always)]
                || zip_in_place(values, &other.values, &spans, &function),
            );
            return self.round_to_precision();
        }
        if other.shape() == shape
            && let Some(values) = other.unique_mut()
        {
            let spans = StridedSpans::new([&layouts[1], &layouts[0]]);
            vectorized(
                #[inline(always)]
                || {
                    zip_in_place(
                        values,
                        &self.values,
                        &spans,
                        #[inline(always)]
                        |right, left| function(left, right),
                    );
                },
            );
            return other.round_to_precision();
        }
        let mut results = Vec::with_capacity(shape.iter().product());
        let left = &self.values[..];
        let right = &other.values[..];
        vectorized(
            #[inline(always)]
            || {
                spans.for_each(
                    #[inline(always)]
                    |[l, r], len, strides| match strides {
                        [1, 1] => {
                            let pairs = left[l..l + len].iter().zip(&right[r..r + len]);
                            results.extend(pairs.map(|(l, r)| function(*l, *r)));
                        }
                        [1, 0] => {
                            let right = right[r];
                            results.extend(left[l..l + len].iter().map(|l| function(*l, right)));
                        }
                        [0, 1] => {
                            let left = left[l];
                            results.extend(right[r..r + len].iter().map(|r| function(left, *r)));
                        }
                        [left_stride, right_stride] => {
                            results.extend((0..len).map(|index| {
                                function(
                                    left[l + index * left_stride],
                                    right[r + index * right_stride],
                                )
                            }));
                        }
                    },
                );
            },
        );
        self.with_shape(results, shape).round_to_precision()
    }

    /// Creates an array with the given values and shape, and the precision of `self`.
    fn with_shape(&self, values: Vec<f32>, shape: Dims) -> Self {
        Self {
            is_bf16: self.is_bf16,
            ..Self::new(values, shape)
        }
    }

    /// Rounds the result of an operation to the array's precision.
    pub(crate) fn round_to_precision(self) -> Self {
        if !self.is_bf16 {
            return self;
        }
        let unrounded = Self {
            is_bf16: false,
            ..self
        };
        unrounded.into_bf16()
    }

    /// Rounds to bf16 and marks the array so that later results are rounded too.
    pub(crate) fn into_bf16(self) -> Self {
        Self {
            is_bf16: true,
            ..self.map(round_to_bf16)
        }
    }

    pub(crate) fn into_f32(self) -> Self {
        Self {
            is_bf16: false,
            ..self
        }
    }

    /// Concatenates arrays along a dimension.
    pub(crate) fn cat(arrays: Vec<Self>, dim: usize) -> Self {
        let mut arrays = arrays.into_iter().map(Self::contiguous);
        let first = arrays
            .next()
            .expect("invariant: there is at least one array to concatenate");
        let rest: Vec<Self> = arrays.collect();
        if rest.is_empty() {
            return first;
        }
        let mut shape = first.shape();
        shape[dim] += rest.iter().map(|array| array.shape()[dim]).sum::<usize>();
        let inputs = || std::iter::once(&first).chain(&rest);
        let num_outer: usize = shape[..dim].iter().product();
        let mut values = Vec::with_capacity(shape.iter().product());
        for outer in 0..num_outer {
            for array in inputs() {
                let len = array.len() / num_outer;
                let rows = array.as_slice().unwrap_or_default();
                values.extend_from_slice(&rows[outer * len..(outer + 1) * len]);
            }
        }
        first.with_shape(values, shape)
    }

    /// Overwrites the elements starting at `start` with `values`.
    pub(crate) fn replace(self, start: usize, values: &[f32]) -> Self {
        let shape = self.shape();
        let mut updated = self.into_vec();
        updated[start..start + values.len()].copy_from_slice(values);
        Self::new(updated, shape)
    }

    /// Pads the array with zeros to `shape`, placing it at offset `start` along `dim`.
    pub(crate) fn pad(self, shape: Dims, dim: usize, start: usize) -> Self {
        let mut values = vec![0.0; shape.iter().product()];
        let region = start..start + self.shape()[dim];
        let layout = Layout::contiguous(shape).slice_dim(dim, &region);
        let array = self.contiguous();
        let mut rest = array.as_slice().unwrap_or_default();
        StridedSpans::new([&layout]).for_each(|[start], len, [stride]| {
            let (chunk, remaining) = rest.split_at(len);
            rest = remaining;
            match stride {
                1 => values[start..start + len].copy_from_slice(chunk),
                _ => {
                    for (index, value) in chunk.iter().enumerate() {
                        values[start + index * stride] = *value;
                    }
                }
            }
        });
        Self::new(values, shape)
    }
}

/// Applies `function` to each pair and writes the result in place to `left`, which is contiguous.
#[inline(always)]
fn zip_in_place(
    left: &mut [f32],
    right: &[f32],
    spans: &StridedSpans<2>,
    function: impl Fn(f32, f32) -> f32,
) {
    spans.for_each(
        #[inline(always)]
        |[l, r], len, [left_stride, right_stride]| match (left_stride, right_stride) {
            (1, 1) => {
                for (left, right) in left[l..l + len].iter_mut().zip(&right[r..r + len]) {
                    *left = function(*left, *right);
                }
            }
            (1, 0) => {
                let right = right[r];
                for left in &mut left[l..l + len] {
                    *left = function(*left, right);
                }
            }
            _ => {
                for index in 0..len {
                    let left = &mut left[l + index * left_stride];
                    *left = function(*left, right[r + index * right_stride]);
                }
            }
        },
    );
}

/// Rounds to the nearest bf16 value, with ties to even.
fn round_to_bf16(value: f32) -> f32 {
    let bits = value.to_bits();
    let rounded = if value.is_nan() {
        // Set the quiet bit, so that truncating the mantissa cannot turn a NaN into an infinity.
        bits | 0x0040_0000
    } else {
        bits.wrapping_add(0x7FFF + ((bits >> 16) & 1))
    };
    f32::from_bits(rounded & 0xFFFF_0000)
}
