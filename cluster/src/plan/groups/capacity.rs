//! The number of processes that a job with replica groups can use.

use crate::job::GroupSpec;
use crate::plan::devices::Devices;
use crate::plan::rank_status::RunningJob;
use crate::plan::standby;
use crate::state::{DeviceLocation, Placement, World};

/// The sizes that apply to a world and its successor, in ranks.
#[derive(Clone, Copy)]
pub(in crate::plan) struct Sizes {
    pub(in crate::plan) groups: GroupSpec,
    /// The size of the current world's groups.
    pub(in crate::plan) group: usize,
    /// The size below which the job does not give up ranks.
    pub(in crate::plan) min: usize,
    pub(in crate::plan) max: usize,
}

impl Sizes {
    pub(in crate::plan) fn new(running: &RunningJob<'_>, world: &World, groups: GroupSpec) -> Self {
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
    pub(in crate::plan) fn num_members(self, num_processes: usize) -> usize {
        self.groups.num_members(num_processes.min(self.max) as u32) as usize
    }

    /// Returns the size of a group that has not lost any members.
    pub(in crate::plan) fn full_group(self) -> usize {
        self.max.min(self.groups.size as usize)
    }
}

/// Returns whether a rank's worker is drained or its device is preempted.
pub(in crate::plan) fn is_leaving(running: &RunningJob<'_>, rank: &Placement) -> bool {
    running.must_leave(&rank.location.worker) || running.is_preempted(rank.process)
}

/// Returns a limit on a job's processes that keeps it from holding devices for a group that `free`
/// cannot complete. A lone group has no limit, because it collects devices as they become free.
pub(in crate::plan) fn max_processes(running: &RunningJob<'_>, free: &Devices<'_>) -> Option<u32> {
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
pub(in crate::plan) fn future_members<'a>(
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
