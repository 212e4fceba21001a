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
    /// The history of each running job whose log already says that its folder is not shared.
    announced: BTreeMap<JobName, History>,
}

impl Plans {
    pub(super) fn new(logs: Logs) -> Self {
        let announced = BTreeMap::new();
        Self { logs, announced }
    }

    /// Sends the plans that have changed. `folder` is the job's folder in the file stores.
    pub(super) async fn send(
        &mut self,
        directory: &Directory,
        job: &Job,
        folder: &str,
        holders: &[Holder],
    ) {
        let name = &job.spec.name;
        let (sharing, notice) = assess(&mut directory.lock(), job);
        if job.has_ended() {
            self.announced.remove(name);
        }
        // The line comes first, because the ranks wait for their plan before the first step.
        if let Some(text) = notice
            && self.announced.insert(name.clone(), job.history) != Some(job.history)
        {
            tracing::info!(job = name.as_str(), "{}", text.escape_debug());
            let key = v1::RankKey {
                job: name.to_string(),
                generation: job.generation.0,
                ..v1::RankKey::default()
            };
            let (key, time) = (Some(key), wall_ms() as f64 / 1e3);
            self.logs.append(&[v1::LogLine { key, time, text }]).await;
        }
        let Some(sharing) = sharing else { return };
        let state = &mut *directory.lock();
        for holder in holders {
            let worker = state.workers.get(&holder.name);
            let Some(probe) = worker.and_then(|worker| worker.probes.get(name.as_str())) else {
                continue;
            };
            let destinations = match sharing {
                Sharing::Shared => Vec::new(),
                _ => copies::destinations(&[holder], holders),
            };
            let is_coordinators = |holder: &&Holder| holder.name == COORDINATORS;
            let peers = destinations.iter().take_while(|it| !is_coordinators(it));
            let peers = peers.filter_map(|peer| state.workers.get(&peer.name));
            let plan = v1::CheckpointPlan {
                job: name.to_string(),
                sharing: match sharing {
                    Sharing::Shared => v1::FolderSharing::Shared,
                    Sharing::OneMachine => v1::FolderSharing::OneMachine,
                    Sharing::Private => v1::FolderSharing::Private,
                }
                .into(),
                probe_id: probe.id.clone(),
                folder: folder.to_owned(),
                peers: peers.take(NUM_PEERS).map(|it| it.as_peer(folder)).collect(),
                has_remote_coordinators: destinations.iter().any(is_coordinators),
            };
            if let Some(worker) = state.workers.get_mut(&holder.name)
                && worker.plans.get(name.as_str()) != Some(&plan)
            {
                worker.plans.insert(name.to_string(), plan.clone());
                worker.send(Order::Plan(plan));
            }
        }
    }
}

/// Compares the folders that a job's workers have reported, and forgets the reports of workers that
/// have left the job. Returns the result, and a line for the job's log if the folder is not shared.
fn assess(state: &mut State, job: &Job) -> (Option<Sharing>, Option<String>) {
    let name = job.spec.name.as_str();
    let placed: BTreeSet<&str> = job.occupied_devices().map(|(it, _)| it.as_str()).collect();
    for (worker_name, worker) in &mut state.workers {
        let is_stale = |probe: &v1::FolderProbe| {
            probe.history < job.history.0
                || probe.history == job.history.0 && !placed.contains(worker_name.as_str())
        };
        if worker.probes.get(name).is_some_and(is_stale) {
            worker.probes.remove(name);
            worker.plans.remove(name);
            worker.send(Order::ForgetJob(name.to_owned()));
        }
    }
    let probes = state.workers.iter().filter_map(|(worker_name, worker)| {
        Some((
            worker_name.as_str(),
            &worker.machine,
            worker.probes.get(name)?,
        ))
    });
    let probes: Vec<_> = probes.collect();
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
