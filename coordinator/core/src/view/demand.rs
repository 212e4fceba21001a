//! The view of a job's demand, from which an autoscaler chooses machines.

use muster_cluster::device::DeviceSpec;
use muster_cluster::ids::JobName;
use muster_cluster::state::Job;
use muster_planner::queue::{self, JobDemand, WaitingFor};
use muster_proto::{convert, v1};

use super::View;

impl View<'_> {
    /// Returns `None` for a job that has ended.
    pub(crate) fn demand_view(&self, name: &JobName) -> Option<v1::Demand> {
        let job = self.state.jobs.get(name).filter(|job| !job.has_ended())?;
        let clock = (self.timeouts, self.now.monotonic_ms);
        if !queue::shares_a_limit(&self.state.policy, job) {
            let demands = queue::demands(self.state, &self.leader.observed, &[(name, job)], clock);
            return Some(view(job, demands.get(name)?));
        }
        let demands = self.leader.demands.get_or_init(|| {
            let jobs: Vec<_> = self.state.open_jobs().collect();
            queue::demands(self.state, &self.leader.observed, &jobs, clock)
        });
        Some(view(job, demands.get(name)?))
    }
}

fn view(job: &Job, demand: &JobDemand) -> v1::Demand {
    let spec = &job.spec;
    let world = job.ledger.last().filter(|_| demand.placed_ranks > 0);
    let rank = world.and_then(|world| world.ranks.first());
    let device = match (spec.workers.device, rank) {
        (DeviceSpec::Auto, Some(rank)) if rank.location.device.cuda().is_none() => DeviceSpec::Cpu,
        (DeviceSpec::Auto, _) if rank.is_some() || spec.queue.gpu_model.is_some() => {
            DeviceSpec::Cuda(None)
        }
        (device, _) => device,
    };
    let mut resources = spec.resources().clone();
    resources
        .exclude
        .extend(job.excluded_workers.keys().cloned());
    if resources.per_node {
        // These have no room for another of the job's processes.
        resources.exclude.extend(demand.workers.iter().cloned());
    }
    v1::Demand {
        device: device.to_string(),
        gpu_model: spec.queue.gpu_model.clone().unwrap_or_default(),
        labels: spec.queue.labels.clone(),
        resources: Some(convert::resources_to_proto(&resources).unwrap_or_default()),
        class: world.and_then(|world| world.class.as_ref()).map(Into::into),
        min_ranks: demand.min_ranks,
        wanted_ranks: demand.wanted_ranks,
        placed_ranks: demand.placed_ranks,
        group_size: spec.groups().map_or(1, |it| it.size),
        workers: demand.workers.iter().map(ToString::to_string).collect(),
        waiting_for: demand.waiting_for.map_or("", WaitingFor::as_str).to_owned(),
    }
}
