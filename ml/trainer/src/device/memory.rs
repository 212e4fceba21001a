//! Raw access to a vector's device memory, for code that transfers vectors between devices without
//! the tensor library. Exposes the memory's address, and adds memory ranges elementwise.
//!
//! Before an address is returned, the tensor library's deferred operations on the vector are queued
//! on the device. The address therefore refers to the vector's current values. Code that writes to
//! the address must call [`flush`](Memory::flush) first, and must finish before the vector is used
//! again.
#![allow(
    unsafe_code,
    reason = "selects the stream that a vector was created on"
)]

use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use burn::backend::{BackendTensor, DispatchTensorKind};
use burn::tensor::{DType, Tensor as BurnTensor};
use burn_cubecl::CubeBackend;
use burn_cubecl::kernel::into_contiguous;
use burn_cubecl::ops::numeric::empty_device_contiguous_dtype;
use burn_cubecl::tensor::CubeTensor;
use cubecl::client::Client;
use cubecl::prelude::*;
use cubecl::server::{Handle, ServerError};
use cubecl_runtime::runtime::Runtime;
use muster_tensor::{Device, Tensor};

use super::kernels;
use super::ops::{launch_size, range_argument};
use super::{as_burn_device, device_error, to_burn_tensor};
use crate::vector::DeviceError;

/// The maximum number of parts passed to one kernel. More parts are added pairwise.
const MAX_PARTS: usize = 16;

/// The device memory of a flat tensor. Its address is stable for the lifetime of this value.
pub struct Memory {
    tensor: CubeTensor,
    address: u64,
    /// A guard that keeps the allocation from being moved or freed.
    _guard: Box<dyn Any + Send>,
}

/// A range of a vector's memory.
#[derive(Clone, Debug)]
pub struct Part<'a> {
    /// The memory of the whole vector.
    pub memory: &'a Memory,
    /// The element range within the vector.
    pub range: Range<usize>,
}

impl Memory {
    /// Returns the memory of a tensor on a CubeCL device without autodiff.
    ///
    /// # Errors
    /// Returns an error if a computation that the tensor depends on failed, or if the tensor is not
    /// on such a device.
    pub fn from_tensor(tensor: &Tensor<1>) -> Result<Self, DeviceError> {
        let DispatchTensorKind::Cube(BackendTensor::Float(lazy)) =
            to_burn_tensor(tensor).into_dispatch().kind
        else {
            return Err(DeviceError("the vector is not on a device".to_owned()));
        };
        let client = lazy.client.clone();
        // Burn panics if one of the deferred operations has failed.
        let resolve = AssertUnwindSafe(|| client.resolve_tensor_float::<CubeBackend>(lazy));
        let tensor = catch_unwind(resolve).map_err(|panic| {
            let message = panic.downcast_ref::<String>().map_or("", String::as_str);
            device_error("cannot compute a vector", message)
        })?;
        let tensor = into_contiguous(tensor);
        let (address, guard) = locate(&tensor.client, &tensor.handle)
            .map_err(|error| device_error("cannot locate a vector's memory", error))?;
        Ok(Self {
            tensor,
            address,
            _guard: guard,
        })
    }

    /// Allocates an uninitialized vector and returns it with its memory.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::from_tensor`], or an error if the device is out of
    /// memory.
    pub fn empty(num_elements: usize, device: &Device) -> Result<(Tensor<1>, Self), DeviceError> {
        let tensor = BurnTensor::empty([num_elements], as_burn_device(device)).into();
        let memory = Self::from_tensor(&tensor)?;
        Ok((tensor, memory))
    }

    /// Returns the address of the first element; a `CUdeviceptr` on a GPU.
    #[must_use]
    pub fn address(&self) -> u64 {
        self.address
    }

    /// The number of `f32` values.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        self.tensor.meta.num_elements()
    }

    /// Submits all operations queued on the vector's stream to the device driver. On a CPU device,
    /// they have completed when this returns.
    ///
    /// # Errors
    /// Returns an error if the device rejects the operations. Kernel failures are not reported
    /// here.
    pub fn flush(&self) -> Result<(), DeviceError> {
        let result = self.client().flush();
        result.map_err(|error| device_error("cannot submit work to the device", error))
    }

    /// Returns a client whose operations are ordered with the tensor library's operations on this
    /// vector.
    fn client(&self) -> Client {
        let mut client = self.tensor.client.clone();
        // SAFETY: the vector was created on this stream, which belongs to this client's device.
        unsafe { client.set_stream(self.tensor.handle.stream) };
        client
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len = self.num_elements();
        let address = self.address;
        write!(f, "Memory({len} elements at {address:#x})")
    }
}

/// Returns a buffer's address and a guard that keeps that address valid.
fn locate(client: &Client, handle: &Handle) -> Result<(u64, Box<dyn Any + Send>), ServerError> {
    #[cfg(feature = "cube-cpu")]
    {
        type Server = <cubecl::cpu::CpuRuntime as Runtime>::Server;
        match client.get_resource::<Server>(handle.clone()) {
            Err(ServerError::ServiceMismatch { .. }) => {}
            resource => {
                let resource = resource?;
                let (start, _) = resource.resource().get_write_ptr_and_length();
                return Ok((start as u64, Box::new(resource)));
            }
        }
    }
    #[cfg(feature = "cuda")]
    {
        type Server = <cubecl::cuda::CudaRuntime as Runtime>::Server;
        let resource = client.get_resource::<Server>(handle.clone())?;
        Ok((resource.resource().ptr, Box::new(resource)))
    }
    #[cfg(not(feature = "cuda"))]
    {
        type Server = <cubecl::cpu::CpuRuntime as Runtime>::Server;
        let resource = client.get_resource::<Server>(handle.clone())?;
        let (start, _) = resource.resource().get_write_ptr_and_length();
        Ok((start as u64, Box::new(resource)))
    }
}

/// A range of a contiguous tensor.
#[derive(Clone)]
struct TensorSlice<'a> {
    tensor: &'a CubeTensor,
    range: Range<usize>,
}

impl TensorSlice<'_> {
    fn argument(&self) -> BufferArg {
        range_argument(self.tensor, self.range.clone())
    }
}

impl<'a> Part<'a> {
    fn slice(&self) -> TensorSlice<'a> {
        TensorSlice {
            tensor: &self.memory.tensor,
            range: self.range.clone(),
        }
    }
}

/// Queues the sum of `parts` into `output`, without waiting for the device. A single part is
/// copied, and an empty list gives zeros. Every part must have the length of `output` and must not
/// overlap it. `additions` lists `(into, from)` pairs, as in [`sum_on_host`].
///
/// # Errors
/// Returns an error if the lengths differ, the additions do not reduce to a single sum, or a kernel
/// fails to launch. The contents of `output` are then unspecified.
pub fn sum(
    parts: &[Part<'_>],
    additions: &[(usize, usize)],
    output: &Part<'_>,
) -> Result<(), DeviceError> {
    let len = output.range.len();
    if parts.iter().any(|part| part.range.len() != len) {
        return Err(DeviceError("the parts have different lengths".to_owned()));
    }
    let is_count_valid = additions.len() + 1 == parts.len().max(1);
    let are_in_range = additions
        .iter()
        .all(|(into, from)| into < from && *from < parts.len());
    if !is_count_valid || !are_in_range {
        let additions = additions.len();
        let parts = parts.len();
        let message = format!("{additions} additions do not reduce {parts} parts to one sum");
        return Err(DeviceError(message));
    }
    if len == 0 {
        return Ok(());
    }
    let client = output.memory.client();
    let parts: Vec<TensorSlice<'_>> = parts.iter().map(Part::slice).collect();
    if parts.len() <= MAX_PARTS {
        return launch_sum(&client, &parts, additions, &output.slice());
    }
    // Add pairwise, with a separate buffer for each intermediate sum.
    let mut buffers: Vec<Option<CubeTensor>> = parts.iter().map(|_| None).collect();
    for (count, &(into, from)) in (1..).zip(additions) {
        let buffer = (count < additions.len()).then(|| {
            let device = output.memory.tensor.device.clone();
            empty_device_contiguous_dtype(client.clone(), device, [len].into(), DType::F32)
        });
        let full_slice = |tensor| TensorSlice {
            tensor,
            range: 0..len,
        };
        let summand = |index: usize| {
            buffers[index]
                .as_ref()
                .map_or_else(|| parts[index].clone(), full_slice)
        };
        let target = buffer.as_ref().map_or_else(|| output.slice(), full_slice);
        launch_sum(&client, &[summand(into), summand(from)], &[(0, 1)], &target)?;
        buffers[from] = None;
        buffers[into] = buffer;
    }
    Ok(())
}

fn launch_sum(
    client: &Client,
    parts: &[TensorSlice<'_>],
    additions: &[(usize, usize)],
    output: &TensorSlice<'_>,
) -> Result<(), DeviceError> {
    let (count, dim) = launch_size(client, output.range.len());
    let arguments: SequenceArg<Box<[f32]>> = parts.iter().map(TensorSlice::argument).collect();
    kernels::sum::launch(
        client,
        count,
        dim,
        arguments,
        output.argument(),
        additions.to_vec(),
    );
    // A launch returns no error. Failures are recorded on the kernel's output buffer.
    let result = client.check([&output.tensor.handle]);
    result.map_err(|error| device_error("a sum could not be computed", error))
}

/// The host implementation of [`sum`]. Each of `additions` adds `values[from]` to `values[into]`,
/// and the result is `values[0]`.
#[must_use]
pub fn sum_on_host(parts: &[&[f32]], additions: &[(usize, usize)]) -> Vec<f32> {
    let mut values: Vec<Vec<f32>> = parts.iter().map(|part| part.to_vec()).collect();
    for (into, from) in additions {
        let right = std::mem::take(&mut values[*from]);
        let left = values[*into].iter_mut();
        left.zip(right).for_each(|(left, right)| *left += right);
    }
    values.into_iter().next().unwrap_or_default()
}
