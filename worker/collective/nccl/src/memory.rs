//! Device memory and a summation kernel for the self-test and unit tests, which have no tensor
//! library. Training uses the tensor library's memory and kernels instead.

#![allow(unsafe_code, reason = "calls into the CUDA driver")]

use std::ffi::{CString, c_uint, c_void};
use std::fmt;

use cudarc::driver::result;
use cudarc::driver::sys;
use muster_collective::device::{Add, DeviceTransportError, Kernels, Region};

use super::driver::{Context, Stream, driver_error};

/// The kernel's PTX source, which the driver compiles at load time.
const PTX: &str = include_str!("add.ptx");
const KERNEL: &[u8] = b"muster_add\0";
const THREADS_PER_BLOCK: u32 = 256;

/// An allocator for one device, which frees all its allocations on drop.
pub struct Memory {
    allocated: Vec<sys::CUdeviceptr>,
    context: Context,
}

impl Memory {
    /// Creates an allocator for the device with this CUDA index.
    ///
    /// # Errors
    /// Returns an error if the driver or the device is missing.
    pub fn new(ordinal: u32) -> Result<Self, DeviceTransportError> {
        Ok(Self {
            allocated: Vec::new(),
            context: Context::new(ordinal)?,
        })
    }

    /// Allocates uninitialized device memory.
    ///
    /// # Errors
    /// Returns an error if the device is out of memory.
    pub fn alloc(&mut self, num_elements: usize) -> Result<Region, DeviceTransportError> {
        if num_elements == 0 {
            return Ok(Region::default());
        }
        self.context.make_current()?;
        let num_bytes = num_elements.checked_mul(size_of::<f32>());
        let num_bytes =
            num_bytes.ok_or_else(|| DeviceTransportError::new("the allocation size overflows"))?;
        // SAFETY: the context is current, and `drop` frees the memory exactly once.
        let address = unsafe { result::malloc_sync(num_bytes) };
        let address = address.map_err(driver_error(&format!(
            "allocate {num_bytes} bytes of device memory"
        )))?;
        self.allocated.push(address);
        Ok(Region {
            address,
            num_elements,
        })
    }

    /// Copies `values` into a region of the same length from this allocator, and waits for the copy.
    ///
    /// # Errors
    /// Returns an error if the lengths differ or the copy fails.
    pub fn write(&self, region: Region, values: &[f32]) -> Result<(), DeviceTransportError> {
        if values.len() != region.num_elements {
            let len = values.len();
            let capacity = region.num_elements;
            return Err(DeviceTransportError::new(format!(
                "cannot write {len} values to a region of {capacity} elements"
            )));
        }
        if values.is_empty() {
            return Ok(());
        }
        self.context.make_current()?;
        // SAFETY: the region and `values` have the same length, and the driver checks that the
        // address is device memory.
        let result = unsafe { result::memcpy_htod_sync(region.address, values) };
        // A copy from pageable memory returns once it is staged, and non-blocking streams do not
        // wait for the rest of it.
        let result = result.and_then(|()| result::ctx::synchronize());
        result.map_err(driver_error("copy to the device"))
    }

    /// Waits for all device work to finish, and returns the contents of `region`.
    ///
    /// # Errors
    /// Returns an error if a driver call fails.
    pub fn read(&self, region: Region) -> Result<Vec<f32>, DeviceTransportError> {
        let mut values = vec![0.0; region.num_elements];
        if values.is_empty() {
            return Ok(values);
        }
        self.context.make_current()?;
        result::ctx::synchronize().map_err(driver_error("synchronize with the device"))?;
        // SAFETY: the region and `values` have the same length, and the driver checks that the
        // address is device memory.
        let result = unsafe { result::memcpy_dtoh_sync(&mut values, region.address) };
        result.map_err(driver_error("copy from the device"))?;
        Ok(values)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        let _ = self.context.make_current();
        for address in self.allocated.drain(..) {
            // SAFETY: each allocation is freed once, and callers must stop using their regions
            // first.
            let _ = unsafe { result::free_sync(address) };
        }
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Memory({} regions)", self.allocated.len())
    }
}

/// Computes tree sums on a dedicated stream, two vectors at a time.
pub struct Adder {
    kernel: sys::CUfunction,
    module: sys::CUmodule,
    stream: Stream,
    /// Reusable buffers for intermediate sums.
    spare: Vec<Region>,
    memory: Memory,
}

impl Adder {
    /// Creates an adder on the device with this CUDA index.
    ///
    /// # Errors
    /// Returns an error if the device does not exist or cannot run the kernel.
    pub fn new(ordinal: u32) -> Result<Self, DeviceTransportError> {
        let memory = Memory::new(ordinal)?;
        let text = CString::new(PTX)
            .map_err(|_| DeviceTransportError::new("the kernel source contains a NUL byte"))?;
        // SAFETY: the source is NUL-terminated, and the context is current.
        let module = unsafe { result::module::load_data(text.as_ptr().cast()) };
        let module = module.map_err(driver_error("compile a kernel for the device"))?;
        let name = CString::from_vec_with_nul(KERNEL.to_vec());
        let name =
            name.map_err(|_| DeviceTransportError::new("the kernel name is not NUL-terminated"))?;
        // SAFETY: the module is loaded.
        let kernel = unsafe { result::module::get_function(module, name) };
        let kernel = kernel.map_err(driver_error("find a kernel"))?;
        Ok(Self {
            kernel,
            module,
            stream: Stream::new()?,
            spare: Vec::new(),
            memory,
        })
    }

    /// Returns the allocator for the same device.
    pub fn memory(&mut self) -> &mut Memory {
        &mut self.memory
    }

    fn add(&self, left: Region, right: Region, sum: Region) -> Result<(), DeviceTransportError> {
        if left.num_elements != sum.num_elements || right.num_elements != sum.num_elements {
            return Err(DeviceTransportError::new(
                "cannot add vectors of different lengths",
            ));
        }
        if sum.num_elements == 0 {
            return Ok(());
        }
        let num_blocks = sum.num_elements.div_ceil(THREADS_PER_BLOCK as usize);
        let num_blocks = c_uint::try_from(num_blocks);
        let num_blocks = num_blocks.map_err(|_| {
            DeviceTransportError::new("the vector is too long for one kernel launch")
        })?;
        let mut arguments = [
            left.address,
            right.address,
            sum.address,
            sum.num_elements as u64,
        ];
        let mut argument_ptrs = arguments
            .each_mut()
            .map(|argument| std::ptr::from_mut(argument).cast::<c_void>());
        // SAFETY: the kernel takes four 64-bit arguments, which the driver copies during this call.
        // It accesses only these elements of regions that the caller keeps alive.
        let launched = unsafe {
            result::launch_kernel(
                self.kernel,
                (num_blocks, 1, 1),
                (THREADS_PER_BLOCK, 1, 1),
                0,
                self.stream.raw_stream(),
                &mut argument_ptrs,
            )
        };
        launched.map_err(driver_error("launch a kernel"))
    }

    /// Returns an uninitialized buffer for an intermediate sum.
    fn buffer(&mut self, num_elements: usize) -> Result<Region, DeviceTransportError> {
        let fits = |buffer: &Region| buffer.num_elements >= num_elements;
        match self.spare.iter().position(fits) {
            Some(index) => Ok(self.spare.swap_remove(index)),
            None => self.memory.alloc(num_elements),
        }
    }

    fn tree_sum(
        &mut self,
        parts: &[Region],
        adds: &[Add],
        output: Region,
    ) -> Result<(), DeviceTransportError> {
        self.memory.context.make_current()?;
        // Each entry is an input part, or an intermediate sum together with its buffer.
        let mut values: Vec<(Region, Option<Region>)> =
            parts.iter().map(|part| (*part, None)).collect();
        for (number, Add { into, from }) in (1..).zip(adds) {
            let (left, left_buffer) = values[*into];
            let (right, right_buffer) = values[*from];
            let (sum, buffer) = match left_buffer {
                // The last sum is written directly to the output.
                _ if number == adds.len() => (output, None),
                Some(buffer) => (left, Some(buffer)),
                None => {
                    let buffer = self.buffer(output.num_elements)?;
                    (buffer.slice(0..output.num_elements), Some(buffer))
                }
            };
            self.add(left, right, sum)?;
            values[*into] = (sum, buffer);
            // Reuse is safe: the next sum that uses these buffers is queued after this one.
            let unused = left_buffer.filter(|_| buffer.is_none());
            self.spare.extend(unused.into_iter().chain(right_buffer));
        }
        let stream = self.stream.raw_stream();
        let num_bytes = output.num_elements * size_of::<f32>();
        match values.first() {
            _ if num_bytes == 0 => Ok(()),
            Some((sum, _)) if *sum == output => Ok(()),
            Some((only, _)) => {
                // SAFETY: both regions have this length, and the caller keeps them alive.
                let copied = unsafe {
                    result::memcpy_dtod_async(output.address, only.address, num_bytes, stream)
                };
                copied.map_err(driver_error("copy on the device"))
            }
            None => {
                // SAFETY: the region has this length, and the caller keeps it alive.
                let filled =
                    unsafe { result::memset_d8_async(output.address, 0, num_bytes, stream) };
                filled.map_err(driver_error("zero device memory"))
            }
        }
    }
}

impl Kernels for Adder {
    fn sum(&mut self, parts: &[Region], adds: &[Add], output: Region) -> Result<(), String> {
        self.tree_sum(parts, adds, output)
            .map_err(|error| error.detail)
    }

    fn flush(&mut self) -> Result<(), String> {
        // Kernels are submitted to the driver as soon as they are launched.
        Ok(())
    }
}

impl Drop for Adder {
    fn drop(&mut self) {
        let _ = self.memory.context.make_current();
        // The kernel may still be running.
        let _ = result::ctx::synchronize();
        // SAFETY: the module is loaded, and its kernel will not be launched again.
        let _ = unsafe { result::module::unload(self.module) };
    }
}

impl fmt::Debug for Adder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Adder({} spare vectors)", self.spare.len())
    }
}
