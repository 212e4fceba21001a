//! Decides whether `muster run` gives each rank its own GPU, and finds those GPUs.

use muster_local::gpu_pool::{GpuPool, TaskGpu};
use muster_local::tasks::Rendezvous;
use muster_worker::devices::Inventory;

use super::ranks::NumRanks;

/// The value of `--device`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum DeviceChoice {
    /// One GPU per rank if there are enough. A torchrun script with a fixed --nproc sees all GPUs
    Auto,
    /// One GPU per rank, or an error
    Cuda,
    /// No GPUs: they are hidden from the program
    Cpu,
    /// Every rank sees all GPUs, and chooses among them itself
    Unmanaged,
}

/// The GPUs that a launch asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GpuDemand {
    None,
    /// One per rank if there are enough.
    Optional,
    /// One per rank.
    Required,
}

/// The way in which a program chooses its GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GpuSelection {
    /// It takes the first GPU, or all of them: a `muster.Run` program, or TensorFlow.
    Implicit,
    /// It indexes the visible GPUs, as a torchrun script does with `LOCAL_RANK`.
    ByLocalRank {
        /// Whether the job is elastic or spread over Slurm tasks. Assigned GPUs then let it continue
        /// without a faulty one, and make `LOCAL_RANK` valid in a task that is bound to its GPUs.
        benefits_from_assignment: bool,
    },
}

/// Finds the GPUs for a request. `tasks` is the rendezvous of a Slurm step or of `--hosts`.
pub(super) async fn find_gpus(
    choice: DeviceChoice,
    request: NumRanks,
    tasks: Option<&Rendezvous>,
) -> GpuPool {
    let limit = match (choice, request) {
        (DeviceChoice::Cpu, _) | (DeviceChoice::Auto, NumRanks::Cores) => {
            return GpuPool::default();
        }
        (DeviceChoice::Unmanaged, _) => 0,
        (_, NumRanks::Exact(max) | NumRanks::Range(_, max)) => max,
        (_, NumRanks::Cores | NumRanks::Gpus | NumRanks::Auto) => u32::MAX,
    };
    let inventory = Inventory::of_this_machine();
    match tasks.filter(|_| !inventory.usable().is_empty()) {
        Some(tasks) => tasks.gpu_pool(TaskGpu::list(&inventory)).await,
        None => GpuPool::reserve(&inventory, limit),
    }
}

impl GpuDemand {
    /// Returns the demand of a command line, given the number of GPUs that the run sees.
    pub(super) fn new(choice: DeviceChoice, request: NumRanks, num_visible: u32) -> Self {
        match (choice, request) {
            (DeviceChoice::Cpu | DeviceChoice::Unmanaged, _) => Self::None,
            (DeviceChoice::Cuda, _) | (_, NumRanks::Gpus) => Self::Required,
            (_, NumRanks::Cores) => Self::None,
            _ if num_visible == 0 => Self::None,
            (_, NumRanks::Auto) => Self::Required,
            (_, NumRanks::Exact(_) | NumRanks::Range(..)) => Self::Optional,
        }
    }

    /// Returns whether each of `num_ranks` ranks gets its own GPU from `pool`.
    pub(super) fn assigns(self, selection: GpuSelection, num_ranks: u32, pool: &GpuPool) -> bool {
        match (self, selection) {
            (Self::None, _) => false,
            (Self::Required, _) => true,
            (Self::Optional, GpuSelection::Implicit) => num_ranks <= pool.size(),
            // As under torchrun, a script must see every GPU, because it may use several per rank.
            (
                Self::Optional,
                GpuSelection::ByLocalRank {
                    benefits_from_assignment,
                },
            ) => {
                benefits_from_assignment
                    && num_ranks == pool.size()
                    && num_ranks == pool.num_visible
            }
        }
    }
}
