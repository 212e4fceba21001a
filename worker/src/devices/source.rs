//! The trait for querying a library for GPUs, and the types that it returns.

/// One GPU, as its driver describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gpu {
    /// The model name, such as `NVIDIA H200`.
    pub name: String,
    /// The UUID, such as `GPU-...`, or `MIG-...` for a MIG instance.
    pub uuid: String,
    /// The total memory, used and free.
    pub memory_bytes: u64,
    /// The memory that is currently free, or `None` if unknown.
    pub free_bytes: Option<u64>,
    /// The address on the PCI bus.
    pub pci: Option<String>,
    /// The `N` in `/dev/nvidiaN`, which may differ from the GPU's index.
    pub minor: Option<u32>,
    /// The compute capability: major and minor.
    pub compute: (u32, u32),
    /// Whether the GPU is partitioned into instances (MIG mode).
    pub is_mig: bool,
    /// The UUIDs of its MIG instances.
    pub mig_instances: Vec<String>,
    /// Whether the driver keeps the GPU initialized while no process uses it (persistence mode).
    pub is_persistent: Option<bool>,
    /// The UUIDs of the GPUs that are reachable over NVLink.
    pub nvlinks: Vec<String>,
}

/// The driver of a machine's GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Driver {
    /// The driver version; empty if only CUDA was queried, because CUDA does not report it.
    pub version: String,
    /// The newest version of CUDA that the driver supports: major and minor.
    pub cuda: (u32, u32),
}

/// The result of querying a source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GpuList {
    /// The driver shared by all GPUs.
    pub driver: Driver,
    /// The GPUs in the source's order: PCI bus order for NVML, device index order for CUDA.
    pub gpus: Vec<Gpu>,
}

/// The reason a source is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceError {
    /// This build does not support the source.
    NotBuilt,
    /// The library is not installed. Holds the loader's message.
    NoLibrary(String),
    /// The library is installed but returned this error.
    Failed(String),
}

/// A library that can list GPUs.
pub trait GpuSource {
    /// Returns all GPUs visible to the source.
    ///
    /// # Errors
    /// Returns an error if the source is unavailable.
    fn query(&self) -> Result<GpuList, SourceError>;
}
