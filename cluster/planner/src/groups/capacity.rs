//! The number of processes that a job with replica groups can use.

use muster_cluster::job::GroupSpec;
use muster_cluster::state::{DeviceLocation, Placement, World};

use crate::devices::Devices;
use crate::rank_status::RunningJob;
use crate::standby;

/// The sizes that apply to a world and its successor, in ranks.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub(crate) groups: GroupSpec,
    /// The size of the current world's groups.
    pub(crate) group: usize,
    /// The size below which the job does not give up ranks.
    pub(crate) min: usize,
    pub(crate) max: usize,
}

impl Sizes {
    pub(crate) fn new(running: &RunningJob<'_>, world: &World, groups: GroupSpec) -> Self {
        let num_ranks = world.ranks.len() as u32;
        let (min, max) = running.bounds();
        let group = groups.size_in(num_ranks) as usize;
        // A world is below `workers.min` after it has lost a group.
        let min = min.min(group.max(groups.num_members(num_ranks) as usize));
        let max = min.max(groups.num_members(max as u32) as usize);
        Self {
            groups,
            group,
            min,
            max,
        }
    }

    /// Returns how many of `num_processes` processes can be members of the next world's groups.
    pub(crate) fn num_members(self, num_processes: usize) -> usize {
        self.groups.num_members(num_processes.min(self.max) as u32) as usize
    }

    /// Returns the size of a group that has not lost any members.
    pub(crate) fn full_group(self) -> usize {
        self.max.min(self.groups.size as usize)
    }
}

/// Returns whether a rank's worker is drained or its device is preempted.
pub(crate) fn is_leaving(running: &RunningJob<'_>, rank: &Placement) -> bool {
    running.must_leave(&rank.location.worker) || running.is_preempted(rank.process)
}

/// Returns a limit on a job's processes that keeps it from holding devices for a group that `free`
/// cannot complete. A lone group has no limit, because it collects devices as they become free.
pub(crate) fn max_processes(running: &RunningJob<'_>, free: &Devices<'_>) -> Option<u32> {
    let job = running.job;
    let (groups, world) = job.spec.groups().zip(job.world.as_ref())?;
    let num_held = (standby::num_staying(running, world) + job.standbys.len()) as u32;
    if num_held >= job.spec.workers.max {
        return None;
    }
    let total = running.limited(num_held.saturating_add(standby::num_available(running, free)));
    (total > groups.size).then(|| {
        groups
            .num_members(total)
            .saturating_add(job.spec.workers.spares)
    })
}

/// Returns the locations of the processes with which a new standby would share a group.
pub(crate) fn future_members<'a>(
    running: &RunningJob<'a>,
    world: &'a World,
    groups: GroupSpec,
) -> Vec<&'a DeviceLocation> {
    let ranks = standby::ranks(running, world);
    let staying: Vec<_> = ranks
        .map(|(_, rank, stays)| stays.then_some(&rank.location))
        .collect();
    let size = groups.size as usize;
    let broken = staying
        .chunks(size)
        .filter(|group| group.iter().flatten().count() < size);
    let survivors = broken.flatten().flatten().copied();
    survivors.chain(running.job.standbys.values()).collect()
}
