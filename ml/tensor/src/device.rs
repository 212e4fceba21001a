//! Where tensors are, and why they could not be read there.

/// Whose memory has the values of a tensor, and who computes with them.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Device {
    /// The processors of this machine.
    #[default]
    Host,
    /// A device of Burn's, without autodiff.
    #[cfg(feature = "cube")]
    Burn(burn::tensor::Device),
}

impl Device {
    /// A GPU by its number.
    #[cfg(feature = "cuda")]
    #[must_use]
    pub fn cuda(index: usize) -> Self {
        Self::Burn(burn::tensor::Device::cuda(index))
    }

    /// The processors of this machine as CubeCL's device, which runs the kernels of GPUs.
    #[cfg(feature = "cube-cpu")]
    #[must_use]
    pub fn cube_cpu() -> Self {
        Self::Burn(burn::tensor::Device::cpu())
    }
}

/// A device that could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read a tensor from its device: {0}")]
pub struct Unreadable(String);

#[cfg(feature = "cube")]
impl Unreadable {
    pub(crate) fn because(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}
