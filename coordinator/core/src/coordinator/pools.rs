//! The leader's view of temporary machines, and its use of an autoscaler's reports.

use std::collections::BTreeSet;

use muster_cluster::copies;
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::pools;
use muster_cluster::state::Job;
use muster_proto::v1;

use super::Coordinator;

impl Coordinator {
    /// Returns the part of the cluster's id that the names of its pools' machines have.
    #[must_use]
    pub fn cluster_tag(&self) -> String {
        pools::cluster_tag(&self.cluster_id())
    }

    /// Returns the registered workers that may vanish with their disks.
    #[must_use]
    pub fn temporary_workers(&self) -> BTreeSet<String> {
        let tag = self.cluster_tag();
        let nodes = self.state.nodes.iter();
        let nodes = nodes.filter(|(name, node)| pools::is_temporary(name.as_str(), node, &tag));
        nodes.map(|(name, _)| name.to_string()).collect()
    }

    /// Returns an autoscaler's latest report, unless it has expired.
    #[must_use]
    pub fn pools_report(&self) -> Option<&v1::PoolsReport> {
        let (report, received_ms) = self.leader.pools.as_ref()?;
        let age_ms = self.now.monotonic_ms.saturating_sub(*received_ms);
        (age_ms <= report.lifetime_ms).then_some(report)
    }

    /// Returns the temporary workers among the holders of a job's files.
    pub(crate) fn temporary_holders(&self, job: &Job) -> Vec<String> {
        let holders = copies::checkpoint_files(job).flat_map(|file| &file.holders);
        let is_temporary = |holder: &&String| {
            let node = WorkerName::new(holder)
                .ok()
                .and_then(|it| self.state.nodes.get(&it));
            node.is_some_and(|node| pools::is_temporary(holder, node, &self.cluster_tag()))
        };
        let holders = BTreeSet::from_iter(holders).into_iter();
        holders.filter(is_temporary).cloned().collect()
    }

    /// Returns the autoscaler's reason why a job has no machines yet.
    pub(crate) fn pool_note(&self, job: &JobName) -> Option<String> {
        self.pools_report()?.waiting_jobs.get(job.as_str()).cloned()
    }

    /// Keeps new processes off the machines of pools that have used their daily budget.
    pub(super) fn enforce_budgets(&mut self) {
        self.leader.observed.over_budget.clear();
        let Some(report) = self.pools_report() else {
            // The next plan must see the workers that an expired report has closed.
            self.leader.pools = None;
            return;
        };
        let is_exhausted =
            |it: &&v1::PoolStatus| it.max_machine_ms.is_some_and(|ms| it.machine_ms >= ms);
        let exhausted = report.pools.iter().filter(is_exhausted);
        let exhausted = BTreeSet::from_iter(exhausted.map(|pool| pool.name.as_str()));
        if exhausted.is_empty() {
            return;
        }
        let tag = self.cluster_tag();
        let over_budget = self.state.nodes.keys().filter(|worker| {
            pools::pool_of(worker.as_str(), &tag).is_some_and(|pool| exhausted.contains(pool))
        });
        let over_budget = BTreeSet::from_iter(over_budget.cloned());
        let recovering = self.recovering_workers();
        let closed = over_budget.iter().filter(|it| !recovering.contains(it));
        let closed = Vec::from_iter(closed.cloned());
        self.leader.observed.leaving.extend(closed);
        self.leader.observed.over_budget = over_budget;
    }

    /// Whether the autoscaler's report has expired since the last decision.
    pub(super) fn has_expired_pools_report(&self) -> bool {
        self.leader.pools.is_some() && self.pools_report().is_none()
    }

    /// Returns the workers of the jobs that have lost a process. Such a job keeps its machines, so
    /// refusing it a restart would save nothing.
    fn recovering_workers(&self) -> BTreeSet<&WorkerName> {
        let jobs = self.state.open_jobs();
        let jobs = jobs.filter(|(name, job)| self.num_lost_ranks(name, job) > 0);
        let devices = jobs.flat_map(|(_, job)| job.occupied_devices());
        devices.map(|(worker, _)| worker).collect()
    }
}
