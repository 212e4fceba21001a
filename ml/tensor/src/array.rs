//! Arrays of f32 in the memory of the host: views without copies, and operations element by element.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::layout::{Dims, Layout, Runs, common_shape};

/// Values that may be shared, and where the elements lie among them.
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

/// Runs `work` with the widest vectors of this processor. They change its speed and not its results: no
/// operation is fused with another one, and no sum is reordered. Only what is inlined into `work` gains.
#[inline(always)]
pub fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    pulp::Arch::new().dispatch(work)
}

impl Array {
    /// The values row by row.
    pub(crate) fn new(values: Vec<f32>, shape: impl Into<Dims>) -> Self {
        let layout = Layout::contiguous(shape.into());
        assert_eq!(values.len(), layout.len(), "values for {:?}", layout.shape);
        Self {
            values: Arc::new(values),
            layout,
            is_bf16: false,
        }
    }

    pub(crate) fn filled(value: f32, shape: impl Into<Dims>) -> Self {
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

    /// All values that the array's memory has; the layout says where the elements are.
    pub(crate) fn memory(&self) -> &[f32] {
        &self.values
    }

    /// The elements row by row, where they lie so.
    pub(crate) fn rows(&self) -> Option<&[f32]> {
        let range = self.layout.start..self.layout.start + self.len();
        self.layout.is_contiguous().then(|| &self.values[range])
    }

    /// The same elements, row by row; copied where they do not lie so.
    pub(crate) fn contiguous(self) -> Self {
        if self.layout.is_contiguous() {
            return self;
        }
        self.with_shape(self.copied(), self.shape())
    }

    fn copied(&self) -> Vec<f32> {
        let mut copy = Vec::with_capacity(self.len());
        Runs::new([&self.layout]).each(|[start], len, [stride]| match stride {
            1 => copy.extend_from_slice(&self.values[start..start + len]),
            _ => copy.extend((0..len).map(|at| self.values[start + at * stride])),
        });
        copy
    }

    /// The elements row by row.
    pub(crate) fn into_vec(self) -> Vec<f32> {
        if self.layout.is_contiguous() && self.len() == self.values.len() {
            return Arc::try_unwrap(self.values).unwrap_or_else(|shared| shared.to_vec());
        }
        self.copied()
    }

    /// The elements to write to, where they lie row by row and nobody else has them.
    fn own(&mut self) -> Option<&mut [f32]> {
        let is_whole = self.layout.is_contiguous() && self.len() == self.values.len();
        let values = Arc::get_mut(&mut self.values).filter(|_| is_whole)?;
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
            "{:?} as {shape:?}",
            array.layout.shape
        );
        Self { layout, ..array }
    }

    pub(crate) fn swap_dims(mut self, one: usize, other: usize) -> Self {
        self.layout = self.layout.swap_dims(one, other);
        self
    }

    pub(crate) fn slice_dim(mut self, dim: usize, range: &Range<usize>) -> Self {
        self.layout = self.layout.slice_dim(dim, range);
        self
    }

    /// `function` of each element.
    #[inline(always)]
    pub(crate) fn map(mut self, function: impl Fn(f32) -> f32) -> Self {
        if let Some(values) = self.own() {
            vectorized(
                #[inline(always)]
                || {
                    for value in values {
                        *value = function(*value);
                    }
                },
            );
            return self.rounded();
        }
        let mut results = Vec::with_capacity(self.len());
        let values = &self.values[..];
        vectorized(
            #[inline(always)]
            || {
                Runs::new([&self.layout]).each(
                    #[inline(always)]
                    |[start], len, [stride]| match stride {
                        1 => {
                            let run = &values[start..start + len];
                            results.extend(run.iter().map(|x| function(*x)));
                        }
                        _ => {
                            results
                                .extend((0..len).map(|at| function(values[start + at * stride])));
                        }
                    },
                );
            },
        );
        self.with_shape(results, self.shape()).rounded()
    }

    /// `function` of each pair of elements; dimensions of one element repeat.
    #[inline(always)]
    pub(crate) fn zip(mut self, mut other: Self, function: impl Fn(f32, f32) -> f32) -> Self {
        let shape = common_shape(self.shape(), other.shape());
        let layouts = [&self, &other].map(|array| array.layout.broadcast(shape));
        let runs = Runs::new([&layouts[0], &layouts[1]]);
        if self.shape() == shape
            && let Some(values) = self.own()
        {
            vectorized(
                #[inline(always)]
                || into_left(values, &other.values, &runs, &function),
            );
            return self.rounded();
        }
        if other.shape() == shape
            && let Some(values) = other.own()
        {
            let runs = Runs::new([&layouts[1], &layouts[0]]);
            vectorized(
                #[inline(always)]
                || {
                    into_left(
                        values,
                        &self.values,
                        &runs,
                        #[inline(always)]
                        |right, left| function(left, right),
                    );
                },
            );
            return other.rounded();
        }
        let mut results = Vec::with_capacity(shape.iter().product());
        let (left, right) = (&self.values[..], &other.values[..]);
        vectorized(
            #[inline(always)]
            || {
                runs.each(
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
                        [of_left, of_right] => {
                            results.extend((0..len).map(|at| {
                                function(left[l + at * of_left], right[r + at * of_right])
                            }));
                        }
                    },
                );
            },
        );
        self.with_shape(results, shape).rounded()
    }

    /// Other values, in the precision of this array.
    fn with_shape(&self, values: Vec<f32>, shape: Dims) -> Self {
        Self {
            is_bf16: self.is_bf16,
            ..Self::new(values, shape)
        }
    }

    /// The results of an operation as their numbers can hold them.
    pub(crate) fn rounded(self) -> Self {
        if !self.is_bf16 {
            return self;
        }
        let wide = Self {
            is_bf16: false,
            ..self
        };
        wide.into_bf16()
    }

    /// Rounded to bf16, as all results from here on are.
    pub(crate) fn into_bf16(self) -> Self {
        Self {
            is_bf16: true,
            ..self.map(nearest_bf16)
        }
    }

    pub(crate) fn into_f32(self) -> Self {
        Self {
            is_bf16: false,
            ..self
        }
    }

    /// The arrays one after the other along a dimension.
    pub(crate) fn cat(arrays: Vec<Self>, dim: usize) -> Self {
        let mut arrays = arrays.into_iter().map(Self::contiguous);
        let first = arrays.next().expect("invariant: something is joined");
        let rest: Vec<Self> = arrays.collect();
        if rest.is_empty() {
            return first;
        }
        let mut shape = first.shape();
        shape[dim] += rest.iter().map(|array| array.shape()[dim]).sum::<usize>();
        let all = || std::iter::once(&first).chain(&rest);
        let num_outer: usize = shape[..dim].iter().product();
        let mut values = Vec::with_capacity(shape.iter().product());
        for outer in 0..num_outer {
            for array in all() {
                let len = array.len() / num_outer;
                let rows = array.rows().unwrap_or_default();
                values.extend_from_slice(&rows[outer * len..(outer + 1) * len]);
            }
        }
        first.with_shape(values, shape)
    }

    /// With the elements from `start` on replaced.
    pub(crate) fn replace(self, start: usize, values: &[f32]) -> Self {
        let shape = self.shape();
        let mut own = self.into_vec();
        own[start..start + values.len()].copy_from_slice(values);
        Self::new(own, shape)
    }

    /// Zeros of `shape`, and in them this array from `start` of a dimension on.
    pub(crate) fn within(self, shape: Dims, dim: usize, start: usize) -> Self {
        let mut values = vec![0.0; shape.iter().product()];
        let place = start..start + self.shape()[dim];
        let layout = Layout::contiguous(shape).slice_dim(dim, &place);
        let array = self.contiguous();
        let mut rest = array.rows().unwrap_or_default();
        Runs::new([&layout]).each(|[start], len, [stride]| {
            let (here, behind) = rest.split_at(len);
            rest = behind;
            match stride {
                1 => values[start..start + len].copy_from_slice(here),
                _ => {
                    for (at, value) in here.iter().enumerate() {
                        values[start + at * stride] = *value;
                    }
                }
            }
        });
        Self::new(values, shape)
    }
}

/// Writes `function` of each pair to the place of the left one, which lie row by row.
#[inline(always)]
fn into_left(left: &mut [f32], right: &[f32], runs: &Runs<2>, function: impl Fn(f32, f32) -> f32) {
    runs.each(
        #[inline(always)]
        |[l, r], len, [of_left, of_right]| match (of_left, of_right) {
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
                for at in 0..len {
                    let left = &mut left[l + at * of_left];
                    *left = function(*left, right[r + at * of_right]);
                }
            }
        },
    );
}

/// The nearest number of bf16, of two equally near ones the even one.
fn nearest_bf16(value: f32) -> f32 {
    let bits = value.to_bits();
    let rounded = if value.is_nan() {
        // What is cut off must not leave an infinity.
        bits | 0x0040_0000
    } else {
        bits.wrapping_add(0x7FFF + ((bits >> 16) & 1))
    };
    f32::from_bits(rounded & 0xFFFF_0000)
}
