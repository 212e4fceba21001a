//! Finds the samples of each job's GPUs, and enforces the policy's limit on idle time.

use muster_cluster::command::Command;
use muster_cluster::ids::JobName;
use muster_cluster::state::{Job, Phase};
use muster_proto::v1;

use super::{Coordinator, Output, ProposalKind};
use crate::gpu_use;
use crate::ranks::WorldTracker;

/// The minimum time between two checks, each of which reads every rank.
const CHECK_INTERVAL_MS: u64 = 1_000;

impl Coordinator {
    /// Returns the use of the GPUs of a job's ranks, if each has a recent sample.
    pub(crate) fn gpu_use(&self, name: &JobName, job: &Job) -> Option<v1::JobGpuUse> {
        let mut samples = Vec::new();
        for rank in &job.world.as_ref()?.ranks {
            let link = self.leader.worker_link(&rank.location.worker);
            let link = link.filter(|it| it.node.incarnation == rank.location.incarnation)?;
            for device in rank.location.devices() {
                samples.push(link.gpus.recent(device.cuda()?, self.now.monotonic_ms)?);
            }
        }
        let ready_since_ms = self
            .leader
            .worlds
            .get(name)
            .and_then(|it| it.ready_since_ms);
        gpu_use::summarize(&samples, ready_since_ms)
    }

    /// Suspends or stops the jobs whose GPUs have been idle for too long. Call this after a sample.
    pub(super) fn check_idle_gpus(&mut self, outputs: &mut Vec<Output>) {
        let now_ms = self.now.monotonic_ms;
        if now_ms < self.next_gpu_check_ms {
            return;
        }
        self.next_gpu_check_ms = now_ms + CHECK_INTERVAL_MS;
        for (name, tracker) in &mut self.leader.worlds {
            let is_ready = self
                .state
                .jobs
                .get(name)
                .is_some_and(|job| can_compute(job, tracker));
            tracker.ready_since_ms = is_ready.then_some(tracker.ready_since_ms.unwrap_or(now_ms));
        }
        let Some(limit) = self.state.policy.idle_gpus else {
            return;
        };
        let commands = self.leader.worlds.keys().filter_map(|name| {
            let job = self.state.jobs.get(name)?;
            let command = gpu_use::enforce(limit, job, self.gpu_use(name, job)?)?;
            Some((name.clone(), command))
        });
        for (name, command) in commands.collect::<Vec<_>>() {
            self.propose_once(ProposalKind::Plan(name), Command::Queue(command), outputs);
        }
    }
}

/// Whether a job's ranks have all started, and are neither recovering nor stopping.
fn can_compute(job: &Job, tracker: &WorldTracker) -> bool {
    let observed = &tracker.observed;
    let mut ranks = job.world.iter().flat_map(|world| &world.ranks);
    job.phase == Phase::Running
        && observed.generation == job.generation
        && observed.closing_since_ms.is_none()
        && observed.exits.is_empty()
        && ranks.all(|rank| tracker.addresses.contains_key(&rank.process))
}
