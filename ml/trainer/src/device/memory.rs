//! The memory of a vector, for code outside the tensor library that moves vectors among devices: its
//! address, and sums of parts of such memory.
//!
//! The address is that of the vector's present values: all operations on the vector that the tensor
//! library had put off are queued on the device before the address is given. Code that writes there must
//! call [`flush`](Memory::flush) first, and must be done before the vector is used again.
#![allow(
    unsafe_code,
    reason = "a kernel is told which part of an argument's memory is meant"
)]

use std::any::Any;
use std::fmt;
use std::ops::Range;

use burn::backend::{BackendTensor, DispatchTensorKind};
use burn::tensor::{DType, Tensor as Primitive};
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
use super::ops::launch_size;
use super::{of_burn, primitive};
use crate::vector::DeviceError;

/// More parts than a kernel takes as arguments are added two at a time.
const MAX_PARTS: usize = 16;

/// The memory of a flat tensor, which keeps its place as long as this lives.
pub struct Memory {
    tensor: CubeTensor,
    address: u64,
    /// Keeps the memory at its address.
    _hold: Box<dyn Any + Send>,
}

/// A part of a vector's memory.
#[derive(Clone, Debug)]
pub struct Part<'a> {
    /// The memory of the whole vector.
    pub memory: &'a Memory,
    /// The elements of the part, by their places in the vector.
    pub range: Range<usize>,
}

impl Memory {
    /// The memory of a tensor on a device of CubeCL's, without autodiff.
    ///
    /// # Errors
    /// When a computation that the tensor depends on has failed, or the tensor is on no such device.
    pub fn of(tensor: &Tensor<1>) -> Result<Self, DeviceError> {
        let DispatchTensorKind::Cube(BackendTensor::Float(lazy)) =
            primitive(tensor).into_dispatch().kind
        else {
            return Err(DeviceError("a vector that is on no device".to_owned()));
        };
        let client = lazy.client.clone();
        let tensor = into_contiguous(client.resolve_tensor_float::<CubeBackend>(lazy));
        let (address, hold) = locate(&tensor.client, &tensor.handle)
            .map_err(|error| DeviceError(format!("a vector's memory cannot be found: {error}")))?;
        Ok(Self {
            tensor,
            address,
            _hold: hold,
        })
    }

    /// A vector whose values are not initialised, and its memory.
    ///
    /// # Errors
    /// As [`Self::of`], and when the device has not as much memory.
    pub fn empty(num_elements: usize, device: &Device) -> Result<(Tensor<1>, Self), DeviceError> {
        let tensor = Primitive::empty([num_elements], of_burn(device)).into();
        let memory = Self::of(&tensor)?;
        Ok((tensor, memory))
    }

    /// The address of the first element; on a GPU a `CUdeviceptr`.
    #[must_use]
    pub fn address(&self) -> u64 {
        self.address
    }

    /// The number of `f32` values.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        self.tensor.meta.num_elements()
    }

    /// Gives all operations that are queued on the vector's stream to the device's driver. Where the
    /// device is a processor, they are done when this returns.
    ///
    /// # Errors
    /// When the device takes no operations. A kernel that fails is no error here.
    pub fn flush(&self) -> Result<(), DeviceError> {
        let flushed = self.client().flush();
        flushed.map_err(|error| DeviceError(format!("a device does not take its work: {error}")))
    }

    /// A client whose operations run in order with the tensor library's own operations on this vector.
    fn client(&self) -> Client {
        let mut client = self.tensor.client.clone();
        // SAFETY: the stream is one of this client's device, in which the vector was made.
        unsafe { client.set_stream(self.tensor.handle.stream) };
        client
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (len, address) = (self.num_elements(), self.address);
        write!(f, "Memory({len} elements at {address:#x})")
    }
}

/// The address of a buffer, and a guard that keeps the buffer there.
fn locate(client: &Client, handle: &Handle) -> Result<(u64, Box<dyn Any + Send>), ServerError> {
    #[cfg(feature = "cube-cpu")]
    {
        type Server = <cubecl::cpu::CpuRuntime as Runtime>::Server;
        match client.get_resource::<Server>(handle.clone()) {
            Err(ServerError::ServiceMismatch { .. }) => {}
            found => {
                let found = found?;
                let (start, _) = found.resource().get_write_ptr_and_length();
                return Ok((start as u64, Box::new(found)));
            }
        }
    }
    #[cfg(feature = "cuda")]
    {
        type Server = <cubecl::cuda::CudaRuntime as Runtime>::Server;
        let found = client.get_resource::<Server>(handle.clone())?;
        Ok((found.resource().ptr, Box::new(found)))
    }
    #[cfg(not(feature = "cuda"))]
    {
        type Server = <cubecl::cpu::CpuRuntime as Runtime>::Server;
        let found = client.get_resource::<Server>(handle.clone())?;
        let (start, _) = found.resource().get_write_ptr_and_length();
        Ok((start as u64, Box::new(found)))
    }
}

/// A part of a contiguous tensor.
#[derive(Clone)]
struct TensorSlice<'a> {
    tensor: &'a CubeTensor,
    range: Range<usize>,
}

impl TensorSlice<'_> {
    fn argument(&self) -> BufferArg {
        let Range { start, end } = self.range;
        let bytes = |elements: usize| (elements * size_of::<f32>()) as u64;
        let behind = self.tensor.meta.num_elements() - end;
        let handle = self.tensor.handle.clone();
        let handle = handle.offset_start(bytes(start)).offset_end(bytes(behind));
        // SAFETY: the handle is of a contiguous vector, cut to these elements of it.
        unsafe { BufferArg::from_raw_parts(handle, end - start) }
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

/// Writes the sum of `parts` to `output`: a copy where there is one part, zeros where there is none. All
/// have the same length, and no part overlaps `output`. Each of `adds` is an addition `(into, from)`, as
/// in the twin, [`sum_on_host`]. The sum is queued on the device, and not waited for.
///
/// # Errors
/// When the lengths differ, the additions do not lead to one sum, or a kernel could not be launched. The
/// values of `output` are then not specified.
pub fn sum(
    parts: &[Part<'_>],
    adds: &[(usize, usize)],
    output: &Part<'_>,
) -> Result<(), DeviceError> {
    let len = output.range.len();
    if parts.iter().any(|part| part.range.len() != len) {
        return Err(DeviceError("parts of different lengths".to_owned()));
    }
    let is_used_once = adds.len() + 1 == parts.len().max(1);
    let are_known = adds
        .iter()
        .all(|(into, from)| into < from && *from < parts.len());
    if !is_used_once || !are_known {
        let (adds, parts) = (adds.len(), parts.len());
        let what = format!("{adds} additions that make no sum of {parts} parts");
        return Err(DeviceError(what));
    }
    if len == 0 {
        return Ok(());
    }
    let client = output.memory.client();
    let parts: Vec<TensorSlice<'_>> = parts.iter().map(Part::slice).collect();
    if parts.len() <= MAX_PARTS {
        return launch_sum(&client, &parts, adds, &output.slice());
    }
    // Two at a time; each intermediate sum has a buffer of its own.
    let mut buffers: Vec<Option<CubeTensor>> = parts.iter().map(|_| None).collect();
    for (number, &(into, from)) in (1..).zip(adds) {
        let buffer = (number < adds.len()).then(|| {
            let device = output.memory.tensor.device.clone();
            empty_device_contiguous_dtype(client.clone(), device, [len].into(), DType::F32)
        });
        let whole = |tensor| TensorSlice {
            tensor,
            range: 0..len,
        };
        let summand = |at: usize| {
            buffers[at]
                .as_ref()
                .map_or_else(|| parts[at].clone(), whole)
        };
        let target = buffer.as_ref().map_or_else(|| output.slice(), whole);
        launch_sum(&client, &[summand(into), summand(from)], &[(0, 1)], &target)?;
        buffers[from] = None;
        buffers[into] = buffer;
    }
    Ok(())
}

fn launch_sum(
    client: &Client,
    parts: &[TensorSlice<'_>],
    adds: &[(usize, usize)],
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
        adds.to_vec(),
    );
    // A launch returns no error; a failure is recorded with the memory that the kernel was to write.
    let checked = client.check([&output.tensor.handle]);
    checked.map_err(|error| DeviceError(format!("a sum could not be computed: {error}")))
}

/// The twin of [`sum`]: each of `adds` adds `values[from]` to `values[into]`; the sum is `values[0]`.
#[must_use]
pub fn sum_on_host(parts: &[&[f32]], adds: &[(usize, usize)]) -> Vec<f32> {
    let mut values: Vec<Vec<f32>> = parts.iter().map(|part| part.to_vec()).collect();
    for (into, from) in adds {
        let right = std::mem::take(&mut values[*from]);
        let left = values[*into].iter_mut();
        left.zip(right).for_each(|(left, right)| *left += right);
    }
    values.into_iter().next().unwrap_or_default()
}
