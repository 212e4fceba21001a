//! Views of the workers, and of their connections to the leader.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::command::Node;
use muster_cluster::device::Gpu;
use muster_cluster::ids::{JobName, WorkerName};
use muster_proto::v1;

use super::View;
use crate::io::Now;
use crate::links::{Link, Session};
use crate::name_conflict::{NameConflict, may_reconnect};

impl<'a> View<'a> {
    /// Returns every worker that ever registered, sorted by name. The human-readable `drains` field
    /// is left empty.
    #[must_use]
    pub fn node_views(&self, now: Now) -> Vec<v1::NodeView> {
        let nodes = self.state.nodes.iter();
        let busy = self.state.busy_slots();
        let busy_gpus = self.state.busy_gpus();
        let mut jobs = self.jobs_by_worker();
        let allocated = self.state.allocated();
        let temporary = self.replicated.temporary_workers();
        nodes
            .map(|(worker, node)| {
                let link: Option<&Link> = self.leader.worker_link(worker);
                let last_seen_ms = link
                    .map(|link| link.last_seen_ms)
                    .or_else(|| self.leader.silent_since_ms(worker));
                v1::NodeView {
                    unknown_files: BTreeMap::new(),
                    worker: worker.to_string(),
                    connected: link.is_some() && self.leader.silent_since_ms(worker).is_none(),
                    num_devices: node.num_devices,
                    capacity: node.capacity.map(Into::into),
                    allocated: allocated.get(worker).copied().map(Into::into),
                    num_busy: busy.get(worker).copied().unwrap_or_default(),
                    host: node.host.clone(),
                    class: Some((&node.class).into()),
                    incarnation: node.incarnation.0,
                    last_seen_ms_ago: last_seen_ms
                        .map_or(0, |seen| now.monotonic_ms.saturating_sub(seen)),
                    draining: self.state.draining.contains(worker),
                    jobs: jobs.remove(worker).unwrap_or_default(),
                    drains: String::new(),
                    drain_reason: (self.state.auto_drains.get(worker))
                        .map_or_default(|drain| drain.reason.clone()),
                    operator_reason: (self.state.drain_reasons.get(worker))
                        .map_or_default(String::clone),
                    health: link.and_then(|link| link.health.clone()),
                    gpus: node
                        .gpus
                        .iter()
                        .map(|gpu| gpu_view(gpu, busy_gpus.get(&(worker, gpu.index)).copied()))
                        .collect(),
                    machine: link.and_then(|link| link.machine.clone()),
                    version: link.and_then(|link| link.version.clone()),
                    labels: node.labels.clone(),
                    is_temporary: temporary.contains(worker.as_str()),
                }
            })
            .collect()
    }

    /// Returns the streams of the workers that run a job's ranks. Also returns a reply that lists
    /// which ranks are reachable and which are on unresponsive workers. Returns `None` if the job
    /// does not exist or has no ranks.
    #[must_use]
    pub fn reachable_ranks(&self, name: &str) -> Option<(BTreeSet<Session>, v1::DumpStacksReply)> {
        let name = JobName::new(name).ok()?;
        let world = self.state.jobs.get(&name)?.world.as_ref()?;
        let mut sessions = BTreeSet::new();
        let mut reply = v1::DumpStacksReply::default();
        for (rank, placement) in (0u32..).zip(&world.ranks) {
            match self.leader.worker_session(&placement.location.worker) {
                Some(session) => {
                    sessions.insert(session);
                    reply.ranks.push(rank);
                }
                None => reply.silent.push(rank),
            }
        }
        Some((sessions, reply))
    }

    /// Returns the sorted names of the jobs that have a process on a worker.
    #[must_use]
    pub fn jobs_on(&self, worker: &WorkerName) -> Vec<String> {
        self.jobs_by_worker().remove(worker).unwrap_or_default()
    }

    /// Returns the names of the workers that are connected and sending heartbeats.
    #[must_use]
    pub fn online_workers(&self) -> BTreeSet<String> {
        let online = self.state.nodes.keys().filter(|it| self.is_online(it));
        online.map(ToString::to_string).collect()
    }

    /// Whether a worker is connected and sending heartbeats.
    #[must_use]
    pub fn is_online(&self, worker: &WorkerName) -> bool {
        self.leader.worker_session(worker).is_some()
    }

    /// Whether a worker runs a process of a job, or has run one of its ranks.
    #[must_use]
    pub fn was_placed_on(&self, job: &str, worker: &str) -> bool {
        let name = JobName::new(job).ok();
        let job = name.and_then(|name| self.replicated.job(&name));
        job.is_some_and(|job| {
            let ranks = job.ledger.iter().rev().flat_map(|world| &world.ranks);
            let standbys = job.standbys.values();
            let mut locations = standbys.chain(ranks.map(|rank| &rank.location));
            locations.any(|location| location.worker.as_str() == worker)
        })
    }

    fn jobs_by_worker(&self) -> BTreeMap<&WorkerName, Vec<String>> {
        let mut jobs: BTreeMap<&WorkerName, Vec<String>> = BTreeMap::new();
        for (name, job) in self.state.open_jobs() {
            let workers: BTreeSet<&WorkerName> =
                job.occupied_devices().map(|(worker, _)| worker).collect();
            for worker in workers {
                jobs.entry(worker).or_default().push(name.to_string());
            }
        }
        jobs
    }

    /// Returns the time for which this leader has missed a worker's heartbeats; 0 if it is online.
    #[must_use]
    pub fn silence_ms(&self, worker: &WorkerName) -> u64 {
        let since_ms = self.leader.silent_since_ms(worker);
        since_ms.map_or(0, |since_ms| self.now.monotonic_ms.saturating_sub(since_ms))
    }

    /// Returns the workers that reach other members but not this leader.
    #[must_use]
    pub fn stranded_workers(&self) -> Vec<String> {
        let names = self.leader.stranded.names();
        names.map(ToString::to_string).collect()
    }

    /// Whether any worker is shutting down and still waiting for its ranks to leave.
    #[must_use]
    pub fn has_leaving_workers(&self) -> bool {
        self.leader.links.iter().any(|(_, link)| link.is_leaving)
    }

    /// Returns an autoscaler's latest report, unless it has expired.
    #[must_use]
    pub fn pools_report(&self) -> Option<&'a v1::PoolsReport> {
        self.leader.pools_report(self.now)
    }

    /// Returns another worker that has the same name as the connecting one and may still be
    /// running. Returns `None` if there is no such worker, or if its last message is older than the
    /// reconnect window.
    #[must_use]
    pub fn find_name_conflict(&self, hello: &v1::RegisterWorker, now: Now) -> Option<NameConflict> {
        let name = WorkerName::new(&hello.worker).ok()?;
        let is_other =
            |node: &Node| (node.incarnation.0, &node.host) != (hello.incarnation, &hello.host);
        let link = self.leader.worker_link(&name);
        let (host, last_seen_ms) = if let Some(link) = link {
            is_other(&link.node).then(|| (link.node.host.clone(), link.last_seen_ms))?
        } else {
            // The registered worker may still be connecting to this leader. If it is on the same
            // machine, however, the new worker is the same daemon after a restart.
            let node = self.state.nodes.get(&name).filter(|node| is_other(node))?;
            let since = self.leader.silent_since_ms(&name)?;
            (node.host != hello.host).then(|| (node.host.clone(), since))?
        };
        may_reconnect(last_seen_ms, self.timeouts, now).then_some(NameConflict {
            host,
            last_seen_ms,
            is_connected: link.is_some(),
        })
    }
}

fn gpu_view(gpu: &Gpu, job: Option<&JobName>) -> v1::GpuView {
    v1::GpuView {
        gpu: Some(gpu.into()),
        job: job.map(JobName::to_string).unwrap_or_default(),
    }
}
