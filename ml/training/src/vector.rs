//! A flat f32 vector in host or device memory, used for parameters, gradients and gradient sums.
//! Operations leave their results in the same memory as their inputs.

use std::borrow::Cow;
use std::ops::Range;

pub use muster_tensor::CpuFeatures;
use muster_tensor::{Device, HostCopyError, Tensor};

/// A function that receives a completed part of a gradient during the backward pass, with its
/// offset in the flat parameter buffer.
pub type PartHook<'a> = &'a mut dyn FnMut(usize, &[f32]);

/// The values of a flat parameter buffer, or of another vector of the same length.
#[derive(Clone, Debug)]
pub enum Vector {
    /// In host memory.
    Host(Vec<f32>),
    /// In device memory, as one flat tensor.
    Device(Tensor<1>),
}

/// A borrowed [`Vector`].
#[derive(Clone, Copy, Debug)]
pub enum View<'a> {
    /// In host memory.
    Host(&'a [f32]),
    /// In device memory.
    Device(&'a Tensor<1>),
}

impl<'a> View<'a> {
    /// The number of elements.
    #[must_use]
    pub fn len(self) -> usize {
        match self {
            View::Host(values) => values.len(),
            View::Device(tensor) => tensor.num_elements(),
        }
    }

    /// Whether there are no elements.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the values in host memory, copying them from the device if needed.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn host(self) -> Result<Cow<'a, [f32]>, DeviceError> {
        match self {
            View::Host(values) => Ok(Cow::Borrowed(values)),
            View::Device(tensor) => Ok(Cow::Owned(to_host(tensor)?)),
        }
    }
}

impl<'a> From<&'a Vector> for View<'a> {
    fn from(vector: &'a Vector) -> Self {
        match vector {
            Vector::Host(values) => View::Host(values),
            Vector::Device(tensor) => View::Device(tensor),
        }
    }
}

impl<'a> From<&'a [f32]> for View<'a> {
    fn from(values: &'a [f32]) -> Self {
        View::Host(values)
    }
}

impl<'a> From<&'a Vec<f32>> for View<'a> {
    fn from(values: &'a Vec<f32>) -> Self {
        View::Host(values)
    }
}

impl From<Vec<f32>> for Vector {
    fn from(values: Vec<f32>) -> Self {
        Vector::Host(values)
    }
}

/// An error from accessing a device.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DeviceError(pub String);

impl From<HostCopyError> for DeviceError {
    fn from(error: HostCopyError) -> Self {
        Self(error.to_string())
    }
}

impl Vector {
    /// Calls `work` with the values wrapped as a tensor that a model can use directly, without
    /// copying.
    pub fn as_tensor<R>(&mut self, work: impl FnOnce(&Vector) -> R) -> R {
        let Vector::Host(values) = self else {
            return work(self);
        };
        let len = values.len();
        let tensor = Tensor::new(std::mem::take(values), [len], &Device::Host);
        let result = work(&Vector::Device(tensor.clone()));
        *values = tensor.into_vec().expect("reading host memory cannot fail");
        result
    }

    /// The number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        View::from(self).len()
    }

    /// Whether there are no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the values in host memory, copying them from the device if needed.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn host(&self) -> Result<Cow<'_, [f32]>, DeviceError> {
        View::from(self).host()
    }

    /// Converts the vector to values in host memory.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn into_host(self) -> Result<Vec<f32>, DeviceError> {
        match self {
            Vector::Host(values) => Ok(values),
            Vector::Device(tensor) => to_host(&tensor),
        }
    }

    /// Returns the elements in `range` in host memory, copying them from the device if needed.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn part(&self, range: Range<usize>) -> Result<Cow<'_, [f32]>, DeviceError> {
        match self {
            Vector::Host(values) => Ok(Cow::Borrowed(&values[range])),
            Vector::Device(_) if range.is_empty() => Ok(Cow::Borrowed(&[])),
            Vector::Device(tensor) => Ok(Cow::Owned(to_host(&tensor.clone().slice_dim(0, range))?)),
        }
    }

    /// Replaces all values. The vector stays on the same host or device.
    ///
    /// # Panics
    /// Panics if the length of `values` differs from the vector's.
    pub fn set(&mut self, values: Vec<f32>) {
        assert_eq!(values.len(), self.len(), "a vector's length cannot change");
        match self {
            Vector::Host(current) => *current = values,
            Vector::Device(tensor) => *tensor = to_device(values, &tensor.device()),
        }
    }

    /// Replaces the elements starting at `start`.
    ///
    /// # Panics
    /// Panics if `values` extends past the end of the vector.
    pub fn set_part(&mut self, start: usize, values: &[f32]) {
        let range = start..start + values.len();
        match self {
            Vector::Host(current) => current[range].copy_from_slice(values),
            Vector::Device(_) if range.is_empty() => {}
            Vector::Device(tensor) => {
                let values = to_device(values.to_vec(), &tensor.device());
                *tensor = tensor.clone().replace(start, values);
            }
        }
    }

    /// Returns the elementwise sum `left + right`.
    ///
    /// # Panics
    /// Panics if one vector is on the host and the other is on a device.
    #[must_use]
    pub fn sum(left: Vector, right: Vector) -> Vector {
        match (left, right) {
            (Vector::Host(mut left), Vector::Host(right)) => {
                for (left, right) in left.iter_mut().zip(right) {
                    *left += right;
                }
                Vector::Host(left)
            }
            (Vector::Device(left), Vector::Device(right)) => Vector::Device(left + right),
            _ => unreachable!("a job's vectors are all in the same memory"),
        }
    }
}

/// Copies a tensor's values to the host.
///
/// # Errors
/// Returns an error if the device cannot be read.
pub fn to_host(tensor: &Tensor<1>) -> Result<Vec<f32>, DeviceError> {
    Ok(tensor.clone().into_vec()?)
}

/// Copies values to a device.
#[must_use]
pub fn to_device(values: Vec<f32>, device: &Device) -> Tensor<1> {
    let len = values.len();
    Tensor::new(values, [len], device)
}
