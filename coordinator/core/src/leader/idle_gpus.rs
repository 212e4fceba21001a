//! Finds the samples of each job's GPUs, and enforces the policy's limit on idle time.

use muster_cluster::command::Command;
use muster_cluster::ids::JobName;
use muster_cluster::state::{ClusterState, Job, Phase};
use muster_proto::v1;

use super::pending::{Proposal, ProposalKind};
use super::{LeaderState, placements};
use crate::gpu_use;
use crate::io::Now;
use crate::ranks::WorldTracker;

/// The minimum time between two checks, each of which reads every rank.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// The schedule of the checks for idle GPUs.
#[derive(Debug, Default)]
pub(crate) struct IdleGpuCheck {
    next_ms: u64,
}

impl IdleGpuCheck {
    /// Returns the commands that suspend or stop the jobs whose GPUs have been idle for too long.
    /// Call this after a sample.
    pub(crate) fn run(
        &mut self,
        leader: &mut LeaderState,
        state: &ClusterState,
        now: Now,
    ) -> Vec<Proposal> {
        let now_ms = now.monotonic_ms;
        if now_ms < self.next_ms {
            return Vec::new();
        }
        self.next_ms = now_ms + CHECK_INTERVAL_MS;
        for (name, tracker) in &mut leader.worlds {
            let job = state.jobs.get(name);
            let is_ready = job.is_some_and(|job| can_compute(job, tracker));
            tracker.ready_since_ms = is_ready.then_some(tracker.ready_since_ms.unwrap_or(now_ms));
        }
        let Some(limit) = state.policy.idle_gpus else {
            return Vec::new();
        };
        let commands = leader.worlds.keys().filter_map(|name| {
            let job = state.jobs.get(name)?;
            let command = gpu_use::enforce(limit, job, job_gpu_use(leader, name, job, now)?)?;
            Some((ProposalKind::Plan(name.clone()), Command::Queue(command)))
        });
        commands.collect()
    }
}

/// Returns the use of the GPUs of a job's ranks, if each has a recent sample.
pub(crate) fn job_gpu_use(
    leader: &LeaderState,
    name: &JobName,
    job: &Job,
    now: Now,
) -> Option<v1::JobGpuUse> {
    let mut samples = Vec::new();
    for rank in &job.world.as_ref()?.ranks {
        let link = leader.worker_link(&rank.location.worker);
        let link = link.filter(|it| it.node.incarnation == rank.location.incarnation)?;
        for device in rank.location.devices() {
            samples.push(link.gpus.recent(device.cuda()?, now.monotonic_ms)?);
        }
    }
    let ready_since_ms = leader.worlds.get(name).and_then(|it| it.ready_since_ms);
    gpu_use::summarize(&samples, ready_since_ms)
}

/// Whether a job's ranks have all started, and are neither recovering nor stopping.
fn can_compute(job: &Job, tracker: &WorldTracker) -> bool {
    let observed = &tracker.observed;
    job.phase == Phase::Running
        && observed.generation == job.generation
        && observed.closing_since_ms.is_none()
        && observed.exits.is_empty()
        && placements(job).all(|rank| tracker.addresses.contains_key(&rank.process))
}
