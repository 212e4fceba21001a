//! Information about a machine, as plain values so that tests can describe any machine.

use std::path::PathBuf;

use muster_cluster::command::NumericsClass;
use muster_worker::devices::{Inventory, Libdevice, Library};
use muster_worker::memory::Memory;

use super::access::Access;

/// Everything that is checked on one machine.
#[derive(Clone, Debug)]
pub(super) struct MachineInfo {
    pub(super) system: System,
    pub(super) gpus: Gpus,
    pub(super) disk: Disk,
    pub(super) clock: Clock,
    /// This user's access to the cluster, if a coordinator was specified and responds.
    pub(super) access: Option<Access>,
    pub(super) peers: Vec<Peer>,
    pub(super) limits: Limits,
}

#[derive(Clone, Debug)]
pub(super) struct System {
    /// The operating system's name and version.
    pub(super) name: String,
    pub(super) kernel: String,
    pub(super) architecture: String,
    pub(super) cpu_model: String,
    /// The number of cores that this process may use.
    pub(super) num_cores: usize,
    /// The CPU features that affect compute speed.
    pub(super) features: Vec<&'static str>,
    /// The memory available to ranks, taking cgroup limits into account.
    pub(super) memory: Memory,
    /// The numerics class (the build and CPU kind, which determine floating-point rounding), or the
    /// error that occurred while determining it.
    pub(super) class: Result<NumericsClass, ClassError>,
}

/// The reason why the numerics class is unknown.
#[derive(Clone, Debug)]
pub(super) enum ClassError {
    /// `MUSTER_CPU_FEATURES` is invalid.
    InvalidVariable(String),
    /// The executable cannot be read.
    Unreadable(String),
}

#[derive(Clone, Debug)]
pub(super) struct Gpus {
    /// Whether this build can use GPUs.
    pub(super) has_cuda: bool,
    pub(super) inventory: Inventory,
    pub(super) libraries: Vec<Library>,
    pub(super) libdevice: Libdevice,
}

/// The disk that holds the state directory.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    pub(super) folder: PathBuf,
    /// The kernel's magic number for the file system type.
    pub(super) magic: Option<u64>,
    pub(super) free_bytes: Option<u64>,
    /// The median latency of a small synced write in microseconds, or the write error.
    pub(super) sync_us: Result<u64, String>,
}

#[derive(Clone, Debug)]
pub(super) struct Clock {
    /// Whether a time service synchronizes the clock, or `None` if unknown.
    pub(super) is_synchronized: Option<bool>,
    /// The offset from the coordinator's clock, if a coordinator was specified and admits this
    /// user.
    pub(super) coordinator: Option<Result<ClockOffset, String>>,
}

/// The amount by which this clock is ahead of a coordinator's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockOffset {
    pub(super) ms: i64,
    /// The measurement uncertainty: half of the request's round-trip time.
    pub(super) uncertainty_ms: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) address: String,
    pub(super) link: Result<PeerLink, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PeerLink {
    /// The shortest connection time over several attempts.
    pub(super) connect_us: u64,
    /// The path MTU, as far as the kernel knows it.
    pub(super) mtu: Option<u32>,
}

/// The resource limits of a process.
#[derive(Clone, Debug, Default)]
pub(super) struct Limits {
    /// The hard limit on open files, because daemons raise their soft limit to it. `None` means
    /// unlimited.
    pub(super) open_files: Option<u64>,
    /// The limit on locked (pinned) memory. `None` means unlimited.
    pub(super) locked_bytes: Option<u64>,
    /// The size of `/dev/shm`, if it exists.
    pub(super) shm_bytes: Option<u64>,
}
