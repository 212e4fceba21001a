//! GPU discovery: finds the machine's GPUs, and determines which ones this process may use and in
//! which order. If none is usable, explains why. This module does not depend on any job.
//!
//! There are two sources. NVML, the management library that ships with the driver, lists every GPU
//! on the machine and is queried by every build. CUDA builds also query CUDA, which is
//! authoritative for the visible GPUs and their order. The rest of this module computes the
//! inventory from those two results.
//!
//! 1. `source`: the GPU description and the source trait; `nvml` and `cuda`: the two sources.
//! 2. `visible`: filtering by environment variables; [`Inventory`]: the combined result.
//! 3. `offer`: the GPUs that a worker offers; `claim`: keeps two workers from offering the same
//!    GPU.
//! 4. `libraries`: finds the installed GPU libraries.
//! 5. `health`: watches the offered GPUs for hardware errors; `sampler`: measures their use.

mod claim;
#[cfg(feature = "cuda")]
mod cuda;
mod health;
mod inventory;
mod libraries;
mod nvml;
mod offer;
mod sampler;
mod source;
mod visible;

pub use claim::Reservation;
pub use inventory::Inventory;
pub use libraries::{Libdevice, Library, libdevice, libraries};
pub use offer::{GpuChoice, gpus_to_proto, offered_gpus};
pub use source::{Driver, Gpu, GpuList, GpuSource, SourceError};
pub use visible::Environment;

pub(crate) use claim::Claims;
pub(crate) use health::watch_health;
pub(crate) use offer::{accessible_set, uuids_by_index};
pub(crate) use sampler::GpuSampler;

#[cfg(test)]
mod tests;
