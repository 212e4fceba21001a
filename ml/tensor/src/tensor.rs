//! [`Tensor`], an array with a fixed number of dimensions on the host or another device, and its
//! operations.

use std::fmt;
use std::ops::{Add, Div, Mul, Range, Sub};

use crate::array::Array;
use crate::device::{Device, HostCopyError};
#[cfg(feature = "cube")]
use burn::tensor::{FloatDType, IndexingUpdateOp, Int, TensorData, Transaction, activation};

/// A `D`-dimensional array in the memory of a device. Clones share their values. Binary operations
/// broadcast dimensions of size 1.
///
/// # Panics
/// Operations panic if the shapes are incompatible or the tensors are on different devices.
#[derive(Clone)]
pub struct Tensor<const D: usize>(pub(crate) Storage<D>);

#[derive(Clone)]
pub(crate) enum Storage<const D: usize> {
    Host(Array),
    #[cfg(feature = "cube")]
    Device(burn::tensor::Tensor<D>),
}

/// Indices that select either rows or one element in each row.
#[derive(Clone, Debug)]
pub struct Indices(IndicesKind);

#[derive(Clone, Debug)]
enum IndicesKind {
    Host(Vec<u32>),
    #[cfg(feature = "cube")]
    Device(burn::tensor::Tensor<1, Int>),
}

impl Indices {
    /// Stores indices on a device.
    #[must_use]
    pub fn new(indices: Vec<u32>, device: &Device) -> Self {
        match device {
            Device::Host => Self(IndicesKind::Host(indices)),
            #[cfg(feature = "cube")]
            Device::Burn(device) => {
                let indices: Vec<i64> = indices.into_iter().map(i64::from).collect();
                let len = indices.len();
                let data = TensorData::new(indices, [len]);
                Self(IndicesKind::Device(burn::tensor::Tensor::from_data(
                    data, device,
                )))
            }
        }
    }
}

/// Dispatches an operation to its host or device implementation.
macro_rules! dispatch {
    ($tensor:expr, $host:ident => $host_op:expr, $device:ident => $device_op:expr) => {
        match $tensor.0 {
            Storage::Host($host) => Tensor(Storage::Host($host_op)),
            #[cfg(feature = "cube")]
            Storage::Device($device) => Tensor(Storage::Device($device_op)),
        }
    };
}

impl<const D: usize> Tensor<D> {
    /// Creates a tensor on a device from values in row-major order.
    #[must_use]
    pub fn new(values: Vec<f32>, shape: [usize; D], device: &Device) -> Self {
        Self(match device {
            Device::Host => Storage::Host(Array::new(values, shape)),
            #[cfg(feature = "cube")]
            Device::Burn(device) => Storage::Device(burn::tensor::Tensor::from_data(
                TensorData::new(values, shape),
                device,
            )),
        })
    }

    /// Creates a tensor of zeros on a device.
    #[must_use]
    pub fn zeros(shape: [usize; D], device: &Device) -> Self {
        Self(match device {
            Device::Host => Storage::Host(Array::full(0.0, shape)),
            #[cfg(feature = "cube")]
            Device::Burn(device) => Storage::Device(burn::tensor::Tensor::zeros(shape, device)),
        })
    }

    /// Returns the shape.
    #[must_use]
    pub fn dims(&self) -> [usize; D] {
        match &self.0 {
            Storage::Host(array) => {
                let mut dims = [0; D];
                dims.copy_from_slice(&array.shape());
                dims
            }
            #[cfg(feature = "cube")]
            Storage::Device(tensor) => tensor.dims(),
        }
    }

    /// Returns the number of elements.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        self.dims().iter().product()
    }

    /// Returns the device that holds the values.
    #[must_use]
    pub fn device(&self) -> Device {
        match &self.0 {
            Storage::Host(_) => Device::Host,
            #[cfg(feature = "cube")]
            Storage::Device(tensor) => Device::Burn(tensor.device()),
        }
    }

    /// Returns the values on the host, in row-major order.
    ///
    /// # Errors
    /// Returns an error if reading from the device fails.
    pub fn into_vec(self) -> Result<Vec<f32>, HostCopyError> {
        match self.0 {
            Storage::Host(array) => Ok(array.into_vec()),
            #[cfg(feature = "cube")]
            Storage::Device(tensor) => tensor.try_into_vec_as().map_err(HostCopyError::from_cause),
        }
    }

    /// Returns the values in row-major order, or `None` unless they are contiguous in host memory.
    #[must_use]
    pub fn as_slice(&self) -> Option<&[f32]> {
        match &self.0 {
            Storage::Host(array) => array.as_slice(),
            #[cfg(feature = "cube")]
            Storage::Device(_) => None,
        }
    }

    /// Like [`Self::as_slice`], but also returns `None` for a bf16 tensor.
    pub(crate) fn as_f32_slice(&self) -> Option<&[f32]> {
        match &self.0 {
            Storage::Host(array) if !array.is_bf16() => array.as_slice(),
            _ => None,
        }
    }

    /// Returns the same values with a different shape.
    #[must_use]
    pub fn reshape<const E: usize>(self, shape: [usize; E]) -> Tensor<E> {
        dispatch!(self, x => x.reshape(shape), x => x.reshape(shape))
    }

    /// Flattens the tensor to one dimension.
    #[must_use]
    pub fn flat(self) -> Tensor<1> {
        let len = self.num_elements();
        self.reshape([len])
    }

    /// Swaps two dimensions.
    #[must_use]
    pub fn swap_dims(self, dim0: usize, dim1: usize) -> Self {
        dispatch!(self, x => x.swap_dims(dim0, dim1), x => x.swap_dims(dim0, dim1))
    }

    /// Swaps the last two dimensions.
    #[must_use]
    pub fn transpose(self) -> Self {
        self.swap_dims(D - 2, D - 1)
    }

    /// Restricts dimension `dim` to `range`.
    #[must_use]
    pub fn slice_dim(self, dim: usize, range: Range<usize>) -> Self {
        dispatch!(self, x => x.slice_dim(dim, &range), x => x.slice_dim(dim, range))
    }

    /// Concatenates tensors along a dimension.
    ///
    /// # Panics
    /// Panics if `tensors` is empty.
    #[must_use]
    pub fn cat(tensors: Vec<Self>, dim: usize) -> Self {
        let mut tensors = tensors.into_iter();
        let first = tensors
            .next()
            .expect("invariant: there is at least one tensor to concatenate");
        dispatch!(
            first,
            x => Array::cat(std::iter::once(x).chain(tensors.map(Self::into_host)).collect(), dim),
            x => {
                let inputs = std::iter::once(x).chain(tensors.map(Self::into_burn));
                burn::tensor::Tensor::cat(inputs.collect(), dim)
            }
        )
    }

    pub(crate) fn into_host(self) -> Array {
        match self.0 {
            Storage::Host(array) => array,
            #[cfg(feature = "cube")]
            Storage::Device(_) => panic!("all operands must be on the same device"),
        }
    }

    #[cfg(feature = "cube")]
    fn into_burn(self) -> burn::tensor::Tensor<D> {
        self.burn()
            .expect("all operands must be on the same device")
    }

    /// Adds `value` to each element.
    #[must_use]
    pub fn add_scalar(self, value: f64) -> Self {
        dispatch!(self, x => x.add_scalar(value as f32), x => x.add_scalar(value))
    }

    /// Multiplies each element by `value`.
    #[must_use]
    pub fn mul_scalar(self, value: f64) -> Self {
        dispatch!(self, x => x.mul_scalar(value as f32), x => x.mul_scalar(value))
    }

    /// Computes `1 / x` elementwise.
    #[must_use]
    pub fn recip(self) -> Self {
        dispatch!(self, x => x.recip(), x => x.recip())
    }

    /// Computes the square root elementwise.
    #[must_use]
    pub fn sqrt(self) -> Self {
        dispatch!(self, x => x.sqrt(), x => x.sqrt())
    }

    /// Computes the exponential elementwise.
    #[must_use]
    pub fn exp(self) -> Self {
        dispatch!(self, x => x.exp(), x => x.exp())
    }

    /// Computes the natural logarithm elementwise.
    #[must_use]
    pub fn log(self) -> Self {
        dispatch!(self, x => x.log(), x => x.log())
    }

    /// Computes `1 / (1 + exp(-x))` elementwise.
    #[must_use]
    pub fn sigmoid(self) -> Self {
        dispatch!(self, x => x.sigmoid(), x => activation::sigmoid(x))
    }

    /// Sums along a dimension, which is kept with size 1.
    #[must_use]
    pub fn sum_dim(self, dim: usize) -> Self {
        dispatch!(self, x => x.sum_dim(dim), x => x.sum_dim(dim))
    }

    /// Averages along a dimension, which is kept with size 1.
    #[must_use]
    pub fn mean_dim(self, dim: usize) -> Self {
        dispatch!(self, x => x.mean_dim(dim), x => x.mean_dim(dim))
    }

    /// Computes the softmax along the last dimension.
    #[must_use]
    pub fn softmax(self) -> Self {
        dispatch!(self, x => x.softmax(), x => activation::softmax(x, D - 1))
    }

    /// Computes a batched matrix product over the last two dimensions.
    #[must_use]
    pub fn matmul(self, other: Self) -> Self {
        dispatch!(self, x => x.matmul(other.into_host()), x => x.matmul(other.into_burn()))
    }

    /// Converts to bf16. The operands of an operation must have the same precision. Matrix products
    /// and elementwise operations round their results to that precision. On the host, other
    /// operations return f32.
    #[must_use]
    pub fn into_bf16(self) -> Self {
        dispatch!(self, x => x.into_bf16(), x => x.cast(FloatDType::BF16))
    }

    /// Converts to f32.
    #[must_use]
    pub fn into_f32(self) -> Self {
        dispatch!(self, x => x.into_f32(), x => x.cast(FloatDType::F32))
    }
}

impl Tensor<1> {
    /// Overwrites the elements starting at `start` with `values`.
    #[must_use]
    pub fn replace(self, start: usize, values: Self) -> Self {
        #[cfg(feature = "cube")]
        let end = start + values.num_elements();
        dispatch!(
            self,
            x => x.replace(start, &values.into_host().into_vec()),
            x => x.slice_assign(start..end, values.into_burn())
        )
    }
}

impl Tensor<2> {
    /// Computes `self.matmul(weight) + bias`, where `bias` is `[1, outputs]`.
    #[must_use]
    pub fn matmul_add(self, weight: Self, bias: Self) -> Self {
        dispatch!(
            self,
            x => x.matmul_add(weight.into_host(), bias.into_host()),
            x => x.matmul(weight.into_burn()).add(bias.into_burn())
        )
    }

    /// Gathers the rows at `indices`.
    #[must_use]
    pub fn take_rows(self, indices: &Indices) -> Self {
        match (self.0, &indices.0) {
            (Storage::Host(x), IndicesKind::Host(indices)) => {
                Self(Storage::Host(x.take_rows(indices)))
            }
            #[cfg(feature = "cube")]
            (Storage::Device(x), IndicesKind::Device(indices)) => {
                Self(Storage::Device(x.select(0, indices.clone())))
            }
            #[cfg(feature = "cube")]
            _ => panic!("indices must be on the same device as the tensor"),
        }
    }

    /// Adds each of `rows` to the row at the corresponding index. The indices must be distinct,
    /// because a GPU accumulates into a repeated index in a nondeterministic order.
    #[must_use]
    pub fn add_rows(self, indices: &Indices, rows: Self) -> Self {
        match (self.0, &indices.0, rows.0) {
            (Storage::Host(x), IndicesKind::Host(indices), Storage::Host(rows)) => {
                Self(Storage::Host(x.add_rows(indices, rows)))
            }
            #[cfg(feature = "cube")]
            (Storage::Device(x), IndicesKind::Device(indices), Storage::Device(rows)) => {
                let added = x.select_assign(0, indices.clone(), rows, IndexingUpdateOp::Add);
                Self(Storage::Device(added))
            }
            #[cfg(feature = "cube")]
            _ => panic!("indices must be on the same device as the tensor"),
        }
    }

    /// Gathers one element per row, from the column given by `indices`. The result has shape
    /// `[rows, 1]`.
    #[must_use]
    pub fn pick(self, indices: &Indices) -> Self {
        match (self.0, &indices.0) {
            (Storage::Host(x), IndicesKind::Host(indices)) => Self(Storage::Host(x.pick(indices))),
            #[cfg(feature = "cube")]
            (Storage::Device(x), IndicesKind::Device(indices)) => {
                let indices = indices.clone().reshape([x.dims()[0], 1]);
                Self(Storage::Device(x.gather(1, indices)))
            }
            #[cfg(feature = "cube")]
            _ => panic!("indices must be on the same device as the tensor"),
        }
    }

    /// Subtracts 1 from one element per row, in the column given by `indices`.
    #[must_use]
    pub fn subtract_one_at(self, indices: &Indices) -> Self {
        match (self.0, &indices.0) {
            (Storage::Host(x), IndicesKind::Host(indices)) => {
                Self(Storage::Host(x.subtract_one_at(indices)))
            }
            #[cfg(feature = "cube")]
            (Storage::Device(x), IndicesKind::Device(indices)) => {
                let indices = indices.clone().reshape([x.dims()[0], 1]);
                let ones = burn::tensor::Tensor::ones(indices.dims(), (&x.device(), x.dtype()));
                let result = x.scatter(1, indices, ones.neg(), IndexingUpdateOp::Add);
                Self(Storage::Device(result))
            }
            #[cfg(feature = "cube")]
            _ => panic!("indices must be on the same device as the tensor"),
        }
    }

    /// Returns the maximum of each row, with shape `[rows, 1]`, and its index. Ties go to the first
    /// element.
    #[must_use]
    pub fn highest(self) -> (Self, Indices) {
        match self.0 {
            Storage::Host(x) => {
                let (values, indices) = x.max_with_index();
                (
                    Self(Storage::Host(values)),
                    Indices(IndicesKind::Host(indices)),
                )
            }
            #[cfg(feature = "cube")]
            Storage::Device(x) => {
                let (values, indices) = x.max_dim_with_indices(1);
                let indices = indices.flatten(0, 1);
                (
                    Self(Storage::Device(values)),
                    Indices(IndicesKind::Device(indices)),
                )
            }
        }
    }
}

/// The result of [`read_at_once`]: the row-major values of each tensor, and each list of indices.
pub type Read = (Vec<Vec<f32>>, Vec<Vec<u32>>);

/// Copies `tensors` and `indices` to the host in a single transfer.
///
/// # Errors
/// Returns an error if reading from the device fails.
pub fn read_at_once(tensors: Vec<Tensor<2>>, indices: Vec<Indices>) -> Result<Read, HostCopyError> {
    #[cfg(feature = "cube")]
    if let Some(Storage::Device(_)) = tensors.first().map(|tensor| &tensor.0) {
        return read_from_device(tensors, indices);
    }
    let tensors: Result<_, _> = tensors.into_iter().map(Tensor::into_vec).collect();
    let indices = indices.into_iter().map(|indices| match indices.0 {
        IndicesKind::Host(indices) => indices,
        #[cfg(feature = "cube")]
        IndicesKind::Device(_) => panic!("indices must be on the same device as the tensors"),
    });
    Ok((tensors?, indices.collect()))
}

#[cfg(feature = "cube")]
fn read_from_device(tensors: Vec<Tensor<2>>, indices: Vec<Indices>) -> Result<Read, HostCopyError> {
    let num_tensors = tensors.len();
    let mut transaction = Transaction::default();
    for tensor in tensors {
        if let Storage::Device(tensor) = tensor.0 {
            transaction = transaction.register(tensor);
        }
    }
    for indices in indices {
        if let IndicesKind::Device(indices) = indices.0 {
            transaction = transaction.register(indices);
        }
    }
    let outputs = transaction
        .try_execute()
        .map_err(HostCopyError::from_cause)?;
    let (tensors, indices) = outputs.split_at(num_tensors);
    let tensors = tensors.iter().cloned().map(TensorData::try_into_vec_as);
    let tensors: Result<_, _> = tensors.collect();
    let indices = indices.iter().cloned().map(|indices| {
        let indices = indices.try_into_vec_as::<i64>()?;
        Ok(indices.into_iter().map(|index| index as u32).collect())
    });
    let indices: Result<_, burn::tensor::DataError> = indices.collect();
    Ok((
        tensors.map_err(HostCopyError::from_cause)?,
        indices.map_err(HostCopyError::from_cause)?,
    ))
}

macro_rules! operator {
    ($operator:ident, $method:ident, $host_op:ident) => {
        impl<const D: usize> $operator for Tensor<D> {
            type Output = Self;

            fn $method(self, other: Self) -> Self {
                dispatch!(
                    self,
                    x => x.$host_op(other.into_host()),
                    x => x.$method(other.into_burn())
                )
            }
        }
    };
}

operator!(Add, add, add);
operator!(Sub, sub, sub);
operator!(Mul, mul, mul);
operator!(Div, div, div);

impl<const D: usize> fmt::Debug for Tensor<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tensor({:?} on {:?})", self.dims(), self.device())
    }
}

#[cfg(feature = "cube")]
impl<const D: usize> Tensor<D> {
    /// Returns the underlying Burn tensor, or `None` for a host tensor.
    #[must_use]
    pub fn burn(&self) -> Option<burn::tensor::Tensor<D>> {
        match &self.0 {
            Storage::Host(_) => None,
            Storage::Device(tensor) => Some(tensor.clone()),
        }
    }
}

#[cfg(feature = "cube")]
impl<const D: usize> From<burn::tensor::Tensor<D>> for Tensor<D> {
    fn from(tensor: burn::tensor::Tensor<D>) -> Self {
        Self(Storage::Device(tensor))
    }
}
