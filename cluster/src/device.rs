//! Compute devices: a job's request ([`DeviceSpec`]), a rank's device ([`Device`]) and a worker's
//! GPUs ([`Gpu`]). Devices in the same [`NumericsClass`] have the same build and hardware kind, and
//! so compute identical results. Workers discover their devices, and the planner assigns them
//! to ranks.

mod error;

use std::fmt;
use std::str::FromStr;

pub use error::{GPU_FAULT_EXIT_CODE, GpuError};

/// The device of one rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Device {
    /// One of a worker's CPU slots.
    #[default]
    Cpu,
    /// The GPU with this index among those visible to the worker.
    Cuda(u32),
}

impl Device {
    /// Returns the GPU index, or `None` for a CPU slot.
    #[must_use]
    pub fn cuda(self) -> Option<u32> {
        match self {
            Device::Cpu => None,
            Device::Cuda(index) => Some(index),
        }
    }

    /// Returns the GPU with this index, or a CPU slot for `None`.
    #[must_use]
    pub fn from_cuda_index(cuda: Option<u32>) -> Self {
        cuda.map_or(Device::Cpu, Device::Cuda)
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Device::Cpu => f.write_str("cpu"),
            Device::Cuda(index) => write!(f, "cuda:{index}"),
        }
    }
}

/// The error for a string that is not a valid device name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid device {text:?}; expected {expected}")]
pub struct InvalidDevice {
    text: String,
    expected: &'static str,
}

impl FromStr for Device {
    type Err = InvalidDevice;

    fn from_str(text: &str) -> Result<Self, InvalidDevice> {
        let invalid = || InvalidDevice {
            text: text.to_owned(),
            expected: "\"cpu\" or \"cuda:N\"",
        };
        match text {
            "cpu" => Ok(Device::Cpu),
            _ => parse_cuda_index(text).map(Device::Cuda).ok_or_else(invalid),
        }
    }
}

/// The devices that a job file requests for its ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceSpec {
    /// CPUs, through Burn's `flex` backend.
    Cpu,
    /// Any GPUs, or only the GPU with this index on each worker.
    Cuda(Option<u32>),
    /// GPUs if the cluster has enough in one numerics class, and CPUs otherwise.
    Auto,
}

impl DeviceSpec {
    /// The values that a job file accepts, as listed in error messages.
    pub const NAMES: [&'static str; 4] = ["auto", "cpu", "cuda", "cuda:N"];

    /// Returns whether ranks never run on a GPU.
    #[must_use]
    pub fn is_cpu(self) -> bool {
        self == DeviceSpec::Cpu
    }
}

impl fmt::Display for DeviceSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DeviceSpec::Cpu => f.write_str("cpu"),
            DeviceSpec::Cuda(None) => f.write_str("cuda"),
            DeviceSpec::Cuda(Some(index)) => write!(f, "cuda:{index}"),
            DeviceSpec::Auto => f.write_str("auto"),
        }
    }
}

impl FromStr for DeviceSpec {
    type Err = InvalidDevice;

    fn from_str(text: &str) -> Result<Self, InvalidDevice> {
        let invalid = || InvalidDevice {
            text: text.to_owned(),
            expected: "\"cpu\", \"cuda\", \"cuda:N\" or \"auto\"",
        };
        match text {
            "cpu" => Ok(DeviceSpec::Cpu),
            "cuda" => Ok(DeviceSpec::Cuda(None)),
            "auto" => Ok(DeviceSpec::Auto),
            _ => parse_cuda_index(text)
                .map(|index| DeviceSpec::Cuda(Some(index)))
                .ok_or_else(invalid),
        }
    }
}

/// Parses the number in `cuda:N`, accepting only its canonical spelling.
fn parse_cuda_index(text: &str) -> Option<u32> {
    let digits = text.strip_prefix("cuda:")?;
    let index: u32 = digits.parse().ok()?;
    (index.to_string() == digits).then_some(index)
}

/// A GPU, as registered by its worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpu {
    /// The GPU's index among those visible to the worker, in CUDA's order.
    pub index: u32,
    /// The model name that the driver reports, such as "NVIDIA H200".
    pub name: String,
    /// The total memory, including memory in use.
    pub memory_bytes: u64,
    /// The unique id assigned by the manufacturer.
    pub uuid: String,
    /// The GPU's numerics class.
    pub class: NumericsClass,
    /// Whether the worker's build has no CUDA support, so that only users' programs can use the GPU.
    pub is_for_programs_only: bool,
    /// The hardware error that took the GPU out of service, if any.
    pub fault: Option<String>,
}

/// Everything other than the job that affects the results of a computation. Different CPUs,
/// libraries or builds may round differently, so a reproducible job runs in a single class.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NumericsClass {
    /// A unique id of the build: BLAKE3 of the linker's build id or of the executable, in hex.
    pub build: String,
    /// BLAKE3, in hex, of the results of a fixed test computation that reveals rounding
    /// differences.
    pub canary: String,
    /// The C and maths libraries.
    pub libc: String,
    /// The CPU features.
    pub cpu: String,
    /// The GPU's model, driver and compute capability; empty for CPUs.
    pub gpu: String,
}

impl NumericsClass {
    /// Describes the first property in which two classes differ.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Option<&'static str> {
        if self.build != other.build {
            Some("a different build")
        } else if self.gpu.is_empty() != other.gpu.is_empty() {
            Some("a different kind of device")
        } else if self.gpu != other.gpu {
            Some("a different GPU or driver")
        } else if self.cpu != other.cpu {
            Some("different CPU features")
        } else if self.libc != other.libc {
            Some("a different C library")
        } else if self.canary != other.canary {
            Some("different results in the canary computation")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_names_round_trip() {
        for device in [Device::Cpu, Device::Cuda(0), Device::Cuda(17)] {
            assert_eq!(device.to_string().parse(), Ok(device));
            assert_eq!(Device::from_cuda_index(device.cuda()), device);
        }
        let specs = [
            DeviceSpec::Cpu,
            DeviceSpec::Cuda(None),
            DeviceSpec::Cuda(Some(3)),
            DeviceSpec::Auto,
        ];
        for spec in specs {
            assert_eq!(spec.to_string().parse(), Ok(spec));
        }
    }

    #[test]
    fn invalid_device_names_are_rejected() {
        for text in [
            "",
            "gpu",
            "CUDA",
            "cuda:",
            "cuda:-1",
            "cuda:+1",
            "cuda:01",
            "cuda: 1",
            "cuda:1,2",
            "cuda:4294967296",
        ] {
            assert!(text.parse::<Device>().is_err(), "{text:?}");
            assert!(text.parse::<DeviceSpec>().is_err(), "{text:?}");
        }
        let error = "auto".parse::<Device>().unwrap_err();
        assert_eq!(
            error.to_string(),
            "invalid device \"auto\"; expected \"cpu\" or \"cuda:N\""
        );
    }
}
