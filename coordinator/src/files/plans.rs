//! Tells each worker of a job whether the job's checkpoint folder is shared, and where the second
//! copy of a file goes if it is not.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::copies::{self, COORDINATORS, FolderView, Holder, Sharing};
use muster_cluster::ids::{History, JobName};
use muster_cluster::state::Job;
use muster_proto::v1;
use v1::holder_order::Order;

use super::directory::{Directory, State};
use crate::logs::Logs;
use crate::system::wall_ms;

/// The number of workers that may be tried for a second copy.
const NUM_PEERS: usize = 3;

pub(super) struct Plans {
    logs: Logs,
    /// The finding that each running job's log already has, with the job's history.
    announced: BTreeMap<JobName, (History, Option<Sharing>)>,
}

impl Plans {
    pub(super) fn new(logs: Logs) -> Self {
        let announced = BTreeMap::new();
        Self { logs, announced }
    }

    /// Returns the reach of a job's checkpoint folder, given the `workers` that have reported it.
    /// Writes a line to the job's log if it is not shared.
    pub(super) async fn assess(
        &mut self,
        directory: &Directory,
        job: &Job,
        workers: &[String],
    ) -> Option<Sharing> {
        let name = &job.spec.name;
        let (sharing, notice) = compare(&mut directory.lock(), job, workers);
        if sharing.is_none() {
            self.announced.remove(name);
        }
        if let Some(text) = notice
            && self.announced.insert(name.clone(), (job.history, sharing))
                != Some((job.history, sharing))
        {
            tracing::info!(job = name.as_str(), "{}", text.escape_debug());
            let key = v1::RankKey {
                job: name.to_string(),
                generation: job.generation.0,
                ..v1::RankKey::default()
            };
            let key = Some(key);
            let time = wall_ms() as f64 / 1e3;
            let line = v1::LogLine {
                key,
                time,
                text,
                ..v1::LogLine::default()
            };
            self.logs.append(&[line]).await;
        }
        sharing
    }
}

/// Sends the plans that have changed. `folder` is the job's folder in the file stores, and `holders`
/// are sorted by name.
pub(super) fn send(
    directory: &Directory,
    job: &Job,
    workers: &[String],
    sharing: Sharing,
    folder: &str,
    holders: &[Holder],
) {
    let name = job.spec.name.as_str();
    let state = &mut *directory.lock();
    let placed = placed_workers(job);
    let coordinators = holders.iter().find(|holder| holder.name == COORDINATORS);
    for worker_name in workers.iter().filter(|it| placed.contains(it.as_str())) {
        let Some(worker) = state.workers.get(worker_name) else {
            continue;
        };
        let source = Holder {
            name: worker_name.clone(),
            machine: worker.machine.clone(),
            is_temporary: holders
                .iter()
                .any(|it| it.name == *worker_name && it.is_temporary),
            ..Holder::default()
        };
        let source = [&source];
        let peers = copies::destinations(&source, holders).take(NUM_PEERS);
        let peers = peers.map_while(|peer| state.workers.get(&peer.name));
        let peers = peers.map(|peer| peer.as_peer(folder)).collect();
        let has_remote_coordinators =
            coordinators.is_some_and(|it| !it.shares_fate_with(source[0]));
        let Some(worker) = state.workers.get_mut(worker_name) else {
            continue;
        };
        let probe = worker.probes.get_mut(name);
        let Some(probe) = probe.filter(|probe| probe.history == job.history.0) else {
            continue;
        };
        probe.was_private |= sharing == Sharing::Private;
        let sharing = match sharing {
            Sharing::Shared => v1::FolderSharing::Shared,
            Sharing::OneMachine => v1::FolderSharing::OneMachine,
            Sharing::Private => v1::FolderSharing::Private,
        };
        let plan = v1::CheckpointPlan {
            job: name.to_owned(),
            sharing: sharing.into(),
            probe_id: probe.id.clone(),
            folder: folder.to_owned(),
            peers,
            has_remote_coordinators,
            owner: job.spec.owner.clone(),
        };
        if worker.plans.get(name) != Some(&plan) {
            worker.plans.insert(name.to_owned(), plan.clone());
            worker.send(Order::Plan(plan));
        }
    }
}

fn placed_workers(job: &Job) -> BTreeSet<&str> {
    job.occupied_devices().map(|(it, _)| it.as_str()).collect()
}

/// Compares the folders that a job's workers have reported, and forgets the reports of workers that
/// have left the job. Returns the result, and a line for the job's log if the folder is not shared.
fn compare(state: &mut State, job: &Job, workers: &[String]) -> (Option<Sharing>, Option<String>) {
    let name = job.spec.name.as_str();
    let placed = placed_workers(job);
    for worker_name in workers {
        let is_stale = |probe: &v1::FolderProbe| {
            probe.history < job.history.0
                || probe.history == job.history.0 && !placed.contains(worker_name.as_str())
        };
        if let Some(worker) = state.workers.get_mut(worker_name)
            && worker.probes.get(name).is_some_and(is_stale)
        {
            worker.probes.remove(name);
            worker.plans.remove(name);
            worker.send(Order::ForgetJob(name.to_owned()));
        }
    }
    let probes = workers.iter().filter_map(|worker_name| {
        let worker = state.workers.get(worker_name)?;
        let probe = worker.probes.get(name)?;
        (probe.history == job.history.0).then_some((worker_name, &worker.machine, probe))
    });
    let probes: Vec<_> = probes.collect();
    if probes.iter().any(|(_, _, probe)| probe.was_private) {
        return (Some(Sharing::Private), None);
    }
    let views = probes.iter().map(|(_, machine, probe)| FolderView {
        machine,
        id: &probe.id,
        is_on_network: probe.is_network_file_system,
    });
    let sharing = copies::sharing(&views.collect::<Vec<_>>());
    let Some((first, _, probe)) = probes.first() else {
        return (None, None);
    };
    let unwritable = probes.iter().find(|(_, _, it)| it.id.is_empty());
    let different = probes.iter().find(|(_, _, it)| it.id != probe.id);
    let problem = match (unwritable, different) {
        (Some((worker, ..)), _) => format!("cannot be written on {worker}"),
        (None, Some((worker, ..))) => format!("is not shared between {first} and {worker}"),
        (None, None) if sharing == Some(Sharing::OneMachine) && probes.len() == placed.len() => {
            format!("is on a local disk of {first}")
        }
        (None, None) => return (sharing, None),
    };
    let notice = format!(
        "the checkpoint folder {} {problem}, so the cluster keeps each checkpoint file on two \
         machines; `muster show {name}` lists them",
        probe.path
    );
    (sharing, Some(notice))
}
