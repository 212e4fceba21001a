//! The flat vectors of [`muster_training::vector`], and the operations on them that need Muster's
//! device kernels.

use muster_tensor::Device;
pub use muster_training::vector::*;

/// Returns the BLAKE3 hash of a vector's little-endian values, computed on the device if they are
/// on one.
///
/// # Errors
/// Returns an error if the device cannot be read.
pub fn hash(vector: &Vector) -> Result<blake3::Hash, DeviceError> {
    match vector {
        Vector::Host(values) => Ok(blake3::hash(bytemuck::cast_slice(values))),
        #[cfg(feature = "cube")]
        Vector::Device(tensor) => crate::device::hash(tensor),
        #[cfg(not(feature = "cube"))]
        Vector::Device(tensor) => Ok(blake3::hash(bytemuck::cast_slice(&to_host(tensor)?))),
    }
}

/// Submits the operations that are deferred on `device`, before a forward or backward pass.
///
/// The tensor library fuses operations differently depending on those that precede them in its
/// queue, and fused kernels round differently. Starting from an empty queue makes a pass's result
/// independent of what the rank did before.
pub(crate) fn start_pass(device: &Device) {
    match device {
        // A device error is reported when the pass's results are read.
        #[cfg(feature = "cube")]
        Device::Burn(device) => drop(device.flush()),
        Device::Host => {}
    }
}
