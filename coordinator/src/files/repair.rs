//! The leader's task that carries out [`muster_cluster::copies`]: it replaces lost copies, and
//! removes retired files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::command::Command;
use muster_cluster::copies::{self, COORDINATORS, Holder, Plan};
use muster_cluster::ids::JobName;
use muster_cluster::state::Job;
use muster_coordinator_core::Coordinator;
use muster_filestore::{names, peer};
use muster_proto::v1;
use tokio::task::JoinHandle;
use tonic::Status;
use v1::holder_order::Order;

use super::directory::{Directory, Worker};
use super::mirror::Mirror;
use super::plans::Plans;
use crate::driver_handle::Handle;
use crate::logs::Logs;

/// The bounds of the time between two passes.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(500);

/// The time that workers get to reconnect to a new leader before their copies are replaced.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

/// The time for which a worker that failed to fetch a file gets no other.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// The names of one folder's files, by holder.
type Files = BTreeMap<String, BTreeSet<String>>;

/// The files of several folders, by folder.
type Listings = BTreeMap<String, Files>;

/// The part of the replicated state that one pass needs.
struct Cluster {
    id: [u8; 16],
    /// Each job, with the workers that may be given its files.
    jobs: BTreeMap<String, (Arc<Job>, BTreeSet<String>)>,
}

impl Cluster {
    fn read(coordinator: &Coordinator, folders: &[String], mut jobs: BTreeSet<String>) -> Self {
        let (id, state) = (coordinator.options().cluster_id, coordinator.state());
        let of_folders = folders.iter().filter_map(|it| names::job_of(it, &id));
        jobs.extend(of_folders.map(str::to_owned));
        let jobs = jobs.into_iter().filter_map(|name| {
            let job = coordinator.job(&JobName::new(&name).ok()?)?;
            let nodes = state.nodes.iter().filter(|(worker, node)| {
                node.accepts_jobs_of(&job.spec.owner) && !state.draining.contains(*worker)
            });
            let eligible = nodes.map(|(worker, _)| worker.to_string()).collect();
            Some((name, (job, eligible)))
        });
        Self {
            id,
            jobs: jobs.collect(),
        }
    }
}

struct Repair {
    driver: Handle,
    directory: Directory,
    mirror: Mirror,
    plans: Plans,
    machine: String,
    /// The workers that were online and had a stream in the previous pass.
    online: BTreeSet<String>,
    /// The transfer of one file from a worker to the coordinators.
    upload: Option<JoinHandle<()>>,
}

/// Runs until the future is dropped.
pub(super) async fn run(driver: Handle, directory: Directory, mirror: Mirror, logs: Logs) {
    let mut repair = Repair {
        driver,
        directory,
        mirror,
        plans: Plans::new(logs),
        machine: peer::machine_id(),
        online: BTreeSet::new(),
        upload: None,
    };
    loop {
        let changed = repair.directory.changed.notified();
        let _ = tokio::time::timeout(MAX_INTERVAL, changed).await;
        if let Err(status) = repair.pass().await {
            tracing::debug!("cannot check the copies of files: {}", status.message());
            repair.directory.lock().unsettle_all();
        }
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

impl Repair {
    async fn pass(&mut self) -> Result<(), Status> {
        if self.directory.lock().workers.is_empty() {
            self.online.clear();
            return Ok(());
        }
        let online = self.driver.read(true, |it, _| it.online_workers()).await?;
        // The files are listed before the jobs are read. A job's state is then never older than a
        // file, which could make the file look retired.
        let (mut files, probed, is_waiting) = self.list(online);
        let folders: Vec<String> = files.keys().cloned().collect();
        let leaving: Vec<String> = {
            let state = self.directory.lock();
            let leaving = state.workers.iter().filter(|(_, it)| it.is_leaving);
            let is_listed = |it: &Worker| it.files.keys().all(|it| files.contains_key(it));
            let leaving = leaving.filter(|(_, worker)| is_listed(worker));
            leaving.map(|(name, _)| name.clone()).collect()
        };
        if folders.is_empty() && probed.is_empty() {
            return Ok(());
        }
        let read = move |it: &Coordinator, _| Cluster::read(it, &folders, probed);
        let cluster = self.driver.read(files.is_empty(), read).await?;
        let mut is_copying = is_waiting;
        for (name, (job, eligible)) in &cluster.jobs {
            let folder = names::job_folder(name.as_str(), &cluster.id);
            let listed = files.remove(&folder);
            let holders = self.holders(eligible, listed.clone().unwrap_or_default());
            self.plans
                .send(&self.directory, job, &folder, &holders)
                .await;
            if listed.is_none() {
                continue;
            }
            let plan = copies::plan(job, &holders);
            is_copying |= !plan.copies.is_empty();
            let is_backing_off =
                |holder: &Holder| !holder.accepts_copies && eligible.contains(&holder.name);
            if !job.has_ended() || !plan.copies.is_empty() || holders.iter().any(is_backing_off) {
                self.directory.lock().unsettled.insert(folder.clone());
            }
            self.carry_out(job, &folder, plan).await?;
        }
        let state = &mut *self.directory.lock();
        for worker in leaving.iter().filter_map(|name| state.workers.get(name)) {
            match is_copying {
                true => state.unsettled.extend(worker.files.keys().cloned()),
                false => worker.send(Order::Released(v1::FileDone {})),
            }
        }
        Ok(())
    }

    /// Returns the files of the unsettled folders, the jobs whose ranks have reported a folder, and
    /// whether workers may still be reconnecting.
    fn list(&mut self, mut online: BTreeSet<String>) -> (Listings, BTreeSet<String>, bool) {
        let state = &mut *self.directory.lock();
        online.retain(|name| state.workers.contains_key(name));
        if std::mem::take(&mut state.is_all_unsettled) || online != self.online {
            self.online = online;
            let folders = state.workers.values().flat_map(|it| it.files.keys());
            state.unsettled.extend(folders.cloned());
            let own = self.mirror.store.listings().into_iter();
            state.unsettled.extend(own.map(|listing| listing.folder));
        }
        let is_waiting = state.since.is_some_and(|it| it.elapsed() < RECONNECT_TIME);
        let folders = match is_waiting {
            true => BTreeSet::new(),
            false => std::mem::take(&mut state.unsettled),
        };
        let listings = folders.into_iter().map(|folder| {
            let workers = state.workers.iter();
            let mut files: Files = workers
                .filter_map(|(name, it)| Some((name.clone(), it.files.get(&folder)?.clone())))
                .collect();
            let own = self.mirror.store.listing(&folder).names;
            files.insert(COORDINATORS.to_owned(), own.into_iter().collect());
            (folder, files)
        });
        let probed = state.workers.values().flat_map(|it| it.probes.keys());
        (listings.collect(), probed.cloned().collect(), is_waiting)
    }

    fn holders(&self, eligible: &BTreeSet<String>, mut files: Files) -> Vec<Holder> {
        let state = self.directory.lock();
        let has_failed = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() < FAILURE_BACKOFF);
        let coordinators = Holder {
            name: COORDINATORS.to_owned(),
            machine: self.machine.clone(),
            files: files.remove(COORDINATORS).unwrap_or_default(),
            accepts_copies: true,
            is_leaving: false,
        };
        let workers = self.online.iter().filter_map(|name| {
            let worker = state.workers.get(name)?;
            Some(Holder {
                name: name.clone(),
                machine: worker.machine.clone(),
                files: files.remove(name).unwrap_or_default(),
                accepts_copies: eligible.contains(name) && !has_failed(worker.failed_at),
                is_leaving: worker.is_leaving,
            })
        });
        workers.chain([coordinators]).collect()
    }

    async fn carry_out(&mut self, job: &Job, folder: &str, plan: Plan) -> Result<(), Status> {
        for (file, holder) in plan.removals {
            // The coordinators remove their own files.
            if let Some(worker) = self.directory.lock().workers.get(&holder) {
                worker.send(Order::Remove(names::key(folder, &file)));
            }
        }
        for (file, destination) in plan.copies {
            self.copy(job, names::key(folder, &file), &destination);
        }
        if !plan.holders.is_empty() {
            let command = Command::RecordHolders {
                job: job.spec.name.clone(),
                holders: plan.holders,
            };
            self.driver.apply(None, None, command).await?;
        }
        Ok(())
    }

    /// Starts to copy a file, unless its destination is already busy with it.
    fn copy(&mut self, job: &Job, key: v1::FileKey, destination: &str) {
        let mut state = self.directory.lock();
        let peers = state.sources(&key, destination, &self.online);
        if let Some(worker) = state.workers.get_mut(destination) {
            if !worker.has(&key)
                && worker
                    .fetching
                    .insert((key.folder.clone(), key.name.clone()))
            {
                worker.send(Order::Fetch(v1::FetchFile {
                    job: job.spec.name.to_string(),
                    location: Some(v1::FileLocation {
                        key: Some(key),
                        peers,
                        is_lost: false,
                    }),
                }));
            }
        } else if destination == COORDINATORS
            && self.upload.as_ref().is_none_or(JoinHandle::is_finished)
            && let Some(source) = peers.into_iter().next()
            && let Some(file) = copies::checkpoint_files(job).find(|it| it.name == key.name)
        {
            let (directory, mirror) = (self.directory.clone(), self.mirror.clone());
            let upload = upload(directory, mirror, source.worker, key, file.bytes);
            self.upload = Some(tokio::spawn(upload));
        }
    }
}

/// Copies a file from a worker to the coordinators.
async fn upload(
    directory: Directory,
    mirror: Mirror,
    worker: String,
    key: v1::FileKey,
    bytes: u64,
) {
    let copied = async {
        let content = directory.request_file(&worker, &key).await?;
        mirror.receive(&key, bytes, content).await?;
        mirror.replicate(&key).await
    };
    if let Err(status) = copied.await {
        let reason = status.message();
        tracing::warn!("cannot copy {} from {worker}: {reason}", key.name);
        tokio::time::sleep(FAILURE_BACKOFF).await;
    }
    directory.changed.notify_one();
}
