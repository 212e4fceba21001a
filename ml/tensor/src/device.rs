//! The devices that hold tensors, and the error for a failed read from one.

/// The device that stores a tensor's values and computes its operations.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Device {
    /// This machine's CPUs.
    #[default]
    Host,
    /// A Burn device, without autodiff.
    #[cfg(feature = "cube")]
    Burn(burn::tensor::Device),
}

impl Device {
    /// Returns the CUDA GPU with the given index.
    #[cfg(feature = "cuda")]
    #[must_use]
    pub fn cuda(index: usize) -> Self {
        Self::Burn(burn::tensor::Device::cuda(index))
    }

    /// Returns CubeCL's CPU device, which runs the GPU kernels on this machine's CPUs.
    #[cfg(feature = "cube-cpu")]
    #[must_use]
    pub fn cube_cpu() -> Self {
        Self::Burn(burn::tensor::Device::cpu())
    }
}

/// An error from copying a tensor from its device to the host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read a tensor from its device: {0}")]
pub struct HostCopyError(String);

#[cfg(feature = "cube")]
impl HostCopyError {
    pub(crate) fn from_cause(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}
